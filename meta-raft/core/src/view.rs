//! The reads that ops need, and changes on top of them.

mod remembered;
mod sort_key;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

pub(crate) use self::remembered::Remembered;
use self::sort_key::SortKey;
use crate::change::{Change, Corruption};
use crate::keys;

/// Read access to replicated records.
pub trait View {
    /// The value under `key`; `None` if there is no record.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption>;

    /// Up to `records_max` records with `from <= key < to`, in key order.
    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption>;

    /// The last `records_max` records with `from <= key < to`, in descending key order.
    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption>;
}

impl<V: View + ?Sized> View for &V {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        (**self).get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        (**self).scan(from, to, records_max)
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        (**self).scan_back(from, to, records_max)
    }
}

/// Records in memory: tests, models and simulations.
impl View for BTreeMap<Bytes, Bytes> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        Ok(BTreeMap::get(self, key).cloned())
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        let records = self.range::<[u8], _>((
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        ));
        Ok(records
            .take(records_max)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        let records = self.range::<[u8], _>((
            std::ops::Bound::Included(from),
            std::ops::Bound::Excluded(to),
        ));
        Ok(records
            .rev()
            .take(records_max)
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect())
    }
}

/// How many removals a backward scan skips in search of a lower bound. Without a limit, each command of a group that punches holes
/// would walk over the removals of all earlier ones.
const REMOVALS_SKIPPED_MAX: usize = 64;

/// A view with changes on top that are not written yet. A group of commands is applied to one overlay, one after the other, and
/// written as one batch.
#[derive(Debug)]
pub struct Overlay<V> {
    base: V,
    /// One for each key, in the order in which the keys were first set.
    changes: Vec<Change>,
    /// Where each key is in `changes`. Small entries keep insertions into the tree cheap.
    index: BTreeMap<SortKey, usize>,
}

impl<V: View> Overlay<V> {
    /// No changes yet.
    pub fn new(base: V) -> Self {
        Self {
            base,
            changes: Vec::new(),
            index: BTreeMap::new(),
        }
    }

    pub(crate) fn base_mut(&mut self) -> &mut V {
        &mut self.base
    }

    /// Adds or replaces (`Some`) or removes (`None`) a record.
    pub fn set(&mut self, key: Bytes, new: Option<Bytes>) -> Result<(), Corruption> {
        match self.index.entry(SortKey::of(&key)) {
            Entry::Occupied(at) => self.changes[*at.get()].new = new,
            Entry::Vacant(at) => {
                let old = self.base.get(&key)?;
                at.insert(self.changes.len());
                self.changes.push(Change { key, old, new });
            }
        }
        Ok(())
    }

    /// Adds a record that the caller knows not to exist below this overlay (its key holds a fresh id): saves the read.
    pub fn insert_fresh(&mut self, key: Bytes, new: Bytes) {
        debug_assert!(matches!(self.base.get(&key), Ok(None)));
        let (old, new) = (None, Some(new));
        self.record(Change { key, old, new }).old = None;
    }

    /// Adds a change. If its key was set before, the earlier `old` stays.
    fn record(&mut self, change: Change) -> &mut Change {
        let entry = self.index.entry(SortKey::of(&change.key));
        let at = *entry.or_insert(self.changes.len());
        match self.changes.get_mut(at) {
            Some(earlier) => earlier.new = change.new,
            None => self.changes.push(change),
        }
        &mut self.changes[at]
    }

    /// Removes a record that has this `value` in the overlay: saves the read.
    pub(crate) fn remove_scanned(&mut self, key: Bytes, value: Bytes) {
        let (old, new) = (Some(value), None);
        self.record(Change { key, old, new });
    }

    /// The records in a half-open range that were set so far.
    pub(crate) fn changes_in<'a>(
        &'a self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = &'a Change> + use<'a, V> {
        let range = self.index.range(SortKey::of(from)..SortKey::of(to));
        range.map(|(_, at)| &self.changes[*at])
    }

    /// Records that were set so far.
    pub fn changed(&self) -> usize {
        self.changes.len()
    }

    /// Takes over the changes of one command, which was applied to a view over this overlay.
    pub fn absorb(&mut self, changes: &[Change]) {
        for change in changes {
            self.record(change.clone());
        }
    }

    /// The net changes in key order; records that ended as they began are left out.
    pub fn into_changes(self) -> Vec<Change> {
        let mut unsorted = Vec::from_iter(self.changes.into_iter().map(Some));
        let mut changes = Vec::with_capacity(unsorted.len());
        let sorted = self.index.values().filter_map(|at| unsorted[*at].take());
        changes.extend(sorted.filter(|change| change.old != change.new));
        changes
    }
}

impl<V: View> View for Overlay<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        match self.index.get(&SortKey::of(key)) {
            Some(at) => Ok(self.changes[*at].new.clone()),
            None => self.base.get(key),
        }
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        let mut found = Vec::new();
        let mut cursor = Bytes::copy_from_slice(from);
        // Removed records make a page of the base yield less than was asked for, so go on until the page is full.
        while found.len() < records_max && cursor[..] < *to {
            let wanted = records_max - found.len();
            let page = self.base.scan(&cursor, to, wanted)?;
            let last_page = page.len() < wanted;
            let until = match page.last() {
                Some((key, _)) if !last_page => keys::after(key),
                _ => Bytes::copy_from_slice(to),
            };
            let mut own = self.changes_in(&cursor, &until).peekable();
            if found.is_empty() && own.peek().is_none() {
                return Ok(page);
            }
            let mut base = page.into_iter().peekable();
            while found.len() < records_max {
                let own_first = match (own.peek(), base.peek()) {
                    (Some(own), Some((base_key, _))) => {
                        if own.key == *base_key {
                            base.next();
                        } else if own.key > *base_key {
                            found.extend(base.next());
                            continue;
                        }
                        true
                    }
                    (own, _) => own.is_some(),
                };
                if own_first {
                    if let Some(Change {
                        key,
                        new: Some(new),
                        ..
                    }) = own.next()
                    {
                        found.push((key.clone(), new.clone()));
                    }
                } else if let Some(record) = base.next() {
                    found.push(record);
                } else {
                    break;
                }
            }
            if last_page {
                break;
            }
            cursor = until;
        }
        Ok(found)
    }

    fn scan_back(
        &self,
        from: &[u8],
        to: &[u8],
        records_max: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
        let mut found = Vec::new();
        if from >= to || records_max == 0 {
            return Ok(found);
        }
        // If the changes alone fill the page, nothing before them matters. The base could walk over many removed records there.
        let nearest = self.changes_in(from, to).rev();
        let mut live = nearest
            .take(records_max.saturating_add(REMOVALS_SKIPPED_MAX))
            .filter(|it| it.new.is_some());
        let from = live.nth(records_max - 1).map_or(from, |it| &it.key);
        let mut cursor = Bytes::copy_from_slice(to);
        while found.len() < records_max && *from < cursor[..] {
            let wanted = records_max - found.len();
            let page = self.base.scan_back(from, &cursor, wanted)?;
            let last_page = page.len() < wanted;
            let until = match page.last() {
                Some((key, _)) if !last_page => key.clone(),
                _ => Bytes::copy_from_slice(from),
            };
            // Merged from the back, one by one: between two records of the base may lie everything that a group wrote.
            let mut own = self.changes_in(&until, &cursor).rev().peekable();
            let mut base = page.into_iter().peekable();
            while found.len() < records_max {
                let own_first = match (own.peek(), base.peek()) {
                    (Some(own), Some((base_key, _))) => {
                        if own.key == *base_key {
                            // What both have is taken from the changes.
                            base.next();
                        }
                        // The next of the base, or what follows it, is smaller in any case.
                        base.peek().is_none_or(|(base_key, _)| own.key > *base_key)
                    }
                    (own, _) => own.is_some(),
                };
                if own_first {
                    if let Some(Change {
                        key,
                        new: Some(new),
                        ..
                    }) = own.next()
                    {
                        found.push((key.clone(), new.clone()));
                    }
                } else if let Some(record) = base.next() {
                    found.push(record);
                } else {
                    break;
                }
            }
            if last_page {
                break;
            }
            cursor = until;
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(number: u8) -> Bytes {
        Bytes::copy_from_slice(&[number])
    }

    /// An empty store that records where its backward scans end.
    #[derive(Default)]
    struct Ends(std::sync::Mutex<Vec<u8>>);

    type Page = Result<Vec<(Bytes, Bytes)>, Corruption>;

    impl View for Ends {
        fn get(&self, _: &[u8]) -> Result<Option<Bytes>, Corruption> {
            Ok(None)
        }

        fn scan(&self, _: &[u8], _: &[u8], _: usize) -> Page {
            Ok(Vec::new())
        }

        fn scan_back(&self, from: &[u8], _: &[u8], _: usize) -> Page {
            self.0.lock().unwrap().push(from[0]);
            Ok(Vec::new())
        }
    }

    #[test]
    fn a_backward_scan_does_not_search_the_base_before_the_changes_that_fill_its_page() {
        let mut overlay = Overlay::new(Ends::default());
        overlay.set(bytes(10), Some(bytes(0))).unwrap();
        overlay.set(bytes(20), Some(bytes(0))).unwrap();
        overlay.set(bytes(25), None).unwrap();
        for records_max in 1..=3 {
            overlay.scan_back(&[0], &[30], records_max).unwrap();
        }
        assert_eq!(*overlay.base.0.lock().unwrap(), [20, 10, 0]);
    }

    proptest! {
        #[test]
        fn an_overlay_reads_as_if_its_changes_were_written(
            base in proptest::collection::btree_map(0u8..40, any::<u8>(), 0..30),
            changes in proptest::collection::vec((0u8..40, proptest::option::of(any::<u8>())), 0..40),
            from in 0u8..40, to in 0u8..41, records_max in prop_oneof![0usize..4, 0usize..50],
        ) {
            let base: BTreeMap<Bytes, Bytes> = base.into_iter().map(|(k, v)| (bytes(k), bytes(v))).collect();
            let mut model = base.clone();
            let mut overlay = Overlay::new(base.clone());
            for (key, value) in changes {
                overlay.set(bytes(key), value.map(bytes)).unwrap();
                match value {
                    Some(value) => model.insert(bytes(key), bytes(value)),
                    None => model.remove(&bytes(key)),
                };
            }
            let range = (bytes(from), bytes(to.max(from)));
            prop_assert_eq!(
                overlay.scan(&range.0, &range.1, records_max).unwrap(),
                model.scan(&range.0, &range.1, records_max).unwrap()
            );
            prop_assert_eq!(
                overlay.scan_back(&range.0, &range.1, records_max).unwrap(),
                model.scan_back(&range.0, &range.1, records_max).unwrap()
            );
            let mut rewritten = base;
            for change in overlay.into_changes() {
                prop_assert_eq!(rewritten.get(&change.key), change.old.as_ref());
                match change.new {
                    Some(new) => rewritten.insert(change.key, new),
                    None => rewritten.remove(&change.key),
                };
            }
            prop_assert_eq!(rewritten, model);
        }
    }
}
