//! The view of an inode's state that earlier releases made public.

#![expect(deprecated, reason = "it implements the deprecated view")]

use std::collections::VecDeque;
use std::mem::swap;
use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use super::{Content, FileState, Guard, Inode, Privileges, Trouble};
use crate::errno::Errno;
use crate::file::base::Base;
use crate::file::buffer::batches::Batches;
use crate::file::buffer::pieces::Pieces;
use crate::file::buffer::shared::facts::Stamp;
use crate::file::unflushed::on_wire;
use crate::recovery::staging::StagedRecord;

/// The mutable part, as earlier releases had it.
#[deprecated(note = "this is internal state; use the operations of `Fs`")]
#[derive(Debug, Default)]
pub struct InodeState {
    /// File handles of this mount.
    pub handles: u32,
    /// Written and not committed.
    pub pieces: Pieces,
    /// What of it is on its way.
    pub batches: Batches,
    /// `None`: must be fetched.
    pub content: Option<Content>,
    /// What uncommitted data builds on: what this mount knew at its first write, and its own changes since.
    pub base: Base,
    /// Others were let in before it was stored: its hold, its lock or its session has ended.
    pub is_late: bool,
    /// Answers about the content that are older than this are stale.
    pub content_floor: Position,
    /// This mount's last change of the content.
    pub changed_at: Position,
    /// The newest size that the server told, for files whose content isn't known; a hint.
    pub size_hint: u64,
    /// When the newest uncommitted write was made, nanoseconds since 1970.
    pub mtime: Option<i64>,
    /// Who made it; `None`: the kernel does not say, or an earlier mount took it.
    pub writer: Option<u32>,
    /// When the oldest uncommitted write was made.
    pub dirty_since: Option<Instant>,
    /// Closes that returned before their data was stored.
    pub early_closes: u64,
    /// How many of them have it stored by now.
    pub stored_closes: u64,
    /// What has become of data that could not be stored.
    pub trouble: Option<Trouble>,
    /// It has no name any more: once nobody here has it open, what is not stored yet can be forgotten.
    pub unlinked: bool,
    /// What a write must clear.
    pub privileges: Privileges,
    /// A commit of uploaded batches is scheduled.
    pub commit_scheduled: bool,
    /// Handles that were closed while data was not safe yet: opens at the server to be taken back after it is.
    pub owed_releases: u32,
    /// The background is at it.
    pub flushing: bool,
    /// Bytes that the file's tightest quota left when the server last told; `u64::MAX`: none limits it.
    pub quota_room: u64,
    /// After a failed flush: when the background tries again, and how long it waits after that.
    pub retry: Option<(Instant, Duration)>,
    /// Records of the staging folder that hold bytes of it, in the order in which they go.
    pub records: VecDeque<Arc<StagedRecord>>,
    /// Bytes were committed that no record has, over bytes of records: those alone would bring back what was before.
    pub committed_beside: bool,
    /// When something was staged last.
    pub staged_at: Option<Instant>,
}

/// See [`Inode::lock`].
#[deprecated(note = "this is internal state; use the operations of `Fs`")]
pub struct StateGuard<'a> {
    guard: Guard<'a>,
    view: InodeState,
}

impl Inode {
    /// Locks the state; its share of the memory is accounted for when the guard goes.
    #[deprecated(note = "this is internal state; use the operations of `Fs`")]
    pub fn lock(&self) -> StateGuard<'_> {
        let (mut guard, mut view) = (self.state(), InodeState::default());
        view.swap_with(&mut guard);
        StateGuard { guard, view }
    }
}

impl Deref for StateGuard<'_> {
    type Target = InodeState;

    fn deref(&self) -> &InodeState {
        &self.view
    }
}

impl DerefMut for StateGuard<'_> {
    fn deref_mut(&mut self) -> &mut InodeState {
        &mut self.view
    }
}

impl Drop for StateGuard<'_> {
    fn drop(&mut self) {
        self.view.swap_with(&mut self.guard);
    }
}

impl InodeState {
    fn swap_with(&mut self, state: &mut FileState) {
        state.data.swap_with(self);
        swap(&mut state.handles, &mut self.handles);
        swap(&mut state.owed_releases, &mut self.owed_releases);
        swap(&mut state.unlinked, &mut self.unlinked);
        swap(&mut state.privileges, &mut self.privileges);
        swap(&mut state.quota_room, &mut self.quota_room);
        swap(&mut state.content, &mut self.content);
        swap(&mut state.content_floor, &mut self.content_floor);
        swap(&mut state.changed_at, &mut self.changed_at);
        swap(&mut state.size_hint, &mut self.size_hint);
        swap(&mut state.flushing, &mut self.flushing);
        swap(&mut state.commit_scheduled, &mut self.commit_scheduled);
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut FileState) -> T) -> T {
        let mut state = FileState::default();
        self.swap_with(&mut state);
        let changed = change(&mut state);
        self.swap_with(&mut state);
        changed
    }

    /// Why the last flush failed, if the next one may succeed.
    pub fn failure(&self) -> Option<Errno> {
        self.trouble?.failure()
    }

    /// Why data is lost, if any is.
    pub fn lost(&self) -> Option<Errno> {
        self.trouble?.lost()
    }

    /// A flush has failed, or (`None`) nothing keeps the next one from succeeding. What is lost stays so.
    pub fn set_failure(&mut self, failure: Option<Errno>) {
        self.change(|state| match failure {
            Some(errno) => state.data.health.fail(errno),
            None => state.data.health.recover(),
        });
    }

    /// The volume, or a quota, has no space for what is uncommitted.
    pub fn is_refused(&self) -> bool {
        self.trouble.is_some_and(Trouble::is_refusal)
    }

    /// The file's size as this mount sees it: what the server has, and what was written over it.
    pub fn size(&self) -> u64 {
        let committed = self.content.as_ref().map_or(self.size_hint, |it| it.size);
        committed.max(self.pieces.end())
    }

    /// The time of what is uncommitted, as commits and staged records say it, or 0 if there is none.
    pub fn mtime_on_wire(&self) -> i64 {
        on_wire(self.mtime)
    }

    /// Takes out records that are not needed any more, oldest first.
    pub fn loose_records(&mut self) -> Vec<Arc<StagedRecord>> {
        self.change(|state| state.data.loose_records())
    }

    /// Shows what is not committed yet in attributes that the server gave.
    pub fn overlay(&self, attr: &mut v1::Attr) {
        super::state::overlay(&self.pieces, self.mtime, attr);
    }

    /// The server told `attr` as of `at`. `own_content`: in the reply to a change of the content by this mount.
    pub fn saw(&mut self, attr: &v1::Attr, at: Position, own_content: bool) {
        self.change(|state| state.saw(attr, at, own_content));
    }

    /// Takes extents that the server gave with `attr` as of `at`; false when they are older than what is known.
    pub fn learn(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        range: Range<u64>,
        extents: &[v1::Extent],
    ) -> bool {
        self.change(|state| state.learn(attr, at, range, extents))
    }

    /// A change by this mount took the content to `attr` at `at`. Returns what identified the content before.
    pub fn moved(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        current: bool,
        edit: impl FnOnce(&mut Content),
    ) -> Option<u64> {
        self.change(|state| state.moved(attr, at, current, edit))
    }

    /// Another mount changed the content at `at`.
    pub fn invalidate_content(&mut self, at: Position) {
        self.change(|state| state.invalidate_content(at));
    }

    /// The first write since all was stored, by a mount that has `seen` this position.
    pub fn begin_writing(&mut self, seen: Position) {
        self.change(|state| state.begin_writing(seen, Stamp::default(), Instant::now()));
    }

    /// What no other mount may have changed for uncommitted data to be committed, if anything.
    pub fn condition(&self, leased: bool) -> Option<Base> {
        let is_deferred = leased || self.is_held_back() || !self.records.is_empty();
        (is_deferred || self.is_late).then_some(self.base)
    }

    /// Whether it was closed with data that is not stored yet.
    pub fn is_held_back(&self) -> bool {
        self.early_closes > self.stored_closes
    }

    /// Others may write from here on, though not everything is stored.
    pub fn let_others_in(&mut self) {
        self.change(|state| state.data.let_others_in());
    }

    /// Everything that the server told may be outdated.
    pub fn forget(&mut self) {
        self.content = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::buffer::budget::Budget;

    #[test]
    fn changes_through_the_view_reach_the_state_and_the_budget() {
        let budget = Arc::new(Budget::new(100));
        let inode = Inode::new(7, budget.clone());
        let mut view = inode.lock();
        assert_eq!(view.quota_room, u64::MAX);
        view.pieces.write(10, b"abc", 100);
        view.let_others_in();
        view.set_failure(Some(Errno::IO));
        assert_eq!((view.size(), view.is_late), (13, true));
        drop(view);
        assert_eq!(
            (budget.used(), inode.lock().failure()),
            (3, Some(Errno::IO))
        );
        let state = inode.state();
        assert!(state.size() == 13 && state.data.condition(false).is_some());
    }
}
