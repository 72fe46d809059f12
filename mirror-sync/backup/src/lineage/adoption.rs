//! Whether a mirror may take a bucket that already has a marker as its replica bucket.

use heliofs_proto::ids::Position;
use heliofs_proto::lineage::{Relation, keeper};
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1;

use super::Lineage;

/// A marked prefix, and the mirror that wants it.
#[doc(hidden)]
pub struct Candidate<'a> {
    /// The prefix's address, and the uuid in its marker.
    pub marked: &'a v1::FormerBucket,
    /// The uuid of the bucket that the mirror copies from.
    pub source: &'a str,
    /// The uuid of the replica bucket that it has now.
    pub replica: Option<&'a str>,
    /// Its last position.
    pub head: Position,
    /// What its leader has heard about the other regions.
    pub status: &'a v1::MirrorStatus,
}

/// The verdict on a [`Candidate`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// It keeps its uuid and its objects: it is the mirror's already, or the source still reads from it.
    Adopt,
    /// It keeps its objects and gets a new uuid. A lost region that returns then deletes nothing from
    /// it, and a copy of a bucket is not taken for the original.
    Inherit,
    /// It is the source bucket, or a copy of it.
    OfSource,
    /// The volume needs it for something else. The text follows the bucket's address.
    InUse(String),
    /// The mirror does not follow its source, so it cannot tell whether another region keeps it.
    Unknown,
    /// It belongs to another volume.
    Foreign,
}

impl Lineage {
    /// Judges the prefix from whose markers this lineage was read.
    #[doc(hidden)]
    pub fn adoption(&self, candidate: &Candidate<'_>) -> Adoption {
        let (marked, status) = (candidate.marked.uuid.as_str(), candidate.status);
        match Relation::of(marked, candidate.source) {
            Relation::Foreign => return Adoption::Foreign,
            Relation::Backup => return Adoption::InUse("holds the volume's backup".to_owned()),
            Relation::Data => {}
        }
        let epoch = self.latest_epoch();
        Adoption::InUse(if candidate.replica == Some(marked) {
            return Adoption::Adopt;
        } else if marked == candidate.source && self.moved_to.is_none() {
            return Adoption::OfSource;
        } else if let Some(bucket) = &self.moved_to {
            format!("was left by a region that has moved its objects to {bucket}")
        } else if let Some(cluster) = keeper(marked, &status.keepers) {
            format!(
                "is in use by the cluster {cluster:08x}, which is another region of this volume"
            )
        } else if epoch > candidate.head.epoch.0 {
            format!("belongs to a region that has reached epoch {epoch}, which this mirror has not")
        } else if status.doing() != Doing::Following {
            return Adoption::Unknown;
        } else if status.former_bucket.as_ref() == Some(candidate.marked) {
            return Adoption::Adopt;
        } else {
            return Adoption::Inherit;
        })
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::Epoch;
    use heliofs_proto::lineage::{backup_uuid, replica_uuid};

    use super::*;

    #[test]
    fn a_rebuilt_region_adopts_only_a_bucket_that_nobody_else_keeps() {
        let (standby, third) = (replica_uuid("abc", 2, 0), replica_uuid("abc", 3, 0));
        let bucket = |uuid: &str, address: &str| v1::FormerBucket {
            uuid: uuid.to_owned(),
            address: address.to_owned(),
        };
        let judge = |uuid: &str, address, epoch_there, doing| {
            let mut lineage = Lineage::default();
            lineage.saw_epoch(epoch_there, None);
            let status = v1::MirrorStatus {
                keepers: vec![v1::BucketKeeper {
                    cluster_id: 3,
                    bucket: Some(third.clone()),
                }],
                former_bucket: Some(bucket("abc", "/first")),
                ..v1::MirrorStatus::of(doing, "")
            };
            lineage.adoption(&Candidate {
                marked: &bucket(uuid, address),
                source: &standby,
                replica: None,
                head: Position {
                    epoch: Epoch(1),
                    seq: 9,
                },
                status: &status,
            })
        };
        assert_eq!(judge("abc", "/first", 1, Doing::CutOff), Adoption::Unknown);
        let judge = |uuid: &str, address, epoch| judge(uuid, address, epoch, Doing::Following);
        assert_eq!(judge("abc", "/first", 0), Adoption::Adopt);
        assert_eq!(judge("abc", "/first", 1), Adoption::Adopt);
        assert_eq!(judge("abc", "/copy", 1), Adoption::Inherit);
        assert_eq!(
            judge(&replica_uuid("abc", 4, 0), "/lost", 1),
            Adoption::Inherit
        );
        assert_eq!(judge(&standby, "/second", 1), Adoption::OfSource);
        assert_eq!(judge("def", "/first", 0), Adoption::Foreign);
        for (uuid, epoch) in [("abc", 2), (&third, 1), (&backup_uuid("abc", 1), 0)] {
            assert!(
                matches!(judge(uuid, "/first", epoch), Adoption::InUse(_)),
                "{uuid}"
            );
        }
    }
}
