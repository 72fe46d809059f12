//! Calls to peers.
//!
//! A peer has three connections: appends with entries, heartbeats and votes, snapshots. A large append or a snapshot thus never
//! holds up a heartbeat.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1;
use heliofs_proto::v1::raft_transport_client::RaftTransportClient;
use meta_transport::Dial;
use meta_transport::accept::overflow::NODE_WINDOW_BYTES;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{LogIdOptionExt, OptionalSend, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use super::append_stream::{Answer, AppendLink};
use super::failed_votes::FailedVotes;
use super::members::MembersWatch;
use super::purge::LogHolds;
use super::snapshot::outgoing::{self, Outgoing, SnapshotBytes};
use super::snapshot::{self, SnapshotData};
use super::types::{LogId, RaftPeer, Snapshot, TypeConfig, Vote};
use super::wire;
use crate::auth::TokenBearer;
use crate::read_gate::ReadError;
use crate::store::identity::Identity;
use crate::store::{LogStore, State};

/// Chunks of a snapshot that wait for the network.
const SNAPSHOT_CHUNKS_AHEAD: usize = 4;
/// The pause before an interrupted transfer of a snapshot continues.
const SNAPSHOT_RETRY: Duration = Duration::from_millis(250);
/// After a snapshot was installed its peer is sent entries by then. From there on openraft keeps what it needs.
const APPENDS_BEGIN_WITHIN: Duration = Duration::from_secs(30);
/// Windows that hold a few of the largest appends, so that a round trip does not limit the rate.
const WINDOW_BYTES: u32 = NODE_WINDOW_BYTES;

/// Metadata keys of every call between nodes.
pub mod header {
    /// The caller's node id.
    pub const FROM: &str = "heliofs-from";
    /// The caller's store uuid, hex.
    pub const STORE: &str = "heliofs-store";
    /// The node id that the caller means to talk to.
    pub const TO: &str = "heliofs-to";
    /// The store uuid, hex, that the caller means to talk to: an id whose disk was replaced must not take its place.
    pub const TO_STORE: &str = "heliofs-to-store";
}

/// 16 bytes as 32 hex digits.
pub fn hex(bytes: &[u8; 16]) -> String {
    hex::encode(bytes)
}

/// Adds the token and who talks to whom.
#[derive(Clone)]
pub struct PeerHeaders {
    token: TokenBearer,
    from: MetadataValue<Ascii>,
    store: MetadataValue<Ascii>,
    to: MetadataValue<Ascii>,
    to_store: MetadataValue<Ascii>,
}

impl Interceptor for PeerHeaders {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut request = self.token.call(request)?;
        let metadata = request.metadata_mut();
        metadata.insert(header::FROM, self.from.clone());
        metadata.insert(header::STORE, self.store.clone());
        metadata.insert(header::TO, self.to.clone());
        metadata.insert(header::TO_STORE, self.to_store.clone());
        Ok(request)
    }
}

/// A client for one peer.
pub type PeerClient = RaftTransportClient<InterceptedService<Channel, PeerHeaders>>;

/// What every call to a peer needs.
#[derive(Clone)]
pub struct Dialer {
    identity: Identity,
    token: TokenBearer,
    dial: Dial,
    connect_timeout: Duration,
    /// No answer to an append for this long means that the connection is dead.
    idle_max: Duration,
    holds: LogHolds,
    members: MembersWatch,
    pub(crate) failed_votes: Arc<FailedVotes>,
    pub(crate) snapshot_bytes: SnapshotBytes,
    /// This node's log, for the checksums with which replication begins.
    pub(crate) log: Option<LogStore>,
}

impl Dialer {
    /// `patience` bounds how long a dead connection goes unnoticed. `holds` are of this node's log.
    pub fn new(
        identity: Identity,
        token: TokenBearer,
        dial: Dial,
        patience: Duration,
        holds: LogHolds,
        members: MembersWatch,
    ) -> Self {
        Self {
            holds,
            members,
            identity,
            token,
            dial: dial.with_cached_names(),
            failed_votes: Arc::new(FailedVotes::new()),
            snapshot_bytes: SnapshotBytes::new(),
            log: None,
            connect_timeout: patience / 2,
            idle_max: patience,
        }
    }

    /// How long a peer may take to respond.
    pub(crate) fn patience(&self) -> Duration {
        self.idle_max
    }

    /// The endpoint at `address` (`host:port`), with settings for many small frames.
    pub fn endpoint(&self, address: &str) -> Result<Endpoint, tonic::transport::Error> {
        Ok(Endpoint::from_shared(format!("http://{address}"))?
            .tcp_nodelay(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keep_alive_interval(self.idle_max)
            .keep_alive_timeout(self.idle_max)
            .keep_alive_while_idle(true))
    }

    /// Connects now.
    pub async fn connect(&self, endpoint: Endpoint) -> Result<Channel, tonic::transport::Error> {
        self.dial.connect(endpoint, self.connect_timeout).await
    }

    fn client(&self, target: u64, peer: &RaftPeer) -> Result<PeerClient, tonic::transport::Error> {
        let uuid = |store: &[u8; 16]| {
            MetadataValue::try_from(hex(store)).expect("hex digits are visible ASCII")
        };
        let headers = PeerHeaders {
            token: self.token.clone(),
            from: self.identity.node.into(),
            store: uuid(&self.identity.store),
            to: target.into(),
            to_store: uuid(&peer.store),
        };
        // Connects at the first call and again whenever the connection is lost.
        let endpoint = self.endpoint(&peer.address)?;
        let channel = self.dial.connect_lazy(endpoint, self.connect_timeout);
        Ok(RaftTransportClient::with_interceptor(channel, headers)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

/// Finds peers by id, for calls that openraft does not make.
#[derive(Clone)]
pub struct Peers {
    dialer: Dialer,
    state: State,
    clients: Arc<Mutex<HashMap<u64, (RaftPeer, PeerClient)>>>,
}

impl Peers {
    /// Addresses are looked up in the membership of `state`.
    pub fn new(dialer: Dialer, state: State) -> Self {
        Self {
            dialer,
            state,
            clients: Arc::default(),
        }
    }

    /// A client for a member.
    fn client(&self, id: u64) -> Option<PeerClient> {
        let (_, membership) = self.state.applied();
        let peer = membership.get_node(&id)?;
        let mut clients = self.clients.lock();
        if let Some((known, client)) = clients.get(&id)
            && known == peer
        {
            return Some(client.clone());
        }
        let client = self.dialer.client(id, peer).ok()?;
        clients.insert(id, (peer.clone(), client.clone()));
        Some(client)
    }

    /// Asks the leader up to which entry a read must wait.
    pub(crate) async fn read_index(
        &self,
        leader: u64,
        within: Duration,
    ) -> Result<LogId, ReadError> {
        let none = || ReadError::NoLeader { leader: None };
        let mut client = self.client(leader).ok_or_else(none)?;
        let call = client.read_index(v1::ReadIndexRequest {});
        let response = timeout(within, call)
            .await
            .map_err(|_| ReadError::NoQuorum)?
            .map_err(|status| {
                tracing::debug!(%status, leader, "the leader did not respond to a read-index request");
                none()
            })?;
        let log_id = response.into_inner().read_log_id.ok_or_else(none)?;
        Ok(wire::log_id_from_wire(log_id))
    }
}

/// How often a heartbeat carries the commit index. Every linearizable read sends a heartbeat, which
/// would otherwise make the followers apply each entry alone. The append stream tells them of each
/// commit anyway, so only a follower that has restarted depends on this.
const HEARTBEAT_COMMIT_EVERY: Duration = Duration::from_millis(100);

impl RaftNetworkFactory<TypeConfig> for Dialer {
    type Network = PeerNetwork;

    // Each network has a connection of its own: openraft makes one for replication, one for heartbeats, one for snapshots.
    async fn new_client(&mut self, target: u64, node: &RaftPeer) -> PeerNetwork {
        PeerNetwork {
            target,
            client: self.client(target, node).map_err(|error| error.to_string()),
            peer: node.clone(),
            link: None,
            acknowledged: Arc::default(),
            commit_due: None,
            dialer: self.clone(),
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftPeer) -> PeerNetwork {
        PeerNetwork {
            commit_due: Some(Instant::now()),
            ..self.new_client(target, node).await
        }
    }
}

/// One connection to one peer.
pub struct PeerNetwork {
    target: u64,
    peer: RaftPeer,
    /// Or why its address can't be used.
    client: Result<PeerClient, String>,
    link: Option<AppendLink>,
    acknowledged: Arc<Acknowledged>,
    /// On a connection for heartbeats: when the next one may carry the commit index.
    commit_due: Option<Instant>,
    dialer: Dialer,
}

/// How far a peer has said in this term that its log is durable: the index behind it.
#[derive(Default)]
struct Acknowledged(AtomicU64);

impl Acknowledged {
    /// openraft sends a peer again what it has lost. Unless an operator has restored its disk, that disk
    /// cannot be trusted, so somebody must hear of it.
    fn hear(&self, target: u64, answer: &AppendResult<TypeConfig>) {
        match answer {
            Ok(Some(matching)) => {
                self.0.fetch_max(matching.index + 1, Ordering::Relaxed);
            }
            Err(AppendError::Conflict { log_id: at, .. })
                if at.index < self.0.load(Ordering::Relaxed) =>
            {
                let had = self.0.swap(0, Ordering::Relaxed);
                tracing::error!(
                    node = target,
                    lacks = at.index,
                    acknowledged_below = had,
                    "the node lost log entries that it had acknowledged, and is sent them again. If \
                     it was not restored from an image, its disk confirms a sync without persisting \
                     the data: replace the node"
                );
            }
            Ok(None) | Err(_) => {}
        }
    }
}

/// How a call to a peer ends, as openraft wants to hear it.
pub(super) type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// What a failed call means for openraft: a peer that refuses or is away is left alone for a while.
pub(super) fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        tonic::Code::Cancelled | tonic::Code::DeadlineExceeded | tonic::Code::Aborted => {
            RPCError::Network(NetworkError::new(status))
        }
        _ => RPCError::Unreachable(Unreachable::new(status)),
    }
}

pub(super) fn bad(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(error))
}

/// The outcome of a call that had a time limit. `late` says what did not happen within it.
fn in_time<T>(outcome: Result<Result<T, Status>, Elapsed>, late: &str) -> RpcResult<T> {
    let answer = outcome.map_err(|_| bad(late))?;
    answer.map_err(|status| rpc_error(&status))
}

impl PeerNetwork {
    /// openraft keeps this connection when the peer's address changes.
    fn follow_peer(&mut self) {
        let members = self.dialer.members.borrow().clone();
        if let Some(peer) = members.get(&self.target)
            && *peer != self.peer
        {
            let client = self.dialer.client(self.target, peer);
            self.client = client.map_err(|error| error.to_string());
            self.peer = peer.clone();
            self.link = None;
        }
    }

    fn client(&mut self) -> RpcResult<PeerClient> {
        self.follow_peer();
        self.client
            .clone()
            .map_err(|error| RPCError::Unreachable(Unreachable::from_string(error)))
    }

    async fn any_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
        kind: wire::VoteKind,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let mut client = self.client()?;
        let request = wire::vote_request_to_wire(&rpc, kind);
        let response = timeout(option.soft_ttl(), client.vote(request)).await;
        let (failed, address) = (&self.dialer.failed_votes, &self.peer.address);
        match &response {
            Ok(Ok(_)) => {}
            Ok(Err(status)) => failed.rejected(self.target, address, status),
            Err(_) => failed.timed_out(self.target, address, option.soft_ttl()),
        }
        let response = in_time(response, "a vote request timed out")?;
        wire::vote_response_from_wire(response.into_inner()).map_err(bad)
    }

    /// Returns the peer's vote. Fails after `stall_max` without progress.
    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        stall_max: Duration,
    ) -> RpcResult<Vote> {
        // openraft does not keep what the peer needs next.
        let next = snapshot.meta.last_log_id.next_index();
        let hold = self.dialer.holds.hold_for_joining(next);
        let header = snapshot::header(&vote, &snapshot.meta);
        let data = snapshot.snapshot;
        let vote = match self.resumes_snapshots().await {
            Ok(true) => self.send_blocks(data, header, stall_max).await?,
            Ok(false) => self.send_chunks(data, header, stall_max).await?,
            Err(error) => {
                // openraft takes a checkpoint for each attempt, which flushes the state and pauses
                // the apply task. The next one therefore waits until the peer is back.
                drop((hold, data));
                tracing::info!(node = self.target, %error, "waiting for a node that needs a snapshot");
                while self.resumes_snapshots().await.is_err() {
                    tokio::time::sleep(SNAPSHOT_RETRY).await;
                }
                return Err(error);
            }
        };
        spawn_boxed(async move {
            tokio::time::sleep(APPENDS_BEGIN_WITHIN).await;
            drop(hold);
        });
        wire::vote_from_wire(vote).map_err(bad)
    }

    /// `false` means that the peer is of an earlier release.
    async fn resumes_snapshots(&mut self) -> RpcResult<bool> {
        let (client, probe) = (self.client()?, v1::TransferSnapshotRequest::default());
        match outgoing::call(client, probe, self.dialer.idle_max).await {
            Ok(_) => Ok(true),
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(false),
            Err(status) => Err(rpc_error(&status)),
        }
    }

    /// Retries with the same checkpoint, because compactions replace the files of a later one.
    async fn send_blocks(
        &mut self,
        data: SnapshotData,
        header: v1::SnapshotHeader,
        stall_max: Duration,
    ) -> RpcResult<Option<v1::RaftVote>> {
        let bytes = self.dialer.snapshot_bytes.clone();
        let transfer = Outgoing::new(data, header, stall_max, bytes).await;
        let mut transfer = transfer.map_err(|status| rpc_error(&status))?;
        let mut logged = None;
        loop {
            let client = self.client()?;
            let status = match transfer.attempt(&client).await {
                Ok(vote) => return Ok(vote),
                Err(status) => status,
            };
            if logged.replace(status.code()) != Some(status.code()) {
                tracing::warn!(node = self.target, %status, "the transfer of a snapshot was interrupted");
            }
            if transfer.is_stalled() || status.code() == tonic::Code::Unimplemented {
                return Err(rpc_error(&status));
            }
            tokio::time::sleep(SNAPSHOT_RETRY).await;
        }
    }

    /// Sends a snapshot as one stream, which is all that earlier releases accept.
    async fn send_chunks(
        &mut self,
        data: SnapshotData,
        header: v1::SnapshotHeader,
        stall_max: Duration,
    ) -> RpcResult<Option<v1::RaftVote>> {
        let mut client = self.client()?;
        let (sender, receiver) = mpsc::channel(SNAPSHOT_CHUNKS_AHEAD);
        let progressed = Arc::new(Mutex::new(Instant::now()));
        let (progress, sent) = (progressed.clone(), self.dialer.snapshot_bytes.sent.clone());
        let target = self.target;
        // Reading files blocks; the channel's bound keeps it in step with the network. A failure shows as a stream that ends
        // without its last chunk, which the receiver refuses.
        tokio::task::spawn_blocking(move || {
            let read = snapshot::read_chunks(data.path(), header, |chunk| {
                *progress.lock() = Instant::now();
                sent.inc_by(chunk.data.len() as u64);
                sender.blocking_send(chunk).is_ok()
            });
            if let Err(error) = read {
                tracing::error!(%error, target, "cannot read a snapshot");
            }
        });
        let mut call = std::pin::pin!(client.install_snapshot(ReceiverStream::new(receiver)));
        loop {
            let left = stall_max.saturating_sub(progressed.lock().elapsed());
            let response = timeout(left, &mut call).await;
            if response.is_ok() || left.is_zero() {
                return Ok(in_time(response, "the snapshot made no progress")?
                    .into_inner()
                    .vote);
            }
        }
    }

    async fn link(&mut self) -> RpcResult<&mut AppendLink> {
        self.follow_peer();
        // Answers that nobody waited for would be taken for those of the next requests.
        if let Some(link) = self.link.take().filter(AppendLink::is_idle) {
            return Ok(self.link.insert(link));
        }
        let open = AppendLink::open(self.client()?);
        let opened = timeout(self.dialer.idle_max, open).await;
        let link = in_time(opened, "opening the append stream timed out")?;
        Ok(self.link.insert(link))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Answer {
        let input = Box::pin(futures::stream::once(async move { rpc }));
        let mut answers = self.stream_append(input, option).await?;
        match answers.next().await {
            Some(answer) => answer,
            None => Err(bad("the append stream ended without a response")),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, Answer>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            let (idle_max, target) = (self.dialer.idle_max, self.target);
            let acknowledged = Arc::clone(&self.acknowledged);
            // openraft holds requests to a peer that is away back for a while: whoever connects without one does so without a pause.
            let Some(mut first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            match &mut self.commit_due {
                Some(due) if Instant::now() < *due => first.leader_commit = None,
                Some(due) => *due = Instant::now() + HEARTBEAT_COMMIT_EVERY,
                None => {}
            }
            let checksum = match (&self.dialer.log, first.prev_log_id) {
                (Some(log), Some(prev)) if self.commit_due.is_none() => {
                    super::agreement::checksum(log, prev).await
                }
                _ => None,
            };
            let checksum = first.prev_log_id.zip(checksum);
            let input = futures::stream::iter([first]).chain(input);
            let link = self.link().await?;
            link.checksum = checksum;
            let answers = link.run(input, idle_max).inspect(move |answer| {
                if let Ok(answer) = answer {
                    acknowledged.hear(target, answer);
                }
            });
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.any_vote(rpc, option, wire::VoteKind::Vote).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.any_vote(rpc, option, wire::VoteKind::PreVote).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            sent = self.send_snapshot(vote, snapshot, option.hard_ttl()) => {
                Ok(SnapshotResponse::new(sent?))
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let mut client = self.client()?;
        let request = v1::TransferLeaderRequest {
            from: Some(wire::vote_to_wire(req.from_leader())),
            to: *req.to_node_id(),
            last_log_id: req.last_log_id().copied().map(wire::log_id_to_wire),
        };
        let response = timeout(option.soft_ttl(), client.transfer_leader(request)).await;
        in_time(response, "a leadership transfer request timed out")?;
        Ok(Ok(()))
    }
}
