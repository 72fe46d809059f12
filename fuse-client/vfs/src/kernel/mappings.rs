//! Lets data that was written through a mapping count like other written data.
//!
//! FUSE reports neither `mmap` nor `munmap`. Any O_RDWR handle may therefore have dirty pages in
//! the kernel, also after its `close`, until a RELEASE for which no program waits.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::future::BoxFuture;
use heliofs_proto::v1::FileKind;

use super::Kernel;
use crate::errno::FsResult;
use crate::inode::Inode;
use crate::names::namespace::Looked;
use crate::names::sync::Scope;

impl Kernel {
    /// Before a write lock of `locked` ends: flushes the mapped data of the files that were closed
    /// or unmapped under it. Earlier closes do not count, because every `exec` causes some, and
    /// each costs a probe.
    pub(super) fn flush_closed_mappings(&self, locked: u64) -> BoxFuture<'_, FsResult<()>> {
        Box::pin(async move {
            let Some(since) = self.locked_ranges.write_locked_since(locked) else {
                return Ok(());
            };
            let began = Instant::now();
            let mut closed = self.cx.coherence.inodes.all();
            closed.retain(|it| it.ino != locked && it.state().mapping.closed_at >= Some(since));
            closed.retain(|it| !it.state().unlinked);
            for inode in &closed {
                let flushed = self.refresher.flush_mappings(inode.ino).await;
                // A RELEASE follows the last page, and the file may be gone after it.
                if self.refresher.may_be_mapped(inode.ino) {
                    flushed?;
                }
            }
            closed.retain(|it| it.state().has_closed_mapped_data());
            if !closed.is_empty() {
                self.names.sync_files(closed).await?;
            }
            self.locked_ranges.flushed(locked, began);
            Ok(())
        })
    }

    /// Notes the `close` of a descriptor that may leave a mapping behind.
    pub(super) fn note_close(&self, inode: &Inode) {
        if self.refresher.may_be_mapped(inode.ino) {
            inode.state().mapping.closed_at = Some(Instant::now());
        }
    }

    /// Before a link or a rename publishes the file: takes its dirty pages from the kernel, which
    /// writes a page back before it drops it. A probe would wait for the locks of that call.
    pub(crate) async fn collect_pages(&self, ino: u64) -> FsResult<()> {
        if self.refresher.may_be_mapped(ino) {
            self.refresher.drop_pages(ino, 0).await?;
        }
        Ok(())
    }

    /// Calls [`Self::collect_pages`] for the file of this name, or for all files below it.
    pub(crate) fn collect_pages_at<'a>(
        &'a self,
        (parent, name): (u64, &'a [u8]),
    ) -> BoxFuture<'a, FsResult<()>> {
        Box::pin(async move {
            let mut open = self.files.all();
            open.retain(|it| it.is_writable && self.refresher.may_be_mapped(it.inode.ino));
            let mapped: BTreeSet<u64> = open.into_iter().map(|it| it.inode.ino).collect();
            if mapped.is_empty() {
                return Ok(());
            }
            let Looked::Found(found) = self.names.lookup(parent, name).await? else {
                return Ok(());
            };
            if found.attr.kind() != FileKind::Directory {
                return self.collect_pages(found.attr.ino).await;
            }
            let tree = Scope::Tree(found.attr.ino);
            for ino in self.names.select(tree, Vec::from_iter(mapped)).await? {
                self.collect_pages(ino).await?;
                // The kernel has not locked this file, so the drop may have raced with a write.
                self.cx.coherence.tell_pages(ino);
            }
            Ok(())
        })
    }
}
