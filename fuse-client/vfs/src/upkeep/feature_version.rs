//! Notices when a volume reaches the feature versions that change how small files are committed.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;

use super::Upkeep;

/// A session is told the version only when it attaches, so a client that started earlier polls.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// For a version that only makes the client faster.
const SLOW_POLL_EVERY: Duration = Duration::from_secs(30);

impl Upkeep {
    /// Returns once the volume has all of these versions, and retries after an error.
    pub(super) async fn run_feature_version(self: Arc<Self>) {
        self.await_inline_encryption().await;
        let inline = &self.data.inline;
        while inline
            .reaches_feature_version(Feature::BufferedAttributes)
            .await
            != Ok(true)
        {
            tokio::time::sleep(SLOW_POLL_EVERY).await;
        }
    }

    /// Returns at once unless the volume is encrypted and has an older version.
    async fn await_inline_encryption(&self) {
        if !self.data.inline.awaits_inline_encryption() {
            return;
        }
        tracing::warn!(
            "files of up to 4 KiB are stored unencrypted on the metadata nodes until the volume has feature version 12"
        );
        while self.data.inline.awaits_inline_encryption() {
            tokio::time::sleep(POLL_EVERY).await;
            match self.cx.session().stat_fs(Ino(0)).await {
                Ok(volume) => self.data.inline.saw_feature_version(volume.core_level),
                Err(error) => tracing::debug!(%error, "cannot read the volume's feature version"),
            }
        }
        tracing::info!("small files are encrypted from now on");
    }
}
