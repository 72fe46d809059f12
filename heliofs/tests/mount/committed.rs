//! With default options, `close` and namespace operations return after their commit.

use std::fs::{self, File};
use std::io::Write;

use nix::errno::Errno;

use super::vanishing::{PATIENCE, without_expiry};
use crate::support::{Cluster, Mount, Outage, noise, wait_for};

fn committed_bytes(cluster: &Cluster) -> u64 {
    cluster.volume("vol")["used_bytes"].as_u64().unwrap()
}

/// The mount must have a long flush age.
fn close_commits(cluster: &Cluster, mount: &Mount, name: &str) -> bool {
    let before = committed_bytes(cluster);
    fs::write(mount.join(name), "data").unwrap();
    committed_bytes(cluster) > before
}

#[test]
#[ignore = "needs root and FUSE"]
fn killing_the_whole_mount_undoes_no_successful_call() {
    let cluster = without_expiry(1);
    let mut writer = Mount::of(&cluster, "vol", &["-o", "async,flush-age=60s"]);
    fs::create_dir(writer.join("job")).unwrap();
    fs::write(writer.join("job/input"), "").unwrap();
    fs::write(writer.join("job/large"), noise(300_000, 1)).unwrap();
    fs::write(writer.join("job/small"), "small").unwrap();
    fs::rename(writer.join("job/input"), writer.join("job/done")).unwrap();
    writer.process.kill();

    let reader = cluster.mount("vol");
    assert!(fs::read(reader.join("job/large")).unwrap() == noise(300_000, 1));
    assert_eq!(fs::read(reader.join("job/small")).unwrap(), b"small");
    assert!(reader.join("job/done").exists() && !reader.join("job/input").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn data_whose_close_timed_out_commits_when_the_bucket_returns() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["--io-timeout", "1s"]);
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::create(mount.join("out")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    assert_eq!(nix::unistd::close(file), Err(Errno::EIO));
    outage.end();
    wait_for("the commit", PATIENCE, || {
        (committed_bytes(&cluster) > 0).then_some(())
    });
    assert!(fs::read(cluster.mount("vol").join("out")).unwrap() == noise(300_000, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn only_an_option_changes_the_mode_of_a_running_mount() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["--flush-age", "60s"]);
    for (options, commits) in [
        ("cache-size=1G", true),
        ("deferred", false),
        ("cache-size=2G", false),
        ("no-deferred", true),
        ("writeback", false),
        ("close-sync", true),
    ] {
        let path = mount.path.to_str().unwrap();
        cluster.run(&["upgrade", path, "-o", options]).success();
        assert_eq!(
            close_commits(&cluster, &mount, options),
            commits,
            "{options}"
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_retry_does_not_overwrite_what_another_host_has_closed_since() {
    let cluster = without_expiry(1);
    let (mount, other) = (
        Mount::of(&cluster, "vol", &["--io-timeout", "1s"]),
        cluster.mount("vol"),
    );
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    fs::write(mount.join("out"), noise(300_000, 1)).unwrap();
    mount
        .process
        .wait_for_line("a closed file is not stored yet");
    fs::write(other.join("out"), "second run").unwrap();
    outage.end();
    mount
        .process
        .wait_for_line("uncommitted data is not stored");
    assert_eq!(fs::read(other.join("out")).unwrap(), b"second run");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_does_not_wait_for_the_data_of_a_writer() {
    let cluster = without_expiry(1);
    let mount = Mount::of(&cluster, "vol", &["-o", "io-timeout=1s,flush-age=60s"]);
    let outage = Outage::begin(&cluster.directory.join("bucket"));
    let mut file = File::create(mount.join("log")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    nix::unistd::close(File::open(mount.join("log")).unwrap()).unwrap();
    outage.end();
}
