//! [`Uploads`]: stores and deletes a volume's objects within its limits of concurrency and bandwidth.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use object_store::PutPayload;

use super::downloads::Downloads;
use super::durable::{DurableDirectories, sync_file};
use super::reach::Named;
use crate::object::lanes::{Lanes, Turn};
use crate::object::rate::RateLimit;
use crate::object::requests::{Put, Requests, Target};
use crate::{StoreError, StoreOptions};

/// How often a put is sent that is rejected because of an object which does not exist.
const CONFLICTS_MAX: u32 = 4;

/// An object that differs each time is read this often before it counts as another writer's.
const COMPARISONS_MAX: u32 = 8;

pub(super) struct Uploads {
    requests: Arc<Requests>,
    lanes: Lanes,
    limit: Option<RateLimit>,
    directories: DurableDirectories,
}

impl Uploads {
    pub(super) fn new(requests: &Arc<Requests>, options: &StoreOptions) -> Self {
        Self {
            requests: Arc::clone(requests),
            lanes: Lanes::new(options.uploads_max.max(1)),
            limit: RateLimit::new(options.upload_bytes_per_second),
            directories: DurableDirectories::default(),
        }
    }

    /// See [`super::Bucket::put_new`]. An object that exists already is read with `downloads`.
    pub(super) async fn put_new(
        &self,
        object: Named<'_>,
        payload: PutPayload,
        checksum: u32,
        downloads: &Downloads,
    ) -> Result<(), StoreError> {
        let (length, metrics) = (payload.content_length() as u64, &self.requests.metrics);
        let _turn = self.turn("put", object, length).await?;
        if let Some(limit) = &self.limit {
            limit.admit(length).await;
        }
        for attempt in 1.. {
            let exists = match self.requests.put(&object, payload.clone(), &Put::New).await {
                Ok(_) => break,
                Err(exists @ StoreError::AlreadyExists { .. }) => exists,
                Err(error) => return Err(error),
            };
            match has_content(downloads, object, length, checksum).await {
                // Some stores report a passing conflict in the same way.
                Err(StoreError::NotFound { .. }) if attempt < CONFLICTS_MAX => continue,
                Err(error) => return Err(error),
                Ok(false) => {
                    metrics.failures.inc();
                    return Err(exists);
                }
                Ok(true) => {}
            }
            // The earlier attempt may have failed between link and fsync.
            sync_file(&object.locate()).await?;
            break;
        }
        self.directories.sync_above(&object.locate()).await?;
        metrics.puts.inc();
        metrics.put_bytes.inc_by(length);
        Ok(())
    }

    pub(super) async fn put(&self, object: Named<'_>, bytes: Bytes) -> Result<(), StoreError> {
        let _turn = self.turn("put", object, 0).await?;
        self.requests
            .put(&object, bytes.into(), &Put::Replace)
            .await?;
        self.directories.sync_above(&object.locate()).await
    }

    pub(super) async fn delete(&self, object: Named<'_>) -> Result<(), StoreError> {
        let _turn = self.turn("delete", object, 0).await?;
        self.requests.delete(&object).await
    }

    pub(super) fn held_back(&self, bytes: u64) -> Duration {
        let limit = self.limit.as_ref();
        limit.map_or(Duration::ZERO, |limit| limit.lasts(bytes))
    }

    async fn turn(
        &self,
        operation: &'static str,
        object: Named<'_>,
        bytes: u64,
    ) -> Result<Turn<'_>, StoreError> {
        let (key, turns) = (object.key(), &self.lanes.turns);
        let permit = self.requests.turn(operation, &key, turns).await?;
        Ok(self.lanes.begin(permit, bytes))
    }
}

async fn has_content(
    downloads: &Downloads,
    object: Named<'_>,
    length: u64,
    checksum: u32,
) -> Result<bool, StoreError> {
    let mut before = None;
    for _ in 0..COMPARISONS_MAX {
        let found = downloads.get(object, None, length).await?;
        let found = (found.len() as u64, crc32fast::hash(&found));
        if found == (length, checksum) {
            return Ok(true);
        }
        // Damage in transit does not give the same bytes twice.
        if before.replace(found) == Some(found) {
            break;
        }
    }
    Ok(false)
}
