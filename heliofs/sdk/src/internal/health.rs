//! Checks whether a long-running client can serve a volume, and publishes the result.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use blockstore::{Bucket, StoreError, StoreOptions};
use heliofs_cache::readiness::Readiness;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{StorageConfig, Volume, Welcome};
use meta_client::{ErrorKind, Region, Session};
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge, Opts, Registry};
use tokio::time::{Instant, sleep, timeout};

/// The pause between checks. Each check costs one metadata read and two small GET requests.
pub const CHECK_EVERY: Duration = Duration::from_secs(3);

/// Longer than an election, so that a change of leader does not take all gateways out of service.
const RESPOND_WITHIN: Duration = Duration::from_secs(5);

/// About as long as an election.
const LEASE_WAIT: Duration = Duration::from_secs(2);

/// How often a new lease or the successor of an ended session is looked for. This needs no I/O.
const POLL_SESSION: Duration = Duration::from_millis(100);

/// Why a client cannot serve.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Cause {
    NoQuorum,
    Rejected,
    NoVolume,
    Superseded,
    Fenced,
    Certificate,
    Bucket,
    SourceBucket,
    Writes,
}

impl Cause {
    fn describe(self) -> &'static str {
        match self {
            Self::NoQuorum => "the metadata cluster is unreachable or has no quorum",
            Self::Rejected => "the metadata cluster rejects the token, or TLS with it fails",
            Self::NoVolume => "the metadata cluster no longer has the volume",
            Self::Certificate => "its TLS certificate has expired or is not valid yet",
            Self::Superseded => "the metadata cluster is superseded, so its data may be stale",
            Self::Fenced => "the metadata cluster cannot renew its lease in the fence store",
            Self::SourceBucket => "the source bucket is unreachable or rejects the credentials",
            Self::Writes => "the bucket does not accept writes",
            Self::Bucket => "the bucket is unreachable or rejects the credentials",
        }
    }

    fn with(self, detail: impl ToString) -> Fault {
        Fault {
            cause: self,
            detail: detail.to_string(),
        }
    }
}

/// A failed check. The detail goes to the log only.
pub struct Fault {
    cause: Cause,
    detail: String,
}

/// Opens a bucket for checks, which must neither queue behind transfers nor count as them.
pub fn open_probe(storage: &StorageConfig, prefix: &str) -> Result<Arc<Bucket>, StoreError> {
    let options = StoreOptions {
        deadline: RESPOND_WITHIN,
        attempt_timeout: RESPOND_WITHIN / 2,
        ..StoreOptions::default()
    };
    Bucket::open(storage, prefix, &options).map(Arc::new)
}

/// The buckets that a gateway or a worker needs.
pub struct Probe {
    pub own: Arc<Bucket>,
    /// The bucket that a worker copies from.
    source: Option<Arc<Bucket>>,
    /// Counts the client's failed requests to its own bucket; `None` if it never writes.
    failures: Option<IntCounter>,
    /// The value of `failures` at the last successful test write.
    cleared: AtomicU64,
}

impl Probe {
    /// `written` is the handle that the client uploads through.
    pub fn new(
        own: Arc<Bucket>,
        source: Option<Arc<Bucket>>,
        written: Option<&Bucket>,
    ) -> Arc<Self> {
        Arc::new(Self {
            own,
            source,
            failures: written.map(|bucket| bucket.metrics().failures.clone()),
            cleared: AtomicU64::new(0),
        })
    }

    async fn check(&self, region: &Region, welcome: &Welcome) -> Result<(), Fault> {
        check(region, Some(&self.own)).await?;
        if let Some(source) = self.source.as_ref().filter(|_| welcome.mirror) {
            let checked = source.check_marker(source.uuid()).await;
            checked.map_err(|error| Cause::SourceBucket.with(error))?;
        }
        // Test writes cost money and leave versions behind, so they are made only after a failure.
        let writes = !welcome.read_only && (!welcome.mirror || self.source.is_some());
        let failures = self.failures.as_ref().map_or(0, IntCounter::get);
        if writes && failures != self.cleared.load(Ordering::Relaxed) {
            match self.own.check_writes().await {
                // Uploads work with credentials that may not delete.
                Ok(())
                | Err(StoreError::Denied {
                    operation: "delete",
                    ..
                }) => {}
                Err(error) => return Err(Cause::Writes.with(error)),
            }
            self.cleared.store(failures, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// Checks the volume's cluster and, if it is given, its bucket.
pub async fn check(region: &Region, bucket: Option<&Bucket>) -> Result<(), Fault> {
    // The bucket comes first. Otherwise a promotion of this very cluster between the two reads
    // would look like the promotion of another.
    let bucket_epoch = match bucket {
        Some(bucket) => tokio::try_join!(bucket.check_marker(bucket.uuid()), bucket.epoch())
            .map(|((), epoch)| epoch),
        None => Ok(0),
    };
    let volume = timeout(RESPOND_WITHIN, region.cluster.get_volume(&region.volume))
        .await
        .map_err(|_| Cause::NoQuorum.with("no leader responded in time"))?
        .map_err(|error| match error.kind() {
            ErrorKind::Refused => Cause::Rejected.with(error),
            ErrorKind::NotFound => Cause::NoVolume.with(error),
            _ => Cause::NoQuorum.with(error),
        })?;
    judge(&volume, bucket_epoch)
}

fn judge(volume: &Volume, bucket_epoch: Result<u32, StoreError>) -> Result<(), Fault> {
    let epoch = volume.position.unwrap_or_default().epoch;
    match (&volume.mirror, bucket_epoch) {
        (Some(mirror), _) if mirror.was_handed_over() => Err(Cause::Superseded.with(format!(
            "the volume is written at {}; use that cluster, or run `heliofs mirror rejoin`",
            match mirror.source.as_str() {
                "" => "the promoted mirror",
                source => source,
            }
        ))),
        (None, Ok(later)) if later > epoch => Err(Cause::Superseded.with(format!(
            "the cluster is in epoch {epoch}, but its bucket records epoch {later}"
        ))),
        (_, Err(error)) => Err(Cause::Bucket.with(error)),
        (None, _) if !volume.fenced.is_empty() => Err(Cause::Fenced.with(&volume.fenced)),
        _ => Ok(()),
    }
}

fn check_certificate() -> Result<(), Fault> {
    if meta_transport::tls::Status::serves_expired_certificate() {
        return Err(Cause::Certificate.with("replace the file of --tls-cert"));
    }
    Ok(())
}

/// The result of the latest check of one volume.
pub struct Health {
    volume: String,
    cause: Mutex<Option<Cause>>,
    ready: IntGauge,
}

impl Health {
    /// Starts as ready, and shows its state as `heliofs_client_ready` in `registry`.
    pub fn new(volume: &str, registry: &Registry) -> Self {
        let help = "1 if this mount, gateway, proxy or worker can serve the volume";
        let opts = Opts::new("heliofs_client_ready", help).const_label("volume", volume);
        let ready = IntGauge::with_opts(opts).expect("the name is a valid metric name");
        if let Err(error) = registry.register(Box::new(ready.clone())) {
            tracing::warn!(volume, %error, "the readiness metric is not exported");
        }
        ready.set(1);
        Self {
            volume: volume.to_owned(),
            cause: Mutex::default(),
            ready,
        }
    }

    /// Publishes the result of a check, and logs it if it has changed.
    pub fn record(&self, result: Result<(), Fault>) {
        let result = result.and_then(|()| check_certificate());
        let cause = result.as_ref().err().map(|fault| fault.cause);
        self.ready.set(cause.is_none().into());
        if std::mem::replace(&mut *self.cause.lock(), cause) == cause {
            return;
        }
        let volume = &self.volume;
        match result {
            Ok(()) => tracing::info!(volume, "ready again"),
            Err(Fault { cause, detail }) if cause == Cause::Superseded => {
                tracing::error!(volume, detail, "not ready: {}", cause.describe());
            }
            Err(Fault { cause, detail }) => {
                tracing::warn!(volume, detail, "not ready: {}", cause.describe());
            }
        }
    }
}

impl Readiness for Health {
    fn unready(&self) -> Option<&'static str> {
        self.cause.lock().map(Cause::describe)
    }

    fn is_superseded(&self) -> bool {
        *self.cause.lock() == Some(Cause::Superseded)
    }
}

/// Returns once the session has reconnected, or was replaced, since it received `welcome`.
pub async fn reconnected(session: impl Fn() -> Option<Session>, welcome: &Arc<Welcome>) {
    let outdated = session().map(|session| session.welcome_outdated(welcome));
    if let Some(outdated) = outdated {
        outdated.await;
    }
    while session().is_some_and(|session| Arc::ptr_eq(&session.welcome(), welcome)) {
        sleep(POLL_SESSION).await;
    }
}

/// Like [`reconnected`], but ignores a mere change of leader. A new leader is busy with resuming
/// all sessions, and a check from each client would cost it another connection and request.
pub(crate) async fn relocated(session: impl Fn() -> Option<Session>, welcome: &Arc<Welcome>) {
    let mut latest = Arc::clone(welcome);
    while is_same_location(welcome, &latest) {
        reconnected(&session, &latest).await;
        let Some(session) = session() else { return };
        latest = session.welcome();
    }
}

fn is_same_location(one: &Welcome, other: &Welcome) -> bool {
    let role = |it: &Welcome| (it.session, it.cluster_id, it.mirror, it.read_only);
    role(one) == role(other) && one.storage == other.storage && one.second == other.second
}

/// Yields a part of a running client, which may be replaced at any time.
type Current<T> = Box<dyn Fn() -> Option<T> + Send + Sync>;

/// The health of a client that has a session.
pub struct SessionHealth {
    health: Health,
    session: Current<Session>,
    probe: Current<Arc<Probe>>,
    verdict: Mutex<Verdict>,
}

/// The latest conclusive answer to whether the session's cluster is superseded.
#[derive(Clone, Copy, Default)]
struct Verdict {
    /// The id of the cluster, and whether the volume was a mirror there.
    about: (u32, bool),
    is_superseded: bool,
}

impl SessionHealth {
    /// Checks once, and then in the background for as long as there is a `session`.
    pub async fn start(
        health: Health,
        session: Current<Session>,
        probe: Current<Arc<Probe>>,
    ) -> Arc<Self> {
        let this = Arc::new(Self {
            health,
            session,
            probe,
            verdict: Mutex::default(),
        });
        if let Some(session) = (this.session)() {
            this.check(&session).await;
        }
        spawn_boxed(Arc::clone(&this).run());
        this
    }

    async fn run(self: Arc<Self>) {
        while let Some(session) = (self.session)() {
            let welcome = session.welcome();
            let check = async {
                self.await_lease(&session).await;
                self.check(&session).await;
            };
            tokio::select! {
                () = check => {}
                // The check may be waiting for a leader that is gone.
                () = reconnected(&self.session, &welcome) => continue,
            }
            let is_unready = self.health.unready().is_some();
            tokio::select! {
                () = sleep(CHECK_EVERY) => {}
                () = reconnected(&self.session, &welcome), if is_unready => {}
                () = relocated(&self.session, &welcome) => {}
            }
        }
    }

    /// A lease that is only late spares the check its request. Otherwise all clients of an
    /// overloaded or new leader would add to its load.
    async fn await_lease(&self, session: &Session) {
        if self.health.unready().is_some() || session.welcome().mirror || (self.probe)().is_some() {
            return;
        }
        let until = Instant::now() + LEASE_WAIT;
        while !session.is_in_contact() && Instant::now() < until {
            sleep(POLL_SESSION).await;
        }
    }

    async fn check(&self, session: &Session) {
        let (welcome, probe) = (session.welcome(), (self.probe)());
        let about = (welcome.cluster_id, welcome.mirror);
        let result = match probe {
            // The lease proves the same, which spares the leader a request from every mount.
            None if !welcome.mirror && session.is_in_contact() => Ok(()),
            None => check(&session.region(), None).await,
            Some(probe) => probe.check(&session.region(), &welcome).await,
        };
        let cause = result.as_ref().err().map(|fault| fault.cause);
        let mut verdict = self.verdict.lock();
        let is_conclusive = match cause {
            None | Some(Cause::Superseded | Cause::Certificate) => true,
            Some(Cause::SourceBucket | Cause::Writes) => true,
            // The bucket may have been the only witness of a later epoch.
            Some(Cause::Bucket | Cause::Fenced) => welcome.mirror || verdict.about != about,
            Some(Cause::NoQuorum | Cause::Rejected | Cause::NoVolume) => false,
        };
        if is_conclusive {
            *verdict = Verdict {
                about,
                is_superseded: cause == Some(Cause::Superseded),
            };
        }
        self.health.record(result);
    }
}

impl Readiness for SessionHealth {
    fn unready(&self) -> Option<&'static str> {
        let has_session = (self.session)().is_some_and(|session| session.gone().is_none());
        self.health
            .unready()
            .or_else(|| self.is_superseded().then(|| Cause::Superseded.describe()))
            .or((!has_session).then_some("there is no session with the metadata cluster"))
    }

    fn is_superseded(&self) -> bool {
        let Some(welcome) = (self.session)().map(|session| session.welcome()) else {
            return false;
        };
        let verdict = *self.verdict.lock();
        match verdict.about == (welcome.cluster_id, welcome.mirror) {
            true => verdict.is_superseded,
            // A source that has just stepped down is not trusted until it has been checked.
            false => welcome.mirror,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promotion_or_new_credentials_cause_a_check_but_an_election_does_not() {
        let causes_check = |change: fn(&mut Welcome)| {
            let mut welcome = Welcome::default();
            change(&mut welcome);
            !is_same_location(&Welcome::default(), &welcome)
        };
        assert!(!causes_check(|it| (it.node, it.term) = (2, 2)));
        assert!(causes_check(|it| it.cluster_id = 2));
        assert!(causes_check(|it| it.mirror = true));
        assert!(causes_check(|it| it
            .storage
            .get_or_insert_default()
            .secret_key
            .push('x')));
    }
}
