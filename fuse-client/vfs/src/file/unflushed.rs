//! The state machine for the uncommitted data of one file. Pure.
//!
//! | A byte that is | becomes | by |
//! |---|---|---|
//! | new | buffered | [`Unflushed::write`] |
//! | buffered | staged, and stays buffered | a [`Pass`] |
//! | buffered or staged | sealed in a batch, which the caller uploads | [`Unflushed::seal`] |
//! | sealed | buffered again, if the upload is of no use | [`Unflushed::take_back`], [`Unflushed::take_up`] |
//! | uploaded | committed, and leaves | [`Unflushed::committed`] |
//! | anything else | obsolete, and leaves | [`Unflushed::truncate`], [`Unflushed::discard`] |
//! | anything else | lost, and leaves | [`Unflushed::give_up`] |
//!
//! Only these modules change the state. [`crate::write`] does the I/O between the transitions,
//! and the inode's guard copies the result of each one to the log.
//!
//! - `commit`: seals and commits; `appends`: keeps appends at the end; `health`: failures and retries
//! - `attributes`: the mode, owner and times of a new file, which commit with its data
//! - `recovery`: what the next worker learns, and how it continues
//! - `staged` is for `--writeback`, and `deferred` for `--deferred`. The default needs neither.
//! - `released`: lends the state to the deprecated public view

mod appends;
pub(crate) mod attributes;
mod commit;
mod deferred;
mod health;
mod recovery;
mod released;
mod staged;

use std::sync::Weak;
use std::time::Instant;

use heliofs_proto::v1;

pub(crate) use self::commit::Sealed;
use self::deferred::{Deferred, Phase};
use self::health::Health;
pub(crate) use self::recovery::Reopening;
pub(crate) use self::staged::{Pass, Step};
use crate::file::base::Base;
use crate::file::buffer::batches::Batches;
use crate::file::buffer::fence::Progress;
use crate::file::buffer::pieces::Pieces;
use crate::file::buffer::shared::commits::CommitEntry;
use crate::file::buffer::shared::facts::Stamp;
use crate::file::buffer::tail::End;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Unflushed {
    pieces: Pieces,
    batches: Batches,
    /// What the data builds on: what this mount knew at the first write, and its own changes since.
    base: Base,
    stamp: Stamp,
    /// When the oldest write was made.
    since: Option<Instant>,
    /// When the newest one was made, in nanoseconds since 1970.
    mtime: Option<i64>,
    /// Who made it. `None`: the kernel does not say, or an earlier mount took it.
    writer: Option<u32>,
    /// The user who has opened all the descriptors that wrote it, if that is one known user.
    updater: Option<u32>,
    /// The delegation, the lock or the session has ended, so others may have written since.
    is_late: bool,
    last_commit: Weak<CommitEntry>,
    /// No writer has left since the first write, and no write has come from a mapping.
    is_in_progress: bool,
    /// Counts those events, so that a flush can tell whether it has covered all of them.
    departures: u64,
    /// How many of them came before the oldest write that is not committed.
    covered_departures: u64,
    /// When another host's open first waited for the data. A successful flush ends that wait.
    awaited_since: Option<Instant>,
    /// Unanswered requests for a delegation that is to protect the data from its grant on.
    reclaims: u32,
    last_write: LastWrite,
    /// The size in a truncation that has had no reply.
    truncating_to: Option<u64>,
    attributes: Option<v1::BufferedAttributes>,
    /// This mount has created the file, and neither a `close` nor a commit of it has begun.
    is_new: bool,
    pub(crate) health: Health,
    /// `None` with the default options.
    deferred: Option<Box<Deferred>>,
}

/// The moment at which a writer has left.
#[derive(Clone, Copy)]
pub(crate) struct Departure(u64);

/// What holds until the next write.
#[derive(Clone, Copy, Debug, Default)]
struct LastWrite {
    fate: Fate,
    /// A writer has begun to close the file, while the session surely had its locks. It may ignore
    /// the result.
    has_seen_close: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Fate {
    /// The call has succeeded, and its data is to commit.
    #[default]
    Buffered,
    /// The buffer has only that write, which succeeds with its commit.
    Tentative,
    /// A lock that may have protected the data has ended during a crash.
    Fenced,
}

/// One `write`.
#[derive(Clone, Copy, Default)]
pub(crate) struct Write<'a> {
    pub(crate) offset: u64,
    pub(crate) bytes: &'a [u8],
    pub(crate) append: Option<Append>,
    /// In nanoseconds since 1970.
    pub(crate) mtime: i64,
    /// `None` for a mapped page.
    pub(crate) uid: Option<u32>,
    /// Who has opened its descriptor.
    pub(crate) opener: Option<u32>,
    /// It succeeds only with its commit.
    pub(crate) is_tentative: bool,
}

/// The circumstances of a write that belongs at the file's end.
#[derive(Clone, Copy)]
pub(crate) struct Append {
    pub(crate) end: End,
    pub(crate) is_delegated: bool,
}

impl Unflushed {
    /// Whether neither data nor attributes wait for a commit.
    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.attributes.is_none()
    }

    pub(crate) fn pieces(&self) -> &Pieces {
        &self.pieces
    }

    pub(crate) fn base(&self) -> Base {
        self.base
    }

    pub(crate) fn since(&self) -> Option<Instant> {
        self.since
    }

    pub(crate) fn mtime(&self) -> Option<i64> {
        self.mtime
    }

    pub(crate) fn mtime_on_wire(&self) -> i64 {
        on_wire(self.mtime)
    }

    pub(crate) fn writer(&self) -> Option<u32> {
        self.writer
    }

    pub(crate) fn is_late(&self) -> bool {
        self.is_late
    }

    pub(crate) fn is_tentative(&self) -> bool {
        self.last_write.fate == Fate::Tentative
    }

    pub(crate) fn progress(&self) -> Progress {
        let is_closed = self.closes().is_held_back() || self.last_write.has_seen_close;
        Progress::of(
            self.staged().has_records(),
            is_closed,
            self.updater,
            self.writer,
        )
    }

    /// Whether the cluster has no space for the data, none of which a `close` or an `fsync` has
    /// acknowledged.
    pub(crate) fn is_rejected(&self) -> bool {
        self.health.is_refused() && !self.closes().is_acknowledged
    }

    /// What no other mount may have changed for the data to commit. There is no such condition for
    /// ordinary writes, because other mounts may be writing beside them.
    pub(crate) fn condition(&self, is_delegated: bool) -> Option<Base> {
        // The data builds on the grant, whose position is not known yet.
        let is_delegated = is_delegated && self.reclaims == 0;
        let is_deferred =
            is_delegated || self.closes().is_held_back() || self.staged().has_records();
        (is_deferred || self.is_late).then_some(self.base)
    }

    /// Comes before the first write to a clean file.
    pub(crate) fn begin(&mut self, base: Base, stamp: Stamp, now: Instant) {
        (self.base, self.stamp, self.since, self.is_late) = (base, stamp, Some(now), false);
        (self.covered_departures, self.awaited_since) = (self.departures, None);
        self.health.stop_waiting();
        if let Some(Deferred { closes, .. }) = self.deferred.as_deref_mut() {
            (closes.committed, closes.is_acknowledged) = (closes.returned, false);
        }
    }

    /// Buffers a write. Returns the length of the longest open piece that it went into.
    pub(crate) fn write(&mut self, write: Write<'_>, piece_bytes_max: usize) -> usize {
        let is_first = self.pieces.is_empty();
        let filled = match write.append {
            None => self
                .pieces
                .write(write.offset, write.bytes, piece_bytes_max),
            Some(append) => {
                let filled = self
                    .pieces
                    .append(write.offset, write.bytes, piece_bytes_max);
                self.pieces.tail.is_shared |= is_first && !append.is_delegated;
                self.pieces.tail.end = append.end;
                filled
            }
        };
        self.mtime = Some(write.mtime);
        self.is_in_progress |= is_first;
        if write.uid.is_none() {
            self.writer_leaves();
        }
        if let Some(attributes) = &mut self.attributes {
            attributes.mtime = None;
        }
        self.writer = write.uid.or(self.writer.filter(|_| !is_first));
        self.updater = write
            .opener
            .filter(|_| is_first || self.updater == write.opener);
        self.last_write = LastWrite {
            fate: if write.is_tentative {
                Fate::Tentative
            } else {
                Fate::Buffered
            },
            has_seen_close: false,
        };
        if let Some(deferred) = &mut self.deferred {
            (deferred.staged.is_complete, deferred.closes.phase) = (false, Phase::Written);
        }
        filled
    }

    /// Whether all writers of the data are sure to be still at work, so that nobody counts on it yet.
    pub(crate) fn is_in_progress(&self) -> bool {
        self.is_in_progress && !self.staged().has_records() && !self.health.concerns_programs()
    }

    /// Another host's open waits for the data. Returns when the first one began to.
    pub(crate) fn awaited_since(&mut self, now: Instant) -> Instant {
        *self.awaited_since.get_or_insert(now)
    }

    /// A writer closes the file or ends a lock, and may tell other hosts about the data.
    pub(crate) fn writer_leaves(&mut self) {
        self.is_in_progress = false;
        self.departures += 1;
    }

    /// Like [`Self::writer_leaves`], with a result for [`Self::has_data_before`].
    pub(crate) fn depart(&mut self) -> Departure {
        self.writer_leaves();
        Departure(self.departures)
    }

    /// Whether some of the data may have been written before that departure.
    pub(crate) fn has_data_before(&self, departure: Departure) -> bool {
        !self.is_empty() && self.covered_departures < departure.0
    }

    /// A writer begins to close the file, while the session surely has its locks.
    pub(crate) fn closing(&mut self) {
        self.last_write.has_seen_close = true;
    }

    /// The file's modification time was set, which a later commit must keep.
    pub(crate) fn set_mtime(&mut self, mtime: i64) {
        self.mtime = (!self.pieces.is_empty()).then_some(mtime);
    }

    /// This mount has changed the content, so the data builds at least on `base`.
    pub(crate) fn advance(&mut self, base: Base) {
        self.base = self.base.max(base);
    }

    /// The data turns out to build on `base`.
    pub(crate) fn rebase(&mut self, base: Base) {
        self.base = base;
    }

    /// Others may write from here on, although not everything is committed.
    pub(crate) fn let_others_in(&mut self) {
        self.is_late |= !self.is_empty();
    }

    /// A writer's `close` has not stored the data, so another host may repeat its job. A later
    /// commit must not overwrite that result. Appends move to the end instead.
    pub(crate) fn writer_gave_up(&mut self) {
        self.writer_leaves();
        if !self.pieces.tail.is_floating() {
            if let Some(commit) = self.last_commit.upgrade().filter(|_| !self.is_late) {
                commit.outdate();
            }
            self.let_others_in();
        }
    }

    /// Begins to ask for a delegation whatever others have written so far. Returns false for data
    /// that already depends on an earlier version, or that nobody has to wait for.
    pub(crate) fn begin_reclaim(&mut self, is_delegated: bool) -> bool {
        let is_wanted =
            !self.is_empty() && !self.is_rejected() && self.condition(is_delegated).is_none();
        self.reclaims += u32::from(is_wanted);
        is_wanted
    }

    /// Begins to ask for the delegation of a clean file. Returns false for any other.
    pub(crate) fn begin_regain(&mut self) -> bool {
        let is_wanted = self.is_empty() && self.reclaims == 0;
        self.reclaims += u32::from(is_wanted);
        is_wanted
    }

    /// Such a request has its outcome. Nobody else has changed the file since the `grant`.
    pub(crate) fn end_reclaim(&mut self, grant: Option<u64>) {
        self.reclaims -= 1;
        if let Some(grant) = grant.filter(|_| self.condition(false).is_none()) {
            self.base.known_seq = self.base.known_seq.max(grant);
        }
    }

    /// A truncation is about to be sent, or (`None`) has failed.
    pub(crate) fn truncating(&mut self, size: Option<u64>) {
        if size.is_some() {
            // Earlier appends must not move behind the new end, even if the reply is lost.
            self.pieces.tail.pin();
        }
        self.truncating_to = size;
    }

    /// The cluster has cut the file off at `size`.
    pub(crate) fn truncate(&mut self, size: u64) {
        self.truncating_to = None;
        self.pieces.cut(size..u64::MAX);
        self.batches.cut_off(size);
    }

    /// Drops data that no program can ask for any more, or whose `write` has failed.
    pub(crate) fn discard(&mut self) {
        self.pieces.clear();
        self.forget_batches();
        (self.mtime, self.attributes) = (None, None);
        self.health.stop_waiting();
    }

    /// Drops data whose loss is in the ledger.
    pub(crate) fn give_up(&mut self) {
        self.discard();
        self.is_late = false;
    }

    /// The data continues in a new session, over `base`. It is uploaded again under new segment ids.
    pub(crate) fn take_up(&mut self, base: Base) {
        self.forget_batches();
        self.pieces.unsend_all();
        self.health.reset();
        (self.base, self.is_late) = (base, true);
    }

    fn forget_batches(&mut self) {
        self.batches.clear();
        self.take_queued();
    }

    /// Ends the dirty period if nothing is left. Returns whether it has.
    pub(crate) fn settle(&mut self) -> bool {
        if self.is_empty() {
            self.health.recover();
            self.since = None;
        }
        self.is_empty()
    }
}

/// A modification time as commits and staged records say it, where 0 means that there is none. The
/// very beginning of 1970 is kept by anything earlier.
pub(crate) fn on_wire(mtime: Option<i64>) -> i64 {
    match mtime {
        Some(0) => -1,
        mtime => mtime.unwrap_or(0),
    }
}
