//! A buddy allocator of addresses. Pure.
//!
//! The lowest free addresses are used first, so that their pages are likely to be in memory.

use std::collections::BTreeSet;
use std::ops::Range;

/// The largest block, which has room for the largest segment.
pub(super) const CHUNK: u64 = 64 << 20;

/// The smallest block. Scattered writes of a few bytes must not take a page each.
const BLOCK_MIN: u64 = 64;

pub(super) const PAGE: u64 = 4096;

/// See the module.
#[derive(Debug)]
pub(super) struct Buddies {
    /// The addresses of the free blocks, by the binary logarithm of their size.
    free: Vec<BTreeSet<u64>>,
    /// No address from this one on was handed out since the last [`Self::take_idle`].
    used_to: u64,
    /// No free address from this one on takes memory.
    freed_to: u64,
}

impl Buddies {
    /// All chunks below `end` are free, except for those in `taken`. `may_take_memory` says whether
    /// the free ones may have been used before.
    pub(super) fn new(end: u64, taken: &BTreeSet<u64>, may_take_memory: bool) -> Self {
        let mut free = vec![BTreeSet::new(); CHUNK.ilog2() as usize];
        let chunks = (0..end / CHUNK).map(|number| number * CHUNK);
        free.push(chunks.filter(|chunk| !taken.contains(chunk)).collect());
        Self {
            free,
            used_to: 0,
            freed_to: if may_take_memory { end } else { 0 },
        }
    }

    /// A block of at least `bytes`, if there is one.
    pub(super) fn take(&mut self, bytes: u64) -> Option<Range<u64>> {
        let size = bytes.max(BLOCK_MIN).next_power_of_two();
        let wanted = size.ilog2() as usize;
        let fitting = self.free.iter().enumerate().skip(wanted);
        let lowest = fitting.filter_map(|(order, free)| Some((*free.first()?, order)));
        let (start, order) = lowest.min()?;
        self.free[order].remove(&start);
        for (half, free) in (wanted..).zip(&mut self.free[wanted..order]) {
            free.insert(start + (1 << half));
        }
        self.used_to = self.used_to.max(start + size);
        Some(start..start + size)
    }

    pub(super) fn give(&mut self, block: Range<u64>) {
        self.freed_to = self.freed_to.max(block.end.next_multiple_of(PAGE));
        let (mut start, mut size) = (block.start, block.end - block.start);
        while size < CHUNK && self.free[size.ilog2() as usize].remove(&(start ^ size)) {
            (start, size) = (start & !size, 2 * size);
        }
        self.free[size.ilog2() as usize].insert(start);
    }

    /// The addresses whose free pages may take memory, and were not needed since the last call.
    pub(super) fn take_idle(&mut self) -> Range<u64> {
        let idle = std::mem::take(&mut self.used_to).next_multiple_of(PAGE)..self.freed_to;
        self.freed_to = self.freed_to.min(idle.start);
        idle
    }

    /// The first free pages in `range`, which begins at a page.
    pub(super) fn first_free(&self, range: Range<u64>) -> Option<Range<u64>> {
        let whole_pages = self.free.iter().enumerate().skip(PAGE.ilog2() as usize);
        let blocks = whole_pages.filter_map(|(order, free)| {
            let start = *free.range(range.start >> order << order..).next()?;
            Some((start.max(range.start), start + (1 << order)))
        });
        let (start, end) = blocks.min().filter(|(start, _)| *start < range.end)?;
        Some(start..end.min(range.end))
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn blocks_never_overlap_and_merge_into_a_chunk_again() {
        let mut buddies = Buddies::new(2 * CHUNK, &BTreeSet::from([0]), false);
        let (mut random, mut live) = (StdRng::seed_from_u64(1), Vec::<Range<u64>>::new());
        for _ in 0..2000 {
            if !live.is_empty() && random.random_ratio(2, 5) {
                buddies.give(live.swap_remove(random.random_range(0..live.len())));
                continue;
            }
            let longest = 2 << random.random_range(0..18);
            let bytes = random.random_range(1..longest);
            let block = buddies.take(bytes).unwrap();
            assert!(block.start >= CHUNK && block.end - block.start >= bytes);
            let free = buddies.first_free(CHUNK..2 * CHUNK).unwrap();
            let is_apart = |a: &Range<u64>, b: &Range<u64>| a.end <= b.start || b.end <= a.start;
            assert!(
                live.iter()
                    .all(|it| is_apart(it, &block) && is_apart(it, &free))
            );
            live.push(block);
        }
        live.into_iter().for_each(|block| buddies.give(block));
        assert_eq!(buddies.take(CHUNK), Some(CHUNK..2 * CHUNK));
        assert_eq!(buddies.take(1), None);
    }
}
