//! A mount that names several clusters stays with the volume: it goes along with a planned promotion, goes on after a forced one
//! and says what that has lost, and begins where the volume is written.

use crate::support;

use std::fs::{self, File, TryLockError};
use std::io::{Read, Seek, Write};
use std::time::Duration;

use support::mirror::{give_bucket, mirror_of, mirror_status, token, wait_for_status};
use support::{Cluster, Load, Mount, Relay, scratch, wait_for};

const SOURCE: &str = "near";
const MIRROR: &str = "far";

const WITHIN: Duration = Duration::from_secs(60);

const ESTALE: i32 = 116;

/// A source with the volume, and a cluster that mirrors it under another name and reaches it at `url`.
fn mirrored(url: impl Fn(&Cluster) -> String) -> (Cluster, Cluster) {
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file(SOURCE, &["--deletion-grace", "0s"]);
    let volume = format!("{SOURCE}={MIRROR}");
    let flags = ["--mirror-volume", &volume];
    let mirror = mirror_of(&source, &url(&source), 1, &flags);
    wait_for_status(&mirror, MIRROR, "following", |status| {
        status["doing"] == "following"
    });
    (source, mirror)
}

/// The mirror has all that the source has now.
fn catch_up(source: &Cluster, mirror: &Cluster) {
    let (url, token) = (mirror.volume_url(MIRROR), token(source, SOURCE));
    mirror.run(&["mirror", "wait", &url, &token]).success();
}

fn promote(mirror: &Cluster, flags: &[&str]) {
    let url = mirror.volume_url(MIRROR);
    mirror
        .run(&[&["mirror", "promote", &url], flags].concat())
        .success();
}

const FORCE: [&str; 2] = ["--force", "--i-know-the-source-is-dead"];

fn write_synced(mut file: &File, bytes: &[u8]) -> std::io::Result<()> {
    file.write_all(bytes)?;
    file.sync_all()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_planned_promotion_takes_writers_along() {
    let (source, mirror) = mirrored(Cluster::url);
    let mount = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &[]);
    let mut kept_open = File::create(mount.join("open")).unwrap();
    write_synced(&kept_open, b"stored before, ").unwrap();
    kept_open.try_lock().unwrap();
    let mut unlinked = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(mount.join("unlinked"))
        .unwrap();
    write_synced(&unlinked, b"without a name").unwrap();
    fs::remove_file(mount.join("unlinked")).unwrap();
    let load = Load::start(&mount.path, 4);
    load.wait_for_more(50, WITHIN);
    kept_open.write_all(b"held back, ").unwrap();
    promote(&mirror, &[]);
    load.wait_for_more(50, WITHIN);
    write_synced(&kept_open, b"written after").unwrap();
    let acknowledged = load.stop();
    // Each change took effect once, and nobody was told anything else.
    acknowledged.assert_no_errors();
    acknowledged.verify(&mount.path);
    let there = mirror.mount(MIRROR);
    acknowledged.verify(&there.path);
    // What is locked or has no name any more is so there, too.
    let other = File::open(there.join("open")).unwrap();
    assert!(matches!(other.try_lock(), Err(TryLockError::WouldBlock)));
    let mut text = String::new();
    unlinked.rewind().unwrap();
    unlinked.read_to_string(&mut text).unwrap();
    assert_eq!(text, "without a name");
    let text = fs::read_to_string(there.join("open")).unwrap();
    assert_eq!(text, "stored before, held back, written after");
    // Commands on its paths ask the cluster where it is.
    let path = mount.join("open");
    let info = source.run(&["info", path.to_str().unwrap(), "--json"]);
    assert_eq!(info.success().json()[0]["size"], text.len());
    drop((kept_open, unlinked, other));
    mount.unmount();
    there.unmount();
}

/// In one step: a mount may be writing there.
fn lose_bucket(source: &Cluster) {
    let objects = source.directory.join("bucket").join(SOURCE);
    fs::rename(objects, source.directory.join("lost")).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn writers_go_along_to_a_region_with_a_bucket_of_its_own() {
    let (mut source, mirror) = mirrored(Cluster::url);
    let own = scratch();
    give_bucket(&mirror, MIRROR, own.path(), &[]).success();
    let mount = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &[]);
    let load = Load::start(&mount.path, 4);
    load.wait_for_more(50, WITHIN);
    promote(&mirror, &[]);
    load.wait_for_more(50, WITHIN);
    let acknowledged = load.stop();
    acknowledged.assert_no_errors();
    // The mount copies there now what was stored in the source's bucket, also what was on its way when the volume moved.
    wait_for("all objects in the own bucket", WITHIN, || {
        let status = mirror_status(&mirror, MIRROR)?;
        let bucket = &status["bucket"];
        assert_eq!(bucket["quarantined_segments"], 0, "{status}");
        (bucket["walking"] == false && bucket["pending_segments"] == 0).then_some(())
    });
    source.kill_node(0);
    lose_bucket(&source);
    let there = mirror.mount(MIRROR);
    acknowledged.verify(&there.path);
    write_synced(&File::create(mount.join("later")).unwrap(), &[7; 100_000]).unwrap();
    assert_eq!(fs::read(there.join("later")).unwrap(), [7; 100_000]);
    mount.unmount();
    there.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn after_a_forced_promotion_the_mount_goes_on_and_says_what_is_lost() {
    support::always_upload();
    let relay = std::cell::OnceCell::new();
    let (mut source, mirror) = mirrored(|source| {
        let relay = relay.get_or_init(|| Relay::start(&source.nodes[0].address(), Duration::ZERO));
        format!("helio://{}", relay.address())
    });
    let own = scratch();
    give_bucket(&mirror, MIRROR, own.path(), &[]).success();
    let mount = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &[]);
    let create = |name: &str| File::create(mount.join(name)).unwrap();
    let (whole, longer, dirty) = (create("whole"), create("longer"), create("dirty"));
    for file in [&whole, &longer, &dirty] {
        write_synced(file, b"mirrored").unwrap();
    }
    catch_up(&source, &mirror);
    relay.get().unwrap().cut();
    write_synced(&longer, b", and not").unwrap();
    let unknown = create("unknown");
    write_synced(&unknown, b"of the source alone").unwrap();
    (&dirty).write_all(b", and not stored").unwrap();
    source.kill_node(0);
    promote(&mirror, &FORCE);
    wait_for("the mount's going on", WITHIN, || {
        write_synced(&File::create(mount.join("new")).ok()?, &[7; 100_000]).ok()
    });
    // What is as it was is written on; of the rest its programs learn that it is not.
    write_synced(&whole, b", written on").unwrap();
    for (name, file) in [
        ("longer", &longer),
        ("dirty", &dirty),
        ("unknown", &unknown),
    ] {
        let error = write_synced(file, b"more").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(ESTALE), "{name}: {error}");
    }
    drop((whole, longer, dirty, unknown));
    let log = mount.process.log();
    assert!(log.contains("path=\"/longer\""), "{log}");
    // The source's bucket is not needed for what is new.
    lose_bucket(&source);
    let there = mirror.mount(MIRROR);
    assert_eq!(fs::read(there.join("new")).unwrap(), [7; 100_000]);
    let read = |name: &str| fs::read_to_string(there.join(name)).unwrap();
    assert_eq!(read("whole"), "mirrored, written on");
    assert_eq!(read("longer"), "mirrored");
    assert_eq!(read("dirty"), "mirrored");
    assert!(!there.join("unknown").exists());
    // Whoever opens it anew takes it as it is.
    let mut text = String::new();
    let mut again = File::open(mount.join("longer")).unwrap();
    again.read_to_string(&mut text).unwrap();
    assert_eq!(text, "mirrored");
    let left = wait_for("the last close", WITHIN, || {
        fs::read(mount.join("dirty")).ok()
    });
    assert_eq!(left, b"mirrored");
    there.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_begins_where_the_volume_is_written_and_leaves_a_superseded_source() {
    let relay = std::cell::OnceCell::new();
    let (mut source, mirror) = mirrored(|source| {
        let relay = relay.get_or_init(|| Relay::start(&source.nodes[0].address(), Duration::ZERO));
        format!("helio://{}", relay.address())
    });
    let both = [(&source, SOURCE), (&mirror, MIRROR)];
    let early = Mount::of_all(&both, &[]);
    write_synced(&File::create(early.join("first")).unwrap(), b"1").unwrap();
    catch_up(&source, &mirror);
    // The source lives on, and somebody swears that it is dead.
    relay.get().unwrap().cut();
    promote(&mirror, &FORCE);
    let late = Mount::of_all(&both, &[]);
    write_synced(&File::create(late.join("second")).unwrap(), b"2").unwrap();
    let there = mirror.mount(MIRROR);
    assert_eq!(fs::read(there.join("second")).unwrap(), b"2");
    wait_for("the early mount's leaving the source", WITHIN, || {
        early.join("second").exists().then_some(())
    });
    write_synced(&File::create(early.join("third")).unwrap(), b"3").unwrap();
    assert_eq!(fs::read(there.join("third")).unwrap(), b"3");
    early.unmount();
    late.unmount();
    // The first cluster is dead.
    source.kill_node(0);
    let later = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &[]);
    assert_eq!(fs::read(later.join("third")).unwrap(), b"3");
    write_synced(&File::create(later.join("fourth")).unwrap(), b"4").unwrap();
    later.unmount();
    there.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn while_nobody_writes_the_volume_it_is_read_at_the_mirror() {
    let (mut source, mirror) = mirrored(Cluster::url);
    let near = source.mount(SOURCE);
    write_synced(&File::create(near.join("first")).unwrap(), b"1").unwrap();
    near.unmount();
    catch_up(&source, &mirror);
    source.stop_node(0);
    let mount = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &[]);
    assert_eq!(fs::read(mount.join("first")).unwrap(), b"1");
    let refused = File::create(mount.join("second")).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    source.start_node(0);
    let file = wait_for("the source's taking changes", WITHIN, || {
        File::create(mount.join("second")).ok()
    });
    write_synced(&file, b"2").unwrap();
    drop(file);
    assert_eq!(fs::read(mount.join("first")).unwrap(), b"1");
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn writes_after_a_promotion_add_nothing_to_the_copy_backlog() {
    support::always_upload();
    let (source, mirror) = mirrored(Cluster::url);
    let own = scratch();
    give_bucket(&mirror, MIRROR, own.path(), &[]).success();
    let mount = Mount::of_all(&[(&source, SOURCE), (&mirror, MIRROR)], &["--no-bgjob"]);
    let write = |name| write_synced(&File::create(mount.join(name)).unwrap(), &[7; 100_000]);
    write("before").unwrap();
    catch_up(&source, &mirror);
    let url = mirror.volume_url(MIRROR);
    mirror.run(&["mirror", "worker", &url, "--once"]).success();

    promote(&mirror, &[]);
    write("after").unwrap();

    let status = mirror_status(&mirror, MIRROR).unwrap();
    assert_eq!(status["bucket"]["pending_segments"], 0, "{status}");
    mount.unmount();
    lose_bucket(&source);
    let there = mirror.mount(MIRROR);
    assert_eq!(fs::read(there.join("after")).unwrap(), [7; 100_000]);
    there.unmount();
}
