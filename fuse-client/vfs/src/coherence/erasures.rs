//! Recognizes a write whose data the kernel may have replaced by zeros. Pure.
//!
//! A smaller size, or a larger one with new permissions, can only reach the kernel in a reply. The
//! thread that gets it then clears the rest of that page, perhaps late (see `growth`). The data of a
//! write is lost if that happens before the mount has copied it, so such a write fails once.

use std::time::{Duration, Instant};

/// A thread has cleared the page this long after its reply.
const CLEARS_WITHIN: Duration = Duration::from_secs(2);

/// Older sizes are forgotten, so that a busy file needs little memory.
const ERASURES_MAX: usize = 16;

struct Erasure {
    from: u64,
    /// It is 0 for several threads, and for one in a PID namespace that the mount cannot see.
    thread: u32,
    replied: Instant,
}

/// The sizes of one file from which threads may be about to clear a page.
#[derive(Default)]
pub(super) struct Erasures {
    /// When the kernel was last told of another mount's change.
    changed: Option<Instant>,
    recent: Vec<Erasure>,
}

impl Erasures {
    pub(super) fn changed_elsewhere(&mut self, now: Instant) {
        self.changed = Some(now);
    }

    /// `thread` gets a size that may differ from the kernel's, or one that has done so lately.
    pub(super) fn replied(&mut self, size: u64, differs: bool, thread: u32, now: Instant) {
        self.recent.retain(|it| now < it.replied + CLEARS_WITHIN);
        // The kernel ignores a reply that differs only because this mount is writing.
        let is_foreign = self.changed.is_some_and(|it| now < it + CLEARS_WITHIN);
        match self.recent.iter_mut().find(|it| it.from == size) {
            // The kernel may have ignored the first reply, so either thread may clear the page.
            Some(known) if known.thread != thread => known.thread = 0,
            None if differs && is_foreign => {
                if self.recent.len() == ERASURES_MAX {
                    self.recent.remove(0);
                }
                self.recent.push(Erasure {
                    from: size,
                    thread,
                    replied: now,
                });
            }
            _ => {}
        }
    }

    /// Whether another thread may have cleared a part of `data`. Its repetition is accepted.
    pub(super) fn has_hit(
        &mut self,
        (offset, data): (u64, &[u8]),
        page: u64,
        thread: u32,
        now: Instant,
    ) -> bool {
        let index = |at: u64| at.saturating_sub(offset).min(data.len() as u64) as usize;
        let has_hit = |it: &mut Erasure| {
            let cleared = &data[index(it.from)..index(it.from.next_multiple_of(page))];
            let is_late =
                (it.thread == 0 || it.thread != thread) && now < it.replied + CLEARS_WITHIN;
            is_late && !cleared.is_empty() && cleared.iter().all(|byte| *byte == 0)
        };
        self.recent.extract_if(.., has_hit).count() > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READER: u32 = 1;
    const WRITER: u32 = 2;

    fn truncated_to(size: u64, thread: u32, now: Instant) -> Erasures {
        let mut erasures = Erasures::default();
        erasures.changed_elsewhere(now);
        erasures.replied(size, true, thread, now);
        erasures
    }

    #[test]
    fn a_write_with_zeros_up_to_the_end_of_the_page_fails_once() {
        let now = Instant::now();
        let mut erasures = truncated_to(6, READER, now);
        assert!(!erasures.has_hit((4, b"abc\0ef"), 8, WRITER, now));
        assert!(!erasures.has_hit((8, b"\0\0"), 8, WRITER, now));
        assert!(erasures.has_hit((4, b"ab\0\0ef"), 8, WRITER, now));
        assert!(!erasures.has_hit((4, b"ab\0\0ef"), 8, WRITER, now));
    }

    #[test]
    fn zeros_are_accepted_if_no_other_thread_can_have_caused_them() {
        let (now, zeros) = (Instant::now(), (6, &[0u8; 8][..]));
        assert!(!truncated_to(6, WRITER, now).has_hit(zeros, 8, WRITER, now));
        assert!(!truncated_to(8, READER, now).has_hit(zeros, 8, WRITER, now));
        assert!(!truncated_to(6, READER, now).has_hit(zeros, 8, WRITER, now + CLEARS_WITHIN));
        let mut local = Erasures::default();
        local.replied(6, true, READER, now);
        assert!(!local.has_hit(zeros, 8, WRITER, now));
    }

    #[test]
    fn a_later_thread_with_the_same_size_may_be_the_one_that_clears_the_page() {
        let now = Instant::now();
        let mut erasures = truncated_to(6, WRITER, now);
        erasures.replied(6, false, READER, now);
        assert!(erasures.has_hit((6, b"\0\0"), 8, WRITER, now));
    }
}
