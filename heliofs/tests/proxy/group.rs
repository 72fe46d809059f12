//! Proxies near to mounts that are far from the bucket: what crosses the link, and what reads find when proxies fail.

use crate::support;

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::Signal;
use serde_json::Value;
use support::edge::{self, ask};
use support::mirror::{Regions, VOLUME as MIRRORED, catch_up};
use support::{
    Disk, Edge, Fault, FaultyS3, Mount, Proxy, Relay, SetAtEnd, free_ports, metric, noise, scratch,
    wait_for,
};

/// Mounts that read at once.
const MOUNTS: usize = 10;

/// What a read that bypasses the proxy can fetch: 4 MiB with page headers, twice if it is hedged.
const BYPASS_BYTES_MAX: u64 = 9 << 20;

#[test]
#[ignore = "needs root and FUSE"]
fn what_ten_mounts_read_at_once_is_fetched_once_and_kept_over_a_restart() {
    let edge = Edge::start(Duration::from_millis(20));
    let data = edge.write(&["file"], 24).remove(0);
    let folder = scratch();
    let cache = folder.path().join("cache");
    let proxy = edge.proxy(&cache);
    let group = [proxy.address.clone()];
    let ports = free_ports(MOUNTS).into_iter();
    let metrics: Vec<String> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
    let mounts: Vec<Mount> = metrics
        .iter()
        .map(|it| edge.mount(&group, &["--metrics", it.as_str()]))
        .collect();
    let before = edge.link.passed();
    std::thread::scope(|scope| {
        for mount in &mounts {
            scope.spawn(|| assert!(fs::read(mount.join("file")).unwrap() == data));
        }
    });
    let all = data.len() as u64;
    let crossed = edge.link.passed() - before;
    let sum = |name: &str| metrics.iter().map(|it| metric(it, name)).sum::<u64>();
    // Mounts that find the proxy slow ask the bucket themselves, over the same link.
    let bypasses = sum("heliofs_group_hedged_total") + sum("heliofs_group_passed_by_total");
    assert!(
        crossed < all + all / 10 + bypasses * BYPASS_BYTES_MAX,
        "{crossed} of {all} crossed the link, with {bypasses} bypasses"
    );
    let served = sum("heliofs_group_get_bytes_total");
    assert!(served > 2 * all, "the proxy served only {served} bytes");
    drop(mounts);
    wait_for("all on the proxy's disk", Duration::from_secs(60), || {
        (proxy.metric("heliofs_proxy_disk_bytes") >= all).then_some(())
    });
    // The proxy asks once, whatever the mounts do.
    let fetched = proxy.metric("heliofs_blockstore_get_bytes_total");
    assert!(fetched < all + all / 50, "{fetched} of {all}");

    let proxy = proxy.restart(&edge, &cache);
    let mount = edge.mount(&group, &[]);
    assert!(fs::read(mount.join("file")).unwrap() == data);
    assert!(proxy.metric("heliofs_proxy_hit_bytes_total") > 0);
    assert_eq!(proxy.metric("heliofs_proxy_fetches_total"), 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_with_a_weight_stays_cached_while_another_one_fills_the_proxy() {
    const MIB: u64 = 1 << 20;
    let (edge, folder) = (Edge::start(Duration::ZERO), scratch());
    let model = edge.write(&["model"], 12).remove(0);
    edge.cluster.format_file("logs", &[]);
    let (writer, log) = (edge.cluster.mount("logs"), noise(64 << 20, 2));
    fs::write(writer.join("log"), &log).unwrap();
    writer.unmount();
    let (logs, weight) = (
        edge.cluster.volume_url("logs"),
        format!("{}=3", edge::VOLUME),
    );
    let flags = [&*logs, "--disk-quota", "32M", "--cache-weight", &weight];
    let proxy = edge.proxy_with(&folder.path().join("cache"), &flags);
    // Each new mount has empty caches. It may bypass a proxy that is slow.
    let read = |volume: &str, name: &str| {
        let mount = Mount::of(&edge.cluster, volume, &["--proxy-group", &proxy.address]);
        fs::read(mount.join(name)).unwrap()
    };
    let fetched = || {
        let metrics = proxy.ask("/metrics", &[]).1;
        let of_logs = metrics.lines().filter(|it| it.contains("\"logs\""));
        let of_logs = of_logs.collect::<Vec<_>>().join("\n");
        support::find_metric(&of_logs, "heliofs_blockstore_get_bytes_total")
    };
    wait_for("the model in the cache", Duration::from_secs(60), || {
        assert!(read(edge::VOLUME, "model") == model);
        (proxy.metric("heliofs_proxy_disk_bytes") >= 12 * MIB).then_some(())
    });
    wait_for("a flood of logs", Duration::from_secs(120), || {
        assert!(read("logs", "log") == log);
        (fetched() >= 100 * MIB).then_some(())
    });
    let before = edge.link.passed();
    let hits = proxy.metric("heliofs_proxy_hit_bytes_total");
    assert!(read(edge::VOLUME, "model") == model);
    let hits = proxy.metric("heliofs_proxy_hit_bytes_total") - hits;
    let crossed = edge.link.passed() - before;
    assert!(
        hits > 6 * MIB && crossed < 6 * MIB,
        "{hits} bytes hit, {crossed} crossed"
    );
}

/// Reads a file that the kernel has forgotten.
fn read_anew(path: &Path) -> Vec<u8> {
    let mut file = File::open(path).unwrap();
    posix_fadvise(file.as_fd(), 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    let mut data = Vec::new();
    file.read_to_end(&mut data).unwrap();
    data
}

#[test]
#[ignore = "needs root and FUSE"]
fn reads_go_on_while_a_proxy_is_stopped_or_dead_and_it_is_asked_again_when_it_is_back() {
    let edge = Edge::start(Duration::from_millis(5));
    let data = edge.write(&["file"], 12).remove(0);
    let folder = scratch();
    let mut proxy = edge.proxy(&folder.path().join("cache"));
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    // Too little memory to keep what was read.
    let flags = ["--metrics", &metrics, "--buffer-size", "4M"];
    let mount = edge.mount(std::slice::from_ref(&proxy.address), &flags);
    let read = || assert!(read_anew(&mount.join("file")) == data);
    let given = || metric(&metrics, "heliofs_group_gets_total");
    let asked = |before: u64| {
        wait_for("an answer of the proxy", Duration::from_secs(60), || {
            read();
            (given() > before).then_some(())
        });
    };
    asked(0);

    proxy.process.freeze();
    read();
    assert!(metric(&metrics, "heliofs_group_passed_by_total") > 0);
    proxy.process.signal(Signal::SIGCONT);
    asked(given());

    proxy.process.kill();
    read();
    read();
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_a_proxy_answers_wrongly_or_not_to_the_end_comes_from_the_bucket() {
    let faults = [
        ("wrong", Fault::WrongBytes),
        ("short", Fault::ShortBody),
        ("reset", Fault::Reset),
        ("busy", Fault::SlowDown),
    ];
    let edge = Edge::start(Duration::ZERO);
    let data = edge.write(&faults.map(|(name, _)| name), 6);
    let folder = scratch();
    let proxy = edge.proxy(&folder.path().join("cache"));
    let between = FaultyS3::start(&format!("http://{}", proxy.address), 1);
    let group = [between.url().trim_start_matches("http://").to_owned()];
    for ((name, fault), data) in faults.into_iter().zip(data) {
        between.set(Some((fault, 1.0)));
        let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
        let mount = edge.mount(&group, &["--metrics", &metrics]);
        assert!(fs::read(mount.join(name)).unwrap() == data, "{name}");
        let (_, hit) = between.take_counts();
        assert!(hit > 0, "{name}");
        let found = metric(&metrics, "heliofs_group_wrong_total");
        assert_eq!(found > 0, fault == Fault::WrongBytes, "{name}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_proxy_with_a_full_disk_passes_on_what_it_can_t_keep() {
    let edge = Edge::start(Duration::ZERO);
    let data = edge.write(&["file"], 12).remove(0);
    let disk = Disk::new(64);
    let proxy = edge.proxy(&disk.path().join("cache"));
    disk.fill();
    for _ in 0..2 {
        let mount = edge.mount(std::slice::from_ref(&proxy.address), &[]);
        assert!(fs::read(mount.join("file")).unwrap() == data);
    }
    wait_for("its noticing the disk", Duration::from_secs(60), || {
        (proxy.metric("heliofs_proxy_disk_full") == 1).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_who_knows_the_token_gets_an_answer_and_it_is_what_the_bucket_has() {
    let edge = Edge::start(Duration::ZERO);
    edge.write(&["file"], 1);
    let folder = scratch();
    let path = folder.path().join("cache");
    let proxy = edge.proxy(&path);
    let volume = edge::VOLUME;
    let (name, object) = edge.object();

    assert_eq!(ask(&proxy.address, "/healthz", &[]).0, "200");
    let wrong = [
        "-H",
        "authorization: Bearer 0123456789abcdef0123456789abcdeF",
    ];
    for path in ["/", "/metrics", &name, "/healthz/", "//healthz", "/other/1"] {
        for token in [&[][..], &wrong] {
            assert_eq!(ask(&proxy.address, path, token).0, "401", "{path}");
        }
    }
    let saved = folder.path().join("object");
    let save = ["-o", saved.to_str().unwrap()];
    assert_eq!(proxy.ask(&name, &save).0, "200");
    assert!(fs::read(&saved).unwrap() == object);
    let tail = [&save[..], &["-r", "-1000"]].concat();
    assert_eq!(proxy.ask(&name, &tail).0, "206");
    assert!(fs::read(&saved).unwrap() == object[object.len() - 1000..]);
    let (other, missing) = (format!("/{volume}/x"), format!("/{volume}/ffffffff"));
    let answers: [(&str, &[&str], &str); 7] = [
        (&name, &["-r", "99999999-"], "416"),
        ("/other/1", &[], "421"),
        (&other, &[], "400"),
        (&missing, &[], "404"),
        (&name, &["-X", "PUT"], "400"),
        (&name, &["-X", "POST"], "405"),
        (&name, &["-X", "DELETE"], "204"),
    ];
    for (path, more, status) in answers {
        assert_eq!(proxy.ask(path, more).0, status, "{path}");
    }

    // What would keep another one from serving is said by `--check`.
    let url = edge.cluster.volume_url(volume);
    let other = folder.path().join("other");
    let check = |folder: &Path, address: &str| {
        let folder = folder.to_str().unwrap();
        let flags = ["--check", "--disk-folder", folder, "--bind-addr", address];
        edge.cluster.run(&[&["proxy", &url][..], &flags].concat())
    };
    check(&other, "127.0.0.1:0").success();
    check(&other, &proxy.address).failure(1, "listen at");
    check(&path, "127.0.0.1:0").failure(1, "another proxy uses it");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_finds_the_nearest_group_of_its_volume_and_follows_the_operator() {
    let edge = Edge::start(Duration::from_millis(5));
    let data = edge.write(&["file"], 6).remove(0);
    let folder = scratch();
    let [far, near] = ["far", "near"].map(|name| edge.proxy(&folder.path().join(name)));
    let link = Relay::start(&far.address, Duration::from_millis(20));
    let link_address = link.address().to_string();
    let url = edge.cluster.url();
    let admin = |arguments: &[&str]| edge.cluster.run(&[&["admin"], arguments].concat());
    // A mount of which `heliofs status` says so.
    let serves = |group: Value, why: &str| {
        let says =
            |mount: &Value| mount["proxy_group"] == group && mount["proxy_group_because"] == why;
        wait_for("a mount to say so", Duration::from_secs(60), || {
            let status = edge.cluster.status();
            let mut mounts = status["mounts"].as_array().unwrap().iter();
            mounts.find(|mount| says(mount)).cloned()
        })
    };
    let of = [
        "create",
        "volume-proxy-group",
        &url,
        "--volume",
        edge::VOLUME,
    ];
    let create = |group: &str, address: &str| {
        let new = ["create", "proxy-group", &url, "--code", group];
        admin(&[&new[..], &["--addresses", address]].concat()).success();
        admin(&[&of[..], &["--proxy-group", group]].concat()).success();
    };
    admin(&[&of[..], &["--proxy-group", "far"]].concat())
        .failure(1, "there is no proxy-group `far`");
    create("far", &link_address);
    // Too little memory to keep what was read.
    let flags = ["--cache-size", "0", "--buffer-size", "4M", "--no-bgjob"];
    let mount = Mount::of(&edge.cluster, edge::VOLUME, &flags);
    let reads_through = |proxy: &Proxy| {
        let requests = || proxy.metric("heliofs_proxy_requests_total");
        let before = requests();
        wait_for("reads through the proxy", Duration::from_secs(60), || {
            assert!(read_anew(&mount.join("file")) == data);
            let has_served = requests() > before;
            if !has_served {
                // The mount takes its time to choose anew, and each look reads the whole file.
                std::thread::sleep(Duration::from_secs(2));
            }
            has_served.then_some(())
        });
    };
    reads_through(&far);
    let nearest = "the nearest that answers";
    let round_trip = &serves("far".into(), nearest)["proxy_group_ms"];
    assert!(round_trip.as_f64().unwrap() >= 40.0, "{round_trip}");
    create("near", &near.address);
    reads_through(&near);
    serves("near".into(), nearest);
    let place = mount.path.to_str().unwrap();
    let asked = [
        "stats",
        place,
        "--interval",
        "100ms",
        "--count",
        "1",
        "--json",
    ];
    let stats = edge.cluster.run(&asked).success().json();
    assert_eq!(stats["proxy_group"], "near", "{stats}");
    assert!(stats["proxy_group_ms"].as_f64().unwrap() > 0.0, "{stats}");
    let delete = ["delete", "proxy-group", &url, "near"];
    admin(&delete).failure(1, "in use by the volume-proxy-group");
    let listed = admin(&["list", "proxy-group", &url, "--json"])
        .success()
        .json();
    assert_eq!(listed[1]["addresses"][0], near.address.as_str());
    let update = ["update", "proxy-group", &url, "near", "--addresses"];
    admin(&[&update[..], &[&link_address]].concat()).success();
    reads_through(&far);
    link.cut();
    serves(Value::Null, "none answers");
    drop(mount);
    let given = edge.mount(std::slice::from_ref(&near.address), &[]);
    serves(near.address.as_str().into(), "--proxy-group");
    drop(given);
    let _none = Mount::of(&edge.cluster, edge::VOLUME, &["--no-proxy-group"]);
    serves(Value::Null, "--no-proxy-group");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_member_more_or_less_moves_its_own_share_and_no_read_fails() {
    support::always_upload();
    let edge = Edge::start(Duration::ZERO);
    let written = edge.cluster.mount(edge::VOLUME);
    // The share that moves is a sample, and the margin is four of its standard deviations.
    let (objects, margin) = support::short_or_long((320, 0.09), (1000, 0.05));
    // Together they are twice what a mount can keep in memory.
    let files: Vec<Bytes> = (0..objects)
        .map(|n| noise((8 << 20) / objects, n as u64))
        .collect();
    for (name, data) in files.iter().enumerate() {
        // Synced by itself it is an object by itself.
        let mut file = File::create(written.join(name.to_string())).unwrap();
        file.write_all(data).unwrap();
        file.sync_all().unwrap();
    }
    written.unmount();
    let folder = scratch();
    let proxies: Vec<Proxy> = (0..5)
        .map(|n| edge.proxy(&folder.path().join(n.to_string())))
        .collect();
    let addresses = |members: &[Proxy]| {
        let members = members.iter().map(|it| it.address.as_str());
        members.collect::<Vec<_>>().join(",")
    };
    let url = edge.cluster.url();
    let admin = |arguments: &[&str]| {
        edge.cluster
            .run(&[&["admin"], arguments].concat())
            .success();
    };
    let first = addresses(&proxies[..4]);
    admin(&[
        "create",
        "proxy-group",
        &url,
        "--code",
        "near",
        "--addresses",
        &first,
    ]);
    let of = ["--volume", edge::VOLUME, "--proxy-group", "near"];
    admin(&[&["create", "volume-proxy-group", &url][..], &of].concat());

    let metrics = free_ports(support::short_or_long(1, 2))
        .into_iter()
        .map(|port| format!("127.0.0.1:{port}"));
    let mounts = metrics.map(|metrics| {
        // Too little memory to keep what was read.
        let flags = [
            "--cache-size",
            "0",
            "--buffer-size",
            "4M",
            "--no-bgjob",
            "--metrics",
            &metrics,
        ];
        let mount = Mount::of(&edge.cluster, edge::VOLUME, &flags);
        (mount, metrics, AtomicUsize::new(0))
    });
    let mounts: Vec<(Mount, String, AtomicUsize)> = mounts.collect();
    let within = Duration::from_secs(120);
    let fetched = || -> u64 {
        let fetches = proxies
            .iter()
            .map(|it| it.metric("heliofs_proxy_fetches_total"));
        fetches.sum()
    };
    // Once all mounts know the members, and all that these lack is fetched.
    let settled = |members: u64| loop {
        wait_for("the mounts to know the members", within, || {
            let mut known = mounts
                .iter()
                .map(|it| metric(&it.1, "heliofs_group_members"));
            known.all(|known| known == members).then_some(())
        });
        let before = fetched();
        for (_, _, rounds) in &mounts {
            // The next one may have begun before.
            let enough = rounds.load(Ordering::Relaxed) + 2;
            wait_for("a whole round", within, || {
                (rounds.load(Ordering::Relaxed) >= enough).then_some(())
            });
        }
        if fetched() == before {
            return before;
        }
    };
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = SetAtEnd(&over);
        for (mount, _, rounds) in &mounts {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    for (name, data) in files.iter().enumerate() {
                        assert!(read_anew(&mount.join(name.to_string())) == *data, "{name}");
                    }
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let mut before = settled(4);
        assert!(before >= objects as u64, "{before} fetches");
        // One comes, then another one goes.
        for members in [&proxies[..], &proxies[1..]] {
            let new = addresses(members);
            admin(&["update", "proxy-group", &url, "near", "--addresses", &new]);
            let after = settled(members.len() as u64);
            let moved = (after - before) as f64 / objects as f64;
            assert!(moved > 0.1 && moved <= 1.0 / 5.0 + margin, "{moved}");
            before = after;
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_proxy_speaks_tls_and_takes_the_tokens_of_its_volume() {
    let mut edge = Edge::start(Duration::ZERO);
    let data = edge.write(&["file"], 6).remove(0);
    edge.cluster.format_file("other", &[]);
    let folder = scratch();
    let files = folder.path().join("tls");
    let files = files.to_str().unwrap();
    edge.cluster
        .run(&["cert", "create", "127.0.0.1", "--dir", files])
        .success();
    let (ca, cert) = (format!("{files}/ca.pem"), format!("{files}/127.0.0.1.pem"));
    let tls = ["--tls-ca", &ca, "--tls-cert", &cert];
    edge.cluster.stop_node(0);
    edge.cluster.flags = tls.map(str::to_owned).to_vec();
    edge.cluster.start_node(0);
    let proxy = edge.proxy_with(&folder.path().join("cache"), &tls);

    let url = edge.cluster.url();
    let create = |volume: &str| {
        let arguments = ["admin", "create", "token", &url, volume, "--name", volume];
        let token = edge.cluster.run(&arguments).success().out;
        format!("authorization: Bearer {}", token.trim())
    };
    let [own, foreign] = [edge::VOLUME, "other"].map(create);
    let (path, _) = edge.object();
    let answer = |token: &str| ask(&proxy.address, &path, &["-H", token, "-o", "/dev/null"]).0;
    assert_eq!(
        (answer(&own), answer(&foreign)),
        ("200".into(), "401".into())
    );
    edge.cluster
        .run(&["admin", "delete", "token", &url, edge::VOLUME])
        .success();
    wait_for(
        "a revoked token to open nothing",
        Duration::from_secs(60),
        || (answer(&own) == "401").then_some(()),
    );

    // Mounts that know the CA speak TLS with proxies.
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let flags = ["--tls-ca", &ca, "--metrics", &metrics];
    let mount = edge.mount(std::slice::from_ref(&proxy.address), &flags);
    assert!(fs::read(mount.join("file")).unwrap() == data);
    assert!(metric(&metrics, "heliofs_group_gets_total") > 0);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_s_proxy_has_what_is_still_in_the_source_s_bucket_only() {
    let regions = Regions::start(1);
    regions.give_bucket(&[]).success();
    let data = noise(6 << 20, 7);
    let source = regions.source.mount(MIRRORED);
    fs::write(source.join("file"), &data).unwrap();
    source.unmount();
    catch_up(&regions.source, &regions.mirror, MIRRORED);
    let folder = scratch();
    let proxy = Proxy::of(&regions.mirror, MIRRORED, &folder.path().join("cache"), &[]);
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let flags = [
        "--no-bgjob",
        "--metrics",
        &metrics,
        "--proxy-group",
        &proxy.address,
    ];
    let mount = Mount::of(&regions.mirror, MIRRORED, &flags);
    assert!(fs::read(mount.join("file")).unwrap() == data);
    assert!(metric(&metrics, "heliofs_group_get_bytes_total") > 0);
}
