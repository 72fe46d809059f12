//! A metadata cluster as a client sees it: its peers, which of them leads, and how a call reaches the right one.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::v1::admin_client::AdminClient;
use meta_transport::refusal::TLS_ONLY_KEY;
use meta_transport::{Dial, Refusal};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Response, Status};

use crate::admin::meta_store::Registry;
use crate::backoff;
use crate::error::ClusterError;
use crate::token::Token;
use crate::url::MetaUrl;
use crate::wire::Wire;

/// Metadata key with which a node that doesn't lead names the one that does: "host:port", or empty during an election.
pub(crate) const LEADER_KEY: &str = "heliofs-leader";

/// Metadata of a refusal that every node would repeat: the token itself is why.
pub(crate) const REFUSED_KEY: &str = "heliofs-refused";

/// … and this: the cluster knows it. Any other is as likely another cluster's.
const KNOWN: &str = "known";

/// Receive windows of HTTP/2: a full page of a directory, or a burst of replies, must not wait for window updates.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
const _: () = assert!(STREAM_WINDOW_BYTES != meta_transport::accept::overflow::NODE_WINDOW_BYTES);

/// How a cluster is reached, and how long its calls wait.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// With TLS or without.
    pub dial: Dial,
    /// A call waits this long for a leader (elections included) before it fails.
    pub deadline: Duration,
    /// When no peer at all answered for this long, the call fails earlier: it is not an election, it is a wrong address.
    pub unreachable_after: Duration,
    /// One attempt at one peer.
    pub attempt_timeout: Duration,
    /// Establishing a connection.
    pub connect_timeout: Duration,
}

impl Default for ClusterOptions {
    /// Clear text; 30 s for a leader, 5 s when nobody answers, 5 s per attempt, 1 s to connect.
    fn default() -> Self {
        Self {
            dial: Dial::default(),
            deadline: Duration::from_secs(30),
            unreachable_after: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(1),
        }
    }
}

/// A cheap handle on a cluster: its peers, its token, and what is known of its leader.
#[derive(Clone)]
pub struct Cluster {
    inner: Arc<Inner>,
}

struct Inner {
    /// It may change in its file while this process runs.
    token: Mutex<Token>,
    /// When it did last.
    renewed: Mutex<Option<Instant>>,
    options: ClusterOptions,
    peers: Mutex<Peers>,
    leader: Mutex<Option<String>>,
    /// The peer that served the last call. A change that is sent to a dead one has an unknown outcome.
    served: Mutex<Option<String>>,
    /// Connections of admin calls; they connect when first used and reconnect by themselves.
    channels: Mutex<HashMap<String, Channel>>,
    /// See [`Cluster::wait_for_slow_nodes`].
    waits_for_slow_nodes: AtomicBool,
    /// `None`: gRPC.
    wire: Option<Arc<dyn Wire>>,
    /// Set for a further meta store.
    registry: OnceLock<Registry>,
}

/// Where the cluster's nodes may be.
struct Peers {
    /// They stay: the cluster may know itself under addresses that only its own network can reach.
    given: Vec<String>,
    /// Where the cluster said first that they are, to those who have no session there.
    first: Vec<String>,
    /// Where the cluster says that its nodes are, as far as they were not given.
    learned: Vec<String>,
}

impl Peers {
    fn knows(&self, peer: &String) -> bool {
        self.given.contains(peer) || self.learned.contains(peer)
    }
}

impl Cluster {
    /// A cluster with these peers ("host:port"). Connects when first used.
    pub fn new(peers: Vec<String>, token: Token, options: ClusterOptions) -> Self {
        Self::over(None, peers, token, options)
    }

    /// The same, whose sessions go over `wire` if there is one; then all other calls fail.
    pub fn over(
        wire: Option<Arc<dyn Wire>>,
        peers: Vec<String>,
        token: Token,
        options: ClusterOptions,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                token: Mutex::new(token),
                renewed: Mutex::new(None),
                options,
                peers: Mutex::new(Peers {
                    given: peers,
                    first: Vec::new(),
                    learned: Vec::new(),
                }),
                leader: Mutex::new(None),
                served: Mutex::default(),
                channels: Mutex::new(HashMap::new()),
                waits_for_slow_nodes: AtomicBool::new(false),
                wire,
                registry: OnceLock::new(),
            }),
        }
    }

    /// The cluster that a META-URL names, with default options.
    pub fn from_url(url: &MetaUrl, token: Token) -> Self {
        Self::new(url.peers.clone(), token, ClusterOptions::default())
    }

    /// Whether `other` is a clone of this handle.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.inner, &other.inner)
    }

    /// What every call proves now.
    pub fn token(&self) -> Token {
        self.inner.token.lock().clone()
    }

    /// Peers given and learned, "host:port".
    pub fn peers(&self) -> Vec<String> {
        let peers = self.inner.peers.lock();
        peers.given.iter().chain(&peers.learned).cloned().collect()
    }

    /// Where the cluster said last that its nodes are, as far as that was not given.
    pub fn learned(&self) -> Vec<String> {
        self.inner.peers.lock().learned.clone()
    }

    /// Where its nodes were when [`Cluster::learn_moves`] was first told.
    pub fn first(&self) -> Vec<String> {
        self.inner.peers.lock().first.clone()
    }

    /// What [`Cluster::first`] and [`Cluster::learned`] said in an earlier process.
    pub fn recall(&self, first: Vec<String>, learned: &[String]) {
        self.learn_peers(learned);
        self.inner.peers.lock().first = first;
    }

    /// Takes up where nodes are that have moved since this was first told. The others are reached as was given: perhaps that leads
    /// through a tunnel.
    pub fn learn_moves(&self, nodes: Vec<String>) {
        let mut peers = self.inner.peers.lock();
        if peers.first.is_empty() {
            peers.first = nodes;
            return;
        }
        let is_new = |node: &String| !peers.first.contains(node) && !peers.given.contains(node);
        let moved: Vec<String> = nodes.into_iter().filter(is_new).collect();
        if !moved.is_empty() {
            peers.learned = moved;
        }
    }

    /// The node that led when last heard of.
    pub fn leader(&self) -> Option<String> {
        self.inner.leader.lock().clone()
    }

    /// How long calls wait.
    pub fn options(&self) -> &ClusterOptions {
        &self.inner.options
    }

    /// Takes up where the cluster's nodes are, all of them. Who says nothing is of no cluster.
    pub fn learn_peers(&self, nodes: &[String]) {
        if nodes.is_empty() {
            return;
        }
        let mut peers = self.inner.peers.lock();
        let new = |peer: &&String| !peer.is_empty() && !peers.given.contains(peer);
        peers.learned = nodes.iter().filter(new).cloned().collect();
    }

    /// From now on, a node that times out counts as overloaded instead of absent, so calls wait for
    /// the whole deadline. That suits a mount, whereas a command should report the problem soon.
    pub(crate) fn wait_for_slow_nodes(&self) {
        self.inner
            .waits_for_slow_nodes
            .store(true, Ordering::Relaxed);
    }

    /// Remembers who leads, as a redirect or a welcome says; an empty hint forgets.
    pub(crate) fn learn_leader(&self, hint: Option<String>) {
        let hint = hint.filter(|hint| !hint.is_empty());
        if let Some(leader) = &hint {
            let mut peers = self.inner.peers.lock();
            if !peers.knows(leader) {
                peers.learned.push(leader.clone());
            }
        }
        *self.inner.leader.lock() = hint;
    }

    /// Peers in the order to try: the leader, the one that served last, the others shuffled, and last the one that just failed.
    pub(crate) fn order(&self, avoid: Option<&str>) -> Vec<String> {
        let mut peers = self.peers();
        peers.shuffle(&mut rand::rng());
        let (leader, served) = (self.leader(), self.inner.served.lock().clone());
        peers.sort_by_key(|peer| {
            let peer = Some(peer.as_str());
            (
                peer == avoid,
                peer != leader.as_deref(),
                peer != served.as_deref(),
            )
        });
        peers
    }

    /// How connections to `peer` are made. Keep-alive notices a peer that is gone without a word (a cut, a stopped machine).
    fn endpoint(&self, peer: &str) -> Result<Endpoint, ClusterError> {
        if self.wire().is_some() {
            let why = "this cluster can only be reached through sessions";
            return Err(ClusterError::Invalid(why.to_owned()));
        }
        let endpoint = Endpoint::from_shared(format!("http://{peer}")).map_err(|error| {
            ClusterError::Invalid(format!("`{peer}` is not an address: {error}"))
        })?;
        Ok(endpoint
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .http2_keep_alive_interval(Duration::from_secs(2))
            .keep_alive_timeout(Duration::from_secs(3)))
    }

    pub(crate) fn registry(&self) -> &OnceLock<Registry> {
        &self.inner.registry
    }

    pub(crate) fn wire(&self) -> Option<&dyn Wire> {
        self.inner.wire.as_deref()
    }

    /// `body` with our token.
    pub(crate) fn request<T>(&self, body: T) -> Request<T> {
        let mut request = Request::new(body);
        request
            .metadata_mut()
            .insert("authorization", self.inner.token.lock().bearer());
        request
    }

    /// A connection of its own to `peer`.
    pub(crate) async fn connect(&self, peer: &str) -> Result<Channel, Answer> {
        let endpoint = self.endpoint(peer).map_err(Answer::Refused)?;
        let options = &self.inner.options;
        let connected = options.dial.connect(endpoint, options.connect_timeout);
        connected.await.map_err(|error| unconnected(peer, &error))
    }

    /// After a refusal: whether there is another token in the file of this one. It is used from now on.
    fn has_another_token(&self) -> bool {
        let mut token = self.inner.token.lock();
        match token.changed() {
            Ok(Some(another)) => {
                tracing::info!(file = ?another.file(), "switched to a new access token");
                *token = another;
                *self.inner.renewed.lock() = Some(Instant::now());
                true
            }
            // What was refused may have been sent before that.
            Ok(None) => {
                let renewed = *self.inner.renewed.lock();
                renewed.is_some_and(|at| at.elapsed() < self.inner.options.attempt_timeout)
            }
            Err(error) => {
                tracing::debug!(%error, "cannot get a new access token");
                false
            }
        }
    }

    /// Sorts a status as [`judge`] does; a token that was refused and has changed since is worth another try.
    pub(crate) fn judge(&self, peer: &str, status: &Status) -> Answer {
        match status.code() {
            Code::Unauthenticated | Code::PermissionDenied if self.has_another_token() => {
                Answer::Elsewhere(None, "the token has changed".to_owned())
            }
            _ => judge(peer, status),
        }
    }

    /// The kept connection to `peer`.
    pub(crate) fn channel(&self, peer: &str) -> Result<Channel, ClusterError> {
        if let Some(channel) = self.inner.channels.lock().get(peer) {
            return Ok(channel.clone());
        }
        let options = &self.inner.options;
        let endpoint = self.endpoint(peer)?;
        let channel = options.dial.connect_lazy(endpoint, options.connect_timeout);
        let mut channels = self.inner.channels.lock();
        Ok(channels.entry(peer.to_owned()).or_insert(channel).clone())
    }

    fn admin(&self, peer: &str) -> Result<AdminClient<Channel>, ClusterError> {
        Ok(AdminClient::new(self.channel(peer)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// One attempt at one peer, no redirects.
    pub(crate) async fn call_peer<T, F, Fut>(&self, peer: &str, call: F) -> Result<T, Answer>
    where
        F: FnOnce(AdminClient<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_peer_within(peer, self.inner.options.attempt_timeout, call)
            .await
    }

    /// As [`Cluster::call_peer`], for calls that take longer than others.
    pub(crate) async fn call_peer_within<T, F, Fut>(
        &self,
        peer: &str,
        within: Duration,
        call: F,
    ) -> Result<T, Answer>
    where
        F: FnOnce(AdminClient<Channel>) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let client = self.admin(peer).map_err(Answer::Refused)?;
        match tokio::time::timeout(within, call(client)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.judge(peer, &status)),
            Err(_) => Err(Answer::Broken("it did not respond in time".to_owned())),
        }
    }

    /// Reaches the node that can serve the call: follows redirects, waits through elections, and gives up at the deadline.
    ///
    /// `mutates`: an attempt whose outcome isn't known must not be repeated, since admin calls have no sequence numbers.
    pub(crate) async fn call<T, F, Fut>(
        &self,
        name: &'static str,
        mutates: bool,
        call: F,
    ) -> Result<T, ClusterError>
    where
        T: Send + 'static,
        F: Fn(AdminClient<Channel>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let within = self.inner.options.attempt_timeout;
        self.call_within(name, mutates, within, call).await
    }

    /// As [`Cluster::call`], for calls that take longer than others.
    pub(crate) async fn call_within<T, F, Fut>(
        &self,
        name: &'static str,
        mutates: bool,
        within: Duration,
        call: F,
    ) -> Result<T, ClusterError>
    where
        T: Send + 'static,
        F: Fn(AdminClient<Channel>) -> Fut + Sync,
        Fut: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let attempt = |client| -> Attempt {
            Box::pin(
                call(client).map_ok(|response| response.map(|reply| Box::new(reply) as AnyReply)),
            )
        };
        let reply = self.retry(name, mutates, within, &attempt).await?;
        Ok(*reply.downcast().expect("the attempt boxed this type"))
    }

    /// The loop of [`Cluster::call_within`]. It is not generic, so that it is compiled only once.
    #[inline(never)]
    fn retry<'a>(
        &'a self,
        name: &'static str,
        mutates: bool,
        within: Duration,
        call: &'a (dyn Fn(AdminClient<Channel>) -> Attempt + Sync),
    ) -> BoxFuture<'a, Result<AnyReply, ClusterError>> {
        Box::pin(async move {
            let mut search = Search::new(self);
            loop {
                let mut witness = None;
                for peer in self.order(None) {
                    let mut peer = peer;
                    // A redirect is followed at once; a second one from there is stale, so the round goes on.
                    for _ in 0..2 {
                        let sent = Instant::now();
                        match self.call_peer_within(&peer, within, call).await {
                            Ok(reply) => {
                                *self.inner.served.lock() = Some(peer);
                                return Ok(reply);
                            }
                            Err(Answer::Refused(error)) => {
                                search.refused(error)?;
                                break;
                            }
                            Err(Answer::Broken(detail)) if mutates => {
                                return Err(ClusterError::Unknown {
                                    peer,
                                    call: name,
                                    detail,
                                });
                            }
                            Err(Answer::Broken(detail)) => {
                                search.unanswered(&peer, &detail, sent);
                                break;
                            }
                            Err(Answer::Unreachable(detail)) => {
                                search.note(&peer, &detail, false);
                                break;
                            }
                            Err(Answer::Elsewhere(hint, detail)) => {
                                search.note(&peer, &detail, true);
                                self.learn_leader(hint.clone());
                                witness = Some((peer.clone(), hint.clone()));
                                match hint {
                                    Some(leader) if leader != peer => peer = leader,
                                    _ => break,
                                }
                            }
                        }
                    }
                    // One silent peer does not make the cluster unreachable.
                    if search.begun.elapsed() >= self.inner.options.deadline {
                        search.check()?;
                    }
                }
                search.check()?;
                let earliest = Instant::now() + search.pace();
                if let Some((peer, named)) = witness {
                    crate::elections::await_election(self, peer, named).await;
                }
                tokio::time::sleep_until(earliest).await;
            }
        })
    }
}

type AnyReply = Box<dyn Any + Send>;
type Attempt = BoxFuture<'static, Result<Response<AnyReply>, Status>>;

/// What an attempt that brought no result means for the search.
#[derive(Debug)]
pub(crate) enum Answer {
    /// The peer lives but can't serve it; the leader, if it named one.
    Elsewhere(Option<String>, String),
    /// No connection: certainly not delivered.
    Unreachable(String),
    /// Broken off after it may have been delivered.
    Broken(String),
    /// An answer that another peer would give, too.
    Refused(ClusterError),
}

/// Whether the failure is that of establishing a connection, so that nothing was delivered.
fn never_connected(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() || error.is::<tonic::TimeoutExpired>() {
            return error.is::<tonic::ConnectError>();
        }
        source = error.source();
    }
    false
}

/// The innermost cause: "connection refused" rather than "transport error".
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Why there is no connection.
fn unconnected(peer: &str, error: &(dyn std::error::Error + 'static)) -> Answer {
    match Refusal::find(error) {
        Some(why) => untrusted(peer, why),
        None => Answer::Unreachable(root_cause(error)),
    }
}

fn untrusted(peer: &str, why: &Refusal) -> Answer {
    Answer::Refused(ClusterError::Untrusted {
        peer: peer.to_owned(),
        why: why.clone(),
    })
}

/// Whether tonic has made this message of a web page with one of the HTTP statuses that gRPC defines
/// as UNAVAILABLE. It keeps that status nowhere else.
fn is_from_proxy(message: &str) -> bool {
    let status = message.split_once("while receiving response with status: ");
    status.is_some_and(|(_, it)| {
        ["429", "502", "503", "504"]
            .iter()
            .any(|code| it.starts_with(code))
    })
}

/// Sorts a status by what to do next.
pub(crate) fn judge(peer: &str, status: &Status) -> Answer {
    if status.metadata().contains_key(TLS_ONLY_KEY) {
        return untrusted(peer, &Refusal::TlsOnly);
    }
    let message = status.message().to_owned();
    let has_source = std::error::Error::source(status).is_some();
    match status.code() {
        Code::FailedPrecondition => match status.metadata().get(LEADER_KEY) {
            Some(leader) => {
                let leader = leader.to_str().unwrap_or_default().to_owned();
                Answer::Elsewhere(Some(leader).filter(|l| !l.is_empty()), message)
            }
            None => Answer::Refused(ClusterError::Invalid(message)),
        },
        _ if never_connected(status) => unconnected(peer, status),
        // Made up on this side of the wire: the connection or the stream broke.
        _ if has_source => Answer::Broken(root_cause(status)),
        // The proxy may have lost its connection after it had passed the call on.
        _ if is_from_proxy(&message) => Answer::Broken(message),
        Code::Unavailable => Answer::Elsewhere(None, message),
        Code::DeadlineExceeded | Code::Cancelled => Answer::Broken(message),
        Code::Unauthenticated | Code::PermissionDenied => {
            let refused = status.metadata().get(REFUSED_KEY);
            Answer::Refused(match refused.is_some_and(|token| token == KNOWN) {
                true => ClusterError::Denied(message),
                false => ClusterError::TokenRefused {
                    peer: peer.to_owned(),
                },
            })
        }
        Code::NotFound => Answer::Refused(ClusterError::NotFound(message)),
        Code::OutOfRange => Answer::Refused(ClusterError::Trimmed(message)),
        Code::Aborted => Answer::Refused(ClusterError::OtherHistory(message)),
        Code::Ok
        | Code::Unknown
        | Code::InvalidArgument
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss => Answer::Refused(ClusterError::Invalid(if message.is_empty() {
            format!("{peer}: {}", status.code())
        } else {
            message
        })),
    }
}

/// A search for a node that serves: how long it has lasted, and whether anybody answered at all.
pub(crate) struct Search<'a> {
    cluster: &'a Cluster,
    begun: Instant,
    answered: bool,
    /// A node may be overloaded, and the client waits for such nodes.
    is_slow: bool,
    detail: String,
    /// What peers said that others may not say.
    refusals: BTreeMap<String, ClusterError>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self {
            cluster,
            begun: Instant::now(),
            answered: false,
            is_slow: false,
            detail: "not tried".to_owned(),
            refusals: BTreeMap::new(),
        }
    }

    /// Goes on after a refusal that may be this peer's alone: while TLS is being turned on, or a certificate has expired, others serve;
    /// and a node that has just begun to join knows no tokens. Any other ends the search.
    pub(crate) fn refused(&mut self, error: ClusterError) -> Result<(), ClusterError> {
        let (ClusterError::Untrusted { peer, .. } | ClusterError::TokenRefused { peer }) = &error
        else {
            return Err(error);
        };
        self.detail = error.to_string();
        self.refusals.insert(peer.clone(), error);
        self.cluster.look_for_move();
        Ok(())
    }

    /// Remembers a failure; `answered` when the peer lives.
    pub(crate) fn note(&mut self, peer: &str, detail: &str, answered: bool) {
        self.cluster.look_for_move();
        self.answered |= answered;
        self.detail = format!("{peer}: {detail}");
    }

    /// The last failure.
    pub(crate) fn detail(&self) -> &str {
        &self.detail
    }

    /// Remembers an attempt that began at `sent` and got no response.
    pub(crate) fn unanswered(&mut self, peer: &str, detail: &str, sent: Instant) {
        let inner = &self.cluster.inner;
        self.is_slow |= inner.waits_for_slow_nodes.load(Ordering::Relaxed)
            && sent.elapsed() >= inner.options.connect_timeout;
        self.note(peer, detail, false);
    }

    /// Accounts for an attempt that is still pending at the deadline.
    pub(crate) fn still_waiting(&mut self, peer: &str, sent: Instant) {
        if !self.answered && sent.elapsed() >= self.cluster.options().connect_timeout {
            self.unanswered(peer, "it did not respond in time", sent);
        }
    }

    /// The pause before the next attempt.
    pub(crate) fn pace(&self) -> Duration {
        backoff::pause(self.begun.elapsed())
    }

    /// How long to skip `peer` after it did not respond.
    pub(crate) fn rest(&self, peer: &str) -> Duration {
        if self.answered && self.cluster.leader().is_some_and(|leader| leader != peer) {
            backoff::rest(self.begun.elapsed())
        } else {
            Duration::ZERO
        }
    }

    /// Whether waiting is in vain. A node that restarts looks for a moment like one without TLS.
    fn is_refused_for_good(&self, peer: &str) -> bool {
        match self.refusals.get(peer) {
            Some(ClusterError::Untrusted { why, .. }) => *why != Refusal::NoTls,
            refusal => refusal.is_some(),
        }
    }

    /// When to give up, as things stand.
    pub(crate) fn deadline(&self) -> Instant {
        let options = self.cluster.options();
        let mut peers = self.cluster.peers().into_iter();
        let waits = if self.answered {
            options.deadline
        } else if peers.all(|peer| self.is_refused_for_good(&peer)) {
            Duration::ZERO
        } else if self.is_slow {
            options.deadline
        } else {
            options.unreachable_after.min(options.deadline)
        };
        self.begun + waits
    }

    /// An error once the deadline has passed.
    pub(crate) fn check(&self) -> Result<(), ClusterError> {
        if Instant::now() < self.deadline() {
            return Ok(());
        }
        Err(self.failure())
    }

    /// What to tell a person when the search is given up.
    pub(crate) fn failure(&self) -> ClusterError {
        if !self.answered
            && let Some((_, refusal)) = self.refusals.first_key_value()
        {
            return refusal.clone();
        }
        let peers = self.cluster.peers().join(", ");
        let detail = self.detail.clone();
        if self.answered {
            ClusterError::NoLeader {
                peers,
                waited: self.begun.elapsed(),
                detail,
            }
        } else {
            ClusterError::NoNode { peers, detail }
        }
    }
}
