//! Tracks the speed of the disk tier's writer, which sets the length of its queue.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Read-ahead may queue what the writer finishes in this time. A fast writer then absorbs a
/// burst of downloads, and a slow one does not take the memory that read-ahead needs.
const QUEUED_FOR: Duration = Duration::from_millis(200);

/// What recent writes have shown of the writer's speed.
#[derive(Debug, Default)]
pub(super) struct WriteRate {
    /// The end and the length of each write within [`QUEUED_FOR`], oldest first.
    written: VecDeque<(Instant, u64)>,
}

impl WriteRate {
    /// The bytes that the writer can be expected to finish soon.
    pub(super) fn queue_bytes(&self, now: Instant) -> u64 {
        let recent = self
            .written
            .iter()
            .filter(|(end, _)| now - *end <= QUEUED_FOR);
        recent.map(|(_, bytes)| bytes).sum()
    }

    pub(super) fn record(&mut self, now: Instant, bytes: u64) {
        self.written.push_back((now, bytes));
        let is_old = |(end, _): &mut (Instant, u64)| now - *end > QUEUED_FOR;
        while self.written.pop_front_if(is_old).is_some() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_follows_the_writers_speed_and_shrinks_when_it_hangs() {
        let (mut rate, start) = (WriteRate::default(), Instant::now());
        let at = |step: u32| start + QUEUED_FOR / 10 * step;
        for step in 0..100 {
            rate.record(at(step + 1), 4);
        }
        assert_eq!(rate.written.len(), 11);
        let queues = [100, 105, 111].map(|step| rate.queue_bytes(at(step)));
        assert_eq!(queues, [44, 24, 0]);
    }
}
