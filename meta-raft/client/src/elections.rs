//! Waits for a change of leader with one pending call at each node, instead of polling.

use std::future::pending;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use heliofs_proto::v1::{self, elections_client::ElectionsClient};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Code;

use crate::backoff;
use crate::cluster::Cluster;

/// How long a call waits at one node, which may be partitioned, before it tries all nodes again.
const ELECTION_WAIT: Duration = Duration::from_millis(500);

/// How a wait at one node ended.
pub(crate) enum Awaited {
    /// The address of a matching leader.
    Leader(String),
    /// The node knows of none, or did not respond.
    Nothing,
    /// The node rejects the call, or the cluster is reached only through sessions.
    Unsupported,
}

/// Waits for a few seconds until `peer` knows of a leader that matches `ask`.
pub(crate) async fn await_leader(
    cluster: &Cluster,
    peer: &str,
    ask: v1::AwaitLeaderRequest,
) -> Awaited {
    let Ok(channel) = cluster.channel(peer) else {
        return Awaited::Unsupported;
    };
    let mut client = ElectionsClient::new(channel);
    let call = Box::pin(client.await_leader(cluster.request(ask)));
    match timeout(cluster.options().attempt_timeout, call).await {
        Ok(Ok(response)) => match response.into_inner().leader {
            Some(leader) if leader.is_empty() => Awaited::Leader(peer.to_owned()),
            Some(leader) => Awaited::Leader(leader),
            None => Awaited::Nothing,
        },
        // Earlier releases lack the service. A rejected token is dealt with by a new hello.
        Ok(Err(status))
            if matches!(
                status.code(),
                Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied
            ) =>
        {
            Awaited::Unsupported
        }
        Ok(Err(status)) => {
            tracing::debug!(peer, %status, "a node did not report its leader");
            Awaited::Nothing
        }
        Err(_) => Awaited::Nothing,
    }
}

/// Waits briefly until `peer` knows of a leader other than the one that it has `named`. The polls
/// of a whole fleet would otherwise occupy the nodes just when they have to vote.
pub(crate) fn await_election(
    cluster: &Cluster,
    peer: String,
    named: Option<String>,
) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let ask = v1::AwaitLeaderRequest {
            after_term: 0,
            other_than: named.unwrap_or_default(),
        };
        let awaited = timeout(
            backoff::jitter(ELECTION_WAIT),
            await_leader(cluster, &peer, ask),
        );
        if let Ok(Awaited::Leader(leader)) = awaited.await {
            cluster.learn_leader(Some(leader));
        }
    })
}

/// Ends when a node knows of a successor to the `leader` of `term`, or is unable to report one.
pub(crate) async fn maybe_deposed(cluster: &Cluster, leader: &str, term: u64) {
    if cluster.wire().is_some() {
        return;
    }
    let mut watches = FuturesUnordered::new();
    for peer in cluster.peers() {
        if peer != leader {
            watches.push(watch(cluster, peer, term));
        }
    }
    if watches.next().await.is_none() {
        pending::<()>().await;
    }
}

async fn watch(cluster: &Cluster, peer: String, after_term: u64) {
    let begun = Instant::now();
    loop {
        // A call that the node kept pending is repeated at once.
        let next = Instant::now() + backoff::rest(begun.elapsed());
        let ask = v1::AwaitLeaderRequest {
            after_term,
            other_than: String::new(),
        };
        match await_leader(cluster, &peer, ask).await {
            Awaited::Leader(leader) => return cluster.learn_leader(Some(leader)),
            Awaited::Unsupported => return,
            Awaited::Nothing => sleep_until(next).await,
        }
    }
}
