//! What sessions need of Raft: that entries are committed, and that reads are current. A simulation brings its own.

use std::sync::Arc;

use futures::future::BoxFuture;
use heliofs_proto::ids::NodeId;
use heliofs_proto::v1::sessions_server::SessionsServer;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::auth::{Authority, Guarded};
use crate::config::SessionTimings;
use crate::drivers::reign;
use crate::fence::Fences;
use crate::leadership::Leadership;
use crate::observer::ApplyObserver;
use crate::proposer::{ProposeError, Proposed, Proposer};
use crate::raft::members::MembersWatch;
use crate::raft::types::LogData;
use crate::read_gate::{ReadError, ReadGate};
use crate::sessions::Context;
use crate::sessions::attach::SessionsService;
use crate::sessions::hub::Hub;
use crate::store::State;

/// Takes what the items of an entry answered. If it is dropped, their outcome is unknown.
pub type Committed = Box<dyn FnOnce(Result<Vec<Proposed>, ProposeError>) + Send>;

/// A replicated log.
pub trait Log: Send + Sync {
    /// Ends when the entry has its place in the order; `done` is called when it is applied.
    fn append(&self, entry: LogData, done: Committed) -> BoxFuture<'_, ()>;
}

/// Those who say who leads.
pub trait Quorum: Send + Sync {
    /// Ends when this node's state holds everything that was acknowledged anywhere before the call.
    fn round(&self) -> BoxFuture<'_, Result<(), ReadError>>;
}

/// The sessions and drivers of a node, over another consensus than openraft.
pub struct Sessions {
    /// This node.
    pub node: NodeId,
    /// What `log` is applied to.
    pub state: State,
    /// See [`Log`].
    pub log: Arc<dyn Log>,
    /// See [`Quorum`].
    pub quorum: Arc<dyn Quorum>,
    /// Who leads.
    pub leadership: watch::Receiver<Leadership>,
    /// Who belongs to the cluster.
    pub members: MembersWatch,
}

impl Sessions {
    /// Runs them until `cancel`. Returns the service for clients with `token`, and who must see all that is applied.
    pub fn start(self, token: &str, cancel: CancellationToken) -> (Routes, Arc<dyn ApplyObserver>) {
        let ctx = Context {
            node: self.node,
            proposer: Proposer::over(self.log, Fences::new(self.state.fenced())),
            gate: ReadGate::over(self.quorum, None),
            leadership: self.leadership,
            members: self.members,
            hub: Hub::new(self.state.clone(), SessionTimings::default()),
            state: self.state,
            damage: Default::default(),
            mirrors: Default::default(),
            room: Default::default(),
            trash_names: Arc::default(),
        };
        tokio::spawn(reign::run(ctx.clone(), cancel));
        let (authority, observer) = (
            Authority::new(token, ctx.state.objects(), ctx.gate.clone()),
            ctx.hub.observer(),
        );
        let service = SessionsServer::new(SessionsService::new(ctx));
        (Routes::new(Guarded::new(service, authority)), observer)
    }
}
