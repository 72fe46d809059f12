//! Reads of one frame: they share a linearizable round and a view, and wait for the leases that others hold.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::{Ino, Position, VolumeId};
use heliofs_proto::v1::{self, FsError, request::Body};
use meta_core::{Corruption, View, query};

use super::{Done, SessionStream};
use crate::claims::{self, Claim};
use crate::hub::VolumeSessions;
use crate::interest::StreamId;
use crate::opens::Registered;
use crate::outbox::Outgoing;
use crate::reads::{self, Answer, refusal};
use crate::write_leases::Returned;
use crate::{Failed, Leader};

/// Reads answered from one view before others get the thread.
const READS_PER_TURN: usize = 64;

/// Times that a read waits for leases that are taken again and again; after that it is answered as things are with files, and
/// nobody is granted directories until it is answered.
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
    pub claim: Option<Claim>,
}

pub(super) struct Read {
    pub id: u64,
    pub body: Body,
    pub opened: Option<Registered>,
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

    /// Answers what waits for one linearizable round. Reads of files whose write lease another session holds wait until it is
    /// returned, and take another round.
    pub(super) fn round(&self, mut round: Round) -> impl Future<Output = Done> + Send + use<> {
        let (leader, volume) = (self.leader.clone(), Arc::clone(&self.volume));
        let (session, stream, outbox) = (self.session, self.stream, self.outbox.clone());
        let read_only = self.read_only;
        let enclosure = self.rights.directory;
        async move {
            if round.reads.iter().any(|read| may_be_leased(&read.body)) {
                // Until then somebody whose write lease an earlier leader granted may not be back.
                volume.caches_known().await;
            }
            let by_number = round.reads.iter().map(|read| first_named(&read.body));
            if let Err(found) = claims::cover_anew(&leader, &volume, by_number) {
                return Done::Leave(Failed::Corrupt(found));
            }
            for read in &round.reads {
                if let Body::Open(open) = &read.body
                    && open.write
                    && !read_only
                {
                    volume.soft().grant_lease(session, open.ino);
                }
            }
            let mut reads = std::mem::take(&mut round.reads);
            if let Err(found) = screen_holds(&leader, &volume, (stream, read_only), &mut reads) {
                return Done::Leave(Failed::Corrupt(found));
            }
            let patient = round.attempt < RECALLS_MAX;
            if !patient && round.claim.is_none() {
                round.claim = Some(Claim::of_all_directories(&volume));
            }
            let mut waits = Vec::new();
            // Before the view is taken, which then shows what was written under the lease.
            if !reads.is_empty() {
                hold_back(&volume, (session, patient), &mut reads, &mut waits);
            }
            if let Err(error) = leader.node.linearizable().await {
                return Done::Leave(error.into());
            }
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
                let answered = match &pin {
                    Some(pin) => answer_all(&pin.view(), volume.id, enclosure, &turn),
                    // The lead was lost, and what is complete is not known yet.
                    None if outbox.is_pinned() => {
                        return Done::Leave(Failed::MOVED);
                    }
                    None => leader
                        .records()
                        .snapshot_view(|view| answer_all(view, volume.id, enclosure, &turn)),
                };
                let (position, mut answers) = match answered {
                    Ok((Some(position), answers)) => (position, answers),
                    // It is a mirror that is loaded anew.
                    Ok((None, _)) if leader.records().volume(volume.id).is_some() => {
                        return Done::Leave(Failed::MOVED);
                    }
                    Ok((None, answers)) => (Position::START, answers),
                    Err(corruption) => return Done::Leave(Failed::Corrupt(corruption)),
                };
                if let Err(found) = leader.records().tell_elsewhere(volume.id, &mut answers) {
                    return Done::Leave(Failed::Corrupt(found));
                }
                for (read, (_, answer)) in turn.iter().zip(&answers) {
                    if let (Some(opened), Body::Open(open)) = (read.opened, &read.body)
                        && opened.first
                        && answer.response.error() != FsError::None
                    {
                        let wake = volume.soft().release(session, open.ino, opened.number);
                        leader.hub.wake(&volume, wake);
                    }
                }
                grant_holds(&volume, (stream, position), &turn, &mut answers);
                let by = (session, patient);
                let (mut told, answers) = held_back_by_name(&volume, by, turn, answers, &mut waits);
                let by = (session, stream);
                let leased = volume.tell(by, position, answers, patient).await;
                for (id, recalled) in leased {
                    if let Some(at) = told.iter().position(|read| read.id == id) {
                        waits.push((told.swap_remove(at), recalled));
                    }
                }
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

/// Listings that ask for a lease which they won't get ask for next to nothing instead.
fn screen_holds(
    leader: &Leader,
    volume: &VolumeSessions,
    (stream, read_only): (StreamId, bool),
    reads: &mut [Read],
) -> Result<(), Corruption> {
    for read in reads {
        if let Body::ReadDir(ask) = &mut read.body
            && ask.hold
        {
            // What is answered ahead is answered without a look at the fence store.
            let is_plain = |record: v1::Volume| record.fence.is_none();
            let may_hold = !read_only
                && leader.records().volume(volume.id).is_some_and(is_plain)
                && volume.soft().may_hold(stream, ask.ino, Instant::now());
            let may_defer = |view: &&dyn View| query::may_defer(view, volume.id, Ino(ask.ino));
            if !(may_hold && leader.records().snapshot_view(may_defer)?) {
                (ask.hold, ask.entries_max) = (false, 1);
            }
        }
    }
    Ok(())
}

/// Grants what listings that were read at `position` ask for.
fn grant_holds(
    volume: &VolumeSessions,
    (stream, position): (StreamId, Position),
    reads: &[Read],
    answers: &mut [(u64, Answer)],
) {
    for (read, (_, Answer { response, .. })) in reads.iter().zip(answers) {
        if let Body::ReadDir(ask) = &read.body
            && ask.hold
            && let Some(v1::response::Body::DirPage(page)) = &mut response.body
        {
            let read = (position, ask.after == 0);
            response.write_lease = volume.soft().hold(stream, read, page, Instant::now());
        }
    }
}

/// Takes out the reads of files and directories whose lease another session holds, and recalls that; of directories alone when the
/// reader is not `patient` any more.
fn hold_back(
    volume: &VolumeSessions,
    (session, patient): (u64, bool),
    reads: &mut Vec<Read>,
    waits: &mut Vec<(Read, Vec<Returned>)>,
) {
    let mut soft = volume.soft();
    if soft.no_leases() {
        return;
    }
    for read in std::mem::take(reads) {
        let ino = first_named(&read.body);
        match soft.recall_for_read(session, ino, patient) {
            Some(returned) => waits.push((read, vec![returned])),
            None => reads.push(read),
        }
    }
}

/// The inode that a read is about, or begins at; 0: none.
fn first_named(body: &Body) -> u64 {
    match body {
        Body::Open(ask) => ask.ino,
        Body::GetAttr(ask) => ask.ino,
        Body::GetExtents(ask) => ask.ino,
        Body::Lookup(ask) => ask.parent,
        Body::ReadDir(ask) => ask.ino,
        Body::Find(ask) => ask.directory,
        Body::ListKeys(ask) => ask.directory,
        _ => 0,
    }
}

/// Takes out the answers about files and directories whose lease another session holds, where only the answer says which one it is.
/// Pages of directories leave the attributes of such out: who wants them asks for them one by one. Returns the reads that are left,
/// and their answers.
fn held_back_by_name(
    volume: &VolumeSessions,
    (session, patient): (u64, bool),
    reads: Vec<Read>,
    answers: Vec<(u64, Answer)>,
    waits: &mut Vec<(Read, Vec<Returned>)>,
) -> (Vec<Read>, Vec<(u64, Answer)>) {
    let mut soft = volume.soft();
    if soft.no_leases() {
        return (reads, answers);
    }
    let mut kept = (Vec::new(), Vec::with_capacity(answers.len()));
    for (read, (id, mut answer)) in reads.into_iter().zip(answers) {
        let inos = match &mut answer.response.body {
            Some(v1::response::Body::DirPage(page)) => {
                for entry in &mut page.entries {
                    if soft.is_leased_against(session, entry.ino) {
                        entry.attr = None;
                    }
                }
                Vec::new()
            }
            Some(v1::response::Body::Attr(attr)) => vec![attr.ino],
            // A name in a leased directory may be there or not.
            Some(v1::response::Body::Walk(walk)) => walk.attrs.iter().map(|a| a.ino).collect(),
            Some(v1::response::Body::Found(found)) => found.attrs.iter().map(|a| a.ino).collect(),
            _ => answer.looked_at.iter().map(|ino| ino.0).collect(),
        };
        let recalls = inos.into_iter();
        let recalled: Vec<_> = recalls
            .filter_map(|ino| soft.recall_for_read(session, ino, patient))
            .collect();
        if recalled.is_empty() {
            kept.0.push(read);
            kept.1.push((id, answer));
        } else {
            waits.push((read, recalled));
        }
    }
    kept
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

/// The position that a view shows, and answers from it by request.
type Answered = (Option<Position>, Vec<(u64, Answer)>);

/// Answers reads from one view, with the position that it shows. `None`, and everything is stale, without the volume.
fn answer_all(
    view: &impl View,
    volume: VolumeId,
    enclosure: Option<Ino>,
    reads: &[Read],
) -> Result<Answered, Corruption> {
    let found = reads::position(view, volume)?;
    let position = found.unwrap_or_default();
    let mut answers = Vec::with_capacity(reads.len());
    for read in reads {
        let was_held = read.opened.is_some_and(|registered| registered.was_held);
        let answer = reads::answer(view, volume, enclosure, &read.body, was_held)?;
        let mut answer = answer.unwrap_or(Answer {
            response: refusal(FsError::NotSupported),
            told: Vec::new(),
            looked_at: Vec::new(),
        });
        answer.response.position = Some(position.into());
        answers.push((read.id, answer));
    }
    Ok((found, answers))
}
