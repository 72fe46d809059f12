//! The copy of a file's closed data that survives a crash of the worker.
//!
//! A kept byte always equals the byte that this mount would read at its offset, because a write
//! over kept bytes changes them in place. The next worker can therefore write them all again,
//! without knowing which commits or staged records were completed.

pub(crate) mod arena;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use self::arena::{Arena, Extent, Facts, PAGE, Status};
use super::pieces::Pieces;
use super::runs::reaching;

/// The most that one close copies. That locks the file for tens of milliseconds, and a writer who
/// is further ahead of the bucket gains little from an early close.
const KEPT_AT_ONCE_MAX: usize = 64 << 20;

/// See the module. The copy is erased when this is dropped.
#[derive(Debug)]
pub(crate) struct Kept {
    arena: Arc<Arena>,
    slot: u64,
    facts: Facts,
    /// By file offset. They do not overlap.
    extents: BTreeMap<u64, Extent>,
    /// It spans the writes since the last close, so that a close need not look at earlier ones.
    written: Option<Range<u64>>,
}

impl Kept {
    /// An empty copy, which the next worker ignores until [`Self::complete`].
    pub(crate) fn new(arena: &Arc<Arena>, facts: Facts) -> io::Result<Self> {
        let slot = arena.take_slot()?;
        arena.set_facts(slot, facts);
        Ok(Self {
            arena: arena.clone(),
            slot,
            facts,
            extents: BTreeMap::new(),
            written: Some(0..u64::MAX),
        })
    }

    pub(crate) fn update(&mut self, change: impl FnOnce(&mut Facts)) {
        let before = self.facts;
        change(&mut self.facts);
        if self.facts != before {
            self.arena.set_facts(self.slot, self.facts);
        }
    }

    /// The ranges in which the file may have bytes that are yet to be kept.
    fn gaps(&self) -> Vec<Range<u64>> {
        let written = self.written.clone().unwrap_or_default();
        let (mut gaps, mut from) = (Vec::new(), written.start);
        for (&start, extent) in reaching(&self.extents, written.clone()) {
            gaps.push(from..start);
            from = from.max(start + extent.length);
        }
        gaps.push(from..written.end);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    fn fill_gaps(&mut self, pieces: &Pieces, facts: Facts) -> io::Result<()> {
        let gaps = self.gaps().into_iter();
        let missing: Vec<_> = gaps.flat_map(|gap| pieces.unstaged(gap)).collect();
        if missing.iter().map(|(_, bytes)| bytes.len()).sum::<usize>() > KEPT_AT_ONCE_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        for (offset, bytes) in missing {
            self.add(offset, bytes)?;
        }
        self.update(|it| *it = facts);
        self.complete();
        Ok(())
    }

    /// Adds bytes of which none is kept yet. After an error, some of them may be.
    pub(crate) fn add(&mut self, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let added = match self.extents.range_mut(..offset).next_back() {
                // Short appends share a page.
                Some((start, last))
                    if start + last.length == offset && !last.length.is_multiple_of(PAGE) =>
                {
                    let fitting = bytes.len().min((PAGE - last.length % PAGE) as usize);
                    self.arena.extend(last, &bytes[..fitting])?;
                    fitting
                }
                _ => {
                    let extent = self.arena.add(self.slot, offset, bytes)?;
                    self.extents.insert(offset, extent);
                    extent.length as usize
                }
            };
            offset += added as u64;
            bytes = &bytes[added..];
        }
        Ok(())
    }

    /// Records that a crash would lose nothing of the file, until its next write.
    pub(crate) fn complete(&mut self) {
        self.written = None;
        self.arena.set_status(self.slot, Status::Complete);
    }

    /// Follows a write, which needs no free space. After an error, the copy must be dropped.
    fn overwrite(&mut self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        if let Some(written) = &mut self.written {
            *written = written.start.min(offset)..written.end.max(end);
        } else {
            self.arena.set_status(self.slot, Status::Partial);
            self.written = Some(offset..end);
        }
        for (&start, &extent) in reaching(&self.extents, offset..end) {
            let (from, to) = (start.max(offset), end.min(start + extent.length));
            if from < to {
                let part = &bytes[(from - offset) as usize..(to - offset) as usize];
                self.arena.write(extent, from - start, part)?;
            }
        }
        Ok(())
    }

    /// Erases the extents whose range is not needed.
    fn retain(&mut self, is_needed: impl Fn(Range<u64>) -> bool) {
        let is_unneeded = |&start: &u64, it: &mut Extent| !is_needed(start..start + it.length);
        for (_, extent) in self.extents.extract_if(.., is_unneeded) {
            self.arena.remove(extent);
        }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.arena.set_status(self.slot, Status::Free);
        self.retain(|_| false);
        self.arena.free_slot(self.slot);
    }
}

impl Pieces {
    /// Copies the bytes that are neither kept nor staged into `arena`. No record may be half staged.
    ///
    /// Errors: they are too many or do not fit. What earlier calls have kept stays.
    pub(crate) fn keep(&mut self, arena: &Arc<Arena>, facts: Facts) -> io::Result<()> {
        let mut kept = match self.kept.take() {
            Some(kept) => kept,
            None => Kept::new(arena, facts)?,
        };
        let filled = kept.fill_gaps(self, facts);
        self.kept = Some(kept);
        filled
    }

    /// Makes the copy follow a write.
    pub(super) fn overwrite_kept(&mut self, offset: u64, data: &[u8]) {
        if let Some(kept) = &mut self.kept
            && let Err(error) = kept.overwrite(offset, data)
        {
            tracing::warn!(%error, "a file's closed data would no longer survive a crash of the worker");
            self.kept = None;
        }
    }

    /// Frees the copies of committed bytes, since a file that is written steadily is never clean.
    pub(crate) fn forget_committed(&mut self) {
        if let Some(mut kept) = self.kept.take() {
            kept.retain(|range| self.overlaps(range));
            self.kept = Some(kept);
        }
    }
}

#[cfg(test)]
mod tests;
