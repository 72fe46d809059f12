//! What an open, a lock grant and an unlock do with the kernel's cache.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::Position;

use super::{Failure, Purpose, Refresher};
use crate::coherence::view::{Pages, Writer};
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
    /// Records a handle that was opened with `flags`. `can_map_direct` says whether the kernel
    /// allows shared mappings of direct handles.
    pub fn opened(
        &self,
        ino: u64,
        mut opened: Opened,
        flags: i32,
        can_map_direct: bool,
    ) -> Caching {
        let (mode, now) = (flags & libc::O_ACCMODE, Instant::now());
        // The kernel would cache an append where it believes the end to be.
        let appends_beside_others = mode == libc::O_WRONLY
            && flags & (libc::O_APPEND | libc::O_DIRECT) == libc::O_APPEND
            && !self.cx.holds_write_lease(ino);
        let (is_direct, was_opened) = self.view(ino, |view| {
            if flags & libc::O_TRUNC != 0 {
                view.emptied();
            }
            match mode {
                libc::O_RDONLY => {}
                libc::O_WRONLY if appends_beside_others => {
                    view.add_writer(opened.handle, Writer::Direct);
                    view.share(now);
                }
                libc::O_WRONLY => view.add_writer(opened.handle, Writer::Cached),
                _ => view.add_writer(opened.handle, Writer::Mappable),
            }
            // Mapping a direct handle drops all pages, also those that a database is writing.
            let reads_beside_others = mode == libc::O_RDONLY
                && can_map_direct
                && view.is_shared(now)
                && !view.has_writer(Writer::Mappable);
            let was_opened = std::mem::replace(&mut view.was_opened, true);
            (appends_beside_others || reads_beside_others, was_opened)
        });
        // The kernel would drop them without the inode lock, and a concurrent open would not wait.
        if !opened.keep_pages && was_opened && flags & libc::O_TRUNC == 0 {
            self.cx.coherence.tell_pages(ino);
            opened.keep_pages = true;
        }
        Caching { opened, is_direct }
    }

    /// Records a handle that an earlier worker has opened.
    pub(crate) fn inherited(&self, ino: u64, handle: u64, is_writable: bool) {
        self.view(ino, |view| {
            view.was_opened = true;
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
            coherence.tell_attr(ino);
        }
        let caching = self.opened(ino, opened, flags, false);
        coherence.kernel_knows(ino).await;
        (entry, caching)
    }

    /// Returns when the kernel has the file's current size, permissions and content. The caller
    /// must hold no kernel lock, which is true of an open and of a lock call.
    pub async fn revalidate(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        let coherence = &self.cx.coherence;
        let least = self.view(ino, |view| view.least());
        let attr = self.names.get_attr(ino).await?.attr;
        coherence.kernel_knows(ino).await;
        if !self.view(ino, |view| view.agrees(&attr, least)) {
            self.clone().refresh(ino).await?;
        }
        Ok(())
    }

    /// Revalidates a file whose lock was granted. The version of its content decides about the
    /// pages, so a missed invalidation does no harm.
    pub(crate) async fn granted(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        if !self.is_mounted() {
            return Ok(());
        }
        let (coherence, attr) = (&self.cx.coherence, self.names.get_attr(ino).await?.attr);
        // A concurrent grant that finds the new version also finds the doubt.
        let outdated = self.view(ino, |view| {
            let is_outdated = !coherence.cache.keep_pages(ino, attr.data_seq);
            if is_outdated {
                view.pages = Pages::Stale;
                view.doubt();
            }
            is_outdated
        });
        if outdated {
            return self.clone().refresh(ino).await;
        }
        self.revalidate(ino).await
    }

    /// Returns when the mount has everything that programs have written through mappings.
    pub(crate) async fn flush_mappings(self: &Arc<Self>, ino: u64) -> FsResult<()> {
        let views = &self.cx.coherence.views;
        if !views
            .get(ino)
            .is_some_and(|it| it.most() > 0 && it.has_writer(Writer::Mappable))
        {
            return Ok(());
        }
        match self.probe(ino, Purpose::Flush, None).await {
            Ok(_) => Ok(()),
            Err(Failure::File(error)) => Err(error),
            Err(Failure::Overtaken) => Err(Errno::IO),
            Err(Failure::Impossible(error)) => {
                self.warn_once(&error);
                // The kernel writes a dirty page back before it drops it.
                self.drop_pages(ino, 0).await
            }
        }
    }
}
