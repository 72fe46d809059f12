//! Reads of one frame: they share a linearizable round and a view, and wait for the holds of others.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::ids::{ALL_HOLDS, Position};
use heliofs_proto::task::long_work;
use heliofs_proto::v1::{self, FsError, request::Body};
use meta_core::{Corruption, View};

use super::holds::{Look, Wanted};
use super::{Done, SessionStream, all_returned, weight};
use crate::Failed;
use crate::delegations::recalls::Returned;
use crate::opens::Registered;
use crate::outbox::Outgoing;
use crate::reads::{self, Answer, refusal};

/// Reads answered from one view before others get the thread.
const READS_PER_TURN: usize = 64;

/// Reads of more [`weight`] than this are too much work for the commit thread.
const BRIEF_WEIGHT_MAX: usize = 16;

/// Times that a read waits for holds of ever new inodes; after that nobody else is granted any until it is answered.
const RECALLS_MAX: usize = 8;

/// How long a read waits for a delegation. Its client has given up long before, but does not say
/// so, and abandoned reads would pile up during an outage.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// With more sessions than this, a ping waits for a part of the lease to share a round. Otherwise
/// an idle fleet would keep all nodes busy with one round after another.
const FEW_SESSIONS: usize = 16;
const PING_ROUNDS_PER_LEASE: u32 = 50;

/// Requests of one frame that wait for a linearizable round.
#[derive(Default)]
pub(super) struct Round {
    pub reads: Vec<Read>,
    /// Decided, but to be told only after it is sure that nobody else leads.
    pub confirmed: Vec<v1::Response>,
    /// Keeps later lock responses from overtaking those in `confirmed`.
    pub unsent_locks: Option<Arc<()>>,
    pub ping: u64,
    pub weight: usize,
    /// How often its reads have waited for leases.
    pub attempt: usize,
    pub wanted: Option<Wanted>,
}

impl Round {
    pub(super) fn add(&mut self, id: u64, body: Body, opened: Option<Registered>, wishes: Wishes) {
        self.weight += weight(&body);
        self.reads.push(Read {
            id,
            body,
            opened,
            grant: 0,
            has_awaited_writers: false,
            wishes,
        });
    }

    /// Whether the client's own lease proves that this leader is current enough for all of it. A
    /// later leader shows no change before that lease is over, just as for cached responses.
    fn is_within_lease(&self) -> bool {
        let is_covered = |read: &Read| read.wishes.within_lease && may_be_leased(&read.body);
        // A read that has waited for a delegation may depend on its revocation.
        let only_reads = self.ping == 0 && self.confirmed.is_empty() && self.attempt == 0;
        only_reads && self.reads.iter().all(is_covered)
    }

    /// Gives each waiting read a round of its own. One may wait for a whole bucket outage, and
    /// must not delay the others that happened to share its frame.
    pub(super) fn split(
        self,
        waits: Vec<(Read, Vec<Returned>)>,
    ) -> impl Iterator<Item = (Self, Vec<Returned>)> {
        let (attempt, wanted) = (self.attempt, self.wanted.map(Arc::new));
        waits.into_iter().map(move |(read, recalled)| {
            let round = Self {
                reads: vec![read],
                attempt,
                wanted: wanted.as_ref().map(Wanted::continuing),
                ..Self::default()
            };
            (round, recalled)
        })
    }
}

pub(super) struct Read {
    pub id: u64,
    pub body: Body,
    pub opened: Option<Registered>,
    /// The number of the hold that it was granted; 0: none.
    pub grant: u64,
    /// The other writers of the file that it opens have been asked to flush.
    pub has_awaited_writers: bool,
    pub wishes: Wishes,
}

/// What a frame says about one of its requests, in the fields of the same names.
#[derive(Clone, Copy)]
pub(super) struct Wishes {
    pub accepts_unflushed: bool,
    pub wants_read_lease: bool,
    pub keeps_removed: bool,
    pub speculative: bool,
    pub within_lease: bool,
}

impl SessionStream {
    /// A read is not answered. What it registered is taken back.
    pub(super) fn refuse_read(&self, read: &Read, error: FsError) {
        self.take_back_open(read);
        self.respond(read.id, refusal(error));
    }

    /// Waits until the read of a [`Round::split`] round can be tried again, or rejects it.
    pub(super) async fn wait_for_holders(
        self: Arc<Self>,
        round: Round,
        recalled: Vec<Returned>,
    ) -> Result<Done, Failed> {
        match tokio::time::timeout(WAIT_MAX, all_returned(recalled, &self.outbox)).await {
            Ok(returned) => returned.map(|()| Done::Returned(round)),
            Err(_) => {
                for read in &round.reads {
                    self.refuse_read(read, FsError::Busy);
                }
                Ok(Done::Abandoned)
            }
        }
    }

    fn take_back_open(&self, read: &Read) {
        if let (Some(opened), Body::Open(open)) = (read.opened, &read.body)
            && opened.first
        {
            let (session, last) = (self.session, opened.number);
            let wake = self.volume.soft().release(session, open.ino, last);
            self.wake(wake);
        }
    }

    /// Answers what waits for one linearizable round. Reads of what another session holds wait until it is
    /// returned, and take another round.
    pub(super) async fn round(self: Arc<Self>, mut round: Round) -> Result<Done, Failed> {
        let (leader, volume, outbox) = (&self.leader, &self.volume, &self.outbox);
        let session = self.session;
        if !round.reads.is_empty() {
            // Until then somebody may trust what an earlier leader told it, or have its leases.
            volume.caches_known().await;
        }
        let needs_quorum = !round.is_within_lease() || !volume.soft().honors_lease(session);
        let mut reads = std::mem::take(&mut round.reads);
        let wanted = round
            .wanted
            .get_or_insert_with(|| Wanted::new(volume, session));
        if round.attempt == RECALLS_MAX {
            wanted.add(ALL_HOLDS);
        }
        if round.ping != 0 {
            leader.log_contact(volume, session).await;
        }
        // A command that was committed confirms the leader, too.
        if !self.grant(&mut reads).await? && needs_quorum {
            let patience = if round.ping != 0 && volume.soft().sessions.iter().len() > FEW_SESSIONS
            {
                leader.hub.timings().lease / PING_ROUNDS_PER_LEASE
            } else {
                Duration::ZERO
            };
            leader.node.linearizable_with(patience).await?;
        }
        let (mut waits, mut delayed) = (Vec::new(), Vec::new());
        for response in round.confirmed.drain(..) {
            outbox.send(Outgoing::Response(response));
        }
        drop(round.unsent_locks.take());
        if round.ping != 0 {
            self.pong(std::mem::take(&mut round.ping));
        }
        let mut reads_left = reads.into_iter().peekable();
        while reads_left.peek().is_some() {
            let turn: Vec<Read> = reads_left.by_ref().take(READS_PER_TURN).collect();
            let pin = match outbox.is_pinned() {
                true => volume.soft().pin(),
                false => None,
            };
            let (is_shared, removals) = {
                let soft = volume.soft();
                (soft.has_other_holders(session), soft.writers.removals())
            };
            // The lead was lost, and what is complete is not known yet.
            if pin.is_none() && outbox.is_pinned() {
                return Err(Failed::MOVED);
            }
            let mut answer_turn = || match &pin {
                Some(pin) => self.answer_all(&pin.view(), &turn, wanted, false),
                None => leader
                    .records()
                    .snapshot_view(|view| self.answer_all(view, &turn, wanted, is_shared)),
            };
            let is_brief =
                turn.iter().map(|it| weight(&it.body)).sum::<usize>() <= BRIEF_WEIGHT_MAX;
            let (position, answered) = if is_brief {
                answer_turn()
            } else {
                long_work(answer_turn)
            }?;
            let position = match position {
                Some(position) => position,
                // It is a mirror that is loaded anew.
                None if leader.records().volume(volume.id).is_some() => return Err(Failed::MOVED),
                None => Position::START,
            };
            let mut ready = Vec::with_capacity(answered.len());
            for (mut read, (mut answer, mut recalled)) in turn.into_iter().zip(answered) {
                if recalled.is_empty() {
                    recalled = self.await_writers(&mut read, &mut answer, removals);
                }
                if !recalled.is_empty() {
                    waits.push((read, recalled));
                    continue;
                }
                if answer.response.error() != FsError::None {
                    self.take_back_open(&read);
                }
                ready.push((read, answer));
            }
            delayed.extend(self.reveal(ready, position, is_shared).await?);
            if reads_left.peek().is_some() {
                tokio::task::yield_now().await;
            }
        }
        join_all(delayed).await;
        Ok(match waits.is_empty() {
            true => Done::Answered(round.weight),
            false => Done::Held(round, waits),
        })
    }

    /// Answers reads from one view, with the position that it shows. `None`, and everything is stale, without the volume.
    fn answer_all(
        &self,
        view: &impl View,
        reads: &[Read],
        wanted: &mut Wanted,
        is_shared: bool,
    ) -> Result<Answered, Corruption> {
        let (volume, enclosure) = (self.volume.id, self.rights.directory);
        let found = reads::position(view, volume)?;
        let at = found.unwrap_or_default();
        let mut look = Look {
            view,
            at,
            wanted,
            is_shared,
        };
        let mut answers = Vec::with_capacity(reads.len());
        for read in reads {
            let was_held = read.opened.is_some_and(|registered| registered.was_held);
            let answer = reads::answer(view, volume, enclosure, &read.body, was_held)?;
            let mut answer = answer.unwrap_or(Answer {
                response: refusal(FsError::NotSupported),
                told: Vec::new(),
                looked_at: Vec::new(),
            });
            answer.response.position = Some(at.into());
            let recalled = look.recall(read, &mut answer)?;
            answers.push((answer, recalled));
        }
        Ok((found, answers))
    }
}

/// Reads of what another session may hold.
fn may_be_leased(body: &Body) -> bool {
    matches!(
        body,
        Body::Open(_)
            | Body::Lookup(_)
            | Body::GetAttr(_)
            | Body::GetExtents(_)
            | Body::ReadDir(_)
            | Body::Walk(_)
            | Body::Find(_)
            | Body::ListKeys(_)
    )
}

/// The position that a view shows, and answers from it, each with what it has to wait for.
type Answered = (Option<Position>, Vec<(Answer, Vec<Returned>)>);
