//! Reads and writes of a file that another host appends to at the same time.

use std::fs::{self, File, Permissions};
use std::io::{Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::Signal;
use nix::unistd::{AccessFlags, Pid, access, gettid};

use crate::support::{Cluster, Mount, S3, SetAtEnd, noise, wait_for};

/// No read-ahead reaches from here to the beginning of the file.
const TAIL: u64 = 1 << 30;
const WITHIN: Duration = Duration::from_secs(20);

fn read_at(file: &File, offset: u64, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let found = file.read_at(&mut bytes, offset).unwrap();
    bytes.truncate(found);
    bytes
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn readers_see_no_zeros_while_a_slow_read_keeps_the_old_last_page_in_the_kernel() {
    let (s3, cluster) = (S3::start(), Cluster::with_dirs(1, |_, _| None, &[]));
    cluster.format_s3("vol", &s3, &[]);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    let writer = File::create(there.join("log")).unwrap();
    let append = |offset: u64, bytes: &[u8]| {
        writer.write_all_at(bytes, offset).unwrap();
        writer.sync_all().unwrap();
    };
    append(0, &noise(1 << 20, 1));
    append(TAIL, b"old");
    let reader = File::open(here.join("log")).unwrap();
    assert_eq!(read_at(&reader, TAIL, 100), b"old");

    // The kernel drops pages in order, and waits for the first one until the bucket responds.
    s3.process.freeze();
    posix_fadvise(&reader, 0, 4096, PosixFadviseAdvice::POSIX_FADV_WILLNEED).unwrap();
    append(TAIL + 3, b"new");
    let threads = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let _thaw = scopeguard::guard((), |()| s3.process.signal(Signal::SIGCONT));
        let start = || {
            scope.spawn(|| {
                threads.lock().unwrap().push(gettid());
                let (mut seen, began) = (Vec::new(), Instant::now());
                while seen.is_empty() && began.elapsed() < 3 * WITHIN {
                    seen = read_at(&reader, TAIL + 3, 3);
                }
                assert_eq!(seen, b"new");
            })
        };
        // The first reader learns of the append, and the second one must not find its old page.
        for index in 0..2 {
            let thread = start();
            let mut in_a_row = 0;
            wait_for("the reader to wait or end", WITHIN, || {
                let waits = threads.lock().unwrap().get(index).is_some_and(sleeps);
                in_a_row = if waits { in_a_row + 1 } else { 0 };
                (in_a_row == 5 || thread.is_finished()).then_some(())
            });
            assert!(
                !thread.is_finished(),
                "the reader did not wait for the bucket"
            );
        }
    });
    assert_eq!(read_at(&reader, TAIL, 100), b"oldnew");
}

fn sleeps(thread: &Pid) -> bool {
    let stat = fs::read_to_string(format!("/proc/self/task/{thread}/stat"));
    stat.is_ok_and(|it| it.contains(") S ") || it.contains(") D "))
}

/// The kernel's `filemap_read` takes a page first and the size afterwards. A reader that is preempted
/// in between can see zeros whatever the mount does, so this runs `read` at real-time priority.
#[allow(unsafe_code, reason = "nix does not wrap sched_setscheduler")]
fn unpreempted<T>(read: impl FnOnce() -> T) -> T {
    let schedule = |policy, sched_priority| {
        let parameters = libc::sched_param { sched_priority };
        // SAFETY: the call only reads `parameters`.
        let result = unsafe { libc::sched_setscheduler(0, policy, &raw const parameters) };
        // A container may forbid it, which only makes the test stricter.
        assert!(result == 0 || nix::errno::Errno::last_raw() == libc::EPERM);
    };
    schedule(libc::SCHED_FIFO, 1);
    let result = read();
    schedule(libc::SCHED_OTHER, 0);
    result
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn locked_appends_from_two_mounts_survive_readers_without_the_lock() {
    const RECORDS: usize = 400;
    const RECORD: [u8; 100] = [b'x'; 100];
    let (s3, cluster) = (S3::start(), Cluster::with_dirs(1, |_, _| None, &[]));
    cluster.format_s3("vol", &s3, &[]);
    let mounts = [cluster.mount("vol"), cluster.mount("vol")];
    fs::write(mounts[0].join("log"), noise(200_000, 1)).unwrap();
    let start = 200_000;
    let is_done = AtomicBool::new(false);
    let open = |mount: &Mount| {
        File::options()
            .read(true)
            .write(true)
            .open(mount.join("log"))
    };
    std::thread::scope(|scope| {
        let _stop = SetAtEnd(&is_done);
        for (index, mount) in mounts.iter().cycle().take(8).enumerate() {
            let (file, is_done) = (open(mount).unwrap(), &is_done);
            scope.spawn(move || {
                let mut bytes = vec![0; 1 << 20];
                while !is_done.load(Ordering::Relaxed) {
                    match index < 4 {
                        true => drop(file.metadata().unwrap()),
                        false => {
                            let length = unpreempted(|| file.read_at(&mut bytes, 0)).unwrap();
                            let appended = &bytes[start..length];
                            assert!(
                                !appended.contains(&0),
                                "zeros from {:?} to {:?} of {}",
                                appended.iter().position(|it| *it == 0),
                                appended.iter().rposition(|it| *it == 0),
                                appended.len()
                            );
                        }
                    }
                    std::thread::sleep(Duration::from_micros(200));
                }
            });
        }
        let writers = mounts.each_ref().map(|mount| {
            let mut file = open(mount).unwrap();
            scope.spawn(move || {
                for _ in 0..RECORDS {
                    file.lock().unwrap();
                    file.seek(SeekFrom::End(0)).unwrap();
                    file.write_all(&RECORD).unwrap();
                    file.unlock().unwrap();
                }
            })
        });
        writers.into_iter().for_each(|it| it.join().unwrap());
    });
    let stored = fs::read(cluster.mount("vol").join("log")).unwrap();
    let intact = stored[start..].chunks(100).filter(|it| *it == RECORD);
    assert_eq!(intact.count(), 2 * RECORDS);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_new_mode_takes_effect_although_the_open_file_has_grown() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::write(there.join("log"), "old").unwrap();
    let reader = File::open(here.join("log")).unwrap();
    let writer = File::options()
        .append(true)
        .open(there.join("log"))
        .unwrap();
    for mode in [0o755, 0o644, 0o755] {
        assert!(!read_at(&reader, 0, 100).is_empty());
        writer
            .set_permissions(Permissions::from_mode(mode))
            .unwrap();
        (&writer).write_all(b"new").unwrap();
        writer.sync_all().unwrap();
        reader.lock_shared().unwrap();
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        assert_eq!(access(&*path, AccessFlags::X_OK).is_ok(), mode == 0o755);
        reader.unlock().unwrap();
    }
}
