//! A volume that is a mirror: it is loaded, then entries of the source's changelog are replayed, each once and in order.

use std::borrow::Cow;
use std::collections::BTreeMap;

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::lineage;
use heliofs_proto::planted::Bug;
use heliofs_proto::v1::{self, MirrorState};
use meta_core::records::{HeadRecord, Record};
use meta_core::{Sums, keys, query};
use prost::Message;

use super::copies::begin_walk;
use super::{Answer, ApplyError, Group, Halt, NO_SUCH_VOLUME, Outcome, Refused, invalid};
use crate::replies::LocalReply;
use crate::store::deletion_queue::QueueStart;
use crate::store::digests::Digest;
use crate::store::local::Place;
use crate::store::objects::store_followed;
use crate::store::state::{Incoming, Known};
use crate::store::{epoch_begin, halves, local};

impl<'e> Group<'_, 'e> {
    /// The refusal of a command whose volume is a mirror: it takes no position, since positions are the source's.
    pub(super) fn read_only(&self, command: &v1::Command) -> Option<Outcome> {
        let known = self.memory.volumes.get(&VolumeId(command.volume))?;
        known.record.mirror.as_ref()?;
        Some(Outcome::refusal(v1::Reply {
            error: FsError::ReadOnly.into(),
            position: Some(known.digest.position.into()),
            ..v1::Reply::default()
        }))
    }

    /// Applies what follows the volume's position; what it has is passed over; a gap stops the mirror.
    pub(super) fn replay(&mut self, index: u64, replay: &'e v1::Replay) -> Answer {
        let volume = VolumeId(replay.volume);
        if self.swapped.contains(&volume) {
            return Err(invalid("the volume was loaded in this very entry"));
        }
        for entry in &replay.entries {
            let known = self.memory.known(volume)?;
            let state = known.record.mirror.as_ref().map(v1::MirrorOf::state);
            if state != Some(MirrorState::Following) {
                return Err(invalid("the volume is no mirror that follows"));
            }
            let head = known.digest.position;
            let position = entry.position.map(Position::from).unwrap_or_default();
            if position.seq <= head.seq {
                // Proposed twice, by a leader and by its successor.
                continue;
            }
            let Some(command) = &entry.command else {
                let why = format!("entry {position} holds no command");
                return self.stop_mirror(volume, why);
            };
            if position != meta_core::next_position(head, command) {
                let why = format!("entry {position} came after {head}: entries are missing");
                return self.stop_mirror(volume, why);
            }
            if command.volume != volume.0 {
                let why = format!("entry {position} is of volume {}", command.volume);
                return self.stop_mirror(volume, why);
            }
            // Its answer was the source's to give.
            self.command(index, UnixNanos(entry.time), Cow::Borrowed(command))?;
            if Bug::ReplayedTwice.is_planted() && position.seq.is_multiple_of(100) {
                self.command(index, UnixNanos(entry.time), Cow::Borrowed(command))?;
            }
        }
        let known = self.memory.known(volume)?;
        for beat in &replay.beats {
            known.digest.compare(&known.record.name, beat);
        }
        Ok(LocalReply::Replayed(known.digest.position))
    }

    fn stop_mirror(&mut self, volume: VolumeId, why: String) -> Answer {
        self.stop_following(volume, why, false)
    }

    /// With `reloads`, the mirror recovers by itself, so the stop is not logged as an error.
    fn stop_following(&mut self, volume: VolumeId, why: String, reloads: bool) -> Answer {
        let known = self.memory.known(volume)?;
        let Some(mirror) = &mut known.record.mirror else {
            return Err(invalid("the volume is not a mirror"));
        };
        if mirror.state() == MirrorState::Loading {
            return Err(invalid("the volume is being loaded"));
        }
        let name = &known.record.name;
        if reloads {
            tracing::info!(volume = name, why, "the mirror will be loaded again");
        } else {
            tracing::error!(volume = name, why, "the mirror of this volume has stopped");
        }
        mirror.set_state(MirrorState::Stopped);
        mirror.followed = false;
        mirror.reason.clone_from(&why);
        self.put_volume(volume);
        Err(invalid(why))
    }

    pub(super) fn mirror_stop(&mut self, stop: &v1::MirrorStop) -> Answer {
        let volume = VolumeId(stop.volume);
        let mirror = self.memory.known(volume)?.record.mirror.as_ref();
        let followed = mirror.is_some_and(|it| it.state() == MirrorState::Following || it.followed);
        match self.stop_following(volume, stop.reason.clone(), stop.reload) {
            Err(Refused(LocalReply::Invalid(why))) if why == stop.reason => {}
            other => return other,
        }
        if stop.reload
            && let Some(mirror) = &mut self.memory.known(volume)?.record.mirror
        {
            mirror.reload = true;
            mirror.followed = followed;
            self.put_volume(volume);
        }
        Ok(LocalReply::Done)
    }

    /// One that was destroyed here is loaded again by whoever follows the source.
    pub(super) fn mirror_wanted(&mut self, name: &str) -> Answer {
        if !self.memory.away.remove(name) {
            return Err(NO_SUCH_VOLUME);
        }
        self.delete_local(&local::away(name));
        Ok(LocalReply::Done)
    }

    /// What was handed over is not taken back any more: an undo names the position before.
    pub(super) fn seal(
        &mut self,
        index: u64,
        time: UnixNanos,
        demote: &v1::VolumeDemote,
    ) -> Answer {
        let volume = VolumeId(demote.volume);
        let known = self.memory.known(volume)?;
        let position = known.digest.position;
        let at = demote.at.map(Position::from).unwrap_or_default();
        let handed_over = |mirror: &&mut v1::MirrorOf| mirror.was_handed_over();
        let Some(mirror) = known.record.mirror.as_mut().filter(handed_over) else {
            return Err(invalid("the volume was taken back"));
        };
        let same = mirror.source == demote.successor;
        let other = format!("the volume was handed over to {}", mirror.source);
        if at != position {
            if same && mirror.sealed && at < position {
                // Asked twice.
                return Ok(LocalReply::Replayed(position));
            }
            return Err(invalid(format!("{other} at {position}")));
        }
        if same {
            mirror.sealed = true;
            self.put_volume(volume);
        }
        // Whoever reads the log knows the position and not to whom the volume was handed over: it is taken either way.
        self.command(index, time, Cow::Owned(sealed(volume)))?;
        if !same {
            return Err(invalid(other));
        }
        let position = self.memory.known(volume)?.digest.position;
        Ok(LocalReply::Replayed(position))
    }

    /// No command of the volume takes effect from here on; the answer is the position that it stays at.
    pub(super) fn hand_over(&mut self, index: u64, demote: &v1::VolumeDemote) -> Answer {
        let volume = VolumeId(demote.volume);
        let known = self.memory.known(volume)?;
        let position = known.digest.position;
        match &known.record.mirror {
            None if demote.undo => return Ok(LocalReply::Replayed(position)),
            None => {}
            Some(mirror) if demote.undo => {
                let at = demote.at.map(Position::from).unwrap_or_default();
                let same = mirror.source == demote.successor && at == position;
                if !mirror.was_handed_over() || !same {
                    return Err(invalid(format!(
                        "the volume was not handed over to {} at {at}: there is nothing to take back",
                        demote.successor
                    )));
                }
                if mirror.prefix != known.record.name {
                    known.record.prefix.clone_from(&mirror.prefix);
                }
                known.record.mirror = None;
                self.record_take_back(index, volume)?;
                self.drop_incoming(volume);
                self.put_volume(volume);
                return Ok(LocalReply::Replayed(position));
            }
            Some(mirror) if mirror.was_handed_over() && mirror.source == demote.successor => {
                return Ok(LocalReply::Replayed(position));
            }
            Some(mirror) if demote.hand_over => {
                let who = match mirror.was_handed_over() {
                    true => "was handed over to",
                    false => "is a mirror of",
                };
                return Err(invalid(format!(
                    "the volume {who} {}, so this cluster cannot hand it over",
                    mirror.source_url()
                )));
            }
            // It is not written here: that is all that is asked for.
            Some(_) => return Ok(LocalReply::Replayed(position)),
        }
        let prefix = match known.record.prefix.as_str() {
            "" => known.record.name.clone(),
            prefix => prefix.to_owned(),
        };
        known.record.mirror = Some(v1::MirrorOf {
            source: demote.successor.clone(),
            volume: known.record.name.clone(),
            prefix,
            state: MirrorState::Stopped.into(),
            reason: match demote.reason.as_str() {
                "" => demoted_at(position, &demote.successor),
                reason => format!("demoted at {position}: {reason}"),
            },
            demotion_reason: demote.reason.clone(),
            handed_over: true,
            superseded: !demote.hand_over,
            // Sessions of the time before are told to come back.
            load: 1,
            ..v1::MirrorOf::default()
        });
        self.put_volume(volume);
        Ok(LocalReply::Replayed(position))
    }

    /// Tells every later leader that the sessions may have locks for which they have no claims.
    fn record_take_back(&mut self, index: u64, volume: VolumeId) -> Result<(), ApplyError> {
        let settings = query::settings(&self.overlay, volume)?;
        if settings.is_some_and(|it| it.has(Feature::SessionClaims)) {
            self.put_local(&local::taken_back(volume), &index.to_be_bytes());
        }
        Ok(())
    }

    /// The mirror becomes the volume: a new epoch, in which commands take effect.
    pub(super) fn promote(
        &mut self,
        index: u64,
        time: UnixNanos,
        promote: &v1::MirrorPromote,
    ) -> Answer {
        let volume = VolumeId(promote.volume);
        if self.swapped.contains(&volume) {
            return Err(invalid("the volume was loaded in this very entry"));
        }
        let known = self.memory.known(volume)?;
        let at = promote.at.map(Position::from).unwrap_or_default();
        let (head, time_before) = (known.digest.position, known.digest.time);
        // What a changelog reader sees decides alone, so that it can tell whether this took effect.
        if head != at || promote.epoch <= head.epoch.0 {
            return Err(invalid(format!("the mirror is at {head}, not at {at}")));
        }
        let whole = |mirror: &mut v1::MirrorOf| mirror.state() != MirrorState::Loading;
        let Some(mirror) = known.record.mirror.take_if(whole) else {
            return Err(invalid("the volume is not a mirror, or is being loaded"));
        };
        if mirror.prefix != known.record.name {
            known.record.prefix.clone_from(&mirror.prefix);
        }
        known.record.fence.clone_from(&promote.fence);
        if std::mem::take(&mut known.copies.on_demand) {
            self.copies_changed.insert(volume);
        }
        if promote.checks_formers {
            self.doubt_stored_formers(volume, head)?;
        }
        self.left_source(volume, &mirror)?;
        // A copy that is not whole is of a source that is not followed any more.
        self.drop_incoming(volume);
        self.put_volume(volume);
        // Whoever has all of the epoch before goes on here, also if nothing was replayed since a copy was loaded.
        let place = Place {
            seq: head.seq + 1,
            epoch: head.epoch,
            index,
            time_before,
            mirrored: true,
        };
        // The records of a dump or a backup are not exactly those that a mirror has at this position.
        // Without the place, the mirror loads a copy.
        if mirror.source != v1::Volume::LOADED_FROM {
            self.put_local(&local::place(volume, place.seq), &place.encode());
        }
        let begin = epoch_begin(volume, promote.epoch, promote.digest.clone());
        self.command(index, time, Cow::Owned(begin))?;
        let position = self.memory.known(volume)?.digest.position;
        Ok(LocalReply::Replayed(position))
    }

    /// From here on parts of a copy may arrive; what is served stays until the copy is whole.
    pub(super) fn load_begin(&mut self, begin: &v1::MirrorLoadBegin) -> Answer {
        let volume = VolumeId(begin.volume);
        let Some(mirror) = &begin.mirror else {
            return Err(invalid("a mirror needs a source"));
        };
        if volume.0 == 0 || begin.name.is_empty() {
            return Err(invalid("a mirror needs the volume's id and a name"));
        }
        if !halves::has_halves(volume) {
            return Err(invalid(format!(
                "volume id {volume} is too large to be mirrored"
            )));
        }
        if self.destroyed.contains(&volume) || self.swapped.contains(&volume) {
            // By the same entry: its records are removed behind everything else that the group writes.
            return Err(invalid(
                "the volume has just been destroyed or loaded: try again",
            ));
        }
        if let Some(other) = self.named_so(begin) {
            return Err(Refused(LocalReply::VolumeExists(other)));
        }
        let before = self.memory.volumes.get(&volume);
        let theirs = begin.storage.as_ref().map(|it| lineage::origin(&it.uuid));
        // Its objects would replace those of the backup that have the same names.
        if let Some(known) = before.filter(|it| it.backup.mirror.is_some())
            && theirs.is_some_and(|it| Some(it) != known.record.origin())
        {
            return Err(invalid(
                "the source has another volume than the one in this mirror's backup: run `heliofs \
                 backup rm` here first",
            ));
        }
        let load = match before.map(|known| known.record.mirror.as_ref()) {
            None => 1,
            Some(Some(known)) => known.load.max(known.loading) + 1,
            Some(None) => {
                return Err(invalid(format!(
                    "volume {volume} exists in this cluster and is not a mirror: a mirrored \
                     volume keeps its id, so the existing volume would have to be destroyed first"
                )));
            }
        };
        self.drop_incoming(volume);
        let incoming = Incoming {
            record: v1::MirrorIncoming {
                load,
                parts: 0,
                begin: Some(begin.clone()),
            },
            sums: Sums::default(),
        };
        self.put_sealed(&local::incoming(volume), &incoming.record.encode_to_vec());
        let known = self.memory.volumes.entry(volume).or_insert_with(|| Known {
            record: v1::Volume {
                id: volume.0,
                name: begin.name.clone(),
                storage: begin.storage.clone(),
                block_store: begin.block_store.clone(),
                settings: begin.settings,
                mirror: Some(v1::MirrorOf {
                    state: MirrorState::Loading.into(),
                    reason: String::new(),
                    load: 0,
                    shared: true,
                    ..mirror.clone()
                }),
                ..v1::Volume::default()
            },
            ..Known::default()
        });
        known.incoming = Some(incoming);
        if let Some(mirror) = &mut known.record.mirror {
            mirror.loading = load;
        }
        if self.memory.next_volume <= volume.0 {
            self.memory.next_volume = volume.0 + 1;
            let next = self.memory.next_volume.to_be_bytes();
            self.put_local(local::NEXT_VOLUME, &next);
        }
        self.put_volume(volume);
        Ok(LocalReply::Load(load))
    }

    /// Another volume that has the name of one that is loaded.
    fn named_so(&self, begin: &v1::MirrorLoadBegin) -> Option<VolumeId> {
        let mut others = self.memory.volumes.iter();
        others
            .find(|(id, known)| id.0 != begin.volume && known.record.name == begin.name)
            .map(|(id, _)| *id)
    }

    /// What has arrived of a copy goes, and so does whatever else lies in the half that is not in use.
    pub(super) fn drop_incoming(&mut self, volume: VolumeId) {
        let [_, (from, to)] = self.generation.halves.places().both(volume);
        let replicated = self.generation.replicated();
        self.batch.delete_range_cf(replicated, from, to);
        self.delete_local(&local::incoming(volume));
        self.delete_local_range(local::incoming_sums(volume));
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.incoming = None;
        }
    }

    /// The copy of a load that is under way, or why there is none.
    fn loading(&mut self, volume: VolumeId, load: u64) -> Result<&mut Incoming, Halt> {
        let incoming = self.memory.known(volume)?.incoming.as_mut();
        incoming
            .filter(|incoming| incoming.record.load == load)
            .ok_or_else(|| invalid(format!("load {load} is not in progress")))
    }

    pub(super) fn load(&mut self, load: &v1::MirrorLoad) -> Answer {
        let volume = VolumeId(load.volume);
        let incoming = self.loading(volume, load.load)?;
        let (part, parts) = (load.part, incoming.record.parts);
        if part != parts {
            return Err(invalid(format!("received part {part} instead of {parts}")));
        }
        let (from, to) = keys::volume_range(volume);
        let head = keys::head(volume);
        let fits =
            |record: &v1::StoredRecord| from <= record.key && record.key < to && record.key != head;
        if !load.records.iter().all(fits) {
            return Err(invalid(
                "received a record of another volume, or the head record before the end",
            ));
        }
        incoming.record.parts += 1;
        for record in &load.records {
            incoming.sums.add(&record.key, &record.value);
        }
        let sums = incoming.sums.clone();
        let record = incoming.record.encode_to_vec();
        // Not `put_volume`: nothing that anybody watches has changed.
        self.put_sealed(&local::incoming(volume), &record);
        // A part has thousands of records, so it changes all sums.
        for bucket in 0..=u8::MAX {
            let sum = sums.get(bucket);
            self.put_local(&local::incoming_sum(volume, bucket), &sum.to_le_bytes());
        }
        let places = self.generation.halves.places();
        let replicated = self.generation.replicated();
        for record in &load.records {
            let key = places.beside(&record.key);
            self.batch.put_cf(replicated, key, &record.value);
        }
        Ok(LocalReply::Done)
    }

    /// The copy takes the place of what was served. The entry stands alone in its group (see [`super::stands_alone`]).
    pub(super) fn load_end(&mut self, index: u64, end: &v1::MirrorLoadEnd) -> Answer {
        let volume = VolumeId(end.volume);
        let incoming = self.loading(volume, end.load)?;
        let sums = incoming.sums.clone();
        if end.digest != sums.total().to_le_bytes()[..] {
            return Err(invalid(
                "the received records differ from those that were sent",
            ));
        }
        let key = keys::head(volume);
        let head = HeadRecord::decode(&key, &end.head)
            .map_err(|error| invalid(format!("the received head record is invalid: {error}")))?;
        let begin = incoming.record.begin.clone().unwrap_or_default();
        if let Some(other) = self.named_so(&begin) {
            return Err(Refused(LocalReply::VolumeExists(other)));
        }
        let forked = self.take_fork(volume)?;
        let known = self.memory.known(volume)?;
        let (served, at) = (known.record.clone(), known.digest.position);
        // What was shown before is a part of what is shown now.
        let goes_on =
            !forked && at <= head.position && query::other_epoch(&head.epochs, at).is_none();
        let record = follows(&served, &begin, end.load, goes_on);
        let keeps_holds = self.has_level(volume, Feature::MirrorHolds.version())?;
        self.keep_across_load(&served, goes_on && record.second.is_some())?;
        let before = self.memory.volumes.remove(&volume).ok_or(NO_SUCH_VOLUME)?;
        let mut slots = before.slots;
        for slot in slots.values_mut() {
            let is_kept = keeps_holds && slot.is_hold();
            if !is_kept {
                // Its own mirrors have another history, or other places of it.
                "the volume was reloaded".clone_into(&mut slot.invalid);
            } else if !goes_on {
                // Its position says nothing about the new history.
                slot.oldest = Some(Position::START.into());
            }
            if is_kept || !goes_on {
                (slot.began, slot.confirmed) = (Some(head.position.into()), None);
                (slot.commit_seqs, slot.commit_times) = Default::default();
            }
            self.put_local(&local::slot(volume, &slot.name), &slot.encode_to_vec());
        }
        self.memory.dirty.remove(&volume);
        self.delete_local_range(local::places(volume));
        self.delete_local_range(local::all_dirty(volume));
        self.delete_local_range(local::all_pending(volume));
        self.delete_local_range(local::all_wanted(volume));
        self.delete_local_range(local::all_missing(volume));
        self.delete_local_range(local::all_deletions(volume));
        self.delete_local_range(local::all_deletions_of(volume));
        self.delete_local_range(local::incoming_sums(volume));
        self.delete_local(&local::incoming(volume));
        let places = self.generation.halves.places();
        match places.is_upper(&key) {
            true => self.delete_local(&local::upper(volume)),
            false => self.put_local(&local::upper(volume), &[]),
        }
        let replicated = self.generation.replicated();
        self.batch
            .put_cf(replicated, places.beside(&key), &end.head);
        let mut known = Known {
            record,
            regions: before.regions,
            backup: before.backup,
            digest: Digest::new(head.position, head.time, sums),
            // What waited for deletion may live in the history that was loaded; `gc` finds what does not.
            waiting: 0,
            queue_start: QueueStart::default(),
            placed: None,
            slots,
            // What the bucket has is found out again.
            copies: v1::CopyState {
                pending_segments: 0,
                pending_bytes: 0,
                wanted_segments: 0,
                wanted_bytes: 0,
                overdue: None,
                quarantined_segments: 0,
                gaps: Vec::new(),
                shown: before.copies.shown.filter(|_| goes_on),
                ..before.copies
            },
            incoming: None,
            loaded: index,
            watched: BTreeMap::new(),
            changed: Default::default(),
        };
        if known.record.second.is_some() {
            begin_walk(&mut known.copies);
        }
        self.memory.volumes.insert(volume, known);
        self.look_for_formers(volume, head.position)?;
        self.next_backup_set_without_queue(volume);
        self.swapped.insert(volume);
        self.queues_changed.insert(volume);
        self.copies_changed.insert(volume);
        self.sums.insert(volume, [true; 256]);
        self.put_volume(volume);
        self.left_source(volume, &before.record.mirror.unwrap_or_default())?;
        Ok(LocalReply::Replayed(head.position))
    }
}

/// Why a demoted volume is read-only. The successor is empty if it is not known.
pub(super) fn demoted_at(position: Position, successor: &str) -> String {
    match successor {
        "" => format!("demoted at {position}: another region was promoted"),
        _ => format!("demoted at {position}: it is written at {successor}"),
    }
}

/// The command that a final hand-over takes a position with: it opens no epoch, and changes nothing but how far the volume is.
pub fn sealed(volume: VolumeId) -> v1::Command {
    epoch_begin(volume, 0, bytes::Bytes::new())
}

/// The record of a volume that follows its source from now on: of which a copy was loaded, or which `goes_on` with what it had.
pub(super) fn follows(
    before: &v1::Volume,
    begin: &v1::MirrorLoadBegin,
    load: u64,
    goes_on: bool,
) -> v1::Volume {
    let (storage, second) = buckets(before, begin);
    let was = before.mirror.clone().unwrap_or_default();
    let shared = match &begin.storage {
        None => was.shared,
        Some(_) => second.is_none(),
    };
    v1::Volume {
        id: begin.volume,
        name: begin.name.clone(),
        block_store: store_followed(before, storage.as_ref()),
        storage,
        copy_bytes_per_second: before.copy_bytes_per_second,
        settings: begin.settings,
        mirror: Some(v1::MirrorOf {
            state: MirrorState::Following.into(),
            reason: String::new(),
            load,
            loading: 0,
            history_since: match goes_on && was.load > 0 {
                true => was.history_since,
                false => load,
            },
            shared,
            ..begin.mirror.clone().unwrap_or_default()
        }),
        second,
        // What is loaded anew on demand, without a word of the source, keeps what is known.
        fence: match (&begin.storage, was.load) {
            (None, 1..) => before.fence.clone(),
            _ => begin.fence.clone(),
        },
        ..v1::Volume::default()
    }
}

/// The bucket of this region and the other one, when a volume is loaded; without a storage of the source they stay as they are. Who has a bucket keeps it, also a source that was
/// demoted and becomes the mirror of its successor, if that writes into another one.
fn buckets(
    before: &v1::Volume,
    begin: &v1::MirrorLoadBegin,
) -> (Option<v1::StorageConfig>, Option<v1::StorageConfig>) {
    let theirs = begin.storage.clone();
    let ours = before.storage.clone();
    if theirs.is_none() {
        // What is loaded says where its objects are.
        return (ours, before.second.clone());
    }
    let both = ours.as_ref().zip(theirs.as_ref());
    let shared = before.mirror.as_ref().is_some_and(|mirror| mirror.shared);
    if shared || both.is_none_or(|(ours, theirs)| ours.uuid == theirs.uuid) {
        (theirs, None)
    } else {
        (ours, theirs)
    }
}
