//! Divides the cluster's capacity for inline data among streams. It has no clock and does no I/O.
//!
//! Each stream has a window, which is what it may spend beyond what it has reported. All windows
//! together fit into a token bucket, and into what the volume and the cluster may still store.
//! A window is only a part of what is free, so something is left for the next stream.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use heliofs_proto::ids::VolumeId;
use heliofs_proto::limits::INLINE_VOLUME_CHARGE_MAX;

use super::InlineUsage;
use super::gate::{Gate, TURN_BYTES};
use super::load::{self, Load};
use crate::interest::StreamId;

/// Bytes per second. It sustains one database that commits two pages 600 times a second.
const RATE_DEFAULT: u64 = 16 << 20;
/// No log reaches this rate, and the arithmetic cannot overflow below it.
const RATE_MAX: u64 = 1 << 40;
/// The token bucket holds this many seconds of the rate. Streams above their share cannot use the
/// last one.
const BURST_SECONDS: u64 = 3;
/// What a command counts beside its data, because it needs a sync on each node at any size.
const COMMAND_COST: u64 = 16 << 10;

/// The rest of the state machine's limit is for data that clients have reported but still queue.
const VOLUME_STORED_MAX: u64 = INLINE_VOLUME_CHARGE_MAX / 4 * 3;
/// Every node stores the inline data of all volumes, and sends it with each Raft snapshot.
const CLUSTER_STORED_MAX: u64 = 4 * INLINE_VOLUME_CHARGE_MAX;

/// Covers the default rate at a round-trip time of 250 ms.
const WINDOW_MAX: u64 = 4 << 20;
/// Covers a stream's first flushes, until the response to one of them widens the window.
const IDLE_WINDOW_MAX: u64 = 1 << 20;

const PERIODS_PER_SECOND: u64 = 4;
/// The time between two calls of [`Budget::end_period`].
pub(super) const PERIOD: Duration = Duration::from_millis(1000 / PERIODS_PER_SECOND);

/// The inline data in one command.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct InlineData {
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// Whether some of it has to move to the bucket later.
    pub(super) needs_allowance: bool,
    /// Whether the client has sent it before it had the replies to all earlier commands.
    pub(super) is_pipelined: bool,
}

/// The sums of a volume or of the cluster.
#[derive(Debug, Default)]
struct Pool {
    /// What the records held at the last measurement.
    stored: u64,
    /// What was spent in this period and in the last one, which `stored` may not include yet.
    recent: [u64; 2],
    windows: u64,
    streams: u64,
    active_streams: u64,
}

impl Pool {
    fn free_space(&self, stored_max: u64) -> u64 {
        stored_max.saturating_sub(self.stored + self.recent[0] + self.recent[1])
    }

    /// The part of `capacity` that one stream gets. Idle streams do not dilute that of active ones.
    fn part(&self, capacity: u64, stream: &Stream) -> u64 {
        let rivals = if stream.is_active() {
            self.active_streams
        } else {
            self.streams
        };
        capacity.saturating_sub(self.windows - stream.window) / (rivals + 1)
    }

    /// The caller counts the active streams again.
    fn end_period(&mut self, stored: u64) {
        (self.stored, self.recent) = (stored, [0, self.recent[0]]);
        self.active_streams = 0;
    }
}

#[derive(Debug)]
struct Stream {
    volume: VolumeId,
    /// The total that the client has reported.
    spent: u64,
    window: u64,
    /// Its costs, less its share of each past period.
    excess: u64,
    is_above_share: bool,
    /// Whether it has sent a command in this period and in the last one.
    sent_command: [bool; 2],
    load: Load,
}

impl Stream {
    fn is_active(&self) -> bool {
        self.sent_command.contains(&true)
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Budget {
    rate: u64,
    /// The tokens that the bucket lacks. Commands are paid afterwards, so it can be overdrawn.
    debt: u64,
    refilled: Instant,
    is_contended: bool,
    pub(super) gate: Gate,
    pub(super) is_disk_short: bool,
    spent: u64,
    cluster: Pool,
    volumes: BTreeMap<VolumeId, Pool>,
    streams: BTreeMap<StreamId, Stream>,
    /// The streams that have sent inline data since their last reply.
    committing: BTreeSet<StreamId>,
}

impl Budget {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            rate: RATE_DEFAULT,
            debt: 0,
            refilled: now,
            is_contended: false,
            gate: Gate::new(now),
            is_disk_short: false,
            spent: 0,
            cluster: Pool::default(),
            volumes: BTreeMap::new(),
            streams: BTreeMap::new(),
            committing: BTreeSet::new(),
        }
    }

    pub(super) fn set_rate(&mut self, bytes_per_second: u64) {
        self.rate = bytes_per_second.min(RATE_MAX);
    }

    /// Adds a stream of a volume whose records hold `stored` bytes of inline data.
    pub(super) fn open(&mut self, id: StreamId, volume: VolumeId, stored: u64) {
        let stream = Stream {
            volume,
            spent: 0,
            window: 0,
            excess: 0,
            is_above_share: false,
            sent_command: [false; 2],
            load: Load::default(),
        };
        self.streams.insert(id, stream);
        let pool = self.volumes.entry(volume).or_default();
        pool.stored = stored;
        pool.streams += 1;
        self.cluster.streams += 1;
    }

    pub(super) fn close(&mut self, id: StreamId) {
        let (stream, pools) = self.parts(id);
        for pool in pools {
            pool.windows -= stream.window;
            pool.streams -= 1;
            pool.active_streams -= u64::from(stream.is_active());
        }
        self.streams.remove(&id);
        self.committing.remove(&id);
    }

    /// The client has spent `total` bytes since the stream began.
    pub(super) fn report(&mut self, id: StreamId, total: u64, now: Instant) {
        let (stream, pools) = self.parts(id);
        // No client was granted more at once, so a wrong report cannot overflow the sums.
        let bytes = total.saturating_sub(stream.spent).min(WINDOW_MAX);
        let covered = bytes.min(stream.window);
        stream.spent = stream.spent.max(total);
        stream.window -= covered;
        for pool in pools {
            pool.windows -= covered;
            pool.recent[0] += bytes;
        }
        self.spent += bytes;
        self.charge(id, bytes, now);
    }

    /// The stream has sent a command.
    pub(super) fn command(&mut self, id: StreamId, data: InlineData, now: Instant) {
        // One file at a time is no flood at any rate, because others never queue behind more.
        let is_alone = data.files == 1 && !data.is_pipelined && self.committing.is_empty();
        self.committing.extend((data.files > 0).then_some(id));
        let (stream, pools) = self.parts(id);
        for pool in pools {
            pool.active_streams += u64::from(!stream.is_active());
        }
        stream.sent_command[0] = true;
        if !is_alone {
            stream.load.cost += data.files * COMMAND_COST + data.bytes;
        }
        if data.needs_allowance {
            self.charge(id, COMMAND_COST, now);
        }
    }

    /// The stream gets the reply to a command.
    pub(super) fn replied(&mut self, id: StreamId) {
        self.committing.remove(&id);
    }

    pub(super) fn is_paced(&self, id: StreamId) -> bool {
        self.is_contended && self.streams[&id].load.floods
    }

    /// Replaces the stream's window, and returns the total up to which the client may spend.
    pub(super) fn grant(&mut self, id: StreamId, is_withheld: bool, now: Instant) -> u64 {
        self.refill(now);
        let is_paced = self.is_paced(id);
        let (mut tokens, reserve) = (self.tokens(), self.rate);
        let (stream, [volume, cluster]) = self.parts(id);
        if stream.is_above_share {
            tokens = tokens.saturating_sub(reserve);
        }
        let window_max = match (is_withheld, stream.is_active()) {
            (true, _) => 0,
            // The gate cannot split a command, so the client must not build a larger one.
            (false, _) if is_paced => TURN_BYTES,
            (false, true) => WINDOW_MAX,
            (false, false) => IDLE_WINDOW_MAX,
        };
        let window = window_max
            .min(volume.part(volume.free_space(VOLUME_STORED_MAX), stream))
            .min(cluster.part(cluster.free_space(CLUSTER_STORED_MAX).min(tokens), stream));
        for pool in [volume, cluster] {
            pool.windows = pool.windows - stream.window + window;
        }
        stream.window = window;
        stream.spent.saturating_add(window)
    }

    /// Takes a measurement of all volumes, and decides which streams are above their share.
    pub(super) fn end_period(&mut self, stored: &BTreeMap<VolumeId, u64>, now: Instant) {
        self.refill(now);
        // The shares add up to half of the rate, so the reserve refills even if all are used. They
        // are divided among volumes first, so that a volume gains nothing from more mounts.
        let active_volumes = self.volumes.values().filter(|it| it.active_streams > 0);
        let active_volumes = active_volumes.count().max(1) as u64;
        // Tiny files are inline even at a rate of 0, and a few of them are not a flood.
        let rate = if self.rate == 0 {
            RATE_DEFAULT
        } else {
            self.rate
        };
        let volume_share = rate / PERIODS_PER_SECOND / 2 / active_volumes;
        for stream in self.streams.values_mut() {
            let share = volume_share / self.volumes[&stream.volume].active_streams.max(1);
            // A long flood is forgiven soon after its end, but one flush is always paid in full.
            let excess_max = (share * PERIODS_PER_SECOND).max(IDLE_WINDOW_MAX);
            stream.excess = stream.excess.saturating_sub(share).min(excess_max);
            stream.is_above_share = stream.excess > 0;
            stream
                .load
                .end_period(share, stream.sent_command[0], self.is_contended);
            stream.sent_command = [false, stream.sent_command[0]];
        }
        self.is_contended = load::is_contended(self.streams.values().map(|it| &it.load));

        self.cluster.end_period(stored.values().sum());
        self.volumes.retain(|id, pool| {
            pool.end_period(stored.get(id).copied().unwrap_or(0));
            pool.streams > 0 || pool.recent[1] > 0
        });
        for stream in self.streams.values().filter(|it| it.is_active()) {
            self.volumes
                .entry(stream.volume)
                .or_default()
                .active_streams += 1;
            self.cluster.active_streams += 1;
        }
    }

    pub(super) fn usage(&self) -> InlineUsage {
        InlineUsage {
            stored: self.cluster.stored,
            granted: self.cluster.windows,
            spent: self.spent,
        }
    }

    /// A stream, with the pools of its volume and of the cluster.
    fn parts(&mut self, id: StreamId) -> (&mut Stream, [&mut Pool; 2]) {
        let stream = self.streams.get_mut(&id);
        let stream = stream.expect("a stream is open until its account is dropped");
        let volume = self.volumes.entry(stream.volume).or_default();
        (stream, [volume, &mut self.cluster])
    }

    fn charge(&mut self, id: StreamId, cost: u64, now: Instant) {
        self.refill(now);
        // Clients that ignore their allowance must not leave a debt that takes long to repay.
        self.debt = (self.debt + cost).min(2 * BURST_SECONDS * self.rate);
        self.parts(id).0.excess += cost;
    }

    fn tokens(&self) -> u64 {
        if self.is_disk_short {
            return 0;
        }
        (BURST_SECONDS * self.rate).saturating_sub(self.debt)
    }

    fn refill(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.refilled);
        let tokens = (elapsed.as_secs_f64() * self.rate as f64) as u64;
        // Otherwise frequent calls would round a low rate down to nothing.
        if tokens > 0 {
            (self.debt, self.refilled) = (self.debt.saturating_sub(tokens), now);
        }
    }
}

#[cfg(test)]
mod tests;
