//! A session's command: refused at once, or proposed once nothing that others hold is in its way, and answered.

use std::sync::Arc;

use heliofs_proto::ids::SessionId;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::{Corruption, View, keys};
use prost::Message;

use super::{Done, SessionStream};
use crate::claims::{Claim, Way};
use crate::hub::VolumeSessions;
use crate::outbox::Outgoing;
use crate::{Failed, Leader, reads};

/// What a mutation makes that its session gets leases of.
pub(super) enum Makes {
    Nothing,
    File,
    Directory,
    /// The creates of a batch, and which of its changes they are.
    Batch(Vec<(usize, v1::Create)>),
}

impl Makes {
    fn of(command: &v1::Command) -> Self {
        match &command.op {
            Some(Op::Create(op)) if op.kind() == v1::FileKind::File => Self::File,
            Some(Op::Create(op)) if op.kind() == v1::FileKind::Directory => Self::Directory,
            Some(Op::Batch(op)) => {
                let changes = op.changes.iter().enumerate();
                let creates = changes.filter_map(|(at, change)| match &change.op {
                    Some(v1::change::Op::Create(create)) if create.ino != 0 => {
                        Some((at, create.clone()))
                    }
                    _ => None,
                });
                Self::Batch(creates.collect())
            }
            _ => Self::Nothing,
        }
    }
}

impl SessionStream {
    /// Proposes a mutation, unless it is refused at once. `forbidden`: the client's token does not allow it.
    pub(super) fn mutation(
        &self,
        id: u64,
        mut command: v1::Command,
        forbidden: Option<FsError>,
    ) -> Option<impl Future<Output = Done> + Send + use<>> {
        command.volume = self.volume.id.0;
        command.session = self.session;
        let late = self.volume.soft().refuses(&command);
        let refused = reads::refuse_command(&command, self.read_only);
        let refused = refused.or(forbidden).or(late.then_some(FsError::Stale));
        let again = match refused {
            Some(FsError::ReadOnly | FsError::Stale) => {
                answered_before(&self.leader, &self.volume, &command)
            }
            _ => None,
        };
        if again.is_none()
            && let Some(error) = refused
        {
            let position = self.volume.soft().seen();
            let reply = v1::Reply {
                position: Some(position.into()),
                error: error as i32,
                ..Default::default()
            };
            let body = Some(v1::response::Body::Reply(reply));
            self.respond(
                id,
                v1::Response {
                    body,
                    ..Default::default()
                },
            );
            return None;
        }
        let makes = Makes::of(&command);
        let leader = self.leader.clone();
        let volume = Arc::clone(&self.volume);
        let (session, outbox) = (self.session, self.outbox.clone());
        let asks_again = self.asks_again.then(|| outbox.clone());
        Some(async move {
            if let Some(reply) = again {
                let outcome = Ok(reply);
                return Done::Mutation { id, makes, outcome };
            }
            volume.caches_known().await;
            let by = (session, asks_again);
            let way = tokio::select! {
                biased;
                way = Claim::make_way(&leader, &volume, by, &command) => way.map_err(Failed::Corrupt),
                // Nobody waits any more; the client asks again on its next stream.
                () = outbox.closed() => Err(Failed::MOVED),
            };
            // The claim is kept until the command is applied.
            let _claim = match way {
                Ok(Way::Free(claim)) => claim,
                Ok(Way::Leased(leased)) => {
                    // Under this sequence it may have taken effect, before others got the leases.
                    if let Some(reply) = answered_before(&leader, &volume, &command) {
                        let outcome = Ok(reply);
                        return Done::Mutation { id, makes, outcome };
                    }
                    outbox.send(Outgoing::Response(v1::Response {
                        id,
                        leased,
                        ..Default::default()
                    }));
                    return Done::Answered(1);
                }
                Err(leave) => return Done::Leave(leave),
            };
            let outcome = leader.node.propose_for_session(&volume, command).await;
            Done::Mutation { id, makes, outcome }
        })
    }

    /// Sends a command's reply, with the leases of what it made.
    pub(super) fn answer_mutation(
        &self,
        id: u64,
        makes: Makes,
        reply: v1::Reply,
    ) -> Result<(), Failed> {
        if reply.error() == FsError::ReadOnly
            && !self.read_only
            && self.leader.records().is_mirror(self.volume.id)
        {
            // The volume was just handed over. Whoever follows it sends this again where it is written then; others are
            // refused when they come back.
            return Err(Failed::MOVED);
        }
        let gone = reply.error() == FsError::SessionGone;
        let accepted = reply.error() == FsError::None;
        let made = reply.attr.as_ref().filter(|_| accepted);
        let made = made.map_or(0, |attr| attr.ino);
        let applied = if accepted { reply.applied as usize } else { 0 };
        let response = v1::Response {
            id,
            body: Some(v1::response::Body::Reply(reply)),
            ..Default::default()
        };
        let (session, outbox) = (self.session, &self.outbox);
        match makes {
            Makes::File if made != 0 => {
                let mut soft = self.volume.soft();
                soft.answer_create(session, made, outbox, response);
            }
            Makes::Directory if made != 0 => {
                let mut soft = self.volume.soft();
                soft.answer_mkdir(session, made, outbox, response);
            }
            Makes::Batch(made) => {
                let took_effect = made.into_iter().filter(|(at, _)| *at < applied);
                let made: Vec<_> = took_effect.map(|(_, create)| create).collect();
                let mut soft = self.volume.soft();
                soft.answer_batch(session, &made, outbox, response);
            }
            Makes::Nothing | Makes::File | Makes::Directory => {
                outbox.send(Outgoing::Response(response));
            }
        }
        if gone {
            self.outbox.send(Outgoing::SessionEnded);
        }
        Ok(())
    }
}

/// The reply to a command that took effect before the volume was handed over, or before an earlier leader died, and is sent again
/// since that was not heard. Not once another region has taken the volume over: it does not have what took effect here last.
fn answered_before(
    leader: &Leader,
    volume: &VolumeSessions,
    command: &v1::Command,
) -> Option<v1::Reply> {
    let mirror = leader.records().mirror(volume.id);
    if mirror.is_some_and(|mirror| mirror.superseded) {
        return None;
    }
    let key = keys::reply(volume.id, SessionId(command.session), command.sequence);
    let found = leader.records().snapshot_view(|view| {
        let Some(reply) = view.get(&key)? else {
            return Ok(None);
        };
        let unreadable = |error| Corruption::Store(format!("a kept reply: {error}"));
        v1::Reply::decode(reply).map(Some).map_err(unreadable)
    });
    found.unwrap_or_else(|corruption| {
        leader.damage.report("for a session", &corruption);
        None
    })
}
