//! Tells the kernel that what it knows of an inode is outdated. fuser's notifier does so, too, but does not say whether the kernel
//! knows the inode at all. For names fuser's is enough: the kernel waits for a name that it is just learning, and forgets it then.

mod store;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::BorrowedFd;

use nix::sys::prctl;

/// Source: `FUSE_NOTIFY_INVAL_INODE` in include/uapi/linux/fuse.h.
const INVAL_INODE: i32 = 2;

/// `fuse_out_header` and `fuse_notify_inval_inode_out`.
const LENGTH: usize = 40;

/// Invalidates directory entries in the kernel's cache. Both calls may block while the kernel has
/// the parent directory locked.
pub trait EntryNotifier: Clone + Send + 'static {
    /// Makes the kernel revalidate `name` in directory `parent` at its next use.
    ///
    /// Errors: the kernel does not support `FUSE_EXPIRE_ONLY`, or the connection has ended.
    fn expire(&self, parent: u64, name: &OsStr) -> io::Result<()>;

    /// Makes the kernel drop `name` in directory `parent`, with any mounts below it.
    ///
    /// Errors: the connection has ended.
    fn invalidate(&self, parent: u64, name: &OsStr) -> io::Result<()>;
}

#[cfg(feature = "fuser")]
impl EntryNotifier for fuser::Notifier {
    fn expire(&self, parent: u64, name: &OsStr) -> io::Result<()> {
        self.expire_entry(fuser::INodeNo(parent), name)
    }

    fn invalidate(&self, parent: u64, name: &OsStr) -> io::Result<()> {
        self.inval_entry(fuser::INodeNo(parent), name)
    }
}

/// The connection's device, to write such notices to.
pub struct Device(File);

impl Device {
    /// Errors: no file descriptor is left.
    pub fn of(device: BorrowedFd<'_>) -> io::Result<Self> {
        Ok(Self(device.try_clone_to_owned()?.into()))
    }

    /// The kernel forgets attributes, and pages from `offset` on unless that is negative.
    ///
    /// Errors: `NotFound` if it does not know the inode.
    pub fn outdate(&self, ino: u64, offset: i64) -> io::Result<()> {
        match u64::try_from(offset) {
            Ok(offset) => self.drop_pages(ino, &(offset..u64::MAX)),
            Err(_) => (&self.0).write_all(&message(ino, offset, 0)),
        }
    }

    /// The kernel forgets attributes, and the pages that overlap `range`.
    pub(crate) fn drop_pages(&self, ino: u64, range: &Range<u64>) -> io::Result<()> {
        // A length of 0 means all pages up to the end.
        let length = i64::try_from(range.end - range.start).unwrap_or(0);
        let message = message(ino, range.start.cast_signed(), length);
        waiting_for_pages(|| (&self.0).write_all(&message))
    }

    /// Raises the kernel's size of a file to at least `size`, without touching its pages. It waits
    /// for a read of the last page.
    ///
    /// Errors: `NotFound` if it does not know the inode.
    pub(crate) fn raise_size(&self, ino: u64, size: u64) -> io::Result<()> {
        match size.checked_sub(1) {
            Some(last) => waiting_for_pages(|| store::nothing_at(&self.0, ino, last)),
            None => Ok(()),
        }
    }
}

/// Sends a notification that may wait for a reply of this mount, in which case not even SIGKILL
/// ends the thread. Keepers of all releases recognize such a thread by its name, and start the next
/// worker although the process cannot exit.
fn waiting_for_pages(send: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let name = prctl::get_name()?;
    prctl::set_name(c"heliofs-tell")?;
    let sent = send();
    prctl::set_name(&name)?;
    sent
}

fn message(ino: u64, offset: i64, length: i64) -> Vec<u8> {
    // No request is answered.
    let request = 0u64;
    [
        &(LENGTH as u32).to_ne_bytes()[..],
        &INVAL_INODE.to_ne_bytes(),
        &request.to_ne_bytes(),
        &ino.to_ne_bytes(),
        &offset.to_ne_bytes(),
        &length.to_ne_bytes(),
    ]
    .concat()
}
