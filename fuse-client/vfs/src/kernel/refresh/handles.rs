//! What an open, a lock grant and an unlock do with the kernel's cache.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use super::child::LEASED;
use super::{Failure, Purpose, Query, Refresher, lacks_process, outcome};
use crate::cache::coherence::view::{Pages, Writer};
use crate::cancel;
use crate::errno::{Errno, FsResult};
use crate::kernel::file::Opened;
use crate::types::Entry;

/// How a new handle uses the page cache.
#[derive(Clone, Copy, Debug)]
pub struct Caching {
    /// The handle, and whether the kernel keeps its pages.
    pub opened: Opened,
    /// Its reads and writes bypass the page cache.
    pub is_direct: bool,
}

impl Refresher {
    /// Records a handle that was opened with `flags`. `may_read_direct` says whether it is a
    /// read-only one that should bypass the page cache.
    pub(crate) fn opened(
        &self,
        ino: u64,
        opened: Opened,
        flags: i32,
        may_read_direct: bool,
    ) -> Caching {
        self.cx.coherence.cache.retain_pages(ino);
        let (mode, now) = (flags & libc::O_ACCMODE, Instant::now());
        // The kernel would cache an append where it believes the end to be.
        let appends = mode == libc::O_WRONLY
            && flags & (libc::O_APPEND | libc::O_DIRECT) == libc::O_APPEND
            && !self.cx.holds_write_lease(ino);
        let is_direct = self.view(ino, |view| {
            let appends_beside_others = appends && (view.is_contended || view.is_shared(now));
            if flags & libc::O_TRUNC != 0 {
                view.emptied(opened.handle);
            }
            match mode {
                libc::O_RDONLY => {}
                libc::O_WRONLY if appends_beside_others => {
                    view.add_writer(opened.handle, Writer::Direct);
                }
                libc::O_WRONLY => view.add_writer(opened.handle, Writer::Cached),
                _ => view.add_writer(opened.handle, Writer::Mappable),
            }
            // Mapping a direct handle drops all pages, also those that a database is writing.
            let reads_beside_others = may_read_direct && !view.has_writer(Writer::Mappable);
            appends_beside_others || reads_beside_others
        });
        let coherence = &self.cx.coherence;
        let may_have_holes = |(attr, _): (v1::Attr, Position)| attr.allocated < attr.size;
        if mode == libc::O_RDWR && coherence.cache.attr(ino).is_none_or(may_have_holes) {
            // The kernel has cached a count of blocks that shows them.
            coherence.invalidate_now(ino, None);
        }
        Caching { opened, is_direct }
    }

    /// Records a handle that an earlier worker has opened.
    pub(crate) fn inherited(&self, ino: u64, handle: u64, is_writable: bool) {
        self.view(ino, |view| {
            view.is_in_use = true;
            if is_writable {
                view.add_writer(handle, Writer::Mappable);
            }
        });
    }

    /// Prepares the reply to a CREATE, which the kernel takes without the inode lock. If a program
    /// is writing the file under another name, the size is left to a refresh.
    pub async fn created(
        &self,
        (mut entry, opened): (Entry, Opened),
        flags: i32,
    ) -> (Entry, Caching) {
        let (coherence, ino) = (&self.cx.coherence, entry.attr.ino);
        if !coherence.views.may_take(&entry.attr) {
            self.view(ino, |view| {
                let keeps_size = flags & libc::O_TRUNC == 0 && view.least() == view.most();
                if keeps_size && view.has_writer(Writer::Cached) && entry.attr.size != view.least()
                {
                    // Such an old position keeps the kernel from caching the reply.
                    (entry.attr.size, entry.at) = (view.least(), Position::START);
                }
            });
            coherence.tell_pages(ino);
        }
        let caching = self.opened(ino, opened, flags, false);
        coherence.kernel_knows(ino).await;
        (entry, caching)
    }

    /// Returns when the kernel has the file's current size, permissions and content. The caller
    /// must hold no kernel lock, which is true of an open and of a lock call.
    pub(crate) async fn revalidate(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        let coherence = &self.cx.coherence;
        let least = self.view(ino, |view| view.least());
        let attr = self.names.get_attr(ino).await?.attr;
        coherence.kernel_knows(ino).await;
        if !self.view(ino, |view| view.agrees(&attr, least)) {
            self.clone().refresh(ino).await?;
        }
        Ok(())
    }

    /// Revalidates a file whose lock was granted.
    pub(crate) async fn granted(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        if !self.is_mounted() {
            return Ok(());
        }
        let attr = self.names.get_attr(ino).await?.attr;
        self.cx.coherence.check_pages(ino, attr.data_seq, false);
        // The lock may guard other files.
        self.cx.coherence.drop_outdated_attributes();
        self.revalidate(ino).await
    }

    /// Drops the pages that a direct write has outdated. The write can no longer fail, because its
    /// repetition would append twice.
    pub async fn wrote_past_pages(self: &Arc<Self>, ino: u64, offset: u64) {
        cancel::too_late();
        if self.drop_pages(ino, offset).await.is_err() {
            self.cx.coherence.tell_pages(ino);
        }
    }

    /// Makes the reads that follow an `fsync` show what other hosts had committed when it returned.
    /// The caller holds the inode lock, which rules out a probe, but lets no write race with a drop.
    pub(crate) async fn synced(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        let coherence = &self.cx.coherence;
        let attr = self.names.get_attr(ino).await?.attr;
        coherence.check_pages(ino, attr.data_seq, false);
        if attr.size > self.view(ino, |view| view.least()) {
            // `sendfile` and page faults never ask for the size.
            self.catch_up(attr, Query::Handle).await?;
        }
        coherence.kernel_knows(ino).await;
        let pages = self.view(ino, |view| std::mem::take(&mut view.pages));
        if pages == Pages::Good {
            return Ok(());
        }
        // An interrupted caller has given the lock up.
        let dropped = self.drop_pages(ino, 0).await.and(cancel::check());
        if dropped.is_err() {
            self.view(ino, |view| view.pages = view.pages.max(pages));
        }
        dropped
    }

    /// Returns when the mount has everything that programs have written through mappings. The
    /// caller must hold no kernel lock. `is_leased` runs on the probe's thread, and says whether an
    /// open would break a program's lease.
    pub(crate) async fn flush_mappings(
        self: &Arc<Self>,
        ino: u64,
        is_leased: impl FnOnce() -> bool + Send + 'static,
    ) -> FsResult<()> {
        let _permit = self.permits.acquire().await;
        let probed = self.blocking(move |it| {
            if is_leased() {
                return (Err(LEASED.into()), None);
            }
            let flush = || it.run_probe(ino, Purpose::Flush, None);
            match flush() {
                (Err(error), _) if lacks_process(&error) => flush(),
                probed => probed,
            }
        });
        let probed = probed.await;
        if matches!(&probed, Ok((Err(error), _)) if lacks_process(error)) {
            // The call fails, but a lock ends all the same, and its next holder needs the pages.
            self.drop_pages(ino, 0).await?;
        }
        match outcome(probed) {
            Ok(_) => Ok(()),
            Err(Failure::File(error)) => Err(error),
            Err(Failure::Overtaken) => Err(Errno::IO),
            Err(Failure::Impossible(error)) => {
                if error.raw_os_error() != Some(LEASED as i32) {
                    self.warn_once(&error);
                }
                // The kernel writes a dirty page back before it drops it. Older kernels do not wait
                // for the writes that they have queued already: see docs/design/kernel.md.
                self.drop_pages(ino, 0).await
            }
        }
    }
}
