//! Deferred close: data that waits in a mount is seen by everybody who asks for it, and by nobody too late.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nix::sys::signal::Signal;
use support::{Cluster, LostReplies, Mount, Outage, Relay, S3, SetAtEnd, wait_for};

/// Nothing is stored by itself within a test.
const NEVER: &str = "60s";

/// Far below [`NEVER`].
const SOON: Duration = Duration::from_secs(20);

fn content(number: usize, length: usize) -> Vec<u8> {
    let period: Vec<u8> = (0..256).map(|at| (at * 7 + number * 31) as u8).collect();
    crate::support::repeated(&period, length)
}

fn objects(bucket: &Path) -> usize {
    fn count(dir: &Path) -> usize {
        let entries = fs::read_dir(dir).unwrap();
        let sizes = entries.map(|entry| {
            let entry = entry.unwrap();
            match entry.file_type().unwrap().is_dir() {
                true => count(&entry.path()),
                // An unfinished upload has such a name, and `gc` does not list it.
                false => usize::from(!entry.file_name().to_string_lossy().contains('#')),
            }
        });
        sizes.sum()
    }
    count(bucket)
}

/// Formats a volume whose bucket is `delay` away in each direction.
fn far_bucket(cluster: &Cluster, volume: &str, delay: Duration) -> (S3, Relay) {
    bucket_behind(cluster, volume, |address| Relay::start(address, delay))
}

fn bucket_behind(cluster: &Cluster, volume: &str, link: impl FnOnce(&str) -> Relay) -> (S3, Relay) {
    let s3 = S3::start();
    let link = link(s3.url.trim_start_matches("http://"));
    let (url, bucket) = (cluster.url(), format!("http://{}/{volume}", link.address()));
    let format = [
        "format",
        &url,
        volume,
        "--storage",
        "s3",
        "--bucket",
        &bucket,
    ];
    cluster
        .run_with(&format, |command| s3.keys(command))
        .success();
    (s3, link)
}

struct Two {
    cluster: Cluster,
    a: Mount,
    b: Mount,
    /// Objects of an empty volume.
    markers: usize,
}

impl Two {
    fn new(volume: &str, nodes: usize, flags: &[&str], node_flags: &[&str]) -> Self {
        let cluster = Cluster::with_dirs(nodes, |_, _| None, node_flags);
        cluster.format_file(volume, &["--trash-days", "0"]);
        let a = Mount::deferred(&cluster, volume, flags);
        let b = Mount::deferred(&cluster, volume, flags);
        let mut two = Self {
            cluster,
            a,
            b,
            markers: 0,
        };
        two.markers = two.segments();
        two
    }

    fn segments(&self) -> usize {
        objects(&self.cluster.directory.join("bucket")) - self.markers
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_waits_after_close_is_seen_by_open_stat_listing_and_truncation() {
    support::always_upload();
    let two = Two::new("seen", 1, &["--flush-age", NEVER], &[]);
    let (a, b) = (&two.a, &two.b);
    // Together they stay below the backlog at which a new mount starts to upload.
    let long = content(1, 60_000);
    for name in ["opened", "stated", "listed", "cut", "dated", "renamed"] {
        fs::write(a.join(name), &long).unwrap();
    }
    fs::write(a.join("small"), b"inline").unwrap();
    assert_eq!(two.segments(), 0, "close has waited for the bucket");
    assert_eq!(fs::metadata(a.join("stated")).unwrap().len(), 60_000);

    assert!(fs::read(b.join("opened")).unwrap() == long);
    assert_eq!(fs::read(b.join("small")).unwrap(), b"inline");
    assert_eq!(fs::metadata(b.join("stated")).unwrap().len(), 60_000);
    assert!(two.segments() < 6, "what nobody asked for was stored");

    // A time that is set later counts, whatever is stored after it.
    let old = std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
    File::open(b.join("dated"))
        .unwrap()
        .set_modified(old)
        .unwrap();
    let cut = nix::unistd::truncate(&b.join("cut"), 10);
    cut.unwrap();
    for entry in fs::read_dir(b.path.as_path()).unwrap() {
        let entry = entry.unwrap();
        let length = entry.metadata().unwrap().len();
        let expected = match entry.file_name().to_str().unwrap() {
            "small" => 6,
            "cut" => 10,
            _ => 60_000,
        };
        assert_eq!(length, expected, "{:?}", entry.file_name());
    }
    let Two { a, b, cluster, .. } = two;
    a.unmount();
    assert!(fs::read(b.join("cut")).unwrap() == long[..10]);
    assert_eq!(fs::metadata(b.join("dated")).unwrap().mtime(), 1_000_000);
    assert!(fs::read(b.join("listed")).unwrap() == long);
    drop((b, cluster));
}

#[test]
#[ignore = "needs root and FUSE"]
fn two_mounts_that_take_turns_see_each_others_every_close() {
    let two = Two::new("turns", 3, &["--flush-age", NEVER], &[]);
    for turn in 0..200usize {
        let (writer, reader) = match turn % 2 {
            0 => (&two.a, &two.b),
            _ => (&two.b, &two.a),
        };
        // Old files and new ones, inline and not.
        let name = format!("file-{}", turn % 7);
        let text = content(turn, [100, 30_000, 5_000][turn % 3] + turn);
        fs::write(writer.join(&name), &text).unwrap();
        if turn % 2 == 0 {
            // Pushed, and not because the kernel's second is over.
            wait_for("the new size", Duration::from_millis(500), || {
                let size = fs::metadata(reader.join(&name)).unwrap().len();
                (size == text.len() as u64).then_some(())
            });
        }
        assert!(
            fs::read(reader.join(&name)).unwrap() == text,
            "turn {turn}: an older version was read"
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn others_wait_for_what_a_mount_holds_back_that_stands_still_for_some_seconds() {
    let two = Two::new("standstill", 1, &["--flush-age", NEVER], &[]);
    for number in 0..3 {
        let name = format!("f{number}");
        fs::write(two.a.join(&name), b"").unwrap();
        assert_eq!(fs::read(two.b.join(&name)).unwrap(), b"");
        fs::write(two.a.join(&name), content(number, 30_000)).unwrap();
    }
    two.a.process.freeze();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(7));
            two.a.process.signal(Signal::SIGCONT);
        });
        for number in 0..3 {
            let read = fs::read(two.b.join(format!("f{number}"))).unwrap();
            assert!(read == content(number, 30_000), "{} bytes", read.len());
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn small_files_share_objects() {
    let two = Two::new("shared", 1, &["--flush-age", NEVER], &[]);
    const FILES: usize = 600;
    for number in 0..FILES {
        fs::write(two.a.join(format!("f{number}")), content(number, 16_384)).unwrap();
    }
    let Two {
        a,
        b,
        cluster,
        markers,
    } = two;
    a.unmount();
    let segments = objects(&cluster.directory.join("bucket")) - markers;
    assert!(
        (1..=FILES / 100).contains(&segments),
        "{FILES} files in {segments} objects"
    );
    for number in 0..FILES {
        let read = fs::read(b.join(format!("f{number}"))).unwrap();
        assert!(read == content(number, 16_384), "file {number}");
    }
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn those_who_wait_share_objects() {
    const THREADS: usize = 16;
    const EACH: usize = 20;
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--session-timeout", "3s"]);
    // So far away that on any machine others close files while an object is on its way.
    let _bucket = far_bucket(&cluster, "waiters", Duration::from_millis(200));
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let flags = ["--close-sync", "--metrics", &address];
    let (mut a, b) = (
        Mount::deferred(&cluster, "waiters", &flags),
        cluster.mount("waiters"),
    );
    let puts = || support::metric(&address, "heliofs_blockstore_puts_total");
    let before = puts();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let a = &a;
            scope.spawn(move || {
                for number in 0..EACH {
                    let path = a.join(format!("{thread}-{number}"));
                    fs::write(path, content(number, 8_000)).unwrap();
                }
            });
        }
    });
    let (closes, puts) = ((THREADS * EACH) as u64, puts() - before);
    println!("{closes} closes took {puts} objects");
    assert!(
        (1..=closes * 3 / 4).contains(&puts),
        "{closes} closes took {puts} objects"
    );
    // With --close-sync a close is as good as an fsync.
    a.process.kill();
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let b = &b;
            scope.spawn(move || {
                for number in 0..EACH {
                    let read = fs::read(b.join(format!("{thread}-{number}"))).unwrap();
                    assert!(read == content(number, 8_000));
                }
            });
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_fsync_or_a_replacing_rename_confirmed_survives_the_mount() {
    let two = Two::new(
        "survives",
        1,
        &["--flush-age", NEVER],
        &["--session-timeout", "3s"],
    );
    let Two { mut a, b, .. } = two;
    let mut synced = File::create_new(a.join("synced")).unwrap();
    synced.write_all(&content(1, 50_000)).unwrap();
    synced.sync_all().unwrap();
    fs::write(a.join("config"), b"old").unwrap();
    File::open(a.join("config")).unwrap().sync_all().unwrap();
    fs::write(a.join("config.new"), content(2, 9_000)).unwrap();
    fs::rename(a.join("config.new"), a.join("config")).unwrap();
    a.process.kill();
    assert!(fs::read(b.join("synced")).unwrap() == content(1, 50_000));
    assert!(fs::read(b.join("config")).unwrap() == content(2, 9_000));
}

#[test]
#[ignore = "needs root and FUSE"]
fn leases_outlive_the_leader() {
    let mut two = Two::new("failover", 3, &["--flush-age", NEVER], &[]);
    for number in 0..20 {
        fs::write(two.a.join(format!("f{number}")), content(number, 20_000)).unwrap();
    }
    let leader = two.cluster.leader();
    two.cluster.kill_node(leader);
    for number in 0..20 {
        let read = fs::read(two.b.join(format!("f{number}"))).unwrap();
        assert!(read == content(number, 20_000), "file {number}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_leader_waits_for_a_holder_that_comes_back_seconds_late() {
    let mut two = Two::new("slow", 3, &["--flush-age", NEVER], &[]);
    fs::write(two.a.join("file"), content(1, 20_000)).unwrap();
    two.a.process.freeze();
    let leader = two.cluster.leader();
    two.cluster.kill_node(leader);
    // The new leader answers what the silent mount does not hold.
    fs::write(two.b.join("other"), "served").unwrap();
    let path = two.b.join("file");
    let read = std::thread::spawn(move || fs::read(path).unwrap());
    // The fault: longer than a mount trusts its caches, shorter than others wait.
    std::thread::sleep(Duration::from_secs(2));
    two.a.process.signal(Signal::SIGCONT);
    assert!(read.join().unwrap() == content(1, 20_000));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_lost_its_session_stores_what_nobody_has_changed_since() {
    let two = Two::new(
        "expired",
        1,
        &["--flush-age", "2s"],
        &["--session-timeout", "3s"],
    );
    let (a, b) = (&two.a, &two.b);
    for name in ["kept", "changed"] {
        let file = File::create_new(a.join(name)).unwrap();
        file.write_all_at(&content(1, 40_000), 0).unwrap();
        file.sync_all().unwrap();
        file.write_all_at(&content(2, 40_000), 40_000).unwrap();
    }
    a.process.signal(Signal::SIGSTOP);
    // Waits until the silent mount's session is over.
    let read = fs::read(b.join("changed")).unwrap();
    assert!(
        read == content(1, 40_000),
        "what fsync confirmed, and no more"
    );
    let other = File::options().write(true).open(b.join("changed")).unwrap();
    other.write_all_at(b"theirs", 0).unwrap();
    other.sync_all().unwrap();
    a.process.signal(Signal::SIGCONT);

    let whole = [content(1, 40_000), content(2, 40_000)].concat();
    wait_for("the data to be stored again", SOON, || {
        (fs::read(b.join("kept")).unwrap() == whole).then_some(())
    });
    let mut changed = content(1, 40_000);
    changed[..6].copy_from_slice(b"theirs");
    assert!(fs::read(b.join("changed")).unwrap() == changed);
    // The mount that was away goes on.
    fs::write(a.join("after"), b"again").unwrap();
    assert_eq!(fs::read(b.join("after")).unwrap(), b"again");
    assert!(fs::read(a.join("kept")).unwrap() == whole);
    // What others have overtaken is lost, and whoever looks there is told every time, though it was closed long ago.
    for _ in 0..3 {
        let told = File::open(a.join("changed")).expect_err("an open that hides lost data");
        assert_eq!(told.raw_os_error(), Some(libc::ESTALE));
    }
    assert!(fs::read(b.join("changed")).unwrap() == changed);
    // Until it is written anew.
    fs::write(a.join("changed"), b"anew").unwrap();
    assert_eq!(fs::read(a.join("changed")).unwrap(), b"anew");
    assert_eq!(fs::read(b.join("changed")).unwrap(), b"anew");
}

/// Either order of the two is right, and nothing of it fails.
#[test]
#[ignore = "needs root and FUSE"]
fn who_appends_beside_others_truncations_by_path_is_never_refused() {
    let cuts = support::short_or_long(150, 400);
    let two = Two::new("cut", 3, &[], &[]);
    let (here, there) = (two.a.join("log"), two.b.join("log"));
    File::create(&here).unwrap();
    let over = AtomicBool::new(false);
    let appends = std::thread::scope(|scope| {
        let end = SetAtEnd(&over);
        let writer = scope.spawn(|| {
            let mut appends = 0;
            while !over.load(Ordering::Relaxed) {
                let mut log = File::options().append(true).open(&here).unwrap();
                log.write_all(b"0123456789").unwrap();
                drop(log);
                appends += 1;
                // Others' turn.
                std::thread::sleep(Duration::from_millis(5));
            }
            appends
        });
        for _ in 0..cuts {
            nix::unistd::truncate(&there, 0).unwrap();
            std::thread::sleep(Duration::from_millis(20));
        }
        drop(end);
        writer.join().unwrap()
    });
    println!("{appends} appends beside {cuts} truncations");
    let log = two.a.process.log();
    assert!(!log.contains("uncommitted data is not stored"), "{log}");
    File::open(&here).unwrap();
}

/// Storing what is appended takes longer than the pause between two appends.
#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn who_truncates_by_path_gets_a_turn_however_often_the_file_is_opened() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let _bucket = far_bucket(&cluster, "turn", Duration::from_millis(80));
    let (a, b) = (
        cluster.mount_deferred("turn"),
        cluster.mount_deferred("turn"),
    );
    let (here, there) = (a.join("log"), b.join("log"));
    File::create(&here).unwrap();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let end = SetAtEnd(&over);
        let writer = scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                let mut log = File::options().append(true).open(&here).unwrap();
                log.write_all(&content(1, 10_000)).unwrap();
            }
        });
        for _ in 0..10 {
            nix::unistd::truncate(&there, 0).unwrap();
        }
        drop(end);
        writer.join().unwrap();
    });
    File::open(&here).unwrap();
}

/// The ports from which a process is connected to another.
fn ports_to(pid: i32, port: u16) -> Vec<u16> {
    let mut listing = Command::new("ss");
    listing.args(["-Htnp", "state", "established", &format!("dport = :{port}")]);
    let shown = support::cluster::run(&mut listing).success().out;
    let of_it = shown
        .lines()
        .filter(|line| line.contains(&format!("pid={pid},")));
    let local = of_it.map(|line| line.split_whitespace().nth(2).unwrap());
    local
        .map(|address| address.rsplit(':').next().unwrap().parse().unwrap())
        .collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mount_that_was_stopped_between_put_and_commit_stores_its_data_again() {
    support::always_upload();
    let two = Two::new(
        "between",
        1,
        &["--flush-age", NEVER],
        &["--session-timeout", "3s"],
    );
    let (a, b) = (&two.a, &two.b);
    let path = a.join("file");
    let file = File::create_new(&path).unwrap();
    file.write_all_at(&content(1, 40_000), 0).unwrap();
    file.sync_all().unwrap();
    let before = two.segments();

    // The bucket takes what the mount sends, and the cluster hears nothing of it.
    let node: u16 = two.cluster.nodes[0]
        .address()
        .rsplit(':')
        .next()
        .unwrap()
        .parse()
        .unwrap();
    let ports = ports_to(a.worker().as_raw(), node);
    assert!(!ports.is_empty(), "no connection to the node");
    let cut: Vec<LostReplies> = ports.into_iter().map(LostReplies::from_port).collect();
    file.write_all_at(&content(2, 40_000), 40_000).unwrap();
    let synced = std::thread::spawn(move || file.sync_all());
    wait_for("the object", SOON, || {
        (two.segments() > before).then_some(())
    });
    a.process.signal(Signal::SIGSTOP);
    wait_for("the end of the session", SOON, || {
        let status = two.cluster.status();
        (status["mounts"].as_array().unwrap().len() == 1).then_some(())
    });
    // What was stored and never committed is nobody's any more.
    let volume = two.cluster.volume_url("between");
    wait_for("gc", SOON, || {
        two.cluster.run(&["gc", &volume, "--delete"]).success();
        (two.segments() == before).then_some(())
    });
    assert!(!synced.is_finished());
    assert!(cut.iter().map(LostReplies::dropped).sum::<u64>() > 0);
    assert!(fs::read(b.join("file")).unwrap() == content(1, 40_000));
    drop(cut);
    a.process.signal(Signal::SIGCONT);
    synced.join().unwrap().expect("fsync in the new session");

    let whole = [content(1, 40_000), content(2, 40_000)].concat();
    assert!(fs::read(b.join("file")).unwrap() == whole);
    assert!(fs::read(&path).unwrap() == whole);
    two.cluster
        .run(&["fsck", &volume, "--level", "data"])
        .success();
    let Two {
        cluster, mut a, b, ..
    } = two;
    a.process.kill();
    b.unmount();
    assert!(fs::read(cluster.mount("between").join("file")).unwrap() == whole);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_is_written_aside_has_its_name_only_with_its_data() {
    let two = Two::new("aside", 1, &["--flush-age", NEVER], &[]);
    // Others look there.
    assert_eq!(fs::read_dir(two.b.path.as_path()).unwrap().count(), 0);
    let (kept, renamed) = (two.a.join("part"), two.a.join("whole"));
    fs::write(&kept, content(1, 50_000)).unwrap();
    fs::rename(&kept, &renamed).unwrap();
    let Two { mut a, b, .. } = two;
    a.process.kill();
    assert!(fs::read(b.join("whole")).unwrap() == content(1, 50_000));
}

#[test]
#[ignore = "needs root and FUSE"]
fn without_a_bucket_others_see_the_size_and_the_writer_learns_it() {
    support::always_upload();
    let two = Two::new(
        "down",
        1,
        &["--flush-age", NEVER, "--io-timeout", "2s"],
        &[],
    );
    let (a, b) = (&two.a, &two.b);
    for name in ["file", "overtaken"] {
        let mut file = File::create_new(a.join(name)).unwrap();
        file.write_all(&content(0, 50_000)).unwrap();
        file.sync_all().unwrap();
        file.write_all_at(&content(1, 100_000), 0).unwrap();
    }
    let outage = Outage::begin(&two.cluster.directory.join("bucket"));

    // If this waited for the flush, it would fail at the deadline of operations.
    assert_eq!(fs::metadata(b.join("file")).unwrap().len(), 100_000);
    let refused = File::open(a.join("file")).unwrap().sync_all().unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    let refused = File::open(a.join("file")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EIO));
    // It needs no bucket, but it comes after the closed data.
    let path = b.join("overtaken");
    let newer = std::thread::spawn(|| fs::write(path, b"newer"));

    outage.end();
    File::open(a.join("file")).unwrap();
    assert!(fs::read(b.join("file")).unwrap() == content(1, 100_000));
    newer.join().unwrap().unwrap();
    assert_eq!(fs::read(a.join("overtaken")).unwrap(), b"newer");
    assert_eq!(fs::read(b.join("overtaken")).unwrap(), b"newer");
    fs::write(a.join("overtaken"), b"newest").unwrap();
    assert_eq!(fs::read(b.join("overtaken")).unwrap(), b"newest");
}

/// A header that a program rewrites all the time, while each upload takes far longer than that.
#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn what_is_overwritten_faster_than_it_is_stored_is_stored_all_the_same() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let _bucket = far_bucket(&cluster, "header", Duration::from_millis(40));
    let (a, b) = (
        cluster.mount_deferred("header"),
        cluster.mount_deferred("header"),
    );
    let file = File::create_new(a.join("file")).unwrap();
    file.write_all_at(&content(1, 100_000), 0).unwrap();
    file.write_all_at(&0u64.to_le_bytes(), 0).unwrap();
    file.sync_all().unwrap();
    let (written, over) = (AtomicU64::new(0), AtomicBool::new(false));
    let seen = || {
        let mut header = [0; 8];
        let file = File::open(b.join("file")).unwrap();
        file.read_exact_at(&mut header, 0).unwrap();
        u64::from_le_bytes(header)
    };
    std::thread::scope(|scope| {
        let end = SetAtEnd(&over);
        let writer = scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                let next = written.load(Ordering::Relaxed) + 1;
                file.write_all_at(&next.to_le_bytes(), 0).unwrap();
                written.store(next, Ordering::Relaxed);
                // Its pace.
                std::thread::sleep(Duration::from_millis(2));
            }
        });
        let stored = || {
            let log = cluster.run(&["changelog", &cluster.url(), "header", "--json"]);
            log.success().out.matches("\"commit\"").count()
        };
        let before = stored();
        wait_for("commits of the header alone", SOON, || {
            (stored() > before + 2).then_some(())
        });
        // Whoever opens the file asks the writer first.
        let asked = written.load(Ordering::Relaxed);
        let first = seen();
        // From now on without a lease: within the flush age.
        let later = written.load(Ordering::Relaxed);
        wait_for("a later header", SOON, || (seen() >= later).then_some(()));
        drop(end);
        writer.join().unwrap();
        assert!(first >= asked, "{first} was seen after {asked} was written");
    });
    drop(file);
    a.unmount();
    assert_eq!(seen(), written.into_inner());
}

/// What somebody does in the place of a mount that is away.
#[derive(Clone, Copy, PartialEq)]
enum Theirs {
    Synced,
    /// … and held back under a lease of their own.
    Closed,
}

/// A commit that the leader never saw comes to the next one, when others were let in there. `after_break`: the mount's stream broke
/// before, and it has read nothing of the file since.
fn a_late_commit(volume: &str, theirs: Theirs, after_break: bool) {
    support::always_upload();
    let mut two = Two::new(volume, 3, &["--flush-age", NEVER], &[]);
    let path = two.a.join("file");
    let file = File::create_new(&path).unwrap();
    file.write_all_at(&content(1, 100_000), 0).unwrap();
    file.sync_all().unwrap();
    if after_break {
        let follower = two.cluster.follower();
        let (url, id) = (two.cluster.url(), two.cluster.nodes[follower].id);
        let moved = ["raft", "transfer", &url, &id.to_string()];
        two.cluster.run(&moved).success();
        // The first write may be quicker than the new stream; the second one asks on that what later writes have to know.
        for _ in 0..2 {
            file.write_all_at(&content(1, 50_000), 0).unwrap();
            file.sync_all().unwrap();
        }
    }
    let before = two.segments();

    let leader = two.cluster.leader();
    let ports = ports_to(two.a.worker().as_raw(), two.cluster.nodes[leader].port);
    assert!(!ports.is_empty(), "no connection to the leader");
    let cut: Vec<LostReplies> = ports.into_iter().map(LostReplies::from_port).collect();
    let dropped = || cut.iter().map(LostReplies::dropped).sum::<u64>();
    file.write_all_at(&content(2, 50_000), 0).unwrap();
    let synced = std::thread::spawn(move || file.sync_all());
    wait_for("the object", SOON, || {
        (two.segments() > before).then_some(())
    });
    // The commit follows at once, and TCP repeats it.
    let known = dropped();
    wait_for("the commit to be lost", SOON, || {
        (dropped() > known + 1).then_some(())
    });
    two.a.process.signal(Signal::SIGSTOP);
    two.cluster.kill_node(leader);
    drop(cut);
    let other = File::options().write(true).open(two.b.join("file"));
    let other = other.unwrap();
    other.write_all_at(b"theirs", 0).unwrap();
    if theirs == Theirs::Synced {
        other.sync_all().unwrap();
    }
    drop(other);
    two.a.process.signal(Signal::SIGCONT);

    let told = synced.join().unwrap().expect_err("an fsync that lies");
    assert_eq!(told.raw_os_error(), Some(libc::ESTALE));
    let mut expected = content(1, 100_000);
    expected[..6].copy_from_slice(b"theirs");
    assert!(fs::read(two.b.join("file")).unwrap() == expected);
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_was_on_its_way_when_the_leader_died_does_not_cover_what_others_wrote_since() {
    a_late_commit("overdue", Theirs::Synced, false);
}

#[test]
#[ignore = "needs root and FUSE"]
fn nor_does_it_cover_what_others_have_closed_and_hold_back() {
    a_late_commit("closed", Theirs::Closed, false);
}

#[test]
#[ignore = "needs root and FUSE"]
fn nor_does_it_when_the_stream_had_broken_before() {
    a_late_commit("broken", Theirs::Synced, true);
}

/// A status file: a record, and behind it one word.
fn write_status(path: &Path, record: u8, synced: bool) {
    let file = File::options().write(true).open(path).unwrap();
    for (bytes, at) in [(vec![record; 64], 0), (b"done".to_vec(), 100)] {
        file.write_all_at(&bytes, at).unwrap();
        if synced {
            file.sync_all().unwrap();
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_late_mount_does_not_take_others_bytes_for_its_own() {
    let two = Two::new(
        "alike",
        1,
        // Late enough that it stands still before, however slow this machine is.
        &["--flush-age", "5s"],
        &["--session-timeout", "3s"],
    );
    let (a, b) = (&two.a, &two.b);
    // The other one does not open it: until its close is known the first one would store at once.
    let mut status = File::create(a.join("status")).unwrap();
    status.write_all(&[b'0'; 104]).unwrap();
    status.sync_all().unwrap();
    drop(status);
    write_status(&a.join("status"), b'A', false);
    a.process.freeze();
    // Their last change looks like the last one of the mount that stands still.
    write_status(&b.join("status"), b'B', true);
    a.process.signal(Signal::SIGCONT);

    let told = wait_for("the late one to be told", SOON, || {
        File::open(a.join("status")).err()
    });
    assert_eq!(told.raw_os_error(), Some(libc::ESTALE));
    assert_eq!(fs::read(b.join("status")).unwrap()[..64], [b'B'; 64]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_small_commit_whose_answer_got_lost_with_the_session_is_one_s_own() {
    let two = Two::new(
        "unanswered",
        1,
        &["--flush-age", NEVER],
        &["--session-timeout", "3s"],
    );
    let (a, b) = (&two.a, &two.b);
    let sessions = || {
        a.process
            .log()
            .matches("resumed with a new session")
            .count()
    };
    // It may be on its way at the wrong moment.
    let hit = (0..8).any(|attempt| {
        let name = format!("file-{attempt}");
        let file = File::create_new(a.join(&name)).unwrap();
        file.sync_all().unwrap();
        file.write_all_at(b"small", 0).unwrap();
        let disconnects = || a.process.log().matches("the connection was lost").count();
        let (known, left) = (sessions(), disconnects());
        let lost = LostReplies::from_port(two.cluster.nodes[0].port);
        let synced = std::thread::spawn(move || file.sync_all().map(|()| file));
        // While the mount keeps its connection, TCP would deliver the response later.
        wait_for("an answer to be lost", SOON, || {
            (lost.dropped() > 3 && disconnects() > left).then_some(())
        });
        a.process.signal(Signal::SIGSTOP);
        drop(lost);
        let took_effect = fs::read(b.join(&name)).unwrap() == b"small";
        a.process.signal(Signal::SIGCONT);
        let file = synced.join().unwrap().expect("an fsync of what is there");
        file.write_all_at(b"er", 5).unwrap();
        file.sync_all()
            .expect("an fsync of what nobody has overtaken");
        assert_eq!(fs::read(b.join(&name)).unwrap(), b"smaller");
        took_effect && sessions() > known
    });
    assert!(hit, "a commit took effect and its answer was lost");
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_lies_in_the_metadata_waits_for_no_bucket() {
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let flags = ["--flush-age", "100ms", "--metrics", &address];
    let two = Two::new("counter", 1, &[], &[]);
    let a = Mount::deferred(&two.cluster, "counter", &flags);
    Outage::begin(&two.cluster.directory.join("bucket"));
    // The mount stores both at once.
    fs::write(a.join("large"), content(1, 1 << 20)).unwrap();
    fs::write(a.join("counter"), b"1").unwrap();
    wait_for("the bucket to refuse", SOON, || {
        (support::metric(&address, "heliofs_blockstore_retries_total") > 0).then_some(())
    });
    for number in [b"2", b"3"] {
        fs::write(a.join("counter"), number).unwrap();
        assert_eq!(fs::read(two.b.join("counter")).unwrap(), number);
    }
}

/// Longer than a bucket is waited for that takes nothing.
#[test]
#[ignore = "needs root and FUSE"]
fn others_wait_for_what_is_being_stored_however_long_that_takes() {
    let two = Two::new("limited", 1, &["--upload-limit", "1M"], &[]);
    let (a, b) = (&two.a, &two.b);
    fs::write(a.join("file"), content(1, 100_000)).unwrap();
    assert!(fs::read(b.join("file")).unwrap() == content(1, 100_000));
    let whole = content(2, 20 << 20);
    fs::write(a.join("file"), &whole).unwrap();
    assert!(fs::read(b.join("file")).unwrap() == whole);
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn a_slow_link_to_the_bucket_is_not_taken_for_a_dead_one() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let _bucket = bucket_behind(&cluster, "slow", |address| Relay::slow(address, 1 << 20));
    let (a, b) = (cluster.mount("slow"), cluster.mount("slow"));
    // All of its objects are on their way at the same time, each for as long as the file.
    let whole = content(1, 24 << 20);
    fs::write(a.join("file"), &whole).unwrap();
    File::open(a.join("file")).unwrap().sync_all().unwrap();
    assert!(fs::read(b.join("file")).unwrap() == whole);
}
