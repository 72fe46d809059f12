//! Calls from peers.

use std::collections::BTreeSet;
use std::pin::Pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use heliofs_proto::v1;
use heliofs_proto::v1::raft_transport_server::RaftTransport;
use meta_transport::Caller;
use openraft::Snapshot;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendError, TransferLeaderRequest};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Response, Status, Streaming};

use super::Raft;
use super::agreement::Agreement;
use super::departure::AppendEnds;
use super::network::{header, hex};
use super::snapshot::incoming::Incoming;
use super::snapshot::{Receiver, disk, on_disk, parse_header};
use super::types::{SnapshotMeta, Vote};
use super::wire::{self, BadMessage, VoteKind};
use crate::grpc::checks::Answer;
use crate::read_gate::{ReadError, ReadGate};
use crate::store::State;
use crate::store::identity::Identity;

/// Shorter than a peer waits for an answer.
const REFUSE_AFTER: Duration = Duration::from_millis(500);

/// Serves `RaftTransport`.
pub struct TransportService {
    raft: Raft,
    state: State,
    reads: ReadGate,
    identity: Identity,
    ends: AppendEnds,
    cancel: CancellationToken,
    pub(crate) incoming: Incoming,
    pub(crate) agreement: Option<Agreement>,
    /// What was said already: whoever is refused asks again many times a second.
    told: Mutex<BTreeSet<String>>,
}

fn bad(error: BadMessage) -> Status {
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("raft has stopped: {error}"))
}

fn text<'m>(metadata: &'m MetadataMap, key: &'static str) -> Result<&'m str, Status> {
    metadata
        .get(key)
        .and_then(|value| value.to_str().ok())
        .ok_or_else(|| Status::invalid_argument(format!("the call lacks the header {key}")))
}

impl TransportService {
    /// Streams end when `cancel` does; `ends` is told of every append stream that ends.
    pub fn new(
        raft: Raft,
        state: State,
        reads: ReadGate,
        identity: Identity,
        ends: AppendEnds,
        cancel: CancellationToken,
    ) -> Self {
        Self {
            incoming: Incoming::new(raft.clone(), state.clone()),
            raft,
            state,
            reads,
            identity,
            ends,
            cancel,
            agreement: None,
            told: Mutex::default(),
        }
    }

    /// The header of a snapshot, unless that contradicts what this node has committed.
    fn offered(&self, header: Option<v1::SnapshotHeader>) -> Result<(Vote, SnapshotMeta), Status> {
        let (vote, meta) = parse_header(header)?;
        match &self.agreement {
            Some(it) if !it.admits_ids(vote, meta.last_log_id.into_iter()) => {
                Err(stopped("this node has another history"))
            }
            _ => Ok((vote, meta)),
        }
    }

    /// Refuses calls that mean another node or another disk, and callers whose id belongs to another disk or who don't prove with a
    /// certificate that they are a node.
    fn check(&self, metadata: &MetadataMap, extensions: &Extensions) -> Result<u64, Status> {
        let to = text(metadata, header::TO)?;
        if to != self.identity.node.to_string() {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not node {to}",
                self.identity.node
            )));
        }
        let from = text(metadata, header::FROM)?;
        if text(metadata, header::TO_STORE)? != hex(&self.identity.store) {
            return Err(Status::permission_denied(self.other_disk(from)));
        }
        let from: u64 = from
            .parse()
            .map_err(|_| Status::invalid_argument("heliofs-from is not a node id"))?;
        let store = text(metadata, header::STORE)?;
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        if let Some(peer) = metrics.membership_config.get_node(&from)
            && hex(&peer.store) != store
        {
            return Err(Status::permission_denied(format!(
                "node {from} is bound to another disk; add the caller under a new id"
            )));
        }
        if let Some(caller) = extensions.get::<Caller>() {
            caller.expect_node().map_err(|why| {
                let refusal = format!("node {from} is rejected: {why}; {}", why.advice());
                if self.told.lock().insert(refusal.clone()) {
                    tracing::error!("{refusal}");
                }
                Status::permission_denied(refusal)
            })?;
        }
        Ok(from)
    }

    /// As [`Self::check`]. Whoever is refused for good asks again at once, a thousand times a second: its answer takes a moment.
    async fn admit(&self, metadata: &MetadataMap, extensions: &Extensions) -> Result<u64, Status> {
        let checked = self.check(metadata, extensions);
        if let Err(status) = &checked
            && status.code() == tonic::Code::PermissionDenied
        {
            tokio::time::sleep(REFUSE_AFTER).await;
        }
        checked
    }

    /// Why node `from`, which knows this one by another disk, is refused: either is out of date.
    fn other_disk(&self, from: &str) -> String {
        let me = self.identity.node;
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let known = metrics.membership_config.get_node(&me);
        if known.is_some_and(|peer| peer.store == self.identity.store) {
            let refusal = format!(
                "the cluster has left node {from} behind: it was offline and knows an earlier \
                 disk of node {me}; start node {from} under a new id with an empty data \
                 directory, and `heliofs raft add` it"
            );
            if self.told.lock().insert(refusal.clone()) {
                tracing::warn!("{refusal}");
            }
            return refusal;
        }
        let refusal = format!(
            "this data directory is not the one that the cluster knows as node {me}, and cannot \
             replace it: it lacks the votes and log entries that the old disk acknowledged. If \
             the old directory still exists, start the node with it. If it is lost: `heliofs raft \
             remove META {me}`, start this node under a new id (--id) with an empty data \
             directory, and `heliofs raft add META ID HOST:PORT`"
        );
        if self.told.lock().insert(refusal.clone()) {
            tracing::error!("{refusal}");
        }
        refusal
    }
}

#[tonic::async_trait]
impl RaftTransport for TransportService {
    type AppendStream = Pin<Box<dyn Stream<Item = Result<v1::AppendResponse, Status>> + Send>>;

    async fn vote(&self, request: Request<v1::VoteRequest>) -> Answer<v1::VoteResponse> {
        self.admit(request.metadata(), request.extensions()).await?;
        let is_unnamed_transfer = wire::is_unnamed_transfer(request.get_ref());
        let (mut vote, kind) = wire::vote_request_from_wire(request.into_inner()).map_err(bad)?;
        if is_unnamed_transfer {
            let own = self.raft.with_raft_state(|state| *state.vote_ref()).await;
            let own = own.map_err(stopped)?;
            let is_before = own.committed && own.leader_id.term + 1 == vote.vote.leader_id.term;
            vote.leadership_transfer_from = is_before.then_some(own);
        }
        let response = match kind {
            VoteKind::PreVote => self.raft.pre_vote(vote).await,
            VoteKind::Vote => self.raft.vote(vote).await,
        };
        let response = response.map_err(stopped)?;
        Ok(Response::new(wire::vote_response_to_wire(&response)))
    }

    async fn append(
        &self,
        request: Request<Streaming<v1::AppendRequest>>,
    ) -> Answer<Self::AppendStream> {
        let from = self.admit(request.metadata(), request.extensions()).await?;
        let end = self.ends.guard();
        let input = request.into_inner().map(move |message| {
            // Goes when the stream goes, whichever side ends it.
            let _end = &end;
            let message = message.map_err(|status| status.to_string())?;
            let checksum = message.prev_checksum;
            let request = wire::append_request_from_wire(message);
            Ok::<_, String>((request.map_err(|error| error.to_string())?, checksum))
        });
        // openraft wants requests, not results: the first that can't be read ends the stream, and the peer opens another.
        let state = (input, self.agreement.clone());
        let input = futures::stream::unfold(state, move |(mut input, agreement)| async move {
            let (request, checksum) = (input.next().await?)
                .inspect_err(|error| tracing::debug!(%error, from, "an append stream ended"))
                .ok()?;
            if let Some(agreement) = &agreement
                && !agreement.admits(&request, checksum).await
            {
                return None;
            }
            Some((request, (input, agreement)))
        });
        let answers = self.raft.stream_append(input).map(|answer| match answer {
            Ok(answer) => {
                if let Err(AppendError::HigherVote(vote)) = &answer {
                    tracing::debug!(%vote, "rejected an append from a stale leader");
                }
                Ok(wire::append_response_to_wire(&answer))
            }
            Err(fatal) => Err(stopped(fatal)),
        });
        let ended = self.cancel.clone().cancelled_owned();
        Ok(Response::new(Box::pin(answers.take_until(ended))))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Answer<v1::SnapshotResponse> {
        let from = self.admit(request.metadata(), request.extensions()).await?;
        let mut chunks = request.into_inner();
        let first = chunks.message().await?;
        let (vote, meta) = self.offered(first.and_then(|chunk| chunk.header))?;
        tracing::info!(from, last = ?meta.last_log_id, "receiving a snapshot");
        let path = self.state.receiving().map_err(disk)?;
        let mut receiver = Receiver::new(path);
        while let Some(chunk) = chunks.message().await? {
            receiver = on_disk(move || receiver.chunk(&chunk).map(|()| receiver)).await?;
        }
        let snapshot = Snapshot {
            meta,
            snapshot: receiver.finish().map_err(disk)?,
        };
        let response = self
            .raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped)?;
        Ok(Response::new(v1::SnapshotResponse {
            vote: Some(wire::vote_to_wire(&response.vote)),
        }))
    }

    async fn transfer_snapshot(
        &self,
        request: Request<v1::TransferSnapshotRequest>,
    ) -> Answer<v1::TransferSnapshotResponse> {
        let from = self.admit(request.metadata(), request.extensions()).await?;
        let request = request.into_inner();
        if let Some(v1::transfer_snapshot_request::Step::Begin(offer)) = &request.step {
            self.offered(offer.header.clone())?;
        }
        let response = self.incoming.step(from, request).await?;
        Ok(Response::new(response))
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Answer<v1::TransferLeaderResponse> {
        self.admit(request.metadata(), request.extensions()).await?;
        let request = request.into_inner();
        let request = TransferLeaderRequest::new(
            wire::vote_from_wire(request.from).map_err(bad)?,
            request.to,
            request.last_log_id.map(wire::log_id_from_wire),
        );
        self.raft
            .handle_transfer_leader(request)
            .await
            .map_err(stopped)?
            .map_err(|refused| Status::aborted(refused.to_string()))?;
        Ok(Response::new(v1::TransferLeaderResponse {}))
    }

    async fn read_index(
        &self,
        request: Request<v1::ReadIndexRequest>,
    ) -> Answer<v1::ReadIndexResponse> {
        self.admit(request.metadata(), request.extensions()).await?;
        let log_id = self.reads.read_index().await.map_err(|error| match error {
            ReadError::NoLeader { .. } => Status::failed_precondition(error.to_string()),
            ReadError::NoQuorum | ReadError::Fatal(_) => Status::unavailable(error.to_string()),
        })?;
        Ok(Response::new(v1::ReadIndexResponse {
            read_log_id: Some(wire::log_id_to_wire(log_id)),
        }))
    }
}
