//! The rules that say which buckets belong to a volume, who keeps them, which are still needed, and
//! which source a mirror may follow.
//!
//! They are the part of a volume's lineage that mounts and mirrors need too. The rules about
//! markers are in `heliofs_backup::lineage`, which builds on these. This module is pure.

mod slot;
mod source;

pub use self::source::{Mirrored, Source, is_circular, parting};
use crate::v1;

/// What the uuids of all buckets of one volume begin with. It is the uuid of the first bucket.
pub fn origin(uuid: &str) -> &str {
    uuid.split_once('-').map_or(uuid, |(origin, _)| origin)
}

/// The uuid for a new replica bucket of the cluster `keeper`. `place` tells its buckets apart.
pub fn replica_uuid(source: &str, keeper: u32, place: u32) -> String {
    format!("{source}-{keeper:08x}-{place:08x}")
}

/// The uuid for a separate backup bucket of the volume that has the bucket `own`.
pub fn backup_uuid(own: &str, number: u32) -> String {
    format!("{}-backup-{number:08x}", origin(own))
}

/// What a bucket's prefix is to a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// It has the volume's objects, for this region or another one. An object's ID has one content,
    /// so any such bucket is right to read from.
    Data,
    /// It is a separate bucket for the volume's backup.
    Backup,
    /// It belongs to another volume.
    Foreign,
}

impl Relation {
    /// Of the prefix whose marker has the uuid `marked`, to the volume that has the bucket `own`.
    pub fn of(marked: &str, own: &str) -> Self {
        match marked.split_once('-') {
            _ if origin(marked) != origin(own) => Self::Foreign,
            Some((_, suffix)) if suffix.starts_with("backup") => Self::Backup,
            _ => Self::Data,
        }
    }
}

impl v1::Volume {
    /// Tells volumes with equal ids apart. It is the same in all regions of a volume.
    #[doc(hidden)]
    pub fn origin(&self) -> Option<&str> {
        Some(origin(&self.storage.as_ref()?.uuid))
    }
}

impl v1::FormerBucket {
    /// Names a bucket, and leaves out the query of its address, which may be a SAS token.
    #[doc(hidden)]
    pub fn of(storage: &v1::StorageConfig) -> Self {
        let address = storage.bucket.split('?').next().unwrap_or_default();
        Self {
            uuid: storage.uuid.clone(),
            address: address.trim_end_matches('/').to_owned(),
        }
    }
}

impl v1::CopyState {
    /// Whether the region's bucket lacks objects that could be copied into it.
    #[doc(hidden)]
    pub fn is_filling(&self) -> bool {
        self.first_walk || self.pending_segments > 0
    }

    /// The number and the size of the segments that are waiting to be copied.
    #[doc(hidden)]
    pub fn backlog(&self) -> (u64, u64) {
        if self.on_demand {
            (self.wanted_segments, self.wanted_bytes)
        } else {
            (self.pending_segments, self.pending_bytes)
        }
    }

    /// Whether the region's bucket has every object.
    #[doc(hidden)]
    pub fn is_complete(&self) -> bool {
        !self.is_filling() && self.quarantined_segments == 0
    }
}

/// Whether a region is done with the other region's bucket. It is not while it follows a source,
/// whose new objects are there.
///
/// The verdict is derived and never stored, so a bucket is needed again as soon as an object turns
/// out to be missing.
pub fn is_retired(mirror: Option<&v1::MirrorOf>, copies: &v1::CopyState) -> bool {
    mirror.is_none_or(|it| it.was_handed_over() || it.drill) && copies.is_complete()
}

/// The cluster among `others` that keeps the bucket with this uuid. Two keepers would each delete
/// objects that the other one still needs.
pub fn keeper(uuid: &str, others: &[v1::BucketKeeper]) -> Option<u32> {
    let keeps = |it: &&v1::BucketKeeper| match &it.bucket {
        Some(bucket) => bucket == uuid,
        // Earlier releases do not name their bucket, but they keep only one that they have created.
        None => uuid.rsplit('-').nth(1) == Some(&format!("{:08x}", it.cluster_id)),
    };
    others.iter().find(keeps).map(|it| it.cluster_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buckets_of_all_regions_belong_to_the_volume() {
        let replica = replica_uuid("abc", 2, 7);
        let second_hand = replica_uuid(&replica, 3, 7);
        for own in ["abc", &replica, &second_hand] {
            for marked in ["abc", &replica, &second_hand] {
                assert_eq!(Relation::of(marked, own), Relation::Data);
            }
            let backup = backup_uuid(&replica, 1);
            assert_eq!(Relation::of(&backup, own), Relation::Backup);
            for marked in ["", "abcd", "ab-c", &replica_uuid("def", 2, 7)] {
                assert_eq!(Relation::of(marked, own), Relation::Foreign);
            }
        }
    }

    #[test]
    fn only_a_complete_region_that_follows_nothing_retires_the_other_bucket() {
        let complete = v1::CopyState::default();
        assert!(is_retired(None, &complete));
        assert!(!is_retired(Some(&v1::MirrorOf::default()), &complete));
        let lacks: [fn(&mut v1::CopyState); 3] = [
            |it| it.first_walk = true,
            |it| it.pending_segments = 1,
            |it| it.quarantined_segments = 1,
        ];
        for lack in lacks {
            let mut copies = complete.clone();
            lack(&mut copies);
            assert!(!is_retired(None, &copies));
        }
    }

    #[test]
    fn a_keeper_of_an_earlier_release_is_known_by_the_uuid() {
        let (adopted, created) = (replica_uuid("abc", 2, 7), replica_uuid("abc", 3, 7));
        let others = [(2, Some("")), (3, None), (4, Some(adopted.as_str()))];
        let others = others.map(|(cluster_id, bucket)| v1::BucketKeeper {
            cluster_id,
            bucket: bucket.map(str::to_owned),
        });
        assert_eq!(keeper(&adopted, &others), Some(4));
        assert_eq!(keeper(&created, &others), Some(3));
        assert_eq!(keeper(&replica_uuid(&created, 5, 7), &others), None);
        assert_eq!(keeper("abc", &others), None);
    }
}
