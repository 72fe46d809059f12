//! Tracks how the log's bytes are distributed over its entries.
//!
//! Entries with inline data are thousands of times larger than others, so an average over the whole
//! log says little about a part of it. One size for each entry would take too much memory.

use std::ops::Range;

/// A run ends at this size. Only the entries within one run are assumed to be equally large.
const RUN_BYTES: u64 = 1 << 20;

/// One or more consecutive entries.
struct Run {
    indexes: Range<u64>,
    bytes: u64,
}

impl Run {
    fn part(&self, range: &Range<u64>) -> Option<Self> {
        let Range { start, end } = self.indexes;
        let indexes = start.max(range.start)..end.min(range.end);
        if indexes.is_empty() {
            return None;
        }
        let bytes = self.bytes * (indexes.end - indexes.start) / (end - start);
        Some(Self { indexes, bytes })
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct LogSizes(Vec<Run>);

impl LogSizes {
    pub(super) fn push(&mut self, index: u64, bytes: u64) {
        match self.0.last_mut() {
            Some(run) if run.indexes.end == index && run.bytes < RUN_BYTES => {
                run.indexes.end += 1;
                run.bytes += bytes;
            }
            _ => self.0.push(Run {
                indexes: index..index + 1,
                bytes,
            }),
        }
    }

    /// Forgets the entries outside `range`.
    pub(super) fn retain(&mut self, range: Range<u64>) {
        self.0 = self.0.iter().filter_map(|run| run.part(&range)).collect();
    }

    pub(super) fn bytes_from(&self, index: u64) -> u64 {
        let parts = self.0.iter().filter_map(|run| run.part(&(index..u64::MAX)));
        parts.map(|run| run.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_and_large_entries_keep_their_sizes() {
        let mut sizes = LogSizes::default();
        (0..2048).for_each(|index| sizes.push(index, 1024));
        (2048..2058).for_each(|index| sizes.push(index, 1 << 20));
        assert_eq!(sizes.0.len(), 12);
        assert_eq!(sizes.bytes_from(0), 12 << 20);
        assert_eq!(sizes.bytes_from(2048), 10 << 20);
        assert_eq!(sizes.bytes_from(2058), 0);

        sizes.retain(2046..2050);
        assert_eq!(sizes.bytes_from(0), (2 << 20) + 2048);
        sizes.retain(0..2047);
        sizes.push(2047, 6);
        assert_eq!(sizes.bytes_from(0), 1030);
        sizes.retain(5000..u64::MAX);
        sizes.push(5000, 7);
        assert_eq!(sizes.bytes_from(0), 7);
    }
}
