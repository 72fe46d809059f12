//! Nodes whose clocks are wrong for a while.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::support::cluster::run;
use crate::support::mirror::{VOLUME, catch_up, mirror_of};
use crate::support::{BACKUP, Cluster, Mount, wait_for};

const MONTH: i64 = 30 * 86_400;
const WITHIN: Duration = Duration::from_secs(60);

/// Restarts a node with a clock that is so many seconds ahead.
fn boot_with_clock(cluster: &mut Cluster, index: usize, seconds: i64) {
    let [source, library] = ["clock.c", "clock.so"].map(|it| cluster.directory.join(it));
    if !library.exists() {
        fs::write(&source, include_str!("../../../jepsen/src/harness/clock.c")).unwrap();
        run(Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source]))
        .success();
    }
    cluster.kill_node(index);
    let offset = cluster.directory.join(format!("clock-{index}"));
    fs::write(&offset, (seconds * 1_000_000_000).to_ne_bytes()).unwrap();
    (cluster.variables).extend([
        (index, "LD_PRELOAD", library),
        (index, "HELIOFS_CLOCK", offset),
    ]);
    cluster.start_node(index);
    cluster.leader();
}

/// Sets the clock of a node that keeps running.
fn step_clock(cluster: &Cluster, index: usize, seconds: i64) {
    let offset = cluster.directory.join(format!("clock-{index}"));
    let file = fs::File::options().write(true).open(offset).unwrap();
    file.write_all_at(&(seconds * 1_000_000_000).to_ne_bytes(), 0)
        .unwrap();
}

fn one_node(format: &[&str]) -> (Cluster, Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, format);
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.wait_for_line("started the retention clock");
    let mount = cluster.mount(VOLUME);
    (cluster, mount)
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

/// Appends to a file, and returns by how many days its mtime and its ctime are ahead.
fn days_ahead_after_a_write(path: &Path) -> [i64; 2] {
    let file = fs::File::options().create(true).append(true).open(path);
    std::io::Write::write_all(&mut file.unwrap(), b"x").unwrap();
    let found = fs::metadata(path).unwrap();
    [found.mtime(), found.ctime()]
        .map(|it| (it - now().as_secs() as i64 + 43_200).div_euclid(86_400))
}

fn wait_for_days_ahead(path: &Path, days: i64) {
    wait_for("other file times", WITHIN, || {
        (days_ahead_after_a_write(path) == [days; 2]).then_some(())
    });
}

fn clock_problems(cluster: &Cluster) -> Vec<Value> {
    let status = cluster
        .run(&["status", &cluster.url(), "--json"])
        .success()
        .json();
    let problems = status["problems"].as_array().unwrap().iter();
    problems
        .filter(|it| it["kind"] == "clock")
        .cloned()
        .collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn file_times_and_restores_are_right_again_after_a_clock_was_ahead() {
    let (mut cluster, mount) = one_node(&[BACKUP]);
    let mirror = mirror_of(&cluster, &cluster.url(), 1, &[]);
    let (file, probe) = (mount.join("file"), mount.join("probe"));
    let write = |text: &str| {
        fs::write(&file, text).unwrap();
        // This commit follows the write's, and has the leader's time.
        fs::create_dir(mount.join(text)).unwrap();
        now()
    };
    let before = write("before");
    write("replaced");
    catch_up(&cluster, &mirror, VOLUME);
    boot_with_clock(&mut cluster, 0, MONTH);
    let during = write("during");
    assert_eq!(days_ahead_after_a_write(&probe), [30; 2]);
    let restore = |cluster: &Cluster, at: Duration, to: &str| {
        let at = format!("@{}.{:09}", at.as_secs(), at.subsec_nanos());
        cluster.run(&[
            "restore",
            &cluster.volume_url(VOLUME),
            "/file",
            "--at",
            &at,
            "--to",
            to,
        ])
    };
    restore(&cluster, during, "/unknown").failure(1, "a clock that was ahead");

    step_clock(&cluster, 0, 0);
    wait_for_days_ahead(&probe, 0);
    let after = write("after");
    write("last");
    restore(&cluster, during, "/unknown").failure(1, "a clock that was ahead");
    for (at, text) in [(before, "before"), (after, "after")] {
        restore(&cluster, at, &format!("/{text}/file")).success();
        assert_eq!(
            fs::read_to_string(mount.join(text).join("file")).unwrap(),
            text
        );
    }
    catch_up(&cluster, &mirror, VOLUME);
    mirror
        .run(&["mirror", "verify", &mirror.volume_url(VOLUME)])
        .success();
    cluster
        .run(&["backup", "verify", &cluster.volume_url(VOLUME)])
        .success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_clock_that_is_ahead_expires_nothing_and_what_it_dated_does_not_stay_for_ever() {
    let (mut cluster, mount) = one_node(&["--trash-days", "7"]);
    let remove = |name: &str| {
        fs::write(mount.join(name), name).unwrap();
        fs::remove_file(mount.join(name)).unwrap();
    };
    remove("before");
    boot_with_clock(&mut cluster, 0, MONTH);
    remove("during");
    boot_with_clock(&mut cluster, 0, 0);
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.wait_for_line("renamed an hour of the trash");
    let tomorrow = meta_core::trash::hour_name(heliofs_proto::ids::UnixNanos(
        (now() + Duration::from_secs(86_400)).as_nanos() as i64,
    ));
    let mut kept = Vec::new();
    for hour in fs::read_dir(mount.join(".trash"))
        .unwrap()
        .map(Result::unwrap)
    {
        assert!(hour.file_name().to_str().unwrap() < tomorrow.as_str());
        let files = fs::read_dir(hour.path()).unwrap();
        kept.extend(files.map(|it| fs::read_to_string(it.unwrap().path()).unwrap()));
    }
    kept.sort();
    assert_eq!(kept, ["before", "during"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_clock_that_has_jumped_back_counts_only_once_an_operator_accepts_it() {
    let (mut cluster, mount) = one_node(&[]);
    boot_with_clock(&mut cluster, 0, -MONTH);
    assert_eq!(days_ahead_after_a_write(&mount.join("file")), [0; 2]);
    let problems = clock_problems(&cluster);
    let command = problems[0]["commands"][0]["line"].as_str().unwrap();
    cluster
        .run(&Vec::from_iter(command.split(' ').skip(1)))
        .success();
    wait_for_days_ahead(&mount.join("file"), -30);
    assert_eq!(clock_problems(&cluster), [Value::Null; 0]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_restore_rejects_a_time_that_a_slow_clock_has_repeated() {
    let (mut cluster, mount) = one_node(&[BACKUP]);
    boot_with_clock(&mut cluster, 0, 0);
    fs::create_dir(mount.join("before")).unwrap();
    let at = now();
    fs::remove_dir(mount.join("before")).unwrap();
    step_clock(&cluster, 0, -50);
    let node = cluster.nodes[0].process.as_ref().unwrap();
    node.wait_for_line("set the volume's time back");
    step_clock(&cluster, 0, 0);
    let at = format!("@{}.{:09}", at.as_secs(), at.subsec_nanos());
    let restore = [
        "restore",
        &cluster.volume_url(VOLUME),
        "/before",
        "--at",
        &at,
    ];
    cluster
        .run(&["backup", "mark", &cluster.volume_url(VOLUME)])
        .success();
    cluster.run(&restore).failure(1, "stands for two moments");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_deferring_mount_shows_the_right_times_after_a_correction() {
    let (mut cluster, _mount) = one_node(&[]);
    boot_with_clock(&mut cluster, 0, MONTH);
    let mount = cluster.mount_deferred(VOLUME);
    fs::create_dir(mount.join("own")).unwrap();
    wait_for_days_ahead(&mount.join("own/during"), 30);
    step_clock(&cluster, 0, 0);
    let mut names = (0..).map(|number| mount.join(format!("own/{number}")));
    wait_for("right times", WITHIN, || {
        (days_ahead_after_a_write(&names.next()?) == [0; 2]).then_some(())
    });
}

#[test]
fn status_reports_a_follower_whose_clock_differs() {
    let mut cluster = Cluster::start();
    assert_eq!(clock_problems(&cluster), [Value::Null; 0]);
    let follower = cluster.follower();
    boot_with_clock(&mut cluster, follower, 3600);
    let problem = wait_for("skew", WITHIN, || clock_problems(&cluster).pop());
    assert!(
        problem["title"]
            .as_str()
            .unwrap()
            .contains("different clocks"),
        "{problem}"
    );
    step_clock(&cluster, follower, 0);
    wait_for("no skew", WITHIN, || {
        clock_problems(&cluster).is_empty().then_some(())
    });
}
