//! A volume's objects in another bucket, or under another address: what the new one lacks is copied before and after the cluster says
//! where they are, since mounts go on writing.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use blockstore::object::create_bucket;
use blockstore::object::marker::is_about_the_bucket;
use blockstore::{Bucket, Kind, StoreError, StoreOptions};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use heliofs_backup::index::DIRECTORY;
use heliofs_backup::lineage::evidence;
use heliofs_proto::v1::{StorageConfig, Volume};
use heliofs_sdk::internal::readdress::LOOK_EVERY;
use heliofs_sdk::{Error, ErrorKind, Result};
use object_store::PutPayload;

use crate::progress::{Progress, Silent, Unit};
use crate::volume::guard::{self, Authority};
use crate::volume::{lookup, segments};

/// Objects under way at once.
const PARALLEL: usize = 16;

/// Mounts that have not heard of it may write to the old bucket for so long.
const HEARD_WITHIN: Duration = LOOK_EVERY.saturating_mul(2);

/// The bucket that a volume leaves, and the one that it comes to.
pub(super) struct Move {
    /// Each old shard that is copied, and the new one that replaces it.
    pairs: Vec<(Bucket, Bucket)>,
    storage: StorageConfig,
}

impl Move {
    /// Makes the new bucket the volume's, and copies what it lacks.
    ///
    /// Errors: it is another volume's; the buckets'.
    pub(super) async fn begin(
        authority: Authority,
        volume: &Volume,
        new: &StorageConfig,
        abandon: bool,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let (options, prefix) = (StoreOptions::default(), lookup::prefix(volume));
        // Opening fails for a directory that does not exist.
        let open_marked = async |storage: &StorageConfig| {
            let bucket = Bucket::open(storage, prefix, &options)?;
            bucket.check_owner().await?;
            Ok::<_, StoreError>(bucket)
        };
        let mut moving = Self {
            pairs: Vec::new(),
            storage: new.clone(),
        };
        let marked = open_marked(new).await;
        if lookup::borrows_bucket(volume) {
            if marked.is_err() {
                lookup::not_demoted(volume)?;
            }
            // The objects are the source's, so only the address by which they are read may change.
            return marked.map(|_| moving).map_err(|error| {
                Error::new(format!(
                    "{} does not own its objects and cannot move them: {error}",
                    volume.name
                ))
                .hint("give another address of the same bucket, or use `heliofs mirror bucket`")
            });
        }
        let current = volume.storage.clone().unwrap_or_default();
        let from = segments::marked_shards(&current, prefix, &options).await;
        for bucket in from.iter().flatten().chain(&marked) {
            guard::ownership(authority, volume, bucket)
                .await?
                .required()?;
        }
        let lost = from.iter().find_map(|shard| shard.as_ref().err());
        let lost = lost.filter(|_| !abandon);
        // The old address still works then, so the new markers may be those of an interrupted move.
        if let Some(error) = lost.filter(|_| from.iter().any(Result::is_ok)) {
            return Err(Error::new(format!(
                "cannot copy from one of the current shards: {error}"
            ))
            .hint(
                "nothing was changed; if that shard is lost, `heliofs fsck --repair` creates it \
                     again, or --abandon-bucket copies only the other shards",
            ));
        }
        // With the marker in place, it is the same bucket at a new address, or a copy of it.
        if let Some(error) = lost.filter(|_| marked.is_err()) {
            return Err(
                Error::new(format!("cannot copy from the current bucket: {error}")).hint(
                    "nothing was changed; if it is lost, --abandon-bucket switches without copying",
                ),
            );
        }
        create_bucket(new, &options).await?;
        let bucket = Bucket::open(new, prefix, &options)?;
        match bucket.claim_marker(&new.uuid).await {
            Err(StoreError::AlreadyExists { .. }) => {
                return Err(Error::new(format!(
                    "{} holds data of another volume `{prefix}`",
                    new.bucket
                ))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("choose another bucket"));
            }
            claimed => claimed?,
        }
        let is_sharded = from.len() > 1;
        for (index, (from, to)) in from.into_iter().zip(bucket.shards()).enumerate() {
            match from {
                Ok(from) if to.is_same_as(&from, &new.uuid).await? => {}
                Ok(from) => {
                    evidence::copy(&from, &to).await?;
                    copy(&from, &to, progress).await?;
                    moving.pairs.push((from, to));
                }
                Err(error) if is_sharded => progress.note(&format!(
                    "note: shard {index} is not copied, because it can't be read: {error}"
                )),
                // Gone, perhaps: what was copied before is all that there is.
                Err(error) => progress.note(&format!(
                    "note: nothing is copied, because the previous bucket can't be read: {error}"
                )),
            }
        }
        Ok(moving)
    }

    /// Copies what comes into the old bucket until all mounts use the new one; those that can't reach it store nothing until they can.
    ///
    /// Errors: the buckets'. What mounts have stored meanwhile may lie in the old one alone.
    pub(super) async fn finish(&self) -> Result<()> {
        if self.pairs.is_empty() {
            return Ok(());
        }
        // The copy may have taken hours.
        for (old, _) in &self.pairs {
            old.check_owner().await?;
        }
        for (old, _) in &self.pairs {
            match old.leave(&self.storage.uuid, &self.storage.bucket).await {
                // Where nobody may write, nothing more is stored.
                Err(StoreError::Denied { .. }) => {}
                left => left?,
            }
        }
        let until = Instant::now() + HEARD_WITHIN;
        while Instant::now() < until {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let pairs = self.pairs.iter();
            let copies: Vec<_> = pairs.map(|(old, new)| copy(old, new, &Silent)).collect();
            try_join_all(copies).await?;
        }
        Ok(())
    }
}

async fn copy(old: &Bucket, new: &Bucket, progress: &dyn Progress) -> Result<()> {
    let there: HashMap<String, u64> = new.list("").await?.into_iter().collect();
    let mut missing = old.list("").await?;
    let is_marker = |name: &str| is_about_the_bucket(name) || evidence::is_marker(name);
    missing.retain(|(name, bytes)| !is_marker(name) && there.get(name) != Some(bytes));
    let bar = progress.stage("copying", missing.len() as u64, Unit::Items);
    let copies = futures::stream::iter(missing).map(|(name, bytes)| {
        let bar = &bar;
        async move {
            let object = match old.get_about(&name, bytes).await {
                // Deleted meanwhile: nobody needs it.
                Err(error) if error.kind() == Kind::NotFound => return Ok(()),
                object => object?,
            };
            let checksum = crc32fast::hash(&object);
            let payload = PutPayload::from_bytes(object);
            match new.put_new(&name, payload, checksum).await {
                // The leader has written the same part of the backup there, encoded anew.
                Err(StoreError::AlreadyExists { .. }) if name.starts_with(DIRECTORY) => {}
                stored => drop(stored?),
            }
            bar.advance(1);
            Ok::<_, Error>(())
        }
    });
    copies
        .buffer_unordered(PARALLEL)
        .try_collect::<()>()
        .await?;
    Ok(())
}
