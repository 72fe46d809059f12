//! Tells another address of a volume's bucket from a copy of it. Other tools copy the marker too,
//! and such a copy lacks the later objects.

use std::collections::HashSet;

use blockstore::{Bucket, StoreError};
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::StorageConfig;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};

use super::segments;
use super::storage::store_options;

/// Fails unless `new` is the `current` bucket of the volume `target`. If that cannot be proven,
/// because the current address does not work or the credentials cannot write, `new` must have every
/// segment.
pub(crate) async fn expect(
    target: &Target,
    prefix: &str,
    current: &StorageConfig,
    new: &StorageConfig,
) -> Result<()> {
    if new.bucket == current.bucket {
        return Ok(());
    }
    let bucket = open_marked(new, prefix).await?;
    let former = match open_marked(current, prefix).await {
        Ok(former) => former,
        Err(lost) => return expect_all_segments(target, &bucket, &lost).await,
    };
    match bucket.is_same_as(&former, &current.uuid).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::new(format!(
            "{} is only a copy of {}",
            new.bucket, current.bucket
        ))),
        Err(denied @ StoreError::Denied { .. }) => {
            expect_all_segments(target, &bucket, &denied).await
        }
        Err(error) => Err(error.into()),
    }
}

/// Opens a bucket that has the marker of `storage`.
pub(crate) async fn open_marked(
    storage: &StorageConfig,
    prefix: &str,
) -> Result<Bucket, StoreError> {
    // Opening fails for a directory that does not exist.
    let bucket = Bucket::open(storage, prefix, &store_options())?;
    bucket.check_owner().await?;
    Ok(bucket)
}

/// Fails if the `new` bucket lacks a segment, although the current one is `lost`.
pub(crate) async fn expect_all_segments(
    target: &Target,
    new: &Bucket,
    lost: &StoreError,
) -> Result<()> {
    let session = target.session(true).await?;
    let missing = async {
        let (mut pages, mut ids) = (segments::Live::after(&session, 0), HashSet::new());
        while let Some(page) = pages.next_page().await? {
            ids.extend(page.iter().map(|segment| segment.id));
        }
        for (name, _) in new.list("").await? {
            segments::parse_name(&name).map(|id| ids.remove(&id.0));
        }
        for id in ids {
            // It may have been freed and deleted meanwhile.
            if segments::record(&session, id).await?.is_some() {
                return Ok(Some(SegmentId(id).object_name()));
            }
        }
        Ok::<_, Error>(None)
    };
    let missing = missing.await;
    session.detach().await;
    missing?.map_or(Ok(()), |name| {
        Err(Error::new(format!(
            "the new bucket lacks the object {name}, and the current one cannot be used: {lost}"
        ))
        .hint("nothing was changed; if it is lost, --abandon-bucket switches without copying"))
    })
}
