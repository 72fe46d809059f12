//! Dirty segments: commits have named them while only proxies had them. A segment stays dirty until it is settled, also when it is
//! freed meanwhile, since mirrors pass through the positions at which it lived.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::ids::{Position, SegmentId, VolumeId};

use super::state::{Generation, State, bad};
use super::{OpenError, local};

/// Those of one volume. Proxies take a bounded number, so that all fit into memory.
#[derive(Default)]
pub(super) struct Dirty {
    since: BTreeMap<SegmentId, Position>,
    order: BTreeSet<(Position, SegmentId)>,
}

impl Dirty {
    pub(super) fn load(generation: &Generation, volume: VolumeId) -> Result<Self, OpenError> {
        const WHAT: &str = "dirty segments";
        let mut dirty = Self::default();
        for item in generation.local_range(local::all_dirty(volume)) {
            let (key, value) = item.map_err(|error| bad(WHAT, error))?;
            let id = key.last_chunk().map(|id| u64::from_be_bytes(*id));
            let segment = SegmentId(id.ok_or_else(|| bad(WHAT, "a key is truncated"))?);
            dirty.add(segment, local::decode_freed(&value));
        }
        Ok(dirty)
    }

    pub(super) fn add(&mut self, segment: SegmentId, since: Position) {
        self.since.insert(segment, since);
        self.order.insert((since, segment));
    }

    /// `false`: it was not dirty.
    pub(super) fn remove(&mut self, segment: SegmentId) -> bool {
        let since = self.since.remove(&segment);
        since.is_some_and(|since| self.order.remove(&(since, segment)))
    }
}

impl State {
    fn of_dirty<T: Default>(&self, volume: VolumeId, look: impl FnOnce(&Dirty) -> T) -> T {
        let memory = self.memory();
        memory.dirty.get(&volume).map(look).unwrap_or_default()
    }

    /// The first position that names something which the bucket may lack; `None`: it has everything.
    pub(crate) fn dirty_since(&self, volume: VolumeId) -> Option<Position> {
        self.of_dirty(volume, |dirty| dirty.order.first().map(|first| first.0))
    }

    pub(crate) fn is_dirty(&self, volume: VolumeId, segment: SegmentId) -> bool {
        self.of_dirty(volume, |dirty| dirty.since.contains_key(&segment))
    }

    pub(crate) fn dirty_count(&self, volume: VolumeId) -> u64 {
        self.of_dirty(volume, |dirty| dirty.since.len() as u64)
    }

    /// The oldest first.
    pub(crate) fn dirty_segments(&self, volume: VolumeId, segments_max: usize) -> Vec<u64> {
        self.of_dirty(volume, |dirty| {
            let oldest = dirty.order.iter().take(segments_max);
            oldest.map(|(_, segment)| segment.0).collect()
        })
    }
}
