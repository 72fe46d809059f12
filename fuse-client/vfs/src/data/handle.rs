//! An open file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use blockstore::{ReadAhead, StoreError};
use parking_lot::Mutex;

use crate::errno::Errno;
use crate::inode::Inode;
use crate::journal::{Kind, Mark};

/// No user has this ID.
pub(crate) const NO_UPDATER: u32 = u32::MAX;

/// An open file.
#[derive(Debug)]
pub struct FileHandle {
    /// What is open.
    pub inode: Arc<Inode>,
    /// The read-ahead window of this handle.
    pub read_ahead: Mutex<ReadAhead>,
    /// It was opened for writing.
    pub(crate) is_writable: bool,
    /// The user who opened it with O_RDWR, or [`NO_UPDATER`]. After a crash, that is not known.
    pub(crate) updater: OnceLock<u32>,
    /// A write through it has asked for O_SYNC or O_DSYNC.
    #[doc(hidden)]
    pub syncs_writes: AtomicBool,
    /// The access time was looked at.
    pub(crate) atime_done: AtomicBool,
    /// A lost session has fenced it, so it is of use for nothing but close.
    /// The same holds after a crash that lost its lock or its data.
    pub(crate) lost_lock: AtomicBool,
    /// The number by which the kernel knows it.
    pub(crate) number: u64,
    pub(crate) mark: Mark,
    /// Why the last read that failed in the segment store did so.
    pub(crate) read_failure: Mutex<Option<StoreError>>,
}

impl FileHandle {
    pub(crate) fn lose_lock(&self) {
        self.mark
            .change(Kind::broken(self.is_writable), self.number);
        self.lost_lock.store(true, Ordering::Release);
    }

    /// What every call says since a lock on the file was lost.
    pub(crate) fn lost_lock(&self) -> Option<Errno> {
        let is_lost = self.lost_lock.load(Ordering::Acquire);
        is_lost.then_some(Errno::IO)
    }
}
