//! Applies the operations on markers to every bucket of a volume.
//!
//! Each shard has a marker that records its position. Otherwise another volume could claim the
//! prefix of one shard, and a wrong address would put segments where nobody looks for them.

use bytes::Bytes;
use futures::future::{BoxFuture, join_all, try_join_all};

use super::MARKER_NAME;
use super::claim::ShardMarker;
use crate::object::qualify::PROBE;
use crate::object::requests::boxed;
use crate::{Bucket, Kind, StoreError};

impl Bucket {
    /// Whether the prefix is the volume's with this uuid, in every shard.
    ///
    /// Errors: `NotFound` when nobody has claimed it; `AlreadyExists` when another volume has;
    /// `Invalid` when the volume has left it, or when it is another shard; `Denied`, `Unavailable`.
    pub async fn check_marker(&self, uuid: &str) -> Result<(), StoreError> {
        boxed(async move {
            let checked = check_each_marker(self, uuid).await;
            // Callers recreate a missing marker, so every other error takes precedence.
            let errors = checked.into_iter().filter_map(Result::err);
            let worst = errors.min_by_key(|error| error.kind() == Kind::NotFound);
            worst.map_or(Ok(()), Err)
        })
        .await
    }

    /// The uuid of the volume that has claimed the prefix, or `None` if there is no marker. If
    /// shards disagree, it is the first one's.
    ///
    /// Errors: `Invalid` for a damaged marker; the store's.
    pub async fn owner(&self) -> Result<Option<String>, StoreError> {
        boxed(async move {
            let owners = on_each_shard(self, |shard| Box::pin(ShardMarker::of(shard).owner()));
            let owners: Result<Vec<_>, _> = owners.await.into_iter().collect();
            Ok(owners?.into_iter().flatten().next())
        })
        .await
    }

    /// Claims the prefix for the volume with this uuid. Claiming it again is fine, and so is coming
    /// back to one that it has left.
    ///
    /// Errors: `AlreadyExists` when another volume's data is stored there; `Invalid` when the bucket
    /// is another shard; `Denied`, `Unavailable`.
    pub async fn claim_marker(&self, uuid: &str) -> Result<(), StoreError> {
        boxed(async move {
            if !self.reach.is_sharded() {
                return ShardMarker::of(self).claim(uuid).await;
            }
            for checked in check_each_marker(self, uuid).await {
                if let Err(taken @ StoreError::AlreadyExists { .. }) = checked {
                    return Err(taken);
                }
            }
            // One after the other: the first shard decides a race between two volumes, and two
            // addresses of one bucket meet each other's marker.
            for shard in self.shards() {
                ShardMarker::of(&shard).claim(uuid).await?;
            }
            Ok(())
        })
        .await
    }

    /// Deletes the markers that name this uuid, for a claim that nothing refers to.
    ///
    /// Errors: `Denied` or `Unavailable` if one of them may remain.
    pub async fn release_marker(&self, uuid: &str) -> Result<(), StoreError> {
        boxed(async move {
            let (checked, mut outcome) = (check_each_marker(self, uuid).await, Ok(()));
            for (shard, checked) in self.shards().into_iter().zip(checked) {
                match checked {
                    Ok(()) => outcome = outcome.and(shard.delete(MARKER_NAME).await),
                    Err(unread @ (StoreError::Denied { .. } | StoreError::Unavailable { .. })) => {
                        outcome = outcome.and(Err(unread));
                    }
                    // There is no marker, or it is not that of this claim.
                    Err(_) => {}
                }
            }
            outcome
        })
        .await
    }

    /// The volume with this uuid has its objects in the bucket at `to` from now on: nobody who still
    /// uses this one stores more here.
    pub async fn leave(&self, uuid: &str, to: &str) -> Result<(), StoreError> {
        boxed(async move {
            let left = on_each_shard(self, |shard| {
                let marker = ShardMarker::of(shard).encode(uuid, Some(to));
                boxed(shard.put(MARKER_NAME, marker))
            });
            left.await.into_iter().collect()
        })
        .await
    }

    /// Whether `other` is this very bucket under another address.
    ///
    /// Errors: `Invalid` if that is true of some shards only; the store's.
    pub async fn is_same_as(&self, other: &Self, uuid: &str) -> Result<bool, StoreError> {
        boxed(async move {
            let (ours, theirs) = (self.shards(), other.shards());
            let pairs = ours.iter().zip(&theirs);
            let compared: Vec<_> = pairs
                .map(|(a, b)| ShardMarker::of(a).is_same_bucket(b, uuid))
                .collect();
            let same = try_join_all(compared).await?;
            match same.iter().filter(|is_same| **is_same).count() {
                0 => Ok(false),
                count if count == ours.len() && count == theirs.len() => Ok(true),
                _ => Err(StoreError::Invalid(
                    "the two addresses have some shards in common, but not all".to_owned(),
                )),
            }
        })
        .await
    }

    /// Whether the credentials can store objects in every shard.
    pub async fn check_writes(&self) -> Result<(), StoreError> {
        boxed(async move { probe(self, &format!("{MARKER_NAME}-writable")).await }).await
    }

    /// Whether every shard accepts a segment with the volume's encryption and storage class.
    pub async fn check_segment_writes(&self) -> Result<(), StoreError> {
        boxed(async move { probe(self, &PROBE.object_name()).await }).await
    }
}

/// Runs `operation` on all shards at once. The results are in the order of the shards.
async fn on_each_shard<T>(
    bucket: &Bucket,
    operation: impl for<'a> Fn(&'a Bucket) -> BoxFuture<'a, T>,
) -> Vec<T> {
    if !bucket.reach.is_sharded() {
        return vec![operation(bucket).await];
    }
    let shards = bucket.shards();
    let running: Vec<_> = shards.iter().map(operation).collect();
    join_all(running).await
}

async fn check_each_marker(bucket: &Bucket, uuid: &str) -> Vec<Result<(), StoreError>> {
    let checked = on_each_shard(bucket, |shard| {
        let uuid = uuid.to_owned();
        Box::pin(async move { ShardMarker::of(shard).check(&uuid).await })
    });
    checked.await
}

async fn probe(bucket: &Bucket, name: &str) -> Result<(), StoreError> {
    let probed = on_each_shard(bucket, |shard| {
        let name = name.to_owned();
        Box::pin(async move {
            shard.put(&name, Bytes::from_static(b"\n")).await?;
            shard.delete(&name).await
        })
    });
    probed.await.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::SegmentId;
    use heliofs_proto::v1::StorageConfig;

    use super::*;
    use crate::StoreOptions;

    fn open(storage: &str, bucket: &str) -> Bucket {
        let config = StorageConfig {
            storage: storage.to_owned(),
            bucket: bucket.to_owned(),
            ..StorageConfig::default()
        };
        Bucket::open(&config, "vol", &StoreOptions::default()).unwrap()
    }

    fn kind(result: Result<(), StoreError>) -> Kind {
        result.unwrap_err().kind()
    }

    #[tokio::test]
    async fn a_shard_of_another_volume_stops_the_whole_claim() {
        open("memory", "taken-2").claim_marker("v").await.unwrap();
        let sharded = open("memory+shards=3", "taken-%d");
        assert_eq!(kind(sharded.check_marker("u").await), Kind::AlreadyExists);
        assert_eq!(kind(sharded.claim_marker("u").await), Kind::AlreadyExists);
        assert_eq!(open("memory", "taken-0").owner().await.unwrap(), None);
        sharded.release_marker("u").await.unwrap();
        assert_eq!(sharded.owner().await.unwrap().as_deref(), Some("v"));
    }

    #[tokio::test]
    async fn another_number_of_shards_cannot_use_the_buckets() {
        let sharded = open("memory+shards=3", "count-%d");
        sharded.claim_marker("u").await.unwrap();
        for wrong in [
            open("memory+shards=2", "count-%d"),
            open("memory+shards=4", "count-%d"),
            open("memory", "count-0"),
        ] {
            assert_eq!(kind(wrong.check_marker("u").await), Kind::Invalid);
            assert_eq!(kind(wrong.claim_marker("u").await), Kind::Invalid);
        }
        sharded.check_marker("u").await.unwrap();
    }

    #[tokio::test]
    async fn a_lost_shard_is_noticed_and_can_be_claimed_again() {
        let sharded = open("memory+shards=3", "lost-%d");
        sharded.claim_marker("u").await.unwrap();
        open("memory", "lost-1").delete_all().await.unwrap();
        let error = sharded.check_marker("u").await.unwrap_err();
        assert_eq!(error.kind(), Kind::NotFound);
        assert!(error.to_string().contains("shard 1"), "{error}");
        sharded.claim_marker("u").await.unwrap();
        sharded.check_marker("u").await.unwrap();
    }

    #[tokio::test]
    async fn a_segment_in_the_wrong_shard_is_not_listed_but_is_destroyed() {
        let sharded = open("memory+shards=2", "wrong-%d");
        let name = SegmentId(1).object_name();
        for shard in sharded.shards() {
            shard.put(&name, "x".into()).await.unwrap();
        }
        assert_eq!(sharded.list("").await.unwrap().len(), 1);
        sharded.delete(&name).await.unwrap();
        assert_eq!(sharded.list("").await.unwrap(), []);
        assert_eq!(sharded.delete_all().await.unwrap(), 1);
    }

    #[tokio::test]
    async fn a_lost_shard_stops_deletions_but_not_the_epoch() {
        let config = StorageConfig {
            storage: "memory+shards=2".to_owned(),
            bucket: "epoch-%d".to_owned(),
            uuid: "u".to_owned(),
            ..StorageConfig::default()
        };
        let sharded = Bucket::open(&config, "vol", &StoreOptions::default()).unwrap();
        sharded.claim_marker("u").await.unwrap();
        open("memory", "epoch-1").delete_all().await.unwrap();
        sharded.raise_epoch(1).await.unwrap();
        assert_eq!(kind(sharded.check_epoch(2).await), Kind::NotFound);
        assert_eq!(sharded.epoch().await.unwrap(), 2);
        open("memory", "epoch-0").delete_all().await.unwrap();
        assert_eq!(kind(sharded.raise_epoch(3).await), Kind::NotFound);
    }
}
