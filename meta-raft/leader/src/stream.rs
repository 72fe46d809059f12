//! One session's stream: takes requests from frames, answers them out of order.
//!
//! One task per stream and none per request: mutations go straight to the proposer, reads of a frame share one linearizable
//! round and are answered from one view. What is under way is bounded; beyond it no further frame is read.

mod holds;
pub(crate) mod mutation;
mod pacing;
mod postponed;
mod reclaim;
mod reveal;
mod round;
mod subtree;
mod writers;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use heliofs_proto::ids::ALL_HOLDS;
use heliofs_proto::task::{long_future, spawn_boxed};
use heliofs_proto::v1::{self, FsError, request::Body};
use parking_lot::MutexGuard;

use self::postponed::Postponed;
use self::round::{Read, Round, Wishes};
use crate::allowance::Account;
use crate::chores::Chore;
use crate::confined::Confined;
use crate::delegations::recalls::Returned;
use crate::hub::VolumeSessions;
use crate::interest::StreamId;
use crate::locks::Ticket;
use crate::outbox::{Outbox, Outgoing};
use crate::reads::{self, refusal};
use crate::volume_state::replying::Wants;
use crate::volume_state::{Makes, VolumeState, Wake};
use crate::{Caller, Failed, Inbound, Leader, Rights, summary};

/// Requests under way on one stream, by weight (see [`weight`]): four times what a client may have unanswered mutations.
const IN_FLIGHT_MAX: usize = 4 * heliofs_proto::limits::IN_FLIGHT_MAX;

/// Reads of one stream that wait for others to return leases. They count for nothing else: with the stream blocked by them, its session
/// could not even return its own. More are refused.
const HELD_MAX: usize = 16_384;

/// The stream of an attached session, shared with the work that is under way on it.
pub(crate) struct SessionStream {
    pub leader: Arc<Leader>,
    pub volume: Arc<VolumeSessions>,
    pub session: u64,
    pub stream: StreamId,
    pub outbox: Outbox,
    /// Its allowance of inline data, unless it is read-only.
    pub account: Option<Arc<Account>>,
    pub read_only: bool,
    /// See `Hello::asks_again`.
    pub asks_again: bool,
    /// Of the token that the client came with.
    pub rights: Rights,
    /// Of one that opens a directory.
    pub confined: Option<Confined>,
    pub postponed: Postponed,
}

/// What ended, of what was under way. An error instead: the stream can't go on here.
#[expect(
    clippy::large_enum_variant,
    reason = "most are mutations, and a box each would cost more than the room"
)]
enum Done {
    /// Answered, or about to be without us; this much weight is free again.
    Answered(usize),
    /// A mutation.
    Mutation {
        id: u64,
        makes: Makes,
        reply: v1::Reply,
    },
    /// All of a round's reads are answered but these, which wait for leases to be returned.
    Held(Round, Vec<(Read, Vec<Returned>)>),
    /// … and that is over: they take another round.
    Returned(Round),
    /// … or one has waited too long, and was rejected.
    Abandoned,
}

/// Requests that have not begun.
type Backlog = VecDeque<(v1::Request, Wishes)>;

/// What is under way.
#[derive(Default)]
struct Work {
    futures: FuturesUnordered<BoxFuture<'static, Result<Done, Failed>>>,
    /// See [`weight`].
    weight: usize,
    /// Reads that wait for leases.
    held: usize,
    /// Each round that has yet to send the response to a lock request holds a clone.
    unsent_locks: Arc<()>,
    /// Commands that wait at the gate, in order, with their request IDs. They count in `weight`.
    paced: Vec<(u64, v1::Command)>,
    awaited_turn: u64,
    /// The grants that commands have asked for, by request ID.
    wants: HashMap<u64, Wants>,
}

impl Work {
    fn begin(&mut self, weight: usize, future: BoxFuture<'static, Result<Done, Failed>>) {
        self.weight += weight;
        self.futures.push(future);
    }
}

impl SessionStream {
    /// Runs until either side ends the stream. Afterwards the session goes on without a stream, or has ended. `peers`: where the
    /// nodes are after the client's welcome.
    pub(crate) async fn run(
        self: Arc<Self>,
        mut inbound: Inbound,
        mut peers: BoxStream<'static, Vec<String>>,
        caller: Box<dyn Caller>,
    ) {
        let mut work = Work::default();
        let mut backlog = VecDeque::new();
        let mut bye = false;
        let mut lapsed = caller.lapsed();
        loop {
            self.admit(&mut backlog, &mut work);
            let mut pause = Duration::ZERO;
            if !work.paced.is_empty() {
                match self.pass_gate(&mut work) {
                    // Rejected commands may have freed weight for the backlog.
                    Ok(()) => continue,
                    Err(wait) => pause = wait,
                }
            } else if bye && work.futures.is_empty() && backlog.is_empty() {
                self.leave_for_good().await;
                return;
            }
            let may_read = !bye && backlog.is_empty() && work.weight < IN_FLIGHT_MAX;
            let has_room = self.outbox.has_room();
            tokio::select! {
                status = &mut lapsed => {
                    // When it comes back, the client is told why.
                    let (session, token) = (self.session, caller.name());
                    tracing::info!(session, token, why = status.message(), "closing a session's stream");
                    self.leave(Failed::MOVED);
                    break;
                }
                Some(done) = work.futures.next(), if !work.futures.is_empty() => {
                    if let Err(leave) = done.and_then(|done| self.finish(done, &mut work)) {
                        self.leave(leave);
                        break;
                    }
                }
                frame = inbound.try_next(), if may_read && has_room => match frame {
                    Ok(Some(frame)) => {
                        bye = frame.bye;
                        self.take(frame, &mut backlog, &mut work);
                    }
                    Ok(None) => break,
                    Err(status) => {
                        tracing::debug!(session = self.session, %status, "a session's stream failed");
                        break;
                    }
                },
                () = tokio::time::sleep(pause), if !work.paced.is_empty() => {}
                () = self.outbox.room(), if !has_room => {}
                Some(peers) = peers.next() => self.outbox.send(Outgoing::Peers(peers)),
                () = self.outbox.closed() => break,
            }
        }
        self.volume
            .soft()
            .detach(self.session, self.stream, Instant::now());
        if !work.futures.is_empty() {
            // Proposals must not be dropped half-way: they carry other sessions' commands, too.
            spawn_boxed(async move { while work.futures.next().await.is_some() {} });
        }
    }

    /// A frame's parts: what needs no answer at once, requests to the backlog.
    fn take(self: &Arc<Self>, frame: v1::ClientFrame, backlog: &mut Backlog, work: &mut Work) {
        if let Some(account) = &self.account {
            account.received(&frame);
        }
        {
            let Some(mut soft) = self.soft() else {
                return;
            };
            soft.heard(self.session, Instant::now());
            soft.sessions.note_rest(self.session, frame.rests);
            if let Some(proxies) = frame.proxies {
                soft.use_proxies(self.session, proxies);
            }
            if let Some(activity) = frame.activity {
                soft.sessions.note_activity(self.session, activity);
            }
            for request in &frame.cancels {
                soft.cancel(self.ticket(*request));
            }
            for ino in &frame.ended_writes {
                soft.writers.remove(self.session, *ino);
            }
            soft.grants.confirmed(self.session, &frame.confirmed);
        }
        for (id, former) in frame.repeats {
            self.postponed.repeated(former, id);
        }
        let accepting = BTreeSet::from_iter(frame.accepts_unflushed);
        let leasing = BTreeSet::from_iter(frame.wants_read_lease);
        let keeping = BTreeSet::from_iter(frame.keeps_removed);
        let speculative = BTreeSet::from_iter(frame.speculative);
        for request in frame.requests {
            let wishes = Wishes {
                accepts_unflushed: accepting.contains(&request.id),
                wants_read_lease: leasing.contains(&request.id),
                keeps_removed: keeping.contains(&request.id),
                speculative: speculative.contains(&request.id),
                within_lease: frame.within_lease,
            };
            backlog.push_back((request, wishes));
        }
        if frame.ping != 0 {
            let round = Round {
                ping: frame.ping,
                ..Round::default()
            };
            self.begin_round(round, work);
        }
    }

    /// Begins requests of the backlog, as many as may be under way.
    fn admit(self: &Arc<Self>, backlog: &mut Backlog, work: &mut Work) {
        let mut round = Round::default();
        while work.weight + round.weight < IN_FLIGHT_MAX
            && let Some((request, wishes)) = backlog.pop_front()
        {
            let Some(mut body) = request.body else {
                // From a newer client; the version check of Hello lets only compatible ones in.
                self.respond(request.id, refusal(FsError::NotSupported));
                continue;
            };
            let weight = weight(&body);
            let id = request.id;
            // A command is checked when it begins, which may be later.
            if !matches!(body, Body::Command(_))
                && let Some(error) = self.check_token(&mut body)
            {
                self.respond(id, refusal(error));
                continue;
            }
            let mut begin_chore =
                |chore| work.begin(weight, self.clone().chore(id, weight, chore).boxed());
            match body {
                Body::Command(command) => {
                    if wishes.wants_read_lease
                        && let Some(mut soft) = self.soft()
                    {
                        soft.sessions.keep_leases(self.session, command.sequence);
                    }
                    let wants = Wants::of(&command, wishes.wants_read_lease, wishes.keeps_removed);
                    if matches!(wants, Wants::Orphan { .. })
                        && let Some(mut soft) = self.soft()
                    {
                        soft.sessions.keep_orphan(self.session, command.sequence);
                    }
                    if wants != Wants::Nothing {
                        work.wants.insert(id, wants);
                    }
                    self.admit_command(id, command, work);
                }
                Body::ReturnLease(returned) => {
                    let lease = returned.lease.unwrap_or_default();
                    if let Some(mut soft) = self.soft() {
                        soft.return_lease(self.session, lease);
                    }
                }
                Body::ReturnReadLease(returned) => {
                    if let Some(mut soft) = self.soft() {
                        let wake = soft.return_read_lease(self.session, returned.ino);
                        self.wake(wake);
                    }
                }
                Body::Unflushed(report) => {
                    if let Some(mut soft) = self.soft() {
                        soft.recalling().attr_reported(self.session, report);
                    }
                    self.respond(id, v1::Response::default());
                }
                Body::Flushed(flushed) => {
                    if let Some(mut soft) = self.soft() {
                        soft.file_flushed(self.session, flushed);
                    }
                    self.respond(id, v1::Response::default());
                }
                Body::Reclaim(ask) => work.begin(weight, self.clone().reclaim(id, ask).boxed()),
                Body::Release(release) => {
                    // Mounts of earlier releases say nothing of numbers.
                    let last = release.registration.unwrap_or(u64::MAX);
                    if let Some(mut soft) = self.soft() {
                        let wake = soft.release(self.session, release.ino, last);
                        self.wake(wake);
                    }
                }
                Body::ReleaseLocks(release) => {
                    if let Some(mut soft) = self.soft() {
                        soft.release_locks(self.session, &release);
                    }
                    self.respond(id, v1::Response::default());
                }
                Body::Stored(stored) => {
                    if let Some(mut soft) = self.soft() {
                        soft.stored(self.session, stored);
                    }
                    self.respond(id, v1::Response::default());
                }
                Body::Lock(lock) => {
                    let Some(mut soft) = self.soft() else {
                        continue;
                    };
                    let Some(response) = soft.lock(self.ticket(id), &lock, Instant::now()) else {
                        drop(soft);
                        self.leader.log_notes(&self.volume);
                        continue;
                    };
                    // A later leader grants no lock here before this session has reported its own
                    // or timed out. It does release locks, so a conflict here may be outdated.
                    let is_certain = response.error() == FsError::None
                        && wishes.within_lease
                        && soft.honors_lease(self.session);
                    // The client records its locks in the order of the responses.
                    if is_certain && Arc::strong_count(&work.unsent_locks) == 1 {
                        self.outbox.send(Outgoing::Response(response));
                    } else {
                        round.confirmed.push(response);
                        round.unsent_locks = Some(work.unsent_locks.clone());
                    }
                }
                Body::TestLock(test) => {
                    let lock = test.lock.unwrap_or_default();
                    if let Some(mut soft) = self.soft() {
                        let decided = soft.test(self.ticket(id), &lock, Instant::now());
                        round.confirmed.extend(decided);
                    }
                }
                Body::Open(open) => {
                    let registered = match self.soft() {
                        Some(mut soft) => soft.open(self.session, open.ino),
                        None => continue,
                    };
                    match registered {
                        Ok(opened) => {
                            if open.write || open.may_write {
                                self.begin_writing(open.ino);
                            }
                            round.add(id, Body::Open(open), Some(opened), wishes);
                        }
                        Err(error) => self.respond(id, refusal(error)),
                    }
                }
                Body::GetExtents(ask) if ask.may_write => {
                    self.begin_writing(ask.ino);
                    round.add(id, Body::GetExtents(ask), None, wishes);
                }
                Body::TakeDeletions(ask) => begin_chore(Chore::Deletions(ask)),
                Body::TakeCopies(ask) => begin_chore(Chore::Copies(Box::new(ask))),
                Body::Maintain(ask) => begin_chore(Chore::Maintain(ask)),
                Body::Summary(ask) => {
                    work.begin(weight, self.clone().summary(id, weight, ask.ino).boxed())
                }
                body @ (Body::Lookup(_)
                | Body::GetAttr(_)
                | Body::ReadDir(_)
                | Body::ReadLink(_)
                | Body::GetXattr(_)
                | Body::ListXattr(_)
                | Body::GetExtents(_)
                | Body::StatFs(_)
                | Body::Walk(_)
                | Body::Find(_)
                | Body::ListKeys(_)) => round.add(id, body, None, wishes),
            }
        }
        if !round.reads.is_empty() || !round.confirmed.is_empty() {
            self.begin_round(round, work);
        }
    }

    /// Confines a request to the token's directory, and returns the error if the token forbids it.
    fn check_token(&self, body: &mut Body) -> Option<FsError> {
        let confined = self.confined.as_ref();
        let entered = confined.map_or(Ok(()), |confined| confined.enter(body));
        self.rights.refuse(body).or(entered.err())
    }

    fn begin_round(self: &Arc<Self>, round: Round, work: &mut Work) {
        work.begin(round.weight, self.clone().round(round).boxed());
    }

    fn ticket(&self, request: u64) -> Ticket {
        let session = self.session;
        Ticket { session, request }
    }

    /// The soft state, for as long as the session has no later stream: what still comes on this one then was given up, or is said anew
    /// there.
    fn soft(&self) -> Option<MutexGuard<'_, VolumeState>> {
        let soft = self.volume.soft();
        soft.has(self.stream).then_some(soft)
    }

    fn respond(&self, id: u64, response: v1::Response) {
        self.outbox
            .send(Outgoing::Response(v1::Response { id, ..response }));
    }

    fn wake(&self, wake: Wake) {
        self.leader.hub.wake(&self.volume, wake);
    }

    fn finish(self: &Arc<Self>, done: Done, work: &mut Work) -> Result<(), Failed> {
        match done {
            Done::Answered(weight) => work.weight -= weight,
            Done::Held(mut round, waits) => {
                work.weight -= std::mem::take(&mut round.weight);
                if work.held + waits.len() > HELD_MAX {
                    for (read, _) in waits {
                        self.refuse_read(&read, FsError::Busy);
                    }
                    return Ok(());
                }
                work.held += waits.len();
                for (round, recalled) in round.split(waits) {
                    work.begin(0, self.clone().wait_for_holders(round, recalled).boxed());
                }
            }
            Done::Abandoned => work.held -= 1,
            Done::Returned(mut round) => {
                work.held -= round.reads.len();
                round.attempt += 1;
                round.weight = round.reads.iter().map(|read| weight(&read.body)).sum();
                self.begin_round(round, work);
            }
            Done::Mutation { id, makes, reply } => {
                work.weight -= 1;
                let wants = work.wants.remove(&id).unwrap_or_default();
                self.answer_mutation(id, (makes, wants), reply)?;
            }
        }
        Ok(())
    }

    async fn chore(self: Arc<Self>, id: u64, weight: usize, chore: Chore) -> Result<Done, Failed> {
        let node = &self.leader.node;
        let served = node.serve(&self.volume, self.session, self.read_only, chore);
        self.respond(id, long_future(served).await?);
        Ok(Done::Answered(weight))
    }

    async fn summary(self: Arc<Self>, id: u64, weight: usize, ino: u64) -> Result<Done, Failed> {
        // Sizes count that somebody holds back.
        self.recall_trees(&[ino], ALL_HOLDS).await?;
        self.volume.caches_known().await;
        self.leader.node.linearizable().await?;
        let counted = long_future(summary::walk(self.leader.records(), self.volume.id, ino)).await;
        self.respond(id, reads::response(counted)?);
        Ok(Done::Answered(weight))
    }

    fn leave(&self, leave: Failed) {
        match leave {
            Failed::Moved(leader) => self.outbox.send(Outgoing::Moved(leader)),
            Failed::Corrupt(corruption) => {
                self.leader
                    .damage
                    .report("records for a session", &corruption);
                self.outbox.send(Outgoing::Moved(String::new()));
            }
        }
    }

    /// The client said bye, and everything is answered. The stream closes only after the session's
    /// end has committed. Otherwise the next leader could wait for a client that has exited, and
    /// would free no data until that session expires.
    async fn leave_for_good(&self) {
        let ends = {
            let mut soft = self.volume.soft();
            soft.detach(self.session, self.stream, Instant::now());
            soft.begin_end(self.session)
        };
        if ends {
            self.leader.end_session(&self.volume, self.session).await;
        }
        self.outbox.send(Outgoing::Close);
    }
}

/// Waits until leases are returned. Errors: the stream has ended, and nobody waits any more; the client asks again on its next one.
/// A wait that went on would keep a volume that is led elsewhere by now, and end holders for nobody.
async fn all_returned(recalled: Vec<Returned>, outbox: &Outbox) -> Result<(), Failed> {
    for returned in recalled {
        tokio::select! {
            biased;
            // An error is how the wait ends, too.
            _ = returned => {}
            () = outbox.closed() => return Err(Failed::MOVED),
        }
    }
    Ok(())
}

/// What a request counts towards [`IN_FLIGHT_MAX`]: large answers count for more.
fn weight(body: &Body) -> usize {
    match body {
        Body::ReadDir(ask) if ask.entries_max == 0 => 64,
        Body::ReadDir(ask) => 1 + (ask.entries_max as usize).min(4096) / 64,
        Body::GetExtents(ask) => 1 + (ask.extents_max as usize).min(4096) / 64,
        Body::Open(ask) => 1 + (ask.extents_max as usize).min(4096) / 64,
        Body::Find(ask) => 2 + (ask.extents_max as usize).min(4096) / 64,
        Body::ListKeys(ask) => 1 + (ask.keys_max as usize).min(4096) / 32,
        Body::ListXattr(_) | Body::GetXattr(_) | Body::TakeDeletions(_) | Body::TakeCopies(_) => 8,
        Body::Maintain(v1::Maintain {
            ask: Some(v1::maintain::Ask::ReadView(_)),
        }) => 16,
        Body::Summary(_) | Body::Maintain(_) => 64,
        Body::Command(_)
        | Body::Lookup(_)
        | Body::GetAttr(_)
        | Body::Release(_)
        | Body::ReadLink(_)
        | Body::StatFs(_)
        | Body::Walk(_)
        | Body::Lock(_)
        | Body::TestLock(_)
        | Body::ReleaseLocks(_)
        | Body::Stored(_)
        | Body::Unflushed(_)
        | Body::Flushed(_)
        | Body::Reclaim(_)
        | Body::ReturnReadLease(_)
        | Body::ReturnLease(_) => 1,
    }
}
