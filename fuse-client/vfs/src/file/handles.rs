//! Numbers for open files and directories, as the kernel passes them back.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::errno::{Errno, FsResult};

const SHARDS: usize = 16;

/// A table of handles.
#[derive(Debug)]
pub struct Handles<T> {
    next: AtomicU64,
    shards: Vec<Mutex<HashMap<u64, Arc<T>>>>,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self {
            next: AtomicU64::new(1),
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
        }
    }
}

impl<T> Handles<T> {
    fn shard(&self, number: u64) -> &Mutex<HashMap<u64, Arc<T>>> {
        &self.shards[(number % SHARDS as u64) as usize]
    }

    /// A number for `handle`.
    pub fn insert(&self, handle: Arc<T>) -> u64 {
        let number = self.next_number();
        self.insert_as(number, handle);
        number
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Adds a handle that already has a number.
    #[doc(hidden)]
    pub fn insert_as(&self, number: u64, handle: Arc<T>) {
        self.shard(number).lock().insert(number, handle);
    }

    /// Gives out numbers from `first` on, because earlier processes have used the others.
    #[doc(hidden)]
    pub fn start_at(&self, first: u64) {
        self.next.store(first, Ordering::Relaxed);
    }

    /// The handle of a number. `BADF` if there is none.
    pub fn get(&self, number: u64) -> FsResult<Arc<T>> {
        let shard = self.shard(number).lock();
        shard.get(&number).cloned().ok_or(Errno::BADF)
    }

    /// Takes a handle away.
    pub fn remove(&self, number: u64) -> FsResult<Arc<T>> {
        self.shard(number).lock().remove(&number).ok_or(Errno::BADF)
    }

    /// All of them.
    pub fn all(&self) -> Vec<Arc<T>> {
        let shards = self.shards.iter();
        shards
            .flat_map(|shard| shard.lock().values().cloned().collect::<Vec<_>>())
            .collect()
    }

    /// Takes all of them away.
    pub fn drain(&self) -> Vec<Arc<T>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(shard.lock().drain().map(|(_, handle)| handle));
        }
        all
    }
}
