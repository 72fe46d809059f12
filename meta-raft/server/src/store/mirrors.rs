//! What the state knows of mirrors: slots of the volumes that have some, and which volumes are mirrors themselves.

use bytes::Bytes;
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1;
use meta_core::{Corruption, Sums, View, keys};
use subtle::ConstantTimeEq;

use super::local::Place;
use super::state::State;

/// Records read at once while a volume is copied.
const PAGE: usize = 1024;
/// Records are sent together until they have so many bytes: well below what a message may have, also with the largest one behind.
const SENT_BYTES: usize = 1 << 20;

impl State {
    /// The lowest id above those of all volumes that this cluster has ever had or mirrored.
    pub(crate) fn next_volume_id(&self) -> u32 {
        self.memory().next_volume
    }

    /// The volume whose first bucket has this uuid. A drill copy does not count.
    pub(crate) fn volume_of_origin(&self, origin: &str) -> Option<v1::Volume> {
        let is_it = |own: &str| bool::from(own.as_bytes().ct_eq(origin.as_bytes()));
        let mut all = self.volumes().into_iter();
        all.find(|it| !origin.is_empty() && it.origin().is_some_and(is_it) && !it.is_drill())
    }

    /// What makes the volume a mirror; `None`: it is none, or does not exist.
    pub fn mirror(&self, volume: VolumeId) -> Option<v1::MirrorOf> {
        self.lock_volume(volume)?.record.mirror.clone()
    }

    /// Whether the volume is a mirror: its history comes from elsewhere.
    pub fn is_mirror(&self, volume: VolumeId) -> bool {
        let known = self.lock_volume(volume);
        known.is_some_and(|known| known.record.mirror.is_some())
    }

    /// The log entry at which a copy last took the place of the volume's records, or, if this is not known, the one that this node
    /// had applied when it started; 0: none did.
    pub fn loaded(&self, volume: VolumeId) -> u64 {
        self.lock_volume(volume).map_or(0, |known| known.loaded)
    }

    /// What is known about the volume's other regions. It includes secrets.
    pub fn regions(&self, volume: VolumeId) -> v1::VolumeRegions {
        let known = self.lock_volume(volume);
        known.map(|known| known.regions.clone()).unwrap_or_default()
    }

    /// The slots of a volume, by name.
    pub fn slots(&self, volume: VolumeId) -> Vec<v1::MirrorSlot> {
        let known = self.lock_volume(volume);
        known.map_or_else(Vec::new, |known| known.slots.values().cloned().collect())
    }

    /// The oldest position whose segments a mirror may still need; `None`: no mirror keeps anything.
    pub fn slots_horizon(&self, volume: VolumeId) -> Option<Position> {
        self.lock_volume(volume)?
            .slots
            .values()
            .filter(|slot| slot.invalid.is_empty())
            .map(|slot| slot.oldest.map(Position::from).unwrap_or_default())
            .min()
    }

    /// The first log entry that a slot still needs; `None`: it has everything that was applied here.
    pub fn slot_index(&self, slot: &v1::MirrorSlot) -> std::io::Result<Option<u64>> {
        let volume = VolumeId(slot.volume);
        // Not by `oldest`, which waits for copies: who copies slowly needs segments and no log.
        let applied = slot.applied.map(Position::from).unwrap_or_default();
        let head = self.position(volume);
        if head.is_none_or(|head| applied.seq >= head.seq) {
            return Ok(None);
        }
        let place = self.place(volume, applied.seq + 1)?;
        Ok(place.map(|place| place.index))
    }

    /// The first log entry that some slot still needs.
    pub fn slots_index(&self) -> std::io::Result<Option<u64>> {
        let slots: Vec<v1::MirrorSlot> = {
            let memory = self.memory();
            let volumes = memory.volumes.values();
            let slots = volumes.flat_map(|known| known.slots.values());
            let valid = slots.filter(|slot| slot.invalid.is_empty());
            valid.cloned().collect()
        };
        let mut first = None;
        for slot in &slots {
            let index = self.slot_index(slot)?;
            first = [first, index].into_iter().flatten().min();
        }
        Ok(first)
    }

    /// Where the next command of a volume will be at the earliest: for readers who have everything.
    pub fn next_place(&self, volume: VolumeId) -> Option<Place> {
        self.tip(volume).map(|(place, _)| place)
    }

    /// [`State::next_place`], and the digest just before it.
    pub(crate) fn tip(&self, volume: VolumeId) -> Option<(Place, v1::Beat)> {
        let memory = self.memory();
        let known = memory.volumes.get(&volume)?;
        let digest = &known.digest;
        let applied = memory.applied?;
        let place = Place {
            seq: digest.position.seq + 1,
            epoch: digest.position.epoch,
            index: applied.index + 1,
            time_before: digest.time,
            mirrored: known.record.mirror.is_some(),
        };
        let beat = v1::Beat {
            volume: volume.0,
            position: Some(digest.position.into()),
            digest: digest.total().to_le_bytes().to_vec().into(),
            log_index: applied.index,
        };
        Some((place, beat))
    }

    /// Hands all records of a volume at one moment to `send`, a page at a time, the head left out; returns the head, the sums of
    /// what was sent and how many that were. `begin` is told the position first. Blocks; ends early when either says so.
    ///
    /// Errors: records that can't be read, or no such volume (also while it is being loaded).
    pub fn copy(
        &self,
        volume: VolumeId,
        begin: impl FnOnce(Position) -> bool,
        mut send: impl FnMut(Vec<v1::StoredRecord>) -> bool,
    ) -> Result<Option<Copied>, Corruption> {
        self.snapshot_view(|view| {
            let head_key = keys::head(volume);
            let Some(head) = view.get(&head_key)? else {
                return Err(Corruption::Contradiction(format!(
                    "volume {volume} has no head record"
                )));
            };
            let position =
                meta_core::query::head(view, volume)?.map_or(Position::START, |head| head.position);
            if !begin(position) {
                return Ok(None);
            }
            let mut sums = Sums::default();
            let mut records = 0;
            let (mut from, to) = keys::volume_range(volume);
            loop {
                let page = view.scan(&from, &to, PAGE)?;
                let Some((last, _)) = page.last() else { break };
                from = keys::after(last);
                let (mut batch, mut bytes) = (Vec::with_capacity(page.len()), 0);
                for (key, value) in page {
                    if key == head_key {
                        continue;
                    }
                    sums.add(&key, &value);
                    records += 1;
                    bytes += key.len() + value.len();
                    batch.push(v1::StoredRecord { key, value });
                    if bytes >= SENT_BYTES {
                        bytes = 0;
                        if !send(std::mem::take(&mut batch)) {
                            return Ok(None);
                        }
                    }
                }
                if !batch.is_empty() && !send(batch) {
                    return Ok(None);
                }
            }
            Ok(Some(Copied {
                head,
                digest: sums.total(),
                records,
            }))
        })
    }
}

/// The command that opens an epoch; `digest` is that of the records before it, or empty.
pub(crate) fn epoch_begin(volume: VolumeId, epoch: u32, digest: Bytes) -> v1::Command {
    let begin = v1::EpochBegin { epoch, digest };
    v1::Command {
        volume: volume.0,
        op: Some(v1::command::Op::EpochBegin(begin)),
        ..v1::Command::default()
    }
}

/// What a copy came to.
pub struct Copied {
    /// The head record.
    pub head: Bytes,
    /// The sum of the digest sums of all records.
    pub digest: u128,
    /// How many records were sent.
    pub records: u64,
}
