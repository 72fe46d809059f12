//! Starts and stops a node: stores, Raft, services, drivers.
//!
//! Start: log, state, Raft, client side, listener. Stop: hand over the lead, end what clients use, close the listener, stop Raft,
//! flush the state, stop the log's writer, wait until the databases are closed.

mod connection;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::{BoxFuture, join, join_all};
use heliofs_proto::ids::NodeId;
use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::elections_server::ElectionsServer;
use heliofs_proto::v1::raft_transport_server::RaftTransportServer;
use meta_transport::Dial;
use meta_transport::accept::{Caller, Protocol, accept, overflow};
use nix::sys::socket::{Backlog, listen};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Config, ServerState, SnapshotPolicy};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};
use tonic::service::InterceptorLayer;
use tonic::transport::Server;

use self::connection::Connection;
use crate::auth::{Authority, BadToken, Guarded, TokenBearer};
use crate::config::{NodeConfig, ReadMode};
pub use crate::context::NodeContext;
use crate::core_levels::CoreLevels;
use crate::damage::Damage;
use crate::fence::Fences;
use crate::leadership::Leadership;
use crate::metrics::Shown;
use crate::mirrors::MirrorBoard;
use crate::observer::Observers;
use crate::proposer::Proposer;
use crate::raft::Raft;
use crate::raft::admin::RaftAdmin;
use crate::raft::agreement::Agreement;
use crate::raft::departure::{AppendEnds, DepartureWatch};
use crate::raft::elections::ElectionsService;
use crate::raft::failures;
use crate::raft::machine::StateMachine;
use crate::raft::members::{self, Members};
use crate::raft::network::{Dialer, Peers};
use crate::raft::purge::{LogHolds, PurgeDriver};
use crate::raft::quorum::QuorumProbe;
use crate::raft::service::TransportService;
use crate::read_gate::ReadGate;
use crate::room::Room;
use crate::store::{LogStore, OpenError, State};

/// HTTP/2 windows: several of the largest messages, so that flow control never stalls a stream of small frames.
const WINDOW_BYTES: u32 = 16 << 20;
/// Connections of clients that share Raft's thread, which saves each request two thread switches.
/// Tasks have no priorities, so behind those of a whole fleet, heartbeats would time out.
const CONNECTIONS_BESIDE_RAFT_MAX: usize = 64;
/// How long tasks and calls may take to end at shutdown before they are cut off.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the databases may stay open after the node has stopped. The limit exists because the
/// caller may keep a handle, for which it would otherwise wait forever.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A lead that nobody took within this time is lost by the shutdown itself.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The cluster token.
    #[error(transparent)]
    Token(#[from] BadToken),
    /// The settings contradict each other.
    #[error("settings: {0}")]
    Settings(String),
    /// The address can't be listened on.
    #[error("cannot listen on {address}: {source}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why not.
        source: std::io::Error,
    },
    /// Raft refused its stores.
    #[error("raft: {0}")]
    Raft(String),
    /// The directory was copied from another disk.
    #[error(
        "the cluster has node {0} registered with another disk: this directory's log and state do \
         not belong together; add this node under a new id with an empty data directory"
    )]
    ForeignStore(NodeId),
}

/// A running node.
pub struct Node {
    context: Arc<NodeContext>,
    raft: Raft,
    shown: Shown,
    local_addr: SocketAddr,
    servers: [JoinHandle<()>; 2],
    /// Ends the listener; later than `context.cancel`, so that clients are told first.
    close: CancellationToken,
    /// Ends the connections that remain after `close`.
    abort: CancellationToken,
}

fn raft_config(config: &NodeConfig) -> Result<Config, StartError> {
    config
        .check_bounds()
        .map_err(|error| StartError::Settings(error.to_string()))?;
    let timings = &config.raft;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let election_max = millis(timings.election_max);
    let config = Config {
        cluster_name: "heliofs".to_owned(),
        heartbeat_interval: millis(timings.heartbeat),
        election_timeout_min: millis(timings.election_min),
        election_timeout_max: election_max,
        install_snapshot_timeout: millis(timings.snapshot_timeout),
        // Trimming is ours (raft/purge.rs): the log is kept for changelog readers, and only what was flushed may go.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // As long as the log reaches back, entries are cheaper than a snapshot.
        replication_lag_threshold: u64::MAX,
        enable_pre_vote: Some(true),
        // Without this a leader that lost its quorum keeps renewing followers' leases: a bridge partition blocks elections.
        quorum_loss_probe_interval: Some(2 * election_max),
        // A restarted leader may lack the latest commit index; it must win an election first.
        enable_leader_restore: Some(false),
        // A follower that was restored from an image lacks entries that it had acknowledged. The leader
        // has them all, and the cluster is one failure away from losing them until it sends them again.
        allow_log_reversion: Some(true),
        // Followers sync while the leader does.
        broadcast_submitted_on_append: Some(true),
        backoff: Some("50ms 100ms 200ms ..500ms".to_owned()),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|error| StartError::Settings(error.to_string()))
}

impl Node {
    /// Opens the stores, starts Raft and serves. A node that belongs to no cluster yet waits to be formed or added.
    pub fn start(config: NodeConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, None, None))
    }

    /// Like [`Self::start`], but serves all except a few clients on the runtime `overflow`,
    /// so that they cannot delay Raft. That runtime must outlive the node.
    #[doc(hidden)]
    pub fn start_with_overflow(
        config: NodeConfig,
        overflow: Handle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, None, Some(overflow)))
    }

    /// Like [`Self::start`], but runs Raft and the sessions of a few clients on the runtime
    /// `commits`, and all else on the current one. With a single worker in `commits`, a commit needs
    /// the fewest thread switches. That runtime must outlive the node.
    #[doc(hidden)]
    pub fn start_with_commit_thread(
        config: NodeConfig,
        commits: Handle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, Some(commits), None))
    }

    async fn open(
        config: NodeConfig,
        commits: Option<Handle>,
        overflow: Option<Handle>,
    ) -> Result<Self, StartError> {
        let commits = commits.unwrap_or_else(Handle::current);
        let bearer = TokenBearer::new(&config.token)?;
        let raft_config = Arc::new(raft_config(&config)?);
        let listen_error = |source| StartError::Listen {
            address: config.listen,
            source,
        };
        let bound = commits.spawn_boxed(TcpListener::bind(config.listen)).await;
        let listener = bound
            .map_err(std::io::Error::other)
            .flatten()
            .map_err(listen_error)?;
        // All clients connect at once after an election. With the default backlog of 128, the kernel
        // would drop most of them, and they would retry only after a second.
        listen(&listener, Backlog::MAXCONN).map_err(|errno| listen_error(errno.into()))?;
        let local_addr = listener.local_addr().map_err(listen_error)?;
        let address = config
            .advertise
            .clone()
            .unwrap_or_else(|| local_addr.to_string());

        // Checking the whole log takes a while.
        let settings = config.clone();
        let opened = spawn_blocking(move || open_stores(&settings)).await;
        let (log, state) = opened.map_err(|error| StartError::Raft(error.to_string()))??;
        let identity = log.identity();
        let (applied, membership) = state.applied();
        if let Some(peer) = membership.get_node(&identity.node)
            && peer.store != identity.store
            // Until the new cluster's membership is applied.
            && identity.recovered != Some(peer.store)
        {
            return Err(StartError::ForeignStore(config.node_id));
        }

        let observers = Observers::default();
        let log_holds = LogHolds::default();
        let patience = config.raft.patience();
        let (members_sender, members) = watch::channel(members::of(membership.membership()));
        let mut dialer = Dialer::new(
            identity,
            bearer.clone(),
            Dial::new(config.tls.clone()),
            patience,
            log_holds.clone(),
            members.clone(),
        );
        dialer.log = Some(log.clone());
        let machine = StateMachine::new(state.clone(), observers.clone());
        let building = Raft::build(
            identity.node,
            raft_config,
            dialer.clone(),
            log.clone(),
            machine,
        );
        // Raft's tasks start where it is built.
        let built = AbortOnDropHandle::new(commits.spawn_boxed(building)).await;
        let raft = built
            .map_err(|error| StartError::Raft(error.to_string()))?
            .map_err(|error| StartError::Raft(error.to_string()))?;

        // Raft has replayed the log by now.
        let heads = state
            .volumes()
            .into_iter()
            .filter_map(|it| state.head(it.id.into()));
        if let Some(newest) = heads.map(|(_, time)| time).max() {
            state.clock().resume(newest);
        }
        let cancel = CancellationToken::new();
        let tasks = TaskTracker::new();
        let fences = Fences::new(state.fenced());
        let clock = state.clock().clone();
        let proposer = Proposer::on(commits.clone(), raft.clone(), fences.clone(), clock);
        let peers = Peers::new(dialer.clone(), state.clone());
        let reads = ReadGate::new(raft.clone(), peers, config.reads, patience);
        let authority = Authority::new(&config.token, state.objects(), reads.clone());
        let (sender, leadership) = watch::channel(Leadership::Follower {
            leader: None,
            term: 0,
        });
        let publish = publish_metrics(raft.clone(), sender, members_sender, cancel.clone());
        // A follower's metrics change with every append, which must not wake another thread.
        commits.spawn_boxed(tasks.track_future(publish));
        // A hanging disk can block all workers of the other runtime.
        let stall = crate::raft::stall::run(raft.clone(), cancel.clone());
        commits.spawn_boxed(tasks.track_future(stall));
        tasks.spawn_boxed(crate::raft::addresses::run(
            identity.node,
            members.clone(),
            config.tls.clone(),
            cancel.clone(),
        ));
        let purge = PurgeDriver {
            raft: raft.clone(),
            log: log.clone(),
            state: state.clone(),
            retention: config.log.clone(),
            holds: log_holds.clone(),
        };
        tasks.spawn_boxed(purge.run(cancel.clone()));
        let admin = RaftAdmin {
            raft: raft.clone(),
            proposer: proposer.clone(),
            dialer: dialer.clone(),
            token: bearer,
            identity,
            address: address.clone(),
            state: state.clone(),
            log: log.clone(),
            leadership: leadership.clone(),
            room: Room::default(),
            quorum: QuorumProbe::default(),
            tls: config.tls.clone(),
            conflict: authority.conflict.clone(),
            has_peers: Arc::default(),
        };
        let ends = AppendEnds::default();
        if config.reads == ReadMode::ReadIndex {
            let departures = DepartureWatch {
                raft: raft.clone(),
                leadership: leadership.clone(),
                ends: ends.clone(),
            };
            tasks.spawn_boxed(departures.run_with(dialer, cancel.clone()));
        }
        let damage = Damage::default();
        tasks.spawn_boxed(crate::drivers::pins::keep(state.clone(), cancel.clone()));
        tasks.spawn_boxed(crate::store::segment_index::build::run(
            state.clone(),
            admin.room.clone(),
            cancel.clone(),
        ));
        tasks.spawn_boxed(crate::scrub::run(
            state.clone(),
            damage.clone(),
            config.scrub_interval,
            cancel.clone(),
        ));
        let context = Arc::new(NodeContext {
            core_levels: Arc::new(CoreLevels::new(config.raises_core_levels)),
            node_id: config.node_id,
            store_uuid: identity.store,
            address,
            state: state.clone(),
            log,
            log_holds,
            proposer,
            fences,
            reads: reads.clone(),
            leadership,
            members,
            raft: admin,
            observers,
            damage,
            mirrors: MirrorBoard::default(),
            authority: authority.clone(),
            cancel: cancel.clone(),
            tasks,
            config,
        });

        let mut transport =
            TransportService::new(raft.clone(), state, reads, identity, ends, cancel);
        transport.agreement = Some(Agreement {
            log: context.log.clone(),
            applied,
            raft: raft.clone(),
            cancel: context.cancel.clone(),
            conflict: context.raft.conflict.clone(),
        });
        let (incoming, log) = (transport.incoming.clone(), context.log.clone());
        context
            .tasks
            .spawn_boxed(incoming.run(log, context.cancel.clone()));
        let transport = RaftTransportServer::new(transport)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        // Observers are registered before the first entry is applied, and before this node can lead.
        let (routes, shown) = crate::grpc::start(&context);
        let elections = ElectionsServer::new(ElectionsService(context.leadership.clone()));
        let routes = routes.add_service(Guarded::new(elections, authority.clone()));
        let routes = routes.add_service(Guarded::new(transport, authority));
        if context.config.reads == ReadMode::LeaderLease {
            // Before it stopped, this node may have promised a leader not to vote for others for so long.
            tokio::time::sleep(context.config.raft.election_max).await;
        }
        {
            let _commits = commits.enter();
            raft.run();
        }

        let (close, abort) = (CancellationToken::new(), CancellationToken::new());
        let overflow = overflow.unwrap_or_else(Handle::current);
        let incoming = {
            // Heartbeats must not wait for the TLS handshakes of a fleet that reconnects.
            let _handshakes = overflow.enter();
            accept(listener, context.config.tls.clone(), Protocol::Http2)
        };
        let (first, others) = overflow::split(incoming, CONNECTIONS_BESIDE_RAFT_MAX);
        let servers = [(commits, first), (overflow, others)].map(|(runtime, incoming)| {
            let abort = abort.clone();
            let incoming = incoming.map_ok(move |io| Connection::new(io, &abort));
            let serving = Server::builder()
                .initial_stream_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES)
                .max_concurrent_streams(None)
                .http2_keepalive_interval(Some(Duration::from_secs(10)))
                .http2_keepalive_timeout(Some(Duration::from_secs(10)))
                .layer(InterceptorLayer::new(Caller::admit))
                .add_routes(routes.clone())
                .serve_with_incoming_shutdown(incoming, close.clone().cancelled_owned());
            runtime.spawn_boxed(async move {
                if let Err(error) = serving.await {
                    tracing::error!(%error, "the listener failed");
                }
            })
        });
        tracing::info!(node = identity.node, address = %context.address, "started");
        Ok(Self {
            context,
            raft,
            shown,
            local_addr,
            servers,
            close,
            abort,
        })
    }

    /// Where this node listens.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Whether it is, or was, part of a cluster.
    pub fn belongs_to_cluster(&self) -> bool {
        self.context.log.last().is_some() || self.context.state.applied().0.is_some()
    }

    /// What the node's parts share.
    pub fn context(&self) -> &Arc<NodeContext> {
        &self.context
    }

    /// Metrics and readiness.
    pub fn shown(&self) -> &Shown {
        &self.shown
    }

    /// The cluster's administration.
    pub fn raft(&self) -> &RaftAdmin {
        &self.context.raft
    }

    /// Calls other nodes with this token from now on.
    ///
    /// Errors: the cluster knows no such admin token.
    pub fn change_token(&self, text: &str) -> Result<(), String> {
        self.context.authority.change_own(text)?;
        let bearer = &self.context.raft.token;
        bearer.change(text).map_err(|error| error.to_string())
    }

    /// Completes when the node has stopped because of an error; says which.
    ///
    /// It does not if the leader has another history. That node keeps responding to status calls.
    pub async fn failed(&self) -> String {
        // The lead is published when it changes, openraft's metrics a thousand times a second: this must not wake up for them.
        let mut leadership = self.context.leadership.clone();
        tokio::select! {
            damage = self.context.damage.reported() => return damage,
            // A sender that is gone has published `Stopped`.
            _ = leadership.wait_for(|now| *now == Leadership::Stopped) => {}
        }
        if self.context.raft.conflict.get().is_some() {
            return std::future::pending().await;
        }
        match &self.raft.metrics().borrow_watched().running_state {
            Err(fatal) => failures::why_stopped(fatal),
            Ok(()) => "shutdown was requested".to_owned(),
        }
    }

    /// Hands over the lead if somebody can take it, tells clients to go elsewhere, and stops with everything on disk.
    ///
    /// It returns when the databases are closed, so that a node can start in the same directory at
    /// once. Drop your clones of the context, the stores and [`Shown`] first, because they keep the
    /// databases open. If one is left after 10 seconds, this logs a warning and returns.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), OpenError>> {
        Box::pin(async move {
            let node = self.context.node_id;
            let closed = join(self.context.state.closed(), self.context.log.closed());
            let stopped = self.stop().await;
            // openraft does not join its apply and replication tasks, and blocking work outlives
            // the task that began it. Whichever of them ends last closes the databases.
            if timeout(CLOSE_TIMEOUT, closed).await.is_err() {
                tracing::warn!(%node, "the databases are still in use; stopping without closing them");
            }
            stopped.inspect(|()| tracing::info!(%node, "stopped"))
        })
    }

    async fn stop(self) -> Result<(), OpenError> {
        self.hand_over().await;
        let context = &self.context;
        context.cancel.cancel();
        context.tasks.close();
        if timeout(STOP_TIMEOUT, context.tasks.wait()).await.is_err() {
            tracing::warn!("tasks are still running; stopping without them");
        }
        self.close.cancel();
        let mut servers = self.servers;
        if timeout(STOP_TIMEOUT, join_all(&mut servers)).await.is_err() {
            tracing::warn!("calls are still in progress; aborting them");
            servers.iter().for_each(JoinHandle::abort);
            self.abort.cancel();
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "raft did not stop cleanly");
        }
        let state = context.state.clone();
        spawn_blocking(move || state.flush())
            .await
            .map_err(std::io::Error::other)
            .flatten()
            .map_err(OpenError::io("flush the state"))?;
        let stopped = context.log.stop().await;
        stopped.map_err(OpenError::io("stop the log"))
    }

    /// The voter that is furthest, if this node leads.
    fn successor(&self) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
        let others = metrics.membership_config.voter_ids();
        let replication = metrics.replication.as_ref().filter(|_| leads)?;
        let others = others.filter(|id| *id != metrics.id);
        let matched = others.filter_map(|id| Some(((*replication.get(&id)?)?, id)));
        matched.max().map(|(_, id)| id)
    }

    async fn hand_over(&self) {
        let Some(to) = self.successor() else {
            return;
        };
        let transfer = self.context.raft.transfer(NodeId(to));
        match timeout(TRANSFER_TIMEOUT, transfer).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, to, "the leadership transfer failed"),
            Err(_) => tracing::warn!(to, "no node took over leadership in time"),
        }
    }
}

fn open_stores(config: &NodeConfig) -> Result<(LogStore, State), OpenError> {
    let state_exists = State::exists(&config.data_dir)?;
    let log = LogStore::open_sealed(
        &config.data_dir,
        config.node_id,
        config.cache.log_cache_bytes,
        state_exists,
        &config.seal,
    )?;
    if let Err(error) = log.fit_write_buffer(config.log.bytes_max) {
        tracing::warn!(%error, "cannot reduce the log's write buffer");
    }
    let state = State::open_sealed(&config.data_dir, &config.cache, &config.seal)?;
    Ok((log, state))
}

/// Publishes what openraft's metrics say about the lead and the members.
async fn publish_metrics(
    raft: Raft,
    sender: watch::Sender<Leadership>,
    members: watch::Sender<Members>,
    cancel: CancellationToken,
) {
    let mut metrics = raft.server_metrics();
    loop {
        let now = {
            let metrics = metrics.borrow_watched();
            let known = members::of(metrics.membership_config.membership());
            members.send_if_modified(|last| {
                let changed = *last != known;
                *last = known;
                changed
            });
            let leader = metrics.current_leader;
            let term = metrics.vote.leader_id.term;
            match metrics.state {
                ServerState::Leader if leader == Some(metrics.id) => Leadership::Leader { term },
                ServerState::Shutdown => Leadership::Stopped,
                ServerState::Leader
                | ServerState::Candidate
                | ServerState::Follower
                | ServerState::Learner => {
                    let other = leader.filter(|leader| *leader != metrics.id);
                    let membership = &metrics.membership_config;
                    let peer = other.and_then(|id| Some(membership.get_node(&id)?.to_peer(id)));
                    Leadership::Follower { leader: peer, term }
                }
            }
        };
        sender.send_if_modified(|last| {
            let changed = *last != now;
            if changed {
                tracing::info!("leadership: {now}");
                *last = now;
            }
            changed
        });
        let Some(Ok(())) = cancel.run_until_cancelled(metrics.changed()).await else {
            break;
        };
    }
    sender.send_replace(Leadership::Stopped);
}
