//! Logs and counts vote requests that got no response.

use std::collections::HashMap;
use std::error::Error;
use std::time::{Duration, Instant};

use heliofs_proto::text::span;
use parking_lot::Mutex;
use prometheus::IntCounter;

/// A node without a quorum asks each peer several times a second.
const LOG_EVERY: Duration = Duration::from_secs(10);

pub(crate) struct FailedVotes {
    pub(crate) total: IntCounter,
    /// When a failure was last logged, by node id.
    logged: Mutex<HashMap<u64, Instant>>,
}

impl FailedVotes {
    pub(super) fn new() -> Self {
        let total = IntCounter::new(
            "heliofs_meta_votes_failed_total",
            "Vote requests of this node that failed or timed out",
        );
        Self {
            total: total.expect("the name is a valid metric name"),
            logged: Mutex::default(),
        }
    }

    pub(super) fn rejected(&self, node: u64, address: &str, status: &tonic::Status) {
        match std::iter::successors(status.source(), |&error| error.source()).last() {
            Some(cause) => self.record(node, address, &cause.to_string()),
            None => self.record(node, address, status.message()),
        }
    }

    pub(super) fn timed_out(&self, node: u64, address: &str, limit: Duration) {
        let why = format!(
            "no response within {}; check the node, the network and DNS",
            span(limit)
        );
        self.record(node, address, &why);
    }

    fn record(&self, node: u64, address: &str, why: &str) {
        self.total.inc();
        let mut logged = self.logged.lock();
        if logged.get(&node).is_none_or(|at| at.elapsed() >= LOG_EVERY) {
            logged.insert(node, Instant::now());
            tracing::warn!(node, address, why, "a vote request failed");
        }
    }
}
