//! Copies between two directories of the local file system.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::PathBuf;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{geteuid, setfsgid, setfsuid};
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags};

use super::*;
use crate::progress::Silent;
use crate::sync::{Job, Rules, Summary};

const NOBODY: u32 = 65534;

struct Trees {
    root: tempfile::TempDir,
    from: PathBuf,
    to: PathBuf,
}

impl Trees {
    /// A source with these files, and with directories for the names that end with a slash.
    fn with(names: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let (from, to) = (root.path().join("from"), root.path().join("to"));
        fs::create_dir(&from).unwrap();
        add(&from, names);
        Self { root, from, to }
    }

    fn ends(&self) -> [Endpoint; 2] {
        [&self.from, &self.to].map(|path| Endpoint {
            url: path.display().to_string(),
            ..Endpoint::default()
        })
    }

    async fn prepare(&self, options: Options, preserve: Preserve) -> Result<PreservingJob> {
        let [from, to] = self.ends();
        PreservingJob::prepare(&from, &to, options, preserve).await
    }

    /// The summary, and the sorted plan of a dry run.
    async fn run(&self, options: Options, preserve: Preserve) -> (Summary, Vec<String>) {
        let mut plan = Vec::new();
        let planned = |change, path: &str| {
            plan.push(format!("{change:?} {path}"));
            Ok(())
        };
        let job = self.prepare(options, preserve).await.unwrap();
        let cancel = CancellationToken::new();
        let report = job.run(Arc::new(Silent), planned, &cancel).await;
        assert_eq!(report.end.unwrap(), End::Finished);
        plan.sort();
        (report.summary, plan)
    }

    async fn sync(&self, rules: Rules) -> Summary {
        self.run(options(rules), Preserve::default()).await.0
    }

    /// Syncs with `--delete-dst`, and checks that the trees are equal and a second run is idle.
    async fn mirror(&self) -> Summary {
        let summary = self.sync(deleting()).await;
        assert_eq!(failures(&summary), [""; 0]);
        assert_eq!(describe(&self.to), describe(&self.from));
        let again = self.sync(deleting()).await;
        assert_eq!((again.skipped, again.deleted), (again.found, 0));
        summary
    }
}

fn options(rules: Rules) -> Options {
    Options {
        rules,
        check_new: true,
        ..Options::default()
    }
}

fn deleting() -> Rules {
    Rules {
        delete_dst: true,
        ..Rules::default()
    }
}

fn failures(summary: &Summary) -> Vec<String> {
    let failures = summary.failures.iter();
    let mut lines: Vec<_> = failures
        .map(|it| format!("{}: {}", it.key, it.error))
        .collect();
    lines.sort();
    lines
}

fn add(root: &Path, names: &[&str]) {
    for name in names {
        let (directory, file) = name.rsplit_once('/').unwrap_or(("", name));
        fs::create_dir_all(root.join(directory)).unwrap();
        if !file.is_empty() {
            fs::write(root.join(name), name).unwrap();
        }
    }
}

fn chmod(path: PathBuf, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn touch(path: PathBuf, tv_sec: i64) {
    let time = Timespec {
        tv_sec,
        tv_nsec: 123_456_789,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

fn set_xattr(path: PathBuf, name: &str, value: &[u8]) {
    rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()).unwrap();
}

/// A POSIX ACL in the kernel's format that lets user 1234 read, and the owner only read and search.
fn acl() -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] = [
        (1, 5, !0),
        (2, 4, 1234),
        (4, 0, !0),
        (16, 4, !0),
        (32, 0, !0),
    ];
    let mut bytes = 2_u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend([tag.to_le_bytes(), permissions.to_le_bytes()].concat());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

/// Everything that a copy must preserve, read by path and without the code under test.
fn describe(root: &Path) -> BTreeMap<PathBuf, String> {
    let (mut found, mut first_names) = (BTreeMap::new(), BTreeMap::new());
    let mut open = vec![root.to_owned()];
    while let Some(path) = open.pop() {
        let (stat, name) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(root).unwrap(),
        );
        if stat.is_dir() {
            let entries = fs::read_dir(&path).unwrap().map(|it| it.unwrap().path());
            open.extend(entries.collect::<std::collections::BTreeSet<_>>());
        }
        let mut list = [0; 4096];
        let length = rustix::fs::llistxattr(&path, &mut list).unwrap();
        let names = list[..length]
            .split(|it| *it == 0)
            .filter(|it| !it.is_empty());
        let xattrs = names.map(|name| {
            let mut value = [0; 4096];
            let length = rustix::fs::lgetxattr(&path, name, &mut value).unwrap();
            (name.escape_ascii().to_string(), value[..length].to_vec())
        });
        let text = format!(
            "{:o} {:?} {:?} {:?} {:?} {:?}",
            stat.mode(),
            (
                stat.uid(),
                stat.gid(),
                stat.rdev(),
                (stat.mtime(), stat.mtime_nsec())
            ),
            stat.is_file()
                .then(|| crc32fast::hash(&fs::read(&path).unwrap())),
            fs::read_link(&path).ok(),
            xattrs.collect::<BTreeMap<_, _>>(),
            first_names.entry(stat.ino()).or_insert(name.to_owned()),
        );
        found.insert(name.to_owned(), text);
    }
    found
}

/// Under root, makes this thread and the threads that it starts access files as another user.
fn act_as(id: u32) {
    if geteuid().is_root() {
        setfsuid(id.into());
        setfsgid(id.into());
    }
}

#[tokio::test]
async fn a_user_copies_and_updates_a_tree_with_read_only_files_and_directories() {
    act_as(NOBODY);
    let trees = Trees::with(&[
        "empty/",
        "closed/file",
        "closed/gone/file",
        "shared/old",
        "a",
    ]);
    let at = |name: &str| trees.from.join(name);
    fs::write(trees.from.join(OsStr::from_bytes(b"caf\xe9\n")), "").unwrap();
    fs::hard_link(at("a"), at("closed/b")).unwrap();
    symlink("nowhere", at("dangling")).unwrap();
    fs::hard_link(at("dangling"), at("dangling too")).unwrap();
    symlink("closed", at("to directory")).unwrap();
    for (name, kind) in [("fifo", FileType::Fifo), ("socket", FileType::Socket)] {
        rustix::fs::mknodat(CWD, at(name), kind, Mode::RUSR, 0).unwrap();
    }
    set_xattr(at("closed/file"), "user.long", &[7; 2000]);
    set_xattr(at("closed"), "user.empty", b"");
    set_xattr(at("closed/file"), "system.posix_acl_access", &acl());
    set_xattr(at("shared"), "system.posix_acl_default", &acl());
    chmod(at("a"), 0o6555);
    chmod(at("empty"), 0o1777);
    for name in ["closed/gone", "closed"] {
        chmod(at(name), 0o555);
    }
    for (name, time) in [
        ("", 1),
        ("closed", 2),
        ("dangling", 3),
        ("a", -4),
        ("fifo", 5),
    ] {
        touch(at(name), time);
    }
    let summary = trees.mirror().await;
    assert_eq!(
        (summary.found, summary.copied, summary.updated),
        (16, 15, 1)
    );

    for name in ["closed/gone", "closed", "closed/file"] {
        chmod(at(name), 0o700);
    }
    fs::remove_dir_all(at("closed/gone")).unwrap();
    set_xattr(at("closed/file"), "user.long", b"short");
    // The copy of this file inherits an ACL that the source does not have.
    fs::write(at("new"), "new").unwrap();
    fs::rename(at("new"), at("shared/new")).unwrap();
    for name in ["closed", "closed/file"] {
        chmod(at(name), 0o500);
    }
    let summary = trees.mirror().await;
    assert_eq!((summary.copied, summary.deleted), (1, 2));
    for root in [&trees.from, &trees.to] {
        chmod(root.join("closed"), 0o700);
    }
    act_as(0);
}

#[tokio::test]
async fn a_second_run_copies_only_changed_content_and_a_dry_run_predicts_it() {
    let names = [
        "mode",
        "xattr",
        "content",
        "same",
        "was linked",
        "d/gone",
        "to link",
    ];
    let trees = Trees::with(&names);
    let at = |name: &str| trees.from.join(name);
    fs::hard_link(at("was linked"), at("unlinked")).unwrap();
    set_xattr(at("xattr"), "user.gone", b"1");
    touch(at("was linked"), 7);
    touch(at("content"), 8);
    symlink("one", at("link")).unwrap();
    let dry = |rules| Options {
        dry_run: true,
        concurrency: 1,
        ..options(rules)
    };
    let (summary, _) = trees.run(dry(deleting()), Preserve::default()).await;
    assert!(summary.copied == summary.found && !trees.to.exists());
    trees.mirror().await;

    chmod(at("mode"), 0o604);
    rustix::fs::removexattr(at("xattr"), "user.gone").unwrap();
    fs::write(at("content"), "CONTENT").unwrap();
    for name in ["unlinked", "link", "d/gone"] {
        fs::remove_file(at(name)).unwrap();
    }
    fs::copy(at("was linked"), at("unlinked")).unwrap();
    fs::hard_link(at("to link"), at("z")).unwrap();
    symlink("two", at("link")).unwrap();
    for name in ["unlinked", "d", ""] {
        touch(at(name), 7);
    }
    let before = describe(&trees.to);
    let (_, plan) = trees.run(dry(deleting()), Preserve::default()).await;
    let expected = "Copy content, Copy link, Copy was linked, Delete d/gone, Link z, Update ., \
                    Update d, Update mode, Update xattr";
    assert_eq!(plan.join(", "), expected);
    assert_eq!(describe(&trees.to), before);
    let inode = || trees.to.join("mode").metadata().unwrap().ino();
    let first = inode();
    trees.mirror().await;
    assert_eq!(inode(), first);
}

#[tokio::test]
async fn nothing_outside_the_destination_changes_through_a_link_in_it() {
    let trees = Trees::with(&["directory/file", "file", "shared"]);
    let outside = trees.root.path().join("outside");
    add(&outside, &["file", "shared"]);
    fs::create_dir(&trees.to).unwrap();
    for name in ["directory", "extra"] {
        symlink(&outside, trees.to.join(name)).unwrap();
    }
    symlink(outside.join("file"), trees.to.join("file")).unwrap();
    fs::hard_link(outside.join("shared"), trees.to.join("shared")).unwrap();
    for root in [&outside, &trees.from] {
        touch(root.join("shared"), 1);
    }
    chmod(trees.from.join("shared"), 0o400);
    symlink(outside.join("file"), trees.from.join("link")).unwrap();
    touch(trees.from.join("link"), 2);
    let before = describe(&outside);
    trees.mirror().await;
    assert_eq!(describe(&outside), before);
}

#[tokio::test]
async fn a_directory_of_the_destination_is_deleted_only_on_request_and_keeps_what_is_excluded() {
    let trees = Trees::with(&["full", "empty", "skip.tmp"]);
    add(
        &trees.to,
        &["full/data", "empty/", "extra/keep.tmp", "extra/data"],
    );
    let mut options = options(Rules::default());
    options.patterns = vec![(false, "*.tmp".to_owned())];
    let (summary, _) = trees.run(options.clone(), Preserve::default()).await;
    let [failure] = &failures(&summary)[..] else {
        panic!("{summary:?}");
    };
    assert!(failure.starts_with("full: ") && failure.contains("--delete-dst"));
    assert!(trees.to.join("full/data").exists() && trees.to.join("empty").is_file());
    options.rules = deleting();
    assert_eq!(trees.run(options, Preserve::default()).await.0.failed, 0);
    let names: Vec<_> = describe(&trees.to).keys().map(|it| show(it)).collect();
    assert_eq!(names, [".", "empty", "extra", "extra/keep.tmp", "full"]);
}

#[tokio::test]
async fn the_rules_select_what_is_replaced() {
    type Set = fn(&mut Rules);
    let cases: [(Set, &str); 6] = [
        (|_| {}, "missing newer older"),
        (|rules| rules.update = true, "missing older"),
        (|rules| rules.existing = true, "newer older"),
        (|rules| rules.ignore_existing = true, "missing"),
        (|rules| rules.check_all = true, "missing newer older rotten"),
        (
            |rules| rules.force_update = true,
            "missing newer older rotten",
        ),
    ];
    for (set, expected) in cases {
        let names = ["missing", "newer", "older", "rotten"];
        let trees = Trees::with(&names);
        fs::create_dir(&trees.to).unwrap();
        for (name, time) in [("newer", 3), ("older", 1), ("rotten", 2)] {
            fs::write(trees.to.join(name), name.to_uppercase()).unwrap();
            touch(trees.to.join(name), time);
            touch(trees.from.join(name), 2);
        }
        let mut rules = Rules::default();
        set(&mut rules);
        assert_eq!(trees.sync(rules).await.failed, 0);
        let is_copied =
            |name: &&str| fs::read(trees.to.join(name)).is_ok_and(|it| it == name.as_bytes());
        let copied: Vec<_> = names.into_iter().filter(is_copied).collect();
        assert_eq!(copied.join(" "), expected);
    }
}

#[tokio::test]
async fn a_file_with_the_same_size_and_time_does_not_lend_its_attributes_to_other_content() {
    for mode in [0o4755, 0o600] {
        let trees = Trees::with(&["x"]);
        touch(trees.from.join("x"), 1);
        trees.mirror().await;
        fs::write(trees.from.join("x"), "y").unwrap();
        chmod(trees.from.join("x"), mode);
        touch(trees.from.join("x"), 1);
        assert_eq!(trees.mirror().await.copied, 1);
    }
}

#[tokio::test]
async fn a_backup_of_hard_links_keeps_its_attributes_when_the_source_has_other_names_too() {
    let trees = Trees::with(&["x"]);
    let outside = |name: &str| trees.root.path().join(name);
    fs::hard_link(trees.from.join("x"), outside("other name")).unwrap();
    chmod(trees.from.join("x"), 0o644);
    trees.mirror().await;
    fs::hard_link(trees.to.join("x"), outside("backup")).unwrap();
    chmod(trees.from.join("x"), 0o600);
    trees.mirror().await;
    assert_eq!(outside("backup").metadata().unwrap().mode() & 0o777, 0o644);
}

#[tokio::test]
async fn a_directory_does_not_replace_a_file_that_is_newer_or_excluded() {
    let trees = Trees::with(&["x/"]);
    add(&trees.to, &["x"]);
    touch(trees.from.join("x"), 1);
    let update = Rules {
        update: true,
        ..Rules::default()
    };
    assert_eq!(trees.sync(update).await.failed, 0);
    let mut only_directories = options(Rules::default());
    only_directories.patterns = vec![(true, "*/".to_owned()), (false, "*".to_owned())];
    let (summary, _) = trees.run(only_directories, Preserve::default()).await;
    assert!(summary.failed == 1 && trees.to.join("x").is_file());
}

#[tokio::test]
async fn the_mask_of_an_acl_that_is_left_behind_does_not_admit_the_group() {
    let trees = Trees::with(&["x"]);
    set_xattr(trees.from.join("x"), "system.posix_acl_access", &acl());
    let without = Preserve {
        xattrs: false,
        ..Preserve::default()
    };
    trees.run(options(Rules::default()), without).await;
    let mode = |root: &Path| root.join("x").metadata().unwrap().mode() & 0o777;
    assert_eq!((mode(&trees.from), mode(&trees.to)), (0o540, 0o500));
}

#[tokio::test]
async fn holes_and_long_runs_of_zeros_take_no_space() {
    let trees = Trees::with(&[]);
    let file = File::create(trees.from.join("sparse")).unwrap();
    file.write_all_at(b"middle", (3 << 20) - 2).unwrap();
    file.set_len(8 << 20).unwrap();
    let zeros = [&b"start"[..], &[0; 3 << 20], b"end"].concat();
    fs::write(trees.from.join("zeros"), zeros).unwrap();
    trees.mirror().await;
    for name in ["sparse", "zeros"] {
        assert!(trees.to.join(name).metadata().unwrap().blocks() * 512 < 256 << 10);
    }
}

#[tokio::test]
async fn an_interrupted_run_leaves_no_partial_file_and_the_next_run_completes_it() {
    let trees = Trees::with(&["d/"]);
    fs::write(trees.from.join("d/large"), vec![1; 3 << 20]).unwrap();
    let slow = Options {
        bytes_per_second: 1,
        ..Options::default()
    };
    let job = trees.prepare(slow, Preserve::default()).await.unwrap();
    let cancel = CancellationToken::new();
    let entries = || fs::read_dir(trees.to.join("d")).map_or(0, Iterator::count);
    let interrupt = async {
        while entries() == 0 {
            tokio::task::yield_now().await;
        }
        cancel.cancel();
    };
    let (report, ()) = tokio::join!(job.run(Arc::new(Silent), |_, _| Ok(()), &cancel), interrupt);
    assert_eq!((report.end.unwrap(), entries()), (End::Cancelled, 0));

    add(
        &trees.to,
        &["d/.heliofs-sync.killed", "d/.heliofs-sync.running"],
    );
    let running = File::open(trees.to.join("d/.heliofs-sync.running")).unwrap();
    running.lock().unwrap();
    trees.sync(Rules::default()).await;
    assert!(entries() == 2 && trees.to.join("d/.heliofs-sync.running").exists());
    drop(running);
    trees.mirror().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn root_preserves_owners_and_another_user_is_told_what_was_not_preserved() {
    let trees = Trees::with(&["program", "secret/file"]);
    let at = |name: &str| trees.from.join(name);
    symlink("program", at("link")).unwrap();
    rustix::fs::mknodat(CWD, at("device"), FileType::BlockDevice, Mode::RUSR, 0xf001).unwrap();
    lchown(at("link"), Some(5), Some(6)).unwrap();
    // These are the capabilities of ping, in the second version of their format.
    let capabilities = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes);
    for owner in [1, 2] {
        lchown(at("program"), Some(owner), Some(3)).unwrap();
        chmod(at("program"), 0o6755);
        set_xattr(at("program"), "security.capability", &capabilities.concat());
        set_xattr(at("link"), "trusted.note", b"on the link");
        chmod(at("secret"), 0o700);
        trees.mirror().await;
    }

    fs::remove_dir_all(&trees.to).unwrap();
    chmod(trees.root.path().to_owned(), 0o777);
    act_as(NOBODY);
    add(&trees.to, &["secret/kept"]);
    let all = trees.sync(deleting()).await;
    let mode = trees.to.join("program").metadata().unwrap().mode();
    let fewer = Preserve {
        owner: false,
        xattrs: false,
        ..Preserve::default()
    };
    let (fewer, _) = trees.run(options(deleting()), fewer).await;
    act_as(0);
    let program = failures(&all)
        .into_iter()
        .find(|it| it.starts_with("program"));
    let program = program.unwrap();
    assert!(program.contains("the owner 2:3"), "{program}");
    assert_eq!((all.failed, mode & 0o7777), (5, 0o755));
    let failed: Vec<_> = failures(&fewer);
    assert!(failed.len() == 2 && failed[0].starts_with("device: cannot create"));
    assert!(
        failed[1].starts_with("secret: cannot read it"),
        "{failed:?}"
    );
    assert!(trees.to.join("secret/kept").exists());
}

#[tokio::test]
async fn a_job_that_cannot_be_meant_is_rejected_before_anything_is_created() {
    let mut trees = Trees::with(&["lost+found/"]);
    let rejects = async |trees: &Trees, options, message: &str| {
        let error = trees.prepare(options, Preserve::default()).await.err();
        let error = error.unwrap().to_string();
        assert!(error.contains(message) && !trees.to.exists(), "{error}");
    };
    rejects(&trees, options(deleting()), "is empty").await;
    let limited = Options {
        limit: Some(1),
        ..Options::default()
    };
    rejects(&trees, limited, "--limit").await;
    for (to, message) in [
        (trees.from.join("inside"), "overlap"),
        ("s3://bucket".into(), "two directories"),
    ] {
        trees.to = to;
        rejects(&trees, Options::default(), message).await;
    }
}

#[test]
fn a_path_is_shown_in_one_line_whatever_its_bytes_are() {
    let path = Path::new(OsStr::from_bytes(b"caf\xc3\xa9/caf\xe9\n"));
    assert_eq!(show(path), r"café/caf\xe9\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn neither_job_deletes_the_copies_of_a_mount_that_disappears_from_the_source() {
    for (flags, is_removed) in [
        (MsFlags::empty(), false),
        (MsFlags::empty(), true),
        (MsFlags::MS_BIND, false),
    ] {
        let trees = Trees::with(&["a", "d/mnt/", "../disk/"]);
        add(&trees.to, &["d/mnt/e/kept", "d/old"]);
        let (disk, point) = (trees.root.path().join("disk"), trees.from.join("d/mnt"));
        mount(Some(&disk), &point, Some("tmpfs"), flags, None::<&str>).unwrap();
        add(&point, &["e/kept"]);
        let [from, to] = trees.ends();
        let plain = Job::prepare(&from, &to, options(deleting())).await;
        let preserving = trees
            .prepare(options(deleting()), Preserve::default())
            .await;
        umount2(&point, MntFlags::MNT_DETACH).unwrap();
        if is_removed {
            fs::remove_dir(&point).unwrap();
        }
        let (plain, preserving) = (plain.unwrap(), preserving.unwrap());
        let cancel = CancellationToken::new();
        for report in [
            plain.run(Arc::new(Silent), |_, _| Ok(()), &cancel).await,
            preserving
                .run(Arc::new(Silent), |_, _| Ok(()), &cancel)
                .await,
        ] {
            let failed = failures(&report.summary).concat();
            assert!(failed.contains("d/mnt in SRC was unmounted"), "{report:?}");
        }
        assert!(trees.to.join("d/mnt/e/kept").exists() && !trees.to.join("d/old").exists());
    }
}

#[tokio::test]
async fn nothing_is_deleted_below_a_directory_that_the_checks_could_not_list() {
    act_as(NOBODY);
    let trees = Trees::with(&["closed/v/a"]);
    add(&trees.to, &["closed/v/.heliofs-volume", "old"]);
    chmod(trees.to.join("closed"), 0o100);
    let summary = trees.sync(deleting()).await;
    act_as(0);
    assert!(
        failures(&summary)
            .concat()
            .contains("could not list closed")
    );
    assert!(trees.to.join("closed/v/.heliofs-volume").exists() && !trees.to.join("old").exists());
}

#[tokio::test]
async fn a_marker_is_replaced_unless_it_has_another_uuid() {
    let (source, replica) = (r#"{"uuid":"a"}"#, r#"{"uuid":"a-1-2"}"#);
    for (before, after) in [
        (replica, replica),
        (r#"{ "uuid":"a" }"#, source),
        ("damaged", source),
    ] {
        let trees = Trees::with(&["../to/"]);
        let [from, to] = [&trees.from, &trees.to].map(|it| it.join(".heliofs-volume"));
        fs::write(from, source).unwrap();
        fs::write(&to, before).unwrap();
        assert_eq!(trees.sync(Rules::default()).await.failed, 0);
        assert_eq!(fs::read_to_string(to).unwrap(), after);
    }
}
