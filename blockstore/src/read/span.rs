//! Joins the extents of a patched file into one request for each frame. Pure.

use std::collections::{HashMap, HashSet};

use crate::FrameRange;

/// A gap of this size costs less to download than another request does.
const GAP_MAX: u32 = 256 << 10;

/// Ranges of one frame that are fetched together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) all: FrameRange,
    /// The parts of it that nobody has asked for.
    pub(crate) gaps: Vec<FrameRange>,
    /// It consists of several ranges.
    pub(crate) is_joined: bool,
}

/// Like [`spans`]. If the ranges have patches, it also takes the `later` patches in the same frames,
/// because each would otherwise cost a small request for every step of the reader.
pub(crate) fn spans_ahead(
    mut ranges: Vec<FrameRange>,
    later: impl FnOnce() -> Vec<FrameRange>,
) -> Vec<Span> {
    let mut found = spans(&ranges);
    if !found.iter().any(|span| span.is_joined) {
        return found;
    }
    found.sort_by_key(|span| span.all.length);
    found.pop();
    let patches = found.iter().map(|span| (span.all.segment, span.all.frame));
    let patches: HashSet<_> = patches.collect();
    let is_patch = |it: &FrameRange| patches.contains(&(it.segment, it.frame));
    ranges.extend(later().into_iter().filter(is_patch));
    spans(&ranges)
}

/// `ranges` are in the order of their file, and so are the beginnings of the spans.
pub(crate) fn spans(ranges: &[FrameRange]) -> Vec<Span> {
    let (mut spans, mut latest) = (Vec::<Span>::new(), HashMap::new());
    for &range in ranges {
        let frame = (range.segment, range.frame);
        if let Some(span) = latest.get(&frame).map(|index: &usize| &mut spans[*index]) {
            let offset = span.all.offset + span.all.length;
            if let Some(length @ 0..=GAP_MAX) = range.offset.checked_sub(offset) {
                span.gaps.extend((length > 0).then_some(FrameRange {
                    offset,
                    length,
                    ..range
                }));
                span.is_joined = true;
                span.all.length += length + range.length;
                continue;
            }
        }
        latest.insert(frame, spans.len());
        spans.push(Span {
            all: range,
            gaps: Vec::new(),
            is_joined: false,
        });
    }
    spans
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::SegmentId;

    use super::*;
    use crate::FrameNumber;

    fn range(segment: u64, offset: u32, length: u32) -> FrameRange {
        FrameRange {
            segment: SegmentId(segment),
            frame: FrameNumber(4),
            offset,
            length,
        }
    }

    #[test]
    fn a_frame_and_its_patches_take_two_requests() {
        let (base, patches) = (1, 2);
        let found = spans(&[
            range(base, 0, 100),
            range(patches, 0, 10),
            range(base, 110, 90),
            range(patches, 10, 10),
            range(base, 210, 40),
        ]);
        let all: Vec<_> = found.iter().map(|span| span.all).collect();
        assert_eq!(all, [range(base, 0, 250), range(patches, 0, 20)]);
        assert_eq!(found[0].gaps, [range(base, 100, 10), range(base, 200, 10)]);
        assert_eq!(found[1].gaps, []);
    }

    #[test]
    fn only_patches_are_fetched_further_ahead() {
        let later = || vec![range(1, 200, 100), range(2, 10, 10), range(3, 0, 10)];
        let all = |ranges| Vec::from_iter(spans_ahead(ranges, later).iter().map(|it| it.all));
        let patched = vec![range(1, 0, 100), range(2, 0, 10), range(1, 110, 90)];
        assert_eq!(all(patched), [range(1, 0, 200), range(2, 0, 20)]);
        let plain = vec![range(1, 0, 200), range(2, 0, 10)];
        assert_eq!(all(plain.clone()), plain);
    }

    #[test]
    fn distant_and_earlier_ranges_stay_apart() {
        let ranges = [range(1, 500, 1), range(1, 0, 1), range(1, GAP_MAX + 2, 1)];
        assert_eq!(spans(&ranges).len(), 3);
    }
}
