//! The write locks that were held during a crash which lost data.
//!
//! An unlock promises the next holder the files that were closed under the lock, so each of these
//! holders is told once.

use heliofs_proto::v1;
use parking_lot::Mutex;

use crate::errno::{Errno, FsResult};
use crate::ledger::{Flag, Ledger};

/// See the module. The ledger says which files have such locks, and this says whose they are.
#[derive(Default)]
pub(crate) struct CrashedLocks(Mutex<Vec<v1::Lock>>);

impl CrashedLocks {
    pub(crate) fn restore(&self, locks: &[v1::Lock], ledger: &Ledger) {
        let affected = locks.iter().filter(|it| ledger.has(it.ino, Flag::Unlock));
        self.0.lock().extend(affected);
    }

    pub(crate) fn save(&self) -> Vec<v1::Lock> {
        self.0.lock().clone()
    }

    /// Fails if such a lock of `ino` `ends`, unless the loss was cleared.
    pub(super) fn report(
        &self,
        ino: u64,
        ledger: &Ledger,
        ends: impl Fn(&v1::Lock) -> bool,
    ) -> FsResult<()> {
        let mut locks = self.0.lock();
        let ended = locks.extract_if(.., |it| it.ino == ino && ends(it)).count();
        if ended == 0 || !ledger.has(ino, Flag::Unlock) {
            return Ok(());
        }
        if locks.iter().any(|it| it.ino == ino) {
            return Err(Errno::IO);
        }
        ledger.report(ino, &[Flag::Unlock])
    }
}
