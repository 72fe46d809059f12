//! The data of a small new file travels in the batch that publishes it.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use serde_json::Value;

use crate::support::health::Monitor;
use crate::support::secured::Secured;
use crate::support::{Cluster, Mount, Outage, Process, noise, scratch, wait_for};

const VOLUME: &str = "batched";
const OBJECT: &str = "0123456789abcdef0123456789abcdef012345";
const SOON: Duration = Duration::from_secs(180);
const ARCHIVED: Duration = Duration::new(1_000_000_000, 123);

/// No background flush takes the data first.
const UNFLUSHED: [&str; 2] = ["--flush-age", "60s"];

fn cluster() -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--trash-days", "1"]);
    cluster
}

fn node(cluster: &Cluster) -> &Process {
    cluster.nodes[0].process.as_ref().unwrap()
}

/// It is too large to stay inline.
fn content(seed: u64) -> Vec<u8> {
    noise(5000, seed).to_vec()
}

/// Runs `work` while the node is frozen, so that none of its requests gets a response. It works in
/// a new directory with the files `target` and `empty`. Returns that directory's name and the
/// result, and leaves the node frozen.
fn without_responses<T: Send + 'static>(
    cluster: &Cluster,
    mount: &Mount,
    work: fn(&Path) -> T,
) -> (String, T) {
    let mut attempt = 0;
    // A mount defers only for a second after the last response, which a stall may use up.
    wait_for("the work to need no response", SOON, || {
        attempt += 1;
        let name = format!("d{attempt}");
        let directory = mount.join(&name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("target"), "old").unwrap();
        File::create(directory.join("empty")).unwrap();
        File::open(&directory).unwrap().sync_all().unwrap();
        node(cluster).freeze();
        let (done, finished) = mpsc::channel();
        let program = std::thread::spawn(move || done.send(work(&directory)).unwrap());
        let result = finished.recv_timeout(Duration::from_secs(1)).ok();
        if result.is_none() {
            node(cluster).signal(Signal::SIGCONT);
        }
        program.join().unwrap();
        Some((name, result?))
    })
}

/// Restarts the frozen node without the requests that it has not read. The worker stays stopped.
fn drop_requests(cluster: &mut Cluster, mount: &Mount) {
    mount.process.freeze();
    cluster.kill_node(0);
    cluster.start_node(0);
    kill(mount.process.pid(), Signal::SIGCONT).unwrap();
}

/// Whether the series reaches `value` while the node is frozen. After a stall it may never do so.
fn reaches(monitor: &Monitor, series: &str, value: f64) -> bool {
    let give_up = Instant::now() + Duration::from_secs(3);
    wait_for(series, SOON, || {
        let is_reached = monitor.value(series).is_some_and(|it| it >= value);
        (is_reached || Instant::now() > give_up).then_some(is_reached)
    })
}

/// Publishes files by rename: one as rsync does, one under a new name, and one that stays open.
fn publish(directory: &Path) -> File {
    let temporary = directory.join("temporary");
    let written = |seed| {
        let mut file = File::create_new(&temporary).unwrap();
        file.write_all(&content(seed)).unwrap();
        file
    };
    written(1).set_modified(UNIX_EPOCH + ARCHIVED).unwrap();
    File::open(&temporary)
        .and_then(|it| it.set_permissions(Permissions::from_mode(0o640)))
        .unwrap();
    fs::rename(&temporary, directory.join("target")).unwrap();

    drop(written(2));
    fs::rename(&temporary, directory.join(OBJECT)).unwrap();

    let open = written(3);
    fs::rename(&temporary, directory.join("open")).unwrap();
    open
}

fn assert_published(directory: &Path) {
    for (name, seed) in [("target", 1), (OBJECT, 2), ("open", 3)] {
        assert!(
            fs::read(directory.join(name)).unwrap() == content(seed),
            "{name}"
        );
        let attr = fs::metadata(directory.join(name)).unwrap();
        assert_eq!((attr.len(), attr.nlink()), (5000, 1), "{name}");
    }
    let attr = fs::metadata(directory.join("target")).unwrap();
    assert_eq!(attr.modified().unwrap(), UNIX_EPOCH + ARCHIVED);
    assert_eq!(attr.mode() & 0o777, 0o640);
    assert!(!directory.join("temporary").exists());
}

fn assert_publishing_does_not_wait(cluster: &Cluster, flags: &[&str]) {
    let [mount, other] = [(); 2].map(|()| Mount::deferred(cluster, VOLUME, flags));
    let (name, _open) = without_responses(cluster, &mount, publish);
    node(cluster).signal(Signal::SIGCONT);
    assert_published(&mount.join(&name));
    assert_published(&other.join(&name));
}

#[test]
#[ignore = "needs root and FUSE"]
fn small_files_are_published_without_a_round_trip() {
    assert_publishing_does_not_wait(&cluster(), &UNFLUSHED);
}

#[test]
#[ignore = "needs root and FUSE"]
fn encrypted_files_are_published_without_a_round_trip() {
    let secrets = scratch();
    let secured = Secured::new(secrets.path(), VOLUME);
    assert_publishing_does_not_wait(&secured.cluster, &secured.flags(&UNFLUSHED));
}

#[test]
#[ignore = "needs root and FUSE"]
fn writes_and_truncations_come_after_the_queued_data() {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let (name, open) = without_responses(&cluster, &mount, |directory| {
        let open = publish(directory);
        open.write_all_at(b"patch", 4094).unwrap();
        open
    });
    node(&cluster).signal(Signal::SIGCONT);
    open.set_len(4500).unwrap();
    open.sync_all().unwrap();
    let mut expected = content(3)[..4500].to_vec();
    expected[4094..4099].copy_from_slice(b"patch");
    assert!(fs::read(cluster.mount(VOLUME).join(name).join("open")).unwrap() == expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn queued_data_survives_crashes_whether_or_not_the_cluster_got_it() {
    for is_dropped in [false, true] {
        let mut cluster = cluster();
        let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
        // A child process would close its copy of the descriptor, and wait for the stopped worker.
        let (name, ()) = without_responses(&cluster, &mount, |it| drop(publish(it)));
        if is_dropped {
            drop_requests(&mut cluster, &mount);
        } else {
            mount.process.freeze();
            node(&cluster).signal(Signal::SIGCONT);
            kill(mount.process.pid(), Signal::SIGCONT).unwrap();
        }
        mount.crash_worker();
        mount.crash_worker();
        File::open(mount.join(&name)).unwrap().sync_all().unwrap();
        assert_published(&cluster.mount(VOLUME).join(&name));
        mount.unmount();
        cluster
            .run(&["fsck", &cluster.volume_url(VOLUME)])
            .success();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rejected_commit_cancels_the_rename_and_its_data_is_saved() {
    for crashes in [false, true] {
        let mut cluster = cluster();
        let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
        let (name, ()) = without_responses(&cluster, &mount, |directory| {
            let file = File::options().write(true).open(directory.join("empty"));
            file.unwrap().write_all(&content(1)).unwrap();
            fs::rename(directory.join("empty"), directory.join("target")).unwrap();
        });
        drop_requests(&mut cluster, &mount);
        let other = cluster.mount(VOLUME);
        let theirs = other.join(&name);
        // This waits until the stopped worker has lost its delegation.
        fs::write(theirs.join("empty"), "theirs").unwrap();
        File::open(&theirs).unwrap().sync_all().unwrap();
        if crashes {
            mount.crash_worker();
        } else {
            mount.process.signal(Signal::SIGCONT);
        }
        File::open(mount.join(&name))
            .and_then(|it| it.sync_all())
            .unwrap_err();
        wait_for("the data to be saved", SOON, || {
            mount
                .process
                .log()
                .contains("heliofs staging ls")
                .then_some(())
        });
        assert_eq!(fs::read(theirs.join("target")).unwrap(), b"old");
        assert_eq!(fs::read(theirs.join("empty")).unwrap(), b"theirs");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_sync_behind_a_full_batch_uploads_its_data() {
    // An attempt misses the backlog if the call starts only after the node has resumed.
    wait_for("an upload", SOON, || {
        let cluster = cluster();
        let [mount, other] = [(); 2].map(|()| Mount::deferred(&cluster, VOLUME, &UNFLUSHED));
        let (name, file) = without_responses(&cluster, &mount, |directory| {
            for seed in 0..3 {
                let temporary = directory.join("temporary");
                fs::write(&temporary, noise(90_000, seed)).unwrap();
                fs::rename(temporary, directory.join(seed.to_string())).unwrap();
            }
            let mut file = File::create(directory.join("synced")).unwrap();
            file.write_all(&content(9)).unwrap();
            file
        });
        let (done, synced) = mpsc::channel();
        std::thread::spawn(move || done.send(file.sync_all()).unwrap());
        let early = synced.recv_timeout(Duration::from_millis(300));
        node(&cluster).signal(Signal::SIGCONT);
        assert!(early.is_err(), "fsync returned without the cluster");
        synced.recv().unwrap().unwrap();

        let path = other.join(&name).join("synced");
        assert!(fs::read(&path).unwrap() == content(9));
        let ino = fs::metadata(path).unwrap().ino();
        let is_upload = |it: &Value| it["files"][0]["inode"] == ino && !it["segments"][0].is_null();
        standalone(&cluster, "commit")
            .iter()
            .any(is_upload)
            .then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_sync_needs_the_bucket_only_above_the_limit_in_total() {
    let cluster = cluster();
    let flags = [
        &UNFLUSHED[..],
        &["--inline-max", "16K", "--io-timeout", "1s"],
    ]
    .concat();
    let mount = Mount::deferred(&cluster, VOLUME, &flags);
    let write = |count: u64| {
        let directory = mount.join(count.to_string());
        fs::create_dir(&directory).unwrap();
        for seed in 0..count {
            fs::write(directory.join(seed.to_string()), content(seed)).unwrap();
        }
        File::open(directory).unwrap()
    };
    let (few, many) = (write(3), write(20));
    let outage = Outage::begin(&cluster.directory.join("bucket").join(VOLUME));
    few.sync_all().unwrap();
    many.sync_all().unwrap_err();
    outage.end();
    many.sync_all().unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_are_published_without_a_round_trip_under_a_quota() {
    let cluster = cluster();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["quota", "set", &url, "--uid", "0", "--capacity", "10G"])
        .success();
    assert_publishing_does_not_wait(&cluster, &UNFLUSHED);
}

#[test]
#[ignore = "needs root and FUSE"]
fn files_are_published_without_a_round_trip_with_writeback() {
    let flags = [&UNFLUSHED[..], &["--writeback"]].concat();
    assert_publishing_does_not_wait(&cluster(), &flags);
}

/// The fields of the changelog's entries of this kind, apart from those in batches.
fn standalone(cluster: &Cluster, op: &str) -> Vec<Value> {
    let url = cluster.volume_url(VOLUME);
    let log = cluster.run(&["changelog", &url, "--json"]).success().out;
    log.lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|entry| entry["op"] == op)
        .map(|entry| entry["fields"].clone())
        .collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn after_a_crash_only_data_that_was_written_again_is_committed_again() {
    assert_only_rewritten_data_is_committed_again(&UNFLUSHED);
}

#[test]
#[ignore = "needs root and FUSE"]
fn queued_data_is_committed_once_after_a_crash_with_writeback() {
    assert_only_rewritten_data_is_committed_again(&[&UNFLUSHED[..], &["--writeback"]].concat());
}

fn assert_only_rewritten_data_is_committed_again(flags: &[&str]) {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, flags);
    let (name, open) = without_responses(&cluster, &mount, |directory| {
        let mut patched = File::create_new(directory.join("draft")).unwrap();
        patched.write_all(b"first").unwrap();
        let written = patched.metadata().unwrap().modified().unwrap();
        fs::rename(directory.join("draft"), directory.join("patched")).unwrap();
        patched.write_all_at(b"later", 0).unwrap();
        patched.set_modified(written).unwrap();
        publish(directory)
    });
    mount.process.freeze();
    node(&cluster).signal(Signal::SIGCONT);
    kill(mount.process.pid(), Signal::SIGCONT).unwrap();
    mount.crash_worker();
    open.sync_all().unwrap();
    File::open(mount.join(&name)).unwrap().sync_all().unwrap();
    let other = cluster.mount(VOLUME);
    let directory = other.join(&name);
    assert_published(&directory);
    assert_eq!(fs::read(directory.join("patched")).unwrap(), b"later");
    for name in ["target", OBJECT, "open"] {
        assert_committed_only_in_batches(&cluster, &directory.join(name));
    }
}

fn assert_committed_only_in_batches(cluster: &Cluster, path: &Path) {
    let ino = fs::metadata(path).unwrap().ino();
    let commits = standalone(cluster, "commit");
    let mut files = commits
        .iter()
        .flat_map(|it| it["files"].as_array().unwrap());
    assert!(files.all(|it| it["inode"] != ino), "{path:?}: {commits:?}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn queued_data_that_was_also_staged_is_committed_once_after_a_crash() {
    wait_for("queued data to be staged", SOON, || {
        let (cluster, monitor) = (cluster(), Monitor::on_free_port());
        let flags = [
            &monitor.flags()[..],
            &["--writeback", "--flush-age", "100ms"],
        ]
        .concat();
        let mount = Mount::of(&cluster, VOLUME, &flags);
        let (name, ()) = without_responses(&cluster, &mount, |directory| {
            fs::write(directory.join("temporary"), content(1)).unwrap();
            fs::rename(directory.join("temporary"), directory.join("target")).unwrap();
        });
        let is_staged = reaches(&monitor, "heliofs_fuse_staged_files", 1.0);
        mount.process.freeze();
        node(&cluster).signal(Signal::SIGCONT);
        kill(mount.process.pid(), Signal::SIGCONT).unwrap();
        mount.crash_worker();
        monitor.wait_for_value("heliofs_fuse_staged_files", 0.0);
        let other = cluster.mount(VOLUME);
        let target = other.join(&name).join("target");
        assert!(fs::read(&target).unwrap() == content(1));
        assert_committed_only_in_batches(&cluster, &target);
        is_staged.then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_link_travels_in_a_batch_and_so_does_the_removal_of_the_first_name() {
    let cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let unbatched = || ["link", "unlink"].map(|op| standalone(&cluster, op).len());
    let mut attempt = 0;
    // A stall may keep the mount from deferring.
    wait_for("both to travel in batches", SOON, || {
        attempt += 1;
        let before = unbatched();
        let directory = mount.join(attempt.to_string());
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("first"), content(1)).unwrap();
        fs::hard_link(directory.join("first"), directory.join("lock")).unwrap();
        fs::remove_file(directory.join("first")).unwrap();
        (unbatched() == before).then_some(())
    });
    let other = cluster.mount(VOLUME);
    let lock = other.join(attempt.to_string()).join("lock");
    assert!(fs::read(&lock).unwrap() == content(1));
    assert_eq!(fs::metadata(&lock).unwrap().nlink(), 1);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_link_that_loses_a_race_after_a_revocation_fails_and_is_not_a_loss() {
    const QUEUED: &str = "heliofs_fuse_ahead_changes_total";
    wait_for("a batched link to be rejected", SOON, || {
        let (mut cluster, monitor) = (cluster(), Monitor::on_free_port());
        let mount = Mount::deferred(&cluster, VOLUME, &[UNFLUSHED, monitor.flags()].concat());
        let (name, ()) = without_responses(&cluster, &mount, |directory| {
            fs::write(directory.join("first"), "ours").unwrap();
        });
        let before = monitor.value(QUEUED).unwrap();
        let [first, second] = ["first", OBJECT].map(|it| mount.join(&name).join(it));
        let link = std::thread::spawn(move || fs::hard_link(first, second));
        // The commit and the link.
        if !reaches(&monitor, QUEUED, before + 2.0) {
            node(&cluster).signal(Signal::SIGCONT);
            link.join().unwrap().unwrap();
            return None;
        }
        drop_requests(&mut cluster, &mount);
        let other = cluster.mount(VOLUME);
        let theirs = other.join(&name);
        // This waits until the stopped worker has lost its delegation.
        fs::hard_link(theirs.join("target"), theirs.join(OBJECT)).unwrap();
        mount.process.signal(Signal::SIGCONT);
        let error = link.join().unwrap().unwrap_err();
        assert_eq!(fs::read(theirs.join(OBJECT)).unwrap(), b"old");
        if error.kind() != ErrorKind::AlreadyExists {
            // The call has timed out before the verdict.
            return None;
        }
        File::open(mount.join(&name)).unwrap().sync_all().unwrap();
        fs::remove_file(mount.join(&name).join("first")).unwrap();
        assert_eq!(monitor.value("heliofs_fuse_ahead_lost_total"), Some(0.0));
        assert!(!mount.process.log().contains("did not take effect"));
        Some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn queued_data_is_committed_in_the_next_session() {
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "5s"]);
    cluster.format_file(VOLUME, &[]);
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let (name, ()) = without_responses(&cluster, &mount, |it| drop(publish(it)));
    drop_requests(&mut cluster, &mount);
    mount.process.freeze();
    let url = cluster.volume_url(VOLUME);
    let log = cluster.run(&["changelog", &url, "--json"]).success().out;
    let mkdir = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .rfind(|entry| entry["op"] == "create")
        .unwrap();
    wait_for("the session to expire", SOON, || {
        standalone(&cluster, "session-end")
            .into_iter()
            .find(|it| it["ended"] == mkdir["session"])
    });
    mount.process.signal(Signal::SIGCONT);
    let other = cluster.mount(VOLUME);
    wait_for("the last rename", SOON, || {
        other.join(&name).join("open").exists().then_some(())
    });
    assert_published(&other.join(&name));
}

#[test]
#[ignore = "needs root and FUSE"]
fn without_a_delegation_the_data_and_the_rename_are_one_command() {
    let cluster = cluster();
    let [mount, other] = [(); 2].map(|()| Mount::deferred(&cluster, VOLUME, &UNFLUSHED));
    let commands = || ["commit", "rename", "batch"].map(|op| standalone(&cluster, op).len());
    let mut attempt = 0;
    // The root is never delegated. After a stall, the mount does not trust its cached names.
    wait_for("one command to be enough", SOON, || {
        attempt += 1;
        let [commits, renames, batches] = commands();
        let name = format!("result{attempt}");
        fs::write(mount.join("temporary"), content(attempt)).unwrap();
        fs::rename(mount.join("temporary"), mount.join(&name)).unwrap();
        let after = commands();
        for host in [&mount, &other] {
            assert!(fs::read(host.join(&name)).unwrap() == content(attempt));
            assert!(!host.join("temporary").exists());
        }
        let file = fs::metadata(mount.join(&name)).unwrap();
        let root = fs::metadata(mount.join(".")).unwrap();
        assert_eq!(
            (root.mtime(), root.mtime_nsec()),
            (file.ctime(), file.ctime_nsec())
        );
        (after == [commits, renames, batches + 1]).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn without_a_delegation_a_rejected_commit_fails_the_rename_and_its_data_is_saved() {
    wait_for("the rename to travel with the commit", SOON, || {
        let mut cluster = cluster();
        let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
        let [from, to] = ["temporary", "result"].map(|it| mount.join(it));
        fs::write(&from, content(1)).unwrap();
        assert!(!to.exists());
        // The second miss gets a read lease, so that the rename's own lookup needs no response.
        assert!(!to.exists());
        node(&cluster).freeze();
        let (done, outcome) = mpsc::channel();
        std::thread::spawn(move || done.send(fs::rename(from, to)));
        let early = outcome.recv_timeout(Duration::from_millis(300));
        drop_requests(&mut cluster, &mount);
        let other = cluster.mount(VOLUME);
        // This waits until the stopped worker has lost its delegation.
        fs::write(other.join("temporary"), "theirs").unwrap();
        File::open(other.join("temporary"))
            .unwrap()
            .sync_all()
            .unwrap();
        mount.process.signal(Signal::SIGCONT);
        assert!(early.is_err(), "the rename did not wait: {early:?}");
        let renamed = outcome.recv_timeout(SOON).unwrap();
        // The changelog includes rejected commands.
        if standalone(&cluster, "batch").is_empty() {
            return None;
        }
        renamed.unwrap_err();
        mount.process.wait_for_line("heliofs staging ls");
        assert!(!other.join("result").exists());
        assert_eq!(fs::read(other.join("temporary")).unwrap(), b"theirs");
        Some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn hosts_that_publish_under_the_same_names_both_succeed() {
    let cluster = cluster();
    let mounts = [(); 2].map(|()| Mount::deferred(&cluster, VOLUME, &UNFLUSHED));
    for round in 0..20 {
        let name = format!("result{round}");
        let renames = [0, 1].map(|host: usize| {
            let temporary = mounts[host].join(format!("temporary{host}"));
            fs::write(&temporary, content(host as u64)).unwrap();
            (temporary, mounts[host].join(&name))
        });
        std::thread::scope(|scope| {
            for (from, to) in &renames {
                scope.spawn(move || fs::rename(from, to).unwrap());
            }
        });
        let [first, second] = renames.map(|(from, to)| {
            assert!(!from.exists());
            fs::read(to).unwrap()
        });
        assert!(first == second && [content(0), content(1)].contains(&first));
    }
}
