//! Watches PersistentVolumeClaims and snapshots, in place of the standard sidecars.
//!
//! It looks at the current state of all objects instead of at changes, so it misses nothing while
//! it is down. Every action is idempotent, so two controllers may overlap without an election.

mod actions;
mod cache;
mod plan;
mod quantity;
mod secrets;
mod snapshots;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use heliofs_sdk::internal::While;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::DynamicObject;
use kube::{Api, Client, Resource, ResourceExt};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use self::actions::Actions;
use self::cache::Cache;
use crate::controller::Service;
use crate::serve::Readiness;

/// How often the cached objects are searched for work.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The pause before an object's next attempt doubles from one second up to this.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(30);
const JOBS_AT_ONCE: usize = 16;

enum Job {
    Provision(Arc<PersistentVolumeClaim>),
    Expand(Arc<PersistentVolumeClaim>),
    Reclaim(Arc<PersistentVolume>),
    Snapshot(Arc<DynamicObject>),
}

pub(crate) struct Watcher {
    actions: Actions,
    claims: Cache<PersistentVolumeClaim>,
    volumes: Cache<PersistentVolume>,
    contents: Cache<DynamicObject>,
}

impl Watcher {
    /// Uses the pod's service account.
    pub(crate) fn new(driver: String, controller: Arc<Service>) -> heliofs_sdk::Result<Self> {
        let config = kube::Config::incluster().while_("find the Kubernetes API server");
        let config = config.map_err(|it| it.hint("--watch-claims works only in a pod"))?;
        let client = Client::try_from(config).while_("create a Kubernetes client")?;
        Ok(Self {
            claims: Cache::new(Api::all(client.clone())),
            volumes: Cache::new(Api::all(client.clone())),
            contents: Cache::new(snapshots::contents(&client)),
            actions: Actions {
                client,
                driver,
                controller,
            },
        })
    }

    /// Runs until `cancel`. A failure becomes an event of its object, and is retried.
    pub(crate) async fn run(self, ready: Readiness, cancel: CancellationToken) {
        let all = futures::future::join4(
            self.claims.follow(),
            self.volumes.follow(),
            self.contents.follow(),
            self.work(ready),
        );
        cancel.run_until_cancelled(all).await;
    }

    async fn work(&self, ready: Readiness) {
        let mut scans = tokio::time::interval(SCAN_INTERVAL);
        scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut running, mut busy) = (FuturesUnordered::new(), HashSet::new());
        // For each object that was attempted: the last pause, and the time of the next attempt.
        let mut pauses: HashMap<String, (Duration, Instant)> = HashMap::new();
        loop {
            tokio::select! {
                Some(uid) = running.next() => {
                    busy.remove(&uid);
                    let pause = pauses.get(&uid).map_or(Duration::from_secs(1), |it| it.0 * 2);
                    let pause = pause.min(RETRY_PAUSE_MAX);
                    pauses.insert(uid, (pause, Instant::now() + pause));
                    continue;
                }
                _ = scans.tick() => {}
            }
            let jobs = self.jobs();
            ready.set(jobs.as_ref().err().cloned());
            let jobs = jobs.unwrap_or_default();
            pauses.retain(|uid, _| jobs.contains_key(uid));
            for (uid, job) in jobs {
                let is_due = pauses.get(&uid).is_none_or(|it| it.1 <= Instant::now());
                if is_due && busy.len() < JOBS_AT_ONCE && busy.insert(uid.clone()) {
                    running.push(self.attempt(uid, job));
                }
            }
        }
    }

    /// What is to be done, by the UID of its object.
    fn jobs(&self) -> Result<HashMap<String, Job>, String> {
        let (driver, mut jobs) = (self.actions.driver.as_str(), HashMap::new());
        let mut own = HashSet::new();
        for volume in self.volumes.all()? {
            if plan::source(&volume, driver).is_some() {
                own.insert(volume.name_any());
            }
            if plan::reclaim(&volume, driver).is_some() {
                jobs.insert(volume.uid().unwrap_or_default(), Job::Reclaim(volume));
            }
        }
        for claim in self.claims.all()? {
            let is_own = plan::volume_name(&claim).is_some_and(|it| own.contains(it));
            if plan::awaits_volume(&claim, driver) && !own.contains(&plan::new_volume_name(&claim))
            {
                jobs.insert(claim.uid().unwrap_or_default(), Job::Provision(claim));
            } else if is_own && plan::awaits_expansion(&claim) {
                jobs.insert(claim.uid().unwrap_or_default(), Job::Expand(claim));
            }
        }
        // Claims do not wait for the right to watch snapshots. The cache logs why it has no copy.
        for content in self.contents.all().unwrap_or_default() {
            if snapshots::step(&content, driver).is_some() {
                jobs.insert(content.uid().unwrap_or_default(), Job::Snapshot(content));
            }
        }
        Ok(jobs)
    }

    /// Does the job, reports the result with the standard sidecars' reasons, and returns `uid`.
    async fn attempt(&self, uid: String, job: Job) -> String {
        let actions = &self.actions;
        let (object, outcome, [success, failure]) = match job {
            Job::Provision(claim) => {
                let reasons = ["ProvisioningSucceeded", "ProvisioningFailed"];
                (
                    claim.object_ref(&()),
                    actions.provision(&claim).await,
                    reasons,
                )
            }
            Job::Expand(claim) => {
                let reasons = ["VolumeResizeSuccessful", "VolumeResizeFailed"];
                (claim.object_ref(&()), actions.expand(&claim).await, reasons)
            }
            Job::Snapshot(content) => {
                let outcome = snapshots::advance(actions, &content.name_any()).await;
                let object = content.object_ref(&snapshots::kind(snapshots::CONTENT));
                (object, outcome.map(|()| None), ["", "SnapshotFailed"])
            }
            // After a success, there is no object left to report on.
            Job::Reclaim(volume) => {
                let outcome = actions.reclaim(&volume.name_any()).await.map(|()| None);
                (volume.object_ref(&()), outcome, ["", "VolumeFailedDelete"])
            }
        };
        let reported = match outcome {
            Ok(None) => Ok(()),
            Ok(Some(done)) => actions.report(&object, ("Normal", success), &done).await,
            Err(status) => {
                let why = status.message();
                tracing::warn!(
                    object = object.name,
                    namespace = object.namespace,
                    why,
                    "{failure}"
                );
                actions.report(&object, ("Warning", failure), why).await
            }
        };
        if let Err(status) = reported {
            tracing::warn!("{}", status.message());
        }
        uid
    }
}
