//! The inodes that must stay usable without a name, because the kernel retries a call on them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use bytes::Bytes;
use parking_lot::Mutex;

/// The number of pins of each inode, and its target if it is a symlink.
#[derive(Default)]
pub(crate) struct Pins(Mutex<HashMap<u64, (usize, Option<Bytes>)>>);

impl Pins {
    pub(crate) fn add(&self, ino: u64, target: Option<Bytes>) {
        self.0.lock().entry(ino).or_insert((0, target)).0 += 1;
    }

    pub(crate) fn remove(&self, ino: u64) {
        if let Entry::Occupied(mut pinned) = self.0.lock().entry(ino) {
            pinned.get_mut().0 -= 1;
            if pinned.get().0 == 0 {
                pinned.remove();
            }
        }
    }

    pub(crate) fn has(&self, ino: u64) -> bool {
        self.0.lock().contains_key(&ino)
    }

    pub(crate) fn target(&self, ino: u64) -> Option<Bytes> {
        self.0.lock().get(&ino)?.1.clone()
    }
}
