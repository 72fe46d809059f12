//! Notices when an encrypted volume reaches the feature version that encrypts small files.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::Ino;

use super::Upkeep;

/// A session is told the version only when it attaches, so a client that started earlier polls.
const POLL_EVERY: Duration = Duration::from_secs(1);

impl Upkeep {
    /// Returns at once unless the volume is encrypted and has an older version.
    pub(super) async fn run_feature_version(self: Arc<Self>) {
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
