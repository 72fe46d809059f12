//! Slots: what a source keeps for mirrors of its volumes.

use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, slot_change::Change};
use prost::Message;

use super::{Answer, Group, Refused, invalid};
use crate::replies::LocalReply;
use crate::store::local;

/// Log that is kept for a mirror at most, if nobody said how much.
const LOG_BYTES_MAX: u64 = 1 << 30;

impl Group<'_, '_> {
    /// Stores a slot and answers with it; `made`: by this command.
    fn put_slot(&mut self, slot: v1::MirrorSlot, made: bool) -> Answer {
        let volume = VolumeId(slot.volume);
        self.put_local(&local::slot(volume, &slot.name), &slot.encode_to_vec());
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.slots.insert(slot.name.clone(), slot.clone());
        }
        Ok(LocalReply::Slot(Box::new(slot), made))
    }

    /// From here on log and segments are kept. One that exists stays as it is, unless it is to begin anew; it then keeps
    /// its cap if none is named.
    pub(super) fn slot_create(&mut self, time: UnixNanos, create: &v1::SlotCreate) -> Answer {
        let Some(asked) = &create.slot else {
            return Err(invalid("a slot needs a name"));
        };
        let known = self.memory.known(VolumeId(asked.volume))?;
        if asked.cluster_id != 0 && known.is_on_demand() {
            return Err(invalid(
                "the source is a mirror that copies on demand, so its bucket lacks objects: follow \
                 the region that accepts writes, or run `heliofs mirror bucket --copy all` there",
            ));
        }
        let before = known.slots.get(&asked.name);
        if let Some(before) = before
            && !create.reset
        {
            return Ok(LocalReply::Slot(Box::new(before.clone()), false));
        }
        let now = Some(v1::Position::from(known.digest.position));
        let mut slot = v1::MirrorSlot {
            began: now,
            url: before.map(|before| before.url.clone()).unwrap_or_default(),
            applied: now,
            complete: now,
            oldest: now,
            paused: before.is_some_and(|before| before.paused),
            log_bytes_max: match (asked.log_bytes_max, before) {
                (0, Some(before)) => before.log_bytes_max,
                (0, None) => LOG_BYTES_MAX,
                (bytes, _) => bytes,
            },
            invalid: String::new(),
            created: time.0,
            reported: time.0,
            ..asked.clone()
        };
        slot.note_commit(known.digest.position, known.digest.time);
        self.put_slot(slot, true)
    }

    /// Has the volume's slots note the time of a commit.
    pub(super) fn note_commit(&mut self, volume: VolumeId, position: Position, time: UnixNanos) {
        let known = self.memory.volumes.get_mut(&volume);
        for slot in known.into_iter().flat_map(|it| it.slots.values_mut()) {
            if slot.note_commit(position, time) {
                let key = local::slot(volume, &slot.name);
                self.batch
                    .put_cf(self.generation.local(), key, slot.encode_to_vec());
            }
        }
    }

    /// Has all slots note the time of the next commit.
    pub(super) fn note_election(&mut self) {
        for (volume, known) in &mut self.memory.volumes {
            for slot in known.slots.values_mut() {
                slot.follows_election = true;
                let key = local::slot(*volume, &slot.name);
                self.batch
                    .put_cf(self.generation.local(), key, slot.encode_to_vec());
            }
        }
    }

    /// A mirror says how far it is. Positions never go back: a report may arrive late.
    pub(super) fn slot_report(&mut self, time: UnixNanos, report: &v1::SlotReport) -> Answer {
        let known = self.memory.known(VolumeId(report.volume))?;
        let slot = known.slots.get(&report.name).cloned();
        let mut slot = slot.ok_or(Refused(LocalReply::NoSuchSlot))?;
        let later = |old: &mut Option<v1::Position>, new: Option<v1::Position>| {
            let latest = old.map(Position::from).max(new.map(Position::from));
            *old = latest.map(Into::into);
        };
        later(&mut slot.applied, report.applied);
        later(&mut slot.complete, report.complete);
        later(&mut slot.oldest, report.oldest);
        slot.reported = slot.reported.max(time.0);
        slot.cluster_id = report.cluster_id;
        if let Some(applied) = report.applied.filter(|_| report.applied_time != 0) {
            let applied = (applied.into(), UnixNanos(report.applied_time));
            slot.note_report(applied, (known.digest.position, known.digest.time));
            slot.url.clone_from(&report.url);
        }
        self.put_slot(slot, false)
    }

    pub(super) fn slot_change(&mut self, change: &v1::SlotChange) -> Answer {
        let volume = VolumeId(change.volume);
        let known = self.memory.known(volume)?;
        let slot = known.slots.get(&change.name).cloned();
        let mut slot = slot.ok_or(Refused(LocalReply::NoSuchSlot))?;
        match &change.change {
            Some(Change::Pause(pause)) => slot.paused = *pause,
            Some(Change::Invalidate(why)) => {
                if slot.invalid.is_empty() {
                    tracing::warn!(
                        volume = known.record.name,
                        slot = slot.name,
                        why,
                        "the log is no longer retained for a mirror's slot"
                    );
                    slot.invalid.clone_from(why);
                }
            }
            Some(Change::Delete(_)) => {
                known.slots.remove(&change.name);
                self.delete_local(&local::slot(volume, &change.name));
                return Ok(LocalReply::Done);
            }
            None => return Err(invalid("this build does not support the change")),
        }
        self.put_slot(slot, false)
    }
}
