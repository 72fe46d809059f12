//! The parts that sessions and drivers work with.

use std::time::Instant;

use heliofs_proto::ids::NodeId;
use heliofs_proto::v1::{self, FsError, command::Op};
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
            match self.node.propose(volume.id, end.clone()).await {
                // It ended at once, but some of its cached replies are left.
                Ok(reply) if reply.error() == FsError::None && !reply.done => {}
                Ok(reply) if reply.error() == FsError::None => return,
                Ok(reply) => {
                    // The volume is gone: nothing of the session may stay here either.
                    tracing::debug!(session, error = ?reply.error(), "a session's end was refused");
                    return forget();
                }
                Err(error) => {
                    tracing::debug!(session, %error, "a session's end could not be proposed");
                    return volume.soft().cancel_end(session);
                }
            }
        }
    }
}
