//! A session's command: refused at once, or proposed until no hold of another session is in its way, and answered.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::SessionId;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, FsError, change::Op as Change, command::Op};
use meta_core::{Corruption, View, keys};
use prost::Message;

use super::holds::Wanted;
use super::{Done, SessionStream, all_returned};
use crate::allowance::Turn;
use crate::confined::numbers_of_command;
use crate::outbox::Outgoing;
use crate::volume_state::confirming::Outdates;
use crate::volume_state::replying::Wants;
use crate::volume_state::{Makes, Wake};
use crate::{Failed, reads};

/// What was returned is kept for so long for a session that is about to ask again: others could take it again and again.
const ASKS_AGAIN_WITHIN: Duration = Duration::from_secs(1);

/// How long a rejection for lack of space waits for a reaper that fails or is far behind. A client
/// gets two of them in a row, and should see them instead of its own timeout.
const FREEING_WAIT: Duration = Duration::from_secs(3);

impl SessionStream {
    /// Proposes a mutation, unless it is refused at once. `forbidden`: the client's token does not allow it.
    pub(super) fn mutation(
        self: &Arc<Self>,
        id: u64,
        mut command: v1::Command,
        forbidden: Option<FsError>,
        turn: Option<Arc<Turn>>,
    ) -> Option<impl Future<Output = Result<Done, Failed>> + Send + use<>> {
        command.volume = self.volume.id.0;
        command.session = self.session;
        command.asks_again = self.asks_again;
        let late = {
            let soft = self.volume.soft();
            soft.screen(&mut command);
            soft.refuses(&command)
        };
        let refused = reads::refuse_command(&command, self.read_only);
        let refused = refused.or(forbidden).or(late.then_some(FsError::Stale));
        let again = match refused {
            Some(FsError::ReadOnly | FsError::Stale) => self.answered_before(&command),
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
            self.respond(id, reads::carrying(v1::response::Body::Reply(reply)));
            return None;
        }
        let (makes, outdates) = (Makes::of(&command), Outdates::of(&command));
        let reserves = match &command.op {
            Some(Op::Reserve(op)) => op.bytes,
            _ => 0,
        };
        let stream = Arc::clone(self);
        Some(async move {
            let reply = match again {
                Some(reply) => reply,
                // No reply: the client sends it again elsewhere, under the same sequence.
                None => {
                    let is_admitted = stream.screen_for_fence(&mut command)?;
                    let mut reply = stream.propose(id, command).await?;
                    // The mount then returns the delegations that it had before the fence store.
                    reply.deferrable &= is_admitted;
                    reply
                }
            };
            // Waiting for other clients' caches does not use the log.
            drop(turn);
            if matches!(reply.error(), FsError::NoSpace | FsError::QuotaExceeded)
                || reply.granted.is_some_and(|it| it.bytes < reserves)
            {
                stream.wait_for_freed_space().await;
            }
            let outdated = outdates.given(&reply);
            stream.volume.caches_dropped(stream.session, outdated).await;
            let seq = reply.position.unwrap_or_default().seq;
            let barrier = stream
                .volume
                .soft()
                .grants
                .before_reply(stream.session, seq);
            barrier.passed().await;
            Ok(Done::Mutation { id, makes, reply })
        })
    }

    /// Delays a rejection for lack of space, so that the client's next attempt finds the space of
    /// all files that were removed before. Removals themselves thus never wait for the reaper.
    async fn wait_for_freed_space(&self) {
        if self.leader.records().is_mirror(self.volume.id) {
            // Its source reaps for it.
            return;
        }
        self.wake(Wake::reaper(true));
        let freed = tokio::time::timeout(FREEING_WAIT, self.volume.removed_files_freed());
        if freed.await.is_err() {
            tracing::debug!(volume = %self.volume.id, "removed files are not freed in time");
        }
    }

    /// Withholds new directories from a client that the fence store does not admit, and returns
    /// `false` then.
    fn screen_for_fence(&self, command: &mut v1::Command) -> Result<bool, Corruption> {
        let (accepts_terms, creates) = match &mut command.op {
            Some(Op::Create(op)) if op.kind() == v1::FileKind::Directory => {
                (op.accepts_terms, vec![op])
            }
            Some(Op::Batch(batch)) => {
                let accepts_terms = batch.changes.iter().all(|it| it.accepts_terms);
                let creates = batch.changes.iter_mut().filter_map(|it| match &mut it.op {
                    Some(Change::Create(op)) if op.kind() == v1::FileKind::Directory => Some(op),
                    _ => None,
                });
                (accepts_terms, creates.collect())
            }
            _ => return Ok(true),
        };
        let is_admitted = self.fence_admits(accepts_terms)?;
        for create in creates {
            create.hold &= is_admitted;
        }
        Ok(is_admitted)
    }

    /// Sends a command's reply.
    pub(super) fn answer_mutation(
        &self,
        id: u64,
        grants: (Makes, Wants),
        reply: v1::Reply,
    ) -> Result<(), Failed> {
        if !reply.held.is_empty() {
            let response = v1::Response {
                leased: reply.held.iter().map(|hold| hold.ino).collect(),
                ..Default::default()
            };
            self.respond(id, response);
            return Ok(());
        }
        if reply.error() == FsError::ReadOnly
            && !self.read_only
            && self.leader.records().is_mirror(self.volume.id)
        {
            // The volume was just handed over. Whoever follows it sends this again where it is written then; others are
            // refused when they come back.
            return Err(Failed::MOVED);
        }
        let gone = reply.error() == FsError::SessionGone;
        self.volume
            .soft()
            .reply((self.session, id), &self.outbox, grants, reply);
        if gone {
            self.outbox.send(Outgoing::SessionEnded);
        }
        Ok(())
    }

    /// Proposes a command. The core refuses it while others hold what it names, and they are asked for that. A session that asks again is
    /// told so, and one command holds up none of its others; for the rest it is proposed again when the holds are returned.
    async fn propose(&self, id: u64, mut command: v1::Command) -> Result<v1::Reply, Failed> {
        let (leader, volume) = (&self.leader, &self.volume);
        volume.caches_known().await;
        let (session, asks_again) = (command.session, command.asks_again);
        let mut wanted = Wanted::new(volume, session);
        if let Some(Op::Rename(rename)) = &command.op {
            let held = self.recall_below(rename, &mut wanted).await?;
            if !held.is_empty() {
                return self.postpone(&command, held).await;
            }
        }
        if let Some(top) = self.tree_of(&command)? {
            tokio::select! {
                biased;
                returned = wanted.recall_directories(top) => returned?,
                () = self.outbox.closed() => return Err(Failed::MOVED),
            }
        }
        let mut recalled = Vec::new();
        loop {
            all_returned(recalled, &self.outbox).await?;
            recalled = volume.soft().wait_for_earlier(session, || named(&command));
            if !recalled.is_empty() {
                continue;
            }
            if let Some(reply) = self.flush_before(id, &command).await? {
                return self.withhold(&command, reply).await;
            }
            let proposed = match asks_again {
                true => std::mem::take(&mut command),
                false => command.clone(),
            };
            // In this order, and mostly in one entry of the log.
            let yields = leader.log_yields(volume, true);
            let ((), reply) =
                futures::join!(yields, leader.node.propose_for_session(volume, proposed));
            let reply = reply?;
            if reply.held.is_empty() {
                return Ok(reply);
            }
            let at = reply.position.unwrap_or_default().into();
            recalled = wanted.recall(&reply.held, at);
            if asks_again {
                let outbox = self.outbox.clone();
                spawn_boxed(async move {
                    if all_returned(recalled, &outbox).await.is_ok() {
                        tokio::time::sleep(ASKS_AGAIN_WITHIN).await;
                    }
                    drop(wanted);
                });
                return Ok(reply);
            }
        }
    }

    /// The reply that makes the session send the command again, after it has waited for `held`.
    async fn postpone(
        &self,
        command: &v1::Command,
        held: Vec<v1::Grant>,
    ) -> Result<v1::Reply, Failed> {
        let waiting = v1::Reply {
            held,
            ..Default::default()
        };
        self.withhold(command, waiting).await
    }

    /// Responds with `reply` instead of proposing `command`, unless that has taken effect already.
    async fn withhold(&self, command: &v1::Command, reply: v1::Reply) -> Result<v1::Reply, Failed> {
        // The session will use a new sequence, so this one must never take effect. An attempt from
        // an earlier stream has been applied once an empty command has.
        let empty = Op::Yielded(v1::Yield::default());
        self.leader.node.propose(self.volume.id, empty).await?;
        Ok(self.answered_before(command).unwrap_or(reply))
    }

    /// The reply to a command that took effect before the volume was handed over, or before an earlier leader died, and is sent again
    /// since that was not heard. Not once another region has taken the volume over: it does not have what took effect here last.
    fn answered_before(&self, command: &v1::Command) -> Option<v1::Reply> {
        let (leader, volume) = (&self.leader, &self.volume);
        let mirror = leader.records().mirror(volume.id);
        if mirror.is_some_and(|mirror| mirror.superseded) {
            return None;
        }
        let key = keys::reply(volume.id, SessionId(command.session), command.sequence);
        let found = leader.records().snapshot_view(|view| {
            let Some(reply) = view.get(&key)? else {
                return Ok(None);
            };
            let unreadable = |error| Corruption::Store(format!("a cached reply: {error}"));
            v1::Reply::decode(reply).map(Some).map_err(unreadable)
        });
        found.unwrap_or_else(|corruption| {
            leader.damage.report("records for a session", &corruption);
            None
        })
    }
}

/// The inodes that a command names by their numbers.
pub(crate) fn named(command: &v1::Command) -> Vec<u64> {
    let of_change = |change: &v1::Change| match &change.op {
        Some(Change::Create(v1::Create { parent, .. }) | Change::Link(v1::Link { parent, .. })) => {
            vec![*parent]
        }
        Some(Change::Unlink(op)) => vec![op.parent, change.ino],
        Some(Change::Rename(op)) => vec![op.parent, op.new_parent, change.ino],
        Some(Change::SetAttr(op)) => vec![op.ino],
        Some(Change::Commit(file)) => vec![file.ino],
        None => Vec::new(),
    };
    match &command.op {
        Some(Op::Batch(batch)) => batch.changes.iter().flat_map(of_change).collect(),
        _ => {
            let mut command = command.clone();
            let numbers = numbers_of_command(&mut command).unwrap_or_default();
            numbers.into_iter().map(|ino| *ino).collect()
        }
    }
}
