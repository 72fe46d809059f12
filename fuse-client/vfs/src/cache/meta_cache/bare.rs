//! Remembers which page of a listing has the attributes of a name that was listed without them.
//!
//! The kernel asks for attributes only at the start of a listing. A program that goes on to look at
//! the other names, as `ls -l` does, would otherwise need a round trip for each.

use heliofs_proto::v1;

use super::{MetaCache, PREFETCH_ENTRIES};

impl MetaCache {
    /// These entries of `parent` were listed without attributes, and their names have been kept.
    pub(crate) fn listed_bare(&self, parent: u64, entries: &[v1::DirEntry]) {
        let mut shard = self.lock_shard(parent);
        let Some(dir) = shard.dir(parent) else { return };
        // Pages are fixed here, so that a program which goes in another order fetches none twice.
        for page in entries.chunks(PREFETCH_ENTRIES as usize) {
            for entry in page {
                if let Some(dentry) = dir.entries.get_mut(&entry.name) {
                    dentry.bare_page = page[0].cookie;
                    dir.bare_pages.insert(dentry.bare_page);
                }
            }
        }
    }

    /// If `name` was listed without attributes, returns the cookie after which its page begins. It
    /// does so once for each page.
    pub(crate) fn take_bare_page(&self, parent: u64, name: &[u8]) -> Option<u64> {
        let mut shard = self.lock_shard(parent);
        let dir = shard.dir(parent)?;
        let first = dir.bare_pages.take(&dir.entries.get(name)?.bare_page)?;
        first.checked_sub(1)
    }
}
