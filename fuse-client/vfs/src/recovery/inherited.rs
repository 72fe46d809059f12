//! Turns the write buffer of a crashed worker into dirty data of this one.
//!
//! What that worker's last commits have stored is gone by then, unless their outcome has been lost
//! with the session. The data then commits only to a file that no other client has changed.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::IN_FLIGHT_MAX;
use meta_client::{ClientError, Session};

use super::resume::{Recovery, Reopened, reopen};
use crate::cache::coherence::Coherence;
use crate::file::base::Base;
use crate::file::buffer::fence::Fence;
use crate::file::buffer::pieces::Pieces;
use crate::file::buffer::shared::SharedBuffer;
use crate::file::buffer::shared::facts::Facts;
use crate::file::buffer::tail::End;
use crate::file::inode::Inode;
use crate::file::unflushed::Reopening;
use crate::recovery::cause::Overtaken;
use crate::recovery::ledger::{Flag, Loss};
use crate::write::Data;

/// Free pages stay in memory for this long, which spans several rounds of the flusher.
const IDLE_AFTER: Duration = Duration::from_secs(5);

impl Coherence {
    /// The files whose data is yet to be taken over.
    pub(crate) fn inherited_files(&self) -> Vec<u64> {
        let buffer = self.inodes.shared.get();
        buffer.map_or_else(Vec::new, |it| it.inherited.lock().keys().copied().collect())
    }

    /// The crashed worker's `session` goes on, so it has followed any promotion with its data.
    pub(crate) fn continue_inherited(&self, session: &Session) {
        let Some(buffer) = self.inodes.shared.get() else {
            return;
        };
        let (id, epoch) = (session.welcome().session, session.seen().epoch.0.into());
        for pieces in buffer.inherited.lock().values_mut() {
            if pieces.facts().is_some_and(|it| it.stamp.session == id) {
                pieces.amend(|facts| facts.stamp.epoch = epoch);
            }
        }
    }

    /// Notes which data must not commit, because the next worker will not know of these locks.
    pub(crate) fn fence_inherited(&self, fence: &Fence) {
        let Some(buffer) = self.inodes.shared.get() else {
            return;
        };
        for (&ino, pieces) in buffer.inherited.lock().iter_mut() {
            let is_stopped = |facts: Facts| fence.check(ino, facts.progress()).is_err();
            if pieces.facts().is_some_and(is_stopped) {
                pieces.amend(|facts| facts.is_fenced = true);
            }
        }
    }
}

/// Returns the buffer's idle memory to the system. It never ends, and tries again after an error.
pub(crate) async fn run_release(buffer: Arc<SharedBuffer>) {
    loop {
        tokio::time::sleep(IDLE_AFTER).await;
        let buffer = buffer.clone();
        let released = tokio::task::spawn_blocking(move || buffer.release_idle()).await;
        if let Err(error) = released.map_err(io::Error::from).flatten() {
            tracing::warn!(%error, "cannot release idle shared memory");
        }
    }
}

impl Data {
    /// A batch has applied a commit that the crashed worker had queued. A second commit would
    /// conflict with what other clients have done to the file since.
    pub(crate) fn inherited_commit_applied(&self, ino: u64) {
        if let Some(buffer) = self.cx.coherence.inodes.shared.get()
            && let Some(pieces) = buffer.inherited.lock().get_mut(&ino)
        {
            pieces.amend(|facts| facts.is_committed |= facts.is_queued);
        }
    }
}

impl Recovery {
    fn buffer(&self) -> Option<&Arc<SharedBuffer>> {
        self.data.cx.coherence.inodes.shared.get()
    }

    /// What the crashed worker knew of a file that is not taken over yet.
    pub(super) fn inherited_facts(&self, ino: u64) -> Option<Facts> {
        self.buffer()?.inherited.lock().get(&ino)?.facts()
    }

    /// Takes over the inherited files that have no staged records.
    pub(super) async fn resume_inherited_files(&self) -> Result<(), ClientError> {
        let inos = self.data.cx.coherence.inherited_files();
        let session = self.data.cx.session();
        // Another mount may be unable to flush one of them. That must not stall this one.
        session.set_reopening(true);
        let resumed = stream::iter(inos).map(|ino| self.resume_inherited_file(ino));
        let outcomes: Vec<_> = resumed.buffer_unordered(IN_FLIGHT_MAX).collect().await;
        session.set_reopening(false);
        outcomes.into_iter().collect()
    }

    async fn resume_inherited_file(&self, ino: u64) -> Result<(), ClientError> {
        let coherence = &self.data.cx.coherence;
        let found = match reopen(&self.data.cx.session(), ino, true).await {
            // One file must not keep the mount from recovering.
            Err(ClientError::Verdict(error)) => {
                tracing::error!(
                    ino,
                    ?error,
                    "cannot reopen a file, so its buffered data is lost"
                );
                coherence.inodes.lose(ino, Loss::of_crashed_data());
                None
            }
            found => found?,
        };
        let inode = coherence.inodes.acquire(ino);
        let _changing = inode.changing.lock().await;
        self.resume_inherited(&inode, &found).await;
        self.release(&inode, &found);
        Ok(())
    }

    /// Puts a file's inherited data, if any, over its staged data. The caller holds `changing`.
    pub(super) async fn resume_inherited(&self, inode: &Arc<Inode>, found: &Reopened) {
        let (data, ino) = (&self.data, inode.ino);
        let inherited = self
            .buffer()
            .and_then(|it| it.inherited.lock().remove(&ino));
        let Some((facts, inherited)) = inherited.and_then(|it| Some((it.facts()?, it))) else {
            return;
        };
        let ledger = &data.cx.coherence.ledger;
        let is_rejected = ledger.has(ino, Flag::Uncreated);
        if facts.is_committed {
            return;
        }
        if found.is_none() && !is_rejected && facts.stamp == data.cx.stamp() {
            // Nobody has seen it without this data, so nothing is lost unless its creation was.
            if ledger.get(ino).is_some() {
                data.cx.coherence.inodes.lose(ino, Loss::of_crashed_data());
            }
            return;
        }
        if !self.put_inherited(inode, (facts, inherited), found) {
            data.settle(inode);
            return;
        }
        let is_lost = inode.lost().is_some();
        let taken = if is_rejected {
            Err(Overtaken::NotCreated)
        } else if is_lost {
            Err(Overtaken::Changed)
        } else if facts.is_fenced && found.is_some() {
            Err(Overtaken::Unlocked)
        } else if found.is_some() && !self.is_conditional(facts) {
            Ok(())
        } else {
            data.take_up_written(inode, facts.stamp.epoch, found)
        };
        if let Err(why) = taken {
            if matches!(why, Overtaken::ChangedBeforeSync | Overtaken::Unlocked) {
                (self.stop_writers)(ino);
            }
            data.give_over(inode, why);
            data.settle(inode);
            return;
        }
        inode.state().data.adopt(data.cx.stamp());
        data.dirty.insert(inode.clone());
        self.protect(inode, found).await;
    }

    /// Whether the data may commit only to a file that no other client has changed. Otherwise the
    /// crashed worker would have written it beside them, and its locks are still in force.
    fn is_conditional(&self, facts: Facts) -> bool {
        let (then, now) = (facts.stamp, self.data.cx.stamp());
        let may_be_delegated = self.data.cx.options.defer_close && !facts.is_shared;
        facts.is_late
            || facts.is_held_back
            || facts.is_staged
            || (then.epoch, then.session) != (now.epoch, now.session)
            || may_be_delegated && then.revoked_to != now.revoked_to
    }

    /// Returns whether the file has anything to commit.
    fn put_inherited(
        &self,
        inode: &Inode,
        (facts, pieces): (Facts, Pieces),
        found: &Reopened,
    ) -> bool {
        let now = found
            .as_ref()
            .and_then(|(opened, at)| Some((opened.attr?, *at)));
        let reopening = Reopening {
            end: now.map(|(attr, _)| End::of(&attr)),
            base: match now {
                Some((attr, at)) if !self.is_conditional(facts) => Base::of(&attr, at),
                _ => base_of(facts, found),
            },
        };
        let mut state = inode.state();
        state.size_hint = reopening.end.map_or(0, |end| end.size);
        state.data.inherit(pieces, &reopening, Instant::now());
        !state.data.is_empty()
    }

    /// Gets the reservation on which the writes relied, and the delegation of a deferred close.
    async fn protect(&self, inode: &Inode, found: &Reopened) {
        let (data, ino) = (&self.data, inode.ino);
        let condition = inode.state().data.condition(false);
        // An open brings no delegation while another host waits for the file.
        if let Some(base) = condition.filter(|_| data.cx.options.defer_close)
            && !data.cx.holds_write_lease(ino)
        {
            let reclaimed = data.cx.session().reclaim(Ino(ino), base.known_seq).await;
            if !matches!(reclaimed, Ok(true)) {
                data.unprotected.notify_one();
                // A reservation could wait for the mount that has the delegation.
                return;
            }
        }
        if let Some((opened, _)) = found {
            data.cx.space.saw(ino, opened.scope);
            inode.state().quota_room = opened.quota_room.unwrap_or(u64::MAX);
        }
        if !data.reservations.reserve(inode).await {
            // If its commit is rejected, the data stays buffered until there is free space.
            tracing::debug!(ino, "recovered data has no reservation");
        }
    }
}

/// What the data was written over.
fn base_of(facts: Facts, found: &Reopened) -> Base {
    match found {
        // Below feature version 11, a deferred create does not record which mount has made it.
        Some((opened, at))
            if facts.data_seq == 0
                && opened.version.is_none_or(|it| it.mount == 0)
                && let Some(attr) = opened.attr.filter(|attr| attr.size == 0) =>
        {
            Base::of(&attr, *at)
        }
        _ => facts.base(),
    }
}
