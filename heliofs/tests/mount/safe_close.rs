//! `close` returns early only if space is reserved and the backlog is short.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::chown;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;

use crate::support::outage::Outage;
use crate::support::{self, Cluster, Mount, noise, wait_for};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// With these flags, data that was closed early stays in the mount.
const LAZY: &[&str] = &["--deferred", "--flush-age", "60s", "--io-timeout", "1s"];

fn volume(flags: &[&str]) -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", flags);
    cluster
}

/// Unlike `fs::write`, this returns the error of `close`.
fn append(path: &Path, bytes: usize) -> Result<(), Errno> {
    let errno = |error: std::io::Error| Errno::from_raw(error.raw_os_error().unwrap());
    let mut file = File::options()
        .create(true)
        .append(true)
        .open(path)
        .map_err(errno)?;
    file.write_all(&noise(bytes, 1)).map_err(errno)?;
    nix::unistd::close(file)
}

fn assert_whole(path: &Path, bytes: usize) {
    assert!(fs::read(path).unwrap() == noise(bytes, 1), "{path:?}");
}

fn set_quota(cluster: &Cluster, path: &Path, flags: &[&str]) {
    fs::create_dir_all(path).unwrap();
    cluster
        .run(&[&["quota", "set", path.to_str().unwrap()], flags].concat())
        .success();
}

fn committed_bytes(cluster: &Cluster) -> usize {
    cluster.volume("vol")["used_bytes"].as_u64().unwrap() as usize
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_write_fails_when_another_host_has_filled_the_volume() {
    let cluster = volume(&["--capacity", "1M"]);
    let (plain, other) = (cluster.mount_deferred("vol"), cluster.mount_deferred("vol"));
    let writeback = Mount::of(&cluster, "vol", &["--writeback"]);
    append(&other.join("large"), 900 * KIB).unwrap();
    assert_eq!(append(&plain.join("a"), 200 * KIB), Err(Errno::ENOSPC));
    assert_eq!(append(&writeback.join("b"), 200 * KIB), Err(Errno::ENOSPC));
    assert_whole(&plain.join("large"), 900 * KIB);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_quota_rejects_the_file_that_exceeds_it_under_a_directory_token() {
    let cluster = volume(&[]);
    let token = support::token::token(&cluster, "team", &["vol", "--directory", "/team"]);
    let other = cluster.mount("vol");
    set_quota(&cluster, &other.join("team"), &["--capacity", "100K"]);
    let writer = Mount::with_token(&cluster, "vol", &token, LAZY);
    for name in ["1", "2", "3"] {
        append(&writer.join(name), 32 * KIB).unwrap();
    }
    assert_eq!(committed_bytes(&cluster), 0);
    assert_eq!(append(&writer.join("4"), 32 * KIB), Err(Errno::EDQUOT));
    // What is appended must not take the acknowledged data down with it.
    assert_eq!(append(&writer.join("3"), 200 * KIB), Err(Errno::EDQUOT));
    for name in ["team/1", "team/2", "team/3"] {
        assert_whole(&other.join(name), 32 * KIB);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reservation_outlives_the_leader() {
    let mut cluster = Cluster::start();
    cluster.format_file("vol", &["--capacity", "100K"]);
    let writer = Mount::of(&cluster, "vol", LAZY);
    let other = cluster.mount("vol");
    append(&writer.join("first"), 80 * KIB).unwrap();
    let leader = cluster.leader();
    cluster.kill_node(leader);
    assert_eq!(append(&other.join("second"), 80 * KIB), Err(Errno::ENOSPC));
    assert_whole(&other.join("first"), 80 * KIB);
    cluster.start_node(leader);
    cluster.assert_replicas_equal("vol");
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_data_survives_a_new_limit_a_lowered_limit_and_a_chown() {
    let cluster = volume(&[]);
    let (writer, other) = (Mount::of(&cluster, "vol", LAZY), cluster.mount("vol"));
    append(&writer.join("unlimited"), 50 * KIB).unwrap();
    set_quota(&cluster, &other.path, &["--uid", "0", "--capacity", "1G"]);
    append(&writer.join("lowered"), 50 * KIB).unwrap();
    append(&writer.join("given"), 50 * KIB).unwrap();
    for uid in ["0", "1000"] {
        set_quota(&cluster, &other.path, &["--uid", uid, "--capacity", "1K"]);
    }
    chown(writer.join("given"), Some(1000), None).unwrap();
    assert_eq!(committed_bytes(&cluster), 0);
    assert_eq!(append(&writer.join("later"), 50 * KIB), Err(Errno::EDQUOT));
    for name in ["unlimited", "lowered", "given"] {
        assert_whole(&other.join(name), 50 * KIB);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_idle_reservation_keeps_nobody_from_filling_the_volume() {
    let cluster = volume(&["--capacity", "5M"]);
    let (idle, other) = (
        Mount::of(&cluster, "vol", LAZY),
        cluster.mount_deferred("vol"),
    );
    append(&idle.join("small"), KIB).unwrap();
    append(&other.join("rest"), 5 * MIB - KIB).unwrap();
    assert_whole(&other.join("small"), KIB);
    assert_whole(&idle.join("rest"), 5 * MIB - KIB);
}

#[test]
#[ignore = "needs root and FUSE"]
fn rejected_files_block_neither_other_hosts_nor_snapshots_nor_unmounting() {
    let cluster = volume(&["--trash-days", "7"]);
    let (writer, other) = (cluster.mount_deferred("vol"), cluster.mount("vol"));
    let team = writer.join("team");
    set_quota(&cluster, &team, &["--capacity", "10K"]);
    // Only a mapping can write data that does not fit.
    let script = "
import errno, mmap, os, sys
for name in 'removed', 'kept', 'read':
    fd = os.open(f'{sys.argv[1]}/{name}', os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 50_000)
    pages = mmap.mmap(fd, 0)
    pages[:] = b'x' * 50_000
    try: pages.flush()
    except OSError as error: assert error.errno == errno.EDQUOT, error
    else: sys.exit('the data fits')
";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", script]).arg(&team);
    assert!(python.status().unwrap().success());
    fs::remove_file(team.join("removed")).unwrap();
    // The committed version has only zeros.
    let error = fs::read(other.join("team/read")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EDQUOT));
    fs::remove_file(other.join("team/read")).unwrap();
    cluster
        .run(&[
            "snapshot",
            "create",
            team.to_str().unwrap(),
            "--name",
            "nightly",
        ])
        .success();
    writer.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn close_waits_for_more_than_the_upload_limit_passes_in_a_second() {
    let cluster = volume(&[]);
    let mount = Mount::of(
        &cluster,
        "vol",
        &[LAZY, &["--upload-limit", "200K"]].concat(),
    );
    append(&mount.join("small"), 20 * KIB).unwrap();
    assert_eq!(committed_bytes(&cluster), 0);
    append(&mount.join("large"), 300 * KIB).unwrap();
    assert!(committed_bytes(&cluster) >= 300 * KIB);
}

#[test]
#[ignore = "needs root and FUSE"]
fn after_a_failed_upload_close_and_a_write_unlock_report_the_error() {
    support::always_upload();
    let cluster = volume(&[]);
    let mount = Mount::of(&cluster, "vol", LAZY);
    let lock = File::create(mount.join("lock")).unwrap();
    append(&mount.join("closed"), 50 * KIB).unwrap();
    lock.lock_shared().unwrap();
    lock.unlock().unwrap();
    assert_eq!(committed_bytes(&cluster), 0, "a read lock flushes nothing");

    let outage = Outage::begin(&cluster.directory.join("bucket"));
    // The second unlock finds a flush that has failed before.
    for _ in 0..2 {
        lock.lock().unwrap();
        assert_eq!(lock.unlock().unwrap_err().raw_os_error(), Some(libc::EIO));
    }
    assert_eq!(append(&mount.join("next"), 50 * KIB), Err(Errno::EIO));
    append(&mount.join("inline"), KIB).unwrap();
    outage.end();
    wait_for("the flush", Duration::from_secs(30), || {
        lock.lock().and_then(|()| lock.unlock()).ok()
    });
    assert!(committed_bytes(&cluster) >= 51 * KIB);
}
