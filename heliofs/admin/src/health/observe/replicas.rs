//! Finds the nodes that respond, but do not store what their leader commits.

use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::v1;
use meta_client::Cluster;

use super::CALL_WITHIN;
use crate::cluster::nodes::NodeAnswer;

const ASK_EVERY: Duration = Duration::from_millis(50);

/// The ids of the members that have not reached the leader's commit index of `answers` within
/// [`CALL_WITHIN`]. Under load every follower is a little behind, so no distance tells the two apart.
pub(super) async fn lagging(
    cluster: &Cluster,
    leader: &v1::StatusResponse,
    answers: &[NodeAnswer],
) -> Vec<u64> {
    // A node's own index also counts entries that it has not synced, and the leader's record of it
    // also those that it has lost since.
    let lacks = |own: &v1::StatusResponse, of_leader: &v1::StatusResponse| {
        // A former leader no longer knows what the others have.
        let known = (of_leader.nodes.iter()).filter(|_| of_leader.leader == leader.node);
        let confirmed = known
            .filter(|it| it.node == own.node)
            .map(|it| it.matched_index);
        confirmed.fold(own.last_log_index, u64::min) < leader.committed_index
    };
    let members = answers.iter().filter_map(|(address, answer)| {
        let status = answer
            .iter()
            .find(|it| it.cluster_id == leader.cluster_id)?;
        Some((address, status))
    });
    let Some((leader_address, _)) = members.clone().find(|it| it.1.node == leader.node) else {
        return Vec::new();
    };
    let behind = members.filter(|(_, status)| lacks(status, leader));
    let waits = behind.map(|(address, status)| async move {
        let reached = async {
            loop {
                match tokio::try_join!(
                    cluster.status_of(address),
                    cluster.status_of(leader_address)
                ) {
                    Ok((own, of_leader)) if !lacks(&own, &of_leader) => return,
                    _ => tokio::time::sleep(ASK_EVERY).await,
                }
            }
        };
        let is_late = tokio::time::timeout(CALL_WITHIN, reached).await.is_err();
        is_late.then_some(status.node)
    });
    join_all(waits.collect::<Vec<_>>())
        .await
        .into_iter()
        .flatten()
        .collect()
}
