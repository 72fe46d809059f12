//! Keeps buffered appends at the end of a file that other clients change.
//!
//! A buffer that holds only appends is committed at the end of one version of the content, on the
//! condition that the file still has that version. After a rejection, the buffer moves to the new
//! end and the same uploads are committed again. Appends therefore neither undo a truncation nor
//! overwrite those of another client.
//!
//! Data that is staged, closed early, late or written under a delegation has a condition of its own
//! ([`InodeState::condition`]), and does not move.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use meta_client::ClientError;

use crate::base::Base;
use crate::buffer::tail::{End, Shift};
use crate::context::Context;
use crate::inode::{Inode, InodeState};

/// How long a flush competes with other clients for the end before it fails. The data stays
/// buffered for the next flush.
const CONTEST_MAX: Duration = Duration::from_secs(10);
/// It also gets so many attempts, because a slow cluster or an election alone must not fail it.
const REJECTIONS_MIN: u32 = 100;

impl InodeState {
    /// Buffers an append at the offset from [`append_offset`].
    pub(crate) fn append(&mut self, cx: &Context, ino: u64, offset: u64, data: &[u8]) -> usize {
        let is_shared = self.pieces.is_empty() && !cx.session().owes_write_lease(Ino(ino));
        let filled = self
            .pieces
            .append(offset, data, cx.options.segment_bytes as usize);
        self.pieces.tail.is_shared |= is_shared;
        self.pieces.tail.end = self.known_end();
        filled
    }

    fn known_end(&self) -> End {
        match &self.content {
            Some(content) if content.data_seq >= self.pieces.tail.end.data_seq => End {
                size: content.size,
                data_seq: content.data_seq,
            },
            _ => self.pieces.tail.end,
        }
    }

    fn may_move(&self, is_delegated: bool) -> bool {
        let is_shared = self.pieces.tail.is_shared && !self.is_late && self.records.is_empty();
        self.pieces.appended_at().is_some()
            && !self.pieces.tail.is_unanswered()
            && !self.is_held_back()
            && (is_shared || self.condition(is_delegated).is_none())
    }

    /// The caller holds `changing`, and has checked [`Self::may_move`].
    fn move_to_end(&mut self, cx: &Context, ino: u64) -> Option<Shift> {
        let end = self.known_end();
        self.pieces.tail.end = end;
        self.pieces.tail.is_shared = true;
        self.base = self.base.max(Base {
            known_seq: end.data_seq,
            data_seq: end.data_seq,
        });
        let shift = self.pieces.move_appends(end.size)?;
        self.batches.shift(shift);
        cx.coherence.tell_pages(ino);
        Some(shift)
    }
}

/// Shows this client's programs its appends at the latest known end, unless a flush is running.
pub(crate) fn follow(cx: &Context, inode: &Inode, state: &mut InodeState) {
    if let Some(start) = state.pieces.appended_at()
        && start != state.known_end().size
        && state.may_move(cx.session().owes_write_lease(Ino(inode.ino)))
        && let Ok(_changing) = inode.changing.try_lock()
    {
        state.move_to_end(cx, inode.ino);
    }
}

/// Where the next append is buffered: directly after the earlier ones, so that they move together.
pub(crate) fn append_offset(cx: &Context, inode: &Inode, state: &mut InodeState) -> u64 {
    follow(cx, inode, state);
    match state.pieces.appended_at() {
        Some(_) => state.pieces.end(),
        None => state.size(),
    }
}

/// The attempts to commit one file's data. The caller holds `changing` throughout.
#[derive(Default)]
pub(super) struct Attempts {
    /// The end that the current attempt depends on.
    end: Option<End>,
    first_rejected: Option<Instant>,
    rejections: u32,
}

impl Attempts {
    /// Begins an attempt. Returns the move that the commit's extents must follow.
    pub(super) fn begin(
        &mut self,
        cx: &Context,
        ino: u64,
        state: &mut InodeState,
        is_delegated: bool,
    ) -> Option<Shift> {
        self.end = None;
        if !state.may_move(is_delegated) {
            return None;
        }
        let shift = state.move_to_end(cx, ino);
        // Even a client that has only overwritten so far may append next, so this is never waived.
        self.end = Some(state.pieces.tail.end);
        shift
    }

    /// The version that the file must have for the current attempt.
    pub(super) fn condition(&self) -> Option<u64> {
        self.end.map(|end| end.data_seq)
    }

    /// Asks where the file ends, after a commit has failed its [`Self::condition`].
    pub(super) async fn rejected(
        &mut self,
        cx: &Context,
        inode: &Inode,
    ) -> Result<(), ClientError> {
        let waited = self
            .first_rejected
            .get_or_insert_with(Instant::now)
            .elapsed();
        self.rejections += 1;
        if waited > CONTEST_MAX && self.rejections >= REJECTIONS_MIN {
            let detail =
                "other clients keep changing the file first; lock the whole file".to_owned();
            return Err(ClientError::Unavailable { waited, detail });
        }
        // Plain attributes may include another client's uncommitted size.
        let (page, at) = cx.session().get_extents(Ino(inode.ino), 0, 1, 1).await?;
        let lacking = || ClientError::Invalid("a page of extents lacks the attributes".to_owned());
        let attr = page.attr.ok_or_else(lacking)?;
        let mut state = inode.lock();
        state.saw(&attr, at, false);
        state.pieces.tail.end = End::of(&attr);
        state.pieces.tail.is_contended = true;
        Ok(())
    }
}
