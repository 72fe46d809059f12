//! One applied group: any number of log entries, one overlay, one write batch.

mod backups;
mod clock;
mod copies;
mod demand;
mod dirty;
mod former;
mod kept;
mod mirror;
mod mirror_backup;
mod objects;
mod regions;
mod rejoin;
mod slots;

pub use mirror::sealed;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{ClusterId, Position, SegmentId, SessionId, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
use meta_core::records::{Record, SegmentRecord};
use meta_core::{Change, Corruption, Overlay, Stamp, keys};
use openraft::EntryPayload;
use prost::Message;
use rocksdb::WriteBatch;

use self::Halt::{Failed, Refused};
use super::local::{self, KeyRange, Place};
use super::objects::{VOLUME, same_way, store_followed};
use super::seal::Seal;
use super::state::{Generation, Known, Memory, State};
use super::view::LiveView;
use super::{outcomes, segment_index};
use crate::levels;
use crate::observer::AppliedItem;
use crate::raft::types::{Entry, StoredMembership};
use crate::raft::wire;
use crate::replies::{LocalReply, Proposed};

/// A volume's place in the log is recorded at most once in this many entries: a changelog reader that starts in between
/// skips that many entries at most.
const ENTRIES_PER_PLACE: u64 = 64;

/// Mode of a new volume's root, as `mkdir` of a shared directory would have it.
const ROOT_MODE: u32 = 0o777;

/// A volume's first command: it follows from the volume's creation and is in the log only as that.
pub fn volume_init(volume: VolumeId, create: &v1::VolumeCreate) -> v1::Command {
    v1::Command {
        volume: volume.0,
        op: Some(v1::command::Op::VolumeInit(v1::VolumeInit {
            settings: create.settings,
            root_uid: 0,
            root_gid: 0,
            root_mode: ROOT_MODE,
        })),
        ..v1::Command::default()
    }
}

/// Why a group can't be applied: the node must stop.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The records or the log make no sense.
    #[error(transparent)]
    Corruption(#[from] Corruption),
    /// An entry can't be decoded.
    #[error("log entry {index} cannot be decoded: {source}")]
    Entry {
        /// Which.
        index: u64,
        /// Why.
        source: prost::DecodeError,
    },
    /// An entry is beyond this build.
    #[error(
        "log entry {index} has level {level}, but this build supports up to {known}: upgrade this \
         node"
    )]
    Upgrade {
        /// Which.
        index: u64,
        /// What it needs.
        level: u32,
        /// What this build knows.
        known: u32,
    },
    /// The write failed.
    #[error("cannot write the state database: {0}")]
    Write(rocksdb::Error),
}

/// What a group did: for observers first, then for waiters.
pub struct AppliedGroup<'a> {
    /// Every replicated command, in log order.
    pub items: Vec<AppliedItem<'a>>,
    /// Per entry, what its items answered.
    pub entries: Vec<Vec<Outcome>>,
    /// A volume was created, changed or destroyed.
    pub volumes_changed: bool,
}

/// What one log item answered.
pub enum Outcome {
    /// The reply of `items[n]`.
    Item(usize),
    /// A refusal that took no position, or a local command's answer.
    Other(Box<Proposed>),
}

impl Outcome {
    fn local(reply: LocalReply) -> Self {
        Self::Other(Box::new(Proposed::Local(reply)))
    }

    fn of(answer: Answer) -> Result<Self, ApplyError> {
        match answer {
            Ok(reply) | Err(Refused(reply)) => Ok(Self::local(reply)),
            Err(Failed(error)) => Err(error),
        }
    }

    fn refusal(reply: v1::Reply) -> Self {
        Self::Other(Box::new(Proposed::Reply(reply)))
    }
}

impl AppliedGroup<'_> {
    /// The answers of each entry, in order. Takes the replies out of `items`.
    pub fn replies(&mut self) -> Vec<Vec<Proposed>> {
        let entries = std::mem::take(&mut self.entries);
        let mut reply = |outcome| match outcome {
            Outcome::Item(index) => Proposed::Reply(std::mem::take(&mut self.items[index].reply)),
            Outcome::Other(reply) => *reply,
        };
        entries
            .into_iter()
            .map(|outcomes| outcomes.into_iter().map(&mut reply).collect())
            .collect()
    }
}

pub(crate) fn items(entry: &Entry) -> impl Iterator<Item = &Item> {
    let batch = match &entry.payload {
        // What can't be decoded is reported when it is applied.
        EntryPayload::Normal(data) => data.batch().ok(),
        EntryPayload::Blank | EntryPayload::Membership(_) => None,
    };
    let items = batch.into_iter().flat_map(|batch| &batch.items);
    items.filter_map(|item| item.item.as_ref())
}

/// Whether an entry must be a group of its own: it puts a volume's records elsewhere, and reads of the same group would still see
/// those of before; or it begins to, and what the same group destroys goes last.
pub fn stands_alone(entry: &Entry) -> bool {
    items(entry).any(|item| match item {
        Item::Local(local) => matches!(
            local.op,
            Some(Op::MirrorLoadBegin(_) | Op::MirrorLoadEnd(_))
        ),
        _ => false,
    })
}

/// The volumes of which the records are to be held as they are after this entry, which must end its group.
pub fn pinned(entry: &Entry) -> Vec<VolumeId> {
    let volumes = items(entry).filter_map(|item| match item {
        Item::Replay(replay) if replay.pin => Some(VolumeId(replay.volume)),
        _ => None,
    });
    volumes.collect()
}

/// The length of a segment that these changes freed, or 0 if it never had a record.
fn freed_length(
    volume: VolumeId,
    segment: SegmentId,
    changes: &[Change],
) -> Result<u64, Corruption> {
    let key = keys::segment(volume, segment);
    let found = changes.binary_search_by(|change| change.key.cmp(&key));
    match found.ok().and_then(|index| changes[index].old.as_ref()) {
        Some(old) => Ok(SegmentRecord::decode(&key, old)?.length),
        None => Ok(0),
    }
}

/// Why a local command or a replay ends early.
enum Halt {
    /// This is its answer; the group goes on.
    Refused(LocalReply),
    /// The node must stop.
    Failed(ApplyError),
}

type Answer = Result<LocalReply, Halt>;

const NO_SUCH_VOLUME: Halt = Refused(LocalReply::NoSuchVolume);

fn invalid(why: impl Into<String>) -> Halt {
    Refused(LocalReply::Invalid(why.into()))
}

impl From<ApplyError> for Halt {
    fn from(error: ApplyError) -> Self {
        Failed(error)
    }
}

impl Memory {
    fn known(&mut self, volume: VolumeId) -> Result<&mut Known, Halt> {
        self.volumes.get_mut(&volume).ok_or(NO_SUCH_VOLUME)
    }
}

struct Group<'g, 'e> {
    generation: &'g Generation,
    seal: &'g Seal,
    memory: &'g mut Memory,
    overlay: Overlay<LiveView>,
    batch: WriteBatch,
    /// This cluster's stamp of the current item. Replayed commands have their source's.
    item_time: UnixNanos,
    /// Which of each volume's sums are to be written.
    sums: BTreeMap<VolumeId, [bool; 256]>,
    destroyed: BTreeSet<VolumeId>,
    /// Loaded: the records are those in the other half from now on.
    swapped: BTreeSet<VolumeId>,
    queues_changed: BTreeSet<VolumeId>,
    /// Freed in this group and not in the store yet.
    freed: BTreeMap<(VolumeId, SegmentId), UnixNanos>,
    /// Taken off the deletion queue in this group.
    unqueued: BTreeSet<(VolumeId, SegmentId)>,
    missing: copies::Missing,
    kept: kept::Unwritten,
    copies_changed: BTreeSet<VolumeId>,
    items: Vec<AppliedItem<'e>>,
    volumes_changed: bool,
    objects_changed: bool,
    clock_changed: bool,
}

impl State {
    /// Applies entries that follow the last applied one, and writes what they change as one batch. Only one task may call
    /// this. After an error the node must stop: memory is ahead of the store.
    pub fn apply<'e>(&self, entries: &'e [Entry]) -> Result<AppliedGroup<'e>, ApplyError> {
        let generation = self.generation();
        let mut memory = self.memory();
        let mut group = Group {
            overlay: Overlay::new(LiveView {
                generation: generation.clone(),
                applies: true,
            }),
            generation: &generation,
            seal: self.seal(),
            memory: &mut memory,
            batch: WriteBatch::default(),
            item_time: UnixNanos(0),
            sums: BTreeMap::new(),
            destroyed: BTreeSet::new(),
            swapped: BTreeSet::new(),
            queues_changed: BTreeSet::new(),
            freed: BTreeMap::new(),
            unqueued: BTreeSet::new(),
            missing: copies::Missing::new(),
            kept: kept::Unwritten::new(),
            copies_changed: BTreeSet::new(),
            items: Vec::new(),
            volumes_changed: false,
            objects_changed: false,
            clock_changed: false,
        };
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            outcomes.push(group.entry(entry)?);
        }
        let copies_changed = !group.copies_changed.is_empty() || group.volumes_changed;
        let (objects_changed, volumes_changed) = (group.objects_changed, group.volumes_changed);
        let clock_changed = group.clock_changed;
        let items = group.write(entries)?;
        if clock_changed {
            self.clock().set(memory.clock);
        }
        if objects_changed {
            self.set_objects(&memory);
        }
        if copies_changed {
            self.set_lacking(memory.lacks_any());
        }
        if volumes_changed {
            self.set_fenced(&memory);
        }
        Ok(AppliedGroup {
            items,
            entries: outcomes,
            volumes_changed,
        })
    }
}

impl<'e> Group<'_, 'e> {
    /// For the log.
    fn name(&self, volume: VolumeId) -> &str {
        let known = self.memory.volumes.get(&volume);
        known.map_or("", |known| known.record.name.as_str())
    }

    fn entry(&mut self, entry: &'e Entry) -> Result<Vec<Outcome>, ApplyError> {
        let index = entry.log_id.index;
        let batch = match &entry.payload {
            EntryPayload::Blank => {
                self.note_election();
                return Ok(Vec::new());
            }
            EntryPayload::Membership(membership) => {
                let stored = StoredMembership::new(Some(entry.log_id), membership.clone());
                let header = v1::SnapshotHeader {
                    membership_log_id: Some(wire::log_id_to_wire(entry.log_id)),
                    membership: Some(wire::membership_to_wire(membership)),
                    ..v1::SnapshotHeader::default()
                };
                self.put_local(local::MEMBERS, &header.encode_to_vec());
                self.memory.membership = stored;
                return Ok(Vec::new());
            }
            EntryPayload::Normal(data) => data
                .batch()
                .map_err(|source| ApplyError::Entry { index, source })?,
        };
        let mut outcomes = Vec::with_capacity(batch.items.len());
        for item in &batch.items {
            self.expect_known(index, item.level)?;
            let time = UnixNanos(item.time);
            self.item_time = time;
            outcomes.push(match &item.item {
                Some(Item::Command(command)) => match self.read_only(command) {
                    Some(refusal) => refusal,
                    None => self.command(index, time, Cow::Borrowed(command))?,
                },
                Some(Item::Replay(replay)) => Outcome::of(self.replay(index, replay))?,
                Some(Item::Beat(beat)) => {
                    let volume = VolumeId(beat.volume);
                    if let Some(known) = self.memory.volumes.get_mut(&volume) {
                        known.digest.compare(&known.record.name, beat);
                        // An earlier beat may be of records that this node has never had.
                        if beat.log_index >= known.loaded.max(1) {
                            known.digest.expect_passed(&known.record.name, beat);
                        }
                    }
                    Outcome::local(LocalReply::Done)
                }
                Some(Item::Local(command)) => {
                    Outcome::of(self.local_command(index, time, command))?
                }
                None => Outcome::local(LocalReply::Invalid(
                    "this build does not support this kind of log item".to_owned(),
                )),
            });
        }
        for item in &batch.items {
            // Behind all items: the records are held as they are then.
            if let Some(Item::Replay(replay)) = &item.item
                && replay.pin
            {
                self.note_pin(replay, UnixNanos(item.time));
            }
        }
        Ok(outcomes)
    }

    /// What this build does not know ends here; what it does is noted, for builds that the state may meet later.
    fn expect_known(&mut self, index: u64, level: u32) -> Result<(), ApplyError> {
        if level <= self.memory.level {
            return Ok(());
        }
        let known = levels::known();
        if level > known {
            return Err(ApplyError::Upgrade {
                index,
                level,
                known,
            });
        }
        self.memory.level = level;
        self.put_local(local::LEVEL, &level.to_be_bytes());
        Ok(())
    }

    fn put_local(&mut self, key: &[u8], value: &[u8]) {
        self.batch.put_cf(self.generation.local(), key, value);
    }

    fn delete_local(&mut self, key: &[u8]) {
        self.batch.delete_cf(self.generation.local(), key);
    }

    fn delete_local_range(&mut self, (from, to): KeyRange) {
        self.batch
            .delete_range_cf(self.generation.local(), from, to);
    }

    /// For the records of [`local::secrets`].
    fn put_sealed(&mut self, key: &[u8], value: &[u8]) {
        let sealed = self.seal.close(key, value);
        self.put_local(key, &sealed);
    }

    fn command(
        &mut self,
        index: u64,
        time: UnixNanos,
        command: Cow<'e, v1::Command>,
    ) -> Result<Outcome, ApplyError> {
        let volume = VolumeId(command.volume);
        let restoration = match &command.op {
            Some(v1::command::Op::RestoreInline(op)) => Some(op),
            _ => None,
        };
        let is_mirror = |known: &Known| known.record.mirror.is_some();
        let is_current = match restoration {
            Some(op) if !self.memory.volumes.get(&volume).is_some_and(is_mirror) => {
                self.can_restore(volume, op)?
            }
            _ => true,
        };
        let Some(known) = self.memory.volumes.get_mut(&volume).filter(|_| is_current) else {
            // What the command refers to never existed, or has gone while it was on its way.
            return Ok(Outcome::refusal(v1::Reply {
                error: FsError::Stale.into(),
                ..v1::Reply::default()
            }));
        };
        let applied = meta_core::apply(&self.overlay, Stamp { time }, &command)?;
        if applied.position == Position::START {
            return Ok(Outcome::refusal(applied.reply));
        }
        // What a mirror's source stored is in the source's bucket; what is written here is in ours.
        let mirrored = known.record.mirror.is_some();
        let dual = known.record.second.is_some();
        let ends_set =
            applied.position.epoch != known.digest.position.epoch || command.corrects_clock();
        // A reader that begins at a promotion must see it: its epoch is not the log's to tell.
        let opens_epoch = matches!(command.op, Some(v1::command::Op::EpochBegin(_)));
        let due = known
            .placed
            .is_none_or(|placed| index >= placed + ENTRIES_PER_PLACE);
        if due && (mirrored || !opens_epoch) {
            known.placed = Some(index);
            let place = Place {
                seq: applied.position.seq,
                epoch: applied.position.epoch,
                index,
                time_before: known.digest.time,
                mirrored,
            };
            let key = local::place(volume, place.seq);
            self.batch
                .put_cf(self.generation.local(), key, place.encode());
        }
        let sums = self.sums.entry(volume).or_insert([false; 256]);
        known
            .digest
            .absorb(applied.position, applied.time, &applied.changes, |bucket| {
                sums[usize::from(bucket)] = true;
            });
        known.changed.note(applied.position.seq, &applied.changes);
        if let Some(outcome) = outcomes::of(&command, applied.position, &applied.reply) {
            let key = local::outcome(index, volume, outcome.seq);
            self.put_local(&key, &outcome.encode_to_vec());
        }
        self.overlay.absorb(&applied.changes);
        self.note_commit(volume, applied.position, applied.time);
        for segment in restoration.iter().flat_map(|op| &op.segments) {
            if self.segment(volume, SegmentId(segment.id))?.is_some() {
                self.unqueue_deletion(volume, SegmentId(segment.id))?;
            }
        }
        // A mirror is sent a commit only when its segments are in the bucket.
        if !mirrored {
            self.note_dirty(&command, &applied);
        }
        if dual {
            // A restoration returns to objects that this region's bucket has.
            if mirrored || restoration.is_none() {
                self.note_segments(volume, &applied.changes, applied.position, mirrored)?;
            }
            if mirrored && let Some(v1::command::Op::Relocate(relocate)) = &command.op {
                self.note_relocated(volume, relocate)?;
                if self.is_on_demand(volume) && applied.reply.error() == FsError::None {
                    self.want_compacted(volume, relocate)?;
                }
            }
            self.note_kept(&command, &applied, mirrored)?;
        }
        for segment in applied.freed {
            self.note_held_freed(volume, segment, &applied.changes)?;
            let elsewhere = match dual {
                true => self.freed_before_copied(volume, segment, applied.position)?,
                // A mirror's objects are in a bucket from which another region deletes.
                false => mirrored,
            };
            if !elsewhere {
                let bytes = freed_length(volume, segment, &applied.changes)?;
                self.queue_deletion(volume, (segment, bytes), applied.time, applied.position)?;
            }
            if restoration.is_some() {
                self.stop_copying(volume, segment, applied.time)?;
            }
        }
        if ends_set {
            self.next_backup_set(volume);
        }
        self.items.push(AppliedItem {
            volume,
            session: SessionId(command.session),
            position: applied.position,
            time: applied.time,
            command,
            reply: applied.reply,
            touched: applied.touched,
        });
        Ok(Outcome::Item(self.items.len() - 1))
    }

    fn queue_deletion(
        &mut self,
        volume: VolumeId,
        (segment, bytes): (SegmentId, u64),
        at: UnixNanos,
        position: Position,
    ) -> Result<(), ApplyError> {
        if self.queued_at(volume, segment)?.is_some() || self.free_former(volume, segment)? {
            return Ok(());
        }
        self.unqueued.remove(&(volume, segment));
        let freed = [&local::encode_freed(position)[..], &bytes.to_be_bytes()].concat();
        self.put_deletion(volume, segment, at, &freed);
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.waiting += 1;
        }
        Ok(())
    }

    /// Writes the records of an entry of the deletion queue.
    fn put_deletion(&mut self, volume: VolumeId, segment: SegmentId, at: UnixNanos, freed: &[u8]) {
        let key = local::deletion(volume, at, segment);
        self.put_local(&key, freed);
        self.put_local(&local::deletion_of(volume, segment), &at.0.to_be_bytes());
        self.freed.insert((volume, segment), at);
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.queue_start.queued(&key);
        }
        self.queues_changed.insert(volume);
    }

    /// Since when a segment is in the deletion queue.
    fn queued_at(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<Option<UnixNanos>, ApplyError> {
        if let Some(at) = self.freed.get(&(volume, segment)) {
            return Ok(Some(*at));
        }
        if self.unqueued.contains(&(volume, segment)) || self.swapped.contains(&volume) {
            return Ok(None);
        }
        let of = local::deletion_of(volume, segment);
        let found = self.generation.db.get_cf(self.generation.local(), of);
        let found = found.map_err(ApplyError::Write)?;
        Ok(found
            .and_then(|bytes| bytes.as_slice().try_into().ok())
            .map(|bytes| UnixNanos(i64::from_be_bytes(bytes))))
    }

    fn local_command(&mut self, index: u64, time: UnixNanos, command: &v1::LocalCommand) -> Answer {
        match &command.op {
            Some(Op::ClusterInit(init)) => self.cluster_init(init),
            Some(Op::VolumeCreate(create)) => self.volume_create(index, time, create),
            Some(Op::VolumeUpdate(update)) => self.volume_update(update),
            Some(Op::VolumeFence(fence)) => self.volume_fence(fence),
            Some(Op::DiscardSilence(volume)) => self.discard_silence(VolumeId(*volume)),
            Some(Op::RecordClock(clock)) => self.record_clock(time, *clock),
            Some(Op::VolumeDestroy(destroy)) => self.volume_destroy(destroy),
            Some(Op::DeletionsDone(done)) => self.deletions_done(done),
            Some(Op::MirrorLoadBegin(begin)) => self.load_begin(begin),
            Some(Op::MirrorLoad(load)) => self.load(load),
            Some(Op::MirrorLoadEnd(end)) => self.load_end(index, end),
            Some(Op::MirrorStop(stop)) => self.mirror_stop(stop),
            Some(Op::MirrorRejoin(rejoin)) => self.rejoin(rejoin),
            Some(Op::MirrorSwitch(switch)) => self.mirror_switch(switch),
            Some(Op::BackupPut(put)) => self.backup_put(put),
            Some(Op::RegionsPut(put)) => self.regions_put(put),
            Some(Op::VolumeSuccessor(named)) => self.volume_successor(named),
            Some(Op::VolumeIdFloor(floor)) => Ok(self.volume_id_floor(*floor)),
            Some(Op::MirrorWanted(wanted)) => self.mirror_wanted(&wanted.name),
            Some(Op::VolumeDemote(demote)) if demote.seal => self.seal(index, time, demote),
            Some(Op::VolumeDemote(demote)) => self.hand_over(index, demote),
            Some(Op::MirrorPromote(promote)) => self.promote(index, time, promote),
            Some(Op::SlotCreate(create)) => self.slot_create(time, create),
            Some(Op::SlotReport(report)) => self.slot_report(time, report),
            Some(Op::SlotChange(change)) => self.slot_change(change),
            Some(Op::SecondBucket(ask)) => self.second_bucket(ask),
            Some(Op::CopiesNeeded(needed)) => self.copies_needed(time, needed),
            Some(Op::CopyReport(report)) => self.copy_report(time, report),
            Some(Op::ObjectPut(put)) => self.object_put(index, put),
            Some(Op::ObjectDelete(delete)) => self.object_delete(delete),
            Some(Op::Inheritance(inheritance)) => Ok(self.inherit(index, inheritance)),
            Some(Op::DirtySettled(settled)) => Ok(self.dirty_settled(settled)),
            None => Err(invalid("this build does not support the command")),
        }
    }

    fn cluster_init(&mut self, init: &v1::ClusterInit) -> Answer {
        // The first one counts: a retried init must not change what session ids were made of.
        if let Some(cluster) = self.memory.cluster {
            return Ok(LocalReply::Cluster(cluster));
        }
        if init.cluster_id == 0 {
            return Err(invalid("a cluster id must not be 0"));
        }
        let cluster = ClusterId(init.cluster_id);
        self.memory.cluster = Some(cluster);
        self.put_local(local::CLUSTER, &cluster.0.to_be_bytes());
        Ok(LocalReply::Cluster(cluster))
    }

    /// Stores the volume's record as it is in memory.
    fn put_volume(&mut self, volume: VolumeId) {
        let record = self.memory.volumes[&volume].record.encode_to_vec();
        self.put_sealed(&local::volume(volume), &record);
        self.keep_keys(volume);
        self.volumes_changed = true;
    }

    fn volume_create(&mut self, index: u64, time: UnixNanos, create: &v1::VolumeCreate) -> Answer {
        if let Some(known) = self.memory.named(&create.name) {
            return Err(Refused(LocalReply::VolumeExists(VolumeId(known.record.id))));
        }
        if self.memory.objects.get(VOLUME, &create.name).is_some() {
            let name = &create.name;
            return Err(invalid(format!(
                "another meta store already has a volume `{name}`"
            )));
        }
        if create.name.is_empty() {
            return Err(invalid("a volume needs a name"));
        }
        if !create.block_store.is_empty() {
            let store = self.memory.objects.block_store(&create.block_store);
            let ways = store.zip(create.storage.as_ref());
            // The creator has claimed its prefix in the bucket that it saw.
            if !ways.is_some_and(|(store, storage)| same_way(store, storage)) {
                return Err(invalid(format!(
                    "the block-store `{}` was changed concurrently: try again",
                    create.block_store
                )));
            }
        }
        let volume = VolumeId(self.memory.next_volume);
        let record = v1::Volume {
            id: volume.0,
            name: create.name.clone(),
            storage: create.storage.clone(),
            block_store: create.block_store.clone(),
            settings: create.settings,
            ..v1::Volume::default()
        };
        let init = volume_init(volume, create);
        let known = Known {
            record,
            ..Known::default()
        };
        self.memory.volumes.insert(volume, known);
        let outcome = self.command(index, time, Cow::Owned(init))?;
        if let Some(why) = self.init_refused(&outcome) {
            self.memory.volumes.remove(&volume);
            return Err(invalid(why));
        }
        self.memory.next_volume += 1;
        let next = self.memory.next_volume.to_be_bytes();
        self.put_local(local::NEXT_VOLUME, &next);
        self.put_volume(volume);
        self.store_has_volume(index, &create.block_store);
        Ok(LocalReply::VolumeCreated(volume))
    }

    /// Why the core refused the volume's first command, if it did.
    fn init_refused(&mut self, outcome: &Outcome) -> Option<String> {
        let Outcome::Item(item) = outcome else {
            return Some("cannot initialize the volume".to_owned());
        };
        let error = self.items[*item].reply.error();
        if error == FsError::None {
            return None;
        }
        // The refused command moved a head that nobody must ever see.
        let volume = self.items.pop()?.volume;
        self.forget(volume);
        Some(format!("the settings were rejected: {error:?}"))
    }

    fn volume_update(&mut self, update: &v1::VolumeUpdate) -> Answer {
        let volume = VolumeId(update.volume);
        let known = self.memory.known(volume)?;
        known.record.block_store = store_followed(&known.record, update.storage.as_ref());
        known.record.storage.clone_from(&update.storage);
        if update.second.is_some() && known.record.second.is_some() {
            known.record.second.clone_from(&update.second);
        }
        self.put_volume(volume);
        Ok(LocalReply::Done)
    }

    fn volume_fence(&mut self, fence: &v1::VolumeFence) -> Answer {
        let volume = VolumeId(fence.volume);
        let known = self.memory.known(volume)?;
        if fence.of_source && known.record.mirror.is_none() {
            // It was promoted meanwhile: what fences it was said then.
            return Ok(LocalReply::Done);
        }
        known.record.fence.clone_from(&fence.fence);
        self.put_volume(volume);
        Ok(LocalReply::Done)
    }

    fn discard_silence(&mut self, volume: VolumeId) -> Answer {
        self.memory.known(volume)?;
        let head = meta_core::query::head(&self.overlay, volume).map_err(ApplyError::from)?;
        let position = local::encode_freed(head.ok_or(NO_SUCH_VOLUME)?.position);
        self.put_local(&local::silence_discarded(volume), &position);
        Ok(LocalReply::Done)
    }

    fn volume_destroy(&mut self, destroy: &v1::VolumeDestroy) -> Answer {
        let volume = VolumeId(destroy.volume);
        let known = self.memory.volumes.remove(&volume).ok_or(NO_SUCH_VOLUME)?;
        if destroy.stays_away {
            let name = known.record.name;
            self.put_local(&local::away(&name), &[]);
            self.memory.away.insert(name);
        }
        self.forget_groups_of(volume);
        self.forget(volume);
        self.volumes_changed = true;
        Ok(LocalReply::Done)
    }

    /// Nothing of the volume is to be written; what is stored is removed with the batch.
    fn forget(&mut self, volume: VolumeId) {
        self.destroyed.insert(volume);
        self.memory.dirty.remove(&volume);
        self.sums.remove(&volume);
        self.queues_changed.remove(&volume);
        self.freed.retain(|(of, _), _| *of != volume);
        self.missing.retain(|(of, _), _| *of != volume);
        self.unqueued.retain(|(of, _)| *of != volume);
        self.copies_changed.remove(&volume);
    }

    fn deletions_done(&mut self, done: &v1::DeletionsDone) -> Answer {
        let volume = VolumeId(done.volume);
        self.memory.known(volume)?;
        let mut count = 0;
        for segment in done.segments.iter().copied().map(SegmentId) {
            // Reported twice, by the lessee of an expired lease and by its successor: counts once.
            count += u64::from(self.unqueue_deletion(volume, segment)?);
        }
        self.queues_changed.insert(volume);
        Ok(LocalReply::DeletionsDone(count))
    }

    /// Returns whether the segment was in the deletion queue.
    fn unqueue_deletion(
        &mut self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> Result<bool, ApplyError> {
        let Some(freed_at) = self.queued_at(volume, segment)? else {
            return Ok(false);
        };
        self.freed.remove(&(volume, segment));
        self.unqueued.insert((volume, segment));
        self.delete_local(&local::deletion(volume, freed_at, segment));
        self.delete_local(&local::deletion_of(volume, segment));
        if let Some(known) = self.memory.volumes.get_mut(&volume) {
            known.waiting = known.waiting.saturating_sub(1);
        }
        self.queues_changed.insert(volume);
        Ok(true)
    }

    fn write(mut self, entries: &[Entry]) -> Result<Vec<AppliedItem<'e>>, ApplyError> {
        let Some(last) = entries.last() else {
            return Ok(self.items);
        };
        let replicated = self.generation.replicated();
        let local = self.generation.local();
        let places = self.generation.halves.places();
        let mut emptied = self.generation.emptied.lock();
        for change in self.overlay.into_changes() {
            if let Some(volume) = change.key.first_chunk() {
                let volume = VolumeId(u32::from_be_bytes(*volume));
                if self.destroyed.contains(&volume) {
                    continue;
                }
            }
            segment_index::update(&mut self.batch, local, &change);
            match change.new {
                Some(new) => {
                    if !emptied.is_empty() {
                        emptied.written(&change.key);
                    }
                    self.batch.put_cf(replicated, places.of(&change.key), &new);
                }
                None => self.batch.delete_cf(replicated, places.of(&change.key)),
            }
        }
        if !self.swapped.is_empty() {
            emptied.forget();
        }
        drop(emptied);
        for volume in &self.swapped {
            segment_index::discard(&mut self.batch, local, *volume);
        }
        for (volume, changed) in self.sums {
            let Some(known) = self.memory.volumes.get(&volume) else {
                continue;
            };
            for bucket in (0..=u8::MAX).filter(|it| changed[usize::from(*it)]) {
                let sum = known.digest.sums.get(bucket);
                self.batch
                    .put_cf(local, local::sum(volume, bucket), sum.to_le_bytes());
            }
        }
        for volume in self.queues_changed {
            if let Some(known) = self.memory.volumes.get(&volume) {
                let waiting = known.waiting.to_be_bytes();
                self.batch.put_cf(local, local::waiting(volume), waiting);
            }
        }
        for volume in self.copies_changed {
            if let Some(known) = self.memory.volumes.get(&volume) {
                let state = known.copies.encode_to_vec();
                self.batch.put_cf(local, local::copies(volume), state);
            }
        }
        for volume in self.destroyed.iter().copied() {
            for (from, to) in places.both(volume) {
                self.batch.delete_range_cf(replicated, from, to);
            }
            for (from, to) in local::all_of(volume) {
                self.batch.delete_range_cf(local, from, to);
            }
        }
        let applied = wire::log_id_to_wire(last.log_id).encode_to_vec();
        self.batch.put_cf(local, local::INDEXED, &applied);
        self.batch.put_cf(local, local::OUTCOMES_TO, &applied);
        self.batch.put_cf(local, local::APPLIED, applied);
        self.generation
            .write(self.batch)
            .map_err(ApplyError::Write)?;
        self.generation.halves.set(&self.swapped, &self.destroyed);
        if !self.swapped.is_empty() {
            // Not before: whoever looked where the records are finds them there. After a crash in between it is done when the state
            // is opened.
            let mut left = WriteBatch::default();
            for volume in self.swapped {
                let [(from, to), _] = places.both(volume);
                left.delete_range_cf(replicated, from, to);
            }
            self.generation.write(left).map_err(ApplyError::Write)?;
        }
        self.memory.applied = Some(last.log_id);
        Ok(self.items)
    }
}
