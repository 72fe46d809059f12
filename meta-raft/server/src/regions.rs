//! Decides whether this cluster may log what it knows about a volume's other regions.

use std::time::Duration;

use futures::future::join_all;

use crate::NodeContext;
use crate::levels::{self, PRODUCTION_SAFETY};

/// A node that takes longer may be of an earlier release.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the leader may propose `RegionsPut` and `MirrorSwitch` on its own initiative. Nodes of
/// earlier releases stop at them, so they also rule out the downgrade that `--keep-core-level`
/// promises.
pub async fn may_record(node: &NodeContext) -> bool {
    if node.state.level() >= PRODUCTION_SAFETY {
        return true;
    }
    if !node.config.raises_core_levels || levels::known() < PRODUCTION_SAFETY {
        return false;
    }
    let mut others = node.raft.members();
    others.retain(|member| member.id != node.node_id);
    let asked = others.iter().map(|member| async {
        let status = tokio::time::timeout(RESPONSE_TIMEOUT, node.raft.ask(&member.address)).await;
        matches!(status, Ok(Ok(it)) if it.node == member.id.0 && it.item_level_max >= PRODUCTION_SAFETY)
    });
    !join_all(asked).await.contains(&false)
}
