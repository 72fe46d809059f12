//! Makes the names of objects durable where the bucket is a directory.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use parking_lot::Mutex;

use crate::StoreError;
use crate::object::requests::Object;

/// The directories whose own names are durable up to the bucket's.
#[derive(Default)]
pub(super) struct DurableDirectories(Mutex<HashSet<PathBuf>>);

impl DurableDirectories {
    /// Syncs the names of the directories above an object. Of two puts that need the same new
    /// directory one creates it, and the other must not be acknowledged before its name is on disk.
    pub(super) async fn sync_above(&self, object: &Object) -> Result<(), StoreError> {
        let backend = object.client.backend();
        let Some(bucket) = &backend.directory else {
            return Ok(());
        };
        let mut parent = bucket.join(object.path.as_ref());
        parent.pop();
        if self.0.lock().contains(&parent) {
            return Ok(());
        }
        let above = parent.ancestors().skip(1);
        let above = above
            .take_while(|path| path.starts_with(bucket))
            .map(Into::into)
            .collect();
        sync(object, above).await?;
        self.0.lock().insert(parent);
        Ok(())
    }
}

/// Syncs an object that another attempt has linked.
pub(super) async fn sync_file(object: &Object) -> Result<(), StoreError> {
    let backend = object.client.backend();
    let Some(bucket) = &backend.directory else {
        return Ok(());
    };
    let path = bucket.join(object.path.as_ref());
    let parent = path.parent().unwrap_or(bucket).to_owned();
    sync(object, vec![path, parent]).await
}

async fn sync(object: &Object, paths: Vec<PathBuf>) -> Result<(), StoreError> {
    let synced = tokio::task::spawn_blocking(move || {
        paths
            .iter()
            .try_for_each(|path| std::fs::File::open(path)?.sync_all())
    })
    .await;
    synced
        .map_err(std::io::Error::other)
        .flatten()
        .map_err(|error| StoreError::Unavailable {
            operation: "put",
            key: object.path.to_string(),
            waited: Duration::ZERO,
            attempts: 1,
            detail: format!("fsync: {error}"),
        })
}
