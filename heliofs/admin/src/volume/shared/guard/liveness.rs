//! Asks another cluster whether it still has a volume, and keeps "no" apart from "cannot tell".

use std::io::ErrorKind;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::v1::Volume;
use heliofs_sdk::internal::meta_store_at;
use meta_client::{Cluster, ClusterError};
use tokio::net::TcpStream;

use super::authority;

/// A host that is up refuses a connection within one round trip.
const REFUSED_WITHIN: Duration = Duration::from_secs(3);

/// What a cluster says about a volume.
pub(crate) enum Presence {
    /// The cluster has a volume of this name.
    Present(Box<Volume>),
    /// A quorum told an admin that no meta store has it.
    Absent,
    /// No quorum responded. Only the operator or a fence store can tell a dead cluster from one
    /// that is stopped or partitioned.
    Unreachable(ClusterError),
    /// Something is running there, but it rejects the token or the connection.
    Rejected(ClusterError),
}

/// Looks for the volume `name` in `cluster` and in the other meta stores of its deployment.
pub(crate) async fn presence(cluster: &Cluster, name: &str) -> Presence {
    match find(cluster, name).await {
        Ok(Some(volume)) => Presence::Present(Box::new(volume)),
        Ok(None) => Presence::Absent,
        Err(error @ (ClusterError::NoNode { .. } | ClusterError::NoLeader { .. })) => {
            Presence::Unreachable(error)
        }
        Err(error) => Presence::Rejected(error),
    }
}

async fn find(cluster: &Cluster, name: &str) -> Result<Option<Volume>, ClusterError> {
    match cluster.get_volume(name).await {
        Err(ClusterError::NotFound(_)) => {}
        found => return found.map(Some),
    }
    let store = cluster.locate(name).await?;
    if !store.is_empty() {
        return meta_store_at(cluster, store)
            .get_volume(name)
            .await
            .map(Some);
    }
    authority::probe(cluster).await?;
    Ok(None)
}

/// Whether the host of every node reports that nothing listens there. Unlike a timeout or a DNS
/// error, that is a response. No token is sent.
pub async fn all_refuse(nodes: &[String]) -> bool {
    let each = nodes.iter().map(|node| async move {
        let connected = tokio::time::timeout(REFUSED_WITHIN, TcpStream::connect(node)).await;
        matches!(connected, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
    });
    join_all(each).await.into_iter().all(|refuses| refuses)
}
