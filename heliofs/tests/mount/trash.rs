//! The trash: what is removed is kept for a while, comes back where it was, and goes when its days are over.

use crate::support;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use support::{Cluster, wait_for};

fn names(directory: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// Everything in all hours of the trash.
fn trashed(trash: &Path) -> Vec<PathBuf> {
    let hours = fs::read_dir(trash).unwrap();
    let mut found: Vec<PathBuf> = hours
        .flat_map(|hour| fs::read_dir(hour.unwrap().path()).unwrap())
        .map(|entry| entry.unwrap().path())
        .collect();
    found.sort();
    found
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_is_removed_is_kept_comes_back_and_expires() {
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tidy", &["--trash-days", "1", "--deletion-grace", "0s"]);
    let mount = cluster.mount("tidy");
    let other = cluster.mount("tidy");
    let large = vec![7u8; 300_000];
    fs::create_dir_all(mount.join("a/b")).unwrap();
    fs::write(mount.join("a/b/large"), &large).unwrap();
    fs::write(mount.join("a/small"), "small").unwrap();
    fs::write(mount.join("once"), "old").unwrap();
    fs::write(mount.join("twice"), "new").unwrap();
    assert_eq!(names(&mount.path), ["a", "once", "twice"]);
    assert_eq!(names(&other.path), ["a", "once", "twice"]);

    fs::remove_dir_all(mount.join("a")).unwrap();
    fs::rename(mount.join("twice"), mount.join("once")).unwrap();
    // Both see it at once, the one that removed and the other, though both had listed the root.
    for place in [&mount, &other] {
        assert_eq!(names(&place.path), [".trash", "once"]);
        let kept = trashed(&place.join(".trash"));
        let kept: Vec<String> = kept
            .iter()
            .map(|path| path.file_name().unwrap().to_str().unwrap().to_owned())
            .collect();
        for name in ["-a", "-b", "-large", "-small", "-once"] {
            assert!(
                kept.iter().any(|kept| kept.ends_with(name)),
                "{name}: {kept:?}"
            );
        }
        assert_eq!(kept.len(), 5, "{kept:?}");
    }
    assert_eq!(fs::read(mount.join("once")).unwrap(), b"new");
    let refused = fs::remove_dir_all(mount.join(".trash"));
    assert!(refused.is_err(), "the trash itself stays");
    assert_eq!(trashed(&mount.join(".trash")).len(), 5);
    for kept in trashed(&mount.join(".trash")) {
        cluster.run(&["rmr", kept.to_str().unwrap()]).success();
    }
    assert_eq!(trashed(&mount.join(".trash")), Vec::<PathBuf>::new());

    fs::create_dir_all(mount.join("a/b")).unwrap();
    fs::write(mount.join("a/b/large"), &large).unwrap();
    fs::write(mount.join("a/small"), "small").unwrap();
    fs::remove_dir_all(mount.join("a")).unwrap();
    fs::write(mount.join("gone"), "gone").unwrap();
    fs::remove_file(mount.join("gone")).unwrap();
    fs::write(mount.join("gone"), "again").unwrap();
    let url = cluster.volume_url("tidy");
    let listed = cluster.run(&["restore", &url, "--json"]).success().json();
    assert_eq!(listed.as_array().unwrap().len(), 5, "{listed}");
    assert_eq!(names(&mount.path), [".trash", "gone", "once"], "only shown");
    let ran = cluster.run(&["restore", &url, "--put-back"]);
    ran.failure(1, "1 things could not be restored");
    for place in [&mount, &other] {
        assert_eq!(names(&place.path), [".trash", "a", "gone", "once"]);
        assert_eq!(names(&place.join("a")), ["b", "small"]);
        assert!(fs::read(place.join("a/b/large")).unwrap() == large);
        assert_eq!(fs::read(place.join("gone")).unwrap(), b"again");
    }
    assert_eq!(trashed(&mount.join(".trash")).len(), 1);
    // rmr moves the whole tree.
    let path = mount.join("a");
    cluster.run(&["rmr", path.to_str().unwrap()]).success();
    assert_eq!(names(&mount.path), [".trash", "gone", "once"]);
    assert_eq!(trashed(&mount.join(".trash")).len(), 2);

    // An hour long past, as if it had been made then: the next look removes it and nothing else.
    let old = mount.join(".trash/2020-02-29-23");
    fs::create_dir(&old).unwrap();
    fs::write(old.join("1-99-x"), &large).unwrap();
    fs::create_dir(mount.join(".trash/notes")).unwrap();
    cluster.stop_node(0);
    cluster.start_node(0);
    wait_for("the old hour to go", Duration::from_secs(60), || {
        let names = names(&mount.join(".trash"));
        (!names.contains(&"2020-02-29-23".to_owned())).then_some(())
    });
    assert!(names(&mount.join(".trash")).contains(&"notes".to_owned()));
    assert_eq!(trashed(&mount.join(".trash")).len(), 2);
    mount.unmount();
    other.unmount();
    cluster.run(&["fsck", &url, "--level", "data"]).success();
}

/// What SQLite keeps beside a database while it writes, and removes when it is done. Brought back, it would undo everything since.
#[test]
#[ignore = "needs root and FUSE"]
fn what_databases_and_editors_are_done_with_stays_in_the_trash() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("shop", &["--trash-days", "1"]);
    let mount = cluster.mount("shop");
    fs::create_dir(mount.join("d")).unwrap();
    let kept = [
        "shop.db-journal",
        "shop.db-wal",
        "shop.db-shm",
        "index.lock",
    ];
    fs::write(mount.join("shop.db"), "rows").unwrap();
    fs::write(mount.join("index"), "rows").unwrap();
    fs::write(mount.join("d/old.db"), "rows").unwrap();
    for name in [&kept[..], &["d/old.db-journal"]].concat() {
        fs::write(mount.join(name), "of an earlier change").unwrap();
        fs::remove_file(mount.join(name)).unwrap();
    }
    // In use when it was removed: both belong together.
    fs::write(mount.join("d/new.db"), "half").unwrap();
    fs::write(mount.join("d/new.db-journal"), "the other half").unwrap();
    fs::remove_file(mount.join("d/new.db")).unwrap();
    fs::remove_file(mount.join("d/new.db-journal")).unwrap();
    // `rsync --delete` removes the log first.
    let logged = ["d/live.db", "d/live.db-wal"].map(|name| mount.join(name));
    logged.iter().for_each(|it| fs::write(it, "rows").unwrap());
    (logged.iter().rev()).for_each(|it| fs::remove_file(it).unwrap());
    fs::remove_dir_all(mount.join("d")).unwrap();

    let url = cluster.volume_url("shop");
    let ran = cluster.run(&["restore", &url, "--put-back"]).success();
    assert!(ran.out.contains("shop.db lived on"), "{}", ran.out);
    assert_eq!(names(&mount.path), [".trash", "d", "index", "shop.db"]);
    assert_eq!(
        names(&mount.join("d")),
        [
            "live.db",
            "live.db-wal",
            "new.db",
            "new.db-journal",
            "old.db"
        ]
    );
    // Who names it gets it.
    cluster
        .run(&["restore", &url, "/shop.db-journal", "--put-back"])
        .success();
    assert!(mount.join("shop.db-journal").exists());
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn users_name_what_comes_back_and_see_it_before() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("named", &["--trash-days", "1"]);
    let mount = cluster.mount("named");
    let url = cluster.volume_url("named");
    for path in ["a/b/one", "a/b/two", "a/three", "letter", "temporary"] {
        fs::create_dir_all(mount.join(path).parent().unwrap()).unwrap();
        fs::write(mount.join(path), path).unwrap();
    }
    for version in ["first", "second"] {
        fs::write(mount.join("letter"), version).unwrap();
        fs::remove_file(mount.join("letter")).unwrap();
    }
    fs::remove_file(mount.join("temporary")).unwrap();
    fs::remove_dir_all(mount.join("a")).unwrap();
    let listed = |what: &str| -> Vec<String> {
        let listed = cluster.run(&["restore", &url, what, "--json"]).success();
        let listed = listed.json();
        let paths = listed.as_array().unwrap().iter();
        paths
            .map(|it| it["path"].as_str().unwrap().to_owned())
            .collect()
    };
    // A tree, with the directories that it lies in.
    assert_eq!(listed("/a/b"), ["/a", "/a/b", "/a/b/one", "/a/b/two"]);
    let back = |what: &str| cluster.run(&["restore", &url, what, "--put-back"]);
    back("/a/b").success();
    assert_eq!(names(&mount.path), [".trash", "a"]);
    assert_eq!(names(&mount.join("a")), ["b"]);
    assert_eq!(fs::read(mount.join("a/b/two")).unwrap(), b"a/b/two");
    // A path: what was there last.
    assert_eq!(listed("/letter"), ["/letter"]);
    back("/letter").success();
    assert_eq!(fs::read(mount.join("letter")).unwrap(), b"second");
    fs::rename(mount.join("letter"), mount.join("second letter")).unwrap();
    // One removal, by the name that the list has.
    let all = cluster.run(&["restore", &url, "--json"]).success().json();
    let mut all = all.as_array().unwrap().iter();
    let first = all.find(|it| it["path"] == "/letter").unwrap();
    back(first["removal"].as_str().unwrap()).success();
    assert_eq!(fs::read(mount.join("letter")).unwrap(), b"first");
    // By its path in a mount.
    let three = mount.join("a/three");
    let ran = cluster.run(&["restore", three.to_str().unwrap(), "--put-back"]);
    ran.success();
    assert_eq!(names(&mount.join("a")), ["b", "three"]);
    back("/never").failure(1, "nothing of that name");
    assert!(!mount.join("temporary").exists());
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn hard_links_and_long_names_come_back_whole() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("links", &["--trash-days", "1"]);
    let mount = cluster.mount("links");
    let long = "n".repeat(255);
    fs::create_dir(mount.join("d")).unwrap();
    fs::write(mount.join("d").join(&long), "long").unwrap();
    fs::write(mount.join("d/one"), "shared").unwrap();
    fs::hard_link(mount.join("d/one"), mount.join("d/two")).unwrap();
    fs::write(mount.join("outside"), "lives").unwrap();
    fs::hard_link(mount.join("outside"), mount.join("d/inside")).unwrap();
    fs::remove_dir_all(mount.join("d")).unwrap();
    assert_eq!(fs::metadata(mount.join("outside")).unwrap().nlink(), 1);
    let url = cluster.volume_url("links");
    let listed = || {
        let listed = cluster.run(&["restore", &url, "--json"]).success().json();
        listed.as_array().unwrap().len()
    };
    // Noted a moment after the removal.
    let all_names = || {
        wait_for("all names", Duration::from_secs(10), || {
            (listed() == 5).then_some(())
        })
    };
    all_names();
    cluster
        .run(&["restore", &url, "/d", "--put-back"])
        .success();
    assert_eq!(names(&mount.join("d")), ["inside", &long, "one", "two"]);
    let ino = |name: &str| fs::metadata(mount.join(name)).unwrap().ino();
    assert_eq!(ino("d/one"), ino("d/two"));
    assert_eq!(ino("outside"), ino("d/inside"));
    assert_eq!(fs::read(mount.join("d").join(&long)).unwrap(), b"long");
    fs::remove_dir_all(mount.join("d")).unwrap();
    all_names();
    // What is removed in the trash is gone for good, and nothing names it any more.
    let hour = mount.join(".trash").join(&names(&mount.join(".trash"))[0]);
    let kept = names(&hour).into_iter().find(|name| name.contains("nnn"));
    let purge = |path: &Path| cluster.run(&["rmr", path.to_str().unwrap()]).success();
    purge(&hour.join(kept.unwrap()));
    assert_eq!(listed(), 4);
    for hour in names(&mount.join(".trash")) {
        purge(&mount.join(".trash").join(hour));
    }
    assert_eq!(listed(), 0);
    mount.unmount();
    cluster.run(&["fsck", &url, "--level", "data"]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn turning_the_trash_off_empties_it_and_spares_other_names() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tidy", &["--trash-days", "7"]);
    let (mount, url) = (cluster.mount("tidy"), cluster.volume_url("tidy"));
    fs::write(mount.join("old"), vec![7; 300_000]).unwrap();
    fs::remove_file(mount.join("old")).unwrap();
    fs::create_dir(mount.join(".trash/mine")).unwrap();
    cluster
        .run(&["config", &url, "--trash-days", "1"])
        .success();
    assert_eq!(trashed(&mount.join(".trash")).len(), 1);
    cluster
        .run(&["config", &url, "--trash-days", "0"])
        .success();
    assert_eq!(names(&mount.join(".trash")), ["mine"]);
    wait_for("free space", Duration::from_secs(60), || {
        (cluster.volume("tidy")["used_bytes"] == 0).then_some(())
    });
    // Now this is somebody's copy of another trash.
    fs::create_dir(mount.join(".trash/2026-11-22-07")).unwrap();
    cluster
        .run(&["config", &url, "--trash-days", "0"])
        .success();
    assert!(mount.join(".trash/2026-11-22-07").exists());
    cluster.run(&["rmr", &url, "/.trash"]).success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_trash_is_not_turned_on_while_a_user_owns_its_name() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (mount, url) = (cluster.mount("vol"), cluster.volume_url("vol"));
    fs::create_dir(mount.join(".trash")).unwrap();
    std::os::unix::fs::chown(mount.join(".trash"), Some(1000), None).unwrap();
    assert_eq!(names(&mount.path), [".trash"]);
    let turn_on = || cluster.run(&["config", &url, "--trash-days", "1"]);
    turn_on().failure(1, "the trash would keep nothing");
    fs::rename(mount.join(".trash"), mount.join("own")).unwrap();
    turn_on().success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_that_was_removed_whole_comes_back_without_its_earlier_removals() {
    let (cluster, mount) = with_trash();
    let url = cluster.volume_url("vol");
    fs::create_dir(mount.join("set")).unwrap();
    for part in ["set/old", "set/new"] {
        fs::write(mount.join(part), "rows").unwrap();
    }
    fs::remove_file(mount.join("set/old")).unwrap();
    cluster.run(&["rmr", &url, "/set"]).success();
    for expected in [&["new"][..], &["new", "old"]] {
        cluster
            .run(&["restore", &url, "/set", "--put-back"])
            .success();
        assert_eq!(names(&mount.join("set")), expected);
    }
}

fn with_trash() -> (Cluster, support::Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &["--trash-days", "1"]);
    let mount = cluster.mount("vol");
    (cluster, mount)
}

fn put_back(cluster: &Cluster, path: &str) -> support::Ran {
    cluster.run(&["restore", &cluster.volume_url("vol"), path, "--put-back"])
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_removed_lock_file_has_no_link_until_it_is_restored() {
    let (cluster, here) = with_trash();
    let there = cluster.mount("vol");
    let waiter = fs::File::create(here.join("lock")).unwrap();
    for remover in [&here, &there] {
        fs::remove_file(remover.join("lock")).unwrap();
        waiter.lock().unwrap();
        wait_for("no link", Duration::from_secs(30), || {
            (waiter.metadata().unwrap().nlink() == 0).then_some(())
        });
        put_back(&cluster, "/lock").success();
        assert_eq!(fs::metadata(here.join("lock")).unwrap().nlink(), 1);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_removed_directory_takes_no_new_files_until_it_is_restored() {
    use rustix::fs::{Mode, mkdirat, renameat};
    let (cluster, mount) = with_trash();
    fs::create_dir_all(mount.join("job/out")).unwrap();
    fs::write(mount.join("result"), "").unwrap();
    let [root, out] = ["", "job/out"].map(|it| fs::File::open(mount.join(it)).unwrap());
    cluster
        .run(&["rmr", &cluster.volume_url("vol"), "/job"])
        .success();
    let gone = Err(rustix::io::Errno::NOENT);
    assert_eq!(mkdirat(&out, "new", Mode::RWXU), gone);
    assert_eq!(renameat(&root, "result", &out, "result"), gone);
    put_back(&cluster, "/job").success();
    mkdirat(&out, "new", Mode::RWXU).unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn names_that_are_not_utf8_and_all_hard_links_come_back() {
    use std::os::unix::ffi::OsStrExt;
    let (cluster, mount) = with_trash();
    let days = ["monday", "tuesday"].map(|it| mount.join(it));
    days.iter().for_each(|it| fs::create_dir(it).unwrap());
    for name in [b"\xe0", b"\xe1"].map(|it| std::ffi::OsStr::from_bytes(it)) {
        fs::write(days[0].join(name), "").unwrap();
        fs::hard_link(days[0].join(name), days[1].join(name)).unwrap();
    }
    days.iter().for_each(|it| fs::remove_dir_all(it).unwrap());
    wait_for("the first names", Duration::from_secs(30), || {
        let listed = cluster.run(&["restore", &cluster.volume_url("vol"), "/monday"]);
        (listed.out.matches("/monday/").count() == 3).then_some(())
    });
    for (day, path) in days.iter().zip(["/monday", "/tuesday"]) {
        put_back(&cluster, path).success();
        assert_eq!(fs::read_dir(day).unwrap().count(), 2, "{path}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_is_not_restored_into_a_tree_that_stays_in_the_trash() {
    let (cluster, mount) = with_trash();
    fs::create_dir_all(mount.join("tree/inner")).unwrap();
    fs::write(mount.join("tree/inner/file"), "").unwrap();
    fs::remove_file(mount.join("tree/inner/file")).unwrap();
    cluster
        .run(&["rmr", &cluster.volume_url("vol"), "/tree"])
        .success();
    let failed = put_back(&cluster, "/tree/inner/file");
    assert_eq!(failed.code, 1);
    put_back(&cluster, "/tree").success();
    put_back(&cluster, "/tree/inner/file").success();
    assert!(mount.join("tree/inner/file").exists());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_program_that_empties_the_whole_mount_spares_the_trash() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("kept", &["--trash-days", "1"]);
    for flags in [&[][..], &["--deferred"]] {
        let mount = support::Mount::of(&cluster, "kept", flags);
        let files = ["tree/deep/file", "file"];
        fs::create_dir_all(mount.join("tree/deep")).unwrap();
        for file in files {
            fs::write(mount.join(file), file).unwrap();
        }
        let tree = mount.join("tree");
        cluster.run(&["rmr", tree.to_str().unwrap()]).success();
        // The second run also meets what the first has moved to the trash.
        for _ in 0..2 {
            let mut find = std::process::Command::new("find");
            find.arg(&mount.path).args(["-mindepth", "1", "-delete"]);
            let errors = String::from_utf8(find.output().unwrap().stderr).unwrap();
            assert!(errors.contains("Operation not permitted"), "{errors}");
        }
        assert_eq!(names(&mount.path), [".trash"]);
        let url = cluster.volume_url("kept");
        cluster.run(&["restore", &url, "--put-back"]).success();
        for file in files {
            assert_eq!(fs::read_to_string(mount.join(file)).unwrap(), file);
        }
        mount.unmount();
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_that_was_in_use_is_usable_after_its_return() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tidy", &["--trash-days", "1"]);
    let (mount, url) = (cluster.mount("tidy"), cluster.volume_url("tidy"));
    let project = mount.join("project");
    fs::create_dir_all(project.join("src")).unwrap();
    fs::write(project.join("src/main"), "code").unwrap();
    let mut in_use = Vec::new();
    for changes_workers in [false, true] {
        in_use.push(fs::File::open(project.join("src")).unwrap());
        fs::remove_dir_all(&project).unwrap();
        if changes_workers {
            mount.crash_worker();
        }
        let put_back = ["restore", &url, "/project", "--put-back"];
        cluster.run(&put_back).success();
        assert_eq!(names(&project), ["src"]);
        let restored = fs::File::open(project.join("src")).unwrap();
        if changes_workers {
            super::handoff::upgrade(&mount, &[]);
        }
        assert_eq!(names(&project.join("src")), ["main"]);
        restored.metadata().unwrap();
    }
    fs::write(project.join("src/new"), "more").unwrap();
}

#[test]
#[ignore = "needs root and FUSE"]
fn recursive_changes_of_permissions_leave_the_trash_private() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tidy", &["--trash-days", "1"]);
    let mount = cluster.mount("tidy");
    fs::write(mount.join("secret"), "private").unwrap();
    fs::remove_file(mount.join("secret")).unwrap();
    for [program, change] in [["chmod", "a+rX"], ["setfacl", "-mu:1000:rX"]] {
        let mut command = std::process::Command::new(program);
        let ran = support::cluster::run(command.args(["-R", change]).arg(&mount.path));
        assert!(ran.err.contains(".trash"), "{ran:?}");
        assert_eq!(
            fs::metadata(mount.join(".trash")).unwrap().mode() & 0o077,
            0
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn private_files_do_not_return_into_the_directory_of_another_user() {
    use std::os::unix::fs::{DirBuilderExt, chown};

    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tidy", &["--trash-days", "1"]);
    let (mount, url) = (cluster.mount("tidy"), cluster.volume_url("tidy"));
    let results = mount.join("results");
    let make = |uid| {
        fs::DirBuilder::new().mode(0o700).create(&results).unwrap();
        chown(&results, Some(uid), None).unwrap();
    };
    make(1000);
    fs::write(results.join("secret"), "mine").unwrap();
    fs::remove_dir_all(&results).unwrap();
    make(1001);
    let put_back = ["restore", &url, "/results", "--put-back"];
    cluster.run(&put_back).failure(1, "could not be restored");
    assert!(names(&results).is_empty());
    chown(&results, Some(1000), None).unwrap();
    cluster.run(&put_back).success();
    assert_eq!(names(&results), ["secret"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn private_files_do_not_return_into_a_public_directory_that_was_removed_later() {
    use std::os::unix::fs::DirBuilderExt;

    let (cluster, mount) = with_trash();
    let results = mount.join("results");
    fs::DirBuilder::new().mode(0o700).create(&results).unwrap();
    fs::write(results.join("secret"), "mine").unwrap();
    fs::remove_dir_all(&results).unwrap();
    fs::create_dir(&results).unwrap();
    fs::remove_dir(&results).unwrap();
    put_back(&cluster, "/results").failure(1, "could not be restored");
    assert!(!results.join("secret").exists());
}
