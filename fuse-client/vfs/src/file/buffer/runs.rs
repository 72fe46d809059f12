//! Range queries on disjoint runs of bytes.

use std::collections::{BTreeMap, btree_map};
use std::ops::Range;

/// Of disjoint runs by their first offset, those that may reach into `range`: the first one may end before it.
pub(super) fn reaching<V>(
    runs: &BTreeMap<u64, V>,
    range: Range<u64>,
) -> btree_map::Range<'_, u64, V> {
    let first = runs.range(..=range.start).next_back();
    runs.range(first.map_or(range.start, |(&start, _)| start)..range.end)
}
