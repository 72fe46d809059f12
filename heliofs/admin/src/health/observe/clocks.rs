//! Finds the nodes whose clocks differ from their leader's.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::limits::TIME_AHEAD_MAX;
use heliofs_proto::v1;
use meta_client::Cluster;

use crate::cluster::nodes::NodeAnswer;

/// The least skew of each member that has enough to set a volume's time back at a leader change.
pub(super) async fn skews(
    cluster: &Cluster,
    leader: &v1::StatusResponse,
    answers: &[NodeAnswer],
) -> BTreeMap<u64, Duration> {
    let members = answers.iter().filter_map(|(address, answer)| {
        let status = answer.as_ref().ok()?;
        (status.cluster_id == leader.cluster_id).then_some((address, status))
    });
    let Some((leader_address, _)) = members.clone().find(|it| it.1.node == leader.node) else {
        return BTreeMap::new();
    };
    let time_of = async |address: &str| cluster.status_of(address).await.ok()?.time;
    let measure = async |(address, status): (&String, &v1::StatusResponse)| {
        if status.time?.saturating_sub(leader.time?).abs() <= TIME_AHEAD_MAX {
            return None;
        }
        // A slow response looks like skew, so this reads the leader's clock before and after.
        let before = time_of(leader_address).await?;
        let own = time_of(address).await?;
        let after = time_of(leader_address).await?;
        let skew = own.saturating_sub(after).max(before.saturating_sub(own));
        (skew > TIME_AHEAD_MAX).then(|| (status.node, Duration::from_nanos(skew.unsigned_abs())))
    };
    let measured = join_all(members.map(measure)).await;
    measured.into_iter().flatten().collect()
}
