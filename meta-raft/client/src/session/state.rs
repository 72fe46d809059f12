//! What a session knows at one moment: unanswered requests, the queue, opens, locks. Everything here runs under one mutex,
//! does no I/O, and is handed the time.
//!
//! - this file: requests are queued, streams begin and end; `frames`: what is sent; `answers`: what comes back

mod answers;
mod demands;
mod frames;
mod leases;
mod saving;
mod unlocks;
mod withdrawals;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use heliofs_proto::ids::{MountId, Position};
use heliofs_proto::limits::{IN_FLIGHT_MAX, WIRE_VERSION};
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;
use tokio::sync::{oneshot, watch};

pub(super) use self::demands::Demands;
use super::allowance::Allowance;
use super::holds::{COVERED, Hold, Holds};
use super::locks::HeldLocks;
use super::opens::{Need, Opens, Ticket};
use super::pulse::Pulse;
use super::read_leases::ReadLeases;
use super::window::Window;
use super::{CommandRecorder, Recalled, Recorder, SessionOptions};
use crate::error::ClientError;

/// What a waiting caller gets.
pub(super) type Outcome = Result<v1::Response, ClientError>;

/// The caller's end.
pub(super) type AnswerReceiver = oneshot::Receiver<Outcome>;

/// A caller and what to tell it, once the mutex is released.
pub(super) type Completion = (oneshot::Sender<Outcome>, Outcome);

/// Where the session stands with the server.
#[derive(Debug, PartialEq, Eq)]
enum Phase {
    /// No stream; requests wait.
    Broken,
    /// Requests travel on the line of this number.
    Attached(u64),
    /// As `Attached`, with a farewell behind what is queued.
    Leaving(u64),
    /// Over, and why.
    Gone(String),
}

/// What a request asks for besides its answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Wish {
    Nothing,
    ReadLease,
    /// A read lease, unless the leader would have to recall a write delegation.
    SpeculativeLease,
    /// A writer's report of its file, instead of its flush.
    Report,
    /// The delegation of a file that is open already.
    Delegation,
}

/// For how long a mutation is wanted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reliance {
    Lasting,
    /// Only while its program waits.
    WhileAwaited,
    /// Its program has stopped waiting.
    Withdrawn,
}

/// An unanswered request.
struct Pending {
    body: Body,
    /// A mutation gets a new id whenever it is asked again.
    first_id: u64,
    wish: Wish,
    /// `None`: nobody waits (any more), but the answer matters.
    caller: Option<oneshot::Sender<Outcome>>,
    /// Gets a mutation's outcome once `caller` has timed out. Dropping it unused says that the
    /// mutation has had no effect.
    overdue: Option<watch::Sender<Option<Outcome>>>,
    recorder: Option<Arc<dyn CommandRecorder>>,
    submitted: Instant,
    /// Blocking locks wait without bound.
    bounded: bool,
    /// A lock whose caller gave up, or a mutation that was sent and whose caller did.
    given_up: bool,
    reliance: Reliance,
    /// A mutation that is to be sent when so many reads are answered: they wait for what others hold of the inodes that it names.
    waits_for: usize,
    /// Such a read, and the mutation that waits for it.
    wakes: Option<u64>,
    /// A lock that brings the leader to what is held here. Its answer changes nothing; when its stream breaks, the next hello makes up for it.
    restores: bool,
    /// A create whose file the caller goes on to use.
    keeps_open: bool,
    /// It was last sent in `ClientFrame.keeps_removed`.
    keeps_removed: bool,
    /// A mutation that was rejected for lack of space, and has been sent again.
    has_lacked_space: bool,
    /// The id under which the leader has last postponed this mutation.
    repeats: Option<u64>,
    /// Recalls that have overtaken its answer: what that grants may be returned already.
    recalls: Vec<Recalled>,
}

impl Pending {
    /// The sequence of a mutation that was sent at least once.
    fn sequence(&self) -> Option<u64> {
        match &self.body {
            Body::Command(command) if command.sequence != 0 => Some(command.sequence),
            _ => None,
        }
    }

    /// Whether its answer may grant a hold.
    fn may_be_granted(&self) -> bool {
        match &self.body {
            Body::Command(command) => matches!(command.op, Some(Op::Create(_) | Op::Batch(_))),
            Body::Open(open) => open.write,
            Body::ReadDir(ask) => ask.hold || ask.time_slice,
            _ => false,
        }
    }

    /// Whether the answer changes what this session knows, so that it must be had even when nobody waits.
    fn matters_to_session(&self) -> bool {
        matches!(
            self.body,
            Body::Command(_) | Body::Lock(_) | Body::ReleaseLocks(_)
        )
    }
}

/// Something to send, in order.
enum Out {
    Request(u64),
    /// An inode, and the registration's number.
    Release(u64, u64),
    EndWriting(u64),
    ReturnLease(Recalled),
    ReturnReadLease(u64),
    Cancel(u64),
}

impl Out {
    /// The records keep a hold until they hear of its end.
    fn outlives_stream(&self) -> bool {
        matches!(self, Self::ReturnLease(returned) if !returned.is_of_all())
    }
}

/// See the module.
pub(super) struct State {
    pub(super) welcome: Arc<v1::Welcome>,
    pub(super) mount: MountId,
    /// See `Hello.nonce`.
    nonce: u64,
    /// The latest position that was told.
    pub(super) seen: Position,
    /// See `Welcome.began`.
    began: Position,
    phase: Phase,
    next_id: u64,
    pending: HashMap<u64, Pending>,
    outbox: VecDeque<Out>,
    /// Mutations that wait for room in the window, in order.
    stalled: VecDeque<u64>,
    /// Requests that wait for the answer to one that was given up. Locks of the same owner: if that is granted, it is taken back first.
    /// Changes of the same file's content: it must not come after them.
    parked: Vec<u64>,
    window: Window,
    pub(super) opens: Opens,
    pub(super) holds: Holds,
    pub(super) allowance: Allowance,
    pub(super) read_leases: ReadLeases,
    /// See `Watcher::accepts_unflushed`.
    pub(super) accepts_unflushed: bool,
    /// See `Session::set_reopening`.
    pub(super) is_reopening: bool,
    /// Another process may take the session back, so nothing but pings is sent.
    pub(super) is_provisional: bool,
    /// What the leader has asked for on this stream, while a crash is being recovered from.
    pub(super) withheld: Option<Vec<Demands>>,
    /// See `Session::fence_predecessor`.
    pub(super) record_sequence: Option<Box<dyn Fn(u64) + Send>>,
    recorder: Option<Box<dyn Recorder>>,
    locks: HeldLocks,
    /// See [`State::asked_to_store`]; of the stream of now.
    calls: HashMap<u64, u64>,
    /// The `Welcome.passed_over` for which `Session::declare_delegated` holds.
    declared_at: Option<u64>,
    pulse: Pulse,
    /// See `SessionOptions::proxies`.
    pub(super) proxies: Option<watch::Receiver<v1::ProxyUse>>,
    /// See `Session::report_activity`.
    pub(super) activity: Option<v1::ClientActivity>,
    /// Of the task that sends, while it has nothing to do.
    waker: Option<Waker>,
    /// That task wakes by itself soon, so a release can wait for it or for the next request.
    pub(super) is_lingering: bool,
    /// The last failure to reach a leader, for messages.
    pub(super) trouble: String,
    /// Why the cluster does not take the session's token, while it does not.
    pub(super) refused: Option<String>,
}

impl State {
    pub(super) fn new(now: BootInstant) -> Self {
        // A fork copies the thread's generator, so two children would draw the same IDs from it.
        let random = || rand::RngExt::random(&mut rand::rand_core::UnwrapErr(rand::rngs::SysRng));
        Self {
            welcome: Arc::default(),
            mount: MountId(random()),
            nonce: random(),
            seen: Position::START,
            began: Position::START,
            phase: Phase::Broken,
            next_id: 1,
            calls: HashMap::new(),
            declared_at: None,
            pending: HashMap::new(),
            outbox: VecDeque::new(),
            stalled: VecDeque::new(),
            parked: Vec::new(),
            window: Window::new(IN_FLIGHT_MAX),
            opens: Opens::default(),
            holds: Holds::default(),
            allowance: Allowance::new(),
            read_leases: ReadLeases::default(),
            accepts_unflushed: false,
            is_reopening: false,
            is_provisional: false,
            withheld: None,
            record_sequence: None,
            recorder: None,
            locks: HeldLocks::default(),
            pulse: Pulse::new(now),
            proxies: None,
            activity: None,
            waker: None,
            is_lingering: false,
            trouble: "the leader does not respond".to_owned(),
            refused: None,
        }
    }

    /// Why the session is over, when it is.
    pub(super) fn gone(&self) -> Option<&str> {
        match &self.phase {
            Phase::Gone(reason) => Some(reason),
            _ => None,
        }
    }

    fn push(&mut self, out: Out) {
        // Without a stream little is queued: attaching queues what is unanswered, and the hello says what is open.
        if matches!(self.phase, Phase::Attached(_))
            || self.phase == Phase::Broken && out.outlives_stream()
        {
            self.outbox.push_back(out);
        }
    }

    /// Queues a request.
    pub(super) fn submit(
        &mut self,
        body: Body,
        caller: Option<oneshot::Sender<Outcome>>,
        now: Instant,
    ) -> Result<u64, ClientError> {
        match &self.phase {
            Phase::Gone(reason) => return Err(ClientError::SessionGone(reason.clone())),
            Phase::Leaving(_) => return Err(ClientError::SessionGone("detached".to_owned())),
            Phase::Broken | Phase::Attached(_) => {}
        }
        let id = self.next_id;
        self.next_id += 1;
        let bounded = caller.is_some() && !matches!(&body, Body::Lock(lock) if lock.wait);
        let pending = Pending {
            body,
            first_id: id,
            wish: Wish::Nothing,
            caller,
            overdue: None,
            recorder: None,
            submitted: now,
            bounded,
            given_up: false,
            reliance: Reliance::Lasting,
            waits_for: 0,
            wakes: None,
            restores: false,
            keeps_open: false,
            keeps_removed: false,
            has_lacked_space: false,
            repeats: None,
            recalls: Vec::new(),
        };
        let is_parked = self.is_behind_given_up(&pending.body);
        let owner = lock_owner(&pending.body);
        self.pending.insert(id, pending);
        if let Some(owner) = owner {
            self.record_locks(&owner);
        }
        match is_parked {
            true => self.parked.push(id),
            false => self.push(Out::Request(id)),
        }
        Ok(id)
    }

    /// Subscribes to the outcome that a mutation has after its deadline.
    pub(super) fn track(&mut self, id: u64) -> watch::Receiver<Option<Outcome>> {
        let (overdue, outcome) = watch::channel(None);
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.overdue = Some(overdue);
        }
        outcome
    }

    /// Whether a request must wait for one that was given up and may take effect all the same.
    fn is_behind_given_up(&self, body: &Body) -> bool {
        let in_the_way = |earlier: &Body| match (earlier, body) {
            (Body::Lock(earlier), Body::Lock(lock)) => same_owner(lock, earlier),
            (Body::Command(earlier), Body::Command(command)) => {
                let changed = changed_files(earlier);
                let mut files = changed_files(command).into_iter();
                files.any(|ino| changed.contains(&ino))
            }
            _ => false,
        };
        let may_wait = match body {
            Body::Lock(lock) => lock.kind() != v1::LockKind::Unlock,
            // What was sent keeps its place.
            Body::Command(command) => command.sequence == 0,
            _ => false,
        };
        let mut pending = self.pending.values();
        may_wait && pending.any(|pending| pending.given_up && in_the_way(&pending.body))
    }

    /// Sends what nothing is in the way of any more.
    fn unpark(&mut self) {
        for id in std::mem::take(&mut self.parked) {
            let Some(pending) = self.pending.get(&id) else {
                continue;
            };
            match self.is_behind_given_up(&pending.body) {
                true => self.parked.push(id),
                false => self.push(Out::Request(id)),
            }
        }
    }

    /// As [`State::submit`] for a create: its file counts as open from its reply on.
    pub(super) fn submit_create_open(
        &mut self,
        command: v1::Command,
        caller: oneshot::Sender<Outcome>,
        now: Instant,
    ) -> Result<u64, ClientError> {
        let id = self.submit(Body::Command(command), Some(caller), now)?;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.keeps_open = true;
        }
        Ok(id)
    }

    /// As [`State::submit`] for a batch, whose outcome is waited for without bound.
    pub(super) fn submit_batch(
        &mut self,
        command: v1::Command,
        caller: oneshot::Sender<Outcome>,
        now: Instant,
    ) -> Result<(), ClientError> {
        let id = self.submit(Body::Command(command), Some(caller), now)?;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.bounded = false;
        }
        Ok(())
    }

    /// Counts an open and queues what its caller needs. [`State::release`] takes the count back, also after a failure.
    pub(super) fn submit_open(
        &mut self,
        (mut open, wish): (v1::Open, Wish),
        caller: oneshot::Sender<Outcome>,
        now: Instant,
    ) -> Result<Ticket, ClientError> {
        let (ino, extents_max) = (open.ino, open.extents_max);
        let ticket = match self.opens.add(ino) {
            // No other request is granted one.
            Ticket::Read if wish == Wish::Delegation => Ticket::Open,
            ticket => ticket,
        };
        if open.write && ticket != Ticket::Wait {
            self.opens.note_writer(ino);
        }
        open.may_write = self.opens.may_write(ino);
        match ticket {
            Ticket::Open => {
                open.was_open = self.opens.is_unreported(ino) || self.opens.is_inherited(ino);
                open.write |= self.holds.get(ino) == Some(Hold::COVERED);
                let id = self.submit_read((Body::Open(open), wish), caller, now)?;
                self.opens.opening(ino, id);
            }
            Ticket::Read => {
                let body = Body::GetExtents(v1::GetExtents {
                    ino,
                    offset: 0,
                    length: u64::MAX,
                    extents_max,
                    opens: extents_max > 0,
                    may_write: open.may_write,
                });
                self.submit_read((body, wish), caller, now)?;
            }
            Ticket::Wait => self.opens.wait(ino, caller),
        }
        Ok(ticket)
    }

    /// See `Session::continue_writing`.
    pub(super) fn continue_writing(&mut self, ino: u64, now: Instant) {
        if self.opens.note_writer(ino) {
            self.meet(Need::Register, ino, now);
        }
    }

    /// See `Session::end_writing`.
    pub(super) fn end_writing(&mut self, ino: u64) {
        if self.opens.end_writing(ino) {
            self.push(Out::EndWriting(ino));
        }
    }

    /// Takes one open back; the last one ends the server's registration.
    pub(super) fn release(&mut self, ino: u64, now: Instant) {
        let need = self.opens.release(ino);
        self.meet(need, ino, now);
    }

    /// The server wants holds back. Returns those that it gets through [`State::return_lease`].
    pub(super) fn recalled(&mut self, recall: Recalled) -> Vec<Recalled> {
        for pending in self.pending.values_mut().filter(|it| it.may_be_granted()) {
            pending.recalls.push(recall);
        }
        let recalled = self.holds.recall(recall);
        self.answer_calls();
        recalled
    }

    fn answer_calls(&mut self) {
        for call in self.holds.answered_calls() {
            self.push(Out::ReturnLease(call));
        }
    }

    /// The answer to `asked` grants a hold. It goes back at once if it is over, or of a file that is not open.
    fn granted(&mut self, asked: &Pending, ino: u64, grant: u64, is_directory: bool) {
        let hold = Hold {
            grant,
            is_directory,
            is_recalled: false,
        };
        let is_over = grant <= self.welcome.passed_over
            || asked.recalls.iter().any(|recall| recall.is_for(ino, hold));
        match !is_over && (is_directory || self.opens.has(ino)) {
            true => self.holds.grant(ino, hold),
            false => self.decline(ino, grant),
        }
    }

    /// Returns a grant that is of no use. If it has replaced a file's earlier grant in the records,
    /// it now protects the data written under that one, and goes back when it is recalled.
    fn decline(&mut self, ino: u64, grant: u64) {
        let protects_data = |hold: Hold| !hold.is_directory && hold.grant != COVERED;
        if !self.holds.get(ino).is_some_and(protects_data) {
            self.push(Out::ReturnLease(Recalled { ino, grant }));
        }
    }

    /// Returns the hold of an inode, wanted back or not. Nothing happens if there is none.
    pub(super) fn return_hold(&mut self, ino: u64) {
        if let Some(returned) = self.holds.end(ino, u64::MAX) {
            self.returned(returned);
        }
    }

    /// Answers a recall. The server repeats it if this is lost with the stream.
    pub(super) fn return_lease(&mut self, recall: Recalled) {
        // Unless the file was opened since.
        if self.holds.get(recall.ino) != Some(Hold::COVERED) {
            self.holds.end(recall.ino, recall.grant);
        }
        self.returned(recall);
    }

    fn returned(&mut self, hold: Recalled) {
        if hold.grant != COVERED {
            self.push(Out::ReturnLease(hold));
        }
        self.answer_calls();
    }

    fn meet(&mut self, need: Need, ino: u64, now: Instant) {
        match need {
            Need::Nothing => {}
            Need::Forget => self.return_hold(ino),
            Need::Release(number) => {
                self.return_hold(ino);
                self.push(Out::Release(ino, number));
            }
            Need::Register => {
                let body = Body::Open(v1::Open {
                    ino,
                    was_open: self.opens.is_unreported(ino),
                    may_write: self.opens.may_write(ino),
                    ..v1::Open::default()
                });
                // Fails only when the session is over, and the registration with it.
                if let Ok(id) = self.submit(body, None, now) {
                    self.opens.opening(ino, id);
                }
            }
        }
    }

    /// What is locked here whatever became of the requests without an answer: of an unlock others may have got the lock already.
    fn surely_locked(&self) -> HeldLocks {
        self.without_doubtful(self.locks.clone())
    }

    fn without_doubtful(&self, mut locks: HeldLocks) -> HeldLocks {
        let mut asked: Vec<_> = self.pending.iter().filter(|(_, it)| !it.restores).collect();
        asked.sort_unstable_by_key(|(id, _)| **id);
        for (_, Pending { body, given_up, .. }) in asked {
            match body {
                // Nobody asks for it any more, but for an unlock.
                Body::Lock(lock) if *given_up && lock.kind() != v1::LockKind::Unlock => {}
                Body::Lock(lock) => locks.asked(lock),
                Body::ReleaseLocks(of) => locks.released(of.ino, of.owner, of.flock),
                _ => {}
            }
        }
        locks
    }

    /// The inodes that somebody here has locked, or had when the session ended.
    pub(super) fn locked(&self) -> Vec<u64> {
        self.locks.inos()
    }

    pub(super) fn write_locks(&self) -> Vec<v1::Lock> {
        let locks = self.locks.held().into_iter().filter_map(|held| held.lock);
        let locks = locks.filter(|lock| lock.kind() == v1::LockKind::Write);
        locks.collect()
    }

    /// Whether an owner holds, or is asking for, locks on an inode.
    pub(super) fn may_hold_locks(&self, ino: u64, owner: u64, flock: bool) -> bool {
        let same = |lock: &v1::Lock| (lock.ino, lock.owner, lock.flock) == (ino, owner, flock);
        self.locks.any(ino, owner, flock)
            || self
                .pending
                .values()
                .any(|pending| matches!(&pending.body, Body::Lock(lock) if same(lock)))
    }

    /// The caller of a lock no longer waits.
    pub(super) fn give_up_lock(&mut self, id: u64) {
        let is_queued = |out: &Out| matches!(out, Out::Request(queued) if *queued == id);
        let is_unsent = self.parked.contains(&id) || self.outbox.iter().any(is_queued);
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        let Body::Lock(lock) = pending.body else {
            return;
        };
        if is_unsent && lock.kind() != v1::LockKind::Unlock {
            // It was never sent on this stream, and whoever begins one holds what it names.
            self.pending.remove(&id);
        } else {
            (pending.given_up, pending.caller) = (true, None);
            if lock.wait {
                self.push(Out::Cancel(id));
            }
        }
        self.lock_failed(&lock, Instant::now());
    }

    /// Nobody knows what the leader made of a lock that was given up: sees to it that both agree on what is left.
    fn lock_failed(&mut self, lock: &v1::Lock, now: Instant) {
        if let Some(unlock) = self.locks.after_failed(lock) {
            self.locks.granted(&unlock);
            self.restore_lock(unlock, now);
        }
        self.record_locks(lock);
    }

    fn restore_lock(&mut self, lock: v1::Lock, now: Instant) {
        // Fails only when the session is over, and its locks with it.
        let id = self.submit(Body::Lock(lock), None, now).ok();
        if let Some(pending) = id.and_then(|id| self.pending.get_mut(&id)) {
            pending.restores = true;
        }
    }

    /// Whether this is a mutation whose caller was told that its outcome is not known.
    pub(super) fn is_unknown(&self, id: u64) -> bool {
        let pending = self.pending.get(&id);
        pending.is_some_and(|it| it.given_up && it.sequence().is_some())
    }

    /// The leader asks for everything that is held back. Returns the number under which the watcher is asked.
    pub(super) fn asked_to_store(&mut self, call: u64) -> u64 {
        // Each leader counts for itself, and a watcher outlives its session.
        static ASKED: AtomicU64 = AtomicU64::new(1);
        let number = ASKED.fetch_add(1, Ordering::Relaxed);
        self.calls.insert(number, call);
        number
    }

    /// The leader's call for a number of [`State::asked_to_store`], which answers the earlier ones, too. `None`: it came on an
    /// earlier stream, and the next one asks again.
    pub(super) fn answers_call(&mut self, number: u64) -> Option<u64> {
        self.calls.retain(|later, _| *later >= number);
        self.calls.remove(&number)
    }

    /// What a new stream begins with, and the opens that it names. `volume`: its name at that cluster.
    pub(super) fn hello(
        &self,
        options: &SessionOptions,
        volume: String,
        attempt: u64,
    ) -> v1::Hello {
        let opens = self.opens.registered();
        let seen = self.seen.max(self.began);
        let written = opens.iter().filter(|ino| self.opens.may_write(**ino));
        v1::Hello {
            wire_version: WIRE_VERSION,
            volume,
            session: self.welcome.session,
            attempt,
            nonce: match self.welcome.session {
                0 => self.nonce,
                _ => 0,
            },
            host: options.host.clone(),
            mount_point: options.mount_point.clone(),
            build: options.build.clone(),
            pid: options.pid,
            read_only: options.read_only,
            complete: options.complete,
            flushes_files: options
                .watcher
                .as_ref()
                .is_some_and(|it| it.flushes_files()),
            written_files: written.copied().collect(),
            opens,
            locks: self.surely_locked().held(),
            volume_token: options.volume_token.clone(),

            short_lived: options.short_lived,
            holds_files: options.takes_leases,
            holds_directories: options.takes_directories,
            asks_again: true,
            stores_when_asked: true,
            confirms_names: options.watcher.is_some(),
            heeds_flags: true,
            reads_encrypted_inline: true,
            proxies: options.proxies.as_ref().map(|now| now.borrow().clone()),
            heeds_directory: true,
            directory: match self.welcome.session {
                0 => options.directory,
                _ => Some(self.welcome.directory),
            },
            proof: self.welcome.proof.clone(),
            seen: (seen.seq != 0).then(|| seen.into()),
            // What a leader of an earlier release would grant leases for is left out.
            ..Default::default()
        }
    }

    /// A stream was accepted: queues everything unanswered, mutations that were sent before first and in their order.
    /// `hello_opens`: what its hello said; what changed since is made up for. Returns the holds that were passed over.
    pub(super) fn attach(
        &mut self,
        line: u64,
        welcome: v1::Welcome,
        hello_opens: &[u64],
        now: BootInstant,
    ) -> Vec<Recalled> {
        self.allowance.attached(welcome.inline_limit);
        self.began = self.began.max(welcome.began.unwrap_or_default().into());
        self.welcome = Arc::new(welcome);
        self.phase = Phase::Attached(line);
        self.refused = None;
        self.outbox.retain(Out::outlives_stream);
        self.stalled.clear();
        self.parked.clear();
        self.calls.clear();
        if let Some(withheld) = &mut self.withheld {
            withheld.clear();
        }
        self.record_identity();
        self.pulse.begin(now);
        (self.waker, self.is_lingering) = (None, false);
        // Reads that nobody waits for any more are not repeated, nor opens that were released before they were answered.
        let opens = &self.opens;
        self.pending
            .values_mut()
            .for_each(|pending| pending.waits_for = 0);
        self.pending.retain(|id, pending| match &pending.body {
            Body::Open(open) => opens.is_opening(open.ino, *id),
            // From here on the session has the locks that its hello named.
            Body::Lock(lock) if pending.given_up && lock.kind() != v1::LockKind::Unlock => false,
            _ => {
                pending.matters_to_session()
                    || pending.caller.as_ref().is_some_and(|c| !c.is_closed())
            }
        });
        self.void_unwanted();
        self.opens.attached();
        for &ino in hello_opens {
            if !self.opens.is_registered(ino) {
                self.outbox.push_back(Out::Release(ino, 0));
            }
        }
        let mut again: Vec<(u64, u64)> = self
            .pending
            .iter()
            .map(|(id, pending)| (pending.sequence().unwrap_or(u64::MAX), *id))
            .collect();
        again.sort_unstable();
        self.parked = again.into_iter().map(|(_, id)| id).collect();
        self.unpark();
        self.send_declaration();
        self.holds.attached(self.welcome.passed_over)
    }

    /// The stream is gone; requests wait.
    pub(super) fn broke(&mut self) {
        if let Phase::Attached(_) | Phase::Leaving(_) = self.phase {
            self.phase = Phase::Broken;
            self.read_leases.clear();
            self.opens.broke();
            self.pending.retain(|_, pending| !pending.restores);
            self.outbox.retain(Out::outlives_stream);
            self.pulse.end();
            // The line's sender learns that it was left, and ends.
            if let Some(waker) = self.waker.take() {
                waker.wake();
            }
        }
    }

    /// Begins the farewell; false when there is no stream to say it on.
    pub(super) fn leave(&mut self) -> bool {
        match self.phase {
            _ if self.is_provisional || self.withheld.is_some() => false,
            Phase::Attached(line) => {
                self.phase = Phase::Leaving(line);
                true
            }
            Phase::Leaving(_) => true,
            Phase::Broken | Phase::Gone(_) => false,
        }
    }

    /// Ends the session; everyone who waits is to be told. `None` when it was over already.
    pub(super) fn end(&mut self, reason: &str) -> Option<Vec<Completion>> {
        if let Phase::Gone(_) = self.phase {
            return None;
        }
        self.phase = Phase::Gone(reason.to_owned());
        self.outbox.clear();
        self.stalled.clear();
        self.opens.clear();
        self.read_leases.clear();
        self.holds = Holds::default();
        self.locks = self.surely_locked();
        let gone = ClientError::SessionGone(reason.to_owned());
        for overdue in self.pending.values().filter_map(|it| it.overdue.as_ref()) {
            overdue.send_replace(Some(Err(gone.clone())));
        }
        let completions = self
            .pending
            .drain()
            .filter_map(|(_, pending)| Some((pending.caller?, Err(gone.clone()))))
            .collect();
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
        Some(completions)
    }

    /// The line that requests travel on.
    pub(super) fn line(&self) -> Option<u64> {
        match self.phase {
            Phase::Attached(line) | Phase::Leaving(line) => Some(line),
            Phase::Broken | Phase::Gone(_) => None,
        }
    }

    /// Whether the farewell has begun.
    pub(super) fn leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving(_))
    }

    /// A position was told.
    pub(super) fn saw(&mut self, position: Option<v1::Position>) {
        self.seen = self
            .seen
            .max(position.map(Position::from).unwrap_or_default());
    }

    /// A frame arrived.
    pub(super) fn heard(&mut self, now: BootInstant) {
        self.pulse.heard(now);
    }

    /// When the ping that this pong echoes was sent.
    pub(super) fn pong(&mut self, ping: u64) -> Option<BootInstant> {
        self.pulse.pong(ping)
    }

    /// Makes a ping due when the last one is `every` ago. A leader whose pongs are too late to
    /// renew the lease gets fewer pings, but enough to keep the session and its delegations.
    pub(super) fn ping_if_due(&mut self, mut every: Duration, now: BootInstant) {
        if self.line().is_some() {
            let lease = Duration::from_millis(self.welcome.lease_ms);
            if self.pulse.lags(lease, now) {
                let timeout = Duration::from_millis(self.welcome.session_timeout_ms);
                every = every.max(lease.min(timeout / 10));
            }
            self.pulse.tick(every, now);
        }
    }

    /// The least time until [`Self::ping_if_due`] makes another ping due.
    pub(super) fn until_ping(&self, every: Duration, now: BootInstant) -> Duration {
        self.pulse.until_next(every, now)
    }

    pub(super) fn awaits_pong(&self) -> bool {
        self.pulse.awaits_pong()
    }

    /// Whether nothing is open, locked or delegated.
    pub(super) fn is_idle(&self) -> bool {
        let holds_nothing =
            self.opens.is_empty() && self.holds.is_empty() && self.locks.holders() == 0;
        holds_nothing && !self.has_timed_read_leases() && !self.is_provisional
    }

    /// Whether the leader has been silent for this long.
    pub(super) fn silent(&self, silence: Duration, now: BootInstant) -> bool {
        self.line().is_some() && self.pulse.silent(silence, now)
    }
}

/// The files whose content a mutation changes.
fn changed_files(command: &v1::Command) -> Vec<u64> {
    match &command.op {
        Some(Op::Commit(op)) => op.files.iter().map(|file| file.ino).collect(),
        Some(Op::Batch(batch)) => {
            let file = |change: &v1::Change| match &change.op {
                Some(v1::change::Op::Commit(file)) => Some(file.ino),
                _ => None,
            };
            batch.changes.iter().filter_map(file).collect()
        }
        Some(Op::SetAttr(op)) if op.size.is_some() => vec![op.ino],
        Some(Op::Fallocate(op)) => vec![op.ino],
        Some(Op::CopyRange(op)) => vec![op.target],
        _ => Vec::new(),
    }
}

/// A lock of the owner whose locks a request changes.
fn lock_owner(body: &Body) -> Option<v1::Lock> {
    match body {
        Body::Lock(lock) => Some(*lock),
        Body::ReleaseLocks(of) => Some(v1::Lock {
            ino: of.ino,
            owner: of.owner,
            flock: of.flock,
            ..v1::Lock::default()
        }),
        _ => None,
    }
}

fn same_owner(lock: &v1::Lock, other: &v1::Lock) -> bool {
    (lock.ino, lock.owner, lock.flock) == (other.ino, other.owner, other.flock)
}
