//! The task that reads a session's stream and keeps it attached, and what it shares with the handles.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::Epoch;
use heliofs_proto::v1;
use heliofs_proto::v1::request::Body;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::holder::HolderNotice;
use super::lease::Lease;
use super::opens::Ticket;
use super::outgoing::Outgoing;
use super::rest::{self, Rest};
use super::state::{AnswerReceiver, Demands, State, Wish};
use super::{Event, Recalled, SessionOptions};
use crate::backoff;
use crate::cluster::{Answer, Cluster, REFUSED_KEY, root_cause};
use crate::dial::race;
use crate::elections::maybe_deposed;
use crate::error::{AttachError, ClientError, ClusterError};
use crate::regions::{Region, RegionSet, Reign, Standing, successor};
use crate::wire::Received;

/// How often a session with several regions looks whether another one writes the volume: while nothing is wrong, and while it
/// waits for a leader.
const LOOK_PAUSE: Duration = Duration::from_secs(10);
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// What the session's owner was last told about the lease.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tenure {
    Held,
    /// It was given up, and pongs do not renew it.
    Resting,
    /// The rest is over, and the next pong brings it back.
    Waking,
    Lost,
}

/// What handles and tasks share.
pub(super) struct Shared {
    pub(super) regions: RegionSet,
    /// Which of them the session is at, and how that stood to the volume when it came.
    pub(super) home: Mutex<(usize, Standing)>,
    pub(super) options: SessionOptions,
    pub(super) state: Mutex<State>,
    pub(super) lease: Lease,
    /// Like `lease`, but capped by the lease on the volume's fence marker.
    pub(super) deferral: Lease,
    /// Rises with every [`super::Watcher::forget_all`].
    pub(super) generation: AtomicU64,
    pub(super) invalidated_seq: AtomicU64,
    pub(super) confirmations: super::confirmations::Confirmations,
    pub(super) events: Mutex<Option<mpsc::UnboundedSender<Event>>>,
    pub(super) rest: Rest,
    /// Its lock guards the order of forgetting and renewing.
    tenure: Mutex<Tenure>,
    /// The clock found the leader silent.
    pub(super) leader_silent: Notify,
    /// The owner asks for a new stream.
    pub(super) reconnect: Notify,
    /// A stream was accepted, and the state has its welcome.
    pub(super) welcomed: Notify,
    /// No new stream is opened while this is set.
    pub(super) suspended: watch::Sender<bool>,
    /// The driver has ended.
    pub(super) ended: CancellationToken,
    next_line: AtomicU64,
}

impl Shared {
    pub(super) fn new(
        regions: RegionSet,
        home: (usize, Standing),
        options: SessionOptions,
    ) -> Arc<Self> {
        let now = BootInstant::now();
        let mut state = State::new(now);
        state.proxies.clone_from(&options.proxies);
        Arc::new(Self {
            regions,
            home: Mutex::new(home),
            options,
            state: Mutex::new(state),
            lease: Lease::new(now),
            deferral: Lease::new(now),
            generation: AtomicU64::new(0),
            invalidated_seq: AtomicU64::new(0),
            confirmations: Default::default(),
            events: Mutex::new(None),
            rest: Rest::new(now),
            tenure: Mutex::new(Tenure::Lost),
            leader_silent: Notify::new(),
            reconnect: Notify::new(),
            welcomed: Notify::new(),
            suspended: watch::Sender::new(false),
            ended: CancellationToken::new(),
            next_line: AtomicU64::new(1),
        })
    }

    /// Leaves out so many numbers of hellos, and returns the first of them.
    pub(super) fn skip_attempts(&self, count: u64) -> u64 {
        self.next_line.fetch_add(count, Ordering::Relaxed)
    }

    /// Where the session is.
    pub(super) fn region(&self) -> Arc<Region> {
        self.regions.get(self.home.lock().0)
    }

    /// For a new session that finds itself at a mirror: whether its cluster may have stepped down
    /// after it was chosen, while another one is known.
    async fn may_have_missed_handover(&self) -> bool {
        if self.regions.has_several() {
            return self.home.lock().1.reign.writes;
        }
        self.regions.discover(false).await;
        self.regions.has_several()
    }

    /// Waits until the volume is written elsewhere, looking every `pause`.
    async fn successor(&self, pause: Duration) -> (usize, Standing) {
        let at = self.home.lock().0;
        let wrote = self.reign().writes;
        // If the only cluster has stepped down, the response to a hello says so. Frequent polls
        // would only burden a new leader while all clients resume.
        let discovery_pause = if self.regions.has_several() {
            pause
        } else {
            LOOK_PAUSE
        };
        // Side by side: a dead cluster must not delay the move to one that is already known.
        tokio::select! {
            biased;
            later = successor(&self.regions, at, || self.reign(), pause) => later,
            never = self.regions.keep_discovering(wrote, discovery_pause) => match never {},
        }
    }

    /// How the volume stands at best, as far as known: its latest epoch, and whether it was written where the session is.
    pub(super) fn reign(&self) -> Reign {
        Reign {
            epoch: self.epoch(),
            writes: !self.state.lock().welcome.mirror,
        }
    }

    /// The latest epoch that is known of, even if the session did not get there.
    pub(super) fn epoch(&self) -> Epoch {
        let known = self.home.lock().1.reign.epoch;
        known.max(self.state.lock().seen.epoch)
    }

    /// Goes where the volume is written now; the next stream is attached there.
    ///
    /// Errors: what the session was told is not a part of the history there, so that it can't go on.
    fn go_to(&self, (index, standing): (usize, Standing)) -> Result<(), Stop> {
        let seen = self.state.lock().seen;
        let (region, epoch) = (self.regions.get(index), standing.reign.epoch);
        let peers = region.cluster.peers().join(",");
        if !standing.has(seen) {
            // The next session must not begin in an earlier one.
            self.home.lock().1.reign.epoch = epoch;
            return Err(Stop::Gone(format!(
                "the volume is written at {peers} in epoch {epoch}, which has lost position \
                 {seen} that this client saw"
            )));
        }
        tracing::warn!(peers, %epoch, "session: the volume has a new source region");
        *self.home.lock() = (index, standing);
        Ok(())
    }

    /// Says where the data is, before anything is asked there.
    async fn arrive(&self, welcome: &v1::Welcome) -> Result<(), String> {
        let Some(arrival) = self.options.arrival.clone() else {
            return Ok(());
        };
        let welcome = welcome.clone();
        let arrived = tokio::task::spawn_blocking(move || arrival.arrived(&welcome)).await;
        arrived.unwrap_or_else(|error| Err(error.to_string()))
    }

    /// Queues a request; its answer comes through the receiver.
    pub(super) fn submit(&self, body: Body) -> Result<(u64, AnswerReceiver), ClientError> {
        let (caller, answer) = oneshot::channel();
        let mut state = self.state.lock();
        let id = state.submit(body, Some(caller), Instant::now())?;
        wake(state);
        Ok((id, answer))
    }

    /// As [`Self::submit`] for a read.
    pub(super) fn submit_read(&self, read: (Body, Wish)) -> Result<AnswerReceiver, ClientError> {
        let (caller, answer) = oneshot::channel();
        let mut state = self.state.lock();
        state.submit_read(read, caller, Instant::now())?;
        wake(state);
        Ok(answer)
    }

    /// Counts an open, and queues what its caller needs.
    pub(super) fn submit_open(
        &self,
        open: (v1::Open, Wish),
    ) -> Result<(Ticket, AnswerReceiver), ClientError> {
        let (caller, answer) = oneshot::channel();
        let mut state = self.state.lock();
        let ticket = state.submit_open(open, caller, Instant::now())?;
        wake(state);
        Ok((ticket, answer))
    }

    /// Queues a create whose file counts as open from its reply on.
    pub(super) fn submit_create_open(
        &self,
        command: v1::Command,
    ) -> Result<AnswerReceiver, ClientError> {
        let (caller, answer) = oneshot::channel();
        let mut state = self.state.lock();
        state.submit_create_open(command, caller, Instant::now())?;
        wake(state);
        Ok(answer)
    }

    pub(super) fn release(&self, ino: u64) {
        let mut state = self.state.lock();
        state.release(ino, Instant::now());
        wake(state);
    }

    pub(super) fn return_lease(&self, recall: Recalled) {
        let mut state = self.state.lock();
        state.return_lease(recall);
        wake(state);
    }

    pub(super) fn recall(&self, recall: Recalled) {
        let mut state = self.state.lock();
        let recalls = state.recalled(recall);
        wake(state);
        self.tell_recalls(recalls);
    }

    pub(super) fn report_unflushed(&self, report: v1::Unflushed) {
        let mut state = self.state.lock();
        if let Err(error) = state.submit(Body::Unflushed(report), None, Instant::now()) {
            tracing::debug!(%error, "a queried delegation has ended with its session");
        }
        wake(state);
    }

    fn notify(&self, notice: HolderNotice) -> bool {
        let watcher = self.options.watcher.as_ref();
        watcher.is_some_and(|watcher| watcher.notified(notice))
    }

    fn tell_recalls(&self, recalls: Vec<Recalled>) {
        for recall in recalls {
            match &self.options.watcher {
                Some(watcher) => watcher.recalled(recall),
                None => self.return_lease(recall),
            }
        }
    }

    /// Passes what the leader asks for on to the watcher.
    pub(super) fn meet(&self, demands: Demands) {
        self.tell_recalls(demands.recalls);
        for recall in demands.withheld_recalls {
            self.recall(recall);
        }
        if demands.is_revoked {
            self.notify(HolderNotice::Revoked);
        }
        for query in demands.queries {
            if !self.notify(HolderNotice::AttrQuery(query)) {
                self.recall(query.into());
            }
        }
        if let Some(call) = demands.store {
            let watcher = self.options.watcher.as_ref();
            if !watcher.is_some_and(|watcher| watcher.store_all(call)) {
                self.stored(v1::Stored {
                    call,
                    ..v1::Stored::default()
                });
            }
        }
    }

    pub(super) fn return_directory(&self, ino: u64) {
        let mut state = self.state.lock();
        state.return_hold(ino);
        wake(state);
    }

    /// Lost with the stream: the next one asks again.
    pub(super) fn stored(&self, answer: v1::Stored) {
        let mut state = self.state.lock();
        if let Some(call) = state.answers_call(answer.call) {
            let answer = Body::Stored(v1::Stored { call, ..answer });
            // Fails only when the session is over, and with it whatever was held back.
            let _: Result<_, _> = state.submit(answer, None, Instant::now());
            wake(state);
        }
    }

    pub(super) fn submit_batch(&self, command: v1::Command) -> Result<AnswerReceiver, ClientError> {
        let (sender, receiver) = oneshot::channel();
        let mut state = self.state.lock();
        state.submit_batch(command, sender, Instant::now())?;
        wake(state);
        Ok(receiver)
    }

    pub(super) fn submit_lock(&self, lock: v1::Lock) -> Result<(u64, AnswerReceiver), ClientError> {
        self.submit(Body::Lock(lock))
    }

    pub(super) fn give_up_lock(&self, id: u64) {
        let mut state = self.state.lock();
        state.give_up_lock(id);
        wake(state);
    }

    pub(super) fn may_hold_locks(&self, ino: u64, owner: u64, flock: bool) -> bool {
        self.state.lock().may_hold_locks(ino, owner, flock)
    }

    /// The answer, or that the session ended without one.
    pub(super) async fn wait(&self, answer: AnswerReceiver) -> Result<v1::Response, ClientError> {
        match answer.await {
            Ok(outcome) => outcome,
            Err(_) => Err(ClientError::SessionGone(
                "its tasks have stopped".to_owned(),
            )),
        }
    }

    /// Queues the farewell. Without a stream there is nobody to tell, and the session is simply over.
    pub(super) fn begin_detach(&self) {
        let mut state = self.state.lock();
        if state.leave() {
            wake(state);
        } else {
            drop(state);
            self.end("detached");
        }
    }

    /// The session is over: everyone who waits is told, caches forget, the lease ends.
    pub(super) fn end(&self, reason: &str) {
        let Some(completions) = self.state.lock().end(reason) else {
            return;
        };
        // So that the clock doesn't report it as lost on top.
        *self.tenure.lock() = Tenure::Lost;
        self.lease.revoke();
        self.rest.contact.revoke();
        self.forget_all();
        for (caller, outcome) in completions {
            // A caller that has gone away doesn't mind.
            let _: Result<(), _> = caller.send(outcome);
        }
        self.emit(Event::Gone(reason.to_owned()));
        self.ended.cancel();
    }

    /// The cluster does not take the token: until it does, operations fail soon, and whatever they were to store stays here.
    fn refuse(&self, why: &str) {
        let before = self.state.lock().refused.replace(why.to_owned());
        if before.as_deref() != Some(why) {
            tracing::error!(
                why,
                "the cluster rejects this session: operations fail with EACCES, and unflushed \
                 data is kept, until the token file contains a valid token"
            );
        }
    }

    fn broke(&self, trouble: String) {
        let mut state = self.state.lock();
        state.trouble = trouble;
        state.broke();
    }

    pub(super) fn emit(&self, event: Event) {
        if let Some(events) = self.events.lock().as_ref() {
            // The receiver may have been dropped by an owner that no longer cares.
            let _: Result<(), _> = events.send(event);
        }
    }

    /// Moves the generation first: see [`super::Session::cacheable`].
    fn forget_all(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        if let Some(watcher) = &self.options.watcher {
            watcher.forget_all();
        }
    }

    /// Notices that the lease has run out since its last pong; the watcher hears of it before any renewal.
    pub(super) fn check_lease(&self, now: BootInstant) {
        let mut tenure = self.tenure.lock();
        match *tenure {
            Tenure::Held if !self.lease.valid_at(now) => self.distrust_caches(),
            Tenure::Resting | Tenure::Waking if !self.rest.contact.valid_at(now) => {}
            _ => return,
        }
        *tenure = Tenure::Lost;
        self.emit(Event::LeaseLost);
    }

    fn distrust_caches(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
        if let Some(watcher) = &self.options.watcher {
            watcher.lease_lost();
        }
    }

    /// Gives up the lease of an idle session, if it has one.
    pub(super) fn begin_rest(&self, now: BootInstant) {
        let welcome = self.state.lock().welcome.clone();
        let mut tenure = self.tenure.lock();
        if *tenure == Tenure::Held {
            *tenure = Tenure::Resting;
            self.keep_contact(now, &welcome);
            self.lease.revoke();
            self.distrust_caches();
        }
    }

    /// Ends a rest if the lease `is_needed`. Returns whether the session still rests.
    pub(super) fn rests_unless(&self, is_needed: bool) -> bool {
        let mut tenure = self.tenure.lock();
        if *tenure == Tenure::Resting && is_needed {
            *tenure = Tenure::Waking;
        }
        *tenure == Tenure::Resting
    }

    /// The next ping has as long for its pong as one that renews a lease.
    fn keep_contact(&self, sent: BootInstant, welcome: &v1::Welcome) {
        let lease = Duration::from_millis(welcome.lease_ms);
        self.rest
            .contact
            .extend(sent, rest::ping_every(welcome) + lease);
    }

    /// A pong arrived.
    fn renew_lease(&self, sent: BootInstant, defer_ms: Option<u64>) {
        let now = BootInstant::now();
        self.check_lease(now);
        let welcome = self.state.lock().welcome.clone();
        let mut tenure = self.tenure.lock();
        if *tenure == Tenure::Resting {
            return self.keep_contact(sent, &welcome);
        }
        let length = Duration::from_millis(welcome.lease_ms);
        let cap = defer_ms.map_or(length, Duration::from_millis);
        self.deferral.extend(sent, length.min(cap));
        self.lease.extend(sent, length);
        if *tenure != Tenure::Held && self.lease.valid_at(now) {
            self.rest.contact.revoke();
            if std::mem::replace(&mut *tenure, Tenure::Held) == Tenure::Lost {
                self.emit(Event::LeaseRegained);
            }
        }
    }

    fn invalidate(&self, invalidation: v1::Invalidation) {
        if invalidation.confirm != 0 {
            return self.confirm(&invalidation);
        }
        let mut state = self.state.lock();
        if invalidation.recalls_read_lease {
            state.read_lease_recalled(invalidation.ino, Instant::now());
            return wake(state);
        }
        // Even if nothing has changed, the leader will not report the next change of an open file.
        state.read_leases.forget(invalidation.ino);
        drop(state);
        let seq = invalidation.position.map_or(0, |position| position.seq);
        // Before the watcher hears of it: see `Session::cacheable`.
        self.invalidated_seq.fetch_max(seq, Ordering::AcqRel);
        match &self.options.watcher {
            Some(watcher) => watcher.invalidated(&invalidation),
            None => self.emit(Event::Invalidate(invalidation)),
        }
    }
}

/// Releases the mutex, then wakes the sender if it sleeps and has something to send.
pub(super) fn wake(mut state: parking_lot::MutexGuard<'_, State>) {
    let sleeper = state.sleeper();
    drop(state);
    if let Some(sleeper) = sleeper {
        sleeper.wake();
    }
}

/// An accepted stream.
struct Attached {
    peer: String,
    line: u64,
    /// Starts the outgoing half. Dropping it unused closes the stream.
    accept: Option<oneshot::Sender<()>>,
    hello_opens: Vec<u64>,
    welcome: v1::Welcome,
    frames: Received,
}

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
            // Before anybody hears a hello of ours: the next leader takes it for our word that no cache is in use.
            // The lease cannot return before `resume` has emptied the caches.
            self.shared.lease.revoke();
            self.shared.rest.contact.revoke();
            self.shared.check_lease(BootInstant::now());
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
                later = shared.successor(LOOK_AGAIN) => shared.go_to(later)?,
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
                    Err(stop) => stop,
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
                if let Err(stop) = shared.go_to(later) {
                    return stop;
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
        let demands = state.demanded(frame.recalls, frame.attr_queries, frame.store);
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

/// Opens the first stream of a session, in the region that was chosen.
async fn attach_first(shared: &Arc<Shared>) -> Result<Attached, AttachError> {
    let region = shared.region();
    let attempt = |peer| attach(shared.clone(), peer);
    let attached = race(&region.cluster, None, false, attempt, |_| {}).await;
    attached.map_err(|error| match error {
        ClusterError::NotFound(detail) => AttachError::NoVolume {
            volume: region.volume.clone(),
            detail,
        },
        error => AttachError::Cluster(error),
    })
}

/// One attempt at one peer: connects, says hello, and waits for the welcome.
async fn attach(shared: Arc<Shared>, peer: String) -> Result<Attached, Answer> {
    let cluster = shared.region().cluster.clone();
    if !shared.options.short_lived {
        cluster.wait_for_slow_nodes();
    }
    // A repeated hello would lose its place in a busy leader's queue, and could leave an unused
    // session behind. HTTP/2 pings end the attempt if the node is dead, but a wire has none.
    let mut timeout = cluster.options().attempt_timeout;
    if cluster.wire().is_none() {
        timeout = timeout.max(cluster.options().deadline);
    }
    match tokio::time::timeout(timeout, greet(shared, peer)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(Answer::Broken("it did not respond in time".to_owned())),
    }
}

async fn greet(shared: Arc<Shared>, peer: String) -> Result<Attached, Answer> {
    let region = shared.region();
    let connection = region.cluster.connect_session(&peer).await?;
    let line = shared.next_line.fetch_add(1, Ordering::Relaxed);
    let (hello, wrote) = {
        let state = shared.state.lock();
        let mut hello = state.hello(&shared.options, region.volume.clone(), line);
        hello.follows_promotion = shared.regions.may_move();
        (hello, !state.welcome.mirror)
    };
    let resumes = hello.session != 0;
    let hello_opens = hello.opens.clone();
    let (accept, accepted) = oneshot::channel();
    let outgoing = Outgoing::new(shared.clone(), line, accepted, hello);
    let refused = |status: Status| refusal(&shared, &region.cluster, (&peer, resumes), &status);
    let mut frames = connection(outgoing);
    let first = frames.try_next().await.map_err(refused)?;
    let first = first.ok_or_else(|| {
        Answer::Broken("it closed the stream before the handshake completed".to_owned())
    })?;
    if first.session_ended {
        let ended = "the session had ended when it was resumed".to_owned();
        return Err(Answer::Refused(ClusterError::NotFound(ended)));
    }
    if let Some(leader) = first.moved {
        let hint = Some(leader).filter(|leader| !leader.is_empty());
        return Err(Answer::Elsewhere(hint, "it is not the leader".to_owned()));
    }
    let Some(welcome) = first.welcome else {
        let detail =
            format!("{peer} did not complete the session handshake: is it a heliofs node?");
        return Err(Answer::Refused(ClusterError::Invalid(detail)));
    };
    if resumes && wrote && welcome.mirror && shared.regions.has_several() {
        // What waits for an answer gets it from the successor, or here again if the hand-over is undone. Here it would be refused
        // now, whether it took effect or not.
        return Err(Answer::Elsewhere(
            None,
            "the volume was handed over".to_owned(),
        ));
    }
    Ok(Attached {
        peer,
        line,
        accept: Some(accept),
        hello_opens,
        welcome,
        frames,
    })
}

/// What a refused attach means. A session that exists doesn't die of a refusal that may pass (a node with another token or
/// build in the middle of an upgrade): only of the leader's word that it, or its volume, is no more.
fn refusal(
    shared: &Shared,
    cluster: &Cluster,
    (peer, resumes): (&str, bool),
    status: &Status,
) -> Answer {
    match cluster.judge(peer, status) {
        Answer::Refused(error) if resumes => match status.code() {
            Code::NotFound | Code::Aborted => {
                Answer::Refused(ClusterError::NotFound(status.message().to_owned()))
            }
            _ if status.metadata().contains_key(REFUSED_KEY) => {
                shared.refuse(status.message());
                Answer::Elsewhere(None, error.to_string())
            }
            _ => {
                tracing::warn!(peer, %error, "session: a node rejected the attempt to resume; retrying");
                Answer::Elsewhere(None, error.to_string())
            }
        },
        answer => answer,
    }
}
