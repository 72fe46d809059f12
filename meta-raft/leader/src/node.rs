//! What a leader asks of the node that it runs on.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, command::Op};
use meta_core::Corruption;

use crate::chores::Chore;
use crate::hub::VolumeSessions;
use crate::leadership::Peer;

/// A member of a cluster. It shows each command that it applies to [`crate::hub::Hub::observer`] before it answers it.
pub trait Node: Send + Sync {
    /// Logs, commits and applies a command of the system. Dropping the future does not take it back.
    fn propose(&self, volume: VolumeId, op: Op) -> BoxFuture<'_, Result<v1::Reply, ProposeError>>;

    /// The same for a session's command, which the node may also refuse without logging it, unless it took effect before.
    fn propose_for_session<'a>(
        &'a self,
        volume: &'a VolumeSessions,
        command: v1::Command,
    ) -> BoxFuture<'a, Result<v1::Reply, ProposeError>>;

    /// Ends when the records hold everything that was acknowledged anywhere before the call.
    fn linearizable(&self) -> BoxFuture<'_, Result<(), ReadError>>;

    /// The same for a caller that can wait this long to share a quorum round with others.
    fn linearizable_with(&self, _patience: Duration) -> BoxFuture<'_, Result<(), ReadError>> {
        self.linearizable()
    }

    /// Whether a majority has lately confirmed this leader. Otherwise it cannot serve its clients.
    fn has_quorum(&self) -> bool {
        true
    }

    /// How much longer the lease on the volume's fence marker lasts. `None`: it has no fence store.
    fn fence_left(&self, _volume: VolumeId) -> Option<Duration> {
        None
    }

    /// Commits that the silence of sessions that the volume has recorded so far no longer counts.
    /// This is not part of the volume's history, so no fence store forbids it. The default suits a
    /// node whose proposals fail only when its term ends.
    fn discard_silence(&self, _volume: VolumeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async { Ok(()) })
    }

    /// Where the cluster's nodes are: at once, and after each change.
    fn peers(&self) -> BoxStream<'static, Vec<String>>;

    /// Answers what a session asks about the bucket. `read_only`: it may not change the volume.
    fn serve<'a>(
        &'a self,
        volume: &'a VolumeSessions,
        session: u64,
        read_only: bool,
        chore: Chore,
    ) -> BoxFuture<'a, Result<v1::Response, Failed>>;

    /// The node's own tasks for one term as leader. None ends by itself.
    fn drivers(&self) -> Vec<BoxFuture<'static, ()>>;
}

/// Why an item has no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead: nothing was logged.
    #[error("this node is not the leader")]
    NotLeader {
        /// Who leads, when known.
        leader: Option<Peer>,
    },
    /// Leadership was lost or the node is stopping while the item was in flight: it may or may not take effect.
    #[error("the outcome is unknown: leadership was lost while the command was in flight")]
    Unknown,
    /// The node has stopped.
    #[error("the node has stopped: {0}")]
    Fatal(String),
    /// The volume's fence store does not say that it may be changed here: nothing was logged.
    #[error("{0}")]
    Fenced(String),
}

/// Why a linearizable read is not possible here and now. A read may always be retried.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// No leader is known, or this node lost the lead: ask `leader`, or anybody.
    #[error("this node cannot reach a leader")]
    NoLeader {
        /// Who leads, when known.
        leader: Option<Peer>,
    },
    /// A quorum did not answer in time.
    #[error("a quorum did not confirm the leader in time")]
    NoQuorum,
    /// The node has stopped.
    #[error("the node has stopped: {0}")]
    Fatal(String),
}

/// Why a request has no answer here. Its stream ends, and the client asks again.
#[derive(Debug)]
pub enum Failed {
    /// Another node leads, or this one in a later term: its address, or empty.
    Moved(String),
    /// The records can't be read.
    Corrupt(Corruption),
}

impl Failed {
    /// Nobody is known to lead.
    pub const MOVED: Self = Self::Moved(String::new());

    fn moved_to(leader: Option<Peer>) -> Self {
        leader.map_or(Self::MOVED, |leader| Self::Moved(leader.address))
    }
}

impl From<Corruption> for Failed {
    fn from(corruption: Corruption) -> Self {
        Self::Corrupt(corruption)
    }
}

impl From<ProposeError> for Failed {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::moved_to(leader),
            ProposeError::Unknown | ProposeError::Fatal(_) | ProposeError::Fenced(_) => Self::MOVED,
        }
    }
}

impl From<ReadError> for Failed {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader { leader } => Self::moved_to(leader),
            ReadError::NoQuorum | ReadError::Fatal(_) => Self::MOVED,
        }
    }
}
