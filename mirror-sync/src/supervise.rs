//! While this node leads, a follower for each volume that is to be mirrored.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use heliofs_proto::ids::VolumeId;
use heliofs_proto::tick::Ticks;
use meta_client::{Cluster, ClusterOptions, Token};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio_util::sync::CancellationToken;

use crate::configured::{Configured, stored_by};
use crate::follow::{Follower, Names};
use crate::sources::{FindToken, Sources};
use crate::target::Target;
use crate::upstream::Upstream;
use crate::wanted::listing::{self, Listing};
use crate::wanted::{Facts, Flagged, Wanted};
use crate::{former, settings};

/// How often the local records are checked for a volume that needs a follower.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// How often a source is asked for new volumes.
const LIST_EVERY: Duration = Duration::from_secs(5);

/// What is mirrored from one source.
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
}

impl Supervisor {
    /// Of `source` into `target`, the nodes of which know each other by the token `own`.
    pub fn new(source: Cluster, own: Token, target: Arc<dyn Target>, config: MirrorConfig) -> Self {
        let (sources, options) = (vec![(source.clone(), config)], source.options().clone());
        let find_token = Box::new(move || Ok(source.token()));
        Self::with_sources(sources, options, find_token, own, target)
    }

    /// For any number of `sources`, each reached with its own token and options. `options` is how
    /// the nodes of `target` reach each other. Together with `find_token`, it also applies to a
    /// volume that rejoins a cluster which is unrelated to the `sources`.
    pub fn with_sources(
        sources: Vec<(Cluster, MirrorConfig)>,
        options: ClusterOptions,
        find_token: FindToken,
        own: Token,
        target: Arc<dyn Target>,
    ) -> Self {
        let sources = sources.into_iter();
        let configured = sources.map(|(cluster, config)| Configured {
            cluster,
            config,
            stored: None,
        });
        Self {
            sources: Sources::new(configured.collect(), options, find_token, own.clone()),
            own,
            target,
        }
    }

    /// For a node without `--mirror-of`. It follows the sources that its cluster has stored, and those
    /// of `mirror rejoin`.
    pub fn without_source(
        options: ClusterOptions,
        find_token: FindToken,
        own: Token,
        target: Arc<dyn Target>,
    ) -> Self {
        Self::with_sources(Vec::new(), options, find_token, own, target)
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
        let mirrors = self.target.mirrors().into_iter();
        let stored = mirrors.filter_map(|it| stored_by(&it, self.target.regions(VolumeId(it.id))));
        let mut unusable = Vec::new();
        let sources = self.sources.with_stored(stored.collect(), &mut unusable);
        self.target.publish_several_sources(sources.has_several());
        let term = Term {
            sources,
            unusable,
            own: &self.own,
            target: &self.target,
        };
        term.run().await;
    }
}

/// One term of this node as the leader.
struct Term<'a> {
    /// Those of the flags, and those that the cluster has stored.
    sources: Sources,
    /// Why other stored ones are left out.
    unusable: Vec<String>,
    own: &'a Token,
    target: &'a Arc<dyn Target>,
}

impl Term<'_> {
    async fn run(&self) {
        let target = self.target.as_ref();
        let (listed, listings) = watch::channel(vec![Listing::Pending; self.sources.all().len()]);
        tokio::select! {
            never = self.list_sources(&listed) => match never {},
            never = former::notify_all(target, &self.sources) => match never {},
            never = settings::watch_former_buckets(target, &self.sources) => match never {},
            () = self.run_followers(listings) => {}
        }
    }

    /// Each source has its own loop, so that a partitioned one delays no other.
    async fn list_sources(&self, listed: &watch::Sender<Vec<Listing>>) -> Infallible {
        let loops = (0..self.sources.all().len()).map(|index| self.list_source(index, listed));
        join_all(loops).await;
        std::future::pending().await
    }

    async fn list_source(&self, index: usize, listed: &watch::Sender<Vec<Listing>>) {
        let source = &self.sources.all()[index];
        if !source.config.volumes.is_empty() {
            return;
        }
        loop {
            let listing = listing::list(&source.cluster, self.target.as_ref()).await;
            listed.send_modify(|all| all[index] = listing);
            tokio::time::sleep(LIST_EVERY).await;
        }
    }

    fn wanted(&self, cluster: u32, listings: &[Listing]) -> Wanted {
        let volumes = self.target.volumes().into_iter().map(|volume| {
            let regions = self.target.regions(VolumeId(volume.id));
            (volume, regions)
        });
        let configs = self.sources.all().iter().map(|it| &it.config);
        let facts = Facts {
            cluster,
            members: self.target.members(),
            volumes: volumes.collect(),
            sources: configs.zip(listings).collect(),
            has_several_sources: self.sources.has_several(),
        };
        let mut wanted = facts.decide();
        wanted
            .followers
            .retain(|name, _| !self.target.is_away(name));
        if !self.unusable.is_empty() {
            wanted
                .problems
                .insert(String::new(), self.unusable.join("; "));
        }
        wanted
    }

    fn report(&self, before: &BTreeMap<String, String>, problems: &BTreeMap<String, String>) {
        for name in before.keys().filter(|it| !problems.contains_key(*it)) {
            self.target.publish_unmirrored(name, None);
        }
        for (name, why) in problems {
            if !before.contains_key(name) {
                tracing::warn!(why, "some volumes are not mirrored");
            }
            self.target.publish_unmirrored(name, Some(why.clone()));
        }
    }

    /// Followers live as long as this future.
    async fn run_followers(&self, mut listings: watch::Receiver<Vec<Listing>>) {
        let mut followers = JoinSet::new();
        let mut running: BTreeMap<String, (Option<Flagged>, AbortHandle)> = BTreeMap::new();
        let mut reported = BTreeMap::new();
        let mut ticks = Ticks::new(LOOK_EVERY);
        loop {
            tokio::select! {
                () = ticks.tick() => {}
                Ok(()) = listings.changed() => {}
                Some(ended) = followers.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "a mirror's replication task failed; restarting it");
                    }
                    continue;
                }
            }
            running.retain(|_, (_, task)| !task.is_finished());
            let Some(cluster) = self.target.cluster_id() else {
                continue;
            };
            let wanted = self.wanted(cluster, &listings.borrow());
            let mirrors = self.target.mirrors();
            for (name, (flagged, task)) in &running {
                // The volume was promoted or destroyed, or left the source before it was loaded.
                let is_wanted = wanted.followers.get(name) == Some(flagged);
                if !is_wanted && !mirrors.iter().any(|it| it.name == *name) {
                    task.abort();
                    self.target.publish_unmirrored(name, None);
                }
            }
            self.report(&reported, &wanted.problems);
            reported = wanted.problems;
            for (local, flagged) in wanted.followers {
                running.entry(local).or_insert_with_key(|local| {
                    let follower = self.follower(cluster, local, flagged.clone());
                    (flagged, followers.spawn(follower.run()))
                });
            }
        }
    }

    fn follower(&self, cluster: u32, local: &str, flagged: Option<Flagged>) -> Follower {
        let (home, source) = flagged.map(|it| (it.source, it.volume)).unzip();
        let sources = self.sources.at_home(home);
        let config = sources.home().or(sources.all().first());
        let config = config.map(|it| it.config.clone()).unwrap_or_default();
        let names = Names {
            url: config.url,
            source: source.clone().unwrap_or_default(),
            local: local.to_owned(),
            slot: match config.slot.as_str() {
                "" => format!("mirror-{cluster:08x}"),
                slot => slot.to_owned(),
            },
            log_bytes_max: config.log_bytes_max,
        };
        let upstream = Upstream::new(Arc::clone(self.target), sources, local.to_owned(), source);
        Follower::new(upstream, self.own.clone(), names)
    }
}
