//! A node in one term, as the product's leader sees it.

use std::future::{pending, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, iter};
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, FsError, command::Op, maintain::Ask, maintained::Answer};
use meta_core::query::{list_inline, read_inline};
use meta_leader::chores::Chore;
use meta_leader::hub::VolumeSessions;
use meta_leader::leadership::Leadership;
use meta_leader::{Caller, Failed, ProposeError, ReadError, Rights, gather, reads};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::cluster::NODES;
use crate::machine::pause;
use crate::records::{Memory, VOLUME, of_the_system};

/// A command, and who waits for its reply.
pub(crate) type Proposal = (v1::Command, oneshot::Sender<v1::Reply>);

/// See the module.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) term: u64,
    pub(crate) leadership: watch::Sender<Leadership>,
    /// The other nodes no longer hear it.
    pub(crate) cut_off: CancellationToken,
    /// It knows that.
    pub(crate) deposed: CancellationToken,
    pub(crate) died: CancellationToken,
    memory: Memory,
    proposals: mpsc::UnboundedSender<Proposal>,
}

impl Node {
    /// It leads. Returns what it proposes, too.
    pub(crate) fn new(term: u64, memory: Memory) -> (Self, mpsc::UnboundedReceiver<Proposal>) {
        let (proposals, proposed) = mpsc::unbounded_channel();
        let (cut_off, deposed, died) = Default::default();
        let leadership = watch::Sender::new(Leadership::Leader { term });
        let node = Self {
            term,
            leadership,
            cut_off,
            deposed,
            died,
            memory,
            proposals,
        };
        (node, proposed)
    }

    pub(crate) fn step_down(&self) {
        self.deposed.cancel();
        self.leadership.send_replace(Leadership::Follower {
            leader: None,
            term: self.term,
        });
    }

    async fn log(&self, command: v1::Command) -> Result<v1::Reply, ProposeError> {
        let (waiter, reply) = oneshot::channel();
        let proposed = self.proposals.send((command, waiter));
        proposed.map_err(|_| ProposeError::NotLeader { leader: None })?;
        reply.await.map_err(|_| ProposeError::Unknown)
    }

    async fn round(&self) -> Result<(), ReadError> {
        pause(0..4).await;
        if !self.cut_off.is_cancelled() {
            return Ok(());
        }
        self.deposed.cancelled().await;
        Err(ReadError::NoLeader { leader: None })
    }

    async fn maintain(&self, volume: &VolumeSessions, ask: Ask) -> Result<v1::Response, Failed> {
        self.round().await?;
        let memory = self.memory.0.read();
        let (view, id) = (&memory.records, volume.id);
        let answer = Some(match ask {
            Ask::ListInline(ask) => Answer::InlineFiles(list_inline(view, id, &ask)?),
            Ask::ReadInline(ask) => Answer::Inline(read_inline(view, id, &ask)?),
            _ => return Ok(reads::refusal(FsError::NotSupported)),
        });
        Ok(v1::Response {
            body: Some(v1::response::Body::Maintained(v1::Maintained { answer })),
            ..Default::default()
        })
    }

    async fn store(
        &self,
        volume: &VolumeSessions,
        ask: v1::StoreAll,
    ) -> Result<v1::Response, Failed> {
        self.round().await?;
        let until = Instant::now() + Duration::from_millis(ask.wait_ms.into());
        let stored = gather::store_for_copy(volume, &ask, until).await?;
        let answer = Some(Answer::Stored(stored));
        Ok(v1::Response {
            body: Some(v1::response::Body::Maintained(v1::Maintained { answer })),
            ..Default::default()
        })
    }

    /// Dead segments have no time of grace here.
    async fn deletions(
        &self,
        volume: &VolumeSessions,
        session: u64,
        ask: v1::TakeDeletions,
    ) -> Result<v1::Response, Failed> {
        self.round().await?;
        let (mut state, mut soft) = (self.memory.0.write(), volume.soft());
        state.dead.retain(|segment| !ask.done.contains(segment));
        soft.deletions.done(&ask.done);
        let (dead, max) = (state.dead.iter().copied(), ask.segments_max as usize);
        let deletions = v1::Deletions {
            segments: soft.deletions.take(session, dead, max, Instant::now()),
            epoch: soft.seen().epoch.0,
            waiting: 0,
        };
        Ok(v1::Response {
            body: Some(v1::response::Body::Deletions(deletions)),
            ..Default::default()
        })
    }
}

impl meta_leader::Node for Node {
    fn propose(&self, _: VolumeId, op: Op) -> BoxFuture<'_, Result<v1::Reply, ProposeError>> {
        Box::pin(self.log(of_the_system(op)))
    }

    fn propose_for_session<'a>(
        &'a self,
        _: &'a VolumeSessions,
        command: v1::Command,
    ) -> BoxFuture<'a, Result<v1::Reply, ProposeError>> {
        if self.fence_left(VOLUME).is_some_and(|left| left.is_zero()) {
            return Box::pin(std::future::ready(Ok(v1::Reply {
                error: v1::FsError::ReadOnly.into(),
                ..Default::default()
            })));
        }
        Box::pin(self.log(command))
    }

    fn fence_left(&self, _: VolumeId) -> Option<std::time::Duration> {
        let until = self.memory.0.read().fence_until?;
        Some(until.saturating_duration_since(Instant::now()))
    }

    fn linearizable(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(self.round())
    }

    fn peers(&self) -> BoxStream<'static, Vec<String>> {
        iter([NODES.map(str::to_owned).into()]).boxed()
    }

    fn serve<'a>(
        &'a self,
        volume: &'a VolumeSessions,
        session: u64,
        _: bool,
        chore: Chore,
    ) -> BoxFuture<'a, Result<v1::Response, Failed>> {
        match chore {
            Chore::Deletions(ask) => Box::pin(self.deletions(volume, session, ask)),
            Chore::Maintain(v1::Maintain {
                ask: Some(ask @ (Ask::ListInline(_) | Ask::ReadInline(_))),
            }) => Box::pin(self.maintain(volume, ask)),
            Chore::Maintain(v1::Maintain {
                ask: Some(Ask::StoreAll(ask)),
            }) => Box::pin(self.store(volume, ask)),
            Chore::Copies(_) | Chore::Maintain(_) => {
                Box::pin(ready(Ok(reads::refusal(FsError::NotSupported))))
            }
        }
    }

    fn drivers(&self) -> Vec<BoxFuture<'static, ()>> {
        Vec::new()
    }
}

/// Every mount may do everything, for ever.
pub(crate) struct Admin(Rights);

impl Default for Admin {
    fn default() -> Self {
        Self(Rights::all())
    }
}

impl Caller for Admin {
    fn name(&self) -> &str {
        ""
    }

    fn rights(&self) -> &Rights {
        &self.0
    }

    fn check_directory(&self, _: &v1::Hello) -> Result<(), Status> {
        Ok(())
    }

    fn proof(&self, _: VolumeId, _: u64) -> Bytes {
        Bytes::new()
    }

    fn may_resume(&self, _: VolumeId, _: u64, _: &[u8]) -> bool {
        true
    }

    fn lapsed(&self) -> BoxFuture<'_, Status> {
        Box::pin(pending())
    }
}
