//! A completed rename or unlink is seen on other hosts, and valid directories keep their paths.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, chown, fchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use nix::fcntl::{AtFlags, renameat};
use nix::sys::signal::Signal;
use nix::sys::stat::fstatat;
use nix::sys::statvfs::statvfs;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};

use crate::support::user::{User, open_to_all};
use crate::support::{Cluster, Mount, Relay, SetAtEnd, cluster, wait_for};

/// Invalidations reach `far` well after the leader could have replied to `near`.
struct Hosts {
    near: Mount,
    far: Mount,
    link: Relay,
    _cluster: Cluster,
}

fn hosts() -> Hosts {
    hosts_apart(Duration::from_millis(10), &[])
}

fn deferring_hosts() -> Hosts {
    hosts_apart(Duration::from_millis(10), &["--deferred"])
}

/// `delay` applies in each direction.
fn hosts_apart(delay: Duration, flags: &[&str]) -> Hosts {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("paths", &[]);
    let link = Relay::start(&cluster.nodes[0].address(), delay);
    let url = format!("helio://{}/paths", link.address());
    let far = Mount::at(&url, &cluster.token_file, None, flags);
    let near = Mount::of(&cluster, "paths", flags);
    open_to_all(&[&near, &far]);
    Hosts {
        near,
        far,
        link,
        _cluster: cluster,
    }
}

/// Runs `scene` as root and as another user, each time in a new directory as both hosts see it.
/// Programs on the far host keep the kernel's lock of that directory busy.
fn in_busy_directories(scene: impl Fn(&Path, &Path)) {
    in_busy_directories_of(&hosts(), scene);
}

fn in_busy_directories_of(hosts: &Hosts, scene: impl Fn(&Path, &Path)) {
    for (round, user) in [0, 65534, 0, 65534].into_iter().enumerate() {
        let _user = User::with_id(user);
        let [near, far] = [&hosts.near, &hosts.far].map(|it| it.join(round.to_string()));
        fs::create_dir(&near).unwrap();
        while_saving(&far, &far, || scene(&near, &far));
    }
}

/// Runs `work` while two threads write files in `from` and rename them into `to`.
pub(super) fn while_saving(from: &Path, to: &Path, work: impl FnOnce()) {
    let (done, started) = (&AtomicBool::new(false), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _end = SetAtEnd(done);
        for saver in 0..2 {
            scope.spawn(move || {
                let part = from.join(format!("part{saver}"));
                while !done.load(Ordering::Relaxed) {
                    fs::write(&part, "saved").unwrap();
                    fs::rename(&part, to.join(format!("saved{saver}"))).unwrap();
                    started.store(true, Ordering::Relaxed);
                }
            });
        }
        wait_for("a saved file", Duration::from_secs(60), || {
            started.load(Ordering::Relaxed).then_some(())
        });
        work();
    });
}

fn text(path: PathBuf) -> String {
    fs::read_to_string(path).unwrap()
}

/// What `getcwd` would say there. It ends in "(deleted)" if the kernel has dropped the entry.
pub(super) fn path_of(directory: &File) -> PathBuf {
    fs::read_link(format!("/proc/self/fd/{}", directory.as_raw_fd())).unwrap()
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_next_holder_of_a_lock_sees_that_the_lock_file_was_removed() {
    in_busy_directories(|near, far| {
        // The second turn finds the directory contended.
        for _ in 0..2 {
            let first = File::create(near.join("lock")).unwrap();
            first.lock().unwrap();
            let second = File::open(far.join("lock")).unwrap();
            fs::remove_file(near.join("lock")).unwrap();
            drop(first);
            second.lock().unwrap();
            assert!(!fs::exists(far.join("lock")).unwrap());
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_removed_name_can_be_created_exclusively_at_once() {
    in_busy_directories(|near, far| {
        for _ in 0..2 {
            File::create_new(far.join("lock")).unwrap();
            fs::remove_file(near.join("lock")).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_write_does_not_land_in_a_directory_that_was_renamed() {
    in_busy_directories(|near, far| {
        fs::create_dir(near.join("out")).unwrap();
        fs::write(far.join("out/shard"), "old").unwrap();
        fs::rename(near.join("out"), near.join("kept")).unwrap();
        fs::create_dir(near.join("out")).unwrap();
        fs::write(far.join("out/shard"), "new").unwrap();
        assert_eq!(text(near.join("kept/shard")), "old");
        assert_eq!(text(near.join("out/shard")), "new");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_delegated_directory_is_not_reached_through_a_renamed_ancestor() {
    in_busy_directories_of(&deferring_hosts(), |near, far| {
        fs::create_dir(near.join("top")).unwrap();
        fs::create_dir(far.join("top/own")).unwrap();
        fs::write(far.join("top/own/file"), "old").unwrap();
        fs::rename(near.join("top"), near.join("away")).unwrap();
        let errors = [
            fs::read_dir(far.join("top/own")).unwrap_err(),
            File::open(far.join("top/own/file")).unwrap_err(),
            File::create(far.join("top/own/new")).unwrap_err(),
        ];
        assert_eq!(errors.map(|it| it.kind()), [ErrorKind::NotFound; 3]);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_follows_the_symlink_that_replaced_another() {
    in_busy_directories(|near, far| {
        for release in ["1", "2", "3"] {
            fs::create_dir(near.join(release)).unwrap();
            fs::write(near.join(release).join("version"), release).unwrap();
            symlink(release, near.join("next")).unwrap();
            fs::rename(near.join("next"), near.join("current")).unwrap();
            assert_eq!(text(far.join("current/version")), release);
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_rename_does_not_carry_a_replaced_symlink_to_its_new_name() {
    let Hosts { near, far, .. } = &hosts();
    for turn in 0..10 {
        let [near, far] = [near, far].map(|it| it.join(turn.to_string()));
        let target = if turn % 2 == 0 { "y" } else { "below/y" };
        fs::create_dir_all(near.join("below")).unwrap();
        symlink("old", near.join("x")).unwrap();
        symlink("new", near.join("next")).unwrap();
        assert!(!far.join(target).is_symlink() && far.join("x").is_symlink());
        std::thread::scope(|scope| {
            scope.spawn(|| fs::rename(near.join("next"), near.join("x")).unwrap());
            fs::rename(far.join("x"), far.join(target)).unwrap();
        });
        let [seen, actual] = [far, near].map(|it| fs::read_link(it.join(target)).unwrap());
        assert_eq!(seen, actual, "turn {turn}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_directory_keeps_its_path() {
    in_busy_directories(|near, far| {
        for job in 0..8 {
            fs::create_dir(near.join(job.to_string())).unwrap();
        }
        let directory = File::open(far.join("7")).unwrap();
        // Each takes a turn at the directory's lock, as a notification would.
        for turn in 0..8 {
            File::create(far.join(format!("log{turn}"))).unwrap();
            assert_eq!(path_of(&directory), far.join("7"));
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_keeps_its_path_when_the_stream_breaks() {
    let Hosts {
        near, far, link, ..
    } = &hosts();
    fs::create_dir(near.join("work")).unwrap();
    fs::create_dir(near.join("gone")).unwrap();
    let directory = File::open(far.join("work")).unwrap();
    assert!(far.join("gone").is_dir());
    link.cut();
    fs::remove_dir(near.join("gone")).unwrap();
    link.heal();
    assert!(!fs::exists(far.join("gone")).unwrap());
    assert_eq!(path_of(&directory), far.join("work"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_paused_mount_does_not_block_a_removal_and_sees_it_afterwards() {
    let Hosts { near, far, .. } = &hosts();
    fs::create_dir(near.join("old")).unwrap();
    assert!(far.join("old").is_dir());
    far.process.freeze();
    let renamed = fs::rename(near.join("old"), near.join("new"));
    far.process.signal(Signal::SIGCONT);
    renamed.unwrap();
    assert!(!fs::exists(far.join("old")).unwrap());
}

#[test]
#[ignore = "needs root and FUSE"]
fn two_hosts_can_remove_each_others_files_at_the_same_time() {
    let Hosts { near, far, .. } = &hosts();
    for turn in 0..10 {
        let sides = [
            (near, far, format!("n{turn}")),
            (far, near, format!("f{turn}")),
        ];
        for (owner, remover, name) in &sides {
            File::create(owner.join(name)).unwrap();
            assert!(remover.join(name).exists());
        }
        std::thread::scope(|scope| {
            for (owner, remover, name) in &sides {
                let (seen, removed) = (owner.join(name), remover.join(name));
                scope.spawn(move || {
                    fs::remove_file(removed).unwrap();
                    assert!(!fs::exists(seen).unwrap());
                });
            }
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_in_use_is_found_where_it_was_moved_while_other_programs_rename() {
    let Hosts { near, far, .. } = &hosts();
    let _user = User::nobody();
    for directory in ["tmp", "done", "queue", "running"] {
        fs::create_dir(near.join(directory)).unwrap();
    }
    let jobs = [0, 1, 2, 3, 4, 5].map(|job| {
        let (queued, running) = (format!("queue/{job}"), format!("running/{job}"));
        fs::create_dir(near.join(&queued)).unwrap();
        fs::write(near.join(&queued).join("input"), "job").unwrap();
        let in_use = File::open(far.join(&queued)).unwrap();
        fs::rename(near.join(&queued), near.join(&running)).unwrap();
        (in_use, far.join(running))
    });
    while_saving(&far.join("tmp"), &far.join("done"), || {
        for (in_use, path) in &jobs {
            assert_eq!(text(path.join("input")), "job");
            assert_eq!(&path_of(in_use), path);
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_directory_in_use_is_found_where_it_was_moved_during_the_first_rename_of_a_program() {
    const DELAY: Duration = Duration::from_millis(150);
    let Hosts { near, far, .. } = &hosts_apart(DELAY, &[]);
    for directory in ["tmp", "done", "queue", "queue/job", "running"] {
        fs::create_dir(near.join(directory)).unwrap();
    }
    fs::write(near.join("tmp/part"), "").unwrap();
    let [tmp, done, running, in_use] =
        ["tmp", "done", "running", "queue/job"].map(|it| File::open(far.join(it)).unwrap());
    fs::rename(near.join("queue/job"), near.join("running/job")).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // It takes the kernel's rename lock while the other lookup is half-way, and then
            // looks up both of its names.
            std::thread::sleep(DELAY);
            renameat(&tmp, "part", &done, "saved").unwrap();
        });
        fstatat(&running, "job", AtFlags::empty()).unwrap();
    });
    assert_eq!(path_of(&in_use), far.join("running/job"));
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_ordinary_user_can_always_create_a_file_that_others_keep_removing() {
    let Hosts { near, far, .. } = &hosts();
    let _user = User::nobody();
    let (near, done) = (near.join("lock"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _end = SetAtEnd(&done);
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                File::create(&near).unwrap();
                fs::remove_file(&near).unwrap();
            }
        });
        for _ in 0..40 {
            File::create(far.join("lock")).unwrap();
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_loser_of_a_race_to_create_a_private_file_cannot_open_it() {
    let Hosts { near, far, .. } = &hosts();
    let start = &Barrier::new(2);
    for turn in 0..20 {
        let mut errors = std::thread::scope(|scope| {
            // The delay moves the near create across the far host's lookup and create.
            let racers = [(near, 1001, 3 * turn), (far, 1002, 0)].map(|(mount, user, delay)| {
                let path = mount.join(turn.to_string());
                scope.spawn(move || {
                    let _user = User::with_id(user);
                    start.wait();
                    std::thread::sleep(Duration::from_millis(delay));
                    let opened = File::options()
                        .append(true)
                        .create(true)
                        .mode(0o600)
                        .open(path);
                    opened.err().map(|it| it.kind())
                })
            });
            racers.map(|it| it.join().unwrap())
        });
        errors.sort();
        assert_eq!(errors, [None, Some(ErrorKind::PermissionDenied)]);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_directory_can_be_changed_after_its_removal() {
    const XATTRS: &str = "import os, sys; \
d = sys.argv[1]; \
os.setxattr(d, 'user.a', b'1'); \
assert os.listxattr(d) == ['user.a'] and os.getxattr(d, 'user.a') == b'1'; \
os.removexattr(d, 'user.a'); \
assert os.listxattr(d) == []";
    let Hosts { near, far, .. } = &deferring_hosts();
    fs::create_dir(near.join("delegated")).unwrap();
    for (remover, name) in [(near, "delegated/a"), (near, "b"), (far, "c")] {
        fs::create_dir(near.join(name)).unwrap();
        let directory = File::open(near.join(name)).unwrap();
        fs::remove_dir(remover.join(name)).unwrap();
        for turn in 1..4 {
            directory
                .set_permissions(Permissions::from_mode(0o700 + turn))
                .unwrap();
            fchown(&directory, Some(turn), Some(7)).unwrap();
            directory
                .set_modified(UNIX_EPOCH + Duration::from_secs(5))
                .unwrap();
            let path = format!("/proc/{}/fd/{}", std::process::id(), directory.as_raw_fd());
            cluster::run(Command::new("python3").args(["-c", XATTRS, &path])).success();
            let seen = directory.metadata().unwrap();
            assert_eq!(
                (seen.mode() & 0o777, seen.uid(), seen.mtime(), seen.nlink()),
                (0o700 + turn, turn, 5, 0),
                "{name}"
            );
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_removed_directory_keeps_a_change_from_before_it_was_reaped() {
    let Hosts { near, .. } = &hosts();
    let free_inodes = || statvfs(&near.path).unwrap().files_free();
    let at_first = free_inodes();
    let change = |number| {
        let path = near.join(format!("{number}"));
        fs::create_dir(&path).unwrap();
        let directory = File::open(&path).unwrap();
        fs::remove_dir(&path).unwrap();
        fsetxattr(&directory, "user.a", b"1", XattrFlags::CREATE).unwrap();
        fchown(&directory, Some(7), None).unwrap();
        directory
    };
    let directories: Vec<_> = (0..50).map(change).collect();
    wait_for("the reaping", Duration::from_secs(60), || {
        (free_inodes() == at_first).then_some(())
    });
    for directory in &directories {
        let mut value = [0; 8];
        assert_eq!(fgetxattr(directory, "user.a", &mut value[..]), Ok(1));
        assert_eq!(directory.metadata().unwrap().uid(), 7);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn no_host_goes_by_the_old_permissions_once_a_change_has_returned() {
    let Hosts { near, far, .. } = &hosts();
    let (here, there) = (near.join("file"), far.join("file"));
    File::create(&here).unwrap().sync_all().unwrap();
    for turn in 1..=20 {
        assert!(there.is_file());
        fs::set_permissions(&here, Permissions::from_mode(turn)).unwrap();
        assert_eq!(fs::metadata(&there).unwrap().mode() & 0o777, turn);
        chown(&here, Some(turn), None).unwrap();
        assert_eq!(fs::metadata(&there).unwrap().uid(), turn);
    }
}
