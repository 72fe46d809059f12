//! Two mounts of one volume: what one does, the other sees.

use crate::support;

use std::fs::{self, File};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use support::user::{User, open_to_all};
use support::{Cluster, Mount, SetAtEnd, wait_for};

/// Half of the lease: what is seen within it was pushed, not timed out.
const PUSHED: Duration = Duration::from_millis(500);

/// Two mounts of one volume, and the user who accesses them.
struct Two {
    _user: User,
    a: Mount,
    b: Mount,
    _cluster: Cluster,
}

/// The kernel makes further requests for an ordinary user, and root takes its own path in `create`.
fn as_root_and_as_user(volume: &str) -> impl Iterator<Item = Two> {
    [0, 65534].into_iter().map(|user| two(volume, user, &[]))
}

/// How often a race is repeated: a tenth of `long` in `make test-all`.
fn turns(long: u64) -> u64 {
    support::short_or_long(long / 10, long)
}

fn two(volume: &str, user: u32, flags: &[&str]) -> Two {
    let cluster = Cluster::start();
    cluster.format_file(volume, &[]);
    let [a, b] = [(); 2].map(|()| Mount::of(&cluster, volume, flags));
    open_to_all(&[&a, &b]);
    Two {
        _user: User::with_id(user),
        a,
        b,
        _cluster: cluster,
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_kernel_walks_by_itself_through_a_directory_that_the_other_mount_has_changed() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("walks", &[]);
    let address = format!("127.0.0.1:{}", support::free_ports(1)[0]);
    let a = Mount::of(&cluster, "walks", &["--metrics", &address]);
    let b = cluster.mount("walks");
    fs::create_dir(a.join("d")).unwrap();
    let directory = File::open(a.join("d")).unwrap();
    fs::set_permissions(b.join("d"), fs::Permissions::from_mode(0o711)).unwrap();
    // Its attributes are fetched anew, and its name is not.
    wait_for("the new mode", Duration::from_secs(10), || {
        (directory.metadata().unwrap().mode() & 0o777 == 0o711).then_some(())
    });
    let asked = || support::metric(&address, "heliofs_fuse_cache_hits_total");
    let (before, began) = (asked(), Instant::now());
    // Longer than the kernel keeps a name.
    while began.elapsed() < Duration::from_secs(3) {
        fs::metadata(a.join("d")).unwrap();
    }
    let asked = asked() - before;
    assert!(asked < 500, "the kernel has asked {asked} times");
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_open_sees_the_file_that_took_another_one_s_place() {
    for two in as_root_and_as_user("replaced") {
        let (writer, reader) = (&two.a, &two.b);
        let path = reader.join("file");
        fs::write(writer.join("file"), "").unwrap();
        for turn in 0..turns(300) {
            fs::write(writer.join("new"), turn.to_string()).unwrap();
            // From here on the reader's kernel knows the name and need not ask.
            let before = File::open(&path).unwrap();
            fs::rename(writer.join("new"), writer.join("file")).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), turn.to_string());
            // What has no name any more can be opened by its descriptor all the same.
            let again = File::open(format!("/proc/self/fd/{}", before.as_raw_fd())).unwrap();
            assert_eq!(
                again.metadata().unwrap().ino(),
                before.metadata().unwrap().ino()
            );
        }
        fs::remove_file(writer.join("file")).unwrap();
        assert_eq!(
            File::open(&path).unwrap_err().kind(),
            std::io::ErrorKind::NotFound
        );
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn who_opens_a_name_does_not_reach_the_file_that_lost_it() {
    for two in as_root_and_as_user("rotated") {
        let (writer, reader) = (&two.a, &two.b);
        let (log, old) = (writer.join("log"), writer.join("log.1"));
        for turn in 0..turns(300) {
            fs::write(&log, turn.to_string()).unwrap();
            // From here on the reader's kernel knows the name and need not ask.
            drop(File::open(reader.join("log")).unwrap());
            fs::rename(&log, &old).unwrap();
            fs::write(&log, "").unwrap();
            fs::write(reader.join("log"), "new").unwrap();
            assert_eq!(fs::read_to_string(&old).unwrap(), turn.to_string());
            assert_eq!(fs::read_to_string(&log).unwrap(), "new");
            // By its new name it is opened at once.
            let found = fs::read_to_string(reader.join("log.1")).unwrap();
            assert_eq!(found, turn.to_string());
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_name_whose_file_is_replaced_all_the_time_can_always_be_opened() {
    for two in as_root_and_as_user("polled") {
        let (writer, reader) = (&two.a, &two.b);
        let status = reader.join("status");
        fs::write(writer.join("status"), "0").unwrap();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let readers = [(); 2].map(|()| {
                scope.spawn(|| {
                    let mut last = 0;
                    while !done.load(Ordering::Relaxed) {
                        let found: u64 = fs::read_to_string(&status).unwrap().parse().unwrap();
                        assert!(found >= last, "{found} after {last}");
                        last = found;
                    }
                })
            });
            {
                let _end = SetAtEnd(&done);
                for turn in 1..support::short_or_long(100, 2000) {
                    fs::write(writer.join("next"), turn.to_string()).unwrap();
                    fs::rename(writer.join("next"), writer.join("status")).unwrap();
                }
            }
            for reader in readers {
                reader.join().unwrap();
            }
        });
    }
}

/// Runs `work` for several files at once: what the server remembers of one must not depend on what it tells of others.
fn for_files_at_once(count: usize, work: impl Fn(usize) + Sync) {
    std::thread::scope(|scope| {
        for file in 0..count {
            let work = &work;
            scope.spawn(move || work(file));
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_name_that_was_missing_is_opened_as_soon_as_the_other_mount_has_closed_it() {
    for two in as_root_and_as_user("missing") {
        for turn in 0..50 {
            let name = format!("{turn}");
            assert!(!two.a.join(&name).exists());
            fs::write(two.b.join(&name), "new").unwrap();
            let found = fs::read_to_string(two.a.join(&name));
            assert_eq!(found.unwrap(), "new", "turn {turn}");
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_name_that_is_removed_and_made_anew_is_there_or_not_but_never_stale() {
    for two in as_root_and_as_user("anew") {
        let (writer, reader) = (two.b.join("pid"), two.a.join("pid"));
        let done = AtomicBool::new(false);
        let opened = std::sync::atomic::AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        match File::open(&reader) {
                            Ok(_) => drop(opened.fetch_add(1, Ordering::Relaxed)),
                            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::NotFound),
                        }
                    }
                });
            }
            let _end = SetAtEnd(&done);
            // On a busy machine the readers may lose many races in a row.
            let (turns, began) = (support::short_or_long(50, 500), Instant::now());
            for turn in 0.. {
                let has_met = opened.load(Ordering::Relaxed) > 0;
                if turn >= turns && (has_met || began.elapsed() > Duration::from_secs(60)) {
                    break;
                }
                File::create_new(&writer).unwrap();
                fs::remove_file(&writer).unwrap();
            }
        });
        assert!(opened.into_inner() > 0, "no open has met the file");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn who_makes_files_where_others_remove_directories_finds_them_there_or_not() {
    for two in as_root_and_as_user("vanishing") {
        let (over, was_there) = (AtomicBool::new(false), &AtomicBool::new(false));
        let told = std::thread::scope(|scope| {
            let end = SetAtEnd(&over);
            let makers: Vec<_> = (0..4)
                .map(|maker| {
                    let (mount, over) = (&two.b, &over);
                    scope.spawn(move || {
                        let mut told = [0; 2];
                        while !over.load(Ordering::Relaxed) {
                            let path = mount.join("d").join(format!("f{maker}"));
                            let made = File::create_new(&path).map(drop);
                            match made.and_then(|()| fs::remove_file(&path)) {
                                Ok(()) => {
                                    told[0] += 1;
                                    was_there.store(true, Ordering::Relaxed);
                                }
                                Err(error) if error.kind() == ErrorKind::NotFound => told[1] += 1,
                                Err(error) => panic!("{error}"),
                            }
                            // The directory is rarely empty while nobody pauses.
                            let pause = support::short_or_long(5 * maker, 0);
                            std::thread::sleep(Duration::from_millis(pause));
                        }
                        told
                    })
                })
                .collect();
            for _ in 0..support::short_or_long(12, 750) {
                fs::create_dir(two.a.join("d")).unwrap();
                // On a busy machine the makers might lose every race: the first directory waits for one of them.
                wait_for("a file", Duration::from_secs(60), || {
                    was_there.load(Ordering::Relaxed).then_some(())
                });
                while let Err(error) = fs::remove_dir(two.a.join("d")) {
                    assert_eq!(error.kind(), ErrorKind::DirectoryNotEmpty);
                }
            }
            drop(end);
            let told = makers.into_iter().map(|maker| maker.join().unwrap());
            told.fold([0; 2], |sum, told| [sum[0] + told[0], sum[1] + told[1]])
        });
        println!("made, not found: {told:?}");
        assert!(told[0] > 0 && told[1] > 0, "{told:?}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_name_that_is_moved_away_and_back_while_it_is_listed_is_listed_once() {
    for user in [0, 65534] {
        let two = two("listed-once", user, &["--deferred"]);
        let (here, there) = (two.a.join("d"), two.b.join("d"));
        fs::create_dir(&here).unwrap();
        // More than one system call returns.
        let all: Vec<String> = (0..3000).map(|number| format!("f{number:04}")).collect();
        for name in &all {
            File::create(here.join(name)).unwrap();
        }
        let mut entries = fs::read_dir(&there).unwrap();
        let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
        let first = name(entries.next().unwrap().unwrap());
        fs::rename(here.join(&first), two.a.join("away")).unwrap();
        fs::rename(two.a.join("away"), here.join(&first)).unwrap();
        let mut listed: Vec<String> = entries.map(|entry| name(entry.unwrap())).collect();
        listed.push(first);
        listed.sort();
        assert_eq!(listed, all);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_stat_follows_each_change_of_the_other_mount_however_many_files_are_in_use() {
    for two in as_root_and_as_user("followed") {
        for_files_at_once(5, |number| {
            let name = format!("{number}");
            File::create_new(two.a.join(&name)).unwrap();
            for turn in 0..turns(100) {
                let (writer, reader) = match turn % 2 {
                    0 => (two.a.join(&name), two.b.join(&name)),
                    _ => (two.b.join(&name), two.a.join(&name)),
                };
                let file = File::options().write(true).open(&writer).unwrap();
                file.write_all_at(b"8 bytes\n", turn * 8).unwrap();
                drop(file);
                let mode = 0o600 | (turn as u32 % 8);
                fs::set_permissions(&writer, fs::Permissions::from_mode(mode)).unwrap();
                wait_for("what the other mount has changed", PUSHED, || {
                    let seen = fs::metadata(&reader).unwrap();
                    (seen.len() == turn * 8 + 8 && seen.mode() & 0o777 == mode).then_some(())
                });
            }
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn who_reads_while_the_other_mount_appends_reads_less_but_never_what_nobody_wrote() {
    for two in as_root_and_as_user("tail") {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for number in 0..3 {
                let (path, done) = (two.b.join(format!("{number}")), &done);
                File::create_new(two.a.join(format!("{number}"))).unwrap();
                scope.spawn(move || {
                    let mut last = 0;
                    while !done.load(Ordering::Relaxed) {
                        let found = fs::read(&path).unwrap();
                        let zero = || found.iter().position(|byte| *byte == 0);
                        assert!(
                            !found.contains(&0),
                            "a zero at {:?} of {} bytes; {last} before",
                            zero(),
                            found.len()
                        );
                        assert!(found.len() >= last, "{} after {last}", found.len());
                        last = found.len();
                    }
                });
            }
            let _end = SetAtEnd(&done);
            for_files_at_once(3, |number| {
                let path = two.a.join(format!("{number}"));
                let mut file = File::options().append(true).open(path).unwrap();
                for turn in 0..150usize {
                    let length = [20, 80, 3000, 5000, 60_000][(turn * 7 + number) % 5];
                    file.write_all(&vec![1 + (turn % 255) as u8; length])
                        .unwrap();
                    if turn % 2 == 0 {
                        file.sync_all().unwrap();
                    }
                }
            });
        });
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_one_mount_changes_is_pushed_to_the_other() {
    for two in as_root_and_as_user("pushed") {
        let (a, b) = (&two.a, &two.b);
        fs::create_dir(a.join("dir")).unwrap();
        // Each step is looked at before, so that the other mount has something cached to be wrong about.
        let sees = |what: &str, look: &dyn Fn() -> bool| {
            wait_for(what, PUSHED, || look().then_some(()));
        };
        sees("the directory", &|| b.join("dir").is_dir());
        assert!(!b.join("dir/new").exists());
        File::create_new(a.join("dir/new")).unwrap();
        sees("a new name", &|| b.join("dir/new").exists());
        assert_eq!(fs::read_dir(b.join("dir")).unwrap().count(), 1);
        fs::set_permissions(a.join("dir/new"), fs::Permissions::from_mode(0o604)).unwrap();
        sees("a chmod", &|| {
            fs::metadata(b.join("dir/new")).unwrap().mode() & 0o777 == 0o604
        });
        fs::rename(a.join("dir/new"), a.join("dir/renamed")).unwrap();
        sees("a rename", &|| {
            !b.join("dir/new").exists() && b.join("dir/renamed").exists()
        });
        let mut file = File::options()
            .append(true)
            .open(a.join("dir/renamed"))
            .unwrap();
        file.write_all(&[1; 5000]).unwrap();
        file.sync_all().unwrap();
        sees("a new size", &|| {
            fs::metadata(b.join("dir/renamed")).unwrap().len() == 5000
        });
        fs::remove_file(a.join("dir/renamed")).unwrap();
        sees("an unlink", &|| !b.join("dir/renamed").exists());
        sees("an empty directory", &|| {
            fs::read_dir(b.join("dir")).unwrap().count() == 0
        });
        fs::remove_dir(b.join("dir")).unwrap();
        sees("a rmdir", &|| !a.join("dir").exists());
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn records_appended_under_a_lock_by_who_keeps_the_file_open_are_all_there() {
    for two in as_root_and_as_user("kept-open") {
        let written = std::sync::atomic::AtomicU64::new(0);
        File::create_new(two.a.join("log")).unwrap();
        std::thread::scope(|scope| {
            for mount in [&two.a, &two.b] {
                let written = &written;
                scope.spawn(move || {
                    let mut file = File::options()
                        .read(true)
                        .write(true)
                        .open(mount.join("log"))
                        .unwrap();
                    for turn in 0..turns(150) {
                        file.lock().unwrap();
                        let end = file.seek(SeekFrom::End(0)).unwrap();
                        let before = written.fetch_add(1, Ordering::SeqCst);
                        assert_eq!(end, before * 8, "a record of the other mount is not seen");
                        file.write_all(format!("{before:07}\n").as_bytes()).unwrap();
                        if turn % 3 == 0 {
                            file.sync_all().unwrap();
                        }
                        file.unlock().unwrap();
                    }
                });
            }
            // What both mounts do with other files meanwhile.
            for_files_at_once(4, |number| {
                let name = format!("{number}");
                File::create_new(two.a.join(&name)).unwrap();
                for turn in 0..turns(150) {
                    let (writer, reader) = match turn % 2 {
                        0 => (&two.a, &two.b),
                        _ => (&two.b, &two.a),
                    };
                    let file = File::options().write(true).open(writer.join(&name));
                    file.unwrap().write_all_at(b"8 bytes\n", turn * 8).unwrap();
                    fs::metadata(reader.join(&name)).unwrap();
                }
            });
        });
        let text = fs::read_to_string(two.b.join("log")).unwrap();
        let expected: String = (0..2 * turns(150))
            .map(|record| format!("{record:07}\n"))
            .collect();
        assert!(text == expected, "records are gone or out of order");
    }
}
