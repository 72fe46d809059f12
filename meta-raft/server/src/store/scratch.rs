//! A temporary database of records, into which a backup is replayed.

use std::path::Path;

use bytes::Bytes;
use meta_core::{Corruption, View};
use rocksdb::{Cache, DB, Direction, WriteBatch};

use super::bounded;
use super::state::{options, without_wal};
use super::view::{Page, collect, failed};
use crate::config::CacheSizes;

/// Memory does not grow with the number of records: this cache and two write buffers are all.
const BLOCK_CACHE_BYTES: usize = 32 << 20;
const WRITE_BUFFER_BYTES: usize = 32 << 20;

/// It is not durable. The caller removes its directory.
pub struct Scratch {
    db: DB,
}

impl Scratch {
    /// Creates the database in an empty directory.
    pub fn create(directory: &Path) -> Result<Self, Corruption> {
        let sizes = CacheSizes {
            write_buffer_bytes: WRITE_BUFFER_BYTES,
            ..CacheSizes::default()
        };
        let mut options = options(&sizes, &Cache::new_lru_cache(BLOCK_CACHE_BYTES));
        options.create_if_missing(true);
        options.set_max_open_files(256);
        // The denser codec of a node's state is not worth its time for files that are read once.
        options.set_bottommost_compression_type(rocksdb::DBCompressionType::Lz4);
        let db = DB::open(&options, directory).map_err(failed)?;
        Ok(Self { db })
    }

    /// Sets records, and removes those without a value.
    pub fn write(
        &self,
        records: impl IntoIterator<Item = (Bytes, Option<Bytes>)>,
    ) -> Result<(), Corruption> {
        let mut batch = WriteBatch::default();
        for (key, value) in records {
            match value {
                Some(value) => batch.put(key, value),
                None => batch.delete(key),
            }
        }
        self.db.write_opt(batch, &without_wal()).map_err(failed)
    }

    fn range(&self, from: &[u8], to: &[u8], order: Direction, records_max: usize) -> Page {
        if from >= to || records_max == 0 {
            return Ok(Vec::new());
        }
        let iterator = self.db.raw_iterator_opt(bounded(from, to));
        collect(iterator, false, order, records_max)
    }
}

impl View for Scratch {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Corruption> {
        let value = self.db.get_pinned(key).map_err(failed)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Forward, records_max)
    }

    fn scan_back(&self, from: &[u8], to: &[u8], records_max: usize) -> Page {
        self.range(from, to, Direction::Reverse, records_max)
    }
}
