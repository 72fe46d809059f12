//! Trims the log: openraft's own trimming is off, since it knows neither changelog readers nor when the state was flushed.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::tick::Ticks;
use openraft::LogIdOptionExt;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::Raft;
use crate::config::LogRetention;
use crate::store::{LogStore, State};

/// A flush and a checkpoint must be done by then, or are tried again.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// Readers hold the log back until it is this many times its cap; then they must begin anew.
const CAPS_HELD: u64 = 2;
/// The same for nodes that are sent the state: one that had to begin anew each time would never join.
const CAPS_JOINING: u64 = 16;

/// Log entries that readers still need.
#[derive(Clone, Default)]
pub struct LogHolds {
    held: Arc<Mutex<Held>>,
}

#[derive(Default)]
struct Held {
    next: u64,
    /// By token the first index that is needed, and whether it is for a node that joins.
    indexes: BTreeMap<u64, (u64, bool)>,
}

/// Keeps entries from an index on, within the caps; until dropped.
pub struct LogHold {
    holds: LogHolds,
    token: u64,
}

impl LogHolds {
    /// Keeps entries from `index` on.
    pub fn hold(&self, index: u64) -> LogHold {
        self.hold_as(index, false)
    }

    /// Keeps entries from `index` on for a node that is sent the state as it was before.
    pub fn hold_for_joining(&self, index: u64) -> LogHold {
        self.hold_as(index, true)
    }

    fn hold_as(&self, index: u64, joining: bool) -> LogHold {
        let mut held = self.held.lock();
        let token = held.next;
        held.next += 1;
        held.indexes.insert(token, (index, joining));
        LogHold {
            holds: self.clone(),
            token,
        }
    }

    fn oldest(&self, joining: bool) -> Option<u64> {
        let held = self.held.lock();
        let held = held.indexes.values().filter(|held| held.1 || !joining);
        held.map(|held| held.0).min()
    }
}

impl LogHold {
    /// Entries before `index` are no longer needed.
    pub fn advance(&self, index: u64) {
        if let Some(held) = self.holds.held.lock().indexes.get_mut(&self.token) {
            held.0 = index;
        }
    }
}

impl Drop for LogHold {
    fn drop(&mut self) {
        self.holds.held.lock().indexes.remove(&self.token);
    }
}

/// How the log lies: what [`purge_upto`] decides from.
#[derive(Clone, Copy, Debug)]
struct Extent {
    /// Entries.
    entries: u64,
    bytes: u64,
    /// Index of the last entry that was applied.
    applied: u64,
    oldest_held: Option<u64>,
    /// … for nodes that join.
    oldest_joining: Option<u64>,
    /// The first entry that a mirror's slot needs. Slots have caps of their own, past which they are invalidated.
    slots: Option<u64>,
}

/// Up to which index the log should be trimmed; `None`: it is short enough.
fn purge_upto(retention: &LogRetention, log: Extent) -> Option<u64> {
    if log.entries <= retention.entries_max && log.bytes <= retention.bytes_max {
        return None;
    }
    // Half the bytes' cap, so that the next trimming is not due at once.
    let by_bytes = (u128::from(log.entries) * u128::from(retention.bytes_max / 2))
        .checked_div(u128::from(log.bytes))
        .and_then(|keep| u64::try_from(keep).ok())
        .unwrap_or(u64::MAX);
    let keep = retention.entries_min.min(by_bytes).max(1);
    let mut upto = log.applied.checked_sub(keep)?;
    if let Some(slots) = log.slots {
        upto = upto.min(slots.checked_sub(1)?);
    }
    let within = |caps: u64| {
        log.entries <= caps.saturating_mul(retention.entries_max)
            && log.bytes <= caps.saturating_mul(retention.bytes_max)
    };
    let held = log.oldest_held.filter(|_| within(CAPS_HELD));
    let joining = log.oldest_joining.filter(|_| within(CAPS_JOINING));
    for first in held.into_iter().chain(joining) {
        upto = upto.min(first.checked_sub(1)?);
    }
    Some(upto)
}

/// Looks at the log now and then, and trims it when it is above its caps.
pub struct PurgeDriver {
    /// openraft.
    pub raft: Raft,
    /// What is trimmed.
    pub log: LogStore,
    /// What must hold the effects of what is trimmed.
    pub state: State,
    /// The caps.
    pub retention: LogRetention,
    /// Readers.
    pub holds: LogHolds,
}

impl PurgeDriver {
    /// Until cancelled. A failure is logged and tried again: the log only grows meanwhile.
    pub async fn run(self, cancel: CancellationToken) {
        let mut tick = Ticks::new(self.retention.check_every);
        while cancel.run_until_cancelled(tick.tick()).await.is_some() {
            if let Err(error) = self.look().await {
                tracing::warn!(%error, "cannot trim the log");
            }
            if let Err(error) = self.reclaim().await {
                tracing::warn!(%error, "files of the purged log remain until the next compaction");
            }
        }
    }

    async fn reclaim(&self) -> std::io::Result<()> {
        let log = self.log.clone();
        tokio::task::spawn_blocking(move || log.reclaim()).await?
    }

    async fn look(&self) -> Result<(), Box<dyn Error>> {
        let (Some(last), (Some(applied), _)) = (self.log.last(), self.state.applied()) else {
            return Ok(());
        };
        let purged = self.log.purged().next_index();
        let extent = Extent {
            entries: (last.index + 1).saturating_sub(purged),
            bytes: self.log.bytes(),
            applied: applied.index,
            oldest_held: self.holds.oldest(false),
            oldest_joining: self.holds.oldest(true),
            slots: self.state.slots_index()?,
        };
        let Some(upto) = purge_upto(&self.retention, extent).filter(|upto| *upto >= purged) else {
            return Ok(());
        };
        // openraft trims only what a snapshot holds; taking one flushes the state.
        self.raft.trigger().snapshot().await?;
        let wait = self.raft.wait(Some(SNAPSHOT_TIMEOUT));
        let flushed = wait.metrics(|now| now.snapshot.index() >= Some(upto), "state flushed");
        let metrics = flushed.await?;
        debug_assert!(self.state.flushed_index() >= Some(upto), "{metrics}");
        self.raft.trigger().purge_log(upto).await?;
        let state = self.state.clone();
        tokio::task::spawn_blocking(move || state.forget_places(upto)).await??;
        tracing::info!(upto, ?extent, "trimmed the log");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(entries: u64, bytes: u64) -> Extent {
        Extent {
            entries,
            bytes,
            applied: 1_000,
            oldest_held: None,
            oldest_joining: None,
            slots: None,
        }
    }

    #[test]
    fn the_log_is_trimmed_above_its_caps_and_not_below_what_readers_need() {
        let retention = LogRetention {
            entries_min: 100,
            entries_max: 500,
            bytes_max: 10_000,
            ..LogRetention::default()
        };
        let upto = |extent| purge_upto(&retention, extent);
        assert_eq!(upto(extent(500, 10_000)), None);
        assert_eq!(upto(extent(501, 10)), Some(900));
        // 1,000 entries of 20 bytes: 5,000 bytes are 250 entries, but no more than entries_min are asked for.
        assert_eq!(upto(extent(400, 10_001)), Some(900));
        // Large entries: 50 of them are half the cap.
        assert_eq!(upto(extent(200, 20_000)), Some(950));
        let mut held = extent(501, 10);
        held.oldest_held = Some(700);
        assert_eq!(upto(held), Some(699));
        held.entries = 1_001;
        assert_eq!(upto(held), Some(900), "past the cap nobody holds it back");
        held.oldest_joining = Some(850);
        assert_eq!(
            upto(held),
            Some(849),
            "but for a node that is sent the state"
        );
        held.slots = Some(800);
        assert_eq!(
            upto(held),
            Some(799),
            "but for slots, which have caps of their own"
        );
    }

    #[test]
    fn a_hold_ends_when_it_is_dropped() {
        let holds = LogHolds::default();
        let a = holds.hold(5);
        let b = holds.hold(7);
        let joining = holds.hold_for_joining(6);
        let oldest = || (holds.oldest(false), holds.oldest(true));
        assert_eq!(oldest(), (Some(5), Some(6)));
        a.advance(9);
        drop(joining);
        assert_eq!(oldest(), (Some(7), None));
        drop(b);
        assert_eq!(oldest(), (Some(9), None));
    }
}
