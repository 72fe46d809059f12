//! What becomes of uncommitted data when its file is found changed, or gone.

use bytes::Bytes;
use heliofs_proto::ids::Ino;

use crate::errno::Errno;
use crate::file::inode::{FileState, Inode};
use crate::recovery::cause::{Cause, Overtaken};
use crate::recovery::ledger::{Flag, Loss};
use crate::write::Data;

pub use crate::file::base::Base;

/// Why a commit has no success.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refused {
    /// The segment ids were closed or the segments freed: upload again under new ids.
    Fenced,
    /// The content was changed, and what is left to commit does not depend on it any more.
    Again,
    /// For this reason.
    Failed(Errno),
}

impl Data {
    /// A commit that depends on the file's content was refused, since that is another one. The caller holds `changing`.
    pub(super) async fn overtaken(&self, inode: &Inode) -> Refused {
        let leased = self.cx.session().owes_write_lease(Ino(inode.ino));
        let condition = {
            let mut state = inode.state();
            // Those that a reader still had when the lease was returned: they say nothing of what is uncommitted now.
            self.storage.remove_loose_records(&mut state);
            state.data.condition(leased)
        };
        let Some(base) = condition else {
            // The lease was returned while the commit was under way, with all that was written under it.
            return Refused::Again;
        };
        // Below core level 11 the cluster must be told which content it is.
        if base.data_seq == 0 {
            match self.cx.session().get_attr(Ino(inode.ino)).await {
                Ok((attr, at)) if attr.data_seq <= base.known_seq => {
                    inode.state().data.rebase(Base::of(&attr, at));
                    return Refused::Again;
                }
                Ok(_) => {}
                Err(error) => return self.refused(inode, None, &error),
            }
        }
        self.give_over(inode, Overtaken::Changed);
        Refused::Failed(Errno::STALE)
    }

    /// A lock is about to end. What a program could not store, of whichever file, is not to cover what is written under the next one.
    pub(crate) fn lock_ends(&self) {
        for inode in self.dirty.lock().values() {
            let mut state = inode.state();
            if state.data.health.concerns_programs() {
                state.data.let_others_in();
            }
        }
    }

    /// A file's uncommitted data will not be stored: every sync says so from now on, as long as it is open. The data is saved in
    /// `staging/conflicts`, unless this mount has seen the file go.
    pub(crate) fn give_over(&self, inode: &Inode, why: Overtaken) {
        let mut state = inode.state();
        let cause = match why {
            Overtaken::Changed | Overtaken::ChangedBeforeSync => Some(Cause::Conflict),
            Overtaken::Superseded => Some(Cause::ForcedPromotion),
            Overtaken::Refused(_) => Some(Cause::NoSpace),
            Overtaken::Unlocked => Some(Cause::LockLost),
            Overtaken::Removed => Some(Cause::Removed),
            Overtaken::NotCreated => Some(Cause::CreateRejected),
            Overtaken::Gone => None,
        };
        if let Some(cause) = cause.filter(|_| !state.data.is_empty()) {
            self.loss_log.report_loss(inode, &state, cause);
        }
        let loss = loss_of(&state, why, cause);
        self.cx
            .coherence
            .inodes
            .record_loss(inode.ino, &mut state, loss);
        let records = state.data.take_records();
        let (ino, bytes, staged) = (inode.ino, state.data.pieces().bytes(), records.len());
        if let Some(why) = cause.map(Cause::explanation) {
            if let Some(staging) = &self.storage.staging {
                for record in records {
                    staging.dismiss(&record, Some(format!("inode {ino}: {why}")));
                }
            }
            // A record that is being written now was for what isn't the content any more.
            state.content = None;
            // The kernel's pages have what is given up.
            self.cx.coherence.tell_pages(ino);
        } else {
            // Its path is gone, too.
            tracing::info!(
                ino,
                bytes,
                staged,
                "another client removed a file, so the data that was not stored yet is discarded"
            );
            if let Some(staging) = &self.storage.staging {
                staging.remove(&Vec::from(records));
            }
        }
        state.data.give_up();
    }

    /// The cluster has rejected the deferred create of `name` in `parent`.
    pub(crate) fn create_rejected(&self, ino: u64, parent: u64, name: &[u8]) {
        if let Some(inode) = self.cx.coherence.inodes.get(ino) {
            *inode.created_as.lock() = Some((parent, Bytes::copy_from_slice(name)));
            self.give_over(&inode, Overtaken::NotCreated);
            self.settle(&inode);
        }
    }
}

/// The ledger's entry for the uncommitted data in `state`.
fn loss_of(state: &FileState, why: Overtaken, cause: Option<Cause>) -> Loss {
    let errno = match why {
        Overtaken::Refused(errno) => errno,
        _ => Errno::STALE,
    };
    let Some(cause) = cause else {
        return Loss::new(Cause::Removed, errno, &[Flag::Use]);
    };
    let mut loss = Loss::new(cause, errno, &[Flag::List]);
    // Nothing has acknowledged this data, and another host has replaced it after its writer gave up.
    let is_redone = why == Overtaken::Changed && state.data.is_rejected() && state.handles == 0;
    if (is_redone || matches!(why, Overtaken::Unlocked | Overtaken::ChangedBeforeSync))
        && !state.data.closes().is_held_back()
    {
        // The writer learns of it from every call, but it may have only an unchecked `close` left.
        return loss.with(&[Flag::Publish]);
    }
    let is_staged = state.data.staged().has_records();
    if why == Overtaken::Superseded
        && state.handles > 0
        && !state.data.closes().is_held_back()
        && !is_staged
    {
        // As after a lost lock, programs continue with what the new region has.
        return loss.with(&[Flag::UseUntilReopened, Flag::Publish]);
    }
    if !state.data.is_empty() {
        loss = loss.with(&[Flag::FsyncParent, Flag::Syncfs, Flag::RenameTree]);
        if is_staged {
            loss = loss.with(&[Flag::Unmount]);
        }
    }
    loss.with(&[Flag::Use])
}
