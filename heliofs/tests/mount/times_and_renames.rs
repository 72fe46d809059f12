//! What other file systems on object storage get wrong about times and renames, one test each, on real mounts. (Setuid bits,
//! listings beside renames and deadlocks of locks are in `fs_posix.rs` and `fs_locks.rs`.)

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use support::{Cluster, Mount};

fn one(volume: &str) -> (Mount, Cluster) {
    let cluster = Cluster::start();
    cluster.format_file(volume, &[]);
    (cluster.mount(volume), cluster)
}

#[test]
#[ignore = "needs root and FUSE"]
fn setting_and_removing_an_extended_attribute_changes_ctime() {
    let (mount, _cluster) = one("xattr-ctime");
    let path = mount.join("file");
    fs::write(&path, "x").unwrap();
    let mut before = ctime(&path);
    for arguments in [&["-n", "user.a", "-v", "1"][..], &["-x", "user.a"]] {
        let status = Command::new("setfattr")
            .args(arguments)
            .arg(&path)
            .status()
            .unwrap();
        assert!(status.success(), "{arguments:?}");
        let after = ctime(&path);
        assert!(
            after > before,
            "{arguments:?}: ctime {before:?} → {after:?}"
        );
        before = after;
    }
}

fn ctime(path: &Path) -> (i64, i64) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.ctime(), metadata.ctime_nsec())
}

fn mtime(path: &Path) -> (i64, i64) {
    let metadata = fs::metadata(path).unwrap();
    (metadata.mtime(), metadata.mtime_nsec())
}

#[test]
#[ignore = "needs root and FUSE"]
fn relatime_notes_the_first_read_since_a_change_and_leaves_ctime_alone() {
    let cluster = Cluster::start();
    cluster.format_file("relatime", &[]);
    let mount = Mount::of(&cluster, "relatime", &["--atime", "relatime"]);
    let path = mount.join("file");
    fs::write(&path, "x").unwrap();
    let atime = || {
        let metadata = fs::metadata(&path).unwrap();
        (metadata.atime(), metadata.atime_nsec())
    };
    let (changed, before) = (ctime(&path), atime());
    fs::read(&path).unwrap();
    let noted = atime();
    assert!(noted > before);
    for _ in 0..20 {
        fs::read(&path).unwrap();
    }
    assert_eq!(atime(), noted);
    assert_eq!(ctime(&path), changed);
}

#[test]
#[ignore = "needs root and FUSE"]
fn relatime_notes_who_lists_a_directory_and_who_follows_a_symlink() {
    let cluster = Cluster::start();
    cluster.format_file("relatime-names", &[]);
    let mount = Mount::of(&cluster, "relatime-names", &["--atime", "relatime"]);
    let (directory, link) = (mount.join("directory"), mount.join("link"));
    fs::create_dir(&directory).unwrap();
    symlink("directory", &link).unwrap();
    let list = |path: &Path| assert_eq!(fs::read_dir(path).unwrap().count(), 0);
    let follow = |path: &Path| drop(fs::read_link(path).unwrap());
    for (path, read) in [(&directory, &list as &dyn Fn(&Path)), (&link, &follow)] {
        let atime = || {
            let metadata = fs::symlink_metadata(path).unwrap();
            (metadata.atime(), metadata.atime_nsec())
        };
        let before = atime();
        read(path);
        assert!(atime() > before, "{path:?}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_access_time_of_a_read_precedes_the_next_stat_or_change_of_times() {
    let cluster = Cluster::start();
    cluster.format_file("mail", &[]);
    let mount = Mount::of(&cluster, "mail", &["--atime", "relatime"]);
    let old = UNIX_EPOCH + Duration::from_secs(1000);
    let times = fs::FileTimes::new().set_accessed(old);
    let paths = Vec::from_iter((0..20).map(|number| mount.join(number.to_string())));
    let accessed = |path: &Path| fs::metadata(path).unwrap().accessed().unwrap();
    for path in &paths {
        fs::write(path, "new mail").unwrap();
        File::open(path).unwrap().set_times(times).unwrap();
    }
    let (read, preserved) = paths.split_at(10);
    for path in read {
        fs::read(path).unwrap();
        assert!(accessed(path) > old);
    }
    for path in preserved {
        // This is what `tar --atime-preserve` does.
        let file = File::open(path).unwrap();
        file.read_exact_at(&mut [0], 0).unwrap();
        file.set_times(times).unwrap();
    }
    assert!(preserved.iter().all(|path| accessed(path) == old));
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_first_write_after_a_mount_has_its_own_time() {
    let (mount, cluster) = one("first-write");
    fs::write(mount.join("file"), "before").unwrap();
    mount.unmount();
    // Nothing has told this one the time yet, but for files that were changed before.
    let mount = cluster.mount("first-write");
    let path = mount.join("file");
    let begun = SystemTime::now();
    let file = File::options().append(true).open(&path).unwrap();
    (&file).write_all(b" and after").unwrap();
    for _ in 0..2 {
        assert!(fs::metadata(&path).unwrap().modified().unwrap() >= begun);
        file.sync_all().unwrap();
    }
    drop(file);
    let other = cluster.mount("first-write");
    let there = fs::metadata(other.join("file")).unwrap();
    assert!(there.modified().unwrap() >= begun);
    assert!(there.modified().unwrap() <= SystemTime::now());
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_that_was_renamed_over_can_still_be_used() {
    let (mount, cluster) = one("rename-over");
    let other = cluster.mount("rename-over");
    for renamer in [&mount, &other] {
        fs::write(mount.join("old"), vec![1; 50_000]).unwrap();
        let open = File::options()
            .read(true)
            .write(true)
            .open(mount.join("old"))
            .unwrap();
        fs::write(renamer.join("new"), "new").unwrap();
        fs::rename(renamer.join("new"), renamer.join("old")).unwrap();
        assert_eq!(fs::read(mount.join("old")).unwrap(), b"new");
        support::wait_for("nlink 0", Duration::from_secs(10), || {
            (open.metadata().unwrap().nlink() == 0).then_some(())
        });
        assert_eq!(open.metadata().unwrap().size(), 50_000);
        open.write_all_at(&[2; 10], 49_995).unwrap();
        open.sync_all().unwrap();
        let mut tail = [0; 15];
        open.read_exact_at(&mut tail, 49_990).unwrap();
        assert_eq!(tail, [1, 1, 1, 1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn times_before_1970_are_kept_to_the_nanosecond() {
    let (mount, cluster) = one("old-times");
    let path = mount.join("file");
    let time = UNIX_EPOCH - Duration::new(600_000_000, 123_456_789);
    File::create(&path)
        .unwrap()
        .set_times(fs::FileTimes::new().set_modified(time).set_accessed(time))
        .unwrap();
    for path in [path, cluster.mount("old-times").join("file")] {
        let metadata = fs::metadata(&path).unwrap();
        assert_eq!(metadata.modified().unwrap(), time);
        assert_eq!(metadata.accessed().unwrap(), time);
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_change_of_a_directory_changes_its_mtime() {
    let (mount, _cluster) = one("dir-mtime");
    let dir = mount.join("d");
    fs::create_dir(&dir).unwrap();
    let mut before = mtime(&dir);
    let mut changed = |what: &str| {
        let after = mtime(&dir);
        assert!(after > before, "{what}: mtime {before:?} → {after:?}");
        before = after;
    };
    for turn in 0..20 {
        File::create_new(dir.join("a")).unwrap();
        changed(&format!("create {turn}"));
        fs::rename(dir.join("a"), dir.join("b")).unwrap();
        changed(&format!("rename {turn}"));
        fs::remove_file(dir.join("b")).unwrap();
        changed(&format!("unlink {turn}"));
    }
}

/// What others think of as open: a directory, a fifo, what O_PATH holds.
#[test]
#[ignore = "needs root and FUSE"]
fn what_is_held_lives_on_without_a_name_also_if_it_is_no_file() {
    let (mount, cluster) = one("held");
    let other = cluster.mount("held");
    for (remover, top) in [(&mount, "here"), (&other, "there")] {
        let top = mount.join(top);
        fs::create_dir(&top).unwrap();
        fs::create_dir(top.join("directory")).unwrap();
        fs::write(top.join("file"), "x").unwrap();
        symlink("target", top.join("link")).unwrap();
        nix::unistd::mkfifo(&top.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let hold = |name: &str, flags: i32| {
            let mut options = File::options();
            options.read(true).custom_flags(flags);
            options.open(top.join(name)).unwrap()
        };
        let held = [
            ("directory", hold("directory", libc::O_DIRECTORY)),
            ("file", hold("file", libc::O_PATH)),
            ("link", hold("link", libc::O_PATH | libc::O_NOFOLLOW)),
            ("fifo", hold("fifo", libc::O_NONBLOCK)),
        ];
        let theirs = remover.join(top.file_name().unwrap());
        for (name, held) in &held {
            // The kernel has told who looks at it.
            held.metadata().unwrap();
            match *name {
                "directory" => fs::remove_dir(theirs.join(name)).unwrap(),
                name => fs::remove_file(theirs.join(name)).unwrap(),
            }
        }
        File::open(&top).unwrap().sync_all().unwrap();
        let removed = Instant::now();
        for (name, held) in &held {
            // For a second a path may lead there that another mount has changed.
            support::wait_for(name, Duration::from_secs(10), || {
                let gone = held.metadata().ok()?.nlink() == 0;
                (gone && removed.elapsed() > Duration::from_secs(1)).then_some(())
            });
        }
        // Beyond what the kernel keeps.
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            for (name, held) in &held {
                assert_eq!(held.metadata().expect(name).nlink(), 0, "{name}");
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        let inside = format!("/proc/self/fd/{}", held[0].1.as_raw_fd());
        assert_eq!(fs::read_dir(&inside).unwrap().count(), 0);
        let missing = fs::metadata(format!("{inside}/x")).expect_err("a name in it");
        assert_eq!(missing.kind(), std::io::ErrorKind::NotFound);
        let refused = File::create(format!("{inside}/x")).expect_err("a file in it");
        let refused = refused.raw_os_error();
        assert!(matches!(refused, Some(libc::ENOENT | libc::ESTALE)));
    }
}

/// A write of a page-aligned buffer by io_submit(2), and a read of the same through the cache, while others read all the time.
const DIRECT: &str = r#"
import ctypes, mmap, os, struct, sys, threading, time
libc = ctypes.CDLL(None, use_errno=True)
size = 640 << 10
direct = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_DIRECT)
plain = os.open(sys.argv[1], os.O_RDONLY)
out = mmap.mmap(-1, size)
address = ctypes.addressof(ctypes.c_char.from_buffer(out))
assert os.pwritev(direct, [out], 0) == size
context = ctypes.c_ulong(0)
assert libc.syscall(206, 1, ctypes.byref(context)) == 0
stop = False
def read():
    f = os.open(sys.argv[1], os.O_RDONLY)
    while not stop: os.pread(f, size, 0)
threads = [threading.Thread(target=read) for _ in range(2)]
for thread in threads: thread.start()
try:
    end = time.monotonic() + 5
    rounds = 0
    while time.monotonic() < end:
        rounds += 1
        byte = bytes([1 + rounds % 250])
        out[:] = byte * size
        # data, key, rw_flags, opcode IOCB_CMD_PWRITE, priority, file, buffer, bytes, offset
        one = ctypes.create_string_buffer(struct.pack('QIIHhIQQqQII', 0, 0, 0, 1, 0, direct, address, size, 0, 0, 0, 0))
        list = (ctypes.c_void_p * 1)(ctypes.addressof(one))
        assert libc.syscall(209, context, ctypes.c_long(1), list) == 1, ctypes.get_errno()
        event = ctypes.create_string_buffer(32)
        assert libc.syscall(208, context, ctypes.c_long(1), ctypes.c_long(1), event, None) == 1
        assert struct.unpack('QQqq', event.raw)[2] == size
        assert os.pread(plain, size, 0) == byte * size, f'write {rounds} is not seen'
finally:
    stop = True
    for thread in threads: thread.join()
"#;

#[test]
#[ignore = "needs root and FUSE"]
fn a_read_sees_an_asynchronous_direct_write_that_has_ended() {
    let (mount, _cluster) = one("direct");
    let script = Command::new("python3")
        .args(["-c", DIRECT])
        .arg(mount.join("file"))
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&script.stderr);
    assert!(script.status.success(), "{said}");
}
