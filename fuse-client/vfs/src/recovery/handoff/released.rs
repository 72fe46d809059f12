//! The steps by which the command of 0.3.0 prepares for a crash and recovers from one.
//!
//! It keeps four files. The journal is now the log, and the closed data is the heap. The log also
//! has the session and the operations, so their files are empty.

#![expect(deprecated, reason = "it implements the deprecated steps")]

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use meta_client::Session;
use parking_lot::Mutex;

use super::recovery::replay_of_abandoned;
use super::{Crashed, HandOff, Snapshot};
use crate::cache::coherence::Coherence;

// These steps do not pass their state on, so a process can run only one recovery at a time.
static PREVIOUS_HEAP: Mutex<Option<File>> = Mutex::new(None);
static CRASHED: Mutex<Option<Crashed>> = Mutex::new(None);

fn empty_file() -> io::Result<File> {
    File::open("/dev/null")
}

impl Coherence {
    #[doc(hidden)]
    #[deprecated(note = "use `share_state` or `inherit_state`")]
    pub fn keep_journal(&self) -> io::Result<File> {
        self.keep_log()
    }

    #[doc(hidden)]
    #[deprecated(note = "use `share_state` or `inherit_state`")]
    pub fn keep_closed_data(&self, previous: Option<File>) -> io::Result<File> {
        let Some(previous) = previous else {
            return self.keep_heap();
        };
        *PREVIOUS_HEAP.lock() = Some(previous.try_clone()?);
        Ok(previous)
    }
}

impl HandOff<'_> {
    #[deprecated(note = "use `complete_log`")]
    pub fn record_session(self) -> io::Result<File> {
        self.log_session();
        empty_file()
    }

    #[deprecated(note = "use `complete_log`")]
    pub fn record_operations(self) -> io::Result<File> {
        self.log_operations();
        empty_file()
    }
}

impl Snapshot {
    #[deprecated(note = "use `inodes_at_risk`")]
    pub fn after_crash(journal: &File) -> io::Result<Self> {
        Ok(replay_of_abandoned(journal)?.snapshot)
    }

    /// The result is empty until `continue_session`, `break_writers` or `lose_locks` fills it.
    #[deprecated(note = "use `Coherence::inherit_state`")]
    pub fn for_recovery(
        journal: &File,
        _operations: Option<&File>,
        coherence: &Arc<Coherence>,
        _template: &Session,
    ) -> io::Result<Self> {
        let (log, previous) = (journal.try_clone()?, PREVIOUS_HEAP.lock().take());
        let crashed = match previous {
            Some(previous) => {
                let kept = previous.metadata()?.ino();
                let (crashed, heap) = coherence.inherit_heap(log, previous)?;
                // The caller has already received the file that it will pass to the next worker.
                if heap.metadata()?.ino() != kept {
                    return Err(io::Error::other("the closed data is damaged"));
                }
                crashed
            }
            None => Crashed::without_heap(coherence.clone(), log)?,
        };
        *CRASHED.lock() = Some(crashed);
        Ok(Self::default())
    }

    #[deprecated(note = "use `Crashed::resume`")]
    pub async fn continue_session(
        &mut self,
        template: &Session,
        _records: File,
        generation: u64,
    ) -> io::Result<Option<Session>> {
        let crashed = CRASHED.lock().take();
        let crashed = crashed.ok_or_else(|| io::Error::other("call `for_recovery` first"))?;
        let session;
        (session, *self) = crashed.resume(template, true, generation).await?;
        Ok(session)
    }

    #[deprecated(note = "use `Crashed::resume`")]
    pub fn break_writers(&mut self) {
        if let Some(crashed) = CRASHED.lock().take() {
            *self = crashed.leave_epoch();
        }
    }

    #[deprecated(note = "use `Crashed::resume`")]
    pub fn lose_locks(&mut self, _journal: &File) -> io::Result<()> {
        // The other two steps have already done this.
        self.break_writers();
        Ok(())
    }
}
