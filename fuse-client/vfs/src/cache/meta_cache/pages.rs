//! The version of each file's content in the kernel's page cache.
//!
//! A version says that no page is older. That stays true when invalidations are missed, so it is
//! kept for as long as the kernel has the inode, whatever becomes of the cached attributes.

use heliofs_proto::ids::Epoch;

use super::{MetaCache, Shard};

impl Shard {
    pub(super) fn pages(&mut self, ino: u64) -> Option<&mut Option<u64>> {
        let retained = self.retained_pages.get_mut(&ino);
        retained.or_else(|| Some(&mut self.nodes.get_mut(&ino)?.pages))
    }

    /// After a forced promotion, an earlier `data_seq` may stand for other content.
    pub(super) fn saw_epoch(&mut self, epoch: Epoch) {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.forget_retained_pages();
        }
    }

    fn forget_retained_pages(&mut self) {
        self.retained_pages.values_mut().for_each(|it| *it = None);
    }
}

impl MetaCache {
    /// A file is opened at `data_seq`: whether the kernel's pages are still good. From now on they are of `data_seq`.
    pub fn keep_pages(&self, ino: u64, data_seq: u64) -> bool {
        let mut shard = self.lock_shard(ino);
        let pages = shard.pages(ino);
        pages.is_some_and(|it| it.replace(data_seq) == Some(data_seq))
    }

    /// A change by this mount took the content from `before` to `after`; the kernel's pages followed it.
    pub fn pages_moved(&self, ino: u64, before: u64, after: u64) {
        if let Some(pages) = self.lock_shard(ino).pages(ino) {
            *pages = (*pages == Some(before)).then_some(after);
        }
    }

    pub(crate) fn has_pages(&self, ino: u64, data_seq: u64) -> bool {
        let mut shard = self.lock_shard(ino);
        shard.pages(ino).is_some_and(|it| *it == Some(data_seq))
    }

    /// The kernel has the file open. Its version stays until [`Self::release_pages`].
    pub(crate) fn retain_pages(&self, ino: u64) {
        let mut shard = self.lock_shard(ino);
        let known = shard.pages(ino).and_then(Option::take);
        shard.retained_pages.insert(ino, known);
    }

    /// The kernel has dropped the inode.
    pub(crate) fn release_pages(&self, ino: u64) {
        self.lock_shard(ino).retained_pages.remove(&ino);
    }

    /// Forgets the versions that [`Self::forget_all`] leaves.
    pub(crate) fn forget_retained_pages(&self) {
        for shard in self.shards.iter() {
            shard.lock().forget_retained_pages();
        }
    }
}
