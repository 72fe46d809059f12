//! A session that is alone with a directory gets its lease, though others have known it. The lease covers the files that nobody else
//! uses: who comes to one of them by its number recalls it, too.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::Soft;
use crate::claims::ALL_DIRECTORIES;
use crate::interest::StreamId;
use crate::outbox::Outgoing;

/// Nobody else has asked about a directory for so long before it is held: whoever works there would only recall it.
pub(super) const ALONE_FOR: Duration = Duration::from_secs(5);

impl Soft {
    /// Whether the stream's session holds a directory, or could be granted it now.
    pub fn may_hold(&self, stream: StreamId, ino: u64, now: Instant) -> bool {
        let Some((session, _)) = self.streams.get(&stream) else {
            return false;
        };
        // All paths lead through the root. Who has not come back may have anything open.
        ino != Ino::ROOT.0
            && self.grace.is_over(now)
            && self.grants_directories(*session)
            && !self.leases.is_held_against(*session, ino)
            && !self.interest.is_asked_about(ino, stream, ALONE_FOR)
            // Also its own commands: the listing would lack what they do.
            && !self.named.are_against(0, ino)
            && !self.named.are_against(*session, ALL_DIRECTORIES)
    }

    /// Grants what a page that was read at `position` asks for, as far as nothing has happened since or is about to: the `first` one its
    /// directory, each one its files. Returns the number of the directory's grant; 0: it is not held.
    pub fn hold(
        &mut self,
        stream: StreamId,
        (position, first): (Position, bool),
        page: &mut v1::DirPage,
        now: Instant,
    ) -> u64 {
        let (Some(dir), Some(&(session, _))) = (page.dir, self.streams.get(&stream)) else {
            return 0;
        };
        let Some(changed) = self.changed_since(position) else {
            return 0;
        };
        // Who removes or moves a directory claims its parent.
        let is_claimed = |ino| self.claims.are_against(session, ino);
        let is_free = self.may_hold(stream, dir.ino, now)
            && !changed.contains(&dir.ino)
            && !is_claimed(dir.ino)
            && !is_claimed(dir.parent);
        if first && is_free && self.leases.grant_directory(session, dir.ino) {
            let (streams, position) = (&self.streams, Some(self.seen.into()));
            self.interest
                .drop_copies(dir.ino, stream, |stream, message| {
                    if let Some((_, outbox)) = streams.get(&stream) {
                        let message = v1::Invalidation {
                            position,
                            ..message
                        };
                        outbox.send(Outgoing::Invalidation(message));
                    }
                });
        }
        let grant = self.leases.holds(session, dir.ino);
        if grant == 0 {
            return 0;
        }
        for entry in &mut page.entries {
            let Some(attr) = entry
                .attr
                .filter(|attr| attr.flags & AttrFlag::Snapshot as u32 == 0)
            else {
                continue;
            };
            entry.held = attr.kind() == FileKind::Directory
                || attr.nlink == 1
                    && !changed.contains(&attr.ino)
                    && self.is_alone_with(session, attr.ino)
                    && self.leases.cover(dir.ino, attr.ino);
        }
        grant
    }

    /// Whether leases of directories are on their way back that an earlier leader has granted.
    pub fn has_inherited_directories(&self) -> bool {
        self.leases.has_inherited()
    }

    /// Covers a file if it lies in such a directory.
    pub fn cover_anew(&mut self, attr: &v1::Attr) {
        let Some(holder) = self.leases.inherited_by(attr.parent) else {
            return;
        };
        // Who was let in meanwhile, and holds data back, is waited for by the holder, not the other way round.
        let is_file = attr.kind() != FileKind::Directory && attr.nlink == 1;
        if is_file && !self.leases.is_held_against(holder, attr.ino) {
            self.leases.cover(attr.parent, attr.ino);
        }
    }

    /// No other session has the file open, or a command that names it.
    fn is_alone_with(&self, session: u64, ino: u64) -> bool {
        (!self.opens.is_held(ino) || self.opens.is_alone(session, ino))
            && !self.claims.are_against(session, ino)
            && !self.named.are_against(session, ino)
    }

    /// What commands have touched since; `None`: that is not known any more.
    fn changed_since(&self, position: Position) -> Option<HashSet<u64>> {
        let oldest = self.recent.front().map_or(u64::MAX, |(seq, _)| *seq);
        let since = self.recent.iter().rev();
        let since = since.take_while(|(seq, _)| *seq > position.seq);
        (self.seen <= position || oldest <= position.seq + 1)
            .then(|| since.flat_map(|(_, effects)| effects.inos()).collect())
    }

    /// A batch took effect: what it has moved is covered where it is now, and what it has removed nowhere.
    pub(super) fn follow_covered(&mut self, session: u64, batch: &v1::Batch, reply: &v1::Reply) {
        for change in batch.changes.iter().take(reply.applied as usize) {
            if let Some(v1::change::Op::Rename(rename)) = &change.op
                && !self.leases.is_held_against(session, rename.new_parent)
                && self.leases.uncover(change.ino)
            {
                self.leases.cover(rename.new_parent, change.ino);
            }
        }
        for ino in &reply.orphans {
            self.leases.uncover(*ino);
        }
    }
}
