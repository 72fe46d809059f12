//! The range of each setting of a node.

use std::time::Duration;

use heliofs_proto::input::DURATION_MAX;

use super::NodeConfig;

/// A bound, and how an operator writes it.
type Bound = (Duration, &'static str);

/// Timers have a resolution of one millisecond, and shorter periods keep a core busy.
const TICK: Bound = (Duration::from_millis(10), "10ms");
const SECOND: Bound = (Duration::from_secs(1), "1s");
/// With longer timers a failover looks like a permanent outage.
const HOUR: Bound = (Duration::from_secs(3600), "1h");
const MONTH: Bound = (Duration::from_secs(30 * 86_400), "30d");

/// Sizes are multiplied and added, and no node has more memory than this.
const CACHE_BYTES_MAX: u64 = 1 << 40;

/// A setting is outside of its range.
#[derive(Debug, thiserror::Error)]
#[error("{setting} must be between {min} and {max}")]
pub struct OutOfBounds {
    setting: &'static str,
    min: &'static str,
    max: &'static str,
}

impl NodeConfig {
    /// Checks each setting against its range. The error names it as the config file does.
    pub fn check_bounds(&self) -> Result<(), OutOfBounds> {
        let (raft, sessions) = (&self.raft, &self.sessions);
        let mut timers = vec![
            ("raft.heartbeat", raft.heartbeat, TICK, HOUR),
            ("raft.election_min", raft.election_min, TICK, HOUR),
            ("raft.election_max", raft.election_max, TICK, HOUR),
            (
                "raft.snapshot_timeout",
                raft.snapshot_timeout,
                SECOND,
                MONTH,
            ),
            ("sessions.lease", sessions.lease, TICK, HOUR),
            ("sessions.timeout", sessions.timeout, TICK, MONTH),
        ];
        if !self.scrub_interval.is_zero() {
            timers.push((
                "scrub_interval",
                self.scrub_interval,
                TICK,
                (DURATION_MAX, "100y"),
            ));
        }
        for (setting, value, (shortest, min), (longest, max)) in timers {
            if !(shortest..=longest).contains(&value) {
                return Err(OutOfBounds { setting, min, max });
            }
        }
        for (setting, bytes) in [
            ("cache.block_cache", self.cache.block_cache_bytes),
            ("cache.write_buffer", self.cache.write_buffer_bytes),
            ("cache.log_cache", self.cache.log_cache_bytes),
        ] {
            if bytes as u64 > CACHE_BYTES_MAX {
                return Err(OutOfBounds {
                    setting,
                    min: "0",
                    max: "1T",
                });
            }
        }
        Ok(())
    }
}
