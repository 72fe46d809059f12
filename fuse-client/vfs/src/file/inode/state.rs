//! What a client knows about an open or dirty file. Pure.

use std::time::Instant;

use heliofs_proto::ids::{Position, SessionId};
use heliofs_proto::v1;

use super::{Content, Privileges};
use crate::file::base::Base;
use crate::file::buffer::budget::Share;
use crate::file::buffer::pieces::Pieces;
use crate::file::buffer::shared::facts::Stamp;
use crate::file::buffer::tail::End;
use crate::file::unflushed::Unflushed;

/// The mutable part of an inode.
#[derive(Debug, Default)]
pub(crate) struct FileState {
    /// File handles of this mount.
    pub(crate) handles: u32,
    /// Those of them that can write, including the ones that are being opened.
    pub(crate) writers: u32,
    /// Handles that were closed while the file was dirty. Their opens at the server end after that.
    pub(crate) owed_releases: u32,
    /// It has no name any more, so its data can be discarded once nobody here has it open.
    pub(crate) unlinked: bool,
    /// What a write must clear.
    pub(crate) privileges: Privileges,
    /// The committed content. `None`: it must be fetched.
    pub(crate) content: Option<Content>,
    /// Responses about the content that are older than this are stale.
    pub(crate) content_floor: Position,
    /// This mount's last change of the content.
    pub(crate) changed_at: Position,
    /// The newest size that the server told, for files whose content is not known.
    pub(crate) size_hint: u64,
    /// What was written over that content.
    pub(crate) data: Unflushed,
    pub(crate) mapping: Mapping,
    /// The bytes that the file's tightest quota left when the server last told, or `u64::MAX`.
    pub(crate) quota_room: u64,
    /// The session and the scope whose reservation covers all of the data.
    pub(crate) reservation: Option<(SessionId, u64)>,
    /// A write without a reservation holds `changing`, and has the buffer to itself.
    pub(crate) is_writing_through: bool,
    /// The flusher is working on it.
    pub(crate) flushing: bool,
    /// A commit of uploaded batches is scheduled.
    pub(crate) commit_scheduled: bool,
}

/// What is known of mappings that outlive their descriptors.
#[derive(Debug, Default)]
pub(crate) struct Mapping {
    /// The last `close` that may have left a mapping behind, or the last page that came after one.
    pub(crate) closed_at: Option<Instant>,
    /// The dirty data includes such a page.
    has_data: bool,
    /// It includes any mapped page, whose process is never known.
    pub(crate) has_pages: bool,
    /// The calls that are taking pages from the kernel, in order to flush them.
    pub(crate) collectors: u32,
    /// Such a page has made the file dirty, and its reply is yet to wait for a new modification time.
    pub(crate) must_touch: bool,
    /// The opens that have emptied the file. The kernel drops its pages only after their reply.
    pub(crate) truncations: u32,
}

impl Mapping {
    /// Whether a page that comes now may be the last thing that its program waits for.
    pub(crate) fn may_be_ending(&self) -> bool {
        self.closed_at.is_some() && self.collectors == 0
    }

    /// The kernel has written a mapped page.
    pub(crate) fn page_written(&mut self, now: Instant) {
        self.has_pages = true;
        if self.closed_at.is_some() {
            (self.closed_at, self.has_data) = (Some(now), true);
        }
    }
}

impl FileState {
    pub(super) fn share(&self) -> Share {
        Share {
            bytes: self.data.pieces().memory(),
            is_refused: self.data.health.is_refused(),
            has_failed: self.data.health.trouble().is_some(),
        }
    }

    /// The file's size as this mount sees it: what the server has, and what was written over it.
    pub(crate) fn size(&self) -> u64 {
        let committed = self.content.as_ref().map_or(self.size_hint, |it| it.size);
        committed.max(self.data.pieces().end())
    }

    /// Whether the file is too large to stay inline.
    pub(crate) fn needs_the_bucket(&self, inline_bytes_max: u64) -> bool {
        self.size() > inline_bytes_max
    }

    /// Where the newest known version of the committed content ends.
    pub(crate) fn known_end(&self) -> End {
        let last = self.data.pieces().tail.end;
        match &self.content {
            Some(content) if self.data.pieces().is_empty() || content.data_seq >= last.data_seq => {
                End {
                    size: content.size,
                    data_seq: content.data_seq,
                }
            }
            _ => last,
        }
    }

    /// Whether a mapping has written data that no `close` will flush.
    pub(crate) fn has_closed_mapped_data(&self) -> bool {
        !self.data.is_empty() && self.mapping.has_data
    }

    /// Whether the data is rejected and no program has the file open to try again.
    pub(crate) fn is_abandoned(&self) -> bool {
        self.handles == 0 && self.data.is_rejected()
    }

    /// Whether abandoned data may go without a word. No call need have failed for mapped pages that
    /// came after the last `close`.
    pub(crate) fn is_given_up(&self) -> bool {
        self.is_abandoned() && !self.mapping.has_data
    }

    /// Shows what is not committed yet in attributes that the server gave.
    pub(crate) fn overlay(&self, attr: &mut v1::Attr) {
        if !self.data.is_empty() && self.data.closes().queued().is_some() {
            // The file has no other content, and `attr` may count these bytes already.
            attr.allocated = 0;
        }
        if let Some(buffered) = self.data.attributes() {
            *attr = buffered.over(attr);
        }
        overlay(self.data.pieces(), self.data.mtime(), attr);
    }

    /// The server told `attr` as of `at`. `own_content`: in the reply to a change of the content by this mount, whose extents
    /// the caller takes care of.
    pub(crate) fn saw(&mut self, attr: &v1::Attr, at: Position, own_content: bool) {
        let capability = v1::AttrFlag::Capability as u32;
        self.privileges = if attr.mode & 0o6000 != 0 || attr.flags & capability != 0 {
            Privileges::Some
        } else {
            Privileges::None
        };
        if at < self.content_floor {
            return;
        }
        self.size_hint = attr.size;
        let is_older = |content: &Content| content.data_seq < attr.data_seq;
        if !own_content && self.content.as_ref().is_some_and(is_older) {
            self.content = None;
            self.content_floor = at;
        }
    }

    /// Takes extents that the server gave with `attr` as of `at`; false when they are older than what is known.
    pub(crate) fn learn(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        range: std::ops::Range<u64>,
        extents: &[v1::Extent],
    ) -> bool {
        if at < self.content_floor {
            return false;
        }
        self.size_hint = attr.size;
        let content = match &mut self.content {
            Some(content) if content.data_seq == attr.data_seq => content,
            Some(content) if content.data_seq > attr.data_seq => return false,
            outdated => outdated.insert(Content::of(attr)),
        };
        content.extents.insert_page(range, extents);
        true
    }

    /// A change by this mount took the content to `attr` at `at`; `edit` makes the same change to the extents that are known.
    /// `current`: whatever others have changed since is told here. Returns what identified the content before.
    pub(crate) fn moved(
        &mut self,
        attr: &v1::Attr,
        at: Position,
        current: bool,
        edit: impl FnOnce(&mut Content),
    ) -> Option<u64> {
        self.changed_at = self.changed_at.max(at);
        // Also if another answer told of it earlier.
        self.data.advance(Base::of(attr, at));
        if at < self.content_floor {
            return None;
        }
        self.content_floor = at;
        self.size_hint = attr.size;

        let Some(content) = &mut self.content else {
            self.content = current.then(|| Content::of(attr));
            return None;
        };
        let before = content.data_seq;
        edit(content);
        content.size = attr.size;
        content.data_seq = attr.data_seq;
        Some(before)
    }

    /// Another mount changed the content at `at`.
    pub(crate) fn invalidate_content(&mut self, at: Position) {
        self.content_floor = self.content_floor.max(at);
        // Even if it is newer: the server no longer remembers that we know.
        self.content = None;
    }

    /// Comes before the first write to a clean file, by a mount that has `seen` this position. The
    /// write may cover what others did before.
    pub(crate) fn begin_writing(&mut self, seen: Position, stamp: Stamp, now: Instant) {
        let base = Base {
            known_seq: seen.seq,
            data_seq: self.content.as_ref().map_or(0, |content| content.data_seq),
        };
        self.data.begin(base, stamp, now);
        (self.mapping.has_data, self.mapping.has_pages) = (false, false);
    }

    /// Everything that the server told may be outdated.
    pub(crate) fn forget(&mut self) {
        self.content = None;
    }
}

pub(super) fn overlay(pieces: &Pieces, mtime: Option<i64>, attr: &mut v1::Attr) {
    if pieces.is_empty() {
        return;
    }
    attr.size = attr.size.max(pieces.end());
    attr.allocated = attr.allocated.saturating_add(pieces.bytes());
    if let Some(mtime) = mtime {
        attr.mtime = mtime;
        attr.ctime = attr.ctime.max(mtime);
    }
}
