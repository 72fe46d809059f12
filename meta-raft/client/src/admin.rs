//! Calls for operators: status, membership, volumes. All need the cluster token only, no session.

pub(crate) mod meta_store;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::Stream;
use futures::future::{BoxFuture, join_all};
use heliofs_proto::ids::{Ino, NodeId, Position, VolumeId};
use heliofs_proto::text::{plural, span};
use heliofs_proto::v1;
use tonic::{Code, Response, Status};

use crate::cluster::{Answer, Cluster};
use crate::error::ClusterError;

/// Compacting reads and writes everything a node has.
const COMPACT_WAIT: Duration = Duration::from_secs(3600);

/// A snapshot flushes the state, for which the node allows itself two minutes.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(130);

/// A node inspects for one caller at a time, so a call may have to wait for others.
const INSPECT_WAIT: Duration = Duration::from_secs(30);

/// Millions of files take minutes.
const LOAD_WAIT: Duration = Duration::from_secs(24 * 3600);

/// A node that is added and takes nothing for this long needs somebody to look at it. A leader of an earlier release
/// reports no progress of a snapshot, which may take ten minutes there.
const JOIN_STALLED: Duration = Duration::from_secs(900);

/// What a single attempt at `peer` failed of.
fn unanswered(peer: &str, answer: Answer) -> ClusterError {
    match answer {
        Answer::Refused(error) => error,
        Answer::Elsewhere(_, detail) | Answer::Unreachable(detail) | Answer::Broken(detail) => {
            ClusterError::NoNode {
                peers: peer.to_owned(),
                detail,
            }
        }
    }
}

/// The leader answered, and the node that is to join did not.
fn absent(address: &str, error: ClusterError) -> ClusterError {
    let asked = format!("no answer from {address}");
    match error {
        ClusterError::NoNode { detail, .. } | ClusterError::NoLeader { detail, .. }
            if detail.contains(&asked) =>
        {
            ClusterError::NoNode {
                peers: address.to_owned(),
                detail: "contacted by the leader".to_owned(),
            }
        }
        error => error,
    }
}

macro_rules! call {
    ($self:expr, $method:ident, mutates = $mutates:literal, $body:expr) => {{
        let body = $body;
        $self
            .call(stringify!($method), $mutates, |mut client| {
                let request = $self.request(body.clone());
                async move { client.$method(request).await }
            })
            .await
    }};
}
pub(crate) use call;

impl Cluster {
    /// Status as the first node that answers sees it.
    pub async fn status(&self) -> Result<v1::StatusResponse, ClusterError> {
        call!(self, status, mutates = false, v1::StatusRequest::default())
    }

    /// Asks where the nodes are now, for those who hold on to a cluster for long and have no session there, which would be told.
    pub async fn find_peers(&self) -> Result<(), ClusterError> {
        let ask = v1::StatusRequest { brief: true };
        self.learn_nodes(&call!(self, status, mutates = false, ask)?);
        Ok(())
    }

    /// A node that was removed knows no leader, and only who was there then.
    fn learn_nodes(&self, status: &v1::StatusResponse) {
        if status.leader != 0 {
            let nodes = status.nodes.iter().map(|node| node.address.clone());
            self.learn_moves(nodes.collect());
        }
    }

    /// Status of one node, "host:port", in one attempt.
    pub async fn status_of(&self, peer: &str) -> Result<v1::StatusResponse, ClusterError> {
        let request = self.request(v1::StatusRequest::default());
        let call = |mut client: v1::admin_client::AdminClient<_>| async move {
            client.status(request).await
        };
        let status = self.call_peer(peer, call).await;
        status
            .inspect(|status| self.learn_nodes(status))
            .map_err(|answer| unanswered(peer, answer))
    }

    /// Status of every node, those included that only the cluster itself knows of: (address, status or why there is none).
    pub async fn status_all(&self) -> Vec<(String, Result<v1::StatusResponse, ClusterError>)> {
        self.status_all_within(Duration::MAX).await
    }

    /// As [`Self::status_all`]; a node that takes longer than `within` has no status.
    pub async fn status_all_within(
        &self,
        within: Duration,
    ) -> Vec<(String, Result<v1::StatusResponse, ClusterError>)> {
        let ask = |peers: Vec<String>| {
            join_all(peers.into_iter().map(|peer| async move {
                let status = tokio::time::timeout(within, self.status_of(&peer)).await;
                let status = status.unwrap_or_else(|_| {
                    Err(ClusterError::NoNode {
                        peers: peer.clone(),
                        detail: format!("no response within {}", span(within)),
                    })
                });
                (peer, status)
            }))
        };
        let mut all = ask(self.peers()).await;
        let mut more: Vec<String> = Vec::new();
        // A node is the same under another name when its id was already heard.
        let heard: Vec<u64> = all
            .iter()
            .filter_map(|(_, status)| Some(status.as_ref().ok()?.node))
            .collect();
        for (_, status) in &all {
            let Ok(status) = status else { continue };
            for node in &status.nodes {
                let known = all.iter().any(|(peer, _)| *peer == node.address);
                if !known && !heard.contains(&node.node) && !more.contains(&node.address) {
                    more.push(node.address.clone());
                }
            }
        }
        all.extend(ask(more).await);
        // Where a node was once nobody is missing.
        let nodes = all.iter().filter_map(|(_, status)| status.as_ref().ok());
        let nodes: HashSet<String> = nodes
            .flat_map(|status| status.nodes.iter().map(|node| node.address.clone()))
            .collect();
        if !nodes.is_empty() {
            all.retain(|(peer, status)| status.is_ok() || nodes.contains(peer));
        }
        all
    }

    /// The core level that all nodes know: a higher one would stop those that do not. 1 while a node can't be asked.
    pub async fn core_level_of_all(&self) -> u32 {
        let all = self.status_all().await.into_iter();
        all.map(|(_, status)| status.map_or(1, |status| status.core_level_max.max(1)))
            .min()
            .unwrap_or(1)
    }

    /// Forms a cluster of the one node at the first peer; returns the cluster's id. Further nodes are added.
    pub async fn init_cluster(&self) -> Result<u32, ClusterError> {
        let reply = call!(
            self,
            init_cluster,
            mutates = true,
            v1::InitClusterRequest {}
        )?;
        Ok(reply.cluster_id)
    }

    /// Adds a node: as a learner, which catches up, then as a voter. `told`: how many entries of the log it lacks, now and then.
    ///
    /// Errors: `Invalid` when it takes nothing for a quarter of an hour; repeating it continues.
    pub async fn add_node(
        &self,
        node: NodeId,
        address: &str,
        told: impl FnMut(u64),
    ) -> Result<(), ClusterError> {
        self.place_node(node, address, false, told).await
    }

    /// Says that a member runs at another address now; the cluster, its mounts and its mirrors go there. Returns when it has caught up;
    /// `told` as for [`Cluster::add_node`].
    ///
    /// Errors: as there; `Invalid` when another node, or another disk, answers at the address.
    pub async fn move_node(
        &self,
        node: NodeId,
        address: &str,
        told: impl FnMut(u64),
    ) -> Result<(), ClusterError> {
        self.place_node(node, address, true, told).await
    }

    async fn place_node(
        &self,
        node: NodeId,
        address: &str,
        moved: bool,
        mut told: impl FnMut(u64),
    ) -> Result<(), ClusterError> {
        let mut least = (u64::MAX, Instant::now());
        let mut snapshot_bytes = 0;
        loop {
            let body = v1::AddNodeRequest {
                node: node.0,
                address: address.to_owned(),
                moved,
            };
            let added = call!(self, add_node, mutates = false, body);
            let added = added.map_err(|error| absent(address, error))?;
            let behind = added.behind;
            if behind == 0 {
                return Ok(());
            }
            told(behind);
            if behind < least.0 || added.snapshot_bytes != snapshot_bytes {
                snapshot_bytes = added.snapshot_bytes;
                least = (behind, Instant::now());
            } else if least.1.elapsed() > JOIN_STALLED {
                return Err(ClusterError::Invalid(format!(
                    "node {} is {} behind and has made no progress for \
                     {JOIN_STALLED:?}: check its log, then repeat this command to continue",
                    node.0,
                    plural(behind, "entry", "entries")
                )));
            }
        }
    }

    /// Removes a node; its id is never used again.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), ClusterError> {
        let body = v1::RemoveNodeRequest { node: node.0 };
        call!(self, remove_node, mutates = true, body).map(drop)
    }

    /// Makes a voter the leader. `NoNode` when it does not run.
    pub async fn transfer(&self, to: NodeId) -> Result<(), ClusterError> {
        let body = v1::TransferRequest { to: to.0 };
        let done: Result<(), _> = call!(self, transfer, mutates = true, body).map(drop);
        self.learn_leader(None);
        let Err(ClusterError::Unknown { .. }) = &done else {
            return done;
        };
        // The usual reason; nothing has happened then.
        let known = self
            .status()
            .await
            .map_or_else(|_| Vec::new(), |it| it.nodes);
        match known.into_iter().find(|node| node.node == to.0) {
            Some(node) if self.status_of(&node.address).await.is_err() => {
                Err(ClusterError::NoNode {
                    peers: node.address,
                    detail: format!("node {} cannot become the leader", to.0),
                })
            }
            _ => done,
        }
    }

    /// Takes a snapshot on the first node that answers; returns the log index that it covers.
    pub async fn snapshot(&self) -> Result<u64, ClusterError> {
        let taken = self.call_within("snapshot", false, SNAPSHOT_WAIT, |mut client| {
            let request = self.request(v1::SnapshotRequest {});
            async move { client.snapshot(request).await }
        });
        Ok(taken.await?.applied_index)
    }

    /// Flushes and compacts the state of the node at `peer`; returns which node that is and the bytes of its tables afterwards.
    /// `Unknown` if it takes longer than an attempt may: it goes on nevertheless.
    pub async fn compact(&self, peer: &str) -> Result<v1::Compacted, ClusterError> {
        let request = self.request(v1::CompactRequest {});
        let call = |mut client: v1::admin_client::AdminClient<_>| async move {
            client.compact(request).await
        };
        self.call_peer_within(peer, COMPACT_WAIT, call)
            .await
            .map_err(|answer| match answer {
                Answer::Broken(detail) => ClusterError::Unknown {
                    peer: peer.to_owned(),
                    call: "compact",
                    detail,
                },
                answer => unanswered(peer, answer),
            })
    }

    /// Makes a volume of kept records; the first position of the epoch that it goes on in. Nothing is left of one that fails, unless
    /// the leader dies, too: then the next load of this name removes it.
    ///
    /// Errors: `Invalid` when its name or id is taken, or the records are refused; `NoNode`, `NoLeader`, `Unknown`.
    pub async fn load_volume(
        &self,
        frames: impl Stream<Item = v1::LoadFrame> + Send + 'static,
    ) -> Result<Position, ClusterError> {
        // A stream can't be sent twice: the leader is looked for first.
        let status = self.status_all().await;
        let leads = |status: &v1::StatusResponse| status.role == "leader";
        let leader = status.iter().filter_map(|(peer, status)| {
            let status = status.as_ref().ok().filter(|status| leads(status))?;
            Some((status.term, peer))
        });
        let Some((_, peer)) = leader.max() else {
            // Says why there is none.
            self.snapshot().await?;
            return Err(ClusterError::Invalid(
                "the leader has just changed: try again".to_owned(),
            ));
        };
        let request = self.request(frames);
        let call = |mut client: v1::admin_client::AdminClient<_>| async move {
            client.load_volume(request).await
        };
        match self.call_peer_within(peer, LOAD_WAIT, call).await {
            Ok(loaded) => Ok(loaded.position.map(Position::from).unwrap_or_default()),
            Err(Answer::Broken(detail)) => Err(ClusterError::Unknown {
                peer: peer.clone(),
                call: "load_volume",
                detail,
            }),
            Err(answer) => Err(unanswered(peer, answer)),
        }
    }

    /// Creates a volume. `Invalid` when the name is taken.
    pub async fn create_volume(
        &self,
        volume: v1::VolumeCreate,
    ) -> Result<v1::Volume, ClusterError> {
        call!(self, create_volume, mutates = true, volume)
    }

    /// Changes a volume's settings, storage keys, or both; what is `None` stays.
    pub async fn update_volume(
        &self,
        update: v1::UpdateVolumeRequest,
    ) -> Result<v1::Volume, ClusterError> {
        call!(self, update_volume, mutates = true, update)
    }

    /// Removes a volume's metadata for good; its bucket is not touched.
    pub async fn destroy_volume(&self, volume: VolumeId) -> Result<(), ClusterError> {
        let body = v1::VolumeDestroy {
            volume: volume.0,
            ..Default::default()
        };
        call!(self, destroy_volume, mutates = true, body).map(drop)
    }

    /// All volumes, without secrets.
    pub async fn list_volumes(&self) -> Result<Vec<v1::Volume>, ClusterError> {
        let reply = call!(
            self,
            list_volumes,
            mutates = false,
            v1::ListVolumesRequest {}
        )?;
        Ok(reply.volumes)
    }

    /// One volume, with the secrets of its storage. `NotFound` when there is none of that name.
    pub async fn get_volume(&self, name: &str) -> Result<v1::Volume, ClusterError> {
        let body = v1::GetVolumeRequest {
            name: name.to_owned(),
        };
        call!(self, get_volume, mutates = false, body)
    }

    /// Position and digest sums of a volume as the node at `peer` has them, in one attempt.
    pub async fn digest_of(
        &self,
        peer: &str,
        volume: VolumeId,
    ) -> Result<v1::DigestResponse, ClusterError> {
        let request = self.request(v1::DigestRequest { volume: volume.0 });
        let call = |mut client: v1::admin_client::AdminClient<_>| async move {
            client.digest(request).await
        };
        self.call_peer(peer, call)
            .await
            .map_err(|answer| unanswered(peer, answer))
    }

    /// Who has files of a volume open or locked: all of them, or one. A mount may tell up to two seconds later of a file that nobody
    /// else can have looked at.
    ///
    /// Errors: `Invalid` from nodes of an earlier release, among others.
    pub async fn list_opens(
        &self,
        volume: &str,
        ino: Option<Ino>,
    ) -> Result<v1::ListOpensResponse, ClusterError> {
        let mut ask = v1::ListOpensRequest {
            volume: volume.to_owned(),
            ino: ino.map_or(0, |ino| ino.0),
            after: 0,
        };
        let mut all = v1::ListOpensResponse::default();
        loop {
            let call = |mut client: v1::admin_client::AdminClient<_>| {
                let request = self.request(ask.clone());
                async move {
                    let answer = client.list_opens(request).await;
                    answer.map_err(|status| explain_lack(status, "cannot list open files"))
                }
            };
            let page = self.call("list_opens", false, call).await?;
            let last = page.files.last().map(|file| file.ino);
            all.files.extend(page.files);
            for session in page.sessions {
                if !all.sessions.iter().any(|it| it.session == session.session) {
                    all.sessions.push(session);
                }
            }
            match last {
                Some(last) if page.more && ino.is_none() => ask.after = last,
                _ => return Ok(all),
            }
        }
    }

    /// Reads usage, quotas, snapshots and paths of a volume without a session. It changes nothing
    /// and disturbs no mount. The node works for up to five seconds, one call at a time.
    ///
    /// Errors: `Invalid` from nodes of an earlier release, among others.
    pub async fn inspect(
        &self,
        ask: v1::InspectRequest,
    ) -> Result<v1::InspectResponse, ClusterError> {
        let call = |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(ask.clone());
            async move {
                let answer = client.inspect(request).await;
                answer
                    .map_err(|status| explain_lack(status, "cannot report this without a session"))
            }
        };
        self.call_within("inspect", false, INSPECT_WAIT, call).await
    }

    /// Stores what an operator makes, in the place of revision `replaces` of it; 0: there is none yet. Of a new token also its text.
    pub async fn put_object(
        &self,
        object: v1::AdminObject,
        replaces: u64,
    ) -> Result<v1::PutObjectResponse, ClusterError> {
        let body = v1::PutObjectRequest {
            object: Some(object),
            replaces,
        };
        let call = |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(body.clone());
            async move { client.put_object(request).await.map_err(without_tokens) }
        };
        self.call("put_object", true, call).await
    }

    /// What operators have made of a kind; one of them, or all.
    pub async fn list_objects(
        &self,
        kind: &str,
        name: Option<&str>,
    ) -> Result<Vec<v1::AdminObject>, ClusterError> {
        self.ask_objects(v1::ListObjectsRequest {
            kind: kind.to_owned(),
            name: name.unwrap_or_default().to_owned(),
            secrets: false,
        })
        .await
    }

    /// All tokens, with the hashes of their texts.
    pub async fn tokens(&self) -> Result<Vec<v1::AdminObject>, ClusterError> {
        self.ask_objects(v1::ListObjectsRequest {
            kind: "token".to_owned(),
            name: String::new(),
            secrets: true,
        })
        .await
    }

    /// The buckets that volumes are made in, with their keys; one of them, or all.
    pub async fn block_stores(
        &self,
        name: Option<&str>,
    ) -> Result<Vec<v1::AdminObject>, ClusterError> {
        self.ask_objects(v1::ListObjectsRequest {
            kind: "block-store".to_owned(),
            name: name.unwrap_or_default().to_owned(),
            secrets: true,
        })
        .await
    }

    async fn ask_objects(
        &self,
        body: v1::ListObjectsRequest,
    ) -> Result<Vec<v1::AdminObject>, ClusterError> {
        let call = |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(body.clone());
            async move { client.list_objects(request).await.map_err(without_tokens) }
        };
        Ok(self.call("list_objects", false, call).await?.objects)
    }

    /// From where a volume's mounts may read, beside its bucket. Nodes of earlier releases know of nothing.
    pub async fn list_proxy_groups(
        &self,
        volume: &str,
    ) -> Result<Vec<v1::NamedProxyGroup>, ClusterError> {
        let body = v1::ListProxyGroupsRequest {
            volume: volume.to_owned(),
        };
        let call = |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(body.clone());
            async move { or_nothing(client.list_proxy_groups(request).await) }
        };
        Ok(self.call("list_proxy_groups", false, call).await?.groups)
    }

    /// Says which dirty segments are settled, and learns which are left. Nodes of earlier releases know of none.
    pub fn settle_dirty(
        &self,
        body: v1::SettleDirtyRequest,
    ) -> BoxFuture<'_, Result<v1::DirtySegments, ClusterError>> {
        let call = move |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(body.clone());
            async move { or_nothing(client.settle_dirty(request).await) }
        };
        Box::pin(self.call("settle_dirty", false, call))
    }

    /// The nodes of the further meta store that keeps a volume; none, if no such store does. Each peer is asked once, all at the same time.
    ///
    /// Errors: none of them can tell now.
    pub fn locate<'a>(
        &'a self,
        volume: &'a str,
    ) -> BoxFuture<'a, Result<Vec<String>, ClusterError>> {
        Box::pin(async move { Ok(self.placement(volume).await?.addresses) })
    }

    /// Deletes what an operator has made.
    pub async fn delete_object(
        &self,
        kind: &str,
        name: &str,
    ) -> Result<v1::DeleteObjectResponse, ClusterError> {
        let body = v1::DeleteObjectRequest {
            kind: kind.to_owned(),
            name: name.to_owned(),
        };
        let call = |mut client: v1::admin_client::AdminClient<_>| {
            let request = self.request(body.clone());
            async move { client.delete_object(request).await.map_err(without_tokens) }
        };
        self.call("delete_object", true, call).await
    }
}

/// A node that does not know a question has nothing of what it asks for.
fn or_nothing<T: Default>(answer: Result<Response<T>, Status>) -> Result<Response<T>, Status> {
    match answer {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(T::default())),
        answer => answer,
    }
}

fn without_tokens(status: Status) -> Status {
    explain_lack(status, "does not support access tokens")
}

/// What a node does not know how to do says nothing to a person.
fn explain_lack(status: Status, lacks: &str) -> Status {
    match status.code() {
        Code::Unimplemented => Status::invalid_argument(format!(
            "the metadata nodes run an earlier release, which {lacks}: upgrade them"
        )),
        _ => status,
    }
}

#[cfg(test)]
mod tests {
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::service::Routes;

    use super::*;
    use crate::{ClusterOptions, Token};

    #[tokio::test]
    async fn a_silent_node_does_not_end_the_search_before_the_others_are_asked() {
        let bind = async || tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (silent, live) = (bind().await, bind().await);
        let peers = [&silent, &live].map(|it| it.local_addr().unwrap().to_string());
        let server = tonic::transport::Server::builder()
            .add_routes(Routes::default())
            .serve_with_incoming(TcpListenerStream::new(live));
        tokio::spawn(server);
        let options = ClusterOptions {
            unreachable_after: std::time::Duration::ZERO,
            ..ClusterOptions::default()
        };
        let token = Token::new("0123456789abcdef").unwrap();
        let cluster = Cluster::new(peers.to_vec(), token, options);
        cluster.learn_leader(Some(peers[0].clone()));
        let error = cluster.status().await.unwrap_err();
        assert!(matches!(error, ClusterError::Invalid(_)), "{error}");
    }

    #[tokio::test]
    async fn nodes_of_an_earlier_release_are_named_as_the_reason() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peers = vec![listener.local_addr().unwrap().to_string()];
        // A server refuses a call that it lacks in the same way as one of a service that it lacks.
        let server = tonic::transport::Server::builder()
            .add_routes(Routes::default())
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        let token = Token::new("0123456789abcdef").unwrap();
        let cluster = Cluster::new(peers, token, ClusterOptions::default());
        let error = cluster.list_opens("photos", None).await.unwrap_err();
        assert!(
            matches!(&error, ClusterError::Invalid(why) if why.contains("earlier release")),
            "{error}"
        );
    }
}
