//! Repeated opens, misses and listings need no round trip, and still see every completed change.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

use crate::support::health::Monitor;
use crate::support::mirror::{Regions, VOLUME, catch_up};
use crate::support::user::{User, open_to_all};
use crate::support::{Cluster, Mount, Relay, token, wait_for};

const FILES: usize = 20;

/// In each direction. Without a recall, the writer would be done long before the reader hears.
const DELAY: Duration = Duration::from_millis(20);

/// A reader that reaches the current leader through a slow link.
struct Far {
    mount: Mount,
    link: Relay,
}

impl Far {
    fn of(cluster: &Cluster, volume: &str, token_file: &Path) -> Self {
        let leader = cluster.nodes[cluster.leader()].address();
        let link = Relay::start(&leader, DELAY);
        let followers = cluster.nodes.iter().map(|node| node.address());
        let mut nodes = vec![link.address()];
        nodes.extend(followers.filter(|address| *address != leader));
        let url = format!("helio://{}/{volume}", nodes.join(","));
        let mount = Mount::at(&url, token_file, None, &[]);
        Self { mount, link }
    }

    /// Reads a directory that [`fill`] has made until that causes no traffic but pings.
    fn lease(&self, directory: &Path) {
        wait_for("a pass without requests", Duration::from_secs(60), || {
            let before = self.link.passed();
            assert_eq!(names(directory).len(), FILES);
            for file in 0..FILES {
                assert_eq!(text(&directory.join(file.to_string())), "old");
            }
            // Often enough for the kernel to cache it.
            for _ in 0..FILES {
                assert!(!fs::exists(directory.join("new")).unwrap());
            }
            // One request and its response take about this much.
            (self.link.passed() - before < 100).then_some(())
        });
    }
}

fn fill(directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    for file in 0..FILES {
        fs::write(directory.join(file.to_string()), "old").unwrap();
    }
    File::open(directory).unwrap().sync_all().unwrap();
}

fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

fn names(directory: &Path) -> BTreeSet<String> {
    let entries = fs::read_dir(directory).unwrap();
    let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
    entries.map(|entry| name(entry.unwrap())).collect()
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_user_with_a_directory_token_reads_without_requests_and_misses_no_change() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--trash-days", "1"]);
    let token = token::token(&cluster, "team", &["vol", "--directory", "/team"]);
    let (writer, far) = (cluster.mount("vol"), Far::of(&cluster, "vol", &token));
    open_to_all(&[&writer, &far.mount]);
    let _user = User::with_id(65534);
    // The token's own directory has another number on the reader's stream.
    let (near, there) = (writer.join("team"), &far.mount.path);
    fill(&near);

    far.lease(there);
    fs::write(near.join("new"), "made").unwrap();
    assert_eq!(text(&there.join("new")), "made");
    assert!(names(there).contains("new"));

    fs::write(near.join("0"), "rewritten").unwrap();
    assert_eq!(text(&there.join("0")), "rewritten");
    fs::write(there.join("1"), "own").unwrap();
    assert_eq!(text(&there.join("1")), "own");
    fs::rename(near.join("new"), near.join("2")).unwrap();
    assert_eq!(text(&there.join("2")), "made");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_partitioned_reader_blocks_no_writer_and_keeps_the_files_that_it_has_open() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let far = Far::of(&cluster, "vol", &cluster.token_file);
    let writer = cluster.mount("vol");
    let (near, there) = (writer.join("d"), far.mount.join("d"));
    fill(&near);
    far.lease(&there);

    let mut open = File::open(there.join("0")).unwrap();
    far.link.cut();
    fs::remove_file(near.join("0")).unwrap();
    fs::write(near.join("1"), "rewritten").unwrap();
    fs::write(near.join("new"), "made").unwrap();
    far.link.heal();

    assert_eq!(text(&there.join("1")), "rewritten");
    assert_eq!(text(&there.join("new")), "made");
    let mut removed = String::new();
    open.read_to_string(&mut removed).unwrap();
    assert_eq!(removed, "old");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_grants_leases_and_recalls_them_when_it_replays_a_change() {
    leased_mirror_shows_a_change(1, |_| {});
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_reader_with_leases_of_a_mirrors_frozen_leader_sees_what_the_next_one_replays() {
    leased_mirror_shows_a_change(3, |mirror| {
        // The reader's connection stays open, so nothing tells it to drop its leases.
        let leader = mirror.leader();
        mirror.nodes[leader].process.as_ref().unwrap().freeze();
    });
}

fn leased_mirror_shows_a_change(nodes: usize, before_the_change: impl Fn(&Cluster)) {
    let regions = Regions::start(nodes);
    let (source, mirror) = (&regions.source, &regions.mirror);
    let writer = source.mount(VOLUME);
    let far = Far::of(mirror, VOLUME, &mirror.token_file);
    let (near, there) = (writer.join("d"), far.mount.join("d"));
    fill(&near);
    catch_up(source, mirror, VOLUME);
    far.lease(&there);

    before_the_change(mirror);
    fs::write(near.join("0"), "rewritten").unwrap();
    fs::write(near.join("new"), "made").unwrap();
    catch_up(source, mirror, VOLUME);
    assert_eq!(text(&there.join("new")), "made");
    assert_eq!(text(&there.join("0")), "rewritten");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_long_listing_fetches_its_attributes_in_pages() {
    const ENTRIES: usize = 1000;
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let writer = cluster.mount_deferred("vol");
    fs::create_dir(writer.join("d")).unwrap();
    for file in 0..ENTRIES {
        File::create(writer.join(format!("d/{file}"))).unwrap();
    }

    let monitor = Monitor::on_free_port();
    let reader = Mount::of(&cluster, "vol", &monitor.flags());
    // A directory that has changed under a read lease gets no other for a while.
    assert_eq!(names(&reader.join("d")).len(), ENTRIES);
    File::create(writer.join("d/new")).unwrap();
    // Like `find`, which reads all names before it looks at one.
    let listed = names(&reader.join("d"));
    assert_eq!(listed.len(), ENTRIES + 1);
    for name in listed {
        assert!(fs::metadata(reader.join("d").join(name)).unwrap().is_file());
    }
    let misses = monitor.value("heliofs_fuse_cache_misses_total").unwrap();
    assert!(misses < 100.0, "{misses} round trips");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_that_another_mount_has_just_written_is_listed_ahead() {
    const DIRECTORIES: usize = 40;
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (writer, monitor) = (cluster.mount_deferred("vol"), Monitor::on_free_port());
    let reader = Mount::of(&cluster, "vol", &monitor.flags());
    for directory in 0..DIRECTORIES {
        fs::create_dir_all(writer.join(format!("tree/{directory}"))).unwrap();
        File::create(writer.join(format!("tree/{directory}/file"))).unwrap();
    }

    let directories: Vec<_> = fs::read_dir(reader.join("tree")).unwrap().collect();
    let hits = || monitor.value("heliofs_fuse_cache_hits_total").unwrap();
    let before = hits();
    for directory in directories {
        assert_eq!(names(&directory.unwrap().path()).len(), 1);
    }
    let ahead = hits() - before;
    assert!(ahead > DIRECTORIES as f64 / 2.0, "{ahead} listed ahead");
}

#[test]
#[ignore = "needs root and FUSE"]
fn small_files_in_segments_of_their_own_are_fetched_before_they_are_opened() {
    crate::support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let writer = cluster.mount("vol");
    let content = |file: usize| vec![file as u8 + 1; 120 << 10];
    fs::create_dir(writer.join("d")).unwrap();
    for file in 0..FILES {
        fs::write(writer.join(format!("d/{file}")), content(file)).unwrap();
    }
    fs::write(writer.join("note"), "inline").unwrap();

    let prefetching_mount = |reads: bool, lists: bool| {
        let monitor = Monitor::on_free_port();
        let reader = Mount::of(&cluster, "vol", &monitor.flags());
        if reads {
            // It has no segment, so read-ahead within the file prefetches nothing.
            assert_eq!(text(&reader.join("note")), "inline");
        }
        if lists {
            assert_eq!(names(&reader.join("d")).len(), FILES);
        }
        for file in 0..FILES {
            File::open(reader.join(format!("d/{file}"))).unwrap();
        }
        let ahead = monitor.value("heliofs_blockstore_prefetched_bytes_total");
        (ahead.unwrap() > 0.0).then_some(reader)
    };
    assert!(
        prefetching_mount(false, true).is_none(),
        "it only opens files"
    );
    // A mount opens nothing ahead while a stall has let its session lease lapse.
    let reader = wait_for("a prefetch", Duration::from_secs(120), || {
        prefetching_mount(true, true)
    });
    // Git and Python know the names of their files.
    wait_for(
        "a prefetch without a listing",
        Duration::from_secs(120),
        || prefetching_mount(true, false).map(drop),
    );
    fs::write(writer.join("d/15"), "rewritten").unwrap();
    assert_eq!(text(&reader.join("d/15")), "rewritten");
    assert!(fs::read(reader.join("d/16")).unwrap() == content(16));
}

#[test]
#[ignore = "needs root and FUSE"]
fn holes_are_found_in_the_extents_that_came_with_the_open() {
    const KIB: i64 = 1024;
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (writer, reader) = (cluster.mount("vol"), cluster.mount("vol"));
    let written = File::create(writer.join("sparse")).unwrap();
    written.write_all_at(&[1; 8192], 64 << 10).unwrap();
    written.set_len(256 << 10).unwrap();
    drop(written);

    let read = File::open(reader.join("sparse")).unwrap();
    let data = [0, 65, 72, 256].map(|at| lseek(&read, at * KIB, Whence::SeekData));
    let none = Err(Errno::ENXIO);
    assert_eq!(data, [Ok(64 * KIB), Ok(65 * KIB), none, none]);
    let holes = [0, 64, 100, 256].map(|at| lseek(&read, at * KIB, Whence::SeekHole));
    assert_eq!(holes, [Ok(0), Ok(72 * KIB), Ok(100 * KIB), none]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_writer_reads_its_own_files_without_requests_until_another_host_changes_them() {
    let (cluster, key) = super::appends::encrypted_cluster("secret");
    cluster.format_file("plain", &[]);
    for (volume, flags) in [("plain", &[][..]), ("secret", &["--passphrase-file", &key])] {
        let link = Relay::start(&cluster.nodes[0].address(), DELAY);
        let url = format!("helio://{}/{volume}", link.address());
        let mount = Mount::at(&url, &cluster.token_file, None, flags);
        let (far, other) = (Far { mount, link }, Mount::of(&cluster, volume, flags));
        // A lease can run out on a busy machine, so each attempt has new files.
        let mut attempts = 0..;
        let name = wait_for(
            "a first read without requests",
            Duration::from_secs(60),
            || {
                let name = attempts.next().unwrap().to_string();
                let (path, content) = (far.mount.join(&name), name.repeat(5000));
                fs::write(&path, &content).unwrap();
                let before = far.link.passed();
                assert_eq!(text(&path), content);
                (far.link.passed() - before < 100).then_some(name)
            },
        );
        fs::write(other.join(&name), "rewritten").unwrap();
        assert_eq!(text(&far.mount.join(&name)), "rewritten");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_idle_mount_misses_none_of_the_changes_that_no_longer_wait_for_it() {
    use std::os::unix::fs::PermissionsExt;
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (far, writer) = (
        Far::of(&cluster, "vol", &cluster.token_file),
        cluster.mount("vol"),
    );
    let directories = ["a", "b", "c"];
    for directory in directories {
        fill(&writer.join(directory));
        far.lease(&far.mount.join(directory));
    }
    // At one round trip each, these would take twice as long as a lease stays in use.
    let files =
        directories.map(|it| (0..FILES).map(move |file| (format!("{it}/{file}"), file % 3)));
    let files: Vec<_> = files.into_iter().flatten().collect();
    for (name, kind) in &files {
        match (writer.join(name), kind) {
            (path, 0) => fs::remove_file(path),
            (path, 1) => fs::set_permissions(path, fs::Permissions::from_mode(0o600)),
            (path, _) => fs::write(path, "new"),
        }
        .unwrap();
    }
    for (name, kind) in files.iter().rev() {
        match (far.mount.join(name), kind) {
            (path, 0) => assert!(!fs::exists(path).unwrap(), "{name}"),
            (path, 1) => assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600),
            (path, _) => assert_eq!(text(&path), "new"),
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_host_that_only_reads_what_it_has_written_is_no_writer_until_it_writes_again() {
    let cluster = super::vanishing::without_expiry(1);
    let writer = Mount::of(&cluster, "vol", &["-o", "flush-age=60s"]);
    fill(&writer.join("data"));
    let open = || File::options().write(true).open(writer.join("data/0"));
    let (first, _reader) = (open().unwrap(), File::open(writer.join("data/0")).unwrap());
    first.write_all_at(b"old", 0).unwrap();
    drop(first);
    let far = Far::of(&cluster, "vol", &cluster.token_file);
    far.lease(&far.mount.join("data"));
    let second = open().unwrap();
    second.write_all_at(b"new", 0).unwrap();
    assert_eq!(text(&far.mount.join("data/0")), "new");
}
