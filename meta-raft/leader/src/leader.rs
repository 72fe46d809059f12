//! The parts that sessions and drivers work with.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::NodeId;
use heliofs_proto::limits::KERNEL_SLACK;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::limits::HOLDS_PER_COMMAND_MAX;
use tokio::sync::watch;

use crate::damage::Damage;
use crate::hub::{Hub, VolumeSessions};
use crate::leadership::Leadership;
use crate::{Node, ProposeError, Records};

/// Serves sessions in each term that its node leads: run [`Leader::reign`], and give streams to [`Leader::attach`].
pub struct Leader {
    /// Of this node.
    pub id: NodeId,
    /// Commits.
    pub node: Box<dyn Node>,
    /// The soft state.
    pub hub: Hub,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// Where damaged records are reported.
    pub damage: Damage,
}

impl Leader {
    pub(crate) fn records(&self) -> &dyn Records {
        &**self.hub.records()
    }

    /// Logs the holds that are over; `if_urgent`: only if one of them is in somebody's way. What can't be logged now is kept.
    pub(crate) async fn log_yields(&self, volume: &VolumeSessions, if_urgent: bool) {
        let ended = volume.soft().delegations.recalls.take_unlogged(if_urgent);
        if !ended.is_empty() && self.records().is_mirror(volume.id) {
            // It is handed over, which may be taken back.
            return volume.soft().delegations.recalls.put_back(&ended);
        }
        let logged = ended.chunks(HOLDS_PER_COMMAND_MAX).map(async |holds| {
            let op = Op::Yielded(v1::Yield {
                grants: holds.to_vec(),
                ..Default::default()
            });
            let outcome = self.node.propose(volume.id, op).await.map(|it| it.error());
            if !matches!(outcome, Ok(FsError::None)) {
                tracing::debug!(?outcome, "returned write delegations are not committed yet");
                volume.soft().delegations.recalls.put_back(holds);
            }
        });
        futures::future::join_all(logged).await;
    }

    /// Starts to log the queued notes about sessions, unless that is under way. After a failure,
    /// the expiry driver calls this again.
    pub(crate) fn log_notes(self: &Arc<Self>, volume: &Arc<VolumeSessions>) {
        if !volume.soft().claims.begin_writing() {
            return;
        }
        let (leader, volume) = (Arc::clone(self), Arc::clone(volume));
        spawn_boxed(async move {
            loop {
                let notes = volume.soft().claims.take_notes();
                if notes.is_empty() {
                    break;
                }
                if !leader.write_notes(&volume, notes.clone()).await {
                    leader.give_up_notes(&volume, notes).await;
                    volume.noted.notify_waiters();
                    break;
                }
                volume.soft().notes_committed(&notes, Instant::now());
                volume.noted.notify_waiters();
            }
        });
    }

    /// Returns whether they have certainly committed.
    async fn write_notes(&self, volume: &VolumeSessions, notes: Vec<v1::SessionNote>) -> bool {
        if volume.soft().is_over() {
            return false;
        }
        let op = Op::Yielded(v1::Yield {
            notes,
            ..Default::default()
        });
        match self.node.propose(volume.id, op).await.map(|it| it.error()) {
            Ok(FsError::None) => true,
            outcome => {
                tracing::debug!(?outcome, "notes about sessions were not committed");
                false
            }
        }
    }

    /// Lets the sessions whose silence could not be reset renew their leases, once no later leader
    /// will count that silence.
    async fn give_up_notes(&self, volume: &VolumeSessions, notes: Vec<v1::SessionNote>) {
        {
            let mut soft = volume.soft();
            if !soft.claims.is_any_resetting() {
                return soft.claims.failed(notes);
            }
        }
        // Only this task records silence, so this also covers the resets that are queued meanwhile.
        while !volume.soft().is_over() {
            match self.node.discard_silence(volume.id).await {
                // A node that has stopped renews no lease.
                Ok(()) | Err(ProposeError::Fatal(_)) => break,
                Err(error) => tracing::debug!(%error, "cannot discard the recorded silence"),
            }
            tokio::time::sleep(volume.lease / 10).await;
        }
        volume.soft().claims.failed(notes);
    }

    /// Waits until the records no longer call a session silent that has been heard. A lease that it
    /// got before that would not keep the next leader from counting on.
    pub(crate) async fn log_contact(self: &Arc<Self>, volume: &Arc<VolumeSessions>, session: u64) {
        loop {
            let noted = volume.noted.notified();
            if !volume.soft().claims.is_resetting(session) {
                return;
            }
            self.log_notes(volume);
            noted.await;
        }
    }

    /// Ends a session whose client may still be running, which frees its locks, delegations and
    /// open files. Its stream is closed at once, but it ends only when its lease has expired, because
    /// the client may use its caches until then. Returns `false` if there is no such session.
    ///
    /// Errors: it is not known whether the session has ended. Ask the current leader again.
    pub async fn evict(
        self: &Arc<Self>,
        volume: &Arc<VolumeSessions>,
        session: u64,
    ) -> Result<bool, ProposeError> {
        let Some(heard) = volume.soft().begin_eviction(session, Instant::now()) else {
            return Ok(false);
        };
        let (leader, volume) = (Arc::clone(self), Arc::clone(volume));
        // A session that is marked as ending never expires, so this must outlive the caller.
        let ended = spawn_boxed(async move {
            tokio::time::sleep_until((heard + volume.lease + KERNEL_SLACK).into()).await;
            if !volume.soft().is_over() {
                leader.end_session(&volume, session).await;
            }
            !volume.soft().knows(session)
        });
        match ended.await {
            Ok(true) => Ok(true),
            Ok(false) | Err(_) => Err(ProposeError::Unknown),
        }
    }

    /// Ends a session that is marked as ending: by a command, whose application drops the soft state on the way.
    pub async fn end_session(&self, volume: &VolumeSessions, session: u64) {
        let forget = || {
            let wake = volume.soft().end_session(session, Instant::now());
            self.hub.wake(volume, wake);
        };
        if self.records().is_mirror(volume.id) {
            // A mirror's sessions are soft state alone: its records are the source's.
            return forget();
        }
        let facts = volume.soft().facts(session);
        let end = Op::SessionEnd(v1::SessionEnd {
            session,
            host: facts.host,
            mount_point: facts.mount_point,
        });
        loop {
            // What it has returned comes first: behind its end nothing of it takes a position.
            let yields = self.log_yields(volume, false);
            match futures::join!(yields, self.node.propose(volume.id, end.clone())).1 {
                // It ended at once, but some of its cached replies are left.
                Ok(reply) if reply.error() == FsError::None && !reply.done => {}
                Ok(reply) if reply.error() == FsError::None => return,
                Ok(reply) => {
                    // The volume is gone: nothing of the session may stay here either.
                    tracing::debug!(session, error = ?reply.error(), "the command to end a session was rejected");
                    return forget();
                }
                Err(error) => {
                    tracing::debug!(session, %error, "cannot propose the end of a session");
                    return volume.soft().cancel_end(session);
                }
            }
        }
    }
}
