//! An open file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use blockstore::{ReadAhead, StoreError};
use parking_lot::Mutex;

use crate::errno::Errno;
use crate::file::buffer::fence::Fence;
use crate::file::direct::DirectWrites;
use crate::file::inode::Inode;
use crate::file::writers::Writers;
use crate::recovery::log::{Entry, OpenFile, Opener, Record};

/// Which thread uses a handle. Its opener counts only until the first write, because a parent may
/// open a file for its child.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum UsedBy {
    /// The handle is inherited from another worker, or its threads are in another PID namespace.
    #[default]
    Unknown,
    Opener(u32),
    Writer(u32),
    /// This one has written last.
    SeveralWriters(u32),
}

impl UsedBy {
    pub(crate) fn opener(thread: u32) -> Self {
        if thread == 0 {
            Self::Unknown
        } else {
            Self::Opener(thread)
        }
    }

    pub(crate) fn thread(self) -> Option<u32> {
        match self {
            Self::Unknown => None,
            Self::Opener(it) | Self::Writer(it) | Self::SeveralWriters(it) => Some(it),
        }
    }

    fn and_writer(self, thread: u32) -> Self {
        match self {
            Self::Unknown => self,
            Self::Opener(_) => Self::Writer(thread),
            Self::Writer(earlier) if earlier == thread => self,
            Self::Writer(_) | Self::SeveralWriters(_) => Self::SeveralWriters(thread),
        }
    }
}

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
    /// The users besides the opener who have written through it.
    pub(crate) other_writers: Mutex<Vec<u32>>,
    pub(crate) used_by: Mutex<UsedBy>,
    pub(crate) writers: Mutex<Writers>,
    pub(crate) direct_writes: Mutex<DirectWrites>,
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
    pub(crate) descriptors: Arc<Mutex<Vec<u32>>>,
}

impl FileHandle {
    /// The user who has opened it, if that is known.
    pub(crate) fn user(&self) -> Option<u32> {
        self.opener.get().map(|it| it.uid)
    }

    /// Whether it fails if these locks are lost.
    pub(crate) fn is_stopped_by(&self, fence: &Fence) -> bool {
        let writers = self.other_writers.lock();
        fence.stops(self.inode.ino, self.is_writable, self.user(), &writers)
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
                other_writers: self.other_writers.lock().clone(),
                syncs_writes: self.syncs_writes.load(Ordering::Relaxed),
                is_broken,
                ..OpenFile::default()
            }));
        }
    }

    /// Comes before a `write` by this thread and user.
    #[doc(hidden)]
    pub fn note_writer(&self, thread: u32, uid: u32) {
        {
            let mut used_by = self.used_by.lock();
            *used_by = used_by.and_writer(thread);
        }
        self.writers.lock().note(thread);
        let mut others = self.other_writers.lock();
        if self.user() != Some(uid) && !others.contains(&uid) {
            others.push(uid);
            drop(others);
            self.record();
        }
    }

    /// Comes before the reply to a write that bypasses the page cache.
    #[doc(hidden)]
    pub fn note_direct_write(&self, has_failed: bool) {
        *self.direct_writes.lock() = if has_failed {
            DirectWrites::Failed
        } else {
            DirectWrites::Possible
        };
    }

    /// Whether the truncation that `thread` waits for only cleans up after such a write.
    #[doc(hidden)]
    pub fn is_cleanup(&self, thread: u32, is_cut: bool) -> crate::errno::FsResult<bool> {
        let writes = *self.direct_writes.lock();
        if writes == DirectWrites::Failed {
            self.note_direct_write(false);
        }
        writes.explains_truncation(thread, is_cut)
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
