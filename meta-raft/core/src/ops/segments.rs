//! Segments: ids for sessions, and what extents of a command add to and take from segments and counters.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SegmentId, SessionId, UnixNanos};
use heliofs_proto::limits::{SEGMENTS_ALLOCATE_MAX, SEGMENTS_PER_BLOCK};
use heliofs_proto::v1;

use super::charge::Charges;
use super::keep::{Keepers, LastReference};
use super::reserve::{self, Resource};
use crate::change::Corruption;
use crate::limits::{EXTENTS_PER_COMMAND_MAX, EXTENTS_WEIGHED_MAX, IN_PLACE_RECORDS_MAX};
use crate::records::{
    ExtentData, ExtentRecord, InodeRecord, RetentionRecord, SegmentBlockRecord, SegmentRecord,
};
use crate::txn::{OpResult, Txn};
use crate::view::View;
use crate::{inline, keys};

/// IDs follow the clock from the beginning of 2026 on, in nanoseconds since 1970.
const CLOCK_START: i64 = 1_767_225_600 * 1_000_000_000;

/// Each ID stands for this many nanoseconds. That allows 65,000 new objects per second, which is more
/// than a cluster can commit, and half of the IDs last for 68 years.
const NANOS_PER_ID: u64 = 15_259;

/// A clock that is set far ahead must leave the other half of the IDs.
const CLOCK_IDS_END: u64 = 1 << 47;

/// The lowest ID that is given out at `time`.
///
/// A cluster whose disks were restored from an image has forgotten the IDs that it gave out since,
/// but caches and mirrors have not. The clock is the one thing that the image does not turn back.
fn lowest_id(time: UnixNanos) -> u64 {
    let elapsed = time.0.saturating_sub(CLOCK_START).max(0).unsigned_abs();
    let lowest = (elapsed / NANOS_PER_ID).min(CLOCK_IDS_END);
    lowest.next_multiple_of(SEGMENTS_PER_BLOCK)
}

/// Gives the session consecutive fresh ids in whole blocks; `value` is the first.
///
/// Refused: `INVALID` for the system session and for a count that is no multiple of the block or too large; `NO_SPACE` when all
/// ids are used up.
pub(crate) fn allocate<V: View>(txn: &mut Txn<V>, op: &v1::SegmentsAllocate) -> OpResult {
    let count = u64::from(op.count);
    let whole = count > 0 && count.is_multiple_of(SEGMENTS_PER_BLOCK);
    if !whole || op.count > SEGMENTS_ALLOCATE_MAX || txn.session == SessionId::SYSTEM {
        return Err(FsError::Invalid.into());
    }
    let RetentionRecord(retention) = txn.get(&keys::retention(txn.volume))?.unwrap_or_default();
    // After a correction, IDs go on rising from where the wrong clock has left them.
    let time = UnixNanos(txn.time.0.saturating_add_unsigned(retention.clock_set_back));
    let epoch = txn.epoch();
    let follows_clock = txn.has(Feature::ClockSegmentIds);
    let counters = txn.counters()?;
    if follows_clock {
        counters.next_segment = counters.next_segment.max(lowest_id(time));
    }
    // Block 0 is left out: id 0 means inline data.
    let first = counters.next_segment.max(SEGMENTS_PER_BLOCK);
    let end = first + count;
    counters.next_segment = end;
    let block = SegmentBlockRecord {
        session: txn.session,
        brought: [0; SEGMENTS_PER_BLOCK as usize / 8],
    };
    for counter in (first..end).step_by(SEGMENTS_PER_BLOCK as usize) {
        // The block's last id must exist too.
        SegmentId::new(epoch, counter + SEGMENTS_PER_BLOCK - 1).ok_or(FsError::NoSpace)?;
        let id = SegmentId::new(epoch, counter).ok_or(FsError::NoSpace)?;
        txn.put_fresh(keys::segment_block(txn.volume, id), &block);
    }
    let first = SegmentId::new(epoch, first).ok_or(FsError::NoSpace)?;
    Ok(v1::Reply {
        value: first.0,
        ..v1::Reply::default()
    })
}

/// What the extents that a command adds and removes come to. Written to segments and counters once, by [`Balance::settle`], so
/// that a segment whose extents only move is not freed on the way.
#[derive(Debug, Default)]
#[must_use = "an unsettled balance leaves counters wrong"]
pub(crate) struct Balance {
    segments: BTreeMap<SegmentId, i64>,
    brought: BTreeMap<SegmentId, SegmentRecord>,
    last_references: BTreeMap<SegmentId, LastReference>,
    /// The places at which inline appends were added or removed.
    inline: BTreeSet<(Ino, u64)>,
    bytes: i64,
    removed: usize,
    /// Records that the command is still going to set, for which an erasure leaves room.
    pub(super) upcoming: usize,
    /// Extents of live files that this command made dead and leaves to later steps: their bytes by inode and place.
    deferred: BTreeMap<(Ino, u64), u64>,
    /// Their sum.
    deferred_bytes: u64,
    /// Extents that were looked at for that.
    weighed: usize,
    /// Bytes of the growth that were taken from reservations.
    reserved: u64,
    grows: bool,
    charges: Charges,
}

impl Balance {
    /// Counts an extent that is being stored.
    pub(crate) fn add(
        &mut self,
        ino: Ino,
        inode: &mut InodeRecord,
        offset: u64,
        extent: &ExtentRecord,
    ) -> Result<(), Corruption> {
        self.count(ino, inode, offset, extent, extent.length as i64)
    }

    /// Counts an extent that is being removed.
    pub(crate) fn remove(
        &mut self,
        ino: Ino,
        inode: &mut InodeRecord,
        offset: u64,
        extent: &ExtentRecord,
    ) -> Result<(), Corruption> {
        self.removed += 1;
        if let ExtentData::Segment { segment, .. } = extent.data {
            let last = LastReference::new(inode, extent);
            self.last_references.insert(segment, last);
        }
        self.count(ino, inode, offset, extent, -(extent.length as i64))
    }

    fn count(
        &mut self,
        ino: Ino,
        inode: &mut InodeRecord,
        offset: u64,
        extent: &ExtentRecord,
        bytes: i64,
    ) -> Result<(), Corruption> {
        if inline::charge(offset, extent) > 0 {
            self.inline.insert((ino, offset));
        }
        if let ExtentData::Segment { segment, .. } = extent.data {
            *self.segments.entry(segment).or_default() += bytes;
        }
        self.bytes += bytes;
        self.charges.bytes(ino, inode, bytes);
        inode.allocated = moved(inode.allocated, bytes, || {
            "an inode's allocated bytes".to_owned()
        })?;
        Ok(())
    }

    /// Notes an extent that stays and counts until a later step removes it, though nobody sees it any more.
    pub(crate) fn defer(
        &mut self,
        ino: Ino,
        inode: &InodeRecord,
        start: u64,
        extent: &ExtentRecord,
    ) {
        let before = self.deferred.insert((ino, start), extent.length);
        self.deferred_bytes = self.deferred_bytes + extent.length - before.unwrap_or(0);
        self.charges.deferred(ino, inode, extent.length as i64);
    }

    /// What was deferred by this command is removed by it after all.
    pub(crate) fn undefer(&mut self, ino: Ino, inode: &InodeRecord, start: u64) {
        if let Some(bytes) = self.deferred.remove(&(ino, start)) {
            self.deferred_bytes -= bytes;
            self.charges.deferred(ino, inode, -(bytes as i64));
        }
    }

    /// Of a command that may need more bytes than it gives back, so that it matters what is deferred.
    pub(crate) fn growing() -> Self {
        Self {
            grows: true,
            ..Self::default()
        }
    }

    /// How many more extents may be looked at to learn what is deferred.
    pub(crate) fn to_weigh(&self) -> usize {
        match self.grows {
            true => EXTENTS_WEIGHED_MAX.saturating_sub(self.weighed),
            false => 0,
        }
    }

    /// So many were looked at.
    pub(crate) fn weighed(&mut self, extents: usize) {
        self.weighed += extents;
    }

    /// A segment that gets its first references from this command. One that is left without any is freed.
    pub(crate) fn bring(&mut self, id: SegmentId, segment: SegmentRecord) {
        self.segments.entry(id).or_default();
        self.brought.insert(id, segment);
    }

    /// How many more extents this command may remove in place; each may change its segment's record as well.
    pub(crate) fn room<V: View>(&self, txn: &Txn<V>) -> usize {
        let mut set = txn.changed() + self.segments.len();
        if txn.has(Feature::InlineWrites) {
            set += self.inline.len() + self.upcoming;
        }
        let records = IN_PLACE_RECORDS_MAX.saturating_sub(set) / 2;
        records.min(EXTENTS_PER_COMMAND_MAX.saturating_sub(self.removed))
    }

    /// By how many bytes the command has grown its files so far, once erasures are worked off.
    pub(crate) fn growth(&self) -> i64 {
        self.bytes - self.deferred_bytes as i64
    }

    /// Exempts `bytes` of a file's growth from all limits, since they were reserved.
    pub(crate) fn exempt(&mut self, ino: Ino, inode: &InodeRecord, bytes: u64) {
        self.reserved += bytes;
        self.charges.reserved(ino, inode, bytes, 0);
    }

    /// Writes segments and counters.
    ///
    /// Refused: `NO_SPACE` when the command needs more bytes than it gives back and the volume is full. Bytes of erased extents
    /// count as used until the steps of the erasure remove them, but for what this very command erases.
    pub(crate) fn settle<V: View>(mut self, txn: &mut Txn<V>) -> OpResult<()> {
        txn.charges.absorb(self.charges);
        inline::update(txn, &self.inline)?;
        let used = {
            let counters = txn.counters()?;
            let used = moved(counters.used_bytes, self.bytes, || "used bytes".to_owned())?;
            counters.used_bytes = used;
            used
        };
        if self.bytes > (self.deferred_bytes + self.reserved) as i64 {
            let capacity = txn.settings()?.capacity_bytes_max;
            let capacity = txn.charges.limit(capacity);
            let used = used.saturating_sub(self.deferred_bytes + txn.charges.replaced_bytes);
            if reserve::exceeds(txn, None, Resource::Bytes, used, capacity)? {
                return Err(FsError::NoSpace.into());
            }
        }
        let keepers = if txn.has(Feature::PinnedViews) && !self.last_references.is_empty() {
            Keepers::read(txn.view(), txn.volume)?
        } else {
            Keepers::default()
        };
        for (id, bytes) in self.segments {
            let key = keys::segment(txn.volume, id);
            let brought = self.brought.remove(&id);
            if brought.is_none() && bytes == 0 {
                continue;
            }
            let is_new = brought.is_some();
            let record = match brought {
                Some(record) => Some(record),
                None => txn.get(&key)?,
            };
            let mut record: SegmentRecord = record.ok_or_else(|| {
                let what = format!(
                    "volume {}: extents refer to segment {id}, which has no record",
                    txn.volume
                );
                Corruption::Contradiction(what)
            })?;
            record.live_bytes = moved(record.live_bytes, bytes, || {
                format!("live bytes of segment {id}")
            })?;
            if let Some(last) = self.last_references.get(&id)
                && record.live_bytes == 0
                && keepers.keep(txn, last)?
            {
                record.live_bytes = 1;
            }
            match (record.live_bytes, is_new) {
                (0, true) => txn.free_segment(id),
                (0, false) => {
                    txn.remove(key)?;
                    txn.free_segment(id);
                    let segments = &mut txn.counters()?.segments;
                    *segments = moved(*segments, -1, || "segments".to_owned())?;
                }
                (_, true) => {
                    txn.put_fresh(key, &record);
                    txn.counters()?.segments += 1;
                }
                (_, false) => txn.put(key, &record)?,
            }
        }
        Ok(())
    }
}

/// Counts never wrap: a count that would is a contradiction.
pub(crate) fn moved(count: u64, by: i64, what: impl FnOnce() -> String) -> Result<u64, Corruption> {
    count.checked_add_signed(by).ok_or_else(|| {
        Corruption::Contradiction(format!("{} is {count} and cannot change by {by}", what()))
    })
}
