//! Holds an entry back until no mount can miss it under a read lease.
//!
//! A program that takes the entries as notifications opens the file next, and must find it.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use crate::locate::connect::Target;

/// A lease of the default length has expired by then, whatever the leader says.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Any replica serves the changelog, so a cluster without a leader must not delay every entry.
const RETRY_AFTER: Duration = Duration::from_secs(10);

pub(super) struct Readers<'a> {
    target: &'a Target,
    /// Mounts know of everything up to here.
    known: Position,
    failed: Option<Instant>,
}

impl<'a> Readers<'a> {
    pub(super) fn new(target: &'a Target) -> Self {
        Self {
            target,
            known: Position::START,
            failed: None,
        }
    }

    pub(super) async fn know_of(&mut self, entry: &v1::ChangelogEntry) {
        let position = Position::from(entry.position.unwrap_or_default());
        if position <= self.known || self.failed.is_some_and(|it| it.elapsed() < RETRY_AFTER) {
            return;
        }
        let Target {
            cluster, volume, ..
        } = self.target;
        let waited = cluster.mirror_wait(volume, position, false, WAIT_MAX);
        match tokio::time::timeout(WAIT_MAX, waited).await {
            Ok(Ok((true, known))) => self.known = known,
            outcome => {
                tracing::debug!(
                    ?outcome,
                    "the leader has not confirmed that mounts are current"
                );
                self.failed = Some(Instant::now());
            }
        }
    }
}
