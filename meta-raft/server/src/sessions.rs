//! A node as its leader's sessions and drivers see it. Their rules are those of `meta-leader`.
//!
//! - [`attach`]: the service; `refusals`: what is refused before it is logged
//! - [`deletions`], [`copies`], [`maintain`]: what sessions ask about the bucket

pub mod attach;
pub mod copies;
pub mod deletions;
pub(crate) mod demand;
pub mod maintain;
mod refusals;

use std::sync::Arc;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use heliofs_proto::ids::{ClusterId, NodeId, Position, VolumeId};
use heliofs_proto::v1::{self, FsError, command::Op, log_item::Item, response};
use meta_core::{Corruption, View};
use meta_leader::chores::Chore;
use meta_leader::{Failed, Leader, Node, Records};
pub use meta_leader::{grace, hub, interest, locks, opens, orphans, outbox, reads, recalls, soft};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;

use crate::core_levels::CoreLevels;
use crate::damage::Damage;
use crate::drivers::reign;
use crate::drivers::trash_names::{self, TrashNames};
use crate::leadership::Leadership;
use crate::mirrors::MirrorBoard;
use crate::proposer::{ProposeError, Proposed, Proposer};
use crate::raft::members::{MembersWatch, addresses};
use crate::read_gate::{ReadError, ReadGate};
use crate::room::Room;
use crate::store::State;
use hub::{Hub, VolumeSessions};

/// What sessions and drivers work with; cheap to clone.
#[derive(Clone)]
pub struct Context {
    /// This node.
    pub node: NodeId,
    /// The records.
    pub state: State,
    /// Proposes commands.
    pub proposer: Proposer,
    /// Makes reads linearizable.
    pub gate: ReadGate,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// Who belongs to the cluster: mounts are told when that changes.
    pub members: MembersWatch,
    /// The soft state.
    pub hub: Hub,
    /// Where damaged records are reported.
    pub damage: Damage,
    /// What the followers of this node's mirrors say of themselves.
    pub mirrors: MirrorBoard,
    /// Which core levels the other nodes and the mirrors know.
    pub core_levels: Arc<CoreLevels>,
    /// Whether the metadata's disks have room.
    pub room: Room,
    /// Removed names that the trash does not hold by itself.
    pub trash_names: Arc<TrashNames>,
}

impl Context {
    /// The rules for sessions, on this node.
    pub(crate) fn leader(&self) -> Arc<Leader> {
        Arc::new(Leader {
            id: self.node,
            node: Box::new(self.clone()),
            hub: self.hub.clone(),
            leadership: self.leadership.clone(),
            damage: self.damage.clone(),
        })
    }

    async fn propose_command(&self, command: v1::Command) -> Result<v1::Reply, ProposeError> {
        match self.proposer.propose(Item::Command(command)).await? {
            Proposed::Reply(reply) => Ok(reply),
            Proposed::Local(other) => Err(ProposeError::Fatal(format!(
                "a command got the unexpected response {other:?}"
            ))),
        }
    }
}

/// A response that says yes.
fn carrying(body: response::Body) -> v1::Response {
    v1::Response {
        body: Some(body),
        ..Default::default()
    }
}

fn store_error(error: std::io::Error) -> Corruption {
    Corruption::Store(error.to_string())
}

impl Node for Context {
    fn propose(&self, volume: VolumeId, op: Op) -> BoxFuture<'_, Result<v1::Reply, ProposeError>> {
        Box::pin(self.propose_command(v1::Command {
            volume: volume.0,
            op: Some(op),
            ..Default::default()
        }))
    }

    fn propose_for_session<'a>(
        &'a self,
        volume: &'a VolumeSessions,
        command: v1::Command,
    ) -> BoxFuture<'a, Result<v1::Reply, ProposeError>> {
        Box::pin(async move {
            let removed = trash_names::left_out(self, volume.id, &command);
            if let Some(refusal) = refusals::no_room(self, volume.id, &command).await? {
                return Ok(refusal);
            }
            let reply = match self.proposer.fences().is_fenced(volume.id) {
                false => self.propose_command(command).await?,
                // Rare, and large.
                true => Box::pin(refusals::propose_fenced(self, volume.id, command)).await?,
            };
            self.trash_names.removed(volume.id, removed, &reply);
            Ok(reply)
        })
    }

    fn has_quorum(&self) -> bool {
        self.gate.has_quorum()
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.gate.linearizable())
    }

    fn linearizable_with(
        &self,
        patience: std::time::Duration,
    ) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.gate.linearizable_with(patience))
    }

    fn fence_left(&self, volume: VolumeId) -> Option<std::time::Duration> {
        self.proposer.fences().left(volume)
    }

    fn discard_silence(&self, volume: VolumeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            // A fenced volume's position stands still, so one entry is enough for a whole outage.
            let head = self
                .state
                .snapshot_view(|view| reads::position(view, volume));
            let discarded = self.state.last_silence_discard(volume);
            if matches!((head, discarded), (Ok(Some(head)), Ok(discarded)) if head == discarded) {
                return Ok(());
            }
            let op = v1::local_command::Op::DiscardSilence(volume.0);
            // It is rejected only if the volume is gone, and its sessions with it.
            self.proposer.propose_local(op).await.map(drop)
        })
    }

    fn peers(&self) -> BoxStream<'static, Vec<String>> {
        let members = WatchStream::new(self.members.clone());
        members.map(|members| addresses(&members)).boxed()
    }

    fn serve<'a>(
        &'a self,
        volume: &'a VolumeSessions,
        session: u64,
        read_only: bool,
        chore: Chore,
    ) -> BoxFuture<'a, Result<v1::Response, Failed>> {
        match chore {
            // A mirror's mounts clean up its own bucket.
            Chore::Deletions(_) if read_only && !self.state.is_dual(volume.id) => {
                Box::pin(async { Ok(reads::refusal(FsError::ReadOnly)) })
            }
            Chore::Deletions(ask) => Box::pin(deletions::serve(self, volume, session, ask)),
            Chore::Copies(ask) => Box::pin(copies::serve(self, volume, session, *ask)),
            Chore::Maintain(ask) => Box::pin(maintain::serve(self, volume, session, ask)),
        }
    }

    fn drivers(&self) -> Vec<BoxFuture<'static, ()>> {
        reign::drivers(self)
    }
}

impl Records for State {
    fn read(&self, read: &mut dyn FnMut(&dyn View)) {
        self.snapshot_view(|view| read(view));
    }

    fn cluster_id(&self) -> Option<ClusterId> {
        Self::cluster_id(self)
    }

    fn copies_on_demand(&self, volume: VolumeId) -> bool {
        self.is_on_demand(volume)
    }

    fn volumes(&self) -> Vec<v1::Volume> {
        Self::volumes(self)
    }

    fn volume(&self, volume: VolumeId) -> Option<v1::Volume> {
        Self::volume(self, volume)
    }

    fn taken_back(&self, volume: VolumeId) -> Result<Option<u64>, Corruption> {
        self.last_take_back(volume)
    }

    fn silence_discarded(&self, volume: VolumeId) -> Result<Position, Corruption> {
        self.last_silence_discard(volume)
    }

    fn tell_elsewhere(
        &self,
        volume: VolumeId,
        answers: &mut [(u64, reads::Answer)],
    ) -> Result<(), Corruption> {
        copies::tell_elsewhere(self, volume, answers)
    }
}
