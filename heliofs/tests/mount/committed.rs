//! With default options, `close` and namespace operations return after their commit.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sys::signal::{Signal, kill};

use super::vanishing::{PATIENCE, without_expiry};
use crate::support::{Cluster, Mount, Outage, Process, noise, wait_for};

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
fn a_retry_does_not_overwrite_what_another_host_has_closed_while_it_was_away() {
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
    kill(mount.worker(), Signal::SIGSTOP).unwrap();
    fs::write(other.join("out"), "second run").unwrap();
    kill(mount.worker(), Signal::SIGCONT).unwrap();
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

struct Bound(PathBuf);

impl Drop for Bound {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bind_mount_of_a_file_outlives_its_replacement_and_its_removal() {
    let cluster = without_expiry(1);
    let mount = cluster.mount("vol");
    let names = ["replaced", "removed"];
    let bound = names.map(|name| {
        let (source, target) = (mount.join(name), cluster.directory.join(name));
        fs::write(&source, name).unwrap();
        fs::write(&target, "").unwrap();
        let none = None::<&str>;
        nix::mount::mount(Some(&source), &target, none, MsFlags::MS_BIND, none).unwrap();
        Bound(target)
    });
    fs::write(mount.join("new"), "new").unwrap();
    fs::rename(mount.join("new"), mount.join("replaced")).unwrap();
    fs::remove_file(mount.join("removed")).unwrap();
    // The cluster would free the other two files before this one.
    fs::write(mount.join("witness"), noise(1000, 1)).unwrap();
    fs::remove_file(mount.join("witness")).unwrap();
    let uses = |bytes| (committed_bytes(&cluster) <= bytes).then_some(());
    wait_for("the witness to be freed", PATIENCE, || uses(100));
    for (bound, name) in bound.into_iter().zip(names) {
        assert_eq!(fs::read_to_string(&bound.0).unwrap(), name);
    }
    wait_for("the former files to be freed", PATIENCE, || uses(3));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_killed_writer_does_not_overwrite_the_result_of_the_next_job() {
    let cluster = without_expiry(1);
    let (mount, other) = (cluster.mount("vol"), cluster.mount("vol"));
    let outage = Outage::begin(&cluster.directory.join("bucket/vol"));
    let script = "import signal, sys; f = open(sys.argv[1], 'wb', 0); f.write(bytes(1 << 20)); print('written', flush=True); signal.pause()";
    let log = cluster.directory.join("job.log");
    let mut job = Process::start("job", &log, "python3".as_ref(), |command| {
        command.args(["-c", script]).arg(mount.join("result"));
    });
    job.wait_for_line("written");
    job.kill();
    // The next job waits for a mount that responds, so this one stops responding.
    kill(mount.worker(), Signal::SIGSTOP).unwrap();
    fs::write(other.join("result"), "next").unwrap();
    kill(mount.worker(), Signal::SIGCONT).unwrap();
    outage.end();
    mount
        .process
        .wait_for_line("uncommitted data is not stored");
    assert_eq!(fs::read(other.join("result")).unwrap(), b"next");
}
