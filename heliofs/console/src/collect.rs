//! Keeps what one token sees of one cluster current, so that no page waits for a cluster.
//!
//! Every call is made with that token, so the cluster enforces its scope, and nothing that one
//! token has read is stored where another can find it.
//!
//! - [`history`]: the last hour; [`cache`]: results that only some pages need

pub(crate) mod cache;
pub(crate) mod history;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use heliofs_admin::Target;
use heliofs_admin::health::observe::{self, Observer};
use heliofs_admin::mirror::promote::dry_run::Report;
use heliofs_proto::v1;
use meta_client::{Cluster, Token};
use parking_lot::Mutex;
use subtle::ConstantTimeEq;
use tokio::sync::{Notify, watch};

use self::cache::Cache;
use self::history::History;
use crate::ClusterConfig;
use crate::model::{Observation, Reach, VolumeKey};

/// The pause between polls while a page is open, and otherwise.
const PAUSE_WATCHED: Duration = Duration::from_millis(1500);
const PAUSE_IDLE: Duration = Duration::from_secs(5);

/// A page that is open asks more often than this.
const WATCHED_FOR: Duration = Duration::from_secs(10);

/// How long a page waits for the leader to confirm a token. After that the polls decide.
const CONFIRM_WITHIN: Duration = Duration::from_millis(400);

/// One cluster, as one token sees it. It is polled until the last reference is dropped.
pub(crate) struct Watch {
    /// Tells watches apart in the keys of caches.
    pub(crate) id: u64,
    /// The console's own watch of the same cluster. `None` if this is it.
    pub(crate) own: Option<Arc<Watch>>,
    token: Token,
    observer: Observer,
    latest: watch::Sender<Observation>,
    last_viewed: Mutex<Option<Instant>>,
    wake: Arc<Notify>,
    pub(crate) history: Mutex<History>,
    /// By volume and path.
    pub(crate) usage: Cache<(VolumeKey, Vec<u8>), v1::InspectResponse>,
    /// Quotas and snapshots, by volume.
    pub(crate) details: Cache<VolumeKey, v1::InspectResponse>,
    /// By volume and session.
    pub(crate) open_files: Cache<(VolumeKey, u64), OpenFiles>,
    pub(crate) dry_runs: Cache<DryRunKey, DryRuns>,
}

/// The files of one client.
pub(crate) struct OpenFiles {
    /// The inode, its path if that was found, and how the client uses it.
    pub(crate) listed: Vec<(u64, Option<String>, Vec<String>)>,
    pub(crate) count: usize,
}

/// A dry run is repeated at once when any of this changes.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct DryRunKey {
    pub(crate) volume: VolumeKey,
    /// The watch that asks the source. The result is only for viewers who have both tokens.
    pub(crate) source: Option<u64>,
    pub(crate) doing: String,
}

pub(crate) struct DryRuns {
    pub(crate) forced: Report,
    /// `None` if the source could not be asked.
    pub(crate) planned: Option<Report>,
}

impl Watch {
    /// Starts to poll. `own` is the console's own watch of the cluster, unless this becomes it.
    pub(crate) fn start(
        config: &ClusterConfig,
        token: &Token,
        own: Option<Arc<Self>>,
    ) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        // Without its file, or the client would switch to a token that the viewers do not have.
        let token = Token::new(token.secret()).expect("it is the text of a token");
        let cluster = Cluster::new(
            config.url.peers.clone(),
            token.clone(),
            config.access.options.clone(),
        );
        let watch = Arc::new(Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            own,
            token,
            observer: Observer::new(config.url.clone(), &cluster),
            latest: watch::Sender::default(),
            last_viewed: Mutex::default(),
            wake: Arc::default(),
            history: Mutex::default(),
            usage: Cache::default(),
            details: Cache::default(),
            open_files: Cache::default(),
            dry_runs: Cache::default(),
        });
        tokio::spawn(run(Arc::downgrade(&watch), config.name.clone()));
        watch
    }

    pub(crate) fn latest(&self) -> Observation {
        self.latest.borrow().clone().aged(Instant::now())
    }

    /// Whether it polls with `token`. The comparison takes constant time.
    pub(crate) fn uses(&self, token: &Token) -> bool {
        let (own, other) = (self.token.secret().as_bytes(), token.secret().as_bytes());
        own.ct_eq(other).into()
    }

    /// Waits for the end of the first poll, which its timeouts bound.
    pub(crate) async fn first_poll(&self) {
        let mut latest = self.latest.subscribe();
        let polled = latest.wait_for(|it| it.reach != Reach::Connecting).await;
        polled.map(drop).expect("`self` has the sender");
    }

    /// Notes that a page is being shown, and asks the leader whether the token is still valid.
    pub(crate) async fn confirm(&self) {
        if !self.is_watched() {
            self.wake.notify_one();
        }
        *self.last_viewed.lock() = Some(Instant::now());
        let Some(leader) = self.leader() else { return };
        if let Ok(Err(error)) = tokio::time::timeout(CONFIRM_WITHIN, leader.find_peers()).await
            && let Some(why) = observe::rejection(&error)
        {
            self.latest.send_replace(observe::rejected(why));
        }
    }

    /// A client of the leader, while the cluster is live.
    pub(crate) fn leader(&self) -> Option<Cluster> {
        let is_live = self.latest.borrow().reach == Reach::Live;
        self.observer.leader().filter(|_| is_live)
    }

    /// A volume at the leader, while the cluster is live.
    pub(crate) fn target(&self, volume: &str) -> Option<Target> {
        Some(Target {
            cluster: self.leader()?,
            url: self.observer.url_of(volume),
            volume: volume.to_owned(),
        })
    }

    /// The volumes that the console's own token sees. They are only sent back to their cluster.
    fn volume_names(&self) -> Vec<String> {
        let own = self.own.as_ref().and_then(|it| it.latest().contents);
        let volumes = own.iter().flat_map(|it| &it.volumes);
        volumes.map(|it| it.name.clone()).collect()
    }

    fn is_watched(&self) -> bool {
        let viewed = *self.last_viewed.lock();
        viewed.is_some_and(|at| at.elapsed() < WATCHED_FOR)
    }
}

/// Polls until the watch is dropped. A failed poll is a result like any other.
async fn run(watch: Weak<Watch>, name: String) {
    while let Some(watch) = watch.upgrade() {
        let before = watch.latest();
        let now = watch.observer.poll(&before, &watch.volume_names()).await;
        if let (Reach::Live, Some(contents)) = (&now.reach, &now.contents) {
            let earlier = before.contents.as_deref();
            let earlier = earlier.filter(|it| it.cluster_id == contents.cluster_id);
            watch.history.lock().record(earlier, contents);
        }
        if watch.own.is_none() {
            log_change(&name, &before.reach, &now.reach);
        }
        let is_rejected = matches!(now.reach, Reach::Rejected(_));
        watch.latest.send_replace(now);
        // The cluster may come to know the console's token, for example once it is formed.
        if is_rejected && watch.own.is_some() {
            return;
        }
        let pause = match watch.is_watched() {
            true => PAUSE_WATCHED,
            false => PAUSE_IDLE,
        };
        let wake = Arc::clone(&watch.wake);
        drop(watch);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = wake.notified() => {}
        }
    }
}

fn log_change(cluster: &str, before: &Reach, now: &Reach) {
    if std::mem::discriminant(before) == std::mem::discriminant(now) {
        return;
    }
    match now {
        Reach::Connecting | Reach::Live => tracing::info!(cluster, "the cluster responds"),
        Reach::NoLeader(why) => tracing::warn!(cluster, why, "the cluster has no leader"),
        Reach::Unreachable(why) => tracing::warn!(cluster, why, "the cluster is unreachable"),
        Reach::Rejected(why) => tracing::error!(
            cluster,
            why,
            "the cluster rejects the console's token, so charts cover only the time that somebody is signed in"
        ),
    }
}
