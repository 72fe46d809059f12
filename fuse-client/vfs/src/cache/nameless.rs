//! What lost its last name while programs here may still hold it: open directories and fifos, working directories, whatever O_PATH
//! opens.
//!
//! The server is not told of these, and removes them. Files are different: their data has to live on, and so they are registered
//! there. For the rest it is enough that fstat(2) goes on saying what it said, until the kernel forgets the inode.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZeroUsize;

use bytes::Bytes;
use heliofs_proto::v1;
use lru::LruCache;
use parking_lot::Mutex;

/// The kernel forgets most inodes with their names. Those that it keeps are few, and so are those that others change at the moment.
const INODES_MAX: NonZeroUsize = NonZeroUsize::new(1 << 14).expect("the number is not 0");

/// Last attributes of inodes that may be gone. See the module.
#[derive(Debug)]
pub struct Nameless {
    last: Mutex<LruCache<u64, v1::Attr>>,
    changed: Mutex<HashMap<u64, Removed>>,
}

/// An inode that a program has changed after the cluster removed it.
#[derive(Clone, Debug)]
pub(crate) struct Removed {
    pub(crate) attr: v1::Attr,
    pub(crate) xattrs: BTreeMap<Bytes, Bytes>,
}

impl Default for Nameless {
    fn default() -> Self {
        Self {
            last: Mutex::new(LruCache::new(INODES_MAX)),
            changed: Mutex::default(),
        }
    }
}

impl Nameless {
    /// An inode is about to lose a name, or was changed by others, who may have removed it: `attr` were its attributes.
    pub fn remember(&self, attr: v1::Attr) {
        self.last.lock().put(attr.ino, attr);
    }

    /// The server does not know the inode any more: what a program sees that still holds it.
    pub fn attr(&self, ino: u64) -> Option<v1::Attr> {
        let attr = self.last.lock().get(&ino).copied();
        attr.map(|attr| v1::Attr { nlink: 0, ..attr })
    }

    /// The kernel has forgotten the inode: nobody holds it.
    pub fn forget(&self, ino: u64) {
        self.last.lock().pop(&ino);
        self.changed.lock().remove(&ino);
    }

    /// The last attributes of all of them, for a successor.
    pub(crate) fn all(&self) -> Vec<v1::Attr> {
        let mut all: Vec<_> = self
            .last
            .lock()
            .iter()
            .rev()
            .map(|(_, attr)| *attr)
            .collect();
        all.extend(self.changed.lock().values().map(|removed| removed.attr));
        all
    }

    /// Changes a removed inode whose last attributes in the cluster were `attr`.
    pub(crate) fn change<T>(&self, attr: v1::Attr, change: impl FnOnce(&mut Removed) -> T) -> T {
        let xattrs = BTreeMap::new();
        change(
            self.changed
                .lock()
                .entry(attr.ino)
                .or_insert(Removed { attr, xattrs }),
        )
    }

    pub(crate) fn is_changed(&self, ino: u64) -> bool {
        self.changed.lock().contains_key(&ino)
    }

    /// The inode, if it was changed after its removal.
    pub(crate) fn changed(&self, ino: u64) -> Option<Removed> {
        self.changed.lock().get(&ino).cloned()
    }
}
