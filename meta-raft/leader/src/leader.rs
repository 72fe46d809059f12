//! The parts that sessions and drivers work with.

use std::time::Instant;

use heliofs_proto::ids::NodeId;
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::limits::HOLDS_PER_COMMAND_MAX;
use tokio::sync::watch;

use crate::damage::Damage;
use crate::hub::{Hub, VolumeSessions};
use crate::leadership::Leadership;
use crate::{Node, Records};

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
        let ended = volume.soft().recalls.take_unlogged(if_urgent);
        if !ended.is_empty() && self.records().is_mirror(volume.id) {
            // It is handed over, which may be taken back.
            return volume.soft().recalls.put_back(&ended);
        }
        let logged = ended.chunks(HOLDS_PER_COMMAND_MAX).map(async |holds| {
            let op = Op::Yielded(v1::Yield {
                grants: holds.to_vec(),
            });
            let outcome = self.node.propose(volume.id, op).await.map(|it| it.error());
            if !matches!(outcome, Ok(FsError::None)) {
                tracing::debug!(?outcome, "returned write delegations are not committed yet");
                volume.soft().recalls.put_back(holds);
            }
        });
        futures::future::join_all(logged).await;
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
