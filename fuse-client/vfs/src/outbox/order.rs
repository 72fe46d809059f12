//! Keeps the commits of each file in order, and other commands on that file behind them.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Is cancelled when its commit has an outcome, or its caller has given up.
type Ended = Arc<CancellationToken>;

/// The newest commit of each file that has one in flight. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommitOrder(Arc<Mutex<HashMap<u64, Ended>>>);

/// The commits that a command has to wait for.
#[derive(Debug, Default)]
pub(crate) struct EarlierCommits(Vec<Ended>);

/// Later commands on its files wait until this is dropped.
#[derive(Debug)]
pub(crate) struct PendingCommit {
    order: CommitOrder,
    inos: Vec<u64>,
    ended: Ended,
}

impl CommitOrder {
    pub(crate) fn earlier(&self, inos: &[u64]) -> EarlierCommits {
        let newest = self.0.lock();
        EarlierCommits(
            inos.iter()
                .filter_map(|it| newest.get(it).cloned())
                .collect(),
        )
    }

    pub(crate) fn begin(&self, inos: &[u64]) -> (EarlierCommits, PendingCommit) {
        let (mut newest, ended) = (self.0.lock(), Ended::default());
        let replaced = inos
            .iter()
            .filter_map(|it| newest.insert(*it, ended.clone()));
        let earlier = replaced.filter(|it| !Arc::ptr_eq(it, &ended)).collect();
        let (order, inos) = (self.clone(), inos.to_vec());
        (
            EarlierCommits(earlier),
            PendingCommit { order, inos, ended },
        )
    }
}

impl EarlierCommits {
    pub(crate) fn have_ended(&self) -> bool {
        self.0.iter().all(|it| it.is_cancelled())
    }

    pub(crate) fn include(&self, commit: &PendingCommit) -> bool {
        self.0.iter().any(|it| Arc::ptr_eq(it, &commit.ended))
    }

    pub(crate) async fn ended(&self) {
        for commit in &self.0 {
            commit.cancelled().await;
        }
    }
}

impl Drop for PendingCommit {
    fn drop(&mut self) {
        let mut newest = self.order.0.lock();
        for ino in &self.inos {
            if newest
                .get(ino)
                .is_some_and(|it| Arc::ptr_eq(it, &self.ended))
            {
                newest.remove(ino);
            }
        }
        self.ended.cancel();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_waits_for_the_commits_of_its_files_and_no_others() {
        let order = CommitOrder::default();
        let (none, first) = order.begin(&[7, 8, 7]);
        let (behind, second) = order.begin(&[8]);
        assert!(none.have_ended() && !behind.have_ended());
        assert!(order.earlier(&[9]).have_ended());
        drop(first);
        assert!(behind.have_ended() && order.earlier(&[7]).have_ended());
        let command = order.earlier(&[8, 9]);
        assert!(!command.have_ended());
        drop(second);
        assert!(command.have_ended() && order.0.lock().is_empty());
    }
}
