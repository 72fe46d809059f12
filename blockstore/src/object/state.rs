//! Whether one of a volume's buckets is up, down or denied.
//!
//! A request that fails only raises a doubt, because it may concern one object. A probe of the
//! bucket's marker then decides, and repeats until the bucket is up, so that no read waits for that.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use super::bucket::{Bucket, Reach};
use crate::{Kind, StoreError};

/// How long a bucket may stay silent before another one is used.
pub(crate) const PATIENCE: Duration = Duration::from_secs(3);

const PROBE_EVERY: Duration = Duration::from_secs(1);

/// Rejected credentials need a person, and stores log each rejection.
const PROBE_DENIED_EVERY: Duration = Duration::from_secs(5);

/// What a bucket is to a client, in the order in which reads prefer them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica bucket of `--read-from`, which is only read.
    Nearby,
    /// The bucket of the client's region.
    Own,
    /// The bucket from which that one is filled.
    Source,
}

#[derive(Clone, Debug)]
enum Condition {
    Up,
    Down(String),
    /// It rejects the credentials, or it is not the volume's.
    Denied(String),
}

/// The uuid in a bucket's marker, if it has one.
pub type Probed = Result<Option<String>, StoreError>;

/// The state of one bucket, which reads, copies and the check before mounting share.
pub struct BucketState {
    role: Role,
    reach: Reach,
    uuid: String,
    condition: Mutex<Condition>,
    /// Counts hits and misses, to tell a busy bucket from one that is down.
    responses: AtomicU64,
    is_probed: AtomicBool,
}

impl std::fmt::Debug for BucketState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}: {:?}", self.role, self.condition.lock())
    }
}

impl BucketState {
    /// A bucket that counts as up. The state follows changes of its address and its credentials.
    pub fn new(role: Role, bucket: &Bucket) -> Arc<Self> {
        Arc::new(Self {
            role,
            reach: bucket.reach(),
            uuid: bucket.uuid().to_owned(),
            condition: Mutex::new(Condition::Up),
            responses: AtomicU64::new(0),
            is_probed: AtomicBool::new(false),
        })
    }

    /// What the bucket is to this client.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The bucket's role and address, for messages.
    pub fn name(&self) -> String {
        let role = match self.role {
            Role::Nearby => "the replica bucket",
            Role::Own => "the bucket",
            Role::Source => "the source bucket",
        };
        format!("{role} {}", self.reach.address())
    }

    /// Whether requests are worth sending.
    pub fn is_up(&self) -> bool {
        matches!(*self.condition.lock(), Condition::Up)
    }

    /// Why the bucket is not up, with its name.
    pub fn problem(&self) -> Option<String> {
        let (state, why) = match self.condition.lock().clone() {
            Condition::Up => return None,
            Condition::Down(why) => ("does not respond", why),
            Condition::Denied(why) => ("denies access", why),
        };
        Some(format!("{} {state}: {why}", self.name()))
    }

    /// Notes the outcome of a request.
    pub fn note(self: &Arc<Self>, error: Option<&StoreError>) {
        let kind = error.map(StoreError::kind);
        if kind != Some(Kind::Unavailable) {
            self.responses.fetch_add(1, Ordering::Relaxed);
        }
        if matches!(kind, Some(Kind::Unavailable | Kind::Denied)) {
            self.start_probing();
        }
    }

    pub(crate) fn responses(&self) -> u64 {
        self.responses.load(Ordering::Relaxed)
    }

    /// No request has had a response for too long.
    pub(crate) fn note_silence(self: &Arc<Self>) {
        if self.is_up() {
            self.set(Condition::Down("no response in time".to_owned()));
        }
    }

    /// Probes the buckets at once. If one is up, the others are waited for only briefly.
    pub async fn probe_all(all: &[Arc<Self>]) -> Vec<Probed> {
        if all.len() > 1 {
            let brief = all
                .iter()
                .map(|it| tokio::time::timeout(PATIENCE, it.probe()));
            let found = join_all(brief).await;
            if found.iter().any(|it| matches!(it, Ok(Ok(_)))) {
                let each = found.into_iter().zip(all);
                return each
                    .map(|(found, it)| found.unwrap_or_else(|_| it.timed_out()))
                    .collect();
            }
        }
        join_all(all.iter().map(Self::probe)).await
    }

    fn timed_out(self: &Arc<Self>) -> Probed {
        self.note_silence();
        Err(StoreError::Unavailable {
            operation: "get",
            key: self.reach.address(),
            waited: PATIENCE,
            attempts: 1,
            detail: "no response in time".to_owned(),
        })
    }

    async fn probe(self: &Arc<Self>) -> Probed {
        let bucket = Bucket::for_probes(self.reach.clone(), &self.uuid);
        // The client stores and deletes objects in its own bucket, so that must be exactly the one.
        let found = if self.role == Role::Own && !self.uuid.is_empty() {
            bucket.check_owner().await.map(|()| Some(self.uuid.clone()))
        } else {
            bucket.owner().await
        };
        self.set(match &found {
            Ok(_) => Condition::Up,
            Err(error) if error.kind() == Kind::Unavailable => Condition::Down(error.to_string()),
            Err(error) => Condition::Denied(error.to_string()),
        });
        found
    }

    fn set(self: &Arc<Self>, condition: Condition) {
        let now = std::mem::discriminant(&condition);
        let before = std::mem::replace(&mut *self.condition.lock(), condition);
        if std::mem::discriminant(&before) == now {
            return;
        }
        match self.problem() {
            Some(problem) => {
                tracing::warn!("{problem}");
                self.start_probing();
            }
            None => tracing::info!("{} is usable again", self.name()),
        }
    }

    fn start_probing(self: &Arc<Self>) {
        if !self.is_probed.swap(true, Ordering::SeqCst) {
            tokio::spawn(probe_until_up(Arc::downgrade(self)));
        }
    }
}

async fn probe_until_up(state: Weak<BucketState>) {
    let mut pause = PROBE_EVERY;
    loop {
        tokio::time::sleep(pause).await;
        let Some(state) = state.upgrade() else { return };
        pause = match state.probe().await {
            Err(error) if error.kind() == Kind::Unavailable => PROBE_EVERY,
            Err(_) => PROBE_DENIED_EVERY,
            Ok(_) => {
                state.is_probed.store(false, Ordering::SeqCst);
                // A read may have found it silent since, and left the probing to this task.
                if !state.is_up() {
                    state.start_probing();
                }
                return;
            }
        };
    }
}
