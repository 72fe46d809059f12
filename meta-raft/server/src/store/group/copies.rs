//! What the bucket of this region lacks, in volumes whose objects come from another region's.

use std::collections::BTreeMap;

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Position, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::v1;
use meta_core::keys::{self, Tag};
use meta_core::records::{Record, SegmentRecord};
use meta_core::{Change, Corruption, View, query};
use prost::Message;

use super::{Answer, ApplyError, Group, demand, invalid};
use crate::replies::LocalReply;
use crate::store::copy_state::{
    self, add_gap, give_up_target, is_backed_up, is_needless, name_target, position,
};
use crate::store::local;
use crate::store::objects::store_followed;

/// Segments named as those that another one was made of; what others held of it is pulled.
const MADE_OF_MAX: usize = 256;

/// What the group changed of what is missing; `None`: not missing any more.
pub(super) type Missing = BTreeMap<(VolumeId, SegmentId), Option<v1::MissingSegment>>;

impl Group<'_, '_> {
    pub(super) fn missing(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<Option<v1::MissingSegment>, ApplyError> {
        if let Some(known) = self.missing.get(&(volume, segment)) {
            return Ok(known.clone());
        }
        let key = local::missing(volume, segment);
        let found = self.generation.db.get_cf(self.generation.local(), key);
        let found = found.map_err(ApplyError::Write)?;
        let decoded = found.map(|bytes| v1::MissingSegment::decode(bytes.as_slice()));
        Ok(decoded
            .transpose()
            .map_err(|error| Corruption::Store(format!("a missing segment: {error}")))?)
    }

    pub(super) fn set_missing(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        old: Option<&v1::MissingSegment>,
        new: Option<v1::MissingSegment>,
    ) {
        let indexes = |record: &v1::MissingSegment| {
            let (since, is_pending) = (position(record.since), record.quarantine.is_empty());
            let pending = is_pending.then(|| local::pending(volume, since, segment));
            let wanted =
                (is_pending && record.wanted).then(|| local::wanted(volume, since, segment));
            pending.into_iter().chain(wanted)
        };
        for index in old.into_iter().flat_map(indexes) {
            self.delete_local(&index);
        }
        let key = local::missing(volume, segment);
        match &new {
            Some(record) => self.put_local(&key, &record.encode_to_vec()),
            None => self.delete_local(&key),
        }
        for index in new.iter().flat_map(indexes) {
            self.put_local(&index, &[]);
        }
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            copy_state::count(&mut known.copies, old, new.as_ref());
        }
        self.missing.insert((volume, segment), new);
        self.copies_changed.insert(volume);
    }

    /// Segments that came with these changes are not in this region's bucket yet: those of a mirror's source, and those that a mount
    /// had stored there when the volume was handed over and that are named here now, by ids of an earlier epoch.
    pub(super) fn note_segments(
        &mut self,
        volume: VolumeId,
        changes: &[Change],
        at: Position,
        mirrored: bool,
    ) -> Result<(), ApplyError> {
        for change in changes {
            let (None, Some(new), Some(Tag::Segment)) =
                (&change.old, &change.new, Tag::of(&change.key))
            else {
                continue;
            };
            let Some(segment) = keys::number(&change.key, 0).map(SegmentId) else {
                continue;
            };
            if !mirrored && segment.epoch() == at.epoch {
                continue;
            }
            let record = SegmentRecord::decode(&change.key, new)?;
            let old = self.missing(volume, segment)?;
            // A restoration may bring back a segment that is still being copied for the target.
            let since = old.as_ref().map_or(at, |old| position(old.since));
            let missing = v1::MissingSegment {
                // The ids that a mount had left are used; its object may be in either bucket.
                look: segment.epoch() != at.epoch,
                ..missing_since(since, &record)
            };
            self.set_missing(volume, segment, old.as_ref(), Some(missing));
        }
        Ok(())
    }

    /// Notes of what the segments that compaction brought were made: they may be built from that in this region's bucket.
    pub(super) fn note_relocated(
        &mut self,
        volume: VolumeId,
        relocate: &v1::Relocate,
    ) -> Result<(), ApplyError> {
        for brought in &relocate.segments {
            let segment = SegmentId(brought.id);
            let Some(old) = self.missing(volume, segment)? else {
                continue;
            };
            let moves = relocate.moves.iter();
            let sources = moves.filter(|each| each.to_segment == brought.id);
            let mut new = old.clone();
            for source in sources.map(|each| each.from_segment) {
                if new.made_of.len() < MADE_OF_MAX && !new.made_of.contains(&source) {
                    new.made_of.push(source);
                }
            }
            if new != old {
                self.set_missing(volume, segment, Some(&old), Some(new));
            }
        }
        Ok(())
    }

    /// The segment lost its last reference. `true`: its object is not in this region's bucket, or does not wait for deletion yet.
    pub(super) fn freed_before_copied(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        at: Position,
    ) -> Result<bool, ApplyError> {
        let former = self.former(volume, segment)?.filter(|it| !it.is_stored);
        let former = former.and_then(|it| it.segment);
        let Some(old) = self.missing(volume, segment)? else {
            // After a load, the scan has not reached it, and it never will.
            let unchecked = former.map(|it| v1::MissingSegment {
                since: Some(Position::START.into()),
                length: it.length,
                checksum: it.checksum,
                look: true,
                freed: Some(at.into()),
                ..v1::MissingSegment::default()
            });
            let is_unchecked = unchecked.is_some();
            if is_unchecked {
                self.set_missing(volume, segment, None, unchecked);
            }
            return Ok(is_unchecked);
        };
        let since = position(old.since);
        let known = self.memory.volumes.get(&volume);
        let target = known.and_then(|known| known.copies.target);
        let is_needed = target.is_some_and(|target| since <= target.into())
            || known.is_some_and(|known| is_backed_up(&known.copies, at))
            || self.is_retained(volume, at)?;
        if old.quarantine.is_empty() {
            // A copier must look for a former segment, whose object may be the only one of its data.
            if is_needed || old.look && former.is_some() {
                let kept = v1::MissingSegment {
                    freed: Some(at.into()),
                    ..old.clone()
                };
                self.set_missing(volume, segment, Some(&old), Some(kept));
                return Ok(true);
            }
            self.leave_gap(volume, since, at);
        }
        self.set_missing(volume, segment, Some(&old), None);
        // Something may lie there.
        Ok(!old.replace && !old.look)
    }

    /// Whether a hold, or the backup of a promoted volume, needs what is freed at this position.
    fn is_retained(&self, volume: VolumeId, freed: Position) -> Result<bool, ApplyError> {
        let Some(known) = self.memory.volumes.get(&volume) else {
            return Ok(false);
        };
        let retention = query::retention(&self.overlay, volume)?;
        let oldest = known.copied_from(&retention);
        Ok(oldest.is_some_and(|it| it < freed)
            && self.has_level(volume, Feature::MirrorHolds.version())?)
    }

    /// Something that positions from `from` on and before `to` refer to will never be copied.
    fn leave_gap(&mut self, volume: VolumeId, from: Position, to: Position) {
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            add_gap(&mut known.copies.gaps, from, to);
            for (_, whole) in known.watched.range_mut(from..to) {
                *whole = false;
            }
        }
    }

    /// A segment was freed because its data is at its former place again. A target must not wait for it, since
    /// its bucket may be lost.
    pub(super) fn stop_copying(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        time: UnixNanos,
    ) -> Result<(), ApplyError> {
        match self.missing(volume, segment)? {
            Some(freed) => self.drop_kept(volume, segment, &freed, time),
            None => Ok(()),
        }
    }

    /// A freed segment that was kept for a target is not copied after all.
    fn drop_kept(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
        kept: &v1::MissingSegment,
        time: UnixNanos,
    ) -> Result<(), ApplyError> {
        let freed = position(kept.freed);
        if let Some(known) = self.memory.volumes.get_mut(&volume)
            && !is_needless(&known.copies, kept)
        {
            let target = position(known.copies.target);
            tracing::warn!(volume = known.record.name, segment = segment.0, %target, "objects that this position refers to no longer exist; a later position becomes \
                 the target");
            give_up_target(&mut known.copies);
            if is_backed_up(&known.copies, freed) {
                self.next_backup_set(volume);
            }
        }
        self.leave_gap(volume, position(kept.since), freed);
        self.set_missing(volume, segment, Some(kept), None);
        // Who copied it may have ended before saying so.
        self.queue_deletion(volume, (segment, kept.length), time, freed)
    }

    /// The records of the volume are held as they are: this may be the position that is to be complete next.
    pub(super) fn note_pin(&mut self, replay: &v1::Replay, time: UnixNanos) {
        let volume = VolumeId(replay.volume);
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            // A new leader that has nothing to show says nothing.
            known.copies.shown = replay.shown.or(known.copies.shown);
            name_target(&mut known.copies, known.digest.position, time);
            self.copies_changed.insert(volume);
        }
    }

    pub(super) fn segment(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<Option<SegmentRecord>, ApplyError> {
        let key = keys::segment(volume, segment);
        let found = self.overlay.get(&key)?;
        let record = found.map(|value| SegmentRecord::decode(&key, &value));
        Ok(record.transpose()?)
    }

    /// The region gets a bucket of its own; its walk over the records begins.
    pub(super) fn second_bucket(&mut self, ask: &v1::SecondBucket) -> Answer {
        let volume = VolumeId(ask.volume);
        let known = self.memory.known(volume)?;
        if ask.on_demand() {
            demand::expect_allowed(known, ask.own.is_some())?;
        }
        let mut is_refilled = false;
        if let Some(own) = &ask.own {
            let storage = known.record.storage.as_ref();
            let same = storage.is_some_and(|storage| storage.uuid == own.uuid);
            if known.record.mirror.is_none() && !same {
                return Err(invalid(
                    "this cluster is the volume's source, so its objects cannot move to another \
                     bucket",
                ));
            }
            if !same && known.record.second.is_some() && known.backup.mirror.is_some() {
                return Err(invalid(
                    "the mirror's backup is in its present replica bucket: run `heliofs backup rm` \
                     first",
                ));
            }
            known.record.block_store = store_followed(&known.record, Some(own));
            // With two buckets already: another address or other keys; or another bucket, to be filled anew.
            let before = known.record.storage.replace(own.clone());
            if known.record.second.is_none() {
                known.record.second = before;
                if let Some(mirror) = &mut known.record.mirror {
                    mirror.shared = false;
                }
            }
            is_refilled = !same || ask.emptied;
            if is_refilled {
                begin_walk(&mut known.copies);
            }
        }
        if let Some(rate) = ask.copy_bytes_per_second {
            known.record.copy_bytes_per_second = rate;
        }
        if let Some(on_demand) = ask.on_demand {
            demand::set_mode(&mut known.copies, on_demand);
        }
        if ask.retry && known.copies.walk == 0 {
            begin_recount(&mut known.copies);
        }
        if is_refilled {
            let head = known.digest.position;
            self.doubt_stored_formers(volume, head)?;
            self.next_backup_set(volume);
        }
        if let Some(inherited) = &ask.inherited {
            self.inherit_backup(volume, inherited);
        }
        self.copies_changed.insert(volume);
        self.put_volume(volume);
        Ok(LocalReply::Done)
    }

    pub(super) fn copies_needed(&mut self, time: UnixNanos, needed: &v1::CopiesNeeded) -> Answer {
        let volume = VolumeId(needed.volume);
        let known = self.memory.known(volume)?;
        let state = &mut known.copies;
        if state.walk == 0 || state.walk != needed.walk {
            return Err(invalid("that scan has finished"));
        }
        let first = state.first_walk;
        let walked = state.walked;
        let head = known.digest.position;
        if let Some(last) = needed.segments.last() {
            state.walked = state.walked.max(*last);
        }
        if needed.last {
            state.walk = 0;
            state.first_walk = false;
            // Everything is looked at now: the next check is due an interval later.
            let check = state.check.get_or_insert_default();
            check.ended = check.ended.max(time.0);
            if first {
                state.walk_ended = Some(head.into());
                // What was freed before the walk came to it was not copied, and nobody knows what that was.
                self.leave_gap(volume, Position::START, head);
            }
        }
        self.copies_changed.insert(volume);
        for segment in needed.segments.iter().copied().map(SegmentId) {
            if segment.0 <= walked {
                // Proposed twice.
                continue;
            }
            match self.missing(volume, segment)? {
                Some(old) if !old.quarantine.is_empty() => {
                    let again = v1::MissingSegment {
                        quarantine: String::new(),
                        // As one that is lost: what was complete without it stays so.
                        since: Some(head.into()),
                        ..old.clone()
                    };
                    self.set_missing(volume, segment, Some(&old), Some(again));
                }
                Some(_) => {}
                None if first => {
                    if let Some(record) = self.segment(volume, segment)? {
                        let missing = missing_since(Position::START, &record);
                        self.set_missing(volume, segment, None, Some(missing));
                    }
                }
                None if self.is_on_demand(volume) => {
                    let bytes = self.segment(volume, segment)?.map_or(0, |it| it.length);
                    self.count_held(volume, segment, bytes.cast_signed());
                }
                None => {}
            }
        }
        Ok(LocalReply::Done)
    }

    pub(super) fn copy_report(&mut self, time: UnixNanos, report: &v1::CopyReport) -> Answer {
        let volume = VolumeId(report.volume);
        let known = self.memory.known(volume)?;
        let own = known.record.storage.as_ref();
        if own.is_none_or(|own| own.uuid != report.bucket) {
            return Err(invalid("the report is about another bucket"));
        }
        known.copies.pulled_bytes += report.pulled_bytes;
        if let Some(check) = &report.check {
            note_check(known.copies.check.get_or_insert_default(), check, time);
        }
        let loading = known.is_loading();
        let head = known.digest.position;
        self.copies_changed.insert(volume);
        for segment in report.stored.iter().copied().map(SegmentId) {
            self.set_former_stored(volume, segment, true)?;
            match self.missing(volume, segment)? {
                Some(old) => {
                    self.release_kept(volume, segment, time)?;
                    self.set_missing(volume, segment, Some(&old), None);
                    let copies = &mut self.memory.known(volume)?.copies;
                    copies.copied_segments += 1;
                    copies.copied_bytes += old.length;
                    if let Some(freed) = old.freed.map(Position::from) {
                        if is_backed_up(copies, freed) {
                            copies.backup_bytes += old.length;
                        }
                        self.queue_deletion(volume, (segment, old.length), time, freed)?;
                    } else if !loading && self.segment(volume, segment)?.is_none() {
                        self.queue_deletion(volume, (segment, old.length), time, head)?;
                    } else {
                        self.count_held(volume, segment, old.length.cast_signed());
                    }
                }
                // It was freed while somebody copied it. While records are loaded nobody can tell.
                None if !loading && self.segment(volume, segment)?.is_none() => {
                    self.queue_deletion(volume, (segment, 0), time, head)?;
                }
                // Reported twice.
                None => {}
            }
        }
        for bad in &report.bad {
            let segment = SegmentId(bad.segment);
            if let Some(old) = self.missing(volume, segment)? {
                if old.freed.is_some() {
                    self.drop_kept(volume, segment, &old, time)?;
                    continue;
                }
                // A load frees segments without noting that here.
                if !loading && self.segment(volume, segment)?.is_none() {
                    self.set_missing(volume, segment, Some(&old), None);
                    self.queue_deletion(volume, (segment, old.length), time, head)?;
                    continue;
                }
                tracing::error!(
                    volume = self.name(volume),
                    segment = segment.0,
                    why = bad.reason,
                    "a segment cannot be copied"
                );
                let quarantined = v1::MissingSegment {
                    quarantine: bad.reason.clone(),
                    ..old.clone()
                };
                self.set_missing(volume, segment, Some(&old), Some(quarantined));
            }
        }
        for lost in &report.lost {
            let segment = SegmentId(lost.segment);
            self.set_former_stored(volume, segment, false)?;
            let old = self.missing(volume, segment)?;
            let Some(record) = self.segment(volume, segment)? else {
                continue;
            };
            if let Some(old) = old {
                if lost.replace && !old.replace {
                    let again = v1::MissingSegment {
                        replace: true,
                        ..old.clone()
                    };
                    self.set_missing(volume, segment, Some(&old), Some(again));
                }
                continue;
            }
            tracing::warn!(
                volume = self.name(volume),
                segment = segment.0,
                "an object in the replica bucket is missing or corrupt; copying it again"
            );
            let missing = v1::MissingSegment {
                replace: lost.replace,
                // A read has missed it, unless a check has.
                wanted: self.is_on_demand(volume) && report.check.is_none(),
                ..missing_since(head, &record)
            };
            self.count_held(volume, segment, -record.length.cast_signed());
            self.set_missing(volume, segment, None, Some(missing));
            let copies = &mut self.memory.known(volume)?.copies;
            copies.lost_segments += 1;
            if report.check.is_some()
                && let Some(check) = &mut copies.check
            {
                let counts = match check.under_way {
                    true => &mut check.now,
                    // Its last report brought these.
                    false => &mut check.last,
                };
                counts.get_or_insert_default().own_lost += 1;
            }
        }
        for segment in &report.wanted {
            self.want(volume, SegmentId(*segment))?;
        }
        Ok(LocalReply::Done)
    }
}

/// A segment that the region's bucket may lack, and that is looked for there first.
fn missing_since(since: Position, record: &SegmentRecord) -> v1::MissingSegment {
    v1::MissingSegment {
        since: Some(since.into()),
        length: record.length,
        checksum: record.checksum,
        look: true,
        ..v1::MissingSegment::default()
    }
}

/// A check begins, goes on or ends. What belongs to another one is passed over.
fn note_check(state: &mut v1::CheckState, report: &v1::CheckReport, time: UnixNanos) {
    if !state.under_way && report.number == state.number + 1 {
        state.number = report.number;
        state.under_way = true;
        state.groups = 0;
        state.now = Some(v1::CheckCounts::default());
        return;
    }
    if !state.under_way || report.number != state.number || report.groups < state.groups {
        return;
    }
    let before = state.now.take().unwrap_or_default();
    let counts = v1::CheckCounts {
        own_lost: before.own_lost,
        ..report.counts.clone().unwrap_or_default()
    };
    state.groups = report.groups;
    if report.done {
        state.under_way = false;
        state.ended = time.0;
        state.checks += 1;
        state.last = Some(counts);
    } else {
        state.now = Some(counts);
    }
}

/// Everything that the records name may be missing, and is looked for.
pub(super) fn begin_walk(state: &mut v1::CopyState) {
    begin_recount(state);
    state.first_walk = true;
    give_up_target(state);
}

/// Begins a walk that retries the quarantined segments, and counts those that the bucket holds.
pub(super) fn begin_recount(state: &mut v1::CopyState) {
    state.walks += 1;
    state.walk = state.walks;
    (state.walked, state.held_bytes) = (0, 0);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_counted_once_whoever_reports_it() {
        let mut state = v1::CheckState::default();
        let report = |number, groups, source_lost, done| v1::CheckReport {
            number,
            groups,
            counts: Some(v1::CheckCounts {
                source_lost,
                ..v1::CheckCounts::default()
            }),
            done,
        };
        let mut note = |report, time| note_check(&mut state, &report, UnixNanos(time));
        note(report(1, 0, 0, false), 10);
        note(report(1, 64, 2, false), 20);
        // Of one that lost its lease meanwhile.
        note(report(1, 32, 9, false), 21);
        note(report(1, 256, 3, true), 30);
        note(report(1, 256, 7, true), 31);
        assert_eq!((state.checks, state.ended, state.under_way), (1, 30, false));
        assert_eq!(state.last.unwrap().source_lost, 3);
    }
}
