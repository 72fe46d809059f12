//! Tests the kernel behaviour that cache invalidation relies on.

use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{FileAttr, FileType, Generation, INodeNo, ReplyEntry, Request};
use heliofs_vfs::adapter::Device;
use parking_lot::Mutex;

struct Nothing;

impl fuser::Filesystem for Nothing {}

/// Told nothing, a notifier would take it that the kernel has forgotten what it is about to learn.
#[test]
#[ignore = "needs root and FUSE"]
fn the_kernel_says_that_it_does_not_know_an_inode() {
    let place = tempfile::tempdir().unwrap();
    let session = fuser::Session::new(Nothing, place.path(), &fuser::Config::default());
    let session = session.unwrap();
    let device = Device::of(session.as_fd()).unwrap();
    device.outdate(1, 0).unwrap();
    let unknown = device.outdate(7, 0).unwrap_err();
    assert_eq!(unknown.kind(), io::ErrorKind::NotFound);
}

/// Says that it was asked for a name, and answers when it may.
struct Slow {
    asked: Sender<()>,
    answer: Mutex<Receiver<()>>,
}

impl fuser::Filesystem for Slow {
    fn lookup(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        self.asked.send(()).unwrap();
        self.answer.lock().recv().unwrap();
        let file = FileAttr {
            ino: INodeNo(2),
            size: 0,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 512,
            flags: 0,
        };
        reply.entry(&Duration::from_secs(3600), &file, Generation(0));
    }
}

/// Whether a thread waits for a lock of the kernel.
fn waits(thread: &Path) -> bool {
    let stat = std::fs::read_to_string(Path::new("/proc").join(thread).join("stat"));
    stat.is_ok_and(|stat| stat.contains(") D "))
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_kernel_forgets_a_name_that_it_is_learning() {
    let place = tempfile::tempdir().unwrap();
    let (asked, was_asked) = channel();
    let (may_answer, answer) = channel();
    let answer = Mutex::new(answer);
    let slow = Slow { asked, answer };
    let session = fuser::Session::new(slow, place.path(), &fuser::Config::default());
    let session = session.unwrap();
    let notifier = session.notifier();
    let session = session.spawn().unwrap();
    let look = || std::fs::metadata(place.path().join("name")).unwrap();

    std::thread::scope(|scope| {
        let looking = scope.spawn(look);
        was_asked.recv().unwrap();
        let (thread, telling) = channel();
        let told = scope.spawn(move || {
            let this = std::fs::read_link("/proc/thread-self").unwrap();
            thread.send(this).unwrap();
            notifier.inval_entry(INodeNo::ROOT, OsStr::new("name"))
        });
        let thread = telling.recv().unwrap();
        while !told.is_finished() && !waits(&thread) {
            std::thread::yield_now();
        }
        may_answer.send(()).unwrap();
        looking.join().unwrap();
        told.join().unwrap().unwrap();
    });
    may_answer.send(()).unwrap();
    look();
    was_asked.try_recv().expect("the name was asked for again");
    session.umount_and_join().unwrap();
}
