//! Decides which cluster a mirror follows, and stays informed about that cluster.
//!
//! The source is the cluster of `--mirror-of` until a promotion or `mirror rejoin` records another.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::VolumeId;
use heliofs_proto::lineage;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, MirrorObstacle, MirrorState};
use meta_client::ClusterError;
use parking_lot::Mutex;

use crate::chain::Chain;
use crate::follow::Failed;
use crate::record;
use crate::settings::Settings;
use crate::sources::{Link, Sources, epoch_of};
use crate::switch::has_other_bucket;
use crate::target::Target;

/// How often the source is asked for its settings and its mirrors.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// How much longer than the recorded source the cluster of `--mirror-of` may take to respond. If it
/// is gone, every election at the mirror pauses replication for this long.
const FLAGGED_GRACE: Duration = Duration::from_secs(1);

/// Why a mirror is not current although its changelog stream may look healthy.
#[derive(Clone, PartialEq)]
pub(crate) struct Stalled {
    pub(crate) doing: Doing,
    pub(crate) obstacle: MirrorObstacle,
    pub(crate) why: String,
}

impl Stalled {
    fn refused(obstacle: MirrorObstacle, why: String) -> Self {
        let doing = Doing::Refused;
        Self {
            doing,
            obstacle,
            why,
        }
    }
}

/// What the source last said about the volume's other regions.
#[derive(Clone, Default)]
pub(crate) struct Heard {
    pub(crate) keepers: Vec<v1::BucketKeeper>,
    /// It has handed the volume over, and has not rejoined.
    pub(crate) lacks_writer: bool,
    /// See [`lineage::is_circular`].
    pub(crate) is_circular: bool,
    pub(crate) former_bucket: Option<v1::FormerBucket>,
    /// See [`has_other_bucket`].
    has_other_bucket: bool,
}

/// The source of one mirror.
pub(crate) struct Upstream {
    pub(crate) target: Arc<dyn Target>,
    pub(crate) sources: Sources,
    pub(crate) settings: Settings,
    /// The volume's name here.
    pub(crate) name: String,
    /// Its name in the cluster of `--mirror-of`. `None`: the flags do not cover this volume.
    configured_name: Option<String>,
    stalled: Mutex<Option<Stalled>>,
    heard: Mutex<Heard>,
    pub(crate) chain: Mutex<Chain>,
    /// What the follower has last said of itself, for the source.
    pub(crate) doing: Mutex<Doing>,
}

impl Upstream {
    pub(crate) fn new(
        target: Arc<dyn Target>,
        sources: Sources,
        name: String,
        configured_name: Option<String>,
    ) -> Self {
        Self {
            settings: Settings::new(target.clone()),
            target,
            sources,
            name,
            configured_name,
            stalled: Mutex::default(),
            heard: Mutex::default(),
            chain: Mutex::default(),
            doing: Mutex::new(Doing::Starting),
        }
    }

    pub(crate) fn local(&self) -> Option<v1::Volume> {
        let mut mirrors = self.target.mirrors().into_iter();
        mirrors.find(|volume| volume.name == self.name)
    }

    pub(crate) fn regions(&self) -> v1::VolumeRegions {
        let regions = self.local().map(|it| self.target.regions(VolumeId(it.id)));
        regions.unwrap_or_default()
    }

    pub(crate) fn stalled(&self) -> Option<Stalled> {
        self.stalled.lock().clone()
    }

    pub(crate) fn heard(&self) -> Heard {
        self.heard.lock().clone()
    }

    /// Whether the source was found with another bucket since the last call.
    pub(crate) fn take_bucket_change(&self) -> bool {
        std::mem::take(&mut self.heard.lock().has_other_bucket)
    }

    pub(crate) fn flagged(&self) -> Option<Link> {
        self.sources.configured(self.configured_name.as_ref()?)
    }

    /// The volume that the flags name, in the meta store that keeps it.
    async fn configured(&self, regions: &v1::VolumeRegions) -> Result<Option<Link>, Failed> {
        let Some(first) = self.flagged() else {
            return Ok(None);
        };
        let store = match first.meta_store().await {
            Ok(Some(store)) => store,
            // A further meta store works without the first one.
            Err(_) if !regions.meta_store.is_empty() => regions.meta_store.clone(),
            // The next call meets the same error and reports it.
            Ok(_) | Err(_) => return Ok(Some(first)),
        };
        let link = self.sources.connect(&store, &first.volume, "");
        link.map(Some).map_err(Failed::Refused)
    }

    /// The cluster to follow according to the flags and `regions`.
    pub(crate) async fn resolve(&self, regions: &v1::VolumeRegions) -> Result<Link, Failed> {
        let link = match &regions.source {
            Some(source) => self.recorded(source, regions).await?,
            None => self.configured(regions).await?.ok_or(Failed::Deposed)?,
        };
        if self
            .sources
            .current(&self.name)
            .is_none_or(|it| it.url != link.url)
        {
            *self.stalled.lock() = None;
            *self.heard.lock() = Heard::default();
            *self.chain.lock() = Chain::default();
        }
        self.sources.set_current(&self.name, link.clone());
        Ok(link)
    }

    async fn recorded(
        &self,
        source: &v1::RecordedSource,
        regions: &v1::VolumeRegions,
    ) -> Result<Link, Failed> {
        let address = source.address.clone().unwrap_or_default();
        let link = self
            .sources
            .connect(&address.url, &self.name, &regions.token);
        let link = link.map_err(Failed::Refused)?;
        link.cluster.learn_peers(&regions.source_nodes);
        let Some(flagged) = self.flagged() else {
            return Ok(link);
        };
        let is_repointed = !regions.mirror_of.is_empty() && regions.mirror_of != flagged.url;
        let asked = async { tokio::try_join!(flagged.cluster_id(), flagged.get_volume()) };
        let recorded_responds = async {
            link.get_volume().await?;
            tokio::time::sleep(FLAGGED_GRACE).await;
            Ok::<_, ClusterError>(())
        };
        let response = tokio::select! {
            response = asked => response,
            Ok(()) = recorded_responds, if !is_repointed => return Ok(link.clone()),
        };
        match response {
            // The operator's route to the same cluster may lead through a tunnel.
            Ok((cluster, _)) if cluster == address.cluster_id => Ok(flagged),
            Ok((_, theirs)) if is_repointed && epoch_of(&theirs) >= source.epoch => {
                if let Some(local) = self.local() {
                    let forget = |it: &mut v1::VolumeRegions| {
                        it.source = None;
                        it.token.clear();
                    };
                    record::edit(self.target.as_ref(), VolumeId(local.id), forget).await?;
                }
                Err(Failed::retry(
                    "--mirror-of now specifies a different source",
                ))
            }
            // Usually it is the former source, which may be gone.
            Ok(_) | Err(_) => Ok(link),
        }
    }

    /// Announces this mirror at the source and records the source's other mirrors, any of which may
    /// be promoted once the source is gone. Returns the cluster ids of those that are silent.
    pub(crate) async fn exchange(
        &self,
        source: &Link,
        theirs: &v1::Volume,
    ) -> Result<Vec<u32>, Failed> {
        let Some(local) = self.local() else {
            return Ok(Vec::new());
        };
        let volume = VolumeId(local.id);
        let own = self.target.cluster_id().unwrap_or_default();
        let caller = v1::RegionAddress {
            cluster_id: own,
            url: format!("{}/{}", self.target.url(), self.name),
        };
        let has_other_bucket = has_other_bucket(&local, theirs);
        let replica = local.second.and(local.storage);
        let request = v1::ExchangeRequest {
            volume: source.volume.clone(),
            caller: Some(caller),
            doing: self.doing.lock().name().to_owned(),
            bucket: Some(replica.map(|it| it.uuid).unwrap_or_default()),
            downstream_epoch: self.target.regions(volume).downstream_epoch,
        };
        self.hear_of_chain(source, theirs).await?;
        let asked = source.cluster.exchange(request);
        let response = source.ask(asked).await?.unwrap_or_default();
        let (head, _) = self.target.head(volume).unwrap_or_default();
        *self.heard.lock() = Heard {
            is_circular: lineage::is_circular(theirs, own, head),
            former_bucket: theirs.second.as_ref().map(v1::FormerBucket::of),
            has_other_bucket,
            keepers: keepers(&response, theirs, own),
            lacks_writer: (theirs.mirror.as_ref()).is_some_and(v1::MirrorOf::was_handed_over),
        };
        let flagged = self.flagged().map(|it| it.url).unwrap_or_default();
        if source.url != flagged || self.sources.home().is_some_and(|it| it.stored.is_some()) {
            source.ask(source.cluster.find_peers()).await?;
        }
        let configured = self.sources.home_to_store().map(|it| v1::ConfiguredSource {
            core_level: local.settings.unwrap_or_default().core_level,
            ..it
        });
        let configured = configured.filter(|_| self.configured_name.is_some());
        let update = |regions: &mut v1::VolumeRegions| {
            let others = response.mirrors.iter().filter(|it| it.cluster_id != own);
            // A new leader of the source does not know the address of a mirror that is silent.
            let addressed = others.filter_map(|mirror| match mirror.url.is_empty() {
                true => regions
                    .peers
                    .iter()
                    .find(|it| it.cluster_id == mirror.cluster_id),
                false => Some(mirror),
            });
            regions.peers = addressed.cloned().collect();
            match regions.source.as_ref().and_then(|it| it.address.as_ref()) {
                None if source.url == flagged => regions.meta_store.clear(),
                None => regions.meta_store.clone_from(&source.url),
                Some(address) if address.url == source.volume_url() => {
                    regions.source_nodes = source.cluster.learned();
                }
                Some(_) => {}
            }
            if regions.source.is_none() || regions.mirror_of.is_empty() {
                regions.mirror_of.clone_from(&flagged);
            }
            if configured.is_some() {
                regions.configured.clone_from(&configured);
            }
        };
        record::edit(self.target.as_ref(), volume, update).await?;
        Ok(response.silent)
    }

    /// Polls the source, and looks for its successor when there may be one. Runs until dropped.
    pub(crate) async fn watch(&self) -> Infallible {
        loop {
            tokio::time::sleep(POLL_EVERY).await;
            let Some((local, source)) = self.local().zip(self.sources.current(&self.name)) else {
                continue;
            };
            let mirror = local.mirror.clone().unwrap_or_default();
            if mirror.state() == MirrorState::Stopped && !mirror.reload {
                continue;
            }
            let stalled = self.poll(&local, &source).await;
            if self
                .sources
                .current(&self.name)
                .is_some_and(|it| it.url != source.url)
            {
                continue;
            }
            let before = std::mem::replace(&mut *self.stalled.lock(), stalled.clone());
            if let Some(Stalled { doing, why, .. }) = stalled
                && before.is_none_or(|it| it.doing != doing)
            {
                tracing::warn!(volume = self.name, why, "the mirror is not up to date");
            }
        }
    }

    /// The follower waits for a silent source indefinitely, unless this finds it at new addresses.
    async fn look_for_moved_store(&self) {
        let regions = self.regions();
        if regions.source.is_some() || regions.meta_store.is_empty() {
            return;
        }
        if let Err(failed) = self.resolve(&regions).await {
            tracing::debug!(volume = self.name, ?failed, "cannot locate the source");
        }
    }

    async fn poll(&self, local: &v1::Volume, source: &Link) -> Option<Stalled> {
        let volume = VolumeId(local.id);
        let asked = async {
            let theirs = self.settings.sync(source, volume).await?;
            let silent = self.exchange(source, &theirs).await?;
            if theirs.mirror.is_none() {
                let cluster = local.mirror.as_ref().map_or(0, |it| it.source_cluster);
                record::edit(self.target.as_ref(), volume, |it| {
                    it.writer_cluster = cluster
                })
                .await?;
            }
            Ok::<_, Failed>((theirs, silent))
        };
        match asked.await {
            Ok((theirs, silent)) => self.seek_successor(local, Some(&theirs), &silent).await,
            Err(failed) => {
                tracing::debug!(volume = self.name, ?failed, "cannot poll the source");
                tokio::join!(
                    self.look_for_moved_store(),
                    self.look_for_writer(local, source)
                );
                let stalled = self.seek_successor(local, None, &[]).await;
                match failed {
                    Failed::Blocked(MirrorObstacle::SourceUnreachable, _) => stalled,
                    Failed::Blocked(obstacle, why) => Some(Stalled::refused(obstacle, why)),
                    Failed::Refused(why) => {
                        Some(Stalled::refused(MirrorObstacle::Unspecified, why))
                    }
                    _ => stalled,
                }
            }
        }
    }
}

/// The regions other than `own` and its source that are at work on the volume. `theirs` is the
/// volume at that source.
fn keepers(said: &v1::ExchangeResponse, theirs: &v1::Volume, own: u32) -> Vec<v1::BucketKeeper> {
    let mut keepers = said.keepers.clone();
    // A source of an earlier release names its mirrors, but not their buckets.
    for mirror in &said.mirrors {
        let is_named = keepers.iter().any(|it| it.cluster_id == mirror.cluster_id);
        if !is_named && !said.silent.contains(&mirror.cluster_id) {
            keepers.push(v1::BucketKeeper {
                cluster_id: mirror.cluster_id,
                bucket: None,
            });
        }
    }
    let upstream = theirs.mirror.as_ref().filter(|it| !it.was_handed_over());
    if let Some((mirror, bucket)) = upstream.zip(theirs.second.as_ref()) {
        keepers.push(v1::BucketKeeper {
            cluster_id: mirror.source_cluster,
            bucket: Some(bucket.uuid.clone()),
        });
    }
    keepers.retain(|it| it.cluster_id != own);
    // Clusters that mirror each other would otherwise repeat each other's lists without end.
    keepers.sort_by(|a, b| (a.cluster_id, &a.bucket).cmp(&(b.cluster_id, &b.bucket)));
    keepers.dedup();
    keepers
}
