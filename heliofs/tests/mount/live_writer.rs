//! A mount that is in contact keeps its unflushed data. Other hosts wait for it, except to list.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;

use crate::support::health::Monitor;
use crate::support::odd_s3::{OddS3, with_key};
use crate::support::{Cluster, Mount, Outage, Relay, noise, token, wait_for};

const SOON: Duration = Duration::from_secs(25);
const SIZE: usize = 100_000;

/// Only another host's request starts a flush, and a failing flush fails quickly.
const LAZY: &[&str] = &["--deferred", "--flush-age", "60s", "--io-timeout", "1s"];

struct Hosts {
    writer: Mount,
    other: Mount,
    monitor: Monitor,
    cluster: Cluster,
}

impl Hosts {
    fn start(flags: &[&str], node_flags: &[&str]) -> Self {
        crate::support::always_upload();
        let cluster = Cluster::with_dirs(1, |_, _| None, node_flags);
        cluster.format_file("vol", &["--trash-days", "0"]);
        let monitor = Monitor::on_free_port();
        Self {
            writer: Mount::of(&cluster, "vol", &[LAZY, flags, &monitor.flags()].concat()),
            other: cluster.mount_deferred("vol"),
            monitor,
            cluster,
        }
    }

    fn outage(&self) -> Outage {
        Outage::begin(&self.cluster.directory.join("bucket"))
    }

    /// Starts a read on the other host, and returns when the writer has failed to flush for it.
    fn blocked_read(&self, name: &str) -> JoinHandle<io::Result<Vec<u8>>> {
        let series = "heliofs_fuse_flush_failures_total";
        let (before, path) = (self.monitor.value(series).unwrap(), self.other.join(name));
        let read = thread::spawn(|| fs::read(path));
        self.monitor.wait_until(series, |failures| {
            failures >= before + 3.0 || read.is_finished()
        });
        assert!(!read.is_finished(), "the read did not wait for the data");
        read
    }
}

fn size(path: PathBuf) -> usize {
    fs::metadata(path).unwrap().len() as usize
}

/// The sizes that `ls -l` shows.
fn listed_sizes(directory: &Path) -> Vec<usize> {
    let entries = fs::read_dir(directory).unwrap();
    entries.map(|entry| size(entry.unwrap().path())).collect()
}

fn assert_complete(read: JoinHandle<io::Result<Vec<u8>>>) {
    assert!(read.join().unwrap().unwrap() == noise(SIZE, 1));
}

#[test]
#[ignore = "needs root and FUSE"]
fn readers_wait_through_an_outage_and_a_leader_restart_while_listings_go_on() {
    let mut hosts = Hosts::start(&[], &[]);
    fs::write(hosts.writer.join("out"), noise(SIZE, 1)).unwrap();
    let outage = hosts.outage();
    let read = hosts.blocked_read("out");
    assert_eq!(listed_sizes(&hosts.other.path), [SIZE]);
    hosts.cluster.kill_node(0);
    hosts.cluster.start_node(0);
    assert_eq!(listed_sizes(&hosts.other.path), [SIZE]);
    outage.end();
    assert_complete(read);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_goes_back_without_the_bucket_and_its_files_stay_protected() {
    let hosts = Hosts::start(&[], &[]);
    let directory = hosts.writer.join("job");
    fs::create_dir(&directory).unwrap();
    let out = File::create(directory.join("out")).unwrap();
    out.sync_all().unwrap();
    drop(out);
    // This open is covered by the directory's delegation alone.
    let mut out = File::options()
        .write(true)
        .open(directory.join("out"))
        .unwrap();
    out.write_all(&noise(SIZE, 1)).unwrap();
    drop(out);
    let outage = hosts.outage();
    let read = hosts.blocked_read("job/out");
    assert_eq!(listed_sizes(&hosts.other.join("job")), [SIZE]);
    fs::write(hosts.other.join("job/small"), b"inline").unwrap();
    // It recalls every directory.
    let url = hosts.cluster.volume_url("vol");
    let quota = ["quota", "set", &url, "--path", "/job", "--capacity", "1G"];
    hosts.cluster.run(&quota).success();
    outage.end();
    assert_complete(read);
}

#[test]
#[ignore = "needs root and FUSE"]
fn listings_follow_a_writeback_writer_whose_fsync_keeps_working() {
    let hosts = Hosts::start(&["--writeback", "--upload-delay", "1h"], &[]);
    let mut log = File::create(hosts.writer.join("log")).unwrap();
    let outage = hosts.outage();
    for (index, part) in noise(SIZE, 1).chunks(SIZE / 4).enumerate() {
        log.write_all(part).unwrap();
        log.sync_all().unwrap();
        assert_eq!(listed_sizes(&hosts.other.path), [(index + 1) * SIZE / 4]);
    }
    let read = hosts.blocked_read("log");
    outage.end();
    assert_complete(read);
}

#[test]
#[ignore = "needs root and FUSE"]
fn listings_do_not_fail_a_writer_whose_bucket_is_unreachable() {
    crate::support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let s3 = OddS3::start(&[]);
    let direct = s3.url("vol");
    let address = direct.split('/').nth(2).unwrap();
    let link = Relay::start(address, Duration::ZERO);
    let (url, bucket) = (cluster.url(), direct.replace(address, &link.address()));
    let token_file = cluster.token_file.to_str().unwrap();
    let storage = ["--storage", "s3", "--bucket", &bucket];
    let format = ["format", &url, "vol", "--token-file", token_file];
    with_key("key", &[&format[..], &storage].concat()).success();
    let (writer, other) = (cluster.mount_deferred("vol"), cluster.mount("vol"));
    let mut log = File::create(writer.join("log")).unwrap();
    link.cut();
    for (index, part) in noise(SIZE, 1).chunks(SIZE / 4).enumerate() {
        log.write_all(part).unwrap();
        assert_eq!(listed_sizes(&other.path), [(index + 1) * SIZE / 4]);
    }
    link.heal();
    log.sync_all().unwrap();
    assert!(fs::read(other.join("log")).unwrap() == noise(SIZE, 1));
}

fn a_returning_writer_protects_its_data_again(hosts: &Hosts, name: &str) {
    fs::write(hosts.writer.join("out"), noise(SIZE, 1)).unwrap();
    hosts.writer.process.freeze();
    let outage = hosts.outage();
    // Neither an open file nor new attributes conflict with the data.
    let open = File::open(hosts.other.join(name)).unwrap();
    assert_eq!(open.metadata().unwrap().size(), 0);
    open.set_modified(SystemTime::now()).unwrap();
    open.set_permissions(open.metadata().unwrap().permissions())
        .unwrap();
    hosts.writer.process.signal(Signal::SIGCONT);
    wait_for("the delegation to be reclaimed", SOON, || {
        (size(hosts.other.join(name)) == SIZE).then_some(())
    });
    let read = hosts.blocked_read(name);
    outage.end();
    assert_complete(read);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_revoked_delegation_is_reclaimed() {
    a_returning_writer_protects_its_data_again(&Hosts::start(&[], &[]), "out");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_session_reclaims_delegations_with_a_directory_token() {
    let mut hosts = Hosts::start(&[], &["--session-timeout", "3s"]);
    let url = hosts.cluster.url();
    let create = [
        "admin",
        "create",
        "token",
        &url,
        "vol",
        "--name",
        "ann",
        "--directory",
        "/home",
    ];
    let file = hosts.cluster.directory.join("ann.token");
    token::keep(&file, &hosts.cluster.run(&create).success().out);
    hosts.monitor = Monitor::on_free_port();
    let flags = [LAZY, &hosts.monitor.flags()].concat();
    let confined = Mount::with_token(&hosts.cluster, "vol", &file, &flags);
    std::mem::replace(&mut hosts.writer, confined).unmount();
    a_returning_writer_protects_its_data_again(&hosts, "home/out");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_session_does_not_wait_for_another_mounts_unflushed_file() {
    let hosts = Hosts::start(&[], &["--session-timeout", "3s"]);
    let _open = File::create(hosts.other.join("out")).unwrap();
    hosts.other.process.freeze();
    assert_eq!(size(hosts.writer.join("out")), 0);
    fs::write(hosts.writer.join("out"), noise(SIZE, 1)).unwrap();
    let outage = hosts.outage();
    hosts.other.process.signal(Signal::SIGCONT);
    hosts
        .other
        .process
        .wait_for_line("resumed with a new session");
    let read = hosts.blocked_read("out");
    outage.end();
    assert_complete(read);
}

#[test]
#[ignore = "needs root and FUSE"]
fn truncating_on_the_writer_frees_a_file_that_can_never_be_flushed() {
    let hosts = Hosts::start(&[], &[]);
    fs::write(hosts.writer.join("out"), noise(SIZE, 1)).unwrap();
    hosts.outage();
    let read = hosts.blocked_read("out");
    File::create(hosts.writer.join("out")).unwrap();
    assert_eq!(read.join().unwrap().unwrap(), b"");
}
