//! Changes that a mount answers ahead of the cluster: seen by everybody who looks, in the order in which they were made, and there
//! after any crash once they were synced.

mod dir_sync;
mod files;
mod late;
mod settings;
mod shared;
mod trees;

use crate::support;

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use support::{Cluster, Mount, wait_for};

fn volume(name: &str, nodes: usize) -> Cluster {
    let cluster = Cluster::with_dirs(nodes, |_, _| None, &[]);
    cluster.format_file(name, &["--trash-days", "0"]);
    cluster
}

/// What a mount knows of directories that it has looked into before is corrected by what is pushed to it, which takes a moment on
/// a busy machine.
fn soon<T>(what: &str, mut look: impl FnMut() -> std::io::Result<T>) -> T {
    wait_for(what, Duration::from_secs(10), || match look() {
        Ok(seen) => Some(seen),
        Err(error) => {
            assert_eq!(error.kind(), ErrorKind::NotFound, "{what}");
            None
        }
    })
}

/// Waits until a mount sees a path that the other one may have made.
fn see(path: &Path) {
    soon("what the other has made", || fs::symlink_metadata(path));
}

/// Commands of this name in the volume's history.
fn commands(cluster: &Cluster, volume: &str, name: &str) -> usize {
    let log = cluster.run(&["changelog", &cluster.url(), volume, "--json"]);
    let quoted = format!("\"{name}\"");
    log.success()
        .out
        .lines()
        .filter(|line| line.contains(&quoted))
        .count()
}

fn sync_directory(path: &Path) {
    File::open(path).unwrap().sync_all().unwrap();
}

fn names(path: &Path) -> Vec<String> {
    let entries = fs::read_dir(path).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

/// What a program sees of a tree, by path.
fn tree(root: &Path) -> BTreeMap<PathBuf, String> {
    fn walk(root: &Path, below: &Path, all: &mut BTreeMap<PathBuf, String>) {
        let directory = root.join(below);
        let mut names = 0;
        for entry in fs::read_dir(&directory).unwrap() {
            let entry = entry.unwrap();
            let path = below.join(entry.file_name());
            let full = root.join(&path);
            let attr = fs::symlink_metadata(&full).unwrap();
            let listed = entry.metadata().unwrap();
            assert_eq!(listed.ino(), attr.ino(), "{path:?}");
            names += entry.file_name().len() as u64;
            let times = (
                attr.mtime(),
                attr.mtime_nsec(),
                attr.ctime(),
                attr.ctime_nsec(),
            );
            let what = if attr.is_dir() {
                walk(root, &path, all);
                format!("directory of {} bytes", attr.size())
            } else if attr.is_symlink() {
                format!("link to {:?}", fs::read_link(&full).unwrap())
            } else {
                format!("file {:?}", String::from_utf8(fs::read(&full).unwrap()))
            };
            let shown = format!(
                "{what} #{} {:o} x{} {}:{} {times:?}",
                attr.ino(),
                attr.mode(),
                attr.nlink(),
                attr.uid(),
                attr.gid()
            );
            all.insert(path, shown);
        }
        assert_eq!(
            fs::symlink_metadata(&directory).unwrap().size(),
            names,
            "{below:?}"
        );
    }
    let mut all = BTreeMap::new();
    walk(root, Path::new(""), &mut all);
    all
}

#[test]
#[ignore = "needs root and FUSE"]
fn bursts_of_changes_are_seen_at_once_by_another_mount() {
    let cluster = volume("bursts", 3);
    let (a, b) = (
        cluster.mount_deferred("bursts"),
        cluster.mount_deferred("bursts"),
    );
    for round in 0..8 {
        // The short version ends once the other mount has looked in each of four ways and there are enough batches.
        if round >= support::short_or_long(4, 8) && commands(&cluster, "bursts", "batch") > 10 {
            break;
        }
        let top = format!("d{round}");
        fs::create_dir(a.join(&top)).unwrap();
        let mut expected = Vec::new();
        for n in 0..120 {
            let path = a.join(&top).join(format!("f{n}"));
            if n % 3 == 0 {
                fs::create_dir(&path).unwrap();
                fs::write(path.join("inner"), format!("{n}")).unwrap();
            } else {
                fs::write(&path, format!("{n}")).unwrap();
            }
            match n % 5 {
                0 => {
                    fs::rename(&path, a.join(&top).join(format!("r{n}"))).unwrap();
                    expected.push(format!("r{n}"));
                }
                1 if n % 3 != 0 => fs::remove_file(&path).unwrap(),
                _ => expected.push(format!("f{n}")),
            }
        }
        expected.sort();
        match round % 4 {
            0 => {
                let last = expected.last().unwrap();
                fs::symlink_metadata(b.join(&top).join(last)).unwrap();
            }
            1 => {
                let gone = fs::symlink_metadata(b.join(&top).join("f1"));
                assert_eq!(gone.unwrap_err().kind(), ErrorKind::NotFound);
            }
            2 => assert_eq!(
                fs::read_to_string(b.join(&top).join("f3/inner")).unwrap(),
                "3"
            ),
            _ => {}
        }
        assert_eq!(names(&b.join(&top)), expected, "round {round}");
        assert_eq!(names(&a.join(&top)), expected, "round {round}");
        assert_eq!(tree(&a.join(&top)), tree(&b.join(&top)), "round {round}");
        // What one mount has looked into, both change by turns.
        fs::write(b.join(&top).join("of b"), "b").unwrap();
        let read = soon("what b has made", || {
            fs::read_to_string(a.join(&top).join("of b"))
        });
        assert_eq!(read, "b");
        fs::remove_file(a.join(&top).join("of b")).unwrap();
        // What the kernel there has looked up is pushed to it.
        wait_for("the removal", Duration::from_millis(500), || {
            (!b.join(&top).join("of b").exists()).then_some(())
        });
    }
    assert!(
        commands(&cluster, "bursts", "batch") > 10,
        "nothing was answered ahead"
    );
    a.unmount();
    b.unmount();
    cluster.assert_replicas_equal("bursts");
}

/// One of the directories that there are.
fn directory(rng: &mut StdRng, model: &BTreeMap<PathBuf, Option<String>>) -> PathBuf {
    let all: Vec<_> = model.iter().filter(|(_, what)| what.is_none()).collect();
    match rng.random_range(0..=all.len()) {
        0 => PathBuf::new(),
        n => all[n - 1].0.clone(),
    }
}

fn anything(rng: &mut StdRng, model: &BTreeMap<PathBuf, Option<String>>) -> Option<PathBuf> {
    let at = rng.random_range(0..model.len().max(1));
    model.keys().nth(at).cloned()
}

/// One change through a mount, and the same of the model: paths with the contents of files, `None` for directories.
fn change(rng: &mut StdRng, root: &Path, model: &mut BTreeMap<PathBuf, Option<String>>, n: usize) {
    let name = format!("n{}", rng.random_range(0..40));
    let path = directory(rng, model).join(name);
    let full = root.join(&path);
    see(full.parent().unwrap());
    let is_empty = |model: &BTreeMap<PathBuf, Option<String>>, path: &Path| {
        !model
            .keys()
            .any(|other| other != path && other.starts_with(path))
    };
    match rng.random_range(0..100) {
        0..25 => match fs::create_dir(&full) {
            Ok(()) => assert!(model.insert(path, None).is_none()),
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::AlreadyExists);
                assert!(model.contains_key(&path), "{path:?}");
            }
        },
        25..55 => {
            let opened = OpenOptions::new().write(true).create_new(true).open(&full);
            match opened {
                Ok(mut file) => {
                    let text = if n.is_multiple_of(3) {
                        String::new()
                    } else {
                        format!("{n}")
                    };
                    file.write_all(text.as_bytes()).unwrap();
                    assert!(model.insert(path, Some(text)).is_none());
                }
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
                    assert!(model.contains_key(&path), "{path:?}");
                }
            }
        }
        55..70 => {
            let Some(path) = anything(rng, model) else {
                return;
            };
            let full = root.join(&path);
            if model[&path].is_some() {
                soon("what the other has made", || fs::remove_file(&full));
                model.remove(&path);
            } else if is_empty(model, &path) {
                fs::remove_dir(full).unwrap();
                model.remove(&path);
            } else {
                let refused = fs::remove_dir(full).unwrap_err();
                assert_eq!(refused.raw_os_error(), Some(libc::ENOTEMPTY), "{path:?}");
            }
        }
        70..90 => {
            let Some(from) = anything(rng, model) else {
                return;
            };
            if path.starts_with(&from) || from.starts_with(&path) {
                return;
            }
            let fits = match (&model[&from], model.get(&path)) {
                (_, None) => true,
                (Some(_), Some(Some(_))) => true,
                (None, Some(None)) => is_empty(model, &path),
                _ => false,
            };
            see(&root.join(&from));
            let renamed = fs::rename(root.join(&from), &full);
            assert_eq!(renamed.is_ok(), fits, "{from:?} to {path:?}: {renamed:?}");
            if fits {
                let moved: Vec<_> = model
                    .keys()
                    .filter(|p| p.starts_with(&from))
                    .cloned()
                    .collect();
                model.remove(&path);
                for old in moved {
                    let what = model.remove(&old).unwrap();
                    let new = match old.strip_prefix(&from).unwrap() {
                        rest if rest.as_os_str().is_empty() => path.clone(),
                        rest => path.join(rest),
                    };
                    model.insert(new, what);
                }
            }
        }
        90..95 => {
            let Some(path) = anything(rng, model) else {
                return;
            };
            see(&root.join(&path));
            let mode = 0o700 | rng.random_range(0..0o100);
            fs::set_permissions(root.join(&path), Permissions::from_mode(mode)).unwrap();
            let now = fs::metadata(root.join(&path)).unwrap();
            assert_eq!(now.mode() & 0o7777, mode, "{n} {root:?} {path:?}");
        }
        _ => {
            let Some(path) = anything(rng, model) else {
                return;
            };
            if let Some(text) = model.get_mut(&path).unwrap() {
                see(&root.join(&path));
                let mut file = OpenOptions::new()
                    .append(true)
                    .open(root.join(&path))
                    .unwrap();
                file.write_all(b"+").unwrap();
                text.push('+');
            }
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn whatever_two_mounts_do_by_turns_both_see_the_same() {
    let cluster = volume("turns", 1);
    let (a, b) = (
        cluster.mount_deferred("turns"),
        cluster.mount_deferred("turns"),
    );
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    for round in 0..12 {
        // How many batches a round makes is a matter of chance, so the short version goes on until there are enough.
        if round >= support::short_or_long(3, 12) && commands(&cluster, "turns", "batch") > 20 {
            break;
        }
        let top = format!("top{round}");
        fs::create_dir(a.join(&top)).unwrap();
        let mut model = BTreeMap::new();
        let mut n = 0;
        for turn in 0..14 {
            // Long bursts of one mount first, so that it holds much.
            let (mount, other) = match turn % 3 {
                2 => (&b, &a),
                _ => (&a, &b),
            };
            for _ in 0..rng.random_range(1..60) {
                n += 1;
                change(&mut rng, &mount.join(&top), &mut model, n);
            }
            match rng.random_range(0..3) {
                // The other one is asked for a few things, or for none.
                0 => {
                    for _ in 0..4 {
                        let Some(path) = anything(&mut rng, &model) else {
                            continue;
                        };
                        let seen = soon("what the other has made", || {
                            fs::symlink_metadata(other.join(&top).join(&path))
                        });
                        assert_eq!(
                            seen.is_dir(),
                            model[&path].is_none(),
                            "seed {seed}: {path:?}"
                        );
                        let absent = other.join(&top).join(path).join("missing");
                        assert!(fs::symlink_metadata(absent).is_err());
                    }
                }
                1 => continue,
                _ => {}
            }
            let (seen, own) = (tree(&other.join(&top)), tree(&mount.join(&top)));
            let paths: Vec<_> = seen.keys().collect();
            assert_eq!(
                paths,
                model.keys().collect::<Vec<_>>(),
                "seed {seed}, turn {turn}"
            );
            for (path, text) in &model {
                if let Some(text) = text {
                    let read = fs::read_to_string(other.join(&top).join(path)).unwrap();
                    assert_eq!(&read, text, "seed {seed}, turn {turn}: {path:?}");
                }
            }
            assert_eq!(seen, own, "seed {seed}, turn {turn}");
        }
    }
    assert!(
        commands(&cluster, "turns", "batch") > 20,
        "nothing was answered ahead"
    );
    a.unmount();
    b.unmount();
}

/// Others move and remove the directories in which somebody creates: what was created is where they were moved to.
#[test]
#[ignore = "needs root and FUSE"]
fn what_others_move_or_remove_loses_nothing() {
    let cluster = volume("moved", 3);
    let (a, b) = (
        cluster.mount_deferred("moved"),
        cluster.mount_deferred("moved"),
    );
    for round in 0..30 {
        let (old, new) = (format!("old{round}"), format!("new{round}"));
        fs::create_dir(a.join(&old)).unwrap();
        let directory = File::open(a.join(&old)).unwrap();
        let stop = AtomicBool::new(false);
        let created = std::thread::scope(|scope| {
            let creator = scope.spawn(|| {
                let mut created = Vec::new();
                for n in 0.. {
                    let name = format!("f{n}");
                    let made = nix::fcntl::openat(
                        &directory,
                        name.as_str(),
                        nix::fcntl::OFlag::O_CREAT
                            | nix::fcntl::OFlag::O_EXCL
                            | nix::fcntl::OFlag::O_WRONLY,
                        nix::sys::stat::Mode::from_bits_truncate(0o644),
                    );
                    match made {
                        Ok(_) => created.push(name),
                        // It was removed before the first.
                        Err(nix::errno::Errno::ENOENT | nix::errno::Errno::ESTALE) => break,
                        Err(error) => panic!("round {round}: {error}"),
                    }
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                }
                created
            });
            std::thread::sleep(Duration::from_micros(round * 200));
            match round % 3 {
                0 => fs::rename(b.join(&old), b.join(&new)).unwrap(),
                1 => match fs::remove_dir(b.join(&old)) {
                    Ok(()) => {}
                    Err(error) => {
                        assert_eq!(error.raw_os_error(), Some(libc::ENOTEMPTY));
                        fs::rename(b.join(&old), b.join(&new)).unwrap();
                    }
                },
                _ => {
                    fs::create_dir(b.join(&new)).unwrap();
                    fs::rename(b.join(&old), b.join(&new)).unwrap();
                }
            }
            stop.store(true, Ordering::Relaxed);
            creator.join().unwrap()
        });
        directory.sync_all().unwrap();
        if b.join(&new).exists() {
            let mut expected = created;
            expected.sort();
            assert_eq!(names(&b.join(&new)), expected, "round {round}");
        } else {
            assert!(
                created.is_empty(),
                "round {round}: what was created is gone"
            );
        }
    }
    a.unmount();
    b.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_killed_leader_loses_and_repeats_nothing() {
    let mut cluster = volume("leader", 3);
    let mount = cluster.mount_deferred("leader");
    fs::create_dir(mount.join("d")).unwrap();
    for round in 0..support::short_or_long(1, 3) {
        let top = mount.join("d").join(format!("{round}"));
        fs::create_dir(&top).unwrap();
        let leader = cluster.leader();
        let mut expected = Vec::new();
        for n in 0..600 {
            let path = top.join(format!("f{n}"));
            fs::write(&path, "").unwrap();
            if n % 4 == 0 {
                fs::rename(&path, top.join(format!("r{n}"))).unwrap();
                expected.push(format!("r{n}"));
            } else {
                expected.push(format!("f{n}"));
            }
            if n == 300 {
                cluster.kill_node(leader);
            }
        }
        sync_directory(&top);
        cluster.start_node(leader);
        expected.sort();
        assert_eq!(names(&top), expected);
        let other = cluster.mount("leader");
        assert_eq!(names(&other.join(format!("d/{round}"))), expected);
        assert_eq!(tree(&top), tree(&other.join(format!("d/{round}"))));
    }
    mount.unmount();
    cluster.assert_replicas_equal("leader");
}

/// Names `f0`, `f1`, … and how many there are, without gaps.
fn prefix(path: &Path) -> usize {
    let found = names(path);
    for n in 0..found.len() {
        assert!(
            found.contains(&format!("f{n}")),
            "{n} of {} is missing",
            found.len()
        );
    }
    found.len()
}

#[test]
#[ignore = "needs root and FUSE"]
fn of_a_killed_mount_a_prefix_is_left_and_everything_that_was_synced() {
    let cluster = volume("killed", 1);
    let other = cluster.mount("killed");
    for round in 0..4 {
        let mut mount = cluster.mount_deferred("killed");
        let top = mount.join(format!("d{round}"));
        fs::create_dir(&top).unwrap();
        let synced = 100 + round * 37;
        for n in 0..synced {
            File::create(top.join(format!("f{n}"))).unwrap();
        }
        if round % 2 == 0 {
            sync_directory(&top);
        } else {
            File::open(top.join("f0")).unwrap().sync_all().unwrap();
        }
        let mut last = synced;
        for n in synced..synced + 200 + round * 31 {
            File::create(top.join(format!("f{n}"))).unwrap();
            last = n + 1;
        }
        mount.process.kill();
        let left = prefix(&other.join(format!("d{round}")));
        assert!(
            (synced..=last).contains(&left),
            "{left} of {last} are left, {synced} were synced"
        );
    }
    other.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn links_attributes_and_directories_that_are_in_use_go_the_usual_way() {
    let cluster = volume("usual", 1);
    let (a, b) = (
        cluster.mount_deferred("usual"),
        cluster.mount_deferred("usual"),
    );
    let top = a.join("d");
    fs::create_dir(&top).unwrap();
    fs::write(top.join("one"), "1").unwrap();
    fs::hard_link(top.join("one"), top.join("two")).unwrap();
    assert_eq!(fs::metadata(top.join("one")).unwrap().nlink(), 2);
    fs::create_dir(top.join("sub")).unwrap();
    fs::write(top.join("sub/x"), "x").unwrap();
    fs::rename(top.join("sub/x"), top.join("x")).unwrap();
    fs::rename(&top, a.join("e")).unwrap();
    let top = a.join("e");
    symlink("target", top.join("link")).unwrap();
    assert_eq!(
        fs::read_link(top.join("link")).unwrap(),
        Path::new("target")
    );
    let held = File::create(top.join("held")).unwrap();
    fs::remove_file(top.join("held")).unwrap();
    (&held).write_all(b"still here").unwrap();
    held.sync_all().unwrap();
    assert_eq!(
        (
            held.metadata().unwrap().nlink(),
            held.metadata().unwrap().len()
        ),
        (0, 10)
    );
    let replaced = File::create(top.join("replaced")).unwrap();
    fs::write(top.join("new"), "new").unwrap();
    fs::rename(top.join("new"), top.join("replaced")).unwrap();
    assert_eq!(replaced.metadata().unwrap().nlink(), 0);
    assert_eq!(fs::read_to_string(top.join("replaced")).unwrap(), "new");
    drop((held, replaced));
    fs::create_dir(top.join("gone")).unwrap();
    let gone = File::open(top.join("gone")).unwrap();
    fs::remove_dir(top.join("gone")).unwrap();
    assert!(File::create(top.join("gone/x")).is_err());
    gone.sync_all().unwrap();
    drop(gone);
    assert_eq!(tree(&top), tree(&b.join("e")));
    assert_eq!(
        names(&b.join("e")),
        ["link", "one", "replaced", "sub", "two", "x"]
    );
    fs::remove_dir_all(b.join("e")).unwrap();
    assert_eq!(names(&a.path), Vec::<String>::new());
    a.unmount();
    b.unmount();
}

/// `tar x` and `cp -a` set owner, mode and times of every file that they have written and not closed: nobody waits for that, and what
/// is stored later leaves the times as they are.
#[test]
#[ignore = "needs root and FUSE"]
fn what_tar_and_cp_do_to_new_files_waits_for_nobody() {
    let cluster = volume("tar", 1);
    let (a, b) = (cluster.mount_deferred("tar"), cluster.mount("tar"));
    let original = support::scratch();
    let old = UNIX_EPOCH + Duration::from_millis(1_234_567_890_123);
    for directory in ["one", "one/two"] {
        let directory = original.path().join(directory);
        fs::create_dir(&directory).unwrap();
        for n in 0..20 {
            let path = directory.join(format!("{n}"));
            fs::write(&path, format!("{n}").repeat(n * 1000)).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o600 + n as u32)).unwrap();
            chown(&path, Some(n as u32), Some(7)).unwrap();
            let modified = if n == 1 { UNIX_EPOCH } else { old };
            File::open(&path).unwrap().set_modified(modified).unwrap();
        }
    }
    let run = |program: &str, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.args(arguments).current_dir(original.path());
        assert!(command.status().unwrap().success(), "{program}");
    };
    let (copied, unpacked) = (a.join("copied"), a.join("unpacked"));
    let archive = original.path().join("archive.tar");
    run(
        "tar",
        &["--format=posix", "-cf", archive.to_str().unwrap(), "one"],
    );
    run("cp", &["-a", "one", copied.to_str().unwrap()]);
    fs::create_dir(&unpacked).unwrap();
    let to = unpacked.to_str().unwrap();
    run("tar", &["xf", archive.to_str().unwrap(), "-C", to]);
    sync_directory(&a.path);
    let log = cluster.run(&["changelog", &cluster.url(), "tar", "--json"]);
    let log = log.success();
    let waited = log.out.lines().filter(|line| {
        let changes_attributes = line.contains("set-attr") || line.contains("-xattr");
        changes_attributes && !line.contains("\"batch\"")
    });
    assert_eq!(waited.count(), 0);
    // Also when all of it is stored.
    a.unmount();
    let what = |root: &Path| {
        let mut all = BTreeMap::new();
        for directory in ["", "two"] {
            for n in 0..20 {
                let path = Path::new(directory).join(format!("{n}"));
                let attr = fs::metadata(root.join(&path)).unwrap();
                let times = (attr.mtime(), attr.mtime_nsec());
                let content = fs::read(root.join(&path)).unwrap();
                all.insert(path, (attr.mode(), attr.uid(), attr.gid(), times, content));
            }
        }
        all
    };
    let expected = what(&original.path().join("one"));
    assert!(what(&b.join("copied")) == expected);
    assert!(what(&b.join("unpacked/one")) == expected);
    b.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn with_dir_sync_every_change_waits_for_the_cluster() {
    let cluster = volume("sync", 1);
    let mount = Mount::deferred(&cluster, "sync", &["-o", "dirsync"]);
    fs::create_dir(mount.join("d")).unwrap();
    for n in 0..20 {
        File::create(mount.join(format!("d/f{n}"))).unwrap();
    }
    assert_eq!(commands(&cluster, "sync", "batch"), 0);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_limit_holds_at_once_in_a_directory_that_was_private() {
    let cluster = volume("limited", 1);
    let mount = cluster.mount_deferred("limited");
    fs::create_dir_all(mount.join("d/first")).unwrap();
    sync_directory(&mount.join("d"));
    let config = ["config", &cluster.url(), "limited", "--inodes", "3"];
    cluster.run(&config).success();
    let error = fs::create_dir(mount.join("d/beyond")).expect_err("the volume is full");
    assert_eq!(error.kind(), ErrorKind::StorageFull);
}

/// Makes and removes names until that is answered ahead.
fn work_until_private(cluster: &Cluster, volume: &str, directory: &Path) {
    let before = commands(cluster, volume, "batch");
    wait_for("a private directory", Duration::from_secs(60), || {
        for _ in 0..50 {
            File::create(directory.join("scratch")).unwrap();
            fs::remove_file(directory.join("scratch")).unwrap();
        }
        sync_directory(directory);
        (commands(cluster, volume, "batch") > before).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_is_private_again_when_others_have_left_and_after_a_change_of_leader() {
    let mut cluster = volume("again", 3);
    let (a, b) = (
        cluster.mount_deferred("again"),
        cluster.mount_deferred("again"),
    );
    let (top, there) = (a.join("d"), b.join("d"));
    // More than one page of a listing.
    fs::create_dir_all(there.join("below")).unwrap();
    for n in 0..2500 {
        File::create(there.join(format!("f{n}"))).unwrap();
    }
    for name in ["linked", "open", "replaced"] {
        fs::write(there.join(name), name).unwrap();
    }
    fs::hard_link(there.join("linked"), b.join("outside")).unwrap();
    let mut open = OpenOptions::new()
        .append(true)
        .open(there.join("open"))
        .unwrap();
    assert_eq!(tree(&top), tree(&there));

    work_until_private(&cluster, "again", &top);
    let waited = || commands(&cluster, "again", "op\":\"unlink");
    let before = waited();
    for n in 0..2400 {
        fs::remove_file(top.join(format!("f{n}"))).unwrap();
    }
    // A busy machine may cost the mount its lease for a while.
    assert!(before > 0 && waited() < before + 1200);
    assert!(File::create_new(top.join("f2499")).is_err());
    fs::write(top.join("new"), "new").unwrap();
    fs::rename(top.join("new"), top.join("replaced")).unwrap();
    fs::rename(top.join("below"), top.join("beside")).unwrap();
    // What others use is not the mount's alone.
    open.write_all(b" and more").unwrap();
    open.sync_all().unwrap();
    assert_eq!(fs::read(top.join("open")).unwrap(), b"open and more");
    for name in ["linked", "open"] {
        fs::remove_file(top.join(name)).unwrap();
    }
    assert_eq!(fs::read(there.join("replaced")).unwrap(), b"new");
    assert_eq!(names(&there).len(), 102);
    assert_eq!(tree(&top), tree(&there));
    assert_eq!(fs::read(b.join("outside")).unwrap(), b"linked");
    drop(open);

    let leader = cluster.leader();
    cluster.kill_node(leader);
    work_until_private(&cluster, "again", &top);
    fs::remove_file(top.join("replaced")).unwrap();
    assert_eq!(names(&there).len(), 101);
    cluster.start_node(leader);
    a.unmount();
    b.unmount();
    cluster.assert_replicas_equal("again");
}

/// A mount opens what only it can know without asking. The cluster learns of it before the file loses its name, and
/// after a while.
#[test]
#[ignore = "needs root and FUSE"]
fn what_is_open_lives_on_whoever_removes_it() {
    let cluster = volume("open", 1);
    let (a, b) = (
        cluster.mount_deferred("open"),
        cluster.mount_deferred("open"),
    );
    let inodes = || cluster.volume("open")["used_inodes"].as_u64().unwrap();
    let opens = || {
        let status = cluster.run(&["status", &cluster.url(), "--json"]).json();
        let sessions = status["mounts"].as_array().unwrap().iter();
        sessions
            .map(|session| session["opens"].as_u64().unwrap())
            .sum::<u64>()
    };
    let before = inodes();
    let top = a.join("d");
    fs::create_dir(&top).unwrap();
    let names = ["removed", "replaced", "removed by b"];
    for name in names.iter().chain(&["other"]) {
        fs::write(top.join(name), name.repeat(10_000)).unwrap();
    }
    sync_directory(&top);
    wait_for("the closes", Duration::from_secs(10), || {
        (opens() == 0).then_some(())
    });

    let files = names.map(|name| File::open(top.join(name)).unwrap());
    fs::remove_file(top.join("removed")).unwrap();
    fs::rename(top.join("other"), top.join("replaced")).unwrap();
    fs::remove_file(b.join("d/removed by b")).unwrap();
    for (mut file, name) in files.into_iter().zip(names) {
        // Not from the kernel's memory.
        let advice = PosixFadviseAdvice::POSIX_FADV_DONTNEED;
        posix_fadvise(&file, 0, 0, advice).unwrap();
        let mut found = String::new();
        file.read_to_string(&mut found).unwrap();
        assert!(found == name.repeat(10_000), "{name}");
        assert_eq!(file.metadata().unwrap().nlink(), 0, "{name}");
    }
    wait_for("the reaping", Duration::from_secs(20), || {
        (inodes() == before + 2).then_some(())
    });

    // What programs do with temporary files, before the cluster has heard of any of it.
    let temporary = |name: &str| {
        let path = top.join(name);
        fs::write(&path, name.repeat(10_000)).unwrap();
        let file = File::open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        file
    };
    let before = inodes();
    let mut held = temporary("held");
    held.sync_all().unwrap();
    drop(temporary("closed"));
    sync_directory(&top);
    wait_for("the reaping of the other", Duration::from_secs(20), || {
        (inodes() == before + 1).then_some(())
    });
    posix_fadvise(&held, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
    let mut found = String::new();
    held.read_to_string(&mut found).unwrap();
    assert!(found == "held".repeat(10_000));
    drop(held);

    let top = a.join("e");
    fs::create_dir(&top).unwrap();
    fs::write(top.join("file"), "x").unwrap();
    wait_for("the close", Duration::from_secs(10), || {
        (opens() == 0).then_some(())
    });
    let file = File::open(top.join("file")).unwrap();
    wait_for("the open", Duration::from_secs(10), || {
        (opens() == 1).then_some(())
    });
    drop(file);
    wait_for("the close", Duration::from_secs(10), || {
        (opens() == 0).then_some(())
    });
    a.unmount();
    b.unmount();
}

/// `rmr` of a tree in which a mount is at work takes along what is below, and nothing else.
#[test]
#[ignore = "needs root and FUSE"]
fn a_tree_that_is_removed_takes_nothing_else_along() {
    let cluster = volume("removed", 1);
    let (a, other) = (cluster.mount_deferred("removed"), cluster.mount("removed"));
    for name in ["goes", "stays"] {
        fs::create_dir(a.join(name)).unwrap();
    }
    let over = AtomicBool::new(false);
    let made = std::thread::scope(|scope| {
        let busy = |name: &'static str| {
            let (root, over) = (a.join(name), &over);
            move || {
                let mut made = Vec::new();
                for n in 0.. {
                    let below = root.join(format!("{n}"));
                    let file = below.join("file");
                    let step = fs::create_dir(&below).and_then(|()| fs::write(&file, "x"));
                    match step {
                        Ok(()) => made.push(file),
                        Err(_) if name == "goes" => break,
                        Err(error) => panic!("{error}"),
                    }
                    if over.load(Ordering::Relaxed) {
                        break;
                    }
                }
                made
            }
        };
        let stays = scope.spawn(busy("stays"));
        let goes = scope.spawn(busy("goes"));
        wait_for("some work", Duration::from_secs(30), || {
            (names(&other.path).len() == 2).then_some(())
        });
        let url = cluster.volume_url("removed");
        cluster.run(&["rmr", &url, "/goes"]).success();
        over.store(true, Ordering::Relaxed);
        goes.join().unwrap();
        stays.join().unwrap()
    });
    sync_directory(&a.join("stays"));
    assert!(made.len() > 1);
    for file in &made {
        assert_eq!(fs::read(file).unwrap(), b"x", "{}", file.display());
    }
    wait_for("the tree to be gone", Duration::from_secs(30), || {
        (names(&other.path) == ["stays"]).then_some(())
    });
}
