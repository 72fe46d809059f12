//! An object in ranges: each has its member, lies in a file there, and is fetched at once.

use std::ops::Range;

/// An object of the usual size, 4 MiB of data with headers and footer, is one range.
pub const RANGE_BYTES: u64 = (4 << 20) + (256 << 10);

/// The range that byte `at` lies in.
pub fn range_of(at: u64) -> u32 {
    u32::try_from(at / RANGE_BYTES).unwrap_or(u32::MAX)
}

/// Where a range begins.
pub fn start_of(range: u32) -> u64 {
    u64::from(range) * RANGE_BYTES
}

/// Bytes of a range in an object of `object_bytes`.
pub fn length_of(range: u32, object_bytes: u64) -> u64 {
    let left = object_bytes.saturating_sub(start_of(range));
    left.min(RANGE_BYTES)
}

/// The front of `bytes` that lies in one range.
pub fn first_part(bytes: &Range<u64>) -> Range<u64> {
    let end = (bytes.start / RANGE_BYTES + 1) * RANGE_BYTES;
    bytes.start..bytes.end.min(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_lie_end_to_end() {
        let wanted = 100..2 * RANGE_BYTES + 5;
        let mut next = wanted.clone();
        let mut ranges = Vec::new();
        while next.start < next.end {
            let part = first_part(&next);
            ranges.push(range_of(part.start));
            assert_eq!(range_of(part.start), range_of(part.end - 1));
            next.start = part.end;
        }
        assert_eq!(ranges, [0, 1, 2]);
        assert_eq!(length_of(0, 10), 10);
        assert_eq!(length_of(1, RANGE_BYTES + 3), 3);
        assert_eq!(length_of(2, RANGE_BYTES + 3), 0);
    }
}
