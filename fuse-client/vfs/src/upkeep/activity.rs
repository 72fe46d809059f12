//! Reports this client's throughput and unflushed data to the leader, where operators see it.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::v1::ClientActivity;
use tokio::time::{Instant, sleep};

use super::Upkeep;

/// As often as the console asks. Each report looks at every dirty file.
const REPORT_EVERY: Duration = Duration::from_secs(2);

impl Upkeep {
    pub(super) async fn run_activity(self: Arc<Self>) {
        let (started, metrics) = (Instant::now(), &self.cx.metrics);
        loop {
            self.data.show_unsaved();
            let (operations, seconds) = metrics.operations();
            let unflushed = metrics.buffered_bytes.get() + metrics.staged_bytes.get();
            let (buffered, staged) = (
                metrics.unsaved_oldest_seconds.get(),
                metrics.staged_oldest_seconds.get(),
            );
            self.cx.session().report_activity(ClientActivity {
                uptime_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
                read_bytes: metrics.read_bytes.get(),
                written_bytes: metrics.written_bytes.get(),
                operations,
                operation_us: (seconds * 1e6) as u64,
                unflushed_bytes: unflushed.unsigned_abs(),
                unflushed_seconds: buffered.max(staged).unsigned_abs(),
            });
            sleep(REPORT_EVERY).await;
        }
    }
}
