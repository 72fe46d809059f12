//! How many bytes of read-ahead may be in flight, judged by how long requests take. Pure.
//!
//! A reader on a slow link always waits, so its window alone would grow until every other request
//! queues behind it for minutes. An estimate from bandwidth and latency cannot replace this rule:
//! where each connection is limited, the measured bandwidth follows the window.

use std::time::Duration;

/// Read-ahead may queue as much as the link delivers in this time.
const QUEUE_TIME: Duration = Duration::from_secs(2);

/// The allowance before any request has ended, and the least: one segment of the default size.
const BYTES_FIRST: u64 = 16 << 20;
const BYTES_MIN: u64 = 4 << 20;

/// The same for a proxy group. Its clients share its queue, and bypass a member that is silent for
/// a second, so a long queue would send all of them to the bucket.
const PROXY_QUEUE_TIME: Duration = Duration::from_millis(400);
const PROXY_BYTES_MIN: u64 = 8 << 20;

/// A quick request vouches for at most this multiple of what was in flight with it.
const GROWTH: u64 = 4;

/// See the module.
#[derive(Debug)]
pub(crate) struct Allowance {
    bytes: u64,
    in_flight: u64,
    is_proxied: bool,
}

impl Default for Allowance {
    fn default() -> Self {
        Self {
            bytes: BYTES_FIRST,
            in_flight: 0,
            is_proxied: false,
        }
    }
}

impl Allowance {
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Says whether requests go to a proxy group. What was learned about the other way is dropped.
    pub(crate) fn set_proxied(&mut self, is_proxied: bool) {
        if std::mem::replace(&mut self.is_proxied, is_proxied) != is_proxied {
            self.bytes = PROXY_BYTES_MIN;
        }
    }

    /// Whether half of the allowance would be left beside a request of `bytes`.
    pub(crate) fn can_spare(&self, bytes: u64) -> bool {
        self.in_flight + bytes <= self.bytes / 2
    }

    /// Begins a request unless the allowance is used up. Returns the bytes in flight with it.
    pub(crate) fn begin(&mut self, bytes: u64) -> Option<u64> {
        (self.in_flight < self.bytes).then(|| {
            self.in_flight += bytes;
            self.in_flight
        })
    }

    /// Ends a request for which [`Self::begin`] returned `alongside`. `took` is `None` if its
    /// duration says nothing about the link.
    pub(crate) fn end(&mut self, bytes: u64, alongside: u64, took: Option<Duration>) {
        let load = alongside.max(self.in_flight);
        self.in_flight -= bytes;
        let Some(took) = took else { return };
        let (queue_time, bytes_min) = match self.is_proxied {
            true => (PROXY_QUEUE_TIME, PROXY_BYTES_MIN),
            false => (QUEUE_TIME, BYTES_MIN),
        };
        let fits = u128::from(load) * queue_time.as_micros() / took.as_micros().max(1);
        let fits = u64::try_from(fits).unwrap_or(u64::MAX);
        self.bytes = match took <= queue_time {
            true => self.bytes.max(fits.min(load.saturating_mul(GROWTH))),
            false => self.bytes.min(fits).max(bytes_min),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Uses all of the allowance, up to 256 MiB, on a link that takes `took(MiB in flight)`.
    fn round(allowance: &mut Allowance, took: impl Fn(u64) -> Duration) -> u64 {
        let begun: Vec<u64> = (0..256).map_while(|_| allowance.begin(MIB)).collect();
        for alongside in &begun {
            allowance.end(MIB, *alongside, Some(took(begun.len() as u64)));
        }
        begun.len() as u64
    }

    #[test]
    fn a_limit_for_each_connection_does_not_hold_it_down() {
        let mut allowance = Allowance::default();
        let rounds = [(); 3].map(|()| round(&mut allowance, |_| Duration::from_millis(250)));
        assert_eq!(rounds, [16, 64, 256]);
    }

    #[test]
    fn a_busy_proxy_gets_a_shorter_queue_than_a_bucket() {
        let mut allowance = Allowance::default();
        allowance.set_proxied(true);
        let busy = |mib| Duration::from_millis(25 * mib);
        assert_eq!([(); 3].map(|()| round(&mut allowance, busy)), [8, 16, 16]);
    }

    #[test]
    fn a_slow_link_gets_a_short_queue() {
        let mut allowance = Allowance::default();
        let rounds = [(); 3].map(|()| round(&mut allowance, Duration::from_secs));
        assert_eq!(rounds, [16, 4, 4]);
    }
}
