//! Turns the closed data of a crashed worker into dirty data of this one.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::IN_FLIGHT_MAX;
use meta_client::ClientError;

use super::resume::{Recovery, Reopened, reopen};
use crate::base::Base;
use crate::buffer::kept::arena::{Arena, ClosedFile, Facts};
use crate::cause::Overtaken;
use crate::coherence::Coherence;
use crate::inode::Inode;
use crate::ledger::{Flag, Loss};

/// The arena is as large as the write buffer, but each of 8,192 dirty files needs a whole page.
const ARENA_BYTES_MIN: u64 = 32 << 20;

/// Free pages stay in memory for this long, which spans several rounds of the flusher.
const IDLE_AFTER: Duration = Duration::from_secs(5);

impl Coherence {
    /// Starts to keep closed data in shared memory, after [`Self::keep_journal`] and before the file
    /// system starts. Returns the file that has it. `previous` is that file of a crashed worker,
    /// whose data [`crate::Fs::resume`] takes over.
    ///
    /// Errors: no memory or file descriptor is left.
    #[doc(hidden)]
    pub fn keep_closed_data(&self, previous: Option<File>) -> io::Result<File> {
        let bytes = self.budget.bytes_max().max(ARENA_BYTES_MIN);
        self.inodes
            .closed
            .start(bytes, previous.as_ref(), &self.journal())
    }

    /// The files whose closed data is yet to be taken over.
    pub(crate) fn inherited_files(&self) -> Vec<u64> {
        self.inodes
            .closed
            .inherited
            .lock()
            .keys()
            .copied()
            .collect()
    }

    /// Whether the crashed worker has left everything that was written to the file.
    pub(crate) fn is_recoverable(&self, ino: u64) -> bool {
        let inherited = self.inodes.closed.inherited.lock();
        inherited.get(&ino).is_some_and(|it| it.file.is_complete)
    }
}

/// Returns the arena's idle memory to the system. It never ends, and tries again after an error.
pub(crate) async fn run_release(arena: Arc<Arena>) {
    loop {
        tokio::time::sleep(IDLE_AFTER).await;
        let arena = arena.clone();
        let released = tokio::task::spawn_blocking(move || arena.release_idle()).await;
        if let Err(error) = released.map_err(io::Error::from).flatten() {
            tracing::warn!(%error, "cannot release idle shared memory");
        }
    }
}

impl Recovery {
    /// Takes over the inherited files that have no staged records.
    pub(super) async fn resume_closed_files(&self) -> Result<(), ClientError> {
        let inos = self.data.cx.coherence.inherited_files();
        let session = self.data.cx.session();
        // Another mount may be unable to flush one of them. That must not stall this one.
        session.set_reopening(true);
        let resumed = stream::iter(inos).map(|ino| self.resume_closed_file(ino));
        let outcomes: Vec<_> = resumed.buffer_unordered(IN_FLIGHT_MAX).collect().await;
        session.set_reopening(false);
        outcomes.into_iter().collect()
    }

    async fn resume_closed_file(&self, ino: u64) -> Result<(), ClientError> {
        let coherence = &self.data.cx.coherence;
        let found = match reopen(&self.data.cx.session(), ino, true).await {
            // One file must not keep the mount from recovering.
            Err(ClientError::Verdict(error)) => {
                tracing::error!(
                    ino,
                    ?error,
                    "cannot reopen a closed file, so its data is lost"
                );
                coherence.ledger.record(ino, Loss::of_crashed_data());
                None
            }
            found => found?,
        };
        let inode = coherence.inodes.acquire(ino);
        let _changing = inode.changing.lock().await;
        self.resume_closed(&inode, &found).await;
        self.release(&inode, &found);
        Ok(())
    }

    /// Puts a file's closed data, if any, over its staged data. The caller holds `changing`.
    pub(super) async fn resume_closed(&self, inode: &Arc<Inode>, found: &Reopened) {
        let (data, coherence) = (&self.data, &self.data.cx.coherence);
        let Some(inherited) = coherence.inodes.closed.inherited.lock().remove(&inode.ino) else {
            return;
        };
        let facts = inherited.file.facts;
        let is_rejected = coherence.ledger.has(inode.ino, Flag::Uncreated);
        let welcome = data.cx.session().welcome();
        let was_delegated =
            welcome.session == facts.session && welcome.passed_over == facts.revoked_to;
        if found.is_none() && !is_rejected && was_delegated {
            // Nobody has seen it without this data, so nothing is lost unless its creation was.
            if coherence.ledger.get(inode.ino).is_some() {
                coherence.ledger.record(inode.ino, Loss::of_crashed_data());
            }
            return;
        }
        let base = base_of(facts, found);
        let stands = data.judge(base, facts.epoch, found).is_ok();
        let has_data = !inherited.file.parts.is_empty() || !inode.lock().pieces.is_empty();
        if !has_data || stands && was_emptied(facts, found) {
            return;
        }
        self.put_closed(inode, &inherited.file, base);
        let is_lost = inode.lock().lost().is_some();
        let taken = if is_rejected {
            Err(Overtaken::NotCreated)
        } else if is_lost {
            Err(Overtaken::Changed)
        } else {
            data.take_up(inode, facts.epoch, found)
        };
        if let Err(why) = taken {
            data.give_over(inode, why);
            data.settle(inode);
            return;
        }
        {
            let mut state = inode.lock();
            inode.mark_unsynced(&coherence.journal());
            state.pieces.kept = Some(inherited.into_kept());
            inode.promise.lock().is_closed = true;
        }
        data.dirty.insert(inode.clone());
        self.protect(inode, found).await;
    }

    fn put_closed(&self, inode: &Inode, file: &ClosedFile, base: Base) {
        let piece_bytes = self.data.cx.options.segment_bytes as usize;
        let mut state = inode.lock();
        for (offset, bytes) in &file.parts {
            state.pieces.write(*offset, bytes, piece_bytes);
        }
        state.base = base;
        state.mtime = Some(file.facts.mtime).filter(|mtime| *mtime != 0);
        state.writer = file.facts.writer;
        state.dirty_since = Some(Instant::now());
        state.early_closes += 1;
    }

    /// Gets the delegation and the reservation on which the close relied.
    async fn protect(&self, inode: &Inode, found: &Reopened) {
        let (data, ino) = (&self.data, inode.ino);
        // An open brings no delegation while another host waits for the file.
        if !data.cx.holds_write_lease(ino) {
            let known_seq = inode.lock().base.known_seq;
            let reclaimed = data.cx.session().reclaim(Ino(ino), known_seq).await;
            if !matches!(reclaimed, Ok(true)) {
                data.unprotected.notify_one();
                // A reservation could wait for the mount that has the delegation.
                return;
            }
        }
        if let Some((opened, _)) = found {
            data.cx.space.saw(ino, opened.scope);
            inode.lock().quota_room = opened.quota_room.unwrap_or(u64::MAX);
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
            if facts.base.data_seq == 0
                && opened.version.is_none_or(|it| it.mount == 0)
                && let Some(attr) = opened.attr.filter(|attr| attr.size == 0) =>
        {
            Base::of(&attr, *at)
        }
        _ => facts.base,
    }
}

/// Whether a truncation to zero was in flight and has taken effect: no commit leaves a file empty.
/// Without committed content, writing the data again is as if that call had never begun.
fn was_emptied(facts: Facts, found: &Reopened) -> bool {
    let attr = found.as_ref().and_then(|(opened, _)| opened.attr);
    facts.had_content && attr.is_some_and(|it| it.size == 0 && it.data_seq > facts.closed_at)
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::Position;
    use heliofs_proto::v1;

    use super::*;

    #[test]
    fn only_a_truncation_after_the_close_discards_closed_data() {
        let emptied = |had_content, size, data_seq| {
            let facts = Facts {
                had_content,
                closed_at: 10,
                ..Facts::default()
            };
            let attr = Some(v1::Attr {
                size,
                data_seq,
                ..v1::Attr::default()
            });
            let opened = v1::Opened {
                attr,
                ..v1::Opened::default()
            };
            was_emptied(facts, &Some((opened, Position::START)))
        };
        assert!(emptied(true, 0, 11));
        assert!(!emptied(true, 0, 10), "the truncation came first");
        assert!(!emptied(true, 5, 11), "a commit was in flight");
        assert!(!emptied(false, 0, 11), "the create was deferred");
    }
}
