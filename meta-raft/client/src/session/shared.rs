//! What a session's handles and tasks share: its requests, its lease and its region.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::Epoch;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::v1;
use heliofs_proto::v1::request::Body;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::holder::HolderNotice;
use super::lease::Lease;
use super::opens::Ticket;
use super::rest::{self, Rest};
use super::state::{AnswerReceiver, Demands, State, Wish};
use super::{Event, Recalled, SessionOptions};
use crate::error::ClientError;
use crate::regions::{Region, RegionSet, Reign, Standing, successor};

/// How often a session looks whether another region writes the volume, while nothing is wrong.
pub(super) const LOOK_PAUSE: Duration = Duration::from_secs(10);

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
    /// The time in the leader's last frame, and when that arrived.
    pub(super) leader_time: Mutex<Option<(i64, BootInstant)>>,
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
    /// When the last announced rest ended. The pongs of earlier pings renew nothing.
    rested_until: Mutex<Option<BootInstant>>,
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
            leader_time: Mutex::default(),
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
            rested_until: Mutex::default(),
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

    /// Notes that the stream is broken, and gives up the lease. A leader takes the next hello as the
    /// promise that no cache is in use.
    pub(super) fn broke(&self, trouble: String) {
        let mut state = self.state.lock();
        state.trouble = trouble;
        state.broke();
        drop(state);
        // The lease cannot return before the driver has emptied the caches.
        self.lease.revoke();
        self.rest.contact.revoke();
        self.check_lease(BootInstant::now());
    }

    /// Where the session is.
    pub(super) fn region(&self) -> Arc<Region> {
        self.regions.get(self.home.lock().0)
    }

    /// For a new session that finds itself at a mirror: whether its cluster may have stepped down
    /// after it was chosen, while another one is known.
    pub(super) async fn may_have_missed_handover(&self) -> bool {
        if self.regions.has_several() {
            return self.home.lock().1.reign.writes;
        }
        self.regions.discover(false).await;
        self.regions.has_several()
    }

    /// Waits until the volume is written elsewhere, looking every `pause`.
    pub(super) async fn successor(&self, pause: Duration) -> (usize, Standing) {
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
    pub(super) fn go_to(&self, (index, standing): (usize, Standing)) -> Result<(), String> {
        let seen = self.state.lock().seen;
        let (region, epoch) = (self.regions.get(index), standing.reign.epoch);
        let peers = region.cluster.peers().join(",");
        if !standing.has(seen) {
            // The next session must not begin in an earlier one.
            self.home.lock().1.reign.epoch = epoch;
            return Err(format!(
                "the volume is written at {peers} in epoch {epoch}, which has lost position \
                 {seen} that this client saw"
            ));
        }
        tracing::warn!(peers, %epoch, "session: the volume has a new source region");
        *self.home.lock() = (index, standing);
        Ok(())
    }

    /// Says where the data is, before anything is asked there.
    pub(super) async fn arrive(&self, welcome: &v1::Welcome) -> Result<(), String> {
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
        self.keep_leases(&mut state, id);
        wake(state);
        Ok((id, answer))
    }

    pub(super) fn keep_leases(&self, state: &mut State, id: u64) {
        if (self.options.watcher.as_ref()).is_some_and(|it| it.leases_names()) {
            state.keep_leases(id);
        }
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
        let id = state.submit_create_open(command, caller, Instant::now())?;
        self.keep_leases(&mut state, id);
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

    pub(super) fn notify(&self, notice: HolderNotice) -> bool {
        let watcher = self.options.watcher.as_ref();
        watcher.is_some_and(|watcher| watcher.notified(notice))
    }

    pub(super) fn tell_recalls(&self, recalls: Vec<Recalled>) {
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
        for request in demands.flushes {
            // Only a client that has stopped does not take it, and its session is about to end.
            self.notify(HolderNotice::Flush(request));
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
    pub(super) fn refuse(&self, why: &str) {
        let before = self.state.lock().refused.replace(why.to_owned());
        if before.as_deref() != Some(why) {
            tracing::error!(
                why,
                "the cluster rejects this session: operations fail with EACCES, and unflushed \
                 data is kept, until the token file contains a valid token"
            );
        }
    }

    pub(super) fn emit(&self, event: Event) {
        if let Some(events) = self.events.lock().as_ref() {
            // The receiver may have been dropped by an owner that no longer cares.
            let _: Result<(), _> = events.send(event);
        }
    }

    /// Moves the generation first: see [`super::Session::cacheable`].
    pub(super) fn forget_all(&self) {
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
        self.end_announcement();
        *tenure = Tenure::Lost;
        self.emit(Event::LeaseLost);
    }

    /// Comes before the tenure leaves `Resting`. A frame takes its time before it reads the flag, so
    /// no ping after the time that is noted here travels with the flag, or in front of it.
    fn end_announcement(&self) {
        if self.rest.is_announced.swap(false, Ordering::SeqCst) {
            *self.rested_until.lock() = Some(BootInstant::now());
        }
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
            let is_unused = self.lease.is_unused(KERNEL_SLACK, now);
            self.rest.is_announced.store(is_unused, Ordering::SeqCst);
        }
    }

    /// Ends a rest if the lease `is_needed`. Returns whether the session still rests.
    pub(super) fn rests_unless(&self, is_needed: bool) -> bool {
        let mut tenure = self.tenure.lock();
        if *tenure == Tenure::Resting && is_needed {
            self.end_announcement();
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
    pub(super) fn renew_lease(&self, sent: BootInstant, defer_ms: Option<u64>) {
        let now = BootInstant::now();
        self.check_lease(now);
        let welcome = self.state.lock().welcome.clone();
        let mut tenure = self.tenure.lock();
        if *tenure == Tenure::Resting || Some(sent) <= *self.rested_until.lock() {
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

    pub(super) fn invalidate(&self, invalidation: v1::Invalidation) {
        if invalidation.confirm != 0 || invalidation.recalls_read_lease {
            self.note_awaited();
        }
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
