//! Hands the leadership over when the leader stops storing or applying what it has committed.
//!
//! A write that waits for a hanging disk does not hold up the heartbeats. The followers would never
//! stand for election, although no client gets a response.

use std::time::{Duration, Instant};

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio_util::sync::CancellationToken;

use super::Raft;

/// Far longer than any group of commands takes, and well within a client's patience.
const STALL_MAX: Duration = Duration::from_secs(10);

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The stored and applied index that has not moved, and since when.
#[derive(Default)]
struct Stall(Option<(u64, Instant)>);

impl Stall {
    /// Whether committed entries have waited for too long. It is true once for each such period.
    fn is_overdue(&mut self, applied: u64, committed: u64, now: Instant) -> bool {
        let since = self.0.filter(|it| it.0 == applied).map_or(now, |it| it.1);
        let is_overdue = committed > applied && now >= since + STALL_MAX;
        self.0 = (committed > applied && !is_overdue).then_some((applied, since));
        is_overdue
    }
}

/// Runs until `cancel`.
pub(crate) async fn run(raft: Raft, cancel: CancellationToken) {
    let looks = async {
        let mut stall = Stall::default();
        loop {
            heliofs_proto::tick::next_tick(LOOK_EVERY).await;
            let metrics = raft.metrics().borrow_watched().clone();
            let [applied, committed] = [metrics.last_applied, metrics.local_committed]
                .map(|it| it.map_or(0, |it| it.index));
            let matched = |id: &u64| metrics.replication.as_ref()?.get(id).copied()?;
            // The followers alone can commit an entry, and the leader applies it from memory.
            let done = matched(&metrics.id).map_or(applied, |stored| stored.index.min(applied));
            let is_overdue = stall.is_overdue(done, committed, Instant::now());
            if !is_overdue || metrics.state != ServerState::Leader {
                continue;
            }
            let others = metrics.membership_config.voter_ids();
            let successor = others.filter(|id| *id != metrics.id).max_by_key(matched);
            if let Some(successor) = successor
                && let Err(error) = raft.trigger().transfer_leader(successor).await
            {
                tracing::debug!(%error, "Raft has stopped");
            }
            // The log file may be on that disk too, and must not block the commit thread.
            tokio::task::spawn_blocking(move || {
                tracing::error!(
                    ?successor,
                    "this leader has stopped storing or applying the log; check its disk"
                );
            });
        }
    };
    cancel.run_until_cancelled(looks).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_committed_entries_that_wait_without_progress_are_a_stall() {
        let (mut stall, start) = (Stall::default(), Instant::now());
        let looks = [
            (0, 5, 5),
            (60, 5, 6),
            (69, 6, 9),
            (78, 6, 9),
            (79, 6, 9),
            (80, 6, 9),
        ];
        let found = looks.map(|(second, applied, committed)| {
            stall.is_overdue(applied, committed, start + Duration::from_secs(second))
        });
        assert_eq!(found, [false, false, false, false, true, false]);
    }
}
