//! Asks the leader about the buckets, and checks those from here that the leader cannot reach.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use heliofs_proto::v1::BucketCheck;
use heliofs_proto::v1::bucket_check::{Outcome, Role};
use meta_client::Cluster;
use meta_server::buckets::{Check, Wanted};
use tokio_util::task::AbortOnDropHandle;

use super::Observer;
use crate::health::checker::Checker;
use crate::health::model::Volume;
use crate::health::text;

/// With repeated polls, a bucket gets one request in this time, however many observers there are.
const AGE_MAX: Duration = Duration::from_secs(15);

const ASK_EVERY: Duration = Duration::from_secs(5);

/// A bucket that hangs must not delay the rest of a poll. A later poll takes the result.
const POLL_WAITS: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Buckets {
    checker: Arc<Checker>,
    running: Option<AbortOnDropHandle<Vec<BucketCheck>>>,
    asked: Option<Instant>,
    latest: Vec<BucketCheck>,
}

impl Buckets {
    /// Gives each volume the latest checks of its buckets.
    pub(super) async fn refresh(
        &mut self,
        observer: &Observer,
        leader: &Cluster,
        volumes: &mut [Volume],
    ) {
        let (age_max, wait) = if observer.is_single {
            (Duration::ZERO, Duration::MAX)
        } else {
            (AGE_MAX, POLL_WAITS)
        };
        let is_due = self.asked.is_none_or(|at| at.elapsed() > ASK_EVERY)
            || volumes.iter().any(|it| self.of(it).is_none());
        if is_due && self.running.is_none() {
            let round = Round {
                leader: leader.clone(),
                checker: Arc::clone(&self.checker),
                only: observer.url.volume.clone(),
                age_max,
            };
            self.asked = Some(Instant::now());
            self.running = Some(AbortOnDropHandle::new(tokio::spawn(
                round.run(volumes.to_vec()),
            )));
        }
        if let Some(running) = &mut self.running
            && let Ok(ended) = tokio::time::timeout(wait, running).await
        {
            self.running = None;
            self.latest = ended.unwrap_or_else(|error| {
                tracing::warn!(%error, "the check of the buckets did not finish");
                Vec::new()
            });
        }
        for volume in volumes {
            let pending = || unknown(volume, "Its first check has not finished.");
            volume.buckets = self.of(volume).unwrap_or_else(pending);
        }
    }

    /// `None` unless the volume's present bucket was checked.
    fn of(&self, volume: &Volume) -> Option<Vec<BucketCheck>> {
        let checks = || self.latest.iter().filter(|it| it.volume == volume.id);
        let is_current = checks().any(|it| it.role() == Role::Own && it.bucket == volume.bucket);
        is_current.then(|| checks().cloned().collect())
    }
}

/// Stands for the checks that the leader has not provided.
fn unknown(volume: &Volume, why: &str) -> Vec<BucketCheck> {
    let second = volume.follows().and(volume.second_bucket.as_deref());
    let second = second.or(volume.needs_second_bucket());
    let all = [
        (Role::Own, Some(volume.bucket.as_str())),
        (Role::Second, second),
    ];
    let each = all.into_iter().filter_map(|(role, bucket)| {
        Some(BucketCheck {
            volume: volume.id,
            role: role.into(),
            bucket: bucket?.to_owned(),
            detail: why.to_owned(),
            ..BucketCheck::default()
        })
    });
    each.collect()
}

struct Round {
    leader: Cluster,
    checker: Arc<Checker>,
    only: Option<String>,
    age_max: Duration,
}

impl Round {
    async fn run(self, volumes: Vec<Volume>) -> Vec<BucketCheck> {
        let all_unknown = |why: &str| volumes.iter().flat_map(|it| unknown(it, why)).collect();
        let mut checks: Vec<BucketCheck> = match self
            .leader
            .check_buckets(self.only.as_deref(), self.age_max)
            .await
        {
            Ok(Some(checks)) => checks,
            Ok(None) => all_unknown("The leader's release does not check buckets."),
            Err(error) => all_unknown(&text::sentence(&error.to_string())),
        };
        let mut each = Vec::new();
        for check in &mut checks {
            if check.outcome() == Outcome::Unknown
                && let Some(volume) = volumes.iter().find(|it| it.id == check.volume)
            {
                each.push(self.check_from_here(&volume.name, check));
            }
        }
        join_all(each).await;
        checks
    }

    async fn check_from_here(&self, name: &str, check: &mut BucketCheck) {
        let volume = match self.leader.get_volume(name).await {
            Ok(volume) => volume,
            // A metrics token gets no credentials.
            Err(error) => return tracing::debug!(%error, "the bucket's state stays unknown"),
        };
        let storage = match check.role() {
            Role::Own => volume.storage.clone(),
            Role::Second => volume.second.clone(),
            // Only the leader writes the backup, so only its view counts.
            Role::Backup | Role::Unspecified => None,
        };
        let Some(storage) = storage else { return };
        let wanted = Wanted {
            volume,
            role: check.role(),
            storage,
            doubts_writes: false,
        };
        let here = self.checker.check(wanted, self.age_max).await;
        // The leader knows all credentials, and this token may get only the read-only ones.
        if (check.credentials_expire, check.read_only_credentials_expire) == (0, 0) {
            *check = here;
        } else {
            (check.outcome, check.detail, check.expiration) =
                (here.outcome, here.detail, here.expiration);
        }
    }
}
