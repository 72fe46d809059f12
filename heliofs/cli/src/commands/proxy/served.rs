//! One volume of a proxy: follows its promotions and its bucket settings, and checks its health.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use blockstore::{Bucket, StoreOptions};
use heliofs_admin::volume::lookup;
use heliofs_admin::volume::segments;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1;
use heliofs_proxy::Volume;
use heliofs_proxy::readiness::Readiness;
use heliofs_proxy::server::Gate;
use heliofs_sdk::internal::BucketAccess;
use heliofs_sdk::internal::health::{self, Health};
use heliofs_sdk::internal::readdress::{self, Buckets};
use meta_client::Region;
use meta_client::regions::RegionSet;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::time::sleep;
use tokio_util::sync::DropGuard;

use super::keeper::OfCluster;
use super::{Options, Uploaders};
use crate::locate::regions;
use crate::show::failure::{Failure, Outcome};

/// Mounts ask the bucket themselves before a fetch takes so long.
const FETCH_WITHIN: Duration = Duration::from_secs(10);

/// A volume that is served.
pub(super) struct Served {
    regions: RegionSet,
    /// The only cluster that was named. The proxy leaves it only while it is superseded, because
    /// the mounts nearby may use it again as a mirror.
    preferred: Option<Region>,
    access: BucketAccess,
    registry: Registry,
    site: Mutex<Site>,
    /// Running uploaders, by the uuid of their bucket.
    uploading: Mutex<HashMap<String, DropGuard>>,
    health: Health,
}

/// The cluster and the buckets that a volume is served from.
#[derive(Clone)]
struct Site {
    region: Region,
    epoch: u32,
    buckets: Buckets,
    volume: Arc<Volume>,
    probe: Arc<Bucket>,
}

/// All volumes of a proxy.
pub(super) struct AllServed(pub(super) Vec<Arc<Served>>);

impl AllServed {
    pub(super) fn volumes(&self) -> Vec<Arc<Volume>> {
        self.0.iter().map(|served| served.site().volume).collect()
    }
}

impl Readiness for AllServed {
    fn unready(&self) -> Option<&'static str> {
        self.0.iter().find_map(|served| served.health.unready())
    }

    fn is_superseded(&self) -> bool {
        self.0.iter().any(|served| served.health.is_superseded())
    }
}

impl Served {
    pub(super) async fn open(options: &Options, url: &str, registry: &Registry) -> Outcome<Self> {
        let regions = regions::locate(&options.access, url, None).await?;
        let preferred = (!regions.has_several()).then(|| regions.first());
        let region = match &preferred {
            Some(region) => region.clone(),
            None => regions.newest().await?,
        };
        regions.set_discovery(true);
        let found = lookup::find(&region.cluster, &region.volume).await?;
        let access = options.buckets.clone().or_saved(url)?.for_one_volume();
        let buckets = reach(&access, &found).await?;
        let site = Site::open(region, &found, buckets, registry)?;
        let health = Health::new(&found.name, registry);
        health.record(health::check(&site.region, Some(&site.probe)).await);
        Ok(Self {
            regions,
            preferred,
            access,
            registry: registry.clone(),
            site: Mutex::new(site),
            uploading: Mutex::default(),
            health,
        })
    }

    fn site(&self) -> Site {
        self.site.lock().clone()
    }

    /// Starts the background tasks. Each volume has its own, so a dead cluster delays no other.
    pub(super) fn start(self: &Arc<Self>, uploaders: &Uploaders) -> Outcome {
        self.upload(&self.site(), uploaders)?;
        spawn_boxed(Arc::clone(self).follow(uploaders.clone()));
        spawn_boxed(Arc::clone(self).keep_checking());
        Ok(())
    }

    /// Starts the site's uploader, in place of an earlier one for the same bucket.
    fn upload(&self, site: &Site, uploaders: &Uploaders) -> Outcome {
        let running = uploaders.start(&site.volume, &site.region)?;
        let uuid = site.buckets.0.uuid.clone();
        self.uploading.lock().insert(uuid, running);
        Ok(())
    }

    async fn keep_checking(self: Arc<Self>) {
        loop {
            sleep(health::CHECK_EVERY).await;
            let Site { region, probe, .. } = self.site();
            self.health
                .record(health::check(&region, Some(&probe)).await);
        }
    }

    async fn follow(self: Arc<Self>, uploaders: Uploaders) {
        let mut logged = None;
        loop {
            sleep(health::CHECK_EVERY).await;
            let failure = self.refresh(&uploaders).await.err();
            let why = failure.map(|failure| failure.message().to_owned());
            let site = self.site();
            if why.is_some() && why != logged {
                tracing::warn!(
                    volume = site.region.volume,
                    why,
                    "cannot refresh the volume's settings; the previous ones stay in use"
                );
            }
            logged = why;
            // Writes that were accepted for a former bucket are still uploaded to it.
            if uploaders.server.stranded().segments == 0 {
                let current = &site.buckets.0.uuid;
                self.uploading.lock().retain(|uuid, _| uuid == current);
            }
        }
    }

    /// The cluster to serve from. It is never another one in an earlier epoch than `site`.
    async fn locate(&self, site: &Site) -> Outcome<(Region, v1::Volume)> {
        let is_current = |region: &Region, found: &v1::Volume| {
            region.cluster.is(&site.region.cluster) || epoch(found) >= site.epoch
        };
        if let Some(region) = &self.preferred {
            match lookup::find(&region.cluster, &region.volume).await {
                Ok(found) if !regions::is_handed_over(&found) && is_current(region, &found) => {
                    return Ok((region.clone(), found));
                }
                Err(failure) if !self.regions.has_several() => return Err(failure),
                Ok(_) | Err(_) => {}
            }
        }
        let region = self.regions.newest().await?;
        let found = lookup::find(&region.cluster, &region.volume).await?;
        // A source that is unreachable for a moment is no reason to move to its mirror.
        let is_fallback = found.mirror.is_some()
            && epoch(&found) == site.epoch
            && !region.cluster.is(&site.region.cluster);
        match is_current(&region, &found) && !is_fallback {
            true => Ok((region, found)),
            false => Err(Failure::new("no cluster that responds writes the volume")),
        }
    }

    async fn refresh(&self, uploaders: &Uploaders) -> Outcome {
        let site = self.site();
        let (region, found) = self.locate(&site).await?;
        // A proxy has no session that would be told of new nodes.
        if let Err(error) = region.cluster.find_peers().await {
            tracing::debug!(%error, "cannot ask for the cluster's nodes");
        }
        let access = self.access.reloaded();
        let wanted = resolve(&access, &found)?;
        let is_same_cluster = region.cluster.is(&site.region.cluster);
        if is_same_cluster && readdress::ways(&wanted) == readdress::ways(&site.buckets) {
            self.site.lock().epoch = epoch(&found);
            return Ok(());
        }
        let buckets = reach(&access, &found).await?;
        let (volume, bucket) = (&found.name, buckets.0.bucket.clone());
        if is_same_cluster && readdress::same(&buckets, &site.buckets) {
            site.volume.own.reach().change(&buckets.0)?;
            site.probe.reach().change(&buckets.0)?;
            if let (Some((bucket, _)), Some(storage)) = (&site.volume.second, &buckets.1) {
                bucket.reach().change(storage)?;
            }
            self.site.lock().buckets = buckets;
            tracing::info!(
                volume,
                bucket,
                "the bucket has a new address or new credentials"
            );
            return Ok(());
        }
        let peers = region.cluster.peers().join(",");
        let next = Site::open(region, &found, buckets, &self.registry)?;
        self.upload(&next, uploaders)?;
        uploaders.server.replace_volume(&site.volume, &next.volume);
        *self.site.lock() = next;
        tracing::info!(
            volume,
            peers,
            bucket,
            "the volume is served from another cluster or bucket"
        );
        Ok(())
    }
}

fn epoch(volume: &v1::Volume) -> u32 {
    volume.position.unwrap_or_default().epoch
}

/// A volume's buckets as they are reached from here.
fn resolve(access: &BucketAccess, found: &v1::Volume) -> Outcome<Buckets> {
    let storage = found.storage.clone().unwrap_or_default();
    let buckets = access.apply(storage, found.second.clone())?;
    Ok(readdress::without_lost_source(
        buckets,
        found.mirror.is_some(),
    ))
}

/// Like [`resolve`], and verifies that the volume's own bucket responds.
async fn reach(access: &BucketAccess, found: &v1::Volume) -> Outcome<Buckets> {
    let buckets = resolve(access, found)?;
    segments::bucket(&buckets.0, lookup::prefix(found)).await?;
    Ok(buckets)
}

impl Site {
    fn open(
        region: Region,
        found: &v1::Volume,
        buckets: Buckets,
        registry: &Registry,
    ) -> Outcome<Self> {
        let options = StoreOptions {
            deadline: FETCH_WITHIN,
            attempt_timeout: FETCH_WITHIN / 2,
            registry: Some(registry.clone()),
            ..StoreOptions::default()
        };
        let prefix = lookup::prefix(found);
        let second = buckets.1.as_ref().map(|second| {
            let bucket = Bucket::open_second(second, prefix, &options)?;
            Ok::<_, Failure>((bucket, second.uuid.clone()))
        });
        let volume = Arc::new(Volume {
            name: found.name.clone(),
            gate: Gate::new(Arc::new(OfCluster {
                cluster: region.cluster.clone(),
                volume: region.volume.clone(),
            })),
            id: VolumeId(found.id),
            own: Bucket::open(&buckets.0, prefix, &options)?,
            second: second.transpose()?,
        });
        Ok(Self {
            region,
            epoch: epoch(found),
            probe: health::open_probe(&buckets.0, prefix)?,
            buckets,
            volume,
        })
    }
}
