//! The state of an open directory, which invalidations update while it is being listed.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use parking_lot::Mutex;

use crate::cache::meta_cache::Generation;

/// Names that are remembered as changed since a page was read.
const CHANGES_MAX: usize = 1000;

/// An open directory.
#[derive(Debug)]
pub struct DirHandle {
    /// The directory.
    pub ino: u64,
    pub(crate) listing: tokio::sync::Mutex<Listing>,
    pub(crate) changes: Mutex<Changes>,
    /// The access time was looked at.
    pub(crate) atime_done: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct Listing {
    pub(crate) buffer: VecDeque<v1::DirEntry>,
    /// Position and cache generation of `buffer`.
    pub(crate) at: Position,
    pub(crate) generation: Generation,
    /// With attributes.
    pub(crate) plus: bool,
    /// Cookie of the entry before the buffer's first.
    pub(crate) before: u64,
    /// Nothing follows the buffer.
    pub(crate) end: bool,
    /// Entries from this cookie on were added after the listing began, and are left out.
    pub(crate) first_new: Option<u64>,
    pub(crate) page_entries: u32,
    /// A listing from the start without gaps: what [`crate::cache::meta_cache::MetaCache::listing`] gave.
    pub(crate) whole: Option<(Generation, u64)>,
    /// What the last answer held; the kernel may not have taken all of it.
    pub(crate) answered: Vec<(u64, Bytes)>,
    /// Names that were listed: whoever is moved away and back meanwhile comes again behind all others.
    pub(crate) taken: HashSet<Bytes>,
}

impl Listing {
    /// Drops the new entries of `page`, so that a reader who keeps adding some comes to an end.
    pub(crate) fn leave_out_new(&mut self, page: &mut v1::DirPage) {
        self.first_new = self.first_new.or(page.next_cookie);
        if let Some(first_new) = self.first_new {
            let old = page.entries.partition_point(|it| it.cookie < first_new);
            page.end |= old < page.entries.len();
            page.entries.truncate(old);
        }
    }
}

/// What changed since the buffer was filled.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) names: HashMap<Bytes, Position>,
    all: Position,
    pub(crate) forgotten: bool,
}

impl DirHandle {
    /// A name of the directory changed at `at`; `None`: any.
    pub fn changed(&self, name: Option<&Bytes>, at: Position) {
        let mut changes = self.changes.lock();
        match name {
            Some(name) => {
                if changes.names.len() >= CHANGES_MAX {
                    // Nobody lists it: the next page is read anew.
                    let all = changes.names.drain().map(|(_, at)| at).max();
                    changes.all = changes.all.max(all.unwrap_or_default());
                }
                let newest = changes.names.entry(name.clone()).or_insert(at);
                *newest = at.max(*newest);
            }
            None => changes.all = changes.all.max(at),
        }
    }

    /// Everything may have changed.
    pub fn forget(&self) {
        self.changes.lock().forgotten = true;
    }

    pub(crate) fn is_stale(&self, name: &Bytes, at: Position) -> bool {
        let changes = self.changes.lock();
        changes.forgotten
            || changes.all > at
            || changes.names.get(name).is_some_and(|changed| *changed > at)
    }
}
