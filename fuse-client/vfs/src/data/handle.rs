//! An open file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use blockstore::{ReadAhead, StoreError};
use parking_lot::Mutex;

use crate::errno::Errno;
use crate::inode::Inode;
use crate::log::{Entry, OpenFile, Opener, Record};

/// An open file.
#[derive(Debug)]
pub struct FileHandle {
    /// What is open.
    pub inode: Arc<Inode>,
    /// The read-ahead window of this handle.
    pub read_ahead: Mutex<ReadAhead>,
    /// It was opened for writing.
    pub(crate) is_writable: bool,
    /// It is not known without a kernel, or after a hand-off from an earlier release.
    pub(crate) opener: OnceLock<Opener>,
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
    /// `None` once it is released.
    pub(crate) entry: Mutex<Option<Entry>>,
    /// Why the last read that failed in the segment store did so.
    pub(crate) read_failure: Mutex<Option<StoreError>>,
    /// The numbers by which the last program that unlocked the file knew it.
    pub(crate) descriptors: Mutex<Vec<u32>>,
}

impl FileHandle {
    /// The user who has opened it, if that is known.
    pub(crate) fn user(&self) -> Option<u32> {
        self.opener.get().map(|it| it.uid)
    }

    /// Brings its record in the log up to date.
    pub(crate) fn record(&self) {
        let mut entry = self.entry.lock();
        self.record_in(&mut entry, self.lost_lock().is_some());
    }

    fn record_in(&self, entry: &mut Option<Entry>, is_broken: bool) {
        if let Some(entry) = entry {
            entry.set(Record::Open(OpenFile {
                handle: self.number,
                ino: self.inode.ino,
                is_writable: self.is_writable,
                opener: self.opener.get().copied(),
                syncs_writes: self.syncs_writes.load(Ordering::Relaxed),
                is_broken,
                ..OpenFile::default()
            }));
        }
    }

    /// Sets [`Self::syncs_writes`].
    #[doc(hidden)]
    pub fn note_synchronous_write(&self) {
        if !self.syncs_writes.swap(true, Ordering::Relaxed) {
            self.record();
        }
    }

    pub(crate) fn lose_lock(&self) {
        let mut entry = self.entry.lock();
        // The log comes first, so that a handle which has failed never works again.
        self.record_in(&mut entry, true);
        self.lost_lock.store(true, Ordering::Release);
    }

    /// What every call says since a lock on the file was lost.
    pub(crate) fn lost_lock(&self) -> Option<Errno> {
        let is_lost = self.lost_lock.load(Ordering::Acquire);
        is_lost.then_some(Errno::IO)
    }
}
