//! What a session knows at one moment: unanswered requests, the queue, opens, locks. Everything here runs under one mutex,
//! does no I/O, and is handed the time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use heliofs_proto::clock::BootInstant;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{MountId, Position};
use heliofs_proto::limits::{IN_FLIGHT_MAX, WIRE_VERSION};
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;
use prost::Message;
use tokio::sync::{oneshot, watch};

use super::holds::{COVERED, Hold, Holds};
use super::locks::HeldLocks;
use super::opens::{Need, Opens, Ticket};
use super::pulse::Pulse;
use super::window::Window;
use super::{Recalled, SessionOptions};
use crate::error::ClientError;

/// A frame takes no further request beyond this; the rest travels in the next one. Well below the largest message, since a
/// single request may be as long as a commit of many inline files.
const FRAME_BYTES_MAX: usize = 1 << 20;

/// While the cluster refuses the token, operations fail after so long: not at once, since whoever repeats them would do nothing else.
const REFUSED_WITHIN: Duration = Duration::from_secs(1);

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

/// An unanswered request.
struct Pending {
    body: Body,
    /// `None`: nobody waits (any more), but the answer matters.
    caller: Option<oneshot::Sender<Outcome>>,
    submitted: Instant,
    /// Blocking locks wait without bound.
    bounded: bool,
    /// A lock whose caller gave up, or a mutation that was sent and whose caller did.
    given_up: bool,
    /// A mutation that is to be sent when so many reads are answered: they wait for what others hold of the inodes that it names.
    waits_for: usize,
    /// Such a read, and the mutation that waits for it.
    wakes: Option<u64>,
    /// A create whose file the caller goes on to use.
    keeps_open: bool,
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
            Body::ReadDir(ask) => ask.hold,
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
    ReturnLease(Recalled),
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
    /// The latest position that was told.
    pub(super) seen: Position,
    phase: Phase,
    last_line: u64,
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
    locks: HeldLocks,
    pulse: Pulse,
    /// See `SessionOptions::proxies`.
    pub(super) proxies: Option<watch::Receiver<v1::ProxyUse>>,
    /// Of the task that sends, while it has nothing to do.
    waker: Option<Waker>,
    /// The last failure to reach a leader, for messages.
    pub(super) trouble: String,
    /// Why the cluster does not take the session's token, while it does not.
    pub(super) refused: Option<String>,
}

impl State {
    pub(super) fn new(now: BootInstant) -> Self {
        Self {
            welcome: Arc::default(),
            mount: MountId(rand::random()),
            seen: Position::START,
            phase: Phase::Broken,
            last_line: 0,
            next_id: 1,
            pending: HashMap::new(),
            outbox: VecDeque::new(),
            stalled: VecDeque::new(),
            parked: Vec::new(),
            window: Window::new(IN_FLIGHT_MAX),
            opens: Opens::default(),
            holds: Holds::default(),
            locks: HeldLocks::default(),
            pulse: Pulse::new(now),
            proxies: None,
            waker: None,
            trouble: "the leader does not answer".to_owned(),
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

    /// The task that sends, if it sleeps. To be woken after the mutex is released.
    pub(super) fn sleeper(&mut self) -> Option<Waker> {
        self.waker.take()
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
            caller,
            submitted: now,
            bounded,
            given_up: false,
            waits_for: 0,
            wakes: None,
            keeps_open: false,
            recalls: Vec::new(),
        };
        let is_parked = self.is_behind_given_up(&pending.body);
        self.pending.insert(id, pending);
        match is_parked {
            true => self.parked.push(id),
            false => self.push(Out::Request(id)),
        }
        Ok(id)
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
    ) -> Result<(), ClientError> {
        let id = self.submit(Body::Command(command), Some(caller), now)?;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.keeps_open = true;
        }
        Ok(())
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
        mut open: v1::Open,
        caller: oneshot::Sender<Outcome>,
        now: Instant,
    ) -> Result<Ticket, ClientError> {
        let (ino, extents_max) = (open.ino, open.extents_max);
        let ticket = self.opens.add(ino);
        match ticket {
            Ticket::Open => {
                open.was_open = self.opens.untold().contains_key(&ino);
                open.write |= self.holds.get(ino) == Some(Hold::COVERED);
                let id = self.submit(Body::Open(open), Some(caller), now)?;
                self.opens.opening(ino, id);
            }
            Ticket::Read => {
                let body = Body::GetExtents(v1::GetExtents {
                    ino,
                    offset: 0,
                    length: u64::MAX,
                    extents_max,
                });
                self.submit(body, Some(caller), now)?;
            }
            Ticket::Wait => self.opens.wait(ino, caller),
        }
        Ok(ticket)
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
            false => self.push(Out::ReturnLease(Recalled { ino, grant })),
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
        let mut locks = self.locks.clone();
        let mut asked: Vec<_> = self.pending.iter().collect();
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
        let pending = self.pending.get(&id).map(|pending| &pending.body);
        let is_unlock =
            matches!(pending, Some(Body::Lock(lock)) if lock.kind() == v1::LockKind::Unlock);
        if is_unsent && !is_unlock {
            // It was never sent on this stream, and whoever begins one holds what it names.
            self.pending.remove(&id);
            return;
        }
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.given_up = true;
            pending.caller = None;
            if matches!(&pending.body, Body::Lock(lock) if lock.wait) {
                self.push(Out::Cancel(id));
            }
        }
    }

    /// What a new stream begins with, and the opens that it names. `volume`: its name at that cluster.
    pub(super) fn hello(
        &self,
        options: &SessionOptions,
        volume: String,
        attempt: u64,
    ) -> v1::Hello {
        v1::Hello {
            wire_version: WIRE_VERSION,
            volume,
            session: self.welcome.session,
            attempt,
            host: options.host.clone(),
            mount_point: options.mount_point.clone(),
            build: options.build.clone(),
            pid: options.pid,
            read_only: options.read_only,
            complete: options.complete,
            opens: self.opens.registered(),
            locks: self.surely_locked().held(),
            volume_token: options.volume_token.clone(),

            short_lived: options.short_lived,
            holds_files: options.takes_leases,
            holds_directories: options.takes_directories,
            asks_again: true,
            stores_when_asked: true,
            heeds_flags: true,
            proxies: options.proxies.as_ref().map(|now| now.borrow().clone()),
            heeds_directory: true,
            directory: match self.welcome.session {
                0 => options.directory,
                _ => Some(self.welcome.directory),
            },
            proof: self.welcome.proof.clone(),
            seen: (self.seen.seq != 0).then(|| self.seen.into()),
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
        self.welcome = Arc::new(welcome);
        self.phase = Phase::Attached(line);
        self.refused = None;
        self.last_line = line;
        self.outbox.retain(Out::outlives_stream);
        self.stalled.clear();
        self.parked.clear();
        self.pulse.begin(now);
        self.waker = None;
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
        self.holds.attached(self.welcome.passed_over)
    }

    /// The stream is gone; requests wait.
    pub(super) fn broke(&mut self) {
        if let Phase::Attached(_) | Phase::Leaving(_) = self.phase {
            self.phase = Phase::Broken;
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
        self.holds = Holds::default();
        self.locks = self.surely_locked();
        let gone = ClientError::SessionGone(reason.to_owned());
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

    /// The greatest line that was ever accepted.
    pub(super) fn last_line(&self) -> u64 {
        self.last_line
    }

    /// Whether the farewell has begun.
    pub(super) fn leaving(&self) -> bool {
        matches!(self.phase, Phase::Leaving(_))
    }

    /// The next frame, of everything that waits at this moment (as far as one frame holds); `None` when nothing does.
    pub(super) fn frame(&mut self, now: BootInstant) -> Option<v1::ClientFrame> {
        let mut frame = v1::ClientFrame::default();
        let mut bytes = 0;
        while bytes < FRAME_BYTES_MAX && self.window.has_room() {
            let Some(id) = self.stalled.pop_front() else {
                break;
            };
            self.put_request(id, &mut frame, &mut bytes);
        }
        while bytes < FRAME_BYTES_MAX {
            let Some(out) = self.outbox.pop_front() else {
                break;
            };
            match out {
                Out::Request(id) => self.put_request(id, &mut frame, &mut bytes),
                Out::Release(ino, number) => {
                    let id = self.next_id;
                    self.next_id += 1;
                    let registration = Some(number);
                    let body = Some(Body::Release(v1::Release { ino, registration }));
                    frame.requests.push(v1::Request { id, body });
                }
                Out::ReturnLease(recall) => {
                    let id = self.next_id;
                    self.next_id += 1;
                    let lease = Some(v1::WriteLease {
                        ino: recall.ino,
                        grant: recall.grant,
                    });
                    let body = Some(Body::ReturnLease(v1::ReturnLease { lease }));
                    frame.requests.push(v1::Request { id, body });
                }
                Out::Cancel(id) => frame.cancels.push(id),
            }
        }
        frame.ping = self.pulse.take_due(now).unwrap_or(0);
        // Nobody waits for it: it goes along.
        if frame.ping != 0
            && let Some(proxies) = &mut self.proxies
            && proxies.has_changed().is_ok_and(|changed| changed)
        {
            frame.proxies = Some(proxies.borrow_and_update().clone());
        }
        let empty = frame.requests.is_empty() && frame.cancels.is_empty() && frame.ping == 0;
        (!empty).then_some(frame)
    }

    /// Copies a request into the frame: a mutation under its sequence, or aside when the window has no room.
    fn put_request(&mut self, id: u64, frame: &mut v1::ClientFrame, bytes: &mut usize) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        if let Body::Command(command) = &mut pending.body {
            if command.sequence == 0 {
                // Nobody waits for it and it was never sent: it did not happen.
                if pending
                    .caller
                    .as_ref()
                    .is_none_or(oneshot::Sender::is_closed)
                {
                    self.pending.remove(&id);
                    return;
                }
                // Those that stalled before got their chance first: `frame` takes them ahead of the outbox.
                match self.window.assign() {
                    Some(sequence) => command.sequence = sequence,
                    None => {
                        self.stalled.push_back(id);
                        return;
                    }
                }
            }
            command.acknowledged_below = self.window.acknowledged_below();
            command.mount = self.mount.0;
            // The leader decides. A file that is closed, and has no data to be stored, needs no hold.
            for create in creates(command) {
                create.hold = match create.kind() {
                    v1::FileKind::File => pending.keeps_open || self.opens.has(create.ino),
                    kind => kind == v1::FileKind::Directory,
                };
            }
        }
        let body = Some(pending.body.clone());
        let request = v1::Request { id, body };
        *bytes += request.encoded_len();
        frame.requests.push(request);
    }

    /// Whether the farewell is due: everything that was queued has been handed out.
    pub(super) fn bye_due(&self) -> bool {
        matches!(self.phase, Phase::Leaving(_)) && self.outbox.is_empty()
    }

    /// The sending task has nothing to do.
    pub(super) fn sleep(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(old) => old.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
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

    /// Takes in a response; whom to tell. Also says whether the server no longer knows the session.
    pub(super) fn answered(
        &mut self,
        response: v1::Response,
        now: Instant,
        completions: &mut Vec<Completion>,
    ) -> bool {
        let id = response.id;
        let Some(pending) = self.pending.remove(&id) else {
            // The deadline passed before, or it is the answer to a release.
            return false;
        };
        self.saw(response.position);
        if let Some(waiter) = pending.wakes {
            self.asked(waiter);
        }
        if !response.leased.is_empty() {
            self.ask_again(pending, response.leased, now);
            return false;
        }
        let ok = response.error() == FsError::None;
        let registration = response.registration;
        let mut session_gone = response.error() == FsError::SessionGone;
        let mut needs = Vec::new();
        match &pending.body {
            Body::Command(command) => {
                self.window.resolve(command.sequence);
                if let Some(v1::response::Body::Reply(reply)) = &response.body {
                    self.saw(reply.position);
                    session_gone |= reply.error() == FsError::SessionGone;
                    if let Some(ino) = created_file(command, reply) {
                        let used = pending.caller.as_ref().is_some_and(|c| !c.is_closed());
                        let used = pending.keeps_open && used;
                        let need = self.opens.created(ino, used, registration);
                        needs.push((need, ino));
                    }
                    if let Some(Op::Batch(batch)) = &command.op {
                        for ino in made_by(batch, reply) {
                            needs.push((self.opens.made(ino, registration), ino));
                        }
                    }
                    let grant = reply.position.unwrap_or_default().seq;
                    for ino in &reply.holds {
                        let is_file = needs.iter().any(|(_, file)| file == ino);
                        self.granted(&pending, *ino, grant, !is_file);
                    }
                }
            }
            Body::Open(open) => {
                let is_opening = self.opens.is_opening(open.ino, id);
                // If it was opened for writing meanwhile, a hold is yet to be asked for.
                let is_covered = self.holds.get(open.ino) == Some(Hold::COVERED);
                if is_opening && (open.write || !is_covered || !ok) {
                    self.opens.told(open.ino);
                }
                // An open that was released since has no use for it, nor has the next one.
                match response.write_lease {
                    0 => {}
                    grant if is_opening => self.granted(&pending, open.ino, grant, false),
                    grant => self.push(Out::ReturnLease(Recalled {
                        ino: open.ino,
                        grant,
                    })),
                }
                needs.push((self.opens.opened(open.ino, id, ok, registration), open.ino));
            }
            Body::ReadDir(ask) if ask.after == 0 && response.write_lease != 0 => {
                self.granted(&pending, ask.ino, response.write_lease, true);
            }
            // An unlock that nobody waits for is still wanted.
            Body::Lock(lock) if ok && pending.given_up && lock.kind() != v1::LockKind::Unlock => {
                for undo in self.locks.undo(lock) {
                    // Fails only when the session is over, and its locks with it.
                    let _: Result<u64, _> = self.submit(Body::Lock(undo), None, now);
                }
            }
            Body::Lock(lock) if ok => self.locks.granted(lock),
            Body::ReleaseLocks(of) if ok => self.locks.released(of.ino, of.owner, of.flock),
            _ => {}
        }
        for (need, ino) in needs {
            self.meet(need, ino, now);
        }
        if pending.given_up {
            self.unpark();
        }
        if let Some(caller) = pending.caller {
            completions.push((caller, Ok(response)));
        }
        session_gone
    }

    /// A mutation was answered with what others hold of the inodes that it names: it has not taken effect. It is sent again when reads of
    /// these, which wait at the server, are answered.
    fn ask_again(&mut self, mut pending: Pending, leased: Vec<u64>, now: Instant) {
        if let Body::Command(command) = &mut pending.body {
            self.window.resolve(command.sequence);
            command.sequence = 0;
        }
        let given_up = std::mem::take(&mut pending.given_up);
        let is_wanted = pending.caller.as_ref().is_some_and(|c| !c.is_closed());
        if is_wanted {
            let id = self.next_id;
            self.next_id += 1;
            pending.waits_for = leased.len();
            self.pending.insert(id, pending);
            for ino in leased {
                let read = self.submit(Body::GetAttr(v1::GetAttr { ino }), None, now);
                let read = read.ok().and_then(|read| self.pending.get_mut(&read));
                if let Some(read) = read {
                    read.wakes = Some(id);
                }
            }
        }
        if given_up {
            self.unpark();
        }
    }

    /// A read is answered that the mutation `id` waited for.
    fn asked(&mut self, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id)
            && pending.waits_for > 0
        {
            pending.waits_for -= 1;
            if pending.waits_for == 0 {
                self.parked.push(id);
                self.unpark();
            }
        }
    }

    /// Whether mutations wait that now have room.
    pub(super) fn can_go_on(&self) -> bool {
        !self.stalled.is_empty() && self.window.has_room() && self.line().is_some()
    }

    /// Whether anything waits to be sent.
    pub(super) fn has_queued(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Fails what has waited for longer than `deadline`, or for a second while the token is refused. A mutation that was sent stays,
    /// without its caller: its sequence is resolved only by its reply.
    pub(super) fn expire(&mut self, deadline: Duration, now: Instant) -> Vec<Completion> {
        let mut completions = Vec::new();
        let mut opens = Vec::new();
        let parked = &self.parked;
        let detail = match self.phase {
            Phase::Broken => self.trouble.clone(),
            _ => "the leader does not answer".to_owned(),
        };
        let refused = self.refused.clone();
        let deadline = match &refused {
            Some(_) => deadline.min(REFUSED_WITHIN),
            None => deadline,
        };
        self.pending.retain(|id, pending| {
            let waited = now.saturating_duration_since(pending.submitted);
            let waits_for_lock = refused.is_some() && matches!(pending.body, Body::Lock(_));
            if !(pending.bounded || waits_for_lock) || waited < deadline {
                return true;
            }
            let sent_mutation = pending.sequence().is_some();
            let Some(caller) = pending.caller.take() else {
                return true;
            };
            let detail = match pending.waits_for {
                0 => detail.clone(),
                _ => "another client has yet to store what it has written".to_owned(),
            };
            if sent_mutation {
                pending.given_up = true;
                completions.push((caller, Err(ClientError::Unknown { waited, detail })));
                return true;
            }
            let error = match &refused {
                Some(why) => ClientError::Refused(why.clone()),
                None => ClientError::Unavailable { waited, detail },
            };
            completions.push((caller, Err(error)));
            if let Body::Open(open) = &pending.body {
                opens.push((*id, open.ino));
            }
            // A lock must be known to be held or not; whoever asked is gone, so a grant is taken back.
            if let Body::Lock(_) = &pending.body {
                pending.given_up = true;
                // One that was not sent is not held.
                return !parked.contains(id);
            }
            matches!(pending.body, Body::ReleaseLocks(_))
        });
        for (id, ino) in opens {
            let need = self.opens.opened(ino, id, false, 0);
            self.meet(need, ino, now);
        }
        completions
    }

    /// Makes a ping due when the last one is `every` ago; true when the sender is to be woken.
    pub(super) fn ping_if_due(&mut self, every: Duration, now: BootInstant) -> bool {
        self.line().is_some() && self.pulse.tick(every, now)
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
        Some(Op::SetAttr(op)) if op.size.is_some() => vec![op.ino],
        Some(Op::Fallocate(op)) => vec![op.ino],
        Some(Op::CopyRange(op)) => vec![op.target],
        _ => Vec::new(),
    }
}

fn same_owner(lock: &v1::Lock, other: &v1::Lock) -> bool {
    (lock.ino, lock.owner, lock.flock) == (other.ino, other.owner, other.flock)
}

/// The inode of a successful create of a regular file, also of one that existed.
fn created_file(command: &v1::Command, reply: &v1::Reply) -> Option<u64> {
    match &command.op {
        Some(Op::Create(create))
            if create.kind() == v1::FileKind::File && reply.error() == FsError::None =>
        {
            reply.attr.as_ref().map(|attr| attr.ino)
        }
        _ => None,
    }
}

/// The regular files that the changes of a batch have made under numbers that they name.
fn made_by(batch: &v1::Batch, reply: &v1::Reply) -> impl Iterator<Item = u64> {
    let accepted = reply.error() == FsError::None;
    let applied = if accepted { reply.applied as usize } else { 0 };
    let changes = batch.changes.iter().take(applied);
    changes.filter_map(|change| match &change.op {
        Some(v1::change::Op::Create(it)) if it.ino != 0 && it.kind() == v1::FileKind::File => {
            Some(it.ino)
        }
        _ => None,
    })
}

fn creates(command: &mut v1::Command) -> Vec<&mut v1::Create> {
    match &mut command.op {
        Some(Op::Create(create)) => vec![create],
        Some(Op::Batch(batch)) => {
            let creates = batch
                .changes
                .iter_mut()
                .filter_map(|change| match &mut change.op {
                    Some(v1::change::Op::Create(create)) => Some(create),
                    _ => None,
                });
            creates.collect()
        }
        _ => Vec::new(),
    }
}
