//! Data that does not fit under a limit and that no program was told is safe.
//!
//! The mount keeps it in case space is freed, but nobody has to wait for it.

use crate::file::inode::Inode;
use crate::recovery::cause::Overtaken;
use crate::write::Data;

impl Data {
    /// Drops the rejected data of a file that has moved to the trash, where it would take the
    /// space that the user is trying to free.
    pub(crate) fn trashed(&self, ino: u64) {
        self.cx.coherence.ledger.removed(ino);
        let Some(inode) = self.cx.coherence.inodes.get(ino) else {
            return;
        };
        let mut state = inode.state();
        if !state.is_abandoned() {
            return;
        }
        state.data.discard();
        drop(state);
        self.cx.coherence.tell_pages(ino);
        self.settle(&inode);
    }

    /// Drops the buffer if it has only a write that timed out. Returns whether it has.
    pub(super) fn drop_failed_write(&self, inode: &Inode) -> bool {
        let mut state = inode.state();
        if !state.data.is_tentative() {
            return false;
        }
        state.data.discard();
        drop(state);
        self.cx.coherence.tell_pages(inode.ino);
        true
    }

    /// Gives up abandoned data because the mount ends. Each file is logged.
    pub(crate) fn discard_abandoned(&self) {
        for inode in self.all_dirty() {
            let state = inode.state();
            if let Some(errno) = state.data.health.failure().filter(|_| state.is_abandoned()) {
                drop(state);
                self.give_over(&inode, Overtaken::Refused(errno));
                self.settle(&inode);
            }
        }
    }
}
