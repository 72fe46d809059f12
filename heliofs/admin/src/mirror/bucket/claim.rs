//! Makes a prefix the replica bucket of a mirror, or explains why it cannot be one.

use std::time::{Duration, Instant};

use blockstore::{Bucket, Kind, StoreError};
use heliofs_backup::lineage::{Adoption, Candidate, Lineage, evidence};
use heliofs_proto::lineage::Relation;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{FormerBucket, StorageConfig, Volume};
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, ErrorKind, Result};

use crate::volume::guard::{self, Authority, Prefix};
use crate::volume::lookup::prefix;
use crate::volume::same_bucket;
use crate::volume::storage::{self, store_options};

const FOLLOWS_WITHIN: Duration = Duration::from_secs(10);
const ASK_EVERY: Duration = Duration::from_millis(250);

/// A request to use the bucket `own` for the mirror `volume`.
pub(super) struct Claim<'a> {
    pub(super) authority: Authority,
    pub(super) target: &'a Target,
    pub(super) volume: &'a Volume,
    /// The bucket that the mirror copies from.
    pub(super) source: &'a StorageConfig,
    pub(super) own: &'a StorageConfig,
    /// The uuid that the bucket gets unless it has one of this volume.
    pub(super) new_uuid: &'a str,
    /// See [`super::Options::force`].
    pub(super) force: bool,
}

/// A prefix that is the mirror's.
pub(super) struct Claimed {
    pub(super) uuid: String,
    /// Nothing is known about its objects.
    pub(super) is_new: bool,
}

impl Claim<'_> {
    /// Changes nothing in the bucket before it has passed the probe.
    pub(super) async fn run(&self) -> Result<Claimed> {
        let bucket = Bucket::open(self.own, prefix(self.volume), &store_options())?;
        let marked = match bucket.owner().await {
            // S3 denies a missing object to credentials that may not list. The claim checks again.
            Err(StoreError::Denied { .. }) => None,
            owner => owner?,
        };
        let Some(marked) = marked else {
            self.expect_way_back().await?;
            return self.mark(&bucket, None).await;
        };
        let mut verdict = self.verdict(&marked).await?;
        // A mirror that has just loaded the volume follows within a second.
        let deadline = Instant::now() + FOLLOWS_WITHIN;
        while verdict == Adoption::Unknown && Instant::now() < deadline {
            tokio::time::sleep(ASK_EVERY).await;
            verdict = self.verdict(&marked).await?;
        }
        match verdict {
            Adoption::Adopt => {
                let is_replica = self.is_replica(&bucket, &marked).await;
                if matches!(is_replica, Ok(false)) {
                    // Workers that have not learned the address yet would report what they find in
                    // the original. The leader rejects their reports by the uuid.
                    return self.mark(&bucket, Some(&marked)).await;
                }
                storage::qualify(&bucket, self.own).await?;
                // A shard may have lost its marker, and its objects with it.
                let is_new = match bucket.check_marker(&marked).await {
                    Err(StoreError::NotFound { .. }) => true,
                    checked => checked.map(|()| is_replica.is_err())?,
                };
                bucket.claim_marker(&marked).await?;
                Ok(Claimed {
                    uuid: marked,
                    is_new,
                })
            }
            Adoption::OfSource if self.is_source(&bucket).await? => Err(Error::new(format!(
                "{} is the source's bucket",
                self.own.bucket
            ))
            .hint("the replica bucket must be a different bucket, in the mirror's region")),
            // A bucket that was seeded with a copy of the source bucket has its marker too.
            Adoption::OfSource | Adoption::Inherit => self.mark(&bucket, Some(&marked)).await,
            Adoption::Unknown => Err(Error::new(format!(
                "cannot tell whether another region keeps {}, because the mirror is not following its source",
                self.own.bucket
            ))
            .hint("nothing was changed; try again when `heliofs mirror status` shows `following`")),
            Adoption::Foreign if self.force => self.take_over(&bucket).await,
            Adoption::Foreign => Err(Error::new(format!(
                "the bucket holds data of another volume `{}`",
                bucket.volume_name()
            ))
            .hint("nothing was changed; choose another bucket, or add a directory to its address")),
            Adoption::InUse(why) => Err(Error::new(format!("{} {why}", self.own.bucket))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("nothing was changed; each region needs a bucket of its own")),
        }
    }

    /// It is false if `bucket`, whose marker has the uuid `marked`, is a copy of the mirror's
    /// replica, which may lack later objects.
    async fn is_replica(&self, bucket: &Bucket, marked: &str) -> Result<bool, StoreError> {
        let is_mirror = self.volume.mirror.is_some() && self.volume.second.is_some();
        let replica = self.volume.storage.as_ref().filter(|_| is_mirror);
        let Some(replica) = replica.filter(|it| it.uuid == marked && it.bucket != self.own.bucket)
        else {
            return Ok(true);
        };
        let former = same_bucket::open_marked(replica, prefix(self.volume)).await?;
        bucket.is_same_as(&former, marked).await
    }

    /// A mirror adopts its former replica only while it follows. Without its source, that replica
    /// may be the only copy, and a mistyped address would give it up.
    async fn expect_way_back(&self) -> Result<()> {
        let replica = self
            .volume
            .second
            .as_ref()
            .and(self.volume.storage.as_ref());
        let Some(replica) = replica.filter(|it| it.uuid != self.new_uuid && !self.force) else {
            return Ok(());
        };
        let deadline = Instant::now() + FOLLOWS_WITHIN;
        while Instant::now() < deadline {
            let status = self.target.cluster.mirror_status(Some(&self.target.volume));
            let doing = status.await?.pop().unwrap_or_default().doing();
            if matches!(
                doing,
                Doing::Following | Doing::CatchingUp | Doing::Waiting | Doing::Paused
            ) {
                return Ok(());
            }
            tokio::time::sleep(ASK_EVERY).await;
        }
        Err(Error::new(format!(
            "{} would replace the replica {}, which may be the only copy while the mirror is not following its source",
            self.own.bucket, replica.bucket
        ))
        .hint("nothing was changed; check the address, or add --force to give up that replica"))
    }

    /// Asks the lineage about the prefix, whose marker has the uuid `marked`.
    async fn verdict(&self, marked: &str) -> Result<Adoption> {
        let replica = self
            .volume
            .second
            .as_ref()
            .and(self.volume.storage.as_ref());
        let status = self.target.cluster.mirror_status(Some(&self.target.volume));
        let status = status.await?.pop().unwrap_or_default();
        let storage = StorageConfig {
            uuid: marked.to_owned(),
            ..self.own.clone()
        };
        let mut lineage = Lineage::default();
        if Relation::of(marked, &self.source.uuid) == Relation::Data {
            match evidence::markers(&evidence::open(&storage, prefix(self.volume))?).await {
                // Only a later shard has kept its marker.
                Err(StoreError::NotFound { .. }) => {}
                read => lineage = read?,
            }
        }
        Ok(lineage.adoption(&Candidate {
            marked: &FormerBucket::of(&storage),
            source: &self.source.uuid,
            replica: replica.map(|it| it.uuid.as_str()),
            head: self.volume.position.unwrap_or_default().into(),
            status: &status,
        }))
    }

    /// Gives the prefix a marker of its own, in the place of the one with the uuid `copied`.
    async fn mark(&self, bucket: &Bucket, copied: Option<&str>) -> Result<Claimed> {
        storage::qualify(bucket, self.own).await?;
        if let Some(copied) = copied {
            bucket.release_marker(copied).await?;
        }
        bucket.claim_marker(self.new_uuid).await?;
        Ok(Claimed {
            uuid: self.new_uuid.to_owned(),
            is_new: true,
        })
    }

    async fn take_over(&self, bucket: &Bucket) -> Result<Claimed> {
        let found = guard::inspect(self.authority, &self.target.cluster, bucket).await?;
        storage::qualify(bucket, self.own).await?;
        if let Prefix::Used(old) = found {
            old.delete_all().await?;
        }
        bucket.claim_marker(self.new_uuid).await?;
        Ok(Claimed {
            uuid: self.new_uuid.to_owned(),
            is_new: true,
        })
    }

    /// Whether what is put into the bucket appears in the source's.
    async fn is_source(&self, bucket: &Bucket) -> Result<bool> {
        let source = Bucket::open(self.source, prefix(self.volume), &store_options())?;
        // A wrong address of the source would make its own bucket look like a copy.
        source.check_owner().await?;
        match bucket.is_same_as(&source, self.new_uuid).await {
            // They have some shards in common.
            Err(error) if error.kind() == Kind::Invalid => Ok(true),
            compared => Ok(compared?),
        }
    }
}
