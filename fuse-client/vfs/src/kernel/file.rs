//! Open files: open, create, release.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use blockstore::{ReadAhead, ReadAheadOptions};
use futures::future::BoxFuture;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};
use meta_client::ClientError;
use parking_lot::Mutex;
use scopeguard::ScopeGuard;

use super::Kernel;
use super::reopen::Again;
use crate::context::Context;
use crate::errno::{Errno, FsResult};
use crate::file::inode::{Content, Inode};
use crate::names::attr::OnLoss;
use crate::recovery::ledger::Created;
use crate::recovery::log::OpenFile;
use crate::types::NewNode;
use crate::types::{AttrChange, SetTime};
use crate::types::{Caller, Entry};

pub use crate::file::handle::FileHandle;

/// Extents that come with an open: enough for a file of 256 MiB that was written in one go.
const OPEN_EXTENTS: u32 = 64;

/// An answer to open or create.
#[derive(Clone, Copy, Debug)]
pub struct Opened {
    /// The handle's number.
    pub handle: u64,
    /// The kernel's pages are still good.
    pub keep_pages: bool,
}

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OpenHow {
    /// O_TRUNC
    pub truncate: bool,
    /// Truncation clears setuid and setgid, since the caller is not privileged.
    pub kill_suidgid: bool,
    /// O_WRONLY or O_RDWR
    pub write: bool,
}

/// An inode's open at the server, which is taken back unless it is kept.
type Open<'a> = ScopeGuard<(&'a Context, u64), fn((&Context, u64))>;

impl Kernel {
    fn open_of(&self, ino: u64) -> Open<'_> {
        scopeguard::guard((&self.cx, ino), |(cx, ino)| cx.session().release(Ino(ino)))
    }

    /// The inode with one more handle.
    fn acquire(&self, ino: u64, is_writable: bool) -> Arc<Inode> {
        let inode = self.cx.coherence.inodes.acquire(ino);
        inode.state().writers += u32::from(is_writable);
        inode
    }

    /// Takes back a handle whose open has failed.
    fn abandon(&self, inode: &Inode, is_writable: bool) {
        inode.state().writers -= u32::from(is_writable);
        self.cx.coherence.inodes.abandon(inode);
        self.data.end_writing_if_done(inode);
    }

    fn new_handle(&self, inode: Arc<Inode>, is_writable: bool) -> u64 {
        let file = OpenFile {
            handle: self.files.next_number(),
            is_writable,
            ..OpenFile::default()
        };
        self.insert_handle(inode, &file);
        file.handle
    }

    fn insert_handle(&self, inode: Arc<Inode>, file: &OpenFile) {
        let max = self.cx.options.read_ahead_bytes_max;
        let options = ReadAheadOptions {
            bytes_min: ReadAheadOptions::default().bytes_min.min(max),
            bytes_max: max,
        };
        let handle = FileHandle {
            entry: Mutex::new(Some(self.log.entry())),
            inode,
            read_ahead: Mutex::new(ReadAhead::new(options)),
            is_writable: file.is_writable,
            opener: file.opener.map_or_else(OnceLock::new, OnceLock::from),
            other_writers: Mutex::new(file.other_writers.clone()),
            used_by: Mutex::default(),
            writers: Mutex::default(),
            direct_writes: Mutex::default(),
            syncs_writes: AtomicBool::new(file.syncs_writes),
            atime_done: AtomicBool::default(),
            lost_lock: AtomicBool::new(file.is_broken),
            number: file.handle,
            read_failure: Mutex::default(),
            descriptors: Arc::default(),
        };
        handle.record();
        self.files.insert_as(file.handle, Arc::new(handle));
    }

    /// Takes over a file that the predecessor had open.
    pub(crate) fn restore_file(&self, file: &OpenFile) {
        let inode = self.acquire(file.ino, file.is_writable);
        self.insert_handle(inode.clone(), file);
        if file.is_writable {
            self.cx.session().continue_writing(Ino(file.ino));
        }
        self.refresher
            .inherited(file.ino, file.handle, file.is_writable);
        // The predecessor does not say which descriptors it saw closed.
        self.note_close(&inode);
        self.locks.restore(file);
        if self.cx.session().has_locks(Ino(file.ino)) {
            self.locked_ranges.inherited(file.ino);
            if file.has_owners() {
                self.note_locked(file.handle, file.ino);
            }
        }
    }

    /// Makes the handles that can write to the file fail until they are closed.
    pub(crate) fn stop_writers(&self, ino: u64) {
        for file in self.files.all() {
            if file.is_writable && file.inode.ino == ino {
                file.lose_lock();
            }
        }
    }

    /// Whether a handle that has not been stopped can write to the file.
    pub(crate) fn has_working_writer(&self, ino: u64) -> bool {
        let mut files = self.files.all().into_iter();
        files.any(|it| it.is_writable && it.inode.ino == ino && it.lost_lock().is_none())
    }

    pub(crate) fn file(&self, handle: u64) -> FsResult<Arc<FileHandle>> {
        let file = self.files.get(handle)?;
        file.lost_lock().map_or(Ok(file), Err)
    }

    pub(crate) async fn open(&self, ino: u64, how: OpenHow, caller: Caller) -> FsResult<Opened> {
        let again = self.opens(caller.pid, ino);
        if let Some(deferral) = &self.outbox.deferral
            && how.write
        {
            deferral.names.before_write(ino).await;
        }
        self.open_by(ino, how, caller, again).await
    }

    /// `again`: it is just this file that is wanted, whether it has lost a name or not.
    pub(super) async fn open_by(
        &self,
        ino: u64,
        how: OpenHow,
        caller: Caller,
        again: Option<Again>,
    ) -> FsResult<Opened> {
        if how.truncate || how.write {
            self.cx.writable()?;
        }
        loop {
            let session = self.cx.session();
            let adoption = self.adoption.read().await;
            let inode = self.acquire(ino, how.write);
            match self.open_inode(&inode, how, caller, again.as_ref()).await {
                Ok(keep_pages) => {
                    let handle = self.new_handle(inode, how.write);
                    return Ok(Opened { handle, keep_pages });
                }
                Err(error) => {
                    self.abandon(&inode, how.write);
                    drop(adoption);
                    // Without a thread ID, what looks like a retry may be another caller's open.
                    if error == Errno::STALE && (again.is_none() || caller.pid == 0) {
                        self.send_back(caller.pid, ino, Some(how.write));
                    }
                    // Of a change nobody knows whether it took effect.
                    if how.truncate || !self.cx.renewed(&session).await {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn open_at_server(
        &self,
        inode: &Inode,
        how: OpenHow,
        caller: Caller,
        again: Option<&Again>,
    ) -> FsResult<(v1::Attr, Open<'_>)> {
        let (ino, write) = (inode.ino, how.write);
        self.outbox.settled(&[ino]).await?;
        let generation = self.cx.generation();
        let session = self.cx.session();
        let (opened, at) = if write {
            match session.open(Ino(ino), OPEN_EXTENTS, true).await {
                // Another client's data does not fit. This open replaces it, and needs no extents.
                Err(ClientError::Verdict(FsError::NoSpace | FsError::QuotaExceeded))
                    if how.truncate =>
                {
                    session.open(Ino(ino), 0, true).await?
                }
                opened => opened?,
            }
        } else if let Some(leased) = self.names.open_leased(&session, ino, OPEN_EXTENTS).await {
            self.cx.metrics.cache_hits.inc();
            leased
        } else {
            session.open_and_lease(Ino(ino), OPEN_EXTENTS).await?
        };
        let open = self.open_of(ino);
        let attr = opened.attr.ok_or(Errno::IO)?;
        self.cx.saw(generation, &attr, at);
        if again.is_none() && self.has_outdated_path(&attr, caller.pid) {
            return Err(Errno::STALE);
        }
        if write && attr.flags & v1::AttrFlag::Snapshot as u32 != 0 {
            return Err(Errno::ROFS);
        }
        self.cx.space.saw(ino, opened.scope);
        if let Some(room) = opened.quota_room.or_else(|| again?.quota_room()) {
            inode.state().quota_room = room;
        }
        if let Some(page) = &opened.extents {
            self.data.store().note_elsewhere(&page.elsewhere);
            let mut state = inode.state();
            state.learn(&attr, at, 0..page.complete_to, &page.extents);
        }
        Ok((attr, open))
    }

    /// Returns whether the kernel's pages are still good.
    async fn open_inode(
        &self,
        inode: &Arc<Inode>,
        how: OpenHow,
        caller: Caller,
        again: Option<&Again>,
    ) -> FsResult<bool> {
        let ino = inode.ino;
        if self.data.has_dropped(ino) {
            return Err(Errno::STALE);
        }
        let health = (!how.truncate).then(|| inode.state().data.health);
        if let Some(lost) = health.and_then(|it| it.lost()) {
            return Err(lost);
        }
        if health.is_some_and(|it| it.concerns_programs()) {
            // Whoever opens the file must not believe in data that could not be stored.
            self.data.flush(inode).await?;
        }
        let deferral = self.outbox.deferral.as_ref();
        let (attr, opened) =
            match deferral.and_then(|it| it.names.open(inode, how.write, how.truncate)) {
                Some(attr) => (attr, self.open_of(ino)),
                None => self.open_at_server(inode, how, caller, again).await?,
            };
        if how.write {
            self.note_links(inode, &attr);
            self.cx.coherence.ledger.continued(ino);
        }
        let mut data_seq = attr.data_seq;
        if how.truncate {
            let change = AttrChange {
                size: Some(0),
                mtime: Some(SetTime::Now),
                kill_suidgid: how.kill_suidgid,
                ..AttrChange::default()
            };
            let emptied = self
                .names
                .set_attr_with(ino, change, caller, OnLoss::Forget);
            data_seq = emptied.await?.attr.data_seq;
        }
        if !how.truncate {
            self.cx.coherence.ledger.opened(ino);
        }
        // It stays open.
        ScopeGuard::into_inner(opened);
        Ok(self.cx.coherence.check_pages(ino, data_seq, how.truncate))
    }

    #[inline(never)]
    pub(crate) fn create<'a>(
        &'a self,
        parent: u64,
        name: &'a [u8],
        (mode, umask): (u32, u32),
        exclusive: bool,
        (how, read): (OpenHow, bool),
        caller: Caller,
    ) -> BoxFuture<'a, FsResult<(Entry, Opened)>> {
        Box::pin(async move {
            let is_retry = self.creates(caller.pid, name);
            let node = NewNode::new(FileKind::File, mode, umask);
            let adoption = self.adoption.read().await;
            let made = self.names.make(parent, name, node, exclusive, true, caller);
            let made = self.by_path(&[parent], made).await;
            let (entry, created, quota_room) = match made {
                // Something else than a file: it must be looked up and treated by its own rules.
                Err(Errno::EXIST) if !exclusive => return Err(Errno::STALE),
                made => made?,
            };
            let ino = entry.attr.ino;
            let expected = if exclusive || how.truncate || !how.write {
                Created::Afresh
            } else {
                Created::Continued(ino)
            };
            self.cx.coherence.ledger.created((parent, name), expected);
            if created && let Some(opened) = self.open_made(&entry, quota_room) {
                let name = bytes::Bytes::copy_from_slice(name);
                let inode = &self.files.get(opened.handle)?.inode;
                *inode.created_as.lock() = Some((parent, name));
                self.data.created(inode);
                return Ok((entry, opened));
            }
            drop(adoption);
            let opened = async {
                if !created {
                    // The kernel believed that there was no such name and has checked no permissions.
                    let (file, write) = ((parent, &entry.attr), how.write || how.truncate);
                    self.check_existing(file, (read, write), caller, is_retry)
                        .await?;
                }
                let truncate = how.truncate && !created;
                let how = OpenHow { truncate, ..how };
                self.open_by(ino, how, caller, Some(Again::now())).await
            };
            let opened = opened.await;
            if matches!(opened, Err(Errno::STALE)) {
                let names = vec![bytes::Bytes::copy_from_slice(name)];
                self.send_back_to(caller.pid, ino, names, Some(how.write));
            }
            // `open` counted an open of its own.
            self.cx.session().release(Ino(ino));
            let entry = self.names.get_attr(ino).await;
            if let (Err(_), Ok(opened)) = (&entry, &opened) {
                // The kernel is not told of the handle, and would never release it.
                self.release(opened.handle).await?;
            }
            Ok((entry?, opened?))
        })
    }

    /// Opens a file that this mount has just made, as an empty one. `None`: others may have written to it, since the answer was
    /// long on its way or is the repetition of a lost one.
    pub(super) fn open_made(&self, entry: &Entry, quota_room: Option<u64>) -> Option<Opened> {
        let (ino, cache) = (entry.attr.ino, &self.cx.coherence.cache);
        // First: from here on invalidations reach it.
        let inode = self.acquire(ino, true);
        let is_fresh =
            entry.generation == cache.generation() && cache.is_fresh(ino, entry.at, None);
        if !is_fresh && !self.cx.coherence.local(ino).is_pending {
            self.abandon(&inode, true);
            return None;
        }
        {
            let mut state = inode.state();
            state.saw(&entry.attr, entry.at, false);
            state.quota_room = quota_room.unwrap_or(u64::MAX);
            if state.content.is_none() && entry.at >= state.content_floor {
                let mut content = Content::of(&entry.attr);
                content.extents.truncate(0);
                state.content = Some(content);
            }
        }
        cache.keep_pages(ino, entry.attr.data_seq);
        Some(Opened {
            handle: self.new_handle(inode, true),
            // A new inode has no pages.
            keep_pages: true,
        })
    }

    pub(crate) async fn release(&self, handle: u64) -> FsResult<()> {
        let file = self.files.remove(handle)?;
        // It leaves the log when this call ends, even if a background task still refers to it.
        let _entry = file.entry.lock().take();
        self.locks.will_end(handle);
        let inode = &file.inode;
        self.cx.coherence.views.released(inode.ino, handle);
        let forgotten = {
            let mut state = inode.state();
            // Nobody can read it any more, here or, under the write lease, elsewhere. Storing it may not even be possible: what
            // was written past a limit would be kept for ever.
            let forgotten =
                state.unlinked && state.handles == 1 && self.cx.holds_write_lease(inode.ino);
            if forgotten {
                self.data.drop_unstored(inode.ino, &mut state);
            }
            forgotten
        };
        if forgotten {
            self.data.settle(inode);
        }
        // A close has just reported rejected data, and the flusher tries again.
        let unsafe_data = {
            let mut state = inode.state();
            state.data.stop_buffering_attributes();
            if file.is_writable {
                state.data.writer_leaves();
                if state.data.health.is_refused() {
                    state.data.writer_gave_up();
                }
            }
            !state.data.is_empty() && !state.data.is_rejected()
        };
        if unsafe_data
            && self.close_flushes(&file)
            && !self.data.may_defer(inode)
            && let Err(error) = self.sync_or_protect(&file).await
        {
            // It stays buffered, the flusher tries again, and the open at the server stays with it.
            self.cx.log_of(inode.ino, move |path| {
                tracing::warn!(path, %error, "a closed file is not stored yet; trying again");
            });
        }
        let unlocked = self.unlock_file((handle, inode.ino)).await;
        let _adoption = self.adoption.read().await;
        self.take_back(&file);
        // Two handles may have been closed at once.
        if inode.state().unlinked {
            self.data.orphaned(inode.ino);
        }
        unlocked
    }

    pub(crate) async fn close_all(&self) {
        for file in self.files.drain() {
            // A failure is logged by the flush, and counted when everything is flushed.
            let _ = self.sync(&file).await;
            self.take_back(&file);
        }
    }

    /// Takes a handle back, here and at the server.
    fn take_back(&self, file: &FileHandle) {
        let inode = &file.inode;
        inode.state().writers -= u32::from(file.is_writable);
        if self.cx.coherence.inodes.release(inode, true) {
            self.cx.session().release(Ino(inode.ino));
        }
        self.data.end_writing_if_done(inode);
    }
}
