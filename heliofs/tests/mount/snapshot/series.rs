//! Successive snapshots of one directory share their unchanged files, and rotate.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::run;
use crate::support::mirror::{assert_mirror_equal, catch_up, mirror_of};
use crate::support::{Cluster, Mount, noise, wait_for};

/// Each name below `top` with what a copy must preserve.
fn content(top: &Path) -> BTreeMap<PathBuf, (u32, i64, i64, u64, Vec<u8>)> {
    let (mut found, mut left) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = left.pop() {
        let it = fs::symlink_metadata(&path).unwrap();
        if it.is_dir() {
            left.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
        }
        let bytes = if it.is_file() {
            fs::read(&path).unwrap()
        } else {
            Vec::new()
        };
        let facts = (it.mode(), it.mtime(), it.mtime_nsec(), it.nlink(), bytes);
        found.insert(path.strip_prefix(top).unwrap().to_owned(), facts);
    }
    found
}

/// What restic compares.
fn identity(path: &Path) -> (u64, i64, i64) {
    let it = fs::symlink_metadata(path).unwrap();
    (it.ino(), it.ctime(), it.ctime_nsec())
}

fn snapshot(cluster: &Cluster, directory: &Path, flags: &[&str]) -> serde_json::Value {
    let create = ["snapshot", "create", directory.to_str().unwrap(), "--json"];
    cluster.run(&[&create, flags].concat()).success().json()
}

#[test]
#[ignore = "needs root and FUSE"]
fn snapshots_share_unchanged_files_and_stay_whole_at_a_mirror_and_after_a_recovery() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(
        "vol",
        &["--backup-retention", "1d", "--deletion-grace", "0s"],
    );
    let mirror = mirror_of(&cluster, &cluster.url(), 1, &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    let home = mount.join("home");
    for directory in ["a/deep", "b/deep", "acl"] {
        fs::create_dir_all(home.join(directory)).unwrap();
        fs::write(home.join(directory).join("same"), directory).unwrap();
    }
    fs::set_permissions(home.join("a/deep"), fs::Permissions::from_mode(0o2750)).unwrap();
    rustix::fs::setxattr(
        home.join("acl"),
        "user.a",
        b"b",
        rustix::fs::XattrFlags::empty(),
    )
    .unwrap();
    symlink("a", home.join("link")).unwrap();
    fs::write(home.join("a/linked"), "two names").unwrap();
    fs::hard_link(home.join("a/linked"), home.join("b/linked")).unwrap();
    // It has too many extents for a copy in bulk.
    let sparse = File::create(home.join("sparse")).unwrap();
    for page in 0..300 {
        sparse
            .write_all_at(&noise(4096, page), page * 8192)
            .unwrap();
    }
    drop(sparse);

    let mut expected = BTreeMap::new();
    for name in ["0", "1", "2", "3"] {
        fs::write(home.join("changing"), noise(200_000, expected.len() as u64)).unwrap();
        if name == "3" {
            // Other files, which are older than the last snapshot, take the same names.
            for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
                fs::rename(home.join(from), home.join(to)).unwrap();
            }
        }
        snapshot(&cluster, &home, &["--name", name]);
        expected.insert(name, content(&home));
    }
    let top = mount.join(".snapshots");
    let shared = ["acl/same", "link", "sparse"];
    let first = shared.map(|it| identity(&top.join("0").join(it)));
    assert_eq!(
        identity(&top.join("0/a/deep/same")),
        identity(&top.join("2/a/deep/same"))
    );

    // A copy of several snapshots has no hard links between them.
    let copy = mount.join("copy");
    cluster
        .run(&["clone", &url, "/.snapshots", "/copy"])
        .success();
    fs::write(copy.join("0/acl/same"), "only here").unwrap();
    assert!(content(&copy.join("1")) == expected["1"]);
    let links = run(Command::new("find")
        .arg(&top)
        .args(["-type", "f", "-links", "+1"]));
    assert!(
        links.out.lines().all(|it| it.ends_with("linked")),
        "{}",
        links.out
    );
    cluster.run(&["rmr", &url, "/home", "/copy"]).success();

    for removed in ["3", "0", "2"] {
        cluster.run(&["snapshot", "rm", &url, removed]).success();
        expected.remove(removed);
        if removed == "0" {
            cluster.run(&["backup", "mark", &url, "two"]).success();
            let recover = [
                "backup",
                "recover",
                &url,
                "--in-place",
                "--at",
                "two",
                "--json",
            ];
            let done = cluster.run(&recover).success().json();
            // Background work may commit after the mark, and a mirror never drops commits by itself.
            if done["recovered"][0]["dropped_commits"].as_u64().unwrap() > 0 {
                mirror
                    .run(&["mirror", "reload", &mirror.volume_url("vol")])
                    .success();
            }
        }
        cluster.run(&["compact", &url]).success();
        cluster.run(&["gc", &url, "--delete"]).success();
        cluster.run(&["fsck", &url, "--level", "data"]).success();
        catch_up(&cluster, &mirror, "vol");
        for mount in [cluster.mount("vol"), mirror.mount("vol")] {
            for (name, wanted) in &expected {
                let top = mount.join(".snapshots").join(name);
                assert!(content(&top) == *wanted, "{name} without {removed}");
                assert_eq!(shared.map(|it| identity(&top.join(it))), first);
            }
            mount.unmount();
        }
    }
    assert_mirror_equal(&cluster, &mirror, "vol");
    cluster.run(&["snapshot", "rm", &url, "1"]).success();
    wait_for("an empty volume", Duration::from_secs(60), || {
        (cluster.volume("vol")["used_bytes"] == 0).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn rotation_removes_only_the_oldest_rotated_snapshots_of_its_directory() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--capacity", "10M"]);
    let mount = Mount::of(&cluster, "vol", &[]);
    let (home, other) = (mount.join("home"), mount.join("other"));
    for directory in [&home, &other] {
        fs::create_dir(directory).unwrap();
    }
    // The capacity has room for only two copies of it.
    fs::write(home.join("large"), noise(3 << 20, 1)).unwrap();
    snapshot(&cluster, &home, &["--name", "by-hand"]);
    snapshot(&cluster, &other, &["--name", "other", "--keep", "1"]);
    let mut names = Vec::new();
    for round in 0..5_usize {
        let made = snapshot(&cluster, &home, &["--keep", "2"]);
        let oldest = round
            .checked_sub(2)
            .map(|it| serde_json::json!([names[it]]));
        assert_eq!(made["removed"], oldest.unwrap_or_default());
        names.push(made["name"].as_str().unwrap().to_owned());
    }
    let create = ["snapshot", "create", home.to_str().unwrap(), "--keep"];
    assert_eq!(cluster.run(&[&create[..], &["0"]].concat()).code, 2);
    let taken = [&create[..], &["1", "--name", "other"]].concat();
    cluster.run(&taken).failure(1, "exists already");
    let listed = cluster
        .run(&["snapshot", "ls", &cluster.volume_url("vol"), "--json"])
        .json();
    let listed = Vec::from_iter(listed.as_array().unwrap().iter().map(|it| &it["name"]));
    assert_eq!(listed, ["by-hand", "other", &names[3], &names[4]]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn attributes_that_changed_before_a_dump_are_in_the_next_snapshot() {
    let (mut first, second) = (
        Cluster::with_dirs(1, |_, _| None, &[]),
        Cluster::with_dirs(1, |_, _| None, &[]),
    );
    first.format_file("vol", &["--no-backup"]);
    let mount = first.mount("vol");
    let set = |value: &[u8]| {
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::setxattr(mount.join("file"), "user.a", value, flags).unwrap();
    };
    fs::write(mount.join("file"), "same").unwrap();
    set(b"old");
    snapshot(&first, &mount.path, &["--name", "before"]);
    set(b"new");
    mount.unmount();
    let dump = first.directory.join("dump");
    let dump = dump.to_str().unwrap();
    first
        .run(&["dump", &first.volume_url("vol"), dump])
        .success();
    first.kill_node(0);
    second
        .run(&[
            "load",
            &second.volume_url("vol"),
            dump,
            "--i-know-the-source-is-dead",
        ])
        .success();
    let mount = second.mount("vol");
    snapshot(&second, &mount.path, &["--name", "after"]);
    let mut value = [0; 3];
    rustix::fs::getxattr(mount.join(".snapshots/after/file"), "user.a", &mut value).unwrap();
    assert_eq!(&value, b"new");
}

#[test]
#[ignore = "needs root and FUSE"]
fn fsck_names_each_snapshot_that_has_a_damaged_file() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--no-backup"]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::write(mount.join("large"), noise(2 << 20, 1)).unwrap();
    for name in ["a", "b", "c"] {
        snapshot(&cluster, &mount.path, &["--name", name]);
    }
    cluster.run(&["snapshot", "rm", &url, "c"]).success();
    mount.unmount();
    let bucket = cluster.directory.join("bucket");
    run(Command::new("find")
        .arg(bucket)
        .args(["-type", "f", "-size", "+1M", "-delete"]))
    .success();
    let report = cluster
        .run(&["fsck", &url, "--level", "exists", "--json"])
        .json();
    let paths = ["/large", "/.snapshots/a/large", "/.snapshots/b/large"];
    assert_eq!(report["damages"][0]["files"], serde_json::json!(paths));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_path_that_is_not_text_has_no_series() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let mount = cluster.mount("vol");
    let directory = mount.join(std::ffi::OsStr::from_bytes(b"m\xfcller"));
    fs::create_dir(&directory).unwrap();
    let link = cluster.directory.join("link");
    symlink(directory, &link).unwrap();
    let create = [
        "snapshot",
        "create",
        &format!("{}/.", link.display()),
        "--keep",
        "1",
    ];
    cluster.run(&create).failure(2, "UTF-8");
}

#[test]
#[ignore = "needs root and FUSE"]
fn lsof_names_each_snapshot_of_a_shared_file() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir(mount.join("home")).unwrap();
    fs::write(mount.join("home/file"), "same").unwrap();
    for name in ["first", "second"] {
        snapshot(&cluster, &mount.join("home"), &["--name", name]);
    }
    let _open = File::open(mount.join(".snapshots/first/file")).unwrap();
    wait_for("the open file", Duration::from_secs(30), || {
        let listed = cluster.run(&["lsof", &url]).success().out;
        listed.contains("/.snapshots/first/file").then_some(())
    });
}
