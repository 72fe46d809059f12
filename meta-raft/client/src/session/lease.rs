//! The lease: until when cached answers may be used. It goes on while the machine sleeps.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use heliofs_proto::clock::BootInstant;

/// Read on every cached operation, so it is one atomic number: nanoseconds after `base`.
#[derive(Debug)]
pub struct Lease {
    base: BootInstant,
    until_nanos: AtomicU64,
    /// The same, but a revocation leaves it as it is.
    granted_nanos: AtomicU64,
    /// The latest end that anybody has relied on.
    used_nanos: AtomicU64,
}

impl Lease {
    /// No lease yet. `base` is not later than any moment named afterwards.
    pub fn new(base: BootInstant) -> Self {
        Self {
            base,
            until_nanos: AtomicU64::new(0),
            granted_nanos: AtomicU64::new(0),
            used_nanos: AtomicU64::new(0),
        }
    }

    /// A pong arrived for the ping sent at `sent`: the lease runs `length` from *then*, since the leader confirmed itself at
    /// some moment after it. A late pong of an earlier ping shortens nothing.
    pub fn extend(&self, sent: BootInstant, length: Duration) {
        let until = sent.saturating_duration_since(self.base) + length;
        let nanos = u64::try_from(until.as_nanos()).unwrap_or(u64::MAX);
        self.granted_nanos.fetch_max(nanos, Ordering::AcqRel);
        self.until_nanos.fetch_max(nanos, Ordering::AcqRel);
    }

    /// Ends it at once.
    pub fn revoke(&self) {
        self.until_nanos.store(0, Ordering::SeqCst);
    }

    /// How much longer it is live; zero when it is over.
    pub fn left(&self) -> Duration {
        self.time_until(self.until_nanos.load(Ordering::Acquire))
    }

    /// Like [`Self::left`], for a caller that may rely on the lease for that long.
    pub(super) fn take_left(&self) -> Duration {
        loop {
            let until = self.until_nanos.load(Ordering::SeqCst);
            if self.used_nanos.load(Ordering::SeqCst) >= until {
                return self.time_until(until);
            }
            // The next turn sees a revocation that has not seen this.
            self.used_nanos.fetch_max(until, Ordering::SeqCst);
        }
    }

    /// Whether all that [`Self::take_left`] has returned had ended `slack` before `now`. After a
    /// revocation, that stays true until the lease is extended.
    pub(super) fn is_unused(&self, slack: Duration, now: BootInstant) -> bool {
        let used = Duration::from_nanos(self.used_nanos.load(Ordering::SeqCst));
        now.saturating_duration_since(self.base) >= used + slack
    }

    fn time_until(&self, nanos: u64) -> Duration {
        let now = self.base.elapsed().as_nanos();
        let until = u128::from(nanos);
        Duration::from_nanos(u64::try_from(until.saturating_sub(now)).unwrap_or(u64::MAX))
    }

    /// Whether it is live now.
    pub fn valid(&self) -> bool {
        self.valid_at(BootInstant::now())
    }

    /// Whether it is live at `now`. At the very end of the lease it is over.
    pub fn valid_at(&self, now: BootInstant) -> bool {
        let now = now.saturating_duration_since(self.base).as_nanos();
        now < u128::from(self.until_nanos.load(Ordering::Acquire))
    }
}

impl super::Session {
    /// How much longer the last lease would last if a broken connection had not ended it early.
    #[doc(hidden)]
    pub fn granted_lease_left(&self) -> Duration {
        let lease = &self.shared().lease;
        lease.time_until(lease.granted_nanos.load(Ordering::Acquire))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_runs_from_when_the_ping_was_sent() {
        let base = BootInstant::now();
        let at = |ms| base + Duration::from_millis(ms);
        let second = Duration::from_secs(1);
        let lease = Lease::new(base);
        assert!(!lease.valid_at(base), "there is none before the first pong");
        lease.extend(at(100), second);
        assert!(lease.valid_at(at(1099)));
        assert!(!lease.valid_at(at(1100)));
        lease.extend(at(400), second);
        lease.extend(at(200), second);
        assert!(lease.valid_at(at(1399)), "a late pong shortens nothing");
        lease.revoke();
        assert!(!lease.valid_at(at(500)));
    }

    #[test]
    fn it_is_in_use_until_the_end_that_its_last_user_saw() {
        let (base, hour) = (BootInstant::now(), Duration::from_secs(3600));
        let lease = Lease::new(base);
        lease.extend(base, hour);
        assert!(lease.is_unused(Duration::ZERO, base));
        assert!(!lease.take_left().is_zero());
        lease.extend(base, 9 * hour);
        lease.revoke();
        assert!(lease.take_left().is_zero());
        assert!(!lease.is_unused(2 * hour, base + 2 * hour));
        assert!(lease.is_unused(2 * hour, base + 3 * hour));
    }
}
