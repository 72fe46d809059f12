//! How much data a session may commit inline: its own size limit, and what the leader has granted.

use heliofs_proto::inline::{
    COMMAND_BYTES_MAX, ENCRYPTION_OVERHEAD, FLUSH_BYTES_DEFAULT, encrypted_charge,
};
use heliofs_proto::limits::INLINE_BYTES_MAX;

use super::Session;

/// A leader of an earlier release grants nothing, and expects flushes of up to this size.
const UNMETERED_BYTES_MAX: u64 = 32 << 10;

/// The totals count from the start of the current stream.
pub(super) struct Allowance {
    /// See [`Session::inline_max`].
    pub(super) flush_bytes_max: u64,
    /// `None`: the leader is of an earlier release.
    limit: Option<u64>,
    spent: u64,
    reported: u64,
}

impl Allowance {
    pub(super) fn new() -> Self {
        Self {
            flush_bytes_max: FLUSH_BYTES_DEFAULT,
            limit: Some(0),
            spent: 0,
            reported: 0,
        }
    }

    /// A stream begins. Its leader receives the data that was not reported yet, so that counts.
    pub(super) fn attached(&mut self, limit: Option<u64>) {
        self.spent -= std::mem::take(&mut self.reported);
        self.limit = limit;
    }

    /// Takes `ServerFrame.inline_limit`.
    pub(super) fn granted(&mut self, limit: Option<u64>) {
        self.limit = limit.or(self.limit);
    }

    /// Returns `ClientFrame.inline_spent` for a frame that is being sent.
    pub(super) fn report(&mut self) -> u64 {
        let before = std::mem::replace(&mut self.reported, self.spent);
        if before == self.spent { 0 } else { self.spent }
    }

    fn take(&mut self, bytes: u64) -> bool {
        let Some(limit) = self.limit else {
            return bytes <= UNMETERED_BYTES_MAX;
        };
        let extents = bytes.div_ceil(INLINE_BYTES_MAX as u64);
        let cost = bytes.saturating_add(extents * encrypted_charge(ENCRYPTION_OVERHEAD as u64));
        let is_covered = cost <= limit.saturating_sub(self.spent);
        if is_covered {
            self.spent += cost;
        }
        is_covered
    }
}

impl Session {
    /// Spends allowance for committing `bytes` of file data inline. If this returns `false`,
    /// nothing is spent and the caller uploads the data. Unused allowance needs no refund.
    pub fn take_inline(&self, bytes: u64) -> bool {
        self.shared().state.lock().allowance.take(bytes)
    }

    /// The size in bytes of the largest flush that this client wants to commit inline.
    pub fn inline_max(&self) -> u64 {
        self.shared().state.lock().allowance.flush_bytes_max
    }

    /// Sets [`Session::inline_max`], to at most 256 KiB. Sessions that replace this one inherit it.
    pub fn set_inline_max(&self, bytes: u64) {
        self.shared().state.lock().allowance.flush_bytes_max = bytes.min(COMMAND_BYTES_MAX as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_spends_only_what_its_current_leader_has_granted() {
        let mut allowance = Allowance::new();
        allowance.attached(Some(10_000));
        assert!(allowance.take(4096) && !allowance.take(8192) && !allowance.take(u64::MAX));
        let cost = allowance.report();
        assert!(cost > 4096);
        assert_eq!(allowance.report(), 0);
        allowance.granted(None);
        assert!(allowance.take(4096) && !allowance.take(4096));
        allowance.granted(Some(cost));
        assert!(!allowance.take(1));

        allowance.attached(Some(10_000));
        assert_eq!(allowance.report(), cost);
        assert!(allowance.take(4096) && !allowance.take(4096));
    }

    #[test]
    fn a_leader_of_an_earlier_release_gets_only_small_flushes() {
        let mut allowance = Allowance::new();
        allowance.attached(None);
        assert!(allowance.take(32 << 10) && !allowance.take(33 << 10));
        assert_eq!(allowance.report(), 0);
    }
}
