//! Follows the volume's limits and returns idle reservations, while the mount is being written to.

use std::sync::Arc;
use std::time::Duration;

use super::Upkeep;

/// With the lifetime of spare bytes, this bounds how long an idle mount keeps a reservation.
const PAUSE: Duration = Duration::from_millis(500);

impl Upkeep {
    /// Never returns. After an error it tries again.
    pub(super) async fn run_space(self: Arc<Self>) {
        loop {
            let session = self.cx.session();
            let round = async {
                self.data.reservations.refresh_limits(&session).await?;
                self.data.reservations.return_unused_space(&session).await
            };
            let was_dirty = !self.data.dirty.lock().is_empty();
            let has_work = round.await.unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot update the reservations");
                true
            });
            tokio::time::sleep(PAUSE).await;
            if !has_work && !was_dirty {
                self.cx.space.activity.notified().await;
            }
        }
    }
}
