//! Finds the pages that a read may have filled with older data than a write has given them. Pure.
//!
//! The kernel unlocks the pages of a write before it sends the request (`fuse_fill_write_pages`). If
//! the mount drops them in between, a read can fill them again before the write has arrived.

use std::ops::Range;

/// More reads than this are remembered as one range.
const READS_MAX: usize = 64;

/// The drops and the reads of one file since its last write. The inode lock orders the writes.
#[derive(Debug, Default)]
pub(crate) struct Refills {
    /// The number of the last drop.
    drops: u64,
    running: u32,
    /// A drop has run since the last write.
    is_exposed: bool,
    /// Each with the last drop that had begun before it.
    reads: Vec<(Range<u64>, u64)>,
}

impl Refills {
    /// Returns the number of the drop.
    pub(crate) fn drop_begins(&mut self) -> u64 {
        self.running += 1;
        self.is_exposed = true;
        self.drops += 1;
        self.drops
    }

    /// That drop has removed the pages in `range` which were read before it began.
    pub(crate) fn drop_ends(&mut self, number: u64, range: Range<u64>) {
        // The view may have been made after the drop began.
        self.running = self.running.saturating_sub(1);
        self.reads.retain(|(read, after)| {
            *after >= number || read.start < range.start || read.end > range.end
        });
    }

    /// The kernel asks for these pages.
    pub(crate) fn read(&mut self, mut range: Range<u64>) {
        if !self.is_exposed {
            return;
        }
        if self.reads.len() == READS_MAX {
            range = self.reads.drain(..).map(|it| it.0).fold(range, hull);
        }
        self.reads.push((range, self.drops));
    }

    /// The part of a write whose pages may lack it. Later reads must already see the write.
    pub(crate) fn overtaken(&self, write: &Range<u64>) -> Option<Range<u64>> {
        let overlaps = self.reads.iter();
        let overlaps = overlaps.map(|(it, _)| it.start.max(write.start)..it.end.min(write.end));
        overlaps.filter(|it| !it.is_empty()).reduce(hull)
    }

    /// The write is about to be acknowledged, and its pages are right.
    pub(crate) fn written(&mut self) {
        self.is_exposed = self.running > 0;
        self.forget_reads();
    }

    /// No write is under way that the reads so far could have overtaken.
    pub(crate) fn forget_reads(&mut self) {
        self.reads.clear();
    }
}

/// The offset of the page that the kernel keeps locked until the reply to `write`, if it has not
/// cached that page. Only the last one can be, and only if the write covers a part of it.
pub(crate) fn may_be_locked(write: &Range<u64>, page: u64) -> Option<u64> {
    let last = write.end.saturating_sub(1) / page * page;
    (write.start > last || write.end < last + page).then_some(last)
}

fn hull(a: Range<u64>, b: Range<u64>) -> Range<u64> {
    a.start.min(b.start)..a.end.max(b.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_read_after_a_drop_can_overtake_a_write() {
        let mut refills = Refills::default();
        refills.read(0..100);
        assert_eq!(refills.overtaken(&(0..50)), None);
        let first = refills.drop_begins();
        refills.read(40..100);
        refills.drop_ends(first, 0..u64::MAX);
        assert_eq!(refills.overtaken(&(0..50)), Some(40..50));
        assert_eq!(refills.overtaken(&(100..150)), None);
        let second = refills.drop_begins();
        assert_eq!(refills.overtaken(&(0..50)), Some(40..50));
        refills.drop_ends(second, 0..u64::MAX);
        assert_eq!(refills.overtaken(&(0..50)), None);
    }

    #[test]
    fn only_a_partial_last_page_may_be_locked() {
        let found = [0..20, 5..20, 15..20, 0..15].map(|it| may_be_locked(&it, 10));
        assert_eq!(found, [None, None, Some(10), Some(10)]);
    }

    #[test]
    fn a_drop_that_outlasts_a_write_also_endangers_the_next() {
        let mut refills = Refills::default();
        let number = refills.drop_begins();
        refills.written();
        refills.drop_ends(number, 0..u64::MAX);
        (0..1000).for_each(|at| refills.read(at..at + 1));
        assert_eq!(refills.overtaken(&(3..4)), Some(3..4));
        refills.written();
        refills.read(0..10);
        assert_eq!(refills.overtaken(&(3..4)), None);
    }
}
