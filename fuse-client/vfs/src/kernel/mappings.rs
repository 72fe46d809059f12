//! Lets data that was written through a mapping count like other written data.
//!
//! A file that [may be mapped](crate::cache::coherence::view::Views::may_be_mapped) can have dirty pages in
//! the kernel, also after its `close`, until a RELEASE for which no program waits.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::FileKind;
use heliofs_proto::v1::command::Op;
use tokio::time::timeout;

use super::{Kernel, file_lease};
use crate::errno::{Errno, FsResult};
use crate::file::handle::FileHandle;
use crate::file::inode::Inode;
use crate::names::namespace::Looked;
use crate::names::sync::Scope;
use crate::types::{AttrChange, Caller, SetTime};

/// The longest delay of a mapped page's reply, for which even a killed program waits.
const TOUCH_WAIT: Duration = Duration::from_secs(3);

impl Kernel {
    /// Whether the kernel can have dirty pages of the file.
    fn may_have_dirty_pages(&self, ino: u64) -> bool {
        let views = &self.cx.coherence.views;
        views.may_be_mapped(ino) && views.get(ino).is_some_and(|it| it.most() > 0)
    }

    /// The files of which that is true.
    pub(crate) fn mapped_files(&self) -> BTreeSet<u64> {
        let writers = self.files.all().into_iter().filter(|it| it.is_writable);
        let inos = writers.map(|it| it.inode.ino);
        inos.filter(|ino| self.may_have_dirty_pages(*ino)).collect()
    }

    /// Keep the result while pages are taken from the kernel for a flush.
    fn collecting(&self, ino: u64) -> Option<impl Send + use<>> {
        let inode = self.cx.coherence.inodes.get(ino)?;
        inode.state().mapping.collectors += 1;
        Some(scopeguard::guard(inode, |it| {
            it.state().mapping.collectors -= 1;
        }))
    }

    /// Commits a new modification time, if a mapping has made the file dirty after its `close`. The
    /// program may exit with this page's reply, and `stat` on other hosts waits for no writer.
    pub(super) async fn touch_for_mapping(&self, inode: &Inode) {
        let is_due = std::mem::take(&mut inode.state().mapping.must_touch);
        if !is_due || !self.cx.session().lease_valid() {
            return;
        }
        let change = AttrChange {
            mtime: Some(SetTime::Now),
            ..AttrChange::default()
        };
        let (outbox, op) = (self.outbox.clone(), Op::SetAttr(change.to_wire(inode.ino)));
        let touch = async move { outbox.mutate(Caller::default(), op).await.map(drop) };
        let touched = timeout(TOUCH_WAIT, self.cx.runtime.spawn_boxed(touch)).await;
        if !matches!(touched, Ok(Ok(Ok(())))) {
            tracing::debug!(
                ino = inode.ino,
                ?touched,
                "the flush will set the modification time"
            );
        }
    }

    /// Waits until this process knows and serves the files that it has inherited.
    async fn taken_over(&self) -> FsResult<()> {
        let mut is_taking_over = self.cx.coherence.is_taking_over.subscribe();
        if !*is_taking_over.borrow() {
            return Ok(());
        }
        let served = async { is_taking_over.wait_for(|it| !it).await.is_ok() };
        let served = self.cx.stop.run_until_cancelled(served).await;
        (served == Some(true)).then_some(()).ok_or(Errno::IO)
    }

    /// Moves what programs have written through mappings into the buffer. The caller must hold no
    /// kernel lock.
    pub(crate) async fn write_back_mappings(&self, ino: u64) -> FsResult<()> {
        self.write_back_unless(ino, || false).await
    }

    /// The same. The file is not opened if it `is_leased`, which may block.
    pub(super) async fn write_back_unless(
        &self,
        ino: u64,
        is_leased: impl FnOnce() -> bool + Send + 'static,
    ) -> FsResult<()> {
        self.taken_over().await?;
        if !self.may_have_dirty_pages(ino) {
            return Ok(());
        }
        let _collecting = self.collecting(ino);
        match self.refresher.flush_mappings(ino, is_leased).await {
            // A RELEASE follows the last page, and the file may be gone after it.
            Err(error) if self.may_have_dirty_pages(ino) => Err(error),
            _ => Ok(()),
        }
    }

    /// Calls [`Self::write_back_mappings`] for all files.
    pub(crate) async fn write_back_all_mappings(&self) -> FsResult<()> {
        self.taken_over().await?;
        let files = self.mapped_files().into_iter();
        let written = join_all(files.map(|ino| self.write_back_mappings(ino))).await;
        written.into_iter().collect()
    }

    /// Like [`Self::write_back_mappings`], but without breaking a lease of `thread`.
    pub(super) async fn write_back_for(&self, file: &FileHandle, thread: u32) -> FsResult<()> {
        let ino = file.inode.ino;
        if !self.may_have_dirty_pages(ino) {
            return Ok(());
        }
        // Only a file with a single handle can have a write lease.
        let may_be_leased = file.inode.state().handles == 1;
        let descriptors = file.descriptors.clone();
        let is_leased =
            move || may_be_leased && file_lease::is_held(thread, ino, &mut descriptors.lock());
        self.write_back_unless(ino, is_leased).await
    }

    /// The same for the program that uses the file, if it has only one handle.
    async fn write_back_beside_lease(&self, inode: &Inode) -> FsResult<()> {
        let may_be_leased = self.may_have_dirty_pages(inode.ino) && inode.state().handles == 1;
        let mut files = may_be_leased
            .then(|| self.files.all())
            .into_iter()
            .flatten();
        let file = files.find(|it| it.inode.ino == inode.ino);
        let thread = file.as_ref().and_then(|it| it.used_by.lock().thread());
        match file.zip(thread) {
            Some((file, thread)) => self.write_back_for(&file, thread).await,
            None => self.write_back_mappings(inode.ino).await,
        }
    }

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
                self.write_back_beside_lease(inode).await?;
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
        if self.may_have_dirty_pages(inode.ino) {
            inode.state().mapping.closed_at = Some(Instant::now());
        }
    }

    /// Before a call publishes the file, or sets what a later write would undo: takes its dirty
    /// pages from the kernel, which writes a page back before it drops it. A probe would wait for
    /// the locks of that call.
    pub(crate) async fn collect_pages(&self, ino: u64) -> FsResult<()> {
        if self.may_have_dirty_pages(ino) {
            let _collecting = self.collecting(ino);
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
            let mapped = self.mapped_files();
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
