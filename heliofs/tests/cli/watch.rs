//! What operators look at: `heliofs lsof`, `heliofs stats` and metrics.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use support::cluster::{HELIOFS, run};
use support::mirror::{Regions, VOLUME, wait_for_status};
use support::{Cluster, Mount, free_ports, wait_for};

fn store(path: &Path, bytes: &[u8]) {
    let mut file = File::create_new(path).unwrap();
    file.write_all(bytes).unwrap();
    file.sync_all().unwrap();
}

fn lsof(cluster: &Cluster, places: &[&str]) -> Vec<Value> {
    let asked = [&["lsof", "--json"], places].concat();
    let found = cluster.run(&asked).success().json();
    found.as_array().unwrap().clone()
}

#[test]
#[ignore = "needs root and FUSE"]
fn lsof_names_who_has_a_file_open_or_locked() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("used", &[]);
    let url = cluster.volume_url("used");
    let (a, b) = (
        cluster.mount_deferred("used"),
        cluster.mount_deferred("used"),
    );
    fs::create_dir(a.join("dir")).unwrap();
    store(&a.join("dir/locked"), b"x");
    store(&a.join("dir/read"), b"x");
    // Nobody looks into the directory here: it stays private.
    wait_for("the end of all use", Duration::from_secs(30), || {
        let status = cluster.status();
        let mut mounts = status["mounts"].as_array().unwrap().iter();
        mounts.all(|mount| mount["opens"] == 0).then_some(())
    });
    let nothing = cluster.run(&["lsof", &url]).success().out;
    assert!(nothing.contains("no files are open"), "{nothing}");

    // In a private directory the leader does not know of this before somebody asks.
    let read = File::open(a.join("dir/read")).unwrap();
    let found = lsof(&cluster, &[&url, "/dir/read"]);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0]["path"], "/dir/read");
    assert_eq!(found[0]["mount_point"], a.path.to_str().unwrap());
    assert_eq!(found[0]["pid"], a.process.pid().as_raw());
    assert_eq!(
        (&found[0]["open"], &found[0]["locks"]),
        (&json!(true), &json!([]))
    );

    let locked = File::open(a.join("dir/locked")).unwrap();
    locked.lock().unwrap();
    let waiting = File::open(b.join("dir/locked")).unwrap();
    let waits = std::thread::spawn(move || waiting.lock());
    let path = b.join("dir/locked");
    let path = path.to_str().unwrap();
    let found = wait_for("the second lock", Duration::from_secs(30), || {
        let found = lsof(&cluster, &[path]);
        let locks = found.iter().filter(|it| it["locks"] != json!([])).count();
        (locks == 2).then_some(found)
    });
    for (mount, waits) in [(&a, false), (&b, true)] {
        let place = mount.path.to_str().unwrap();
        let holder = found.iter().find(|it| it["mount_point"] == place).unwrap();
        let lock = json!({
            "kind": "flock", "mode": "write", "start": 0, "end": null, "pid": std::process::id(), "waits": waits,
        });
        assert_eq!(holder["locks"], json!([lock]), "{holder}");
    }
    // The same for people, of all that lies in a directory, and beside what else is known of the file.
    let words = format!("write flock of process {}", std::process::id());
    let table = cluster.run(&["lsof", &url, "/dir"]).success().out;
    assert!(
        table.contains("/dir/read") && table.contains(&format!("waits for {words}")),
        "{table}"
    );
    let info = cluster.run(&["info", path]).success().out;
    assert!(info.contains(&format!("open, {words}")), "{info}");
    let info = cluster.run(&["info", path, "--json"]).success().json();
    assert_eq!(info[0]["holders"].as_array().unwrap().len(), 2, "{info}");

    drop(locked);
    waits.join().unwrap().unwrap();
    // It lives without a name as long as it is open.
    fs::remove_file(a.join("dir/read")).unwrap();
    let found = wait_for("the others' end", Duration::from_secs(30), || {
        let found = lsof(&cluster, &[a.path.to_str().unwrap()]);
        (found.len() == 1).then_some(found)
    });
    assert_eq!(found[0]["path"], Value::Null, "{found:?}");
    assert_eq!(lsof(&cluster, &[&url, "/dir"]), [] as [Value; 0]);
    drop(read);
    cluster
        .run(&["lsof", &url, "/none"])
        .failure(1, "no such file");
}

#[test]
#[ignore = "needs root and FUSE"]
fn stats_show_what_a_mount_does_without_metrics_being_served() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("busy", &[]);
    // Nothing is stored before it is asked for.
    let mount = Mount::of(&cluster, "busy", &["--flush-age", "60s"]);
    let place = mount.path.to_str().unwrap();
    let mut held = File::create(mount.join("held")).unwrap();
    held.write_all(&[7; 300_000]).unwrap();
    let path = mount.join("read");
    store(&path, &[7; 100_000]);
    let log = cluster.directory.join("stats");
    let asked = ["stats", place, "--json", "--interval", "2s", "--count", "2"];
    let mut stats = support::Process::start("stats", &log, HELIOFS.as_ref(), |command| {
        command.args(asked);
    });
    let mut bytes = 0;
    let ended = loop {
        bytes += fs::read(&path).unwrap().len();
        held.write_all(b"more").unwrap();
        std::thread::sleep(Duration::from_millis(20));
        if let Some(ended) = stats.ended() {
            break ended;
        }
    };
    assert!(bytes > 0 && ended.success(), "{}", stats.log());
    let lines: Vec<Value> = stats
        .log()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), 2, "{lines:?}");
    let last = &lines[1];
    let number = |value: &Value| value.as_f64().unwrap_or_else(|| panic!("{last}"));
    assert!(number(&last["seconds"]) >= 2.0);
    assert!(number(&last["operations"]["per_second"]) > 1.0, "{last}");
    let writes = &last["by_operation"]["write"];
    assert!(number(&writes["per_second"]) > 0.0, "{last}");
    assert!(number(&writes["latency_seconds"]) > 0.0, "{last}");
    assert!(number(&last["written_bytes_per_second"]) > 0.0, "{last}");
    assert!(number(&last["unsaved_bytes"]) >= 300_000.0, "{last}");
    assert!(number(&last["unsaved_oldest_seconds"]) >= 2.0, "{last}");
    held.sync_all().unwrap();
    let asked = ["stats", place, "--interval", "100ms", "--count", "3"];
    let table = cluster.run(&asked).success().out;
    assert_eq!(table.lines().count(), 4, "{table}");
    assert!(table.starts_with("     OPS/S"), "{table}");
    let asked = ["stats", place, "--interval", "100ms", "--count", "1"];
    let saved = cluster.run(&[&asked[..], &["--json"]].concat()).success();
    assert_eq!(saved.json()["unsaved_bytes"], 0, "{}", saved.out);
    assert_eq!(saved.json()["unsaved_oldest_seconds"], 0);

    cluster.run(&["stats", "/usr"]).failure(1, "not in a mount");
    cluster
        .run(&["stats", place, "--interval", "1ms"])
        .failure(2, "too short");
}

/// All that `/metrics` at an address says.
fn served(address: &str) -> String {
    let url = format!("http://{address}/metrics");
    run(Command::new("curl").args(["-s", "-f", &url]))
        .success()
        .out
}

fn value(served: &str, start: &str) -> Option<f64> {
    let line = served.lines().find(|line| line.starts_with(start))?;
    line.rsplit(' ').next()?.parse().ok()
}

#[test]
#[ignore = "needs root and FUSE"]
fn free_space_and_the_lag_of_a_mirror_are_exported() {
    let addresses: Vec<String> = free_ports(3)
        .into_iter()
        .map(|port| format!("127.0.0.1:{port}"))
        .collect();
    let [source, mirror, mount] = &addresses[..] else {
        unreachable!("three were asked for")
    };
    let mut regions = Regions::with_flags(1, &["--metrics", source], &["--metrics", mirror]);
    let mounted = Mount::of(&regions.source, VOLUME, &["--metrics", mount]);
    store(&mounted.join("file"), b"x");

    let of_source = served(source);
    let of_mount = served(mount);

    // The disks are this machine's.
    let disk = nix::sys::statvfs::statvfs(&regions.source.directory).unwrap();
    let size = (disk.blocks() * disk.fragment_size()) as f64;
    for (served, name) in [
        (&of_source, "heliofs_meta_disk_free_bytes"),
        (&of_mount, "heliofs_blockstore_disk_free_bytes"),
    ] {
        let free = value(served, name).unwrap();
        assert!(free > 0.0 && free <= size, "{name}: {free} of {size}");
    }

    // A mirror falls behind when its source is gone; the source is behind nobody.
    let lag = format!("heliofs_meta_mirror_lag_seconds{{volume=\"{VOLUME}\"}}");
    assert_eq!(value(&of_source, &lag), None);
    wait_for_status(&regions.mirror, VOLUME, "following", |status| {
        status["state"] == "following"
    });
    assert!(value(&served(mirror), &lag).unwrap() < 60.0);
    drop(mounted);
    regions.source.kill_node(0);
    let begun = value(&served(mirror), &lag).unwrap();
    wait_for("the mirror's lag", Duration::from_secs(60), || {
        (value(&served(mirror), &lag)? > begun + 2.0).then_some(())
    });
    let node = regions.mirror.nodes[0].process.as_ref().unwrap();
    wait_for("a line of the mirror", Duration::from_secs(60), || {
        let silent = "the source does not respond";
        node.log().contains(silent).then_some(())
    });
}
