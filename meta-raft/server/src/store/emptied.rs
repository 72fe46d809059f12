//! Ranges of keys that are known to be empty: where a scan met nothing but what was removed.
//!
//! RocksDB keeps removed records until compaction, and a scan walks over them one by one. Work that removes a million records
//! in steps, each of which looks for the first that is left, would walk over all that went before in every step. Of the apply
//! task alone: only it writes, so that what it knows stays true until it writes there itself.

use bytes::Bytes;

/// Ranges remembered; a file or tree that is taken apart needs one or two.
const RANGES_MAX: usize = 64;

/// Half-open.
struct Range {
    start: Bytes,
    end: Bytes,
    /// The value of [`Emptied::used`] when it last grew or was skipped.
    used: u64,
}

/// What is known to be empty.
#[derive(Default)]
pub(super) struct Emptied {
    /// Disjoint and ascending, because every write searches them.
    ranges: Vec<Range>,
    used: u64,
}

impl Emptied {
    fn containing(&self, key: &[u8]) -> Option<usize> {
        let at = self.ranges.partition_point(|it| it.end[..] <= *key);
        (self.ranges.get(at)?.start[..] <= *key).then_some(at)
    }

    /// Where a scan from `from` may begin: there is no record before.
    pub(super) fn skip(&mut self, from: &[u8]) -> Option<Bytes> {
        let at = self.containing(from)?;
        self.used += 1;
        self.ranges[at].used = self.used;
        Some(self.ranges[at].end.clone())
    }

    /// There is no record in `[from, to)`, where `from` is less than `to`.
    pub(super) fn learn(&mut self, from: &[u8], to: Bytes) {
        let first = self.ranges.partition_point(|it| it.end[..] <= *from);
        let beyond = self.ranges.partition_point(|it| it.start < to);
        self.used += 1;
        let mut range = Range {
            start: Bytes::copy_from_slice(from),
            end: to,
            used: self.used,
        };
        for overlapped in self.ranges.drain(first..beyond) {
            range.start = std::cmp::min(range.start, overlapped.start);
            range.end = std::cmp::max(range.end, overlapped.end);
        }
        self.ranges.insert(first, range);
        if self.ranges.len() > RANGES_MAX {
            let oldest = self.ranges.iter().map(|it| it.used).min();
            self.ranges.retain(|it| Some(it.used) != oldest);
        }
    }

    /// A record is about to be written. What lies before it stays empty: a walk of a tree keeps
    /// adding directories just behind those that it has finished.
    pub(super) fn written(&mut self, key: &[u8]) {
        let Some(at) = self.containing(key) else {
            return;
        };
        if self.ranges[at].start[..] == *key {
            self.ranges.remove(at);
        } else {
            self.ranges[at].end = Bytes::copy_from_slice(key);
        }
    }

    /// Other records have come in the place of some: nothing is known any more.
    pub(super) fn forget(&mut self) {
        self.ranges.clear();
    }

    /// Nothing is known.
    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_skipped_up_to_what_is_written_into_it() {
        let mut emptied = Emptied::default();
        emptied.learn(b"b", Bytes::from_static(b"f"));
        assert_eq!(emptied.skip(b"a"), None);
        assert_eq!(emptied.skip(b"b").as_deref(), Some(&b"f"[..]));
        assert_eq!(emptied.skip(b"e").as_deref(), Some(&b"f"[..]));
        assert_eq!(emptied.skip(b"f"), None);
        emptied.written(b"a");
        emptied.written(b"f");
        assert!(!emptied.is_empty());
        emptied.written(b"c");
        assert_eq!(emptied.skip(b"b").as_deref(), Some(&b"c"[..]));
        assert_eq!(emptied.skip(b"c"), None);
        emptied.written(b"b");
        assert!(emptied.is_empty());
    }

    #[test]
    fn overlapping_ranges_merge_and_never_hide_a_write() {
        let mut emptied = Emptied::default();
        for (from, to) in [(b"m", b"p"), (b"x", b"z"), (b"b", b"f"), (b"e", b"n")] {
            emptied.learn(from, Bytes::from_static(to));
        }
        assert_eq!(emptied.ranges.len(), 2);
        assert_eq!(emptied.skip(b"c").as_deref(), Some(&b"p"[..]));
        assert_eq!(emptied.skip(b"q"), None);
        emptied.written(b"e");
        assert_eq!(emptied.skip(b"c").as_deref(), Some(&b"e"[..]));
        assert_eq!(emptied.skip(b"e"), None);
        assert_eq!(emptied.skip(b"x").as_deref(), Some(&b"z"[..]));
    }

    #[test]
    fn a_range_in_use_outlasts_newer_ones() {
        let mut emptied = Emptied::default();
        emptied.learn(b"b", Bytes::from_static(b"f"));
        for n in 150..=u8::MAX {
            emptied.learn(&[n], Bytes::copy_from_slice(&[n, 1]));
            assert!(emptied.skip(b"b").is_some());
        }
    }

    #[test]
    fn what_grows_takes_one_place_and_the_oldest_goes() {
        let mut emptied = Emptied::default();
        for end in [b"c", b"d", b"e"] {
            emptied.learn(b"b", Bytes::from_static(end));
        }
        assert_eq!(emptied.ranges.len(), 1);
        for n in 0..RANGES_MAX as u8 {
            emptied.learn(&[n + 150], Bytes::copy_from_slice(&[n + 150, 1]));
        }
        assert_eq!(emptied.ranges.len(), RANGES_MAX);
        assert_eq!(emptied.skip(b"b"), None);
    }
}
