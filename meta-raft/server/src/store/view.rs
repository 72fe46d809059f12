//! Reads of the replicated records.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::VolumeId;
use meta_core::{Corruption, View};
use rocksdb::{ColumnFamily, DB, DBAccess, Direction, SnapshotWithThreadMode};

use super::bounded;
use super::halves::{self, Places};
use super::state::Generation;

pub(super) fn failed(error: rocksdb::Error) -> Corruption {
    Corruption::Store(error.to_string())
}

/// The records as they are when each read is made. Keeps its state alive over a snapshot install.
#[derive(Clone)]
pub struct LiveView {
    pub(super) generation: Arc<Generation>,
    /// Of the task that applies, which may use [`super::emptied::Emptied`].
    pub(super) applies: bool,
}

/// A scan that takes this long walked over what was removed: worth remembering.
const LONG_SCAN: Duration = Duration::from_micros(200);

/// The records as they were at one moment.
pub struct SnapshotView<'a> {
    snapshot: SnapshotWithThreadMode<'a, DB>,
    replicated: &'a ColumnFamily,
    local: &'a ColumnFamily,
    /// Where the records were at that moment.
    places: Places,
    fills_cache: bool,
}

impl<'a> SnapshotView<'a> {
    pub(super) fn new(generation: &'a Generation) -> Self {
        generation.halves.steady(|places| Self {
            snapshot: generation.db.snapshot(),
            replicated: generation.replicated(),
            local: generation.local(),
            places: places.clone(),
            fills_cache: true,
        })
    }

    /// Its scans leave the block cache to the records that are in use.
    pub(super) fn uncached(mut self) -> Self {
        self.fills_cache = false;
        self
    }

    /// The local records at the same moment.
    pub(crate) fn local(&self) -> LocalView<'_, 'a> {
        LocalView(self)
    }

    /// Shows the copy of `volume` that is being loaded, which has no head record yet.
    pub(super) fn incoming(generation: &'a Generation, volume: VolumeId) -> Self {
        let mut view = Self::new(generation);
        view.places = view.places.swapped(volume);
        view
    }
}

pub(super) fn collect<D: DBAccess>(
    mut iterator: rocksdb::DBRawIteratorWithThreadMode<'_, D>,
    upper: bool,
    order: Direction,
    records_max: usize,
) -> Page {
    let mut found = Vec::new();
    match order {
        Direction::Forward => iterator.seek_to_first(),
        Direction::Reverse => iterator.seek_to_last(),
    }
    while found.len() < records_max
        && let Some((key, value)) = iterator.item()
    {
        let key = match upper {
            true => halves::lowered(key),
            false => Bytes::copy_from_slice(key),
        };
        found.push((key, Bytes::copy_from_slice(value)));
        if found.len() < records_max {
            match order {
                Direction::Forward => iterator.next(),
                Direction::Reverse => iterator.prev(),
            }
        }
    }
    iterator.status().map_err(failed)?;
    Ok(found)
}

impl LiveView {
    fn range(&self, from: &[u8], to: &[u8], order: Direction, records_max: usize) -> Page {
        if from >= to || records_max == 0 {
            return Ok(Vec::new());
        }
        let (db, replicated) = (&self.generation.db, self.generation.replicated());
        self.generation.halves.steady(|places| {
            let (from, to, upper) = places.range(from, to);
            let iterator = db.raw_iterator_cf_opt(replicated, bounded(from, to));
            collect(iterator, upper, order, records_max)
        })
    }
}

impl SnapshotView<'_> {
    fn range(&self, from: &[u8], to: &[u8], order: Direction, records_max: usize) -> Page {
        if from >= to || records_max == 0 {
            return Ok(Vec::new());
        }
        let (from, to, upper) = self.places.range(from, to);
        let mut options = bounded(from, to);
        options.fill_cache(self.fills_cache);
        let iterator = self.snapshot.raw_iterator_cf_opt(self.replicated, options);
        collect(iterator, upper, order, records_max)
    }
}

pub(super) type Page = Result<Vec<(Bytes, Bytes)>, Corruption>;

impl View for LiveView {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        let (db, replicated) = (&self.generation.db, self.generation.replicated());
        let read = |places: &Places| db.get_pinned_cf(replicated, places.of(key));
        let value = self.generation.halves.steady(read).map_err(failed)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        if !self.applies || records_max == 0 {
            return self.range(from, to, Direction::Forward, records_max);
        }
        let skip = self.generation.emptied.lock().skip(from);
        let start = skip.as_deref().unwrap_or(from);
        let began = Instant::now();
        let page = self.range(start, to, Direction::Forward, records_max)?;
        if skip.is_some() || began.elapsed() > LONG_SCAN {
            let first = page.first().map_or(to, |(key, _)| &key[..]);
            if start < first {
                let first = Bytes::copy_from_slice(first);
                self.generation.emptied.lock().learn(from, first);
            }
        }
        Ok(page)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Reverse, records_max)
    }
}

impl View for SnapshotView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        let value = self
            .snapshot
            .get_pinned_cf(self.replicated, self.places.of(key))
            .map_err(failed)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Forward, records_max)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Reverse, records_max)
    }
}

/// See [`SnapshotView::local`].
pub(crate) struct LocalView<'v, 'a>(&'v SnapshotView<'a>);

impl LocalView<'_, '_> {
    fn range(&self, from: &[u8], to: &[u8], order: Direction, records_max: usize) -> Page {
        if from >= to || records_max == 0 {
            return Ok(Vec::new());
        }
        let iterator = self
            .0
            .snapshot
            .raw_iterator_cf_opt(self.0.local, bounded(from, to));
        collect(iterator, false, order, records_max)
    }
}

impl View for LocalView<'_, '_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        let value = self.0.snapshot.get_cf(self.0.local, key).map_err(failed)?;
        Ok(value.map(Bytes::from))
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Forward, records_max)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Reverse, records_max)
    }
}

/// Tells `observe` how many records each read has returned. Its error ends the reading.
pub(crate) struct Observed<'a, V> {
    pub(crate) view: V,
    pub(crate) observe: &'a dyn Fn(usize) -> Result<(), Corruption>,
}

impl<V: View> View for Observed<'_, V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        (self.observe)(1)?;
        self.view.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        let page = self.view.scan(from, to, records_max)?;
        (self.observe)(page.len()).map(|()| page)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        let page = self.view.scan_back(from, to, records_max)?;
        (self.observe)(page.len()).map(|()| page)
    }
}
