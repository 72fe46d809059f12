//! Closed data and deferred operations survive a worker crash, as another host sees them.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

use nix::sys::signal::{Signal, kill};
use serde_json::json;

use super::losses::{appender, losses};
use super::{DEFERRED, SOON, UNFLUSHED, VOLUME, cluster, errno, read_at, upgrade};
use crate::support::cluster::HELIOFS;
use crate::support::secured::Secured;
use crate::support::{Cluster, Mount, Outage, noise, scratch, wait_for};

/// The mtime that programs set. All others come from the clock, and are not compared.
const ARCHIVED: Duration = Duration::new(1_000_000_000, 123);

/// Describes everything below `root`, by path.
fn tree(root: &Path) -> io::Result<BTreeMap<PathBuf, String>> {
    let (mut all, mut directories) = (BTreeMap::new(), vec![PathBuf::new()]);
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let (name, kind) = (directory.join(entry.file_name()), entry.file_type()?);
            let content = if kind.is_dir() {
                directories.push(name.clone());
                "directory".to_owned()
            } else if kind.is_symlink() {
                fs::read_link(entry.path())?.display().to_string()
            } else {
                let bytes = fs::read(entry.path())?;
                let hash = xxhash_rust::xxh3::xxh3_64(&bytes);
                format!("{} bytes with hash {hash:x}", bytes.len())
            };
            let attr = entry.metadata()?;
            let (mode, archived) = (attr.mode(), attr.modified()? == UNIX_EPOCH + ARCHIVED);
            all.insert(name, format!("{content}, {mode:o}, archived: {archived}"));
        }
    }
    Ok(all)
}

/// Checks that both mounts show the local directory `model` at `name`, and that nothing was lost.
pub(super) fn assert_survived(
    cluster: &Cluster,
    mount: &Mount,
    other: &Mount,
    name: &str,
    model: &Path,
) {
    let expected = tree(model).unwrap();
    // On a machine so slow that the recovery takes five seconds, the leader rightly stops waiting.
    // An upgrade then flushes everything.
    let log = cluster.nodes[0].process.as_ref().unwrap().log();
    if log.contains("no longer wait for its leases") {
        upgrade(mount, &[]);
    }
    assert_eq!(tree(&other.join(name)).unwrap(), expected);
    assert_eq!(tree(&mount.join(name)).unwrap(), expected);
    File::open(mount.join(name)).unwrap().sync_all().unwrap();
    assert_eq!(losses(&mount.path, &[]), json!([]));
}

/// Runs `work` in a new directory while the node is frozen, so that all of it is deferred. The
/// directory has the committed file `source`. Returns its name, and leaves the node frozen.
pub(super) fn defer(cluster: &Cluster, mount: &Mount, work: fn(&Path)) -> String {
    defer_after(cluster, mount, || (), work)
}

/// Like [`defer`], and calls `prepare` once the directory is committed.
pub(super) fn defer_after(
    cluster: &Cluster,
    mount: &Mount,
    prepare: impl Fn(),
    work: fn(&Path),
) -> String {
    let node = cluster.nodes[0].process.as_ref().unwrap();
    let mut attempt = 0;
    // A mount defers only for a second after the last response, which a stall may use up.
    wait_for("the operations to be deferred", 6 * SOON, || {
        attempt += 1;
        let name = format!("deferred-{attempt}");
        let directory = mount.join(&name);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("source"), "source").unwrap();
        File::open(&directory).unwrap().sync_all().unwrap();
        prepare();
        fs::read(directory.join("source")).unwrap();
        node.freeze();
        let (done, finished) = mpsc::channel();
        let program = std::thread::spawn(move || {
            work(&directory);
            done.send(()).unwrap();
        });
        if finished.recv_timeout(Duration::from_secs(1)).is_ok() {
            return Some(name);
        }
        node.signal(Signal::SIGCONT);
        program.join().unwrap();
        // The rename of a directory would ask the cluster where these unflushed files are.
        fs::remove_dir_all(mount.join(name)).unwrap();
        None
    })
}

/// Kills the frozen node with the requests that it has not read, and starts it again. The worker
/// is stopped first, so that it cannot repeat them.
fn drop_requests(cluster: &mut Cluster, mount: &Mount) {
    mount.process.freeze();
    cluster.kill_node(0);
    cluster.start_node(0);
    kill(mount.process.pid(), Signal::SIGCONT).unwrap();
}

fn set_archived(file: &File, mode: u32) {
    file.set_modified(UNIX_EPOCH + ARCHIVED).unwrap();
    file.set_permissions(Permissions::from_mode(mode)).unwrap();
}

/// Does what `tar -x` does.
fn extract(root: &Path) {
    fs::create_dir_all(root.join("tree/bin")).unwrap();
    for (name, length, mode) in [("tree/inline", 100, 0o400), ("tree/bin/tool", 9000, 0o755)] {
        let mut file = File::create_new(root.join(name)).unwrap();
        file.write_all(&noise(length, 1)).unwrap();
        set_archived(&file, mode);
    }
    symlink("bin/tool", root.join("tree/link")).unwrap();
    set_archived(&File::open(root.join("tree/bin")).unwrap(), 0o750);
}

/// It reuses a name, so that a second run would have another result.
fn extract_and_move(root: &Path) {
    fs::create_dir(root.join("tree")).unwrap();
    fs::rename(root.join("tree"), root.join("former")).unwrap();
    extract(root);
    move_by_copy(root);
}

fn move_by_copy(root: &Path) {
    let content = fs::read(root.join("source")).unwrap();
    let copy = File::create_new(root.join("copy"));
    copy.unwrap().write_all(&content).unwrap();
    fs::remove_file(root.join("source")).unwrap();
}

/// Changes files in several ways after their first `close`.
fn edit(root: &Path) {
    let closed = |name: &str| {
        fs::write(root.join(name), noise(20_000, 2)).unwrap();
        File::options().write(true).open(root.join(name)).unwrap()
    };
    closed("patched").write_all_at(b"patch", 5000).unwrap();
    closed("sparse").write_all_at(b"end", 50_000).unwrap();
    set_archived(&closed("touched"), 0o600);
    closed("shortened").set_len(7000).unwrap();
    closed("regrown").set_len(10).unwrap();
    appender(&root.join("regrown")).set_len(9000).unwrap();
    drop((closed("replaced"), closed("removed")));
    fs::write(root.join("replaced"), "short").unwrap();
    fs::remove_file(root.join("removed")).unwrap();
    // The closed version must not come back over the synced one.
    let synced = closed("synced");
    synced.write_all_at(b"newer", 0).unwrap();
    synced.sync_all().unwrap();
}

/// Does what `echo LINE >> log` does in a loop.
fn append_lines(root: &Path) {
    for line in 0..10 {
        let path = root.join("log");
        let log = File::options().append(true).create(true).open(path);
        log.unwrap().write_all(&noise(700, line)).unwrap();
    }
}

/// Crashes the worker once, and after further appends twice more while the bucket is away.
fn assert_closed_files_survive(cluster: &Cluster, mount: Mount, other: &Mount) {
    let (model, directory) = (scratch(), mount.join("d"));
    fs::create_dir(&directory).unwrap();
    let roots = [model.path(), directory.as_path()];
    for root in roots {
        edit(root);
        extract(root);
        append_lines(root);
    }
    let reader = File::open(directory.join("log")).unwrap();
    mount.crash_worker();
    roots.into_iter().for_each(append_lines);
    let outage = Outage::begin(&cluster.directory.join("bucket").join(VOLUME));
    mount.crash_worker();
    mount.crash_worker();
    outage.end();
    assert_survived(cluster, &mount, other, "d", model.path());
    assert!(read_at(&reader, 0, 700).unwrap() == noise(700, 0));
    drop(reader);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_is_stopped_during_its_recovery_still_flushes_closed_files() {
    let cluster = cluster();
    let mut mount = Mount::wrapped(&["env"], &cluster, VOLUME, &DEFERRED);
    fs::write(mount.join("closed"), noise(20_000, 1)).unwrap();
    kill(mount.worker(), Signal::SIGKILL).unwrap();
    kill(mount.process.pid(), Signal::SIGTERM).unwrap();
    let status = mount.process.wait(6 * SOON);
    assert!(status.success(), "{}", mount.process.log());
    assert!(fs::read(cluster.mount(VOLUME).join("closed")).unwrap() == noise(20_000, 1));
}

/// `HELIOFS_KEEPER` may name the program of an earlier release, from which the mount is upgraded.
#[test]
#[ignore = "needs root and FUSE"]
fn closed_files_survive_crashes_after_an_upgrade() {
    crate::support::always_upload();
    let cluster = cluster();
    let keeper = std::env::var("HELIOFS_KEEPER").unwrap_or_else(|_| HELIOFS.to_owned());
    let wrapper = ["bash", "-c", r#"exec "$0" "${@:2}""#, &keeper];
    // Earlier releases defer by default and do not know the flag. An upgrade keeps the mode.
    let flags = if keeper == HELIOFS {
        &DEFERRED[..]
    } else {
        &UNFLUSHED[..]
    };
    let mount = Mount::wrapped(&wrapper, &cluster, VOLUME, flags);
    upgrade(&mount, &["--binary", HELIOFS]);
    assert_closed_files_survive(&cluster, mount, &cluster.mount(VOLUME));
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_files_survive_crashes_on_an_encrypted_volume() {
    crate::support::always_upload();
    let secrets = scratch();
    let secured = Secured::new(secrets.path(), VOLUME);
    let flags = secured.flags(&UNFLUSHED);
    let [mount, other] = [(); 2].map(|()| Mount::deferred(&secured.cluster, VOLUME, &flags));
    assert_closed_files_survive(&secured.cluster, mount, &other);
}

#[test]
#[ignore = "needs root and FUSE"]
fn closed_files_survive_crashes_beside_staged_ones() {
    crate::support::always_upload();
    let cluster = cluster();
    let flags = [&UNFLUSHED[..], &["--writeback", "--upload-delay", "1h"]].concat();
    let mount = Mount::of(&cluster, VOLUME, &flags);
    assert_closed_files_survive(&cluster, mount, &cluster.mount(VOLUME));
}

/// `revive` ends the freeze of the node, and leaves the worker stopped.
fn assert_deferred_operations_survive(revive: fn(&mut Cluster, &Mount)) {
    let (mut cluster, model) = (cluster(), scratch());
    fs::write(model.path().join("source"), "source").unwrap();
    extract_and_move(model.path());
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let name = defer(&cluster, &mount, extract_and_move);
    revive(&mut cluster, &mount);
    mount.crash_worker();
    mount.crash_worker();
    let other = cluster.mount(VOLUME);
    assert_survived(&cluster, &mount, &other, &name, model.path());
    mount.unmount();
    let url = cluster.volume_url(VOLUME);
    cluster.run(&["fsck", &url]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn operations_that_never_reached_the_cluster_survive_a_crash() {
    assert_deferred_operations_survive(drop_requests);
}

#[test]
#[ignore = "needs root and FUSE"]
fn operations_whose_response_a_crash_lost_take_effect_once() {
    assert_deferred_operations_survive(|cluster, mount| {
        mount.process.freeze();
        let node = cluster.nodes[0].process.as_ref().unwrap();
        node.signal(Signal::SIGCONT);
        kill(mount.process.pid(), Signal::SIGCONT).unwrap();
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn writes_after_a_deferred_close_survive_a_crash() {
    let (cluster, model) = (cluster(), scratch());
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let other = cluster.mount(VOLUME);
    fs::create_dir(mount.join("d")).unwrap();
    let names = ["continued", "idle", "overwritten"];
    let [continued, idle, overwritten] = names.map(|name| {
        let path = mount.join("d").join(name);
        fs::write(model.path().join(name), noise(20_000, 1)).unwrap();
        fs::write(&path, noise(20_000, 1)).unwrap();
        File::options().write(true).open(path).unwrap()
    });
    for (file, name, offset) in [
        (&continued, "continued", 20_000),
        (&overwritten, "overwritten", 100),
    ] {
        let modelled = File::options().write(true).open(model.path().join(name));
        for file in [file, &modelled.unwrap()] {
            file.write_all_at(b"more", offset).unwrap();
        }
    }
    mount.crash_worker();

    idle.sync_all().unwrap();
    for file in [continued, overwritten] {
        nix::unistd::close(file).unwrap();
    }
    assert_survived(&cluster, &mount, &other, "d", model.path());
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_source_of_a_rejected_copy_stays_protected_through_crashes_and_an_upgrade() {
    let mut cluster = cluster();
    let mount = Mount::deferred(&cluster, VOLUME, &UNFLUSHED);
    let name = defer(&cluster, &mount, move_by_copy);
    drop_requests(&mut cluster, &mount);
    let other = cluster.mount(VOLUME);
    let (ours, theirs) = (mount.join(&name), other.join(&name));
    // This waits until the stopped worker has lost its delegation.
    fs::write(theirs.join("copy"), "theirs").unwrap();
    File::open(&theirs).unwrap().sync_all().unwrap();

    mount.crash_worker();
    assert_ne!(losses(&mount.path, &[]), json!([]));
    mount.crash_worker();
    upgrade(&mount, &[]);
    assert_eq!(errno(fs::remove_file(ours.join("source"))), Some(libc::EIO));
    assert_eq!(fs::read(theirs.join("source")).unwrap(), b"source");
    assert_eq!(fs::read(theirs.join("copy")).unwrap(), b"theirs");
    fs::remove_file(ours.join("source")).unwrap();
}
