//! Keeps buffered appends at the end of a file that other clients change.
//!
//! A buffer that holds only appends is committed at the end of one version of the content, on the
//! condition that the file still has that version. After a rejection, the buffer moves to the new
//! end and the same uploads are committed again. Appends therefore neither undo a truncation nor
//! overwrite those of another client.
//!
//! Data that is staged, closed early, late or written under a delegation has a condition of its own
//! ([`crate::file::unflushed::Unflushed::condition`]), and does not move.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use meta_client::ClientError;

use crate::context::Context;
use crate::file::buffer::tail::{End, Shift};
use crate::file::inode::{FileState, Inode};

/// How long a flush competes with other clients for the end before it fails. The data stays
/// buffered for the next flush.
const CONTEST_MAX: Duration = Duration::from_secs(10);
/// It also gets so many attempts, because a slow cluster or an election alone must not fail it.
const REJECTIONS_MIN: u32 = 100;

/// The caller holds `changing`, and has checked that the appends may move.
fn move_to_end(cx: &Context, ino: u64, state: &mut FileState) -> Option<Shift> {
    let shift = state.data.move_to(state.known_end())?;
    cx.coherence.tell_pages(ino);
    Some(shift)
}

/// Shows this client's programs its appends at the latest known end, unless a flush is running.
pub(crate) fn follow(cx: &Context, inode: &Inode, state: &mut FileState) {
    if let Some(start) = state.data.pieces().appended_at()
        && start != state.known_end().size
        && state
            .data
            .may_move(cx.session().owes_write_lease(Ino(inode.ino)))
        && let Ok(_changing) = inode.changing.try_lock()
    {
        move_to_end(cx, inode.ino, state);
    }
}

/// Where the next append is buffered: directly after the earlier ones, so that they move together.
pub(crate) fn append_offset(cx: &Context, inode: &Inode, state: &mut FileState) -> u64 {
    follow(cx, inode, state);
    match state.data.pieces().appended_at() {
        Some(_) => state.data.pieces().end(),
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
        state: &mut FileState,
        is_delegated: bool,
    ) -> Option<Shift> {
        self.end = None;
        if !state.data.may_move(is_delegated) {
            return None;
        }
        let shift = move_to_end(cx, ino, state);
        // Even a client that has only overwritten so far may append next, so this is never waived.
        self.end = Some(state.data.pieces().tail.end);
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
        let mut state = inode.state();
        state.saw(&attr, at, false);
        state.data.outrun(End::of(&attr));
        Ok(())
    }
}
