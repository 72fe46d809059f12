//! Repairs damage: from a second bucket, and from what the bucket and disk caches still hold.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use blockstore::cache::slots;
use blockstore::object::backend::layout::{Layout, PLACEHOLDER, shard_of};
use blockstore::{Bucket, DiskCacheOptions, Kind, SegmentStore, StoreError, StoreOptions};
use futures::future::join_all;
use heliofs_cache::dirty;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::{self, SegmentState};
use heliofs_sdk::{Error, Result};
use heliofs_vfs::compact::Compactor;
use heliofs_vfs::write::segment_ids::SegmentIds;
use meta_client::Region;

use super::findings::Findings;
use super::{Repair, Run};
use crate::progress::Unit;
use crate::volume::config::until_moved;
use crate::volume::segments;
use crate::volume::shared::access::key_for;
use crate::volume::storage::{StorageKind, is_pattern, store_options};

/// The shards of the bucket that a repair copies from. One that cannot be read is `None`.
pub(super) struct Second(Vec<Option<Bucket>>);

/// The other bucket, if one is named.
pub(super) async fn second(
    options: &Repair,
    storage: &v1::StorageConfig,
    prefix: &str,
) -> Result<Option<Second>> {
    let Some(bucket) = &options.second_bucket else {
        return Ok(None);
    };
    let (access_key, secret_key) = match &options.second_credentials {
        Some(given) => (given.access_key.clone(), given.secret_key.clone()),
        None => (storage.access_key.clone(), storage.secret_key.clone()),
    };
    let kind = StorageKind::of_address(bucket).unwrap_or(StorageKind::S3);
    let options = StoreOptions {
        deadline: Duration::from_secs(30),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let open = |shards, index, bucket: &str| {
        let storage = v1::StorageConfig {
            storage: Layout::new(kind.name(), shards)?.name(),
            bucket: bucket.to_owned(),
            access_key: access_key.clone(),
            secret_key: secret_key.clone(),
            ..v1::StorageConfig::default()
        };
        Bucket::open_shard(&storage, index, prefix, &options)
    };
    if !is_pattern(bucket) {
        return Ok(Some(Second(vec![Some(open(1, 0, bucket)?)])));
    }
    // A replica has its own number of shards, which is at least two. A copy without markers has the
    // volume's.
    let mut count = Layout::of(&storage.storage).shards;
    for index in ["0", "1"] {
        if let Ok(shard) = open(1, 0, &bucket.replace(PLACEHOLDER, index))
            && let Ok(Some(marked)) = shard.marked_shards().await
        {
            count = marked;
            break;
        }
    }
    let opened = (0..count as usize).map(|index| open(count, index, bucket));
    let each = opened.map(|shard| async move {
        let shard = shard?;
        shard.marked_shards().await?;
        Ok::<_, StoreError>(shard)
    });
    let each: Vec<_> = each.collect();
    let shards = join_all(each).await;
    let is_usable = shards.iter().any(Result::is_ok);
    let mut readable = Vec::new();
    for (index, shard) in shards.into_iter().enumerate() {
        match &shard {
            Ok(_) => {}
            Err(error) if is_usable => {
                tracing::warn!(index, %error, "skipping a shard of the other bucket");
            }
            Err(error) => return Err(error.clone().into()),
        }
        readable.push(shard.ok());
    }
    Ok(Some(Second(readable)))
}

/// Whether some shards have the volume's marker and others do not. The former prove that the
/// address is right.
pub(super) async fn lacks_shard(storage: &v1::StorageConfig, prefix: &str) -> bool {
    if Layout::of(&storage.storage).shards == 1 {
        return false;
    }
    let shards = segments::marked_shards(storage, prefix, &store_options()).await;
    shards.iter().any(Result::is_ok) && shards.iter().any(Result::is_err)
}

/// A bucket that was emptied has lost its marker, too. Nothing of another volume is in it then.
pub(super) async fn claim_emptied(
    storage: &v1::StorageConfig,
    prefix: &str,
    epoch: u32,
) -> Result<()> {
    let options = StoreOptions {
        deadline: Duration::from_secs(30),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    blockstore::object::create_bucket(storage, &options).await?;
    let bucket = Bucket::open(storage, prefix, &options)?;
    match bucket.check_marker(&storage.uuid).await {
        Err(error) if error.kind() == Kind::NotFound && bucket.epoch().await? <= epoch => {
            tracing::warn!("the bucket has no marker, so it is created again");
            bucket.claim_marker(&storage.uuid).await?;
            // The epoch may have been lost with the marker.
            Ok(bucket.raise_epoch(epoch).await?)
        }
        // What is wrong with it is told by who opens it.
        _ => Ok(()),
    }
}

/// Settles the dirty segments that the bucket has; with `all` the others, too.
pub(super) async fn settle_dirty(region: &Region, bucket: &Bucket, all: bool) -> Result<()> {
    dirty::settle_uploaded(region, bucket).await?;
    let mut listed = dirty::settle(region, Vec::new()).await?;
    if all && listed.groups.iter().any(|group| group.writeback) {
        return Err(Error::new(
            "the volume has a proxy group with writeback, whose new segments would be given up too",
        )
        .hint(
            "first run `heliofs admin update volume-proxy-group META-URL VOLUME/GROUP --no-writeback`",
        ));
    }
    while all && !listed.segments.is_empty() {
        listed = dirty::settle(region, listed.segments).await?;
    }
    Ok(())
}

impl Run<'_> {
    /// Puts whole objects back that the other bucket has.
    pub(super) async fn fetch(&self, second: &Second, findings: &mut Findings) -> Result<()> {
        let ids: Vec<u64> = findings.damages.iter().map(|damage| damage.id).collect();
        if ids.is_empty() {
            return Ok(());
        }
        let bar = self
            .progress
            .stage("from the other bucket", ids.len() as u64, Unit::Items);
        for damage in &mut findings.damages {
            bar.advance(1);
            // One that was freed meanwhile is not brought back.
            let Some(segment) = segments::record(self.session, damage.id).await? else {
                continue;
            };
            let name = SegmentId(segment.id).object_name();
            let Some(shard) = &second.0[shard_of(&name, second.0.len())] else {
                continue;
            };
            let object = match shard.get_about(&name, segment.length).await {
                Ok(object) => object,
                Err(error) if error.kind() == Kind::NotFound => continue,
                Err(error) => return Err(error.into()),
            };
            if object.len() as u64 != segment.length
                || crc32fast::hash(&object) != segment.checksum
                || segments::states(self.session, &[segment.id]).await? != [SegmentState::Live]
            {
                continue;
            }
            self.bucket.put(&name, object).await?;
            damage.healed = true;
            findings.repaired_bytes += segment.length;
        }
        Ok(())
    }

    /// Lets files follow what can still be read: of the bucket, with the cache of one mount after the other.
    pub(super) async fn repair(
        &self,
        repair: &Repair,
        damaged: &BTreeSet<u64>,
        findings: &mut Findings,
    ) -> Result<()> {
        let mut caches = self.caches(repair)?.into_iter();
        // Each keeps its slot from the next one.
        let mut stores = Vec::new();
        loop {
            let cache = caches.next().map(|(cache, _lock)| cache);
            let store = self.store_with(repair, cache).await?;
            let compactor = Compactor {
                session: self.session,
                store: &store,
                ids: &SegmentIds::default(),
                segment_bytes: self.storage.segment_bytes,
                bytes_per_second: self.options.bytes_per_second,
                leased: None,
            };
            let damaged_ids: Vec<u64> = damaged.iter().copied().collect();
            let done = until_moved(self.session, self.storage, compactor.compact(&damaged_ids));
            let done = done.await?.map_err(Error::new)?;
            findings.repaired_bytes += done.moved_bytes;
            if done.unreadable.is_empty() || caches.len() == 0 {
                break;
            }
            stores.push(store);
        }
        // What is still named could not be read.
        findings.users = segments::users(self.session, damaged).await?;
        Ok(())
    }

    /// Those that mounts have left in `--cache-dir`, each locked until its turn comes.
    fn caches(&self, repair: &Repair) -> Result<Vec<(DiskCacheOptions, File)>> {
        let Some(given) = &repair.cache_dir else {
            return Ok(Vec::new());
        };
        // As a mount of this volume names it. Nothing is evicted: it may be the last copy.
        let cache = DiskCacheOptions {
            free_space_ratio: 0.0,
            ..DiskCacheOptions::new(given.join(&self.storage.uuid), u64::MAX)
        };
        let given = given.display();
        let locks = slots::lock_all(&cache.directory, self.prefix)
            .map_err(|error| Error::new(format!("cannot use the cache `{given}`: {error}")))?;
        if locks.is_empty() {
            tracing::warn!("`{given}` has no cache of this volume");
        } else if locks.iter().any(Option::is_none) {
            tracing::warn!("a cache in `{given}` is in use and not read: unmount its mount first");
        }
        Ok(std::iter::repeat(cache)
            .zip(locks.into_iter().flatten())
            .collect())
    }

    async fn store_with(
        &self,
        repair: &Repair,
        disk_cache: Option<DiskCacheOptions>,
    ) -> Result<Arc<SegmentStore>> {
        let options = StoreOptions {
            cache_uploads: false,
            disk_cache,
            opener: key_for(self.storage, repair.key.as_ref())?,
            ..StoreOptions::default()
        };
        let store =
            SegmentStore::open(self.storage, self.prefix, self.session.volume_id(), options)?;
        // The cache's index is read in the background.
        store.flush_cache().await;
        Ok(store)
    }
}
