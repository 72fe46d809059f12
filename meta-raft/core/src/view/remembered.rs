//! The cache of one command's reads.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{SortKey, View};
use crate::change::Corruption;
use crate::keys;

type Records = Vec<(Bytes, Bytes)>;

/// Asks a view that does not change for each record once. A command reads a record to check it, to
/// change it, and to tell what it was.
pub(crate) struct Remembered<V> {
    base: V,
    read: RefCell<BTreeMap<SortKey, Option<Bytes>>>,
    /// By their start. Where they overlap, a read may go to the base although one covers it.
    windows: BTreeMap<SortKey, Window>,
}

/// All records of a half-open range of keys.
struct Window {
    end: SortKey,
    /// The keys of `records`, in the same order.
    keys: Vec<SortKey>,
    records: Records,
}

impl<V: View> Remembered<V> {
    pub(crate) fn new(base: V) -> Self {
        Self {
            base,
            read: RefCell::default(),
            windows: BTreeMap::new(),
        }
    }

    /// Scans up to `records_max` records, and serves later reads of that range from them.
    pub(crate) fn read_ahead(
        &mut self,
        from: Bytes,
        to: Bytes,
        records_max: usize,
    ) -> Result<(), Corruption> {
        let records = self.base.scan(&from, &to, records_max)?;
        let end = match records.last() {
            _ if records.len() < records_max => to,
            Some((last, _)) => keys::after(last),
            None => return Ok(()),
        };
        let end = SortKey::of(&end);
        let keys = records.iter().map(|(key, _)| SortKey::of(key)).collect();
        self.windows
            .insert(SortKey::of(&from), Window { end, keys, records });
        Ok(())
    }

    fn window(&self, key: &SortKey) -> Option<&Window> {
        let (_, window) = self.windows.range(..=key).next_back()?;
        (*key < window.end).then_some(window)
    }
}

impl<V: View> View for Remembered<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        let sort_key = SortKey::of(key);
        if let Some(window) = self.window(&sort_key) {
            let found = window.keys.binary_search(&sort_key).ok();
            return Ok(found.map(|at| window.records[at].1.clone()));
        }
        if let Some(value) = self.read.borrow().get(&sort_key) {
            return Ok(value.clone());
        }
        let value = self.base.get(key)?;
        self.read.borrow_mut().insert(sort_key, value.clone());
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Result<Records, Corruption> {
        let (start, end) = (SortKey::of(from), SortKey::of(to));
        let Some(window) = self.window(&start).filter(|it| end <= it.end) else {
            return self.base.scan(from, to, records_max);
        };
        let first = window.keys.partition_point(|key| *key < start);
        let keys = window.keys[first..].iter().take(records_max);
        let count = keys.take_while(|key| **key < end).count();
        Ok(window.records[first..first + count].to_vec())
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Result<Records, Corruption> {
        self.base.scan_back(from, to, records_max)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(number: u8) -> Bytes {
        Bytes::copy_from_slice(&[number])
    }

    proptest! {
        #[test]
        fn reading_ahead_changes_no_result(
            stored in proptest::collection::btree_set(0u8..40, 0..30),
            ranges in proptest::collection::vec((0u8..40, 0u8..30, 0usize..12), 0..6),
            length in 0u8..10, records_max in 0usize..8,
        ) {
            let base: BTreeMap<Bytes, Bytes> =
                stored.into_iter().map(|it| (bytes(it), bytes(it + 1))).collect();
            let mut view = Remembered::new(&base);
            for (from, length, max) in ranges {
                view.read_ahead(bytes(from), bytes(from + length), max).unwrap();
            }
            for from in 0..41 {
                let (from, to) = (bytes(from), bytes(from + length));
                prop_assert_eq!(view.get(&from).unwrap(), View::get(&base, &from).unwrap());
                prop_assert_eq!(
                    view.scan(&from, &to, records_max).unwrap(),
                    base.scan(&from, &to, records_max).unwrap()
                );
            }
        }
    }
}
