//! Forms a cluster from a fixed list of addresses, and brings nodes with empty disks into it.
//!
//! Two rules keep this safe. A cluster is founded only when every listed node responds and is
//! empty, and all of them are its first members. An empty disk gets a new node id, so it joins as a
//! learner and never votes in the name of the disk that it replaces.

mod plan;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use heliofs_proto::ids::NodeId;
use heliofs_proto::v1;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use self::plan::{Step, Survey};
use super::admin::{AdminError, RaftAdmin, refused, unavailable};
use super::types::{LogId, RaftPeer};
use super::wire;
use crate::store::OpenError;
use crate::store::identity::{Identity, write_durably};

/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(500);
/// A peer that takes longer to report its status counts as silent.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// A membership change waits for a quorum, which may never come.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of ids for each position in the list.
const IDS_PER_POSITION: u64 = 1_000_000_000;
/// The file in the data directory with the id that was chosen for it.
const CHOSEN_ID: &str = "CHOSEN_ID";

/// The id that `data_dir` belongs to, or a new one if the directory is empty.
///
/// A new id starts with the node's `position` in the list, counted from 1, so that people can tell
/// the nodes apart. The rest is random, because a node without a disk cannot know its earlier ids.
///
/// # Errors
///
/// Fails if the directory's identity cannot be read, or a new id cannot be recorded.
pub fn node_id(data_dir: &Path, position: usize) -> Result<NodeId, OpenError> {
    if let Some(identity) = Identity::read(data_dir)? {
        return Ok(NodeId(identity.node));
    }
    // The log records the id before the identity file does, and a crash may come in between.
    if data_dir.join("log").exists()
        && let Ok(text) = std::fs::read_to_string(data_dir.join(CHOSEN_ID))
        && let Ok(id) = text.parse()
    {
        return Ok(NodeId(id));
    }
    let id = position as u64 * IDS_PER_POSITION + rand::random_range(0..IDS_PER_POSITION);
    std::fs::create_dir_all(data_dir)
        .and_then(|()| write_durably(data_dir, CHOSEN_ID, id.to_string().as_bytes()))
        .map_err(OpenError::io("record the node's id"))?;
    Ok(NodeId(id))
}

/// The background task of a node that was started with a list of peers.
pub struct Formation {
    admin: RaftAdmin,
    peers: Vec<String>,
    /// The members that the previous round would have founded a cluster with.
    proposed: Option<BTreeMap<u64, RaftPeer>>,
    /// The joint configuration that this node saw as the leader in the previous round.
    joint: Option<LogId>,
}

impl Formation {
    /// `peers` lists all nodes as `host:port`, including this one as it advertises itself.
    pub fn new(admin: RaftAdmin, peers: Vec<String>) -> Self {
        admin.has_peers.store(true, Ordering::Relaxed);
        Self {
            admin,
            peers,
            proposed: None,
            joint: None,
        }
    }

    /// Runs until `cancel`. It retries after every error, and logs each new reason once.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut logged = String::new();
        let rounds = async {
            loop {
                match self.round().await.map_err(|error| error.to_string()) {
                    Ok(()) => logged.clear(),
                    Err(why) if why == logged => {}
                    Err(why) => {
                        tracing::warn!(why, "this node is waiting to join its peers");
                        logged = why;
                    }
                }
                tokio::time::sleep(PAUSE).await;
            }
        };
        cancel.run_until_cancelled(rounds).await;
    }

    #[inline(never)]
    fn round(&mut self) -> BoxFuture<'_, Result<(), AdminError>> {
        Box::pin(async move {
            let own = self.admin.status();
            if own.role == "leader" {
                return self.complete(&own).await;
            }
            if own.nodes.iter().any(|it| it.node == own.node && it.voter) {
                return Ok(());
            }
            let survey = self.survey().await;
            let proposed = self.proposed.take();
            let address = self.admin.address.clone();
            match plan::next(&address, &own, &survey) {
                Step::Wait(why) => Err(unavailable(why)),
                Step::Found => self.found(&survey, proposed).await,
                // The former member goes first. It counts against every quorum and can never respond.
                Step::Remove { leader, former } => {
                    let mut client = self.admin.client(&leader).await?;
                    changed(client.remove_node(v1::RemoveNodeRequest { node: former })).await?;
                    tracing::warn!(
                        former,
                        "removed the node whose disk this empty one replaces"
                    );
                    Ok(())
                }
                Step::Join { leader } => {
                    let request = v1::AddNodeRequest {
                        node: own.node,
                        address,
                        moved: false,
                    };
                    let mut client = self.admin.client(&leader).await?;
                    match changed(client.add_node(request)).await?.behind {
                        0 => tracing::info!("joined the cluster"),
                        behind => tracing::info!(behind, "catching up with the cluster"),
                    }
                    Ok(())
                }
            }
        })
    }

    async fn survey(&self) -> Survey {
        let each = self.peers.iter().map(|peer| async move {
            let response = match timeout(STATUS_TIMEOUT, self.admin.ask(peer)).await {
                Ok(response) => response.map_err(|error| error.to_string()),
                Err(_) => Err("the request timed out".to_owned()),
            };
            (peer.clone(), response)
        });
        join_all(each).await.into_iter().collect()
    }

    /// Founds the cluster if the previous round found the same empty disks. The second round lets
    /// messages arrive that an earlier founder at this address sent just before it lost its disk.
    async fn found(
        &mut self,
        survey: &Survey,
        proposed: Option<BTreeMap<u64, RaftPeer>>,
    ) -> Result<(), AdminError> {
        let mut members = BTreeMap::new();
        for (address, response) in survey {
            let status = response.as_ref().map_err(unavailable)?;
            let store = wire::store_from_wire(&status.store_uuid).map_err(unavailable)?;
            members.insert(status.node, RaftPeer::new(address, store));
        }
        if proposed.as_ref() != Some(&members) {
            self.proposed = Some(members);
            return Ok(());
        }
        let initialized = self.admin.raft.initialize(members).await;
        initialized.map_err(unavailable)?;
        tracing::info!(peers = ?self.peers, "formed a cluster of all peers");
        Ok(())
    }

    /// Completes, as the leader, what no operator is there to repeat: naming a new cluster, and a
    /// membership change that an earlier leader left half done.
    async fn complete(&mut self, own: &v1::StatusResponse) -> Result<(), AdminError> {
        if own.cluster_id == 0 {
            self.admin.assign_cluster_id().await?;
        }
        let joint = {
            let metrics = self.admin.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            let stored = &metrics.membership_config;
            let is_joint = stored.membership().get_joint_config().len() > 1;
            stored.log_id().filter(|_| is_joint)
        };
        // A change that is merely in progress is over by the next round.
        if std::mem::replace(&mut self.joint, joint) == joint && joint.is_some() {
            let nothing = ChangeMembers::AddVoterIds(BTreeSet::new());
            self.admin.change_members(nothing, true).await?;
        }
        Ok(())
    }
}

/// The leader's response to a membership change.
async fn changed<T>(
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, AdminError> {
    match timeout(CHANGE_TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(refused(status.message())),
        Err(_) => Err(unavailable(
            "the leader cannot change the membership: is a majority of the nodes running?",
        )),
    }
}
