//! Whether a mirror may take a bucket that already has a marker as its replica bucket.

use heliofs_proto::ids::Position;
use heliofs_proto::lineage::{Relation, keeper};
use heliofs_proto::v1;

use super::Lineage;

/// A marked prefix, and the mirror that wants it.
#[doc(hidden)]
pub struct Candidate<'a> {
    /// The uuid in the prefix's marker.
    pub marked: &'a str,
    /// The uuid of the bucket that the mirror copies from.
    pub source: &'a str,
    /// The uuid of the replica bucket that it has now.
    pub replica: Option<&'a str>,
    /// Its last position.
    pub head: Position,
    /// The other regions that are at work on the volume.
    pub keepers: &'a [v1::BucketKeeper],
}

/// The verdict on a [`Candidate`].
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// It is a bucket of this volume that no other region keeps. It keeps its uuid, by which the
    /// other regions read from it, and all of its objects.
    Adopt,
    /// It is the source bucket, or a copy of it.
    OfSource,
    /// The volume needs it for something else. The text follows the bucket's address.
    InUse(String),
    /// It belongs to another volume.
    Foreign,
}

impl Lineage {
    /// Judges the prefix from whose markers this lineage was read.
    #[doc(hidden)]
    pub fn adoption(&self, candidate: &Candidate<'_>) -> Adoption {
        let marked = candidate.marked;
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
            format!(
                "was left by a region that has moved its objects to {bucket}; delete the prefix first"
            )
        } else if let Some(cluster) = keeper(marked, candidate.keepers) {
            format!(
                "is in use by the cluster {cluster:08x}, which is another region of this volume"
            )
        } else if epoch > candidate.head.epoch.0 {
            format!("belongs to a region that has reached epoch {epoch}, which this mirror has not")
        } else {
            return Adoption::Adopt;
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
        let keepers = [v1::BucketKeeper {
            cluster_id: 3,
            bucket: Some(third.clone()),
        }];
        let judge = |marked: &str, epoch_there| {
            let mut lineage = Lineage::default();
            lineage.saw_epoch(epoch_there, None);
            lineage.adoption(&Candidate {
                marked,
                source: &standby,
                replica: None,
                head: Position {
                    epoch: Epoch(1),
                    seq: 9,
                },
                keepers: &keepers,
            })
        };
        assert_eq!(judge("abc", 0), Adoption::Adopt);
        assert_eq!(judge("abc", 1), Adoption::Adopt);
        assert_eq!(judge(&standby, 1), Adoption::OfSource);
        assert_eq!(judge("def", 0), Adoption::Foreign);
        for (marked, epoch) in [("abc", 2), (&third, 1), (&backup_uuid("abc", 1), 0)] {
            assert!(
                matches!(judge(marked, epoch), Adoption::InUse(_)),
                "{marked}"
            );
        }
    }
}
