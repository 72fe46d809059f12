//! Memory that uncommitted data of all files may take; writers wait when it is used up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// See the module.
#[derive(Debug)]
pub struct Budget {
    used: AtomicU64,
    refused: AtomicU64,
    uploading: AtomicU64,
    bytes_max: u64,
    given_back: AtomicU64,
    freed: Notify,
    pressed: Notify,
}

/// A file's share of the memory.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Share {
    /// Bytes in memory.
    pub bytes: u64,
    /// The volume, or a quota, has no room for them: they are in no other file's way.
    pub is_refused: bool,
    /// Nothing more can be written to the file: who waits for room to do so is to learn it.
    pub has_failed: bool,
}

impl Budget {
    /// A budget of `bytes_max` bytes.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            used: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            uploading: AtomicU64::new(0),
            bytes_max,
            given_back: AtomicU64::new(0),
            freed: Notify::new(),
            pressed: Notify::new(),
        }
    }

    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Bytes in use.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// Whether a write may go ahead. One that is larger than the whole budget may when nothing else is held.
    pub fn has_room(&self, bytes: u64) -> bool {
        let used = self.used();
        let uploading = self.uploading.load(Ordering::Acquire);
        let held = used.max(uploading);
        held == 0 || held + bytes <= self.bytes_max
    }

    /// Counts bytes of an upload as long as the guard lives. They are mostly those of buffers, but stay when a buffer's bytes
    /// are overwritten or cut off meanwhile; so memory stays below twice the budget.
    pub fn upload(self: &Arc<Self>, bytes: u64) -> Uploading {
        self.uploading.fetch_add(bytes, Ordering::AcqRel);
        Uploading {
            budget: self.clone(),
            bytes,
        }
    }

    /// A file's share was `before` and is `after`.
    pub fn moved(&self, before: Share, after: Share) {
        let count = |share: Share| match share.is_refused {
            true => (0, share.bytes),
            false => (share.bytes, 0),
        };
        let ((before_used, before_refused), (after_used, after_refused)) =
            (count(before), count(after));
        // Sums wrap, and come out right.
        let refused = after_refused.wrapping_sub(before_refused);
        self.refused.fetch_add(refused, Ordering::AcqRel);
        let grown = after_used.wrapping_sub(before_used);
        let used = self.used.fetch_add(grown, Ordering::AcqRel);
        if after_used > before_used && used.wrapping_add(grown) > self.bytes_max / 2 {
            self.press();
        }
        if after_used < before_used {
            let bytes = before_used - after_used;
            self.given_back.fetch_add(bytes, Ordering::AcqRel);
        }
        if after_used < before_used || after.has_failed && !before.has_failed {
            self.freed.notify_waiters();
        }
    }

    /// Bytes that files have given back since the beginning: grows as long as there is hope for those who wait for room.
    pub fn given_back(&self) -> u64 {
        self.given_back.load(Ordering::Acquire)
    }

    /// Bytes that the volume, or a quota, has refused and that are kept.
    pub fn refused(&self) -> u64 {
        self.refused.load(Ordering::Acquire)
    }

    /// More is refused than this mount keeps for the time when there is room again; `times` as much.
    pub fn keeps_too_much(&self, times: u64) -> bool {
        self.refused() > self.bytes_max.saturating_mul(times)
    }

    /// Ends when memory was freed, or something failed, an upload among others. Enable it before you look for room, so that nothing
    /// in between is missed.
    pub fn freed(&self) -> Notified<'_> {
        self.freed.notified()
    }

    /// Memory is wanted.
    pub fn press(&self) {
        self.pressed.notify_one();
    }

    /// Waits until more than half of the budget is used (or was, since the last call).
    pub async fn pressure(&self) {
        self.pressed.notified().await;
    }

    /// Whether more than half of the budget is in use.
    pub fn is_pressed(&self) -> bool {
        self.used() > self.bytes_max / 2
    }
}

/// See [`Budget::upload`].
#[derive(Debug)]
pub struct Uploading {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Drop for Uploading {
    fn drop(&mut self) {
        let budget = &self.budget;
        budget.uploading.fetch_sub(self.bytes, Ordering::AcqRel);
        budget.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn share(bytes: u64) -> Share {
        Share {
            bytes,
            ..Share::default()
        }
    }

    #[tokio::test]
    async fn who_waits_hears_of_room_and_of_failures() {
        let budget = Budget::new(100);
        budget.moved(share(0), share(90));
        assert!(!budget.has_room(20));
        assert!(budget.is_pressed());
        let heard = |happens: &dyn Fn()| {
            let mut freed = Box::pin(budget.freed());
            freed.as_mut().enable();
            happens();
            freed.now_or_never().is_some()
        };
        assert!(!heard(&|| budget.moved(share(5), share(6))));
        let failed = Share {
            has_failed: true,
            ..share(6)
        };
        assert!(heard(&|| budget.moved(share(6), failed)));
        assert_eq!(budget.given_back(), 0);
        assert!(heard(&|| budget.moved(share(91), share(10))));
        assert!(budget.has_room(20));
        assert_eq!(budget.given_back(), 81);
    }

    #[test]
    fn what_is_refused_is_in_nobody_s_way_and_bounded() {
        let budget = Budget::new(100);
        let refused = |bytes| Share {
            is_refused: true,
            ..share(bytes)
        };
        budget.moved(share(0), share(80));
        budget.moved(share(80), refused(80));
        assert!(budget.has_room(100) && !budget.keeps_too_much(1));
        budget.moved(share(0), refused(30));
        assert!(budget.keeps_too_much(1) && !budget.keeps_too_much(2));
        budget.moved(refused(80), share(80));
        assert!(!budget.has_room(30) && !budget.keeps_too_much(1));
    }

    #[test]
    fn uploads_of_what_was_cut_off_since_still_count() {
        let budget = Arc::new(Budget::new(100));
        budget.moved(share(0), share(80));
        let upload = budget.upload(80);
        budget.moved(share(80), share(0));
        assert!(!budget.has_room(30));
        drop(upload);
        assert!(budget.has_room(30));
    }

    #[test]
    fn a_write_larger_than_the_budget_goes_alone() {
        let budget = Budget::new(10);
        assert!(budget.has_room(1000));
        budget.moved(share(0), share(1));
        assert!(!budget.has_room(1000));
    }
}
