//! Applies what concerns a replica bucket that gets only the objects that its region asks for.
//!
//! Every missing segment stays in the pending index, so the mode can change without a scan.

use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1;
use meta_core::Change;

use super::copies::begin_recount;
use super::{ApplyError, Group, Halt, freed_length, invalid};
use crate::store::copy_state::give_up_target;
use crate::store::state::Known;

/// Fails if the mirror cannot copy on demand. It changes nothing.
pub(super) fn expect_allowed(known: &Known, gets_bucket: bool) -> Result<(), Halt> {
    let mirror = known.slots.values().find(|slot| slot.cluster_id != 0);
    let why = if known
        .record
        .mirror
        .as_ref()
        .is_none_or(|it| it.was_handed_over())
    {
        "only a mirror can".to_owned()
    } else if known.record.second.is_none() && !gets_bucket {
        "it has no replica bucket: add --bucket".to_owned()
    } else if known.backup.mirror.as_ref().is_some_and(|it| it.is_on()) {
        "its backup needs every object: keep --copy all, or run `heliofs backup rm`".to_owned()
    } else if let Some(slot) = mirror {
        format!(
            "its own mirror `{}` needs every object: keep --copy all, or remove that mirror",
            slot.name
        )
    } else {
        return Ok(());
    };
    let name = &known.record.name;
    Err(invalid(format!(
        "`{name}` cannot copy on demand, because {why}"
    )))
}

pub(super) fn set_mode(copies: &mut v1::CopyState, on_demand: bool) {
    if on_demand && !copies.on_demand {
        give_up_target(copies);
        begin_recount(copies);
    }
    copies.on_demand = on_demand;
}

impl Group<'_, '_> {
    pub(super) fn is_on_demand(&self, volume: VolumeId) -> bool {
        let known = self.memory.volumes.get(&volume);
        known.is_some_and(Known::is_on_demand)
    }

    /// Makes a missing segment a copy task.
    pub(super) fn want(&mut self, volume: VolumeId, segment: SegmentId) -> Result<(), ApplyError> {
        if self.is_on_demand(volume)
            && let Some(old) = self.missing(volume, segment)?.filter(|it| !it.wanted)
        {
            let new = v1::MissingSegment {
                wanted: true,
                ..old.clone()
            };
            self.set_missing(volume, segment, Some(&old), Some(new));
        }
        Ok(())
    }

    /// Compaction must not take data out of the replica. Call this before the sources are freed.
    pub(super) fn want_compacted(
        &mut self,
        volume: VolumeId,
        relocate: &v1::Relocate,
    ) -> Result<(), ApplyError> {
        for each in &relocate.moves {
            let from = SegmentId(each.from_segment);
            let is_asked_for = match self.missing(volume, from)? {
                Some(missing) => missing.wanted,
                None => !self.is_unscanned(volume, from),
            };
            if is_asked_for {
                self.want(volume, SegmentId(each.to_segment))?;
            }
        }
        Ok(())
    }

    /// Changes the size of what the bucket holds, unless a walk has yet to count the segment.
    pub(super) fn count_held(&mut self, volume: VolumeId, segment: SegmentId, bytes: i64) {
        let copies = self
            .memory
            .volumes
            .get_mut(&volume)
            .map(|it| &mut it.copies);
        if let Some(copies) = copies.filter(|it| it.on_demand)
            && (copies.walk == 0 || segment.0 <= copies.walked)
        {
            copies.held_bytes = copies.held_bytes.saturating_add_signed(bytes);
            self.copies_changed.insert(volume);
        }
    }

    pub(super) fn note_held_freed(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        changes: &[Change],
    ) -> Result<(), ApplyError> {
        if self.is_on_demand(volume) && self.missing(volume, segment)?.is_none() {
            let bytes = freed_length(volume, segment, changes)?;
            self.count_held(volume, segment, -bytes.cast_signed());
        }
        Ok(())
    }
}
