//! Tells the leader which segments this process's reads have needed from another region.

use std::sync::Arc;
use std::time::Duration;

use blockstore::store::Demand;
use meta_client::ClientError;
use tokio_util::sync::CancellationToken;

use super::Host;

/// The reads of this time share one request, and so at most one entry of the Raft log.
const BATCH: Duration = Duration::from_millis(250);

/// Runs until cancelled. A mirror that copies everything ignores the reports.
pub async fn report_demand(demand: Arc<Demand>, host: Arc<dyn Host>, stop: CancellationToken) {
    let reports = async {
        loop {
            demand.added().await;
            let mut is_done = false;
            while !is_done {
                // The copier asks first for what it has in memory, or a worker would fetch it again.
                tokio::time::sleep(BATCH).await;
                is_done = report(&demand, host.as_ref()).await;
            }
        }
    };
    stop.run_until_cancelled(reports).await;
    report(&demand, host.as_ref()).await;
}

/// Returns whether nothing has to be repeated.
async fn report(demand: &Demand, host: &dyn Host) -> bool {
    let mut segments = demand.segments();
    let again = match host.session().demand(&segments, false).await {
        Ok(found) => found.unscanned,
        // The nodes are of an earlier release, or the volume has one bucket by now.
        Err(ClientError::Verdict(_)) => Vec::new(),
        Err(error) => {
            tracing::debug!(%error, "cannot report the segments that were read yet");
            return false;
        }
    };
    segments.retain(|it| again.binary_search(it).is_err());
    demand.remove(&segments);
    again.is_empty()
}
