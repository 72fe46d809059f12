//! While this node leads, a follower for each volume that is to be mirrored.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::ids::VolumeId;
use meta_client::{Cluster, ClusterOptions, Token};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::follow::{Follower, Names};
use crate::sources::{FindToken, Sources};
use crate::target::Target;
use crate::upstream::Upstream;
use crate::wanted::{self, Wanted};
use crate::{former, settings};

/// How often the local records are checked for a volume that needs a follower.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// What is mirrored.
#[derive(Clone, Debug, Default)]
pub struct MirrorConfig {
    /// META-URL of the source, without a volume: what the mirror's records say.
    pub url: String,
    /// (name at the source, name here). Empty: every volume of the source, under its own name.
    pub volumes: Vec<(String, String)>,
    /// The slot at the source; empty: made of the mirror's cluster id.
    pub slot: String,
    /// Bytes of log that the source keeps for this mirror at most, for slots that are made from here; 0: its default.
    pub log_bytes_max: u64,
}

/// Starts and ends followers.
pub struct Supervisor {
    sources: Sources,
    own: Token,
    target: Arc<dyn Target>,
    config: MirrorConfig,
}

impl Supervisor {
    /// Of `source` into `target`, the nodes of which know each other by the token `own`.
    pub fn new(source: Cluster, own: Token, target: Arc<dyn Target>, config: MirrorConfig) -> Self {
        let (configured, options) = (
            (config.url.clone(), source.clone()),
            source.options().clone(),
        );
        let find_token = Box::new(move || Ok(source.token()));
        Self {
            sources: Sources::new(Some(configured), options, find_token),
            own,
            target,
            config,
        }
    }

    /// For a cluster without `--mirror-of`. Its volumes can still be superseded, and become mirrors
    /// through `mirror rejoin`.
    pub fn without_source(
        options: ClusterOptions,
        find_token: FindToken,
        own: Token,
        target: Arc<dyn Target>,
    ) -> Self {
        Self {
            sources: Sources::new(None, options, find_token),
            own,
            target,
            config: MirrorConfig::default(),
        }
    }

    /// The clusters that the followers use.
    pub fn sources(&self) -> Sources {
        self.sources.clone()
    }

    /// Until cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(self.supervise(cancel))
    }

    async fn supervise(self, cancel: CancellationToken) {
        loop {
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.target.leads() => {}
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = self.target.deposed() => tracing::debug!("another node takes over the mirrors"),
                () = self.rule() => {}
            }
        }
    }

    /// The leader's work. It ends when this future is dropped.
    async fn rule(&self) {
        let target = self.target.as_ref();
        let (listed, wanted) = watch::channel(self.config.volumes.clone());
        let list = async {
            match self.sources.configured("") {
                Some(source) if self.config.volumes.is_empty() => {
                    wanted::watch(&source.cluster, target, &listed).await
                }
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            never = list => match never {},
            never = former::notify_all(target, &self.sources) => match never {},
            never = settings::watch_former_buckets(target, &self.sources) => match never {},
            () = self.run_followers(wanted) => {}
        }
    }

    /// The local names that need a follower, each with its name in the cluster of `--mirror-of`.
    fn needed(&self, wanted: Wanted) -> BTreeMap<String, Option<String>> {
        let wanted = wanted
            .into_iter()
            .map(|(source, local)| (local, Some(source)));
        let mut needed: BTreeMap<_, _> = wanted.collect();
        for volume in self.target.mirrors() {
            if volume
                .mirror
                .is_some_and(|it| it.was_handed_over() && !it.reload)
            {
                // It waits for `mirror rejoin`.
                needed.remove(&volume.name);
            } else if self.target.regions(VolumeId(volume.id)).source.is_some() {
                let flagged = self.config.volumes.is_empty().then(|| volume.name.clone());
                needed.entry(volume.name).or_insert(flagged);
            }
        }
        needed.retain(|name, _| !self.target.owns(name) && !self.target.is_away(name));
        needed
    }

    /// Followers live as long as this future.
    async fn run_followers(&self, mut wanted: watch::Receiver<Wanted>) {
        let mut followers = JoinSet::new();
        let mut running: BTreeMap<String, AbortHandle> = BTreeMap::new();
        let mut ticks = tokio::time::interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(()) = wanted.changed() => {}
                Some(ended) = followers.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a mirror's replication task failed; restarting it");
                    }
                    continue;
                }
            }
            running.retain(|_, task| !task.is_finished());
            let Some(cluster) = self.target.cluster_id() else {
                continue;
            };
            let needed = self.needed(wanted.borrow().clone());
            let mirrors = self.target.mirrors();
            for (name, task) in &running {
                // The volume was promoted or destroyed, or left the source before it was loaded.
                if !needed.contains_key(name) && !mirrors.iter().any(|it| it.name == *name) {
                    task.abort();
                    self.target.publish_unmirrored(name, None);
                }
            }
            for (local, source) in needed {
                running.entry(local).or_insert_with_key(|local| {
                    followers.spawn(self.follower(cluster, local, source).run())
                });
            }
        }
    }

    fn follower(&self, cluster: u32, local: &str, source: Option<String>) -> Follower {
        let names = Names {
            url: self.config.url.clone(),
            source: source.clone().unwrap_or_default(),
            local: local.to_owned(),
            slot: match self.config.slot.as_str() {
                "" => format!("mirror-{cluster:08x}"),
                slot => slot.to_owned(),
            },
            log_bytes_max: self.config.log_bytes_max,
        };
        let upstream = Upstream::new(
            self.target.clone(),
            self.sources(),
            local.to_owned(),
            source,
        );
        Follower::new(upstream, self.own.clone(), names)
    }
}
