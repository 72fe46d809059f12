//! The index of a proxy's cache, which decides what is evicted first. Pure.
//!
//! Without weights, all volumes compete in one list. With weights, each has its own, and the volume
//! that takes the most space for its weight gives way. So no space is reserved for an idle volume.

use std::collections::BTreeMap;

use blockstore::cache::two_lists::TwoLists;

use super::cache::Key;

/// See the module.
pub(super) struct Shares<V> {
    /// By bucket number. A bucket without a weight has its entries in `others`.
    weighted: BTreeMap<u128, (u32, TwoLists<Key, V>)>,
    /// Evicted first. With weights, these belong to volumes that are no longer served.
    others: TwoLists<Key, V>,
    bytes_max: u64,
    cost: fn(&V) -> u64,
}

impl<V> Shares<V> {
    pub(super) fn new(bytes_max: u64, cost: fn(&V) -> u64) -> Self {
        Self {
            weighted: BTreeMap::new(),
            others: TwoLists::new(bytes_max, cost),
            bytes_max,
            cost,
        }
    }

    /// Replaces the weights, which are positive. Entries keep their order within a volume.
    pub(super) fn set_weights(&mut self, weights: &BTreeMap<u128, u32>) {
        let current = self.weighted.iter().map(|(bucket, it)| (bucket, &it.0));
        if current.eq(weights) {
            return;
        }
        let before = std::mem::replace(self, Self::new(self.bytes_max, self.cost));
        let sum: u64 = weights.values().copied().map(u64::from).sum();
        for (&bucket, &weight) in weights {
            let lists = TwoLists::new(self.bytes_max / sum * u64::from(weight), self.cost);
            self.weighted.insert(bucket, (weight, lists));
        }
        let weighted = before.weighted.into_values().map(|(_, lists)| lists);
        for mut lists in weighted.chain([before.others]) {
            while let Some(key) = lists.first_out()
                && let Some(value) = lists.remove(&key)
            {
                self.of(&key).insert(key, value);
            }
        }
    }

    /// The lists that `key` belongs in.
    pub(super) fn of(&mut self, key: &Key) -> &mut TwoLists<Key, V> {
        match self.weighted.get_mut(&key.bucket) {
            Some((_, lists)) => lists,
            None => &mut self.others,
        }
    }

    /// What all entries cost together.
    pub(super) fn bytes(&self) -> u64 {
        let weighted = self.weighted.values().map(|(_, lists)| lists.bytes());
        self.others.bytes() + weighted.sum::<u64>()
    }

    /// The entry to evict next.
    pub(super) fn first_out(&self) -> Option<Key> {
        self.others.first_out().or_else(|| {
            let load = |it: &&(u32, TwoLists<Key, V>)| it.1.bytes().div_ceil(it.0.into());
            self.weighted.values().max_by_key(load)?.1.first_out()
        })
    }
}
