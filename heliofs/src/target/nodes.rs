//! Asks all nodes of a cluster how they are, and which one leads.

use clap::Args;
use heliofs_proto::v1::StatusResponse;
use meta_client::Cluster;

use crate::show::failure::Outcome;
use crate::target::connect::Access;

/// Which cluster.
#[derive(Args)]
pub(crate) struct Place {
    #[command(flatten)]
    pub(crate) access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…]
    #[arg(value_name = "META-URL")]
    pub(crate) url: String,
}

impl Place {
    pub(crate) fn cluster(&self) -> Outcome<Cluster> {
        Ok(self.access.connect(&self.url)?.cluster)
    }
}

/// A node as it answered, or why it did not.
pub(crate) type NodeAnswer = (String, Result<StatusResponse, meta_client::ClusterError>);

/// The node that leads: of those that say so, the one of the highest term (an older one has not noticed yet).
pub(crate) fn leader(answers: &[NodeAnswer]) -> Option<&StatusResponse> {
    answers
        .iter()
        .filter_map(|(_, answer)| answer.as_ref().ok())
        .filter(|status| status.role == "leader")
        .max_by_key(|status| status.term)
}

/// Asks every node. An error when none answers.
pub(crate) async fn ask_all(cluster: &Cluster) -> Outcome<Vec<NodeAnswer>> {
    let mut answers = cluster.status_all().await;
    if let Some((_, Err(error))) = answers.iter().find(|(_, answer)| answer.is_err())
        && answers.iter().all(|(_, answer)| answer.is_err())
    {
        return Err(error.clone().into());
    }
    // A node is listed under the address that the cluster knows, once.
    answers.sort_by_key(|(address, answer)| {
        (
            answer.as_ref().map_or(u64::MAX, |status| status.node),
            address.clone(),
        )
    });
    answers.dedup_by(|(_, a), (_, b)| match (a, b) {
        (Ok(a), Ok(b)) => a.node == b.node,
        _ => false,
    });
    Ok(answers)
}
