//! When this node last compared each mirror with its source, and what it found.
//!
//! The history is not replicated, because a comparison only vouches for the records of the node
//! that ran it. It is stored so that a restart neither repeats a comparison nor forgets a
//! difference.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use heliofs_sdk::internal::whole_file::{PRIVATE, write};
use serde::{Deserialize, Serialize};

use crate::show::failure::{Failure, Outcome};

/// Seconds before the first comparison and the first retry. A mirror that has just been loaded
/// needs the link to catch up.
const SETTLE: u64 = 600;

/// By the name of the volume.
pub(super) type History = BTreeMap<String, Record>;

/// Times are in Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The volume's id and the number of its load. A reload replaces all records.
    pub(super) load: (u32, u64),
    /// When this node first saw that load.
    pub(super) since: u64,
    /// When the last complete comparison ended.
    pub(super) compared: Option<u64>,
    /// How many records differed in it.
    pub(super) differing: u64,
    /// How many attempts have failed since then.
    pub(super) failures: u32,
    /// When the last of them failed.
    pub(super) failed: u64,
}

impl Record {
    /// When a comparison is due. Failed attempts do not move this.
    pub(super) fn due(&self, interval: u64) -> u64 {
        match self.compared {
            Some(compared) => compared.saturating_add(interval),
            None => self.since.saturating_add(SETTLE.min(interval)),
        }
    }

    /// When to try next. Retries back off, because each may transfer all of the metadata.
    pub(super) fn next_attempt(&self, interval: u64) -> u64 {
        let Some(doublings) = self.failures.checked_sub(1) else {
            return self.due(interval);
        };
        let pause = SETTLE.saturating_mul(2u64.saturating_pow(doublings));
        self.failed.saturating_add(pause.min(interval))
    }
}

/// An unreadable history only makes the comparisons run early.
pub(super) fn load(path: &Path) -> History {
    let read = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    read.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(file = %path.display(), %error, "cannot read when mirrors were last verified");
        }
        History::new()
    })
}

pub(super) fn save(path: &Path, history: &History) -> Outcome {
    let bytes = serde_json::to_vec(history).map_err(Failure::new)?;
    write(path, &bytes, PRIVATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_back_off_up_to_the_interval_and_the_comparison_stays_due() {
        const DAY: u64 = 86_400;
        let mut record = Record::default();
        assert_eq!(record.next_attempt(DAY), SETTLE);
        record.compared = Some(0);
        record.failed = DAY;
        for (failures, pause) in [(0, 0), (1, SETTLE), (2, 2 * SETTLE), (u32::MAX, DAY)] {
            record.failures = failures;
            assert_eq!(record.next_attempt(DAY), DAY + pause);
            assert_eq!(record.due(DAY), DAY);
        }
    }
}
