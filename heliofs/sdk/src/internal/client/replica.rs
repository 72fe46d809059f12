//! Asks the mirror of [`Config::read_from`] for its replica bucket, and keeps the store reading it.
//!
//! The client has no session at the mirror, and no read waits for the mirror's cluster.

use std::sync::Arc;
use std::time::Duration;

use blockstore::{Bucket, SegmentStore, StoreOptions};
use heliofs_proto::v1::{MirrorState, StorageConfig, Volume, Welcome};
use heliofs_vfs::fs::location::origin;
use meta_client::regions::RegionSet;
use meta_client::{Cluster, Region};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::internal::buckets::BucketOverride;
use crate::internal::readdress::LOOK_EVERY;
use crate::internal::{BucketAccess, Target, cluster_options};

/// How long the mirror and its bucket may delay the opening of a volume.
const RESPONSE_WITHIN: Duration = Duration::from_secs(10);

/// The mirror is nearby, and is asked again soon.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);

/// The mirror of a client. It outlives promotions, which replace the store.
pub(super) struct Mirror {
    target: Target,
    access: BucketAccess,
    /// The replica bucket, once its marker has been checked.
    replica: Mutex<Option<StorageConfig>>,
    /// The problem that was logged last.
    logged: Mutex<String>,
}

impl Mirror {
    /// Sends nothing.
    pub(super) fn of(config: &Config, regions: &RegionSet) -> Result<Option<Arc<Self>>> {
        let Some(given) = &config.read_from else {
            return Ok(None);
        };
        let url = given.parse_url().map_err(|why| {
            Error::usage(format!("--read-from: {why}"))
                .hint("name one mirror by its META-URL, or by a name saved with `heliofs auth`")
        })?;
        // A client with several clusters may have a token for each.
        let is_mirror = |it: &Region| it.cluster.peers().iter().any(|at| url.peers.contains(at));
        let known = regions.all().into_iter().find(is_mirror);
        let Region { cluster, volume } = known.unwrap_or_else(|| regions.first());
        let mut options = match &given.tls_ca {
            Some(ca) => cluster_options(Some(ca.clone()))?,
            None => cluster.options().clone(),
        };
        options.unreachable_after = UNREACHABLE_AFTER;
        let token = given.token.clone().unwrap_or_else(|| cluster.token());
        Ok(Some(Arc::new(Self {
            target: Target {
                cluster: Cluster::new(url.peers.clone(), token, options),
                volume: url.volume.clone().unwrap_or(volume),
                url,
            },
            access: BucketAccess::new(given.bucket.clone(), BucketOverride::default()),
            replica: Mutex::default(),
            logged: Mutex::default(),
        })))
    }

    /// Looks up the replica bucket of the volume of `welcome`. An outage is only logged, and leaves
    /// a known bucket in use.
    ///
    /// Errors: the mirror rejects the client or is not one of this volume. Its bucket is forgotten.
    pub(super) async fn check(&self, welcome: &Welcome) -> Result {
        let found = timeout(RESPONSE_WITHIN, self.look_up(welcome)).await;
        let error = match found {
            Ok(Ok(replica)) => {
                *self.replica.lock() = replica;
                self.logged.lock().clear();
                return Ok(());
            }
            Ok(Err(error)) => error,
            Err(_) => Error::new("the mirror or its bucket does not respond"),
        };
        let error = match error.kind() {
            ErrorKind::Usage | ErrorKind::NotFound => error,
            ErrorKind::PermissionDenied => error.hint(
                "save the mirror's token and CA with `heliofs auth NAME`, and use --read-from NAME",
            ),
            _ => {
                self.log(&error);
                return Ok(());
            }
        };
        *self.replica.lock() = None;
        Err(error.context(format_args!("read from {}", self.target.url)))
    }

    /// Returns `None` if the mirror has become the source.
    async fn look_up(&self, welcome: &Welcome) -> Result<Option<StorageConfig>> {
        let target = self.target.clone().located().await;
        let volume = target.cluster.get_volume(&target.volume).await?;
        let is_mirror = shares_history(&volume);
        let Some(replica) = replica_of(volume, welcome)? else {
            return Ok(None);
        };
        if !is_mirror {
            *self.replica.lock() = None;
            return Err(Error::new("that cluster does not follow the source"));
        }
        let (replica, _) = self.access.apply(replica, None)?;
        let is_checked = self.replica.lock().as_ref() == Some(&replica);
        if !is_checked {
            // Every fault of the bucket counts as an outage, so the kind of its error is dropped.
            let bucket = Bucket::open(&replica, &welcome.prefix, &StoreOptions::default());
            let bucket = bucket.map_err(Error::new)?;
            bucket
                .check_marker(&replica.uuid)
                .await
                .map_err(Error::new)?;
        }
        Ok(Some(replica))
    }

    fn log(&self, error: &Error) {
        let (why, mut logged) = (error.message(), self.logged.lock());
        if *logged != why {
            tracing::warn!(mirror = %self.target.url, why, "cannot look up the replica bucket; reads may use the source bucket");
            *logged = why.to_owned();
        }
    }
}

/// Two histories of one epoch give the same names to different segments, and the pages of both
/// pass verification. A mirror that has diverged or accepts writes may have such a history.
fn shares_history(volume: &Volume) -> bool {
    let mirror = volume.mirror.as_ref();
    mirror.is_some_and(|it| it.sealed || it.state() == MirrorState::Following)
}

/// The bucket of the mirror's `volume`, unless the session of `welcome` uses it anyway.
fn replica_of(volume: Volume, welcome: &Welcome) -> Result<Option<StorageConfig>> {
    let is_drill = volume.is_drill();
    let storage = volume.storage.unwrap_or_default();
    let has_same_origin = heliofs_proto::lineage::origin(&storage.uuid) == origin(welcome);
    if is_drill || volume.id != welcome.volume_id || !has_same_origin {
        return Err(Error::usage("it is not a mirror of this volume")
            .hint("`heliofs mirror status META-URL` shows what a cluster mirrors"));
    }
    if welcome
        .storage
        .as_ref()
        .is_none_or(|own| own.uuid != storage.uuid)
    {
        return Ok(Some(storage));
    }
    if volume.mirror.is_some_and(|it| it.shared) {
        return Err(Error::new(
            "the mirror has none; add one with `heliofs mirror bucket`",
        ));
    }
    Ok(None)
}

/// Passes the replica bucket on to one store.
pub(super) struct Follower {
    mirror: Arc<Mirror>,
    store: Arc<SegmentStore>,
    options: StoreOptions,
    welcome: Welcome,
    in_use: Option<StorageConfig>,
}

impl Follower {
    /// Gives `store` the bucket that is known already, so that its first read uses it.
    pub(super) fn new(
        mirror: Arc<Mirror>,
        store: &Arc<SegmentStore>,
        options: StoreOptions,
        welcome: &Welcome,
    ) -> Self {
        let mut follower = Self {
            mirror,
            store: Arc::clone(store),
            options,
            welcome: welcome.clone(),
            in_use: None,
        };
        follower.update_store();
        follower
    }

    /// Follows changes of the address and the credentials. Errors are logged and retried.
    pub(super) async fn run(mut self) {
        loop {
            if let Err(error) = self.mirror.check(&self.welcome).await {
                self.mirror.log(&error);
            }
            self.update_store();
            sleep(LOOK_EVERY).await;
        }
    }

    fn update_store(&mut self) {
        // After a promotion, the replica may be the store's own bucket.
        let wanted = self.mirror.replica.lock().clone();
        let wanted = wanted.filter(|it| it.uuid != self.store.bucket().uuid());
        if wanted == self.in_use {
            return;
        }
        let open = |it: &StorageConfig| {
            Bucket::open_as("replica bucket", it, &self.welcome.prefix, &self.options)
        };
        match wanted.as_ref().map(open).transpose() {
            Ok(bucket) => self.store.read_from(bucket),
            Err(error) => return self.mirror.log(&Error::new(error)),
        }
        if let Some(replica) = &wanted {
            tracing::info!(bucket = replica.bucket, "reading from the replica bucket");
        }
        self.in_use = wanted;
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::MirrorOf;

    use super::*;

    #[test]
    fn a_region_that_may_have_another_history_is_not_read() {
        let is_read = |state: MirrorState, sealed| {
            shares_history(&Volume {
                mirror: Some(MirrorOf {
                    state: state.into(),
                    sealed,
                    ..MirrorOf::default()
                }),
                ..Volume::default()
            })
        };
        assert!(is_read(MirrorState::Following, false));
        assert!(is_read(MirrorState::Stopped, true));
        assert!(!is_read(MirrorState::Stopped, false));
        assert!(!shares_history(&Volume::default()));
    }

    #[test]
    fn only_another_bucket_of_the_same_volume_is_a_replica() {
        let storage = |uuid: &str| {
            Some(StorageConfig {
                uuid: uuid.to_owned(),
                ..StorageConfig::default()
            })
        };
        let found = |own: &str, id: u32, uuid: &str| {
            let welcome = Welcome {
                volume_id: 1,
                storage: storage(own),
                ..Welcome::default()
            };
            let volume = Volume {
                id,
                storage: storage(uuid),
                ..Volume::default()
            };
            replica_of(volume, &welcome).map_err(|error| error.kind())
        };
        assert_eq!(found("a", 1, "a-east"), Ok(storage("a-east")));
        assert_eq!(found("a-east", 1, "a"), Ok(storage("a")));
        assert_eq!(found("a-east", 1, "a-east"), Ok(None));
        assert_eq!(found("a", 1, "ab-east"), Err(ErrorKind::Usage));
        assert_eq!(found("a", 2, "a-east"), Err(ErrorKind::Usage));
    }
}
