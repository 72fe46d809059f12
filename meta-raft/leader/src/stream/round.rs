//! Reads of one frame: they share a linearizable round and a view, and wait for the holds of others.

use std::sync::Arc;

use heliofs_proto::ids::{ALL_HOLDS, Ino, Position};
use heliofs_proto::v1::{self, FsError, request::Body};
use meta_core::{Corruption, View};

use super::holds::{self, Look, Wanted};
use super::{Done, SessionStream};
use crate::Failed;
use crate::hub::VolumeSessions;
use crate::opens::Registered;
use crate::outbox::Outgoing;
use crate::reads::{self, Answer, refusal};
use crate::recalls::Returned;

/// Reads answered from one view before others get the thread.
const READS_PER_TURN: usize = 64;

/// Times that a read waits for holds of ever new inodes; after that nobody else is granted any until it is answered.
const RECALLS_MAX: usize = 8;

/// Requests of one frame that wait for a linearizable round.
#[derive(Default)]
pub(super) struct Round {
    pub reads: Vec<Read>,
    /// Decided, but to be told only after it is sure that nobody else leads.
    pub confirmed: Vec<v1::Response>,
    pub ping: u64,
    pub weight: usize,
    /// How often its reads have waited for leases.
    pub attempt: usize,
    pub wanted: Option<Wanted>,
}

pub(super) struct Read {
    pub id: u64,
    pub body: Body,
    pub opened: Option<Registered>,
    /// The number of the hold that it was granted; 0: none.
    pub grant: u64,
}

impl SessionStream {
    /// A read is not answered. What it registered is taken back.
    pub(super) fn refuse_read(&self, read: &Read, error: FsError) {
        if let (Some(opened), Body::Open(open)) = (read.opened, &read.body)
            && opened.first
        {
            let mut soft = self.volume.soft();
            let wake = soft.release(self.session, open.ino, opened.number);
            self.wake(wake);
        }
        self.respond(read.id, refusal(error));
    }

    /// Answers what waits for one linearizable round. Reads of what another session holds wait until it is
    /// returned, and take another round.
    pub(super) fn round(&self, mut round: Round) -> impl Future<Output = Done> + Send + use<> {
        let (leader, volume) = (self.leader.clone(), Arc::clone(&self.volume));
        let (session, stream, outbox) = (self.session, self.stream, self.outbox.clone());
        let enclosure = self.rights.directory;
        async move {
            if round.reads.iter().any(|read| may_be_leased(&read.body)) {
                // Until then somebody may trust what an earlier leader told it, or have its leases.
                volume.caches_known().await;
            }
            let mut reads = std::mem::take(&mut round.reads);
            let wanted = round
                .wanted
                .get_or_insert_with(|| Wanted::new(&volume, session));
            if round.attempt == RECALLS_MAX {
                wanted.add(ALL_HOLDS);
            }
            // A command that was committed confirms the leader, too.
            let confirmed =
                match holds::grant(&leader, &volume, (session, stream), &mut reads).await {
                    Ok(false) => leader.node.linearizable().await.map_err(Failed::from),
                    granted => granted.map(drop),
                };
            if let Err(leave) = confirmed {
                return Done::Leave(leave);
            }
            let mut waits = Vec::new();
            for response in round.confirmed.drain(..) {
                outbox.send(Outgoing::Response(response));
            }
            if round.ping != 0 {
                outbox.send(Outgoing::Pong(std::mem::take(&mut round.ping)));
            }
            let mut reads_left = reads.into_iter().peekable();
            while reads_left.peek().is_some() {
                let turn: Vec<Read> = reads_left.by_ref().take(READS_PER_TURN).collect();
                let pin = match outbox.is_pinned() {
                    true => volume.soft().pin(),
                    false => None,
                };
                let is_shared = volume.soft().has_other_holders(session);
                let answered = match &pin {
                    Some(pin) => {
                        answer_all(&pin.view(), &volume, enclosure, &turn, (wanted, false))
                    }
                    // The lead was lost, and what is complete is not known yet.
                    None if outbox.is_pinned() => {
                        return Done::Leave(Failed::MOVED);
                    }
                    None => leader.records().snapshot_view(|view| {
                        answer_all(view, &volume, enclosure, &turn, (wanted, is_shared))
                    }),
                };
                let (position, answered) = match answered {
                    Ok((Some(position), answers)) => (position, answers),
                    // It is a mirror that is loaded anew.
                    Ok((None, _)) if leader.records().volume(volume.id).is_some() => {
                        return Done::Leave(Failed::MOVED);
                    }
                    Ok((None, answers)) => (Position::START, answers),
                    Err(corruption) => return Done::Leave(Failed::Corrupt(corruption)),
                };
                let mut answers = Vec::with_capacity(answered.len());
                for (read, (answer, recalled)) in turn.into_iter().zip(answered) {
                    if !recalled.is_empty() {
                        waits.push((read, recalled));
                        continue;
                    }
                    if let (Some(opened), Body::Open(open)) = (read.opened, &read.body)
                        && opened.first
                        && answer.response.error() != FsError::None
                    {
                        let wake = volume.soft().release(session, open.ino, opened.number);
                        leader.hub.wake(&volume, wake);
                    }
                    answers.push((read.id, answer));
                }
                if let Err(found) = leader.records().tell_elsewhere(volume.id, &mut answers) {
                    return Done::Leave(Failed::Corrupt(found));
                }
                volume.tell(stream, position, answers).await;
                if reads_left.peek().is_some() {
                    tokio::task::yield_now().await;
                }
            }
            match waits.is_empty() {
                true => Done::Answered(round.weight),
                false => Done::Held(round, waits),
            }
        }
    }
}

/// Reads of what another session may hold a write lease of.
fn may_be_leased(body: &Body) -> bool {
    matches!(
        body,
        Body::Open(_)
            | Body::Lookup(_)
            | Body::GetAttr(_)
            | Body::ReadDir(_)
            | Body::Walk(_)
            | Body::Find(_)
            | Body::ListKeys(_)
    )
}

/// The position that a view shows, and answers from it, each with what it has to wait for.
type Answered = (Option<Position>, Vec<(Answer, Vec<Returned>)>);

/// Answers reads from one view, with the position that it shows. `None`, and everything is stale, without the volume.
fn answer_all(
    view: &impl View,
    volume: &VolumeSessions,
    enclosure: Option<Ino>,
    reads: &[Read],
    (wanted, is_shared): (&mut Wanted, bool),
) -> Result<Answered, Corruption> {
    let found = reads::position(view, volume.id)?;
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
        let answer = reads::answer(view, volume.id, enclosure, &read.body, was_held)?;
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
