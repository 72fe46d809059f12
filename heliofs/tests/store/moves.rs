//! `config --bucket` beside a stale copy, a compaction and another change of settings.

use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::support::cluster::run;
use crate::support::odd_s3::OddS3;
use crate::support::{self, Cluster, Mount, noise};

fn cluster_with_files(count: u64, bytes: usize) -> (Cluster, Mount) {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("photos", &["--no-backup"]);
    let mount = Mount::of(&cluster, "photos", &["--no-bgjob"]);
    for seed in 0..count {
        fs::write(mount.join(seed.to_string()), noise(bytes, seed)).unwrap();
    }
    (cluster, mount)
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_stale_copy_does_not_replace_a_bucket_that_cannot_be_read() {
    let (cluster, mount) = cluster_with_files(1, 200_000);
    let [old, stale, moved] = ["bucket", "stale", "moved"].map(|it| cluster.directory.join(it));
    run(Command::new("cp").arg("-a").arg(&old).arg(&stale)).success();
    fs::write(mount.join("later"), noise(200_000, 9)).unwrap();
    mount.unmount();
    fs::rename(&old, &moved).unwrap();
    let url = cluster.volume_url("photos");
    let config =
        |to: &std::path::Path| cluster.run(&["config", &url, "--bucket", to.to_str().unwrap()]);
    config(&stale).failure(1, "lacks the object");
    config(&moved).success();
    assert!(fs::read(cluster.mount("photos").join("later")).unwrap() == noise(200_000, 9));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_compaction_stops_when_its_volume_moves() {
    let (cluster, mount) = cluster_with_files(12, 1 << 20);
    for seed in 0..12 {
        let file = fs::File::options()
            .write(true)
            .open(mount.join(seed.to_string()));
        file.unwrap().set_len(400_000).unwrap();
    }
    mount.unmount();
    let (url, new) = (cluster.volume_url("photos"), cluster.directory.join("new"));
    std::thread::scope(|scope| {
        let compaction = scope.spawn(|| cluster.run(&["compact", &url, "--limit", "50K"]));
        support::wait_for("its session", Duration::from_secs(60), || {
            let has_session = cluster.status()["mounts"] != serde_json::json!([]);
            has_session.then_some(())
        });
        let config = ["config", &url, "--bucket", new.to_str().unwrap()];
        cluster.run(&config).success();
        compaction
            .join()
            .unwrap()
            .failure(1, "has moved to another bucket");
    });
    cluster.run(&["fsck", &url]).success();
}

#[test]
fn a_move_undoes_no_setting_that_has_changed_meanwhile() {
    let (cluster, s3) = (Cluster::with_dirs(1, |_, _| None, &[]), OddS3::start(&[]));
    let url = cluster.volume_url("photos");
    let run_as = |key: &str, arguments: &[&str]| {
        cluster.run_with(arguments, |command| {
            command.env("HELIOFS_ACCESS_KEY", key);
            command.env("HELIOFS_SECRET_KEY", "secret");
        })
    };
    run_as(
        "first",
        &["format", &url, "--bucket", &s3.url("old"), "--no-backup"],
    )
    .success();
    let (is_asked, may_go_on) = (
        Arc::new(AtomicBool::new(false)),
        Arc::new(AtomicBool::new(false)),
    );
    let flags = (is_asked.clone(), may_go_on.clone());
    s3.gate(move |request, _| {
        let is_held = request.target.starts_with("/new") && !flags.1.load(Ordering::SeqCst);
        flags.0.fetch_or(is_held, Ordering::SeqCst);
        is_held.then_some((503, "SlowDown"))
    });
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| run_as("first", &["config", &url, "--bucket", &s3.url("new")]));
        support::wait_for("the move", Duration::from_secs(60), || {
            is_asked.load(Ordering::SeqCst).then_some(())
        });
        run_as("second", &["config", &url, "--access-key", "second"]).success();
        may_go_on.store(true, Ordering::SeqCst);
        moving
            .join()
            .unwrap()
            .failure(1, "has changed the volume's settings");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_move_keeps_copying_while_a_mount_is_silent() {
    use nix::sys::signal::{Signal, kill};

    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "10m"]);
    cluster.format_file("photos", &["--no-backup"]);
    let (mount, url) = (cluster.mount("photos"), cluster.volume_url("photos"));
    let [old, new] = ["bucket", "new"].map(|it| cluster.directory.join(it));
    kill(mount.worker(), Signal::SIGSTOP).unwrap();
    std::thread::scope(|scope| {
        let moving =
            scope.spawn(|| cluster.run(&["config", &url, "--bucket", new.to_str().unwrap()]));
        // A mount that is heard has stopped storing in the old bucket after 20 seconds.
        std::thread::sleep(Duration::from_secs(25));
        fs::write(old.join("photos/late"), "object").unwrap();
        kill(mount.worker(), Signal::SIGCONT).unwrap();
        moving.join().unwrap().success();
    });
    assert!(new.join("photos/late").exists());
}
