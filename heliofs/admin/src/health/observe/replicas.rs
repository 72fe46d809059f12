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
    let lacks = |it: &v1::StatusResponse| it.last_log_index < leader.committed_index;
    let mut waits = Vec::new();
    for (address, answer) in answers {
        let member = answer.iter().find(|it| it.cluster_id == leader.cluster_id);
        let Some(status) = member.filter(|it| lacks(it)) else {
            continue;
        };
        waits.push(async move {
            let reached = async {
                while !cluster.status_of(address).await.is_ok_and(|it| !lacks(&it)) {
                    tokio::time::sleep(ASK_EVERY).await;
                }
            };
            let is_late = tokio::time::timeout(CALL_WITHIN, reached).await.is_err();
            is_late.then_some(status.node)
        });
    }
    join_all(waits).await.into_iter().flatten().collect()
}
