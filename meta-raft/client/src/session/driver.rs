//! The task that reads a session's stream and keeps it attached.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::v1;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::handshake::{Attached, attach, attach_first};
use super::holder::HolderNotice;
use super::shared::{LOOK_PAUSE, Shared, wake};
use super::{Event, SessionOptions};
use crate::backoff;
use crate::cluster::root_cause;
use crate::dial::race;
use crate::elections::maybe_deposed;
use crate::error::{AttachError, ClusterError};
use crate::regions::{RegionSet, Reign, successor};

/// How often a session looks whether another region writes the volume, while it waits for a leader.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Why reading stopped.
enum Stop {
    /// Resume, here or elsewhere.
    Broken(String),
    /// The session is over.
    Gone(String),
    /// The last handle is gone, or the farewell was answered.
    Left,
}

/// See the module.
pub(super) struct Driver {
    shared: Arc<Shared>,
    stop: CancellationToken,
}

impl Driver {
    /// Attaches to the region that writes the volume and stands at `least` so, then spawns the tasks.
    pub(super) async fn start(
        regions: RegionSet,
        options: SessionOptions,
        least: Reign,
        stop: CancellationToken,
    ) -> Result<Arc<Shared>, AttachError> {
        let home = regions.choose(least).await?;
        let shared = Shared::new(regions, home, options);
        let mut attached = attach_first(&shared).await?;
        if attached.welcome.mirror && shared.may_have_missed_handover().await {
            drop(attached);
            let home = shared.regions.choose(least).await?;
            *shared.home.lock() = home;
            attached = attach_first(&shared).await?;
        }
        Self::launch(&shared, attached, stop).await?;
        Ok(shared)
    }

    /// Like [`Driver::start`], for a session whose region and state are set already.
    pub(super) async fn start_at_home(
        shared: &Arc<Shared>,
        stop: CancellationToken,
    ) -> Result<(), AttachError> {
        let region = shared.region();
        let attempt = |peer| attach(shared.clone(), peer);
        let attached = race(&region.cluster, None, false, attempt, |_| {}).await?;
        Self::launch(shared, attached, stop).await
    }

    async fn launch(
        shared: &Arc<Shared>,
        attached: Attached,
        stop: CancellationToken,
    ) -> Result<(), AttachError> {
        let arrived = shared.arrive(&attached.welcome).await;
        arrived.map_err(ClusterError::Invalid)?;
        let driver = Self {
            shared: shared.clone(),
            stop: stop.clone(),
        };
        let frames = driver.adopt(attached);
        tokio::spawn(super::clock::run(shared.clone(), stop));
        tokio::spawn(driver.run(frames));
        Ok(())
    }

    /// Makes an accepted stream the session's.
    fn adopt(&self, mut attached: Attached) -> Attached {
        let shared = &self.shared;
        let cluster = &shared.region().cluster;
        cluster.learn_peers(&attached.welcome.peers);
        cluster.learn_leader(Some(attached.peer.clone()));
        let epoch = shared.epoch();
        let mut state = shared.state.lock();
        state.seen.epoch = epoch;
        let welcome = attached.welcome.clone();
        // A new session has had no grant, although its `passed_over` begins at the epoch's start.
        let is_resumed = state.welcome.session != 0;
        let is_revoked = is_resumed && welcome.passed_over > state.welcome.passed_over;
        let watcher = shared.options.watcher.as_ref();
        state.accepts_unflushed = watcher.is_some_and(|watcher| watcher.accepts_unflushed());
        let passed_over = state.attach(
            attached.line,
            welcome,
            &attached.hello_opens,
            BootInstant::now(),
        );
        drop(state);
        shared.tell_recalls(passed_over);
        if is_revoked {
            shared.notify(HolderNotice::Revoked);
        }
        if let Some(accept) = attached.accept.take() {
            // If the connection is gone already, reading from it will fail.
            let _: Result<(), ()> = accept.send(());
        }
        shared.welcomed.notify_waiters();
        attached
    }

    async fn run(self, mut attached: Attached) {
        loop {
            let stop = self.read(&mut attached).await;
            let trouble = match stop {
                Stop::Broken(trouble) => trouble,
                Stop::Gone(reason) => return self.shared.end(&reason),
                Stop::Left => return self.shared.end("detached"),
            };
            let peer = attached.peer.clone();
            // Ends the old stream before the next begins: the server then sees one stream of this session.
            drop(attached);
            let is_suspended = *self.shared.suspended.borrow();
            if !is_suspended {
                tracing::info!(peer, trouble, "session: the connection was lost; resuming");
            }
            self.shared.broke(format!("{peer}: {trouble}"));
            if !is_suspended {
                self.shared.emit(Event::Disconnected);
            }
            let mut suspended = self.shared.suspended.subscribe();
            let unsuspended = async { suspended.wait_for(|it| !*it).await.is_ok() };
            if self.stop.run_until_cancelled(unsuspended).await.is_none() {
                return self.shared.end("detached");
            }
            let lent_until = self.shared.state.lock().read_leases.lent_until();
            if let Some(until) = lent_until {
                tokio::time::sleep_until(until.into()).await;
            }
            attached = match self.resume((!is_suspended).then_some(&peer[..])).await {
                Ok(resumed) => resumed,
                Err(Stop::Gone(reason)) => return self.shared.end(&reason),
                Err(Stop::Left) | Err(Stop::Broken(_)) => return self.shared.end("detached"),
            };
        }
    }

    /// Attaches again, as the same session, for as long as it takes: here, or where the volume is written by then. A planned
    /// promotion takes sessions along: what was sent and not answered is answered there, or takes effect there.
    async fn resume(&self, avoid: Option<&str>) -> Result<Attached, Stop> {
        let shared = &self.shared;
        let begun = Instant::now();
        let session = shared.state.lock().welcome.session;
        let attempt = |peer| attach(shared.clone(), peer);
        let note = |trouble: &str| shared.state.lock().trouble = trouble.to_owned();
        let raced = loop {
            let cluster = &shared.region().cluster;
            tokio::select! {
                raced = race(cluster, avoid, true, attempt, note) => {
                    let is_mirror = raced.as_ref().is_ok_and(|it| it.welcome.mirror);
                    if !is_mirror || !shared.reign().writes {
                        break raced;
                    }
                    // The only known cluster has stepped down. Nothing has been sent to it yet,
                    // so pending requests can still go to its successor.
                    shared.regions.discover(true).await;
                    if !shared.regions.has_several() {
                        break raced;
                    }
                }
                later = shared.successor(LOOK_AGAIN) => shared.go_to(later).map_err(Stop::Gone)?,
                () = self.stop.cancelled() => return Err(Stop::Left),
                () = shared.ended.cancelled() => return Err(Stop::Left),
            }
        };
        let attached = match raced {
            Ok(attached) => attached,
            Err(error) => return Err(Stop::Gone(error.to_string())),
        };
        if attached.welcome.session != session {
            return Err(Stop::Gone("the server started a new session".to_owned()));
        }
        shared.arrive(&attached.welcome).await.map_err(Stop::Gone)?;
        // The server may have forgotten what it told us; nothing cached so far survives, and no answer under way is cached.
        shared.forget_all();
        let attached = self.adopt(attached);
        tracing::info!(
            peer = attached.peer,
            after_ms = begun.elapsed().as_millis() as u64,
            "session: resumed"
        );
        shared.emit(Event::Reattached);
        Ok(attached)
    }

    /// Takes frames in until the stream is of no more use.
    async fn read(&self, attached: &mut Attached) -> Stop {
        let shared = &self.shared;
        let mut later = std::pin::pin!(shared.successor(LOOK_PAUSE));
        loop {
            let message = tokio::select! {
                biased;
                message = attached.frames.try_next() => message,
                later = &mut later => return match shared.go_to(later) {
                    Ok(()) => Stop::Broken("the volume has a new source region".to_owned()),
                    Err(why) => Stop::Gone(why),
                },
                () = shared.reconnect.notified() => {
                    return Stop::Broken("the volume's settings have changed".to_owned());
                }
                stop = self.leader_lost(&attached.peer, &attached.welcome) => return stop,
                () = self.stop.cancelled() => return Stop::Left,
                () = shared.ended.cancelled() => return Stop::Left,
            };
            match message {
                Ok(Some(frame)) => {
                    if let Err(stop) = self.take_in(frame) {
                        return stop;
                    }
                }
                Ok(None) if shared.state.lock().leaving() => return Stop::Left,
                Ok(None) => return Stop::Broken("it closed the stream".to_owned()),
                Err(status) => return self.broken(&status),
            }
        }
    }

    /// Ends when a silent leader is no longer worth waiting for. Any frame cancels the wait.
    ///
    /// Silence alone is no reason to leave, because an overloaded leader would get all pending
    /// requests again. The lease expires regardless, and HTTP/2 pings detect a dead connection.
    async fn leader_lost(&self, peer: &str, welcome: &v1::Welcome) -> Stop {
        let shared = &self.shared;
        loop {
            shared.leader_silent.notified().await;
            // The notification may be older than the last frame.
            if super::clock::is_silent(&shared.state.lock(), BootInstant::now()) {
                break;
            }
        }
        let at = shared.home.lock().0;
        let region = shared.region();
        let limit = backoff::silence_max(Duration::from_millis(welcome.session_timeout_ms));
        // Boxed, because the enclosing future is built for every frame.
        let promoted = Box::pin(successor(
            &shared.regions,
            at,
            || shared.reign(),
            LOOK_AGAIN,
        ));
        tokio::select! {
            biased;
            () = maybe_deposed(&region.cluster, peer, welcome.term) => {}
            later = promoted => {
                if let Err(why) = shared.go_to(later) {
                    return Stop::Gone(why);
                }
            }
            () = tokio::time::sleep(limit) => {}
        }
        Stop::Broken("the leader stopped responding".to_owned())
    }

    fn broken(&self, status: &Status) -> Stop {
        if self.shared.state.lock().leaving() {
            return Stop::Left;
        }
        if let Some(leader) = status.metadata().get(crate::cluster::LEADER_KEY) {
            let leader = leader.to_str().unwrap_or_default().to_owned();
            self.shared.region().cluster.learn_leader(Some(leader));
        }
        Stop::Broken(root_cause(status))
    }

    fn take_in(&self, frame: v1::ServerFrame) -> Result<(), Stop> {
        let shared = &self.shared;
        // Invalidations first, also of the same frame: the position rule tells which responses they overtook.
        let told = frame.invalidations.iter();
        let told = told
            .filter_map(|each| each.position)
            .max_by_key(|at| at.seq);
        for invalidation in frame.invalidations {
            shared.invalidate(invalidation);
        }
        *shared.leader_time.lock() = frame.time.map(|time| (time, BootInstant::now()));
        let now = Instant::now();
        let mut completions = Vec::with_capacity(frame.responses.len());
        let mut gone = frame.session_ended;
        let mut state = shared.state.lock();
        state.heard(BootInstant::now());
        state.saw(told);
        state.allowance.granted(frame.inline_limit);
        let is_late = frame.responses.iter().any(|it| state.is_unknown(it.id));
        for response in frame.responses {
            gone |= state.answered(response, now, &mut completions);
        }
        let demands = state.demanded(
            frame.recalls,
            frame.attr_queries,
            frame.flush_requests,
            frame.store,
        );
        let sent = (frame.pong != 0).then(|| state.pong(frame.pong)).flatten();
        wake(state);
        if is_late {
            // Nobody takes the reply in, and the leader tells no session of its own changes.
            shared.forget_all();
        }
        for (caller, outcome) in completions {
            // A caller that has gone away doesn't mind.
            let _: Result<(), _> = caller.send(outcome);
        }
        shared.meet(demands);
        if let Some(sent) = sent {
            shared.renew_lease(sent, frame.defer_ms);
        }
        if gone {
            return Err(Stop::Gone("the server ended it".to_owned()));
        }
        shared.region().cluster.learn_peers(&frame.peers);
        if let Some(leader) = frame.moved {
            shared.region().cluster.learn_leader(Some(leader));
            return Err(Stop::Broken("the leader changed".to_owned()));
        }
        Ok(())
    }
}
