//! What the next worker needs beside a file's bytes to commit them, and its layout. Pure.

use crate::base::Base;
use crate::buffer::fence::Progress;

pub(super) const WORDS: usize = 16;

/// The circumstances under which data was last written or committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Stamp {
    pub(crate) epoch: u64,
    pub(crate) session: u64,
    /// Up to which grant the session's delegations had been revoked.
    pub(crate) revoked_to: u64,
}

/// A commit of appends, which takes effect only at the end of one version of the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SentAppends {
    /// The `data_seq` of that version.
    pub(crate) over: u64,
    /// The end of the bytes in the commit.
    pub(crate) to: u64,
    /// A segment that the commit names, or 0 if all of it is inline.
    pub(crate) segment: u64,
}

/// What has happened to a file's buffered data, as far as its bytes do not show that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Notes {
    pub(crate) stamp: Stamp,
    /// A writer has begun to close the file since the last write, while the session surely had its
    /// locks. It may ignore the result.
    pub(crate) has_seen_close: bool,
    /// The buffer has only a write that succeeds with its commit.
    pub(crate) is_tentative: bool,
    /// A commit in the queue of deferred operations has all of the data.
    pub(crate) is_queued: bool,
    /// That commit has taken effect after the crash of the worker that queued it.
    pub(crate) is_committed: bool,
    /// A lock that may have protected the data has ended during a crash.
    pub(crate) is_fenced: bool,
    /// The size in a truncation that has had no reply.
    pub(crate) truncating_to: Option<u64>,
    /// A commit that has had no reply.
    pub(crate) sent: Option<SentAppends>,
}

/// See the module.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) ino: u64,
    pub(crate) base: Base,
    /// As in a commit, where 0 means that there is none.
    pub(crate) mtime: i64,
    pub(crate) writer: Option<u32>,
    pub(crate) is_late: bool,
    pub(crate) is_held_back: bool,
    pub(crate) is_staged: bool,
    pub(crate) notes: Notes,
    /// The index counts offsets from here, so that appends move with one store.
    pub(in crate::buffer) origin: u64,
    /// What is beyond this offset belongs to a write that has had no reply.
    pub(in crate::buffer) end: u64,
    pub(in crate::buffer) appended_from: Option<u64>,
    /// See [`crate::buffer::tail::Tail::is_shared`].
    pub(crate) is_shared: bool,
}

/// No offset or user ID is this large.
const NONE: u64 = u64::MAX;

impl Facts {
    pub(crate) fn progress(self) -> Progress {
        Progress::of(
            self.is_staged,
            self.is_held_back || self.notes.has_seen_close,
        )
    }

    pub(super) fn encode(self) -> [u64; WORDS] {
        let notes = self.notes;
        let flags = [
            self.is_late,
            self.is_held_back,
            self.is_staged,
            self.is_shared,
            notes.has_seen_close,
            notes.is_tentative,
            notes.is_queued,
            notes.is_committed,
            notes.is_fenced,
        ];
        [
            self.ino,
            flags
                .iter()
                .rfold(0, |word, flag| word << 1 | u64::from(*flag)),
            self.base.known_seq,
            self.base.data_seq,
            self.mtime.cast_unsigned(),
            self.writer.map_or(NONE, u64::from),
            self.origin,
            self.end,
            self.appended_from.unwrap_or(NONE),
            notes.stamp.epoch,
            notes.stamp.session,
            notes.stamp.revoked_to,
            notes.truncating_to.unwrap_or(NONE),
            notes.sent.map_or(NONE, |sent| sent.to),
            notes.sent.map_or(0, |sent| sent.over),
            notes.sent.map_or(0, |sent| sent.segment),
        ]
    }

    pub(super) fn decode(words: &[u64]) -> Self {
        let flag = |bit: u32| words[1] >> bit & 1 != 0;
        let optional = |word: usize| Some(words[word]).filter(|it| *it != NONE);
        Self {
            ino: words[0],
            is_late: flag(0),
            is_held_back: flag(1),
            is_staged: flag(2),
            is_shared: flag(3),
            base: Base {
                known_seq: words[2],
                data_seq: words[3],
            },
            mtime: words[4].cast_signed(),
            writer: u32::try_from(words[5]).ok(),
            origin: words[6],
            end: words[7],
            appended_from: optional(8),
            notes: Notes {
                has_seen_close: flag(4),
                is_tentative: flag(5),
                is_queued: flag(6),
                is_committed: flag(7),
                is_fenced: flag(8),
                stamp: Stamp {
                    epoch: words[9],
                    session: words[10],
                    revoked_to: words[11],
                },
                truncating_to: optional(12),
                sent: optional(13).map(|to| SentAppends {
                    to,
                    over: words[14],
                    segment: words[15],
                }),
            },
        }
    }
}
