//! Checks a volume's buckets before it is served. One usable bucket is enough.

use blockstore::object::state::{BucketState, Role};
use blockstore::{Kind, SegmentStore, StoreError};
use heliofs_proto::v1::{StorageConfig, Welcome};

use crate::error::{Error, Result};
use crate::internal::{copying, readdress};

/// `reached` has the addresses and credentials that `store` uses.
///
/// Errors: no bucket is usable, one is another volume's, or the region's own bucket rejects the
/// credentials that the user has given.
pub(super) async fn buckets(
    store: &SegmentStore,
    (own, source): &readdress::Buckets,
    welcome: &Welcome,
    volume: &str,
) -> Result {
    let source = source
        .as_ref()
        .filter(|it| copying::needs_check(welcome, it));
    let mut states = store.bucket_states();
    states.retain(|it| it.role() != Role::Source || source.is_some());
    let found = BucketState::probe_all(&states).await;
    let has_usable = found.iter().any(|it| matches!(it, Ok(Some(_))));
    let keys = |it: &StorageConfig| (it.access_key.clone(), it.secret_key.clone());
    let has_stored_keys = welcome.storage.as_ref().map(keys) == Some(keys(own));
    for (state, found) in states.iter().zip(found) {
        match (state.role(), found, source) {
            (Role::Own, Err(error), _) => {
                let is_outage = error.kind() == Kind::Unavailable
                    || error.kind() == Kind::Denied && has_stored_keys;
                if !is_outage || !has_usable {
                    return Err(explain(error, own, volume));
                }
            }
            (Role::Source, Ok(owner), Some(source)) => {
                match copying::expect_owner(owner, &source.uuid) {
                    // The source may have been formatted again, and the mirror is then all that is
                    // left. Reads verify that each object is of this volume.
                    Err(error) if copying::is_recorded(welcome, source) => {
                        tracing::warn!(%error, "only the replica bucket's objects can be read");
                    }
                    checked => checked?,
                }
            }
            _ => {}
        }
    }
    Ok(())
}

fn explain(error: StoreError, storage: &StorageConfig, volume: &str) -> Error {
    match error {
        StoreError::NotFound { .. } => Error::new(format!(
            "the bucket {} does not hold the volume {volume}: its marker object is missing",
            storage.bucket
        ))
        .hint("was the bucket emptied, or is it another server's? `heliofs config` shows where it should be"),
        another @ StoreError::AlreadyExists { .. } => Error::new(another)
            .hint("was the bucket restored or copied from elsewhere? `heliofs config` shows where it should be"),
        other => other.into(),
    }
}
