//! Applies changes to a volume's record of its other regions, and switches a mirror's source.

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1::{self, MirrorState};
use prost::Message;

use super::{Answer, Group, Halt, invalid, mirror};
use crate::replies::LocalReply;
use crate::store::local;

/// A former source that is gone for good never acknowledges its notice. The oldest is dropped.
const FORMER_SOURCES_MAX: usize = 8;

impl Group<'_, '_> {
    /// Replaces the record, unless it has changed since the proposer read it.
    pub(super) fn regions_put(&mut self, put: &v1::RegionsPut) -> Answer {
        let volume = VolumeId(put.volume);
        let record = put.record.clone().unwrap_or_default();
        if record.revision != self.memory.known(volume)?.regions.revision {
            return Err(invalid(
                "the volume's regions changed concurrently: try again",
            ));
        }
        self.put_regions(volume, record)
    }

    fn put_regions(&mut self, volume: VolumeId, mut record: v1::VolumeRegions) -> Answer {
        record.revision += 1;
        self.put_sealed(&local::regions(volume), &record.encode_to_vec());
        self.memory.known(volume)?.regions = record;
        Ok(LocalReply::Done)
    }

    /// Whether the records that a copy replaces now are of a forked history. Clears the flag.
    pub(super) fn take_fork(&mut self, volume: VolumeId) -> Result<bool, Halt> {
        let mut record = self.memory.known(volume)?.regions.clone();
        let source = record.source.as_mut();
        let forked = source.is_some_and(|it| std::mem::take(&mut it.forked));
        if forked {
            self.put_regions(volume, record)?;
        }
        Ok(forked)
    }

    /// Notes that the volume no longer follows `before`, so that the leader notifies that cluster.
    pub(super) fn left_source(&mut self, volume: VolumeId, before: &v1::MirrorOf) -> Answer {
        let known = self.memory.known(volume)?;
        let now = known.record.mirror.as_ref().map(|it| it.source_cluster);
        // Earlier releases apply promotions and loads too. A record proves that none is a member.
        if known.regions.revision == 0 || now == Some(before.source_cluster) {
            return Ok(LocalReply::Done);
        }
        let mut record = known.regions.clone();
        let former = &mut record.former_sources;
        former.retain(|it| Some(it.cluster_id) != now && it.cluster_id != before.source_cluster);
        if now.is_none() {
            // The writer is behind a source that was a mirror, and that source may never return.
            former.retain(|it| !record.upstream.contains(it));
            former.splice(0..0, record.upstream.iter().cloned());
        }
        if before.source_cluster != 0 {
            former.insert(
                0,
                v1::RegionAddress {
                    cluster_id: before.source_cluster,
                    url: format!("{}/{}", before.source, before.volume),
                },
            );
            former.truncate(FORMER_SOURCES_MAX);
        }
        if now.is_none() {
            record = v1::VolumeRegions {
                revision: record.revision,
                former_sources: record.former_sources,
                token: record.token,
                promoted: true,
                promoted_from: match before.was_handed_over() {
                    true => record.promoted_from,
                    false => format!("{}/{}", before.source, before.volume),
                },
                ..Default::default()
            };
        }
        self.put_regions(volume, record)
    }

    /// The mirror keeps its records and follows another cluster with the same history.
    pub(super) fn mirror_switch(&mut self, switch: &v1::MirrorSwitch) -> Answer {
        let Some(begin) = &switch.begin else {
            return Err(invalid("a mirror needs a source"));
        };
        let volume = VolumeId(begin.volume);
        let known = self.memory.known(volume)?;
        let follows = |it: &v1::MirrorOf| it.state() == MirrorState::Following && it.loading == 0;
        let Some(before) = known.record.mirror.clone().filter(follows) else {
            return Err(invalid("the volume is not following a source"));
        };
        if switch.at.map(Position::from) != Some(known.digest.position) {
            return Err(invalid("the mirror advanced while it changed its source"));
        }
        let mut record = mirror::follows(&known.record, begin, before.load, true);
        if bucket_ids(&record) != bucket_ids(&known.record) {
            // A new load number makes sessions attach again, which gives them the new buckets.
            record.mirror.get_or_insert_default().load += 1;
        }
        known.record = record;
        self.put_volume(volume);
        self.left_source(volume, &before)
    }

    /// Names the successor of a volume that was demoted without knowing it.
    pub(super) fn volume_successor(&mut self, named: &v1::VolumeSuccessor) -> Answer {
        let volume = VolumeId(named.volume);
        let known = self.memory.known(volume)?;
        if let Some(mirror) = &mut known.record.mirror
            && mirror.superseded
            && mirror.source.is_empty()
        {
            mirror.source.clone_from(&named.successor);
            mirror.reason = mirror::demoted_at(known.digest.position, &named.successor);
            self.put_volume(volume);
        }
        Ok(LocalReply::Done)
    }

    pub(super) fn volume_id_floor(&mut self, floor: u32) -> LocalReply {
        if self.memory.next_volume < floor {
            self.memory.next_volume = floor;
            self.put_local(local::NEXT_VOLUME, &floor.to_be_bytes());
        }
        LocalReply::Done
    }
}

fn bucket_ids(volume: &v1::Volume) -> [Option<&str>; 2] {
    [&volume.storage, &volume.second].map(|it| it.as_ref().map(|it| it.uuid.as_str()))
}
