//! Notices when a volume reaches the feature versions that change how small files are committed.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::feature::Feature;

use super::Upkeep;

/// A session is told the version only when it attaches, so a client that started earlier polls.
/// These versions only make it faster.
const POLL_EVERY: Duration = Duration::from_secs(30);

impl Upkeep {
    /// Returns once the volume has all of these versions, and retries after an error.
    pub(super) async fn run_feature_version(self: Arc<Self>) {
        let inline = &self.data.inline;
        while inline
            .reaches_feature_version(Feature::BufferedAttributes)
            .await
            != Ok(true)
        {
            tokio::time::sleep(POLL_EVERY).await;
        }
    }
}
