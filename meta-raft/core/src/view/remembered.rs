//! The cache of one command's reads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;

use super::View;
use crate::change::Corruption;
use crate::keys;

type Records = Vec<(Bytes, Bytes)>;

/// Asks a view that does not change for each record once. A command reads a record to check it, to
/// change it, and to tell what it was.
pub(crate) struct Remembered<V> {
    base: V,
    read: RefCell<BTreeMap<Vec<u8>, Option<Bytes>>>,
    /// By their start. Where they overlap, a read may go to the base although one covers it.
    windows: BTreeMap<Bytes, Window>,
}

/// All records of a half-open range of keys.
struct Window {
    end: Bytes,
    records: Records,
}

impl Window {
    fn starting_at(&self, from: &[u8]) -> &[(Bytes, Bytes)] {
        &self.records[self.records.partition_point(|(key, _)| key[..] < *from)..]
    }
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
        self.windows.insert(from, Window { end, records });
        Ok(())
    }

    fn window(&self, key: &[u8]) -> Option<&Window> {
        let mut before = self.windows.range::<[u8], _>((Unbounded, Included(key)));
        let (_, window) = before.next_back()?;
        (*key < window.end[..]).then_some(window)
    }
}

impl<V: View> View for Remembered<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        if let Some(window) = self.window(key) {
            let next = window.starting_at(key).first();
            return Ok(next
                .filter(|(it, _)| it[..] == *key)
                .map(|(_, value)| value.clone()));
        }
        if let Some(value) = self.read.borrow().get(key) {
            return Ok(value.clone());
        }
        let value = self.base.get(key)?;
        self.read.borrow_mut().insert(key.to_vec(), value.clone());
        Ok(value)
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Result<Records, Corruption> {
        let Some(window) = self.window(from).filter(|it| *to <= it.end[..]) else {
            return self.base.scan(from, to, records_max);
        };
        let records = window.starting_at(from).iter().take(records_max);
        Ok(records
            .take_while(|(key, _)| key[..] < *to)
            .cloned()
            .collect())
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
