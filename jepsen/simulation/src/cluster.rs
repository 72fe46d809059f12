//! The metadata cluster as mounts can tell it: one log, and one leader after the other, each with the product's sessions and drivers
//! and an empty memory. Raft itself is left to the runs with real processes.

mod changelog;

use std::sync::Arc;

use futures::future::BoxFuture;
use heliofs_proto::ids::{NodeId, VolumeId};
use heliofs_proto::v1::changelog_server::ChangelogServer;
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
use meta_server::consensus::{Committed, Log, Quorum, Sessions};
use meta_server::leadership::Leadership;
use meta_server::observer::ApplyObserver;
use meta_server::proposer::{ProposeError, Proposed};
use meta_server::raft::members::Members;
use meta_server::raft::types::{Entry, LogData, LogId};
use meta_server::read_gate::ReadError;
use meta_server::store::State;
use object_store::memory::InMemory;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use self::changelog::Changelog;
use crate::invariants;
use crate::machine::pause;
use crate::network::{Port, Ports};

pub(crate) const NODES: [&str; 3] = ["one:1", "two:1", "three:1"];
pub(crate) const TOKEN: &str = "0123456789abcdef";
pub(crate) const NAME: &str = "simulated";
pub(crate) const VOLUME: VolumeId = VolumeId(1);

/// See the module.
pub(crate) struct Cluster {
    pub(crate) ports: Ports,
    pub(crate) bucket: Arc<InMemory>,
    state: State,
    changelog: Changelog,
    members: watch::Sender<Members>,
    /// The last one that was elected.
    leader: Mutex<Option<Arc<Leader>>>,
}

/// A node in one term.
pub(crate) struct Leader {
    term: u64,
    entries: mpsc::UnboundedSender<(LogData, Committed)>,
    leadership: watch::Sender<Leadership>,
    /// The other nodes no longer hear it.
    pub(crate) cut_off: CancellationToken,
    /// It knows that.
    deposed: CancellationToken,
    pub(crate) died: CancellationToken,
}

impl Leader {
    pub(crate) fn step_down(&self) {
        self.deposed.cancel();
        self.leadership.send_replace(Leadership::Follower {
            leader: None,
            term: self.term,
        });
    }
}

impl Log for Leader {
    fn append(&self, entry: LogData, done: Committed) -> BoxFuture<'_, ()> {
        if let Err(mpsc::error::SendError((_, done))) = self.entries.send((entry, done)) {
            done(Err(ProposeError::NotLeader { leader: None }));
        }
        Box::pin(async {})
    }
}

impl Quorum for Leader {
    fn round(&self) -> BoxFuture<'_, Result<(), ReadError>> {
        Box::pin(async {
            pause(0..4).await;
            if !self.cut_off.is_cancelled() {
                return Ok(());
            }
            self.deposed.cancelled().await;
            Err(ReadError::NoLeader { leader: None })
        })
    }
}

impl Cluster {
    /// With a volume whose dead objects are deleted at once, and a leader.
    pub(crate) fn start(state: State) -> Arc<Self> {
        let cluster = Arc::new(Self {
            state,
            ports: Ports::default(),
            bucket: Arc::default(),
            changelog: Changelog::default(),
            members: watch::Sender::default(),
            leader: Mutex::default(),
        });
        let volume = v1::VolumeCreate {
            name: NAME.to_owned(),
            settings: Some(v1::VolumeSettings {
                core_level: meta_core::limits::CORE_LEVEL_MAX,
                ..Default::default()
            }),
            storage: Some(v1::StorageConfig::default()),
            ..Default::default()
        };
        let items = [
            Op::ClusterInit(v1::ClusterInit { cluster_id: 1 }),
            Op::VolumeCreate(volume),
        ]
        .map(|op| v1::LogItem {
            item: Some(Item::Local(v1::LocalCommand { op: Some(op) })),
            ..Default::default()
        });
        cluster.apply(
            1,
            LogData::new(v1::LogBatch {
                items: items.into(),
            }),
            None,
        );
        cluster.elect();
        cluster
    }

    pub(crate) fn leader(&self) -> Arc<Leader> {
        self.leader
            .lock()
            .clone()
            .expect("one is elected at the start")
    }

    /// The next node leads. The one before must be cut off.
    pub(crate) fn elect(self: &Arc<Self>) {
        let term = self.leader.lock().as_ref().map_or(1, |last| last.term + 1);
        tracing::info!(term, "elected");
        let (entries, appended) = mpsc::unbounded_channel();
        let (cut_off, deposed, died) = Default::default();
        let leadership = watch::Sender::new(Leadership::Leader { term });
        let leader = Arc::new(Leader {
            term,
            entries,
            leadership,
            cut_off,
            deposed,
            died,
        });
        let node = term as usize % NODES.len();
        let sessions = Sessions {
            node: NodeId(node as u64 + 1),
            state: self.state.clone(),
            log: leader.clone(),
            quorum: leader.clone(),
            leadership: leader.leadership.subscribe(),
            members: self.members.subscribe(),
        };
        let (routes, observer) = sessions.start(TOKEN, leader.died.clone());
        let (incoming, accepted) = mpsc::unbounded_channel();
        let port = Port {
            incoming,
            died: leader.died.clone(),
        };
        if let Some(before) = self.ports.lock().insert(NODES[node].to_owned(), port) {
            before.died.cancel();
        }
        let routes = routes.add_service(ChangelogServer::new(self.changelog.clone()));
        let server = tonic::transport::Server::builder().add_routes(routes);
        tokio::spawn(server.serve_with_incoming(UnboundedReceiverStream::new(accepted)));
        tokio::spawn(Arc::clone(self).commit(Arc::clone(&leader), appended, observer));
        *self.leader.lock() = Some(leader);
    }

    async fn commit(
        self: Arc<Self>,
        leader: Arc<Leader>,
        mut appended: mpsc::UnboundedReceiver<(LogData, Committed)>,
        observer: Arc<dyn ApplyObserver>,
    ) {
        while let Some(Some((entry, done))) =
            leader.cut_off.run_until_cancelled(appended.recv()).await
        {
            // Now and then a disk is slow.
            let synced = pause(0..if rand::random_ratio(1, 20) { 150 } else { 6 });
            if leader.cut_off.run_until_cancelled(synced).await.is_some() {
                done(Ok(self.apply(leader.term, entry, Some(&*observer))));
                continue;
            }
            // Its successor may have it.
            if rand::random() {
                self.apply(leader.term, entry, None);
            }
            leader.deposed.cancelled().await;
        }
        leader.deposed.cancelled().await;
    }

    fn apply(
        &self,
        term: u64,
        data: LogData,
        observer: Option<&dyn ApplyObserver>,
    ) -> Vec<Proposed> {
        let index = self.state.applied().0.map_or(1, |last| last.index + 1);
        let entries = [Entry {
            log_id: LogId {
                leader_id: term.into(),
                index,
            },
            payload: openraft::EntryPayload::Normal(data),
        }];
        let mut group = self.state.apply(&entries).expect("the log can be applied");
        if !group.items.is_empty() {
            self.changelog.extend(&group.items);
            invariants::after_entry(&self.state, &self.bucket, &group.items);
            observer.inspect(|observer| observer.applied(&group.items));
        }
        group.replies().remove(0)
    }
}
