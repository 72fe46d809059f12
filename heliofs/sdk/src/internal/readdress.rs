//! A volume's buckets may get another address or other keys (`heliofs config`) while mounts and workers run, which take them up here.

use std::sync::Arc;
use std::time::Duration;

use blockstore::object::Reach;
use blockstore::object::backend::layout::lacks_directory;
use blockstore::{Bucket, StoreError, StoreOptions};
use heliofs_proto::v1::{FormerBucket, StorageConfig, Welcome};
use meta_client::Session;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result};
use crate::internal::buckets::BucketAccess;
use crate::internal::health;

/// How often the cluster is asked.
pub const LOOK_EVERY: Duration = Duration::from_secs(10);

/// A bucket that does not answer within this time can't be reached from here.
const REACHED_WITHIN: Duration = Duration::from_secs(5);

/// What this process has open of a volume's buckets.
#[derive(Clone, Default)]
pub struct Open {
    /// The region's own bucket, each time that it is open.
    pub own: Vec<Reach>,
    /// The other region's.
    pub second: Vec<Reach>,
}

/// The region's own bucket and the other one's.
pub type Buckets = (StorageConfig, Option<StorageConfig>);

/// The buckets as the cluster named them to a session.
pub fn of(welcome: &Welcome) -> Buckets {
    (
        welcome.storage.clone().unwrap_or_default(),
        welcome.second.clone(),
    )
}

/// Leaves out the bucket of a promoted volume's former source if it is a directory that is gone.
/// Unlike a remote bucket, it cannot even be opened, and its loss may be why the mirror was promoted.
/// `is_required` keeps it regardless, as a mirror must.
pub fn without_lost_source((own, second): Buckets, is_required: bool) -> Buckets {
    (
        own,
        second.filter(|second| is_required || !lacks_directory(second)),
    )
}

/// How they are reached and written; other settings are no reason to do anything.
pub fn ways(buckets: &Buckets) -> Vec<[&str; 8]> {
    std::iter::once(&buckets.0)
        .chain(&buckets.1)
        .map(|it| {
            [
                &it.uuid,
                &it.bucket,
                &it.region,
                &it.access_key,
                &it.secret_key,
                &it.sse,
                &it.sse_kms_key,
                &it.storage_class,
            ]
            .map(String::as_str)
        })
        .collect()
}

/// Whether both are the same buckets: those of a volume that has moved are opened anew by whoever hears of it.
pub fn same(one: &Buckets, other: &Buckets) -> bool {
    let uuids = |buckets: &Buckets| -> Vec<String> {
        ways(buckets).iter().map(|way| way[0].to_owned()).collect()
    };
    uuids(one) == uuids(other)
}

/// Has all that is `open` follow what the cluster says, as it is reached from here (`access`), until `stop`, or until there is no
/// `session`. `in_use`: how the buckets were opened.
pub async fn follow(
    session: impl Fn() -> Option<Session>,
    mut access: BucketAccess,
    open: Open,
    welcome: Arc<Welcome>,
    mut in_use: Buckets,
    stop: CancellationToken,
) {
    let mut said = of(&welcome);
    let mut latest = Arc::clone(&welcome);
    let mut has_stopped = false;
    // The cluster has named another address, and this process has kept one of its own.
    let mut may_be_left = false;
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = sleep(LOOK_EVERY) => {}
            // After a promotion, the same bucket may come with credentials that can write.
            () = health::relocated(&session, &latest) => {}
        }
        let Some(session) = session() else { return };
        let before = std::mem::replace(&mut latest, session.welcome());
        // A client that has just returned must not wait for the next answer to learn of a move.
        let (was, is) = (of(&before), of(&latest));
        if same(&is, &said) && is.0.bucket != was.0.bucket {
            has_stopped |= stop_if_renamed(&open, &said.0, &is.0);
        }
        let Some(Ok(volume)) = stop.run_until_cancelled(session.volume()).await else {
            continue;
        };
        let now: Buckets = (volume.storage.unwrap_or_default(), volume.second);
        if !same(&now, &said) {
            // Other buckets are opened between two streams, when no request is in flight.
            if !same(&now, &of(&session.welcome())) {
                session.reconnect();
            }
            continue;
        }
        access = access.reloaded();
        let wanted = access.apply(now.0.clone(), now.1.clone());
        let lacks_source = open.second.is_empty();
        let wanted = wanted.map(|wanted| without_lost_source(wanted, !lacks_source));
        if lacks_source && wanted.as_ref().is_ok_and(|wanted| wanted.1.is_some()) {
            // The former source's directory is back.
            session.reconnect();
            continue;
        }
        let is_in_use = wanted.is_ok_and(|wanted| ways(&wanted) == ways(&in_use));
        if is_in_use && ways(&now) == ways(&said) && !has_stopped {
            if may_be_left {
                // A move marks the former bucket only after the switch.
                stop_if_left(&open, &in_use.0, &welcome.prefix).await;
            }
            continue;
        }
        has_stopped |= stop_if_renamed(&open, &said.0, &now.0);
        stop_if_left(&open, &in_use.0, &welcome.prefix).await;
        let taken = take_up(&access, &open, &now, &welcome.prefix);
        let taken = tokio::time::timeout(REACHED_WITHIN, taken).await;
        match taken.unwrap_or_else(|_| Err(Error::new("it does not respond"))) {
            Ok(reached) => {
                tracing::info!(
                    bucket = now.0.bucket,
                    "the bucket has a new address or new credentials"
                );
                if reached.0.access_key != now.0.access_key {
                    tracing::warn!(
                        access_key = reached.0.access_key,
                        "this process keeps the credentials that it was given by flag, HELIOFS_ACCESS_KEY or `heliofs auth`"
                    );
                }
                may_be_left = (may_be_left || has_stopped) && reached.0.bucket != now.0.bucket;
                (in_use, said, has_stopped) = (reached, now, false);
            }
            // Asked again at the next look.
            Err(failure) if has_stopped => tracing::warn!(
                why = failure.message(),
                "the bucket's new address does not work from here, so nothing can be stored"
            ),
            Err(failure) => tracing::warn!(
                why = failure.message(),
                "the bucket's new address or credentials do not work from here; the old ones stay in use"
            ),
        }
    }
}

/// Stores nothing more at the address that the cluster has `said` if it names another one `now`.
/// The former bucket's marker cannot decide that: it may be unreadable, or not written yet.
fn stop_if_renamed(open: &Open, said: &StorageConfig, now: &StorageConfig) -> bool {
    let is_renamed = now.bucket != said.bucket;
    if is_renamed {
        let why = format!(
            "the volume's objects are in {} now, which can't be reached from here with this process's settings",
            FormerBucket::of(now).address
        );
        open.own.iter().for_each(|reach| reach.leave(&why));
    }
    is_renamed
}

/// Nothing more is stored in a bucket that the volume has left: nobody else would find it.
async fn stop_if_left(open: &Open, now: &StorageConfig, prefix: &str) {
    let asked = async {
        let bucket = Bucket::open(now, prefix, &StoreOptions::default())?;
        bucket.moved_to().await
    };
    if let Ok(Ok(Some(to))) = tokio::time::timeout(REACHED_WITHIN, asked).await {
        let why = format!(
            "the volume's objects are in {to} now, which can't be reached from here with this process's settings"
        );
        tracing::warn!(bucket = now.bucket, to, "the volume has left its bucket");
        open.own.iter().for_each(|reach| reach.leave(&why));
    }
}

/// The same for an address of this process's own, which may lead elsewhere by now. A client that
/// recovers from a crash goes on without an answer, since it cannot wait for the end of an outage.
pub(crate) async fn stop_if_foreign(open: &Open, now: &StorageConfig, prefix: &str) {
    let asked = async {
        let bucket = Bucket::open(now, prefix, &StoreOptions::default())?;
        bucket.check_marker(&now.uuid).await
    };
    let asked = tokio::time::timeout(REACHED_WITHIN, asked);
    let (asked, ()) = tokio::join!(asked, stop_if_left(open, now, prefix));
    if let Ok(Err(error @ (StoreError::NotFound { .. } | StoreError::AlreadyExists { .. }))) = asked
    {
        let why = format!("{} is not the volume's bucket: {error}", now.bucket);
        tracing::warn!(
            why,
            "nothing is stored at this mount's address of the bucket"
        );
        open.own.iter().for_each(|reach| reach.leave(&why));
    }
}

async fn take_up(
    access: &BucketAccess,
    open: &Open,
    (storage, second): &Buckets,
    prefix: &str,
) -> Result<Buckets> {
    let (storage, second) = access.apply(storage.clone(), second.clone())?;
    let bucket = Bucket::open(&storage, prefix, &StoreOptions::default())?;
    bucket.check_marker(&storage.uuid).await?;
    for reach in &open.own {
        reach.change(&storage)?;
    }
    let second = second.filter(|_| !open.second.is_empty());
    if let Some(second) = &second {
        for reach in &open.second {
            reach.change(second)?;
        }
    }
    Ok((storage, second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_are_taken_up_and_another_bucket_is_not() {
        let bucket = |uuid: &str, secret_key: &str| StorageConfig {
            uuid: uuid.to_owned(),
            secret_key: secret_key.to_owned(),
            ..StorageConfig::default()
        };
        let said = (bucket("a", "old"), Some(bucket("b", "old")));
        let keys = (bucket("a", "old"), Some(bucket("b", "new")));
        let moved = (bucket("b", "old"), Some(bucket("a", "old")));
        assert!(ways(&said) != ways(&keys) && same(&said, &keys));
        assert!(!same(&said, &moved));
        let mut other = said.clone();
        other.0.compress = "zstd".to_owned();
        assert_eq!(ways(&said), ways(&other));
    }
}
