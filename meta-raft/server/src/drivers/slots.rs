//! Gives up slots of mirrors for which more log would have to be kept than they may have.

use std::error::Error;
use std::time::Duration;

use heliofs_proto::tick::Ticks;
use heliofs_proto::v1::{self, local_command::Op};
use tokio_util::sync::CancellationToken;

use crate::sessions::Context;
use crate::store::LogStore;

/// How often slots are looked at.
const EVERY: Duration = Duration::from_secs(1);

/// Looks at slots while this node leads.
pub struct SlotDriver {
    ctx: Context,
    log: LogStore,
}

/// The approximate size of the log from an entry on.
pub fn bytes_from(log: &LogStore, index: u64) -> u64 {
    log.bytes_from(index)
}

impl SlotDriver {
    /// Over the node's parts.
    pub fn new(ctx: Context, log: LogStore) -> Self {
        Self { ctx, log }
    }

    /// Until cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut ticks = Ticks::new(EVERY);
        while cancel.run_until_cancelled(ticks.tick()).await.is_some() {
            if self.ctx.leadership.borrow().leading().is_some()
                && let Err(error) = self.look().await
            {
                // The next leader looks, or we do a moment later.
                tracing::warn!(%error, "cannot check the mirrors' slots");
            }
        }
    }

    async fn look(&self) -> Result<(), Box<dyn Error>> {
        let (state, proposer) = (&self.ctx.state, &self.ctx.proposer);
        for volume in state.volumes() {
            for slot in state.slots(volume.id.into()) {
                if !slot.invalid.is_empty() {
                    continue;
                }
                let Some(index) = state.slot_index(&slot)? else {
                    continue;
                };
                let kept = bytes_from(&self.log, index);
                if kept <= slot.log_bytes_max {
                    continue;
                }
                let why = format!(
                    "the mirror needs {kept} bytes of log, but its cap is {}: it must reload the \
                     volume",
                    slot.log_bytes_max
                );
                let change = v1::SlotChange {
                    volume: slot.volume,
                    name: slot.name,
                    change: Some(v1::slot_change::Change::Invalidate(why)),
                };
                proposer.propose_local(Op::SlotChange(change)).await?;
            }
        }
        Ok(())
    }
}
