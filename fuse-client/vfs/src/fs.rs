//! The file system on a session and a segment store, without FUSE. [`Fs`] maps calls to its parts.
//! ARCHITECTURE.md lists their layers.
//!
//! Operations wait through failovers within the session's deadline.

#[doc(hidden)]
pub mod adapter;
#[doc(hidden)]
pub mod location;
#[doc(hidden)]
pub mod warmup;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blockstore::{SegmentStore, StoreError};
use bytes::Bytes;
use heliofs_proto::v1;
use meta_client::{ClientError, Session};
use parking_lot::Mutex;

use crate::cache::coherence::{Coherence, Mode};
use crate::context::storage::Storage;
use crate::deferral::Deferral;
use crate::write::inline::InlinePolicy;

use crate::cancel;
use crate::context::Context;
use crate::errno::FsResult;
use crate::file::handle::FileHandle;
use crate::file::inode::Inode;
use crate::kernel::Kernel;
use crate::kernel::content::{Allocation, Seek, WriteHow};
use crate::kernel::file::{OpenHow, Opened};
use crate::kernel::lock::LockRange;
use crate::kernel::write_space::Attempt;
use crate::metrics::Metrics;
use crate::names::Names;
use crate::names::dir::Listed;
use crate::names::namespace::Looked;
use crate::names::xattr::SetXattrHow;
use crate::options::FsOptions;
use crate::outbox::Outbox;
use crate::recovery::ledger::{Created, Flag};
use crate::recovery::log::operations::QueueLog;
use crate::recovery::resume::Recovery;
use crate::recovery::staging::Staging;
use crate::types::AttrChange;
use crate::types::{NewNode, SetTime};
use crate::upkeep::Upkeep;
use crate::write::Data;
use crate::write::whole::{Inlined, Placed};

pub use crate::kernel::{content as data, file, lock};
pub use crate::names::{attr, dir, namespace, xattr};
pub use crate::types::{Caller, Entry, KERNEL_LIFETIME_MAX};

/// See the module. Shared by `Arc`.
pub struct Fs {
    pub(crate) cx: Arc<Context>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) data: Arc<Data>,
    names: Arc<Names>,
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) upkeep: Arc<Upkeep>,
    /// Stands for the queue in the recovery log of a client without deferral.
    pub(crate) empty_queue: Mutex<QueueLog>,
}

impl std::fmt::Debug for Fs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fs")
            .field("volume", &self.cx.volume)
            .finish_non_exhaustive()
    }
}

fn mode_of(cx: &Context, storage: &Storage) -> Mode {
    let is_inherited = cx.coherence.inherits_operations.load(Ordering::Relaxed);
    if cx.options.defer_names {
        Mode::DefersNames
    } else if cx.options.defer_close || storage.staging.is_some() || is_inherited {
        Mode::DefersData
    } else {
        Mode::Default
    }
}

impl Fs {
    /// A file system on `session`, which must have `coherence` as its watcher, and `store`. Its background runs on `runtime`.
    pub fn start(
        runtime: &tokio::runtime::Handle,
        session: Session,
        coherence: Arc<Coherence>,
        store: Arc<SegmentStore>,
        staging: Option<Arc<Staging>>,
        options: FsOptions,
        metrics: Metrics,
    ) -> Arc<Self> {
        let (abandoned, unnamed) = tokio::sync::mpsc::unbounded_channel();
        let cx = Context::start(runtime, session, coherence, options, metrics);
        let (storage, inline) = (Storage::new(&cx, store, staging), InlinePolicy::new(&cx));
        let mode = *cx.coherence.mode.get_or_init(|| mode_of(&cx, &storage));
        let deferral = (mode != Mode::Default).then(|| Deferral::new(&cx, &storage, &inline));
        let outbox = Outbox::new(&cx, deferral);
        let data = Data::new(&outbox, storage, inline, abandoned);
        let names = Names::new(&data);
        let kernel = Kernel::new(&names);
        let upkeep = Upkeep::start(&kernel, unnamed);
        Arc::new(Self {
            cx,
            outbox,
            data,
            names,
            kernel,
            upkeep,
            empty_queue: Mutex::default(),
        })
    }

    /// Takes over the records that were `found` in the staging folder, before anybody uses the file system. Those of files that others
    /// have changed since, that are gone, or that can't be read are put aside.
    ///
    /// Errors: the session is gone, or nobody answers; the records stay where they are, and the file system is to be stopped.
    pub async fn resume(&self, found: Vec<PathBuf>) -> Result<(), ClientError> {
        let kernel = self.kernel.clone();
        let stop_writers = Box::new(move |ino| kernel.stop_writers(ino));
        Recovery::new(&self.data, stop_writers)
            .resume(found)
            .await?;
        self.upkeep.resumed();
        Ok(())
    }

    /// Ends the background. Call it after [`Fs::flush_all`].
    pub fn stop(&self) {
        self.cx.stop.cancel();
    }

    /// What is counted.
    pub fn metrics(&self) -> &Metrics {
        &self.cx.metrics
    }

    /// Caches and notices.
    pub fn coherence(&self) -> &Arc<Coherence> {
        &self.cx.coherence
    }

    /// Where tasks run.
    pub fn runtime(&self) -> &tokio::runtime::Handle {
        &self.cx.runtime
    }

    /// The session in use; another one after it was lost.
    pub fn session(&self) -> Session {
        self.cx.session()
    }

    /// Waits until everything that was answered has taken effect. Errors: what was answered about `ino`, or about names in it,
    /// has not and will not.
    pub async fn settled_all(&self, ino: Option<u64>) -> FsResult<()> {
        self.outbox.settled_all(ino).await
    }

    /// `fsync` of a directory: commits all deferred namespace operations and makes the closed files
    /// in the directory as durable as [`Fs::sync`] does.
    ///
    /// Errors: one of those files cannot be flushed, or an acknowledged change in the directory has
    /// been lost. Each loss is reported once.
    pub async fn sync_dir(&self, ino: u64) -> FsResult<()> {
        self.names.sync_dir(ino).await
    }

    /// Commits the data of those `files` that may be below `directory`, before it is renamed.
    /// `files` maps each inode to the directory that it was opened in.
    ///
    /// [`Fs::rename`] skips data that a quota or a full volume has rejected, because on a mount
    /// `close` has reported that. This call is for files whose `close` has reported nothing.
    ///
    /// Errors: one of those files cannot be flushed.
    pub async fn commit_below(&self, directory: u64, files: &BTreeMap<u64, u64>) -> FsResult<()> {
        self.names.commit_below(directory, files).await
    }

    /// `syncfs`: like [`Fs::sync_dir`], for all open and closed files of the mount.
    pub async fn sync_fs(&self) -> FsResult<()> {
        self.names.sync_fs().await
    }

    /// Attributes of an inode, with uncommitted data shown.
    pub async fn get_attr(&self, ino: u64) -> FsResult<Entry> {
        self.names.atime_updates.settled(ino).await;
        self.names.get_attr(ino).await
    }

    /// Changes attributes.
    pub async fn set_attr(&self, ino: u64, change: AttrChange, caller: Caller) -> FsResult<Entry> {
        self.names.atime_updates.settled(ino).await;
        // The kernel writes no pages back while it changes the size.
        if change.size.is_none() && change.mtime.is_some_and(|it| it != SetTime::Now) {
            self.kernel.collect_pages(ino).await?;
        }
        self.names.set_attr(ino, change, caller).await
    }

    /// Opens a directory.
    pub fn open_dir(&self, ino: u64) -> u64 {
        self.names.open_dir(ino)
    }

    /// Closes a directory.
    pub fn release_dir(&self, handle: u64) -> FsResult<()> {
        self.names.release_dir(handle)
    }

    /// The parent of a directory, for its entry `..`.
    pub async fn parent_of(&self, ino: u64) -> FsResult<u64> {
        self.names.parent_of(ino).await
    }

    /// Up to `entries_max` entries after cookie `after`; empty at the end. `after` below 3 starts anew.
    pub async fn read_dir(
        &self,
        handle: u64,
        after: u64,
        entries_max: usize,
        plus: bool,
    ) -> FsResult<Vec<Listed>> {
        self.names.read_dir(handle, after, entries_max, plus).await
    }

    /// What `name` in directory `parent` is.
    pub async fn lookup(&self, parent: u64, name: &[u8]) -> FsResult<Looked> {
        if !self.names.atime_updates.is_empty()
            && let Looked::Found(found) = Box::pin(self.names.lookup(parent, name)).await?
        {
            self.names.atime_updates.settled(found.attr.ino).await;
        }
        self.names.lookup(parent, name).await
    }

    /// mknod, mkdir and symlink.
    pub async fn make_node(
        &self,
        parent: u64,
        name: &[u8],
        node: NewNode,
        caller: Caller,
    ) -> FsResult<Entry> {
        let is_directory = node.kind == v1::FileKind::Directory;
        let made = self.names.make(parent, name, node, true, false, caller);
        let entry = made.await?.0;
        let created = if is_directory {
            Created::Directory(entry.attr.ino)
        } else {
            Created::Afresh
        };
        self.cx.coherence.ledger.created((parent, name), created);
        Ok(entry)
    }

    /// unlink, or rmdir if `directory`.
    pub async fn unlink(
        &self,
        parent: u64,
        name: &[u8],
        directory: bool,
        caller: Caller,
    ) -> FsResult<()> {
        self.names.unlink(parent, name, directory, caller).await
    }

    /// rename, with RENAME_NOREPLACE and RENAME_EXCHANGE.
    pub async fn rename(
        &self,
        from: (u64, &[u8]),
        to: (u64, &[u8]),
        no_replace: bool,
        exchange: bool,
        caller: Caller,
    ) -> FsResult<()> {
        self.kernel.collect_pages_at(from).await?;
        if exchange {
            self.kernel.collect_pages_at(to).await?;
        }
        self.names
            .rename(from, to, no_replace, exchange, caller)
            .await
    }

    /// Gives an inode another name.
    pub async fn link(
        &self,
        ino: u64,
        parent: u64,
        name: &[u8],
        caller: Caller,
    ) -> FsResult<Entry> {
        self.kernel.collect_pages(ino).await?;
        self.names.link(ino, parent, name, caller).await
    }

    /// The target of a symlink.
    pub async fn read_link(&self, ino: u64) -> FsResult<Bytes> {
        self.names.read_link(ino).await
    }

    /// Usage and limits of the directory quota that an inode is charged to; without one, and for inode 0: the volume's.
    pub async fn stat_fs(&self, ino: u64) -> FsResult<v1::StatFsReply> {
        self.names.stat_fs(ino).await
    }

    /// The value of an extended attribute. `NODATA` if it isn't set.
    pub async fn get_xattr(&self, ino: u64, name: &[u8]) -> FsResult<Bytes> {
        if name == location::XATTR.as_bytes() {
            let location = Box::pin(location::Location::of(self, ino)).await?;
            return Ok(location.to_bytes());
        }
        self.names.get_xattr(ino, name).await
    }

    /// The names of an inode's extended attributes, each ended by a zero byte.
    pub async fn list_xattr(&self, ino: u64) -> FsResult<Bytes> {
        self.names.list_xattr(ino, true).await
    }

    /// Like [`Self::list_xattr`], but only root sees `trusted.*` names. The kernel protects their
    /// values and leaves the names to the file system.
    pub async fn list_xattr_as(&self, ino: u64, caller: Caller) -> FsResult<Bytes> {
        self.names.list_xattr(ino, caller.uid == 0).await
    }

    /// Sets an extended attribute.
    pub async fn set_xattr(
        &self,
        ino: u64,
        name: &[u8],
        value: Bytes,
        how: SetXattrHow,
        caller: Caller,
    ) -> FsResult<()> {
        if name == crate::names::xattr::CAPABILITY {
            self.kernel.collect_pages(ino).await?;
        }
        self.names.set_xattr(ino, name, value, how, caller).await
    }

    /// Removes an extended attribute. `NODATA` if it isn't set.
    pub async fn remove_xattr(&self, ino: u64, name: &[u8], caller: Caller) -> FsResult<()> {
        self.names.remove_xattr(ino, name, caller).await
    }

    /// Whether setting an access ACL by `caller` must clear setgid: the file has it, and the caller is neither privileged nor
    /// in its group. Source: posix_acl_update_mode in fs/posix_acl.c.
    pub async fn acl_kills_setgid(&self, ino: u64, name: &[u8], caller: Caller) -> FsResult<bool> {
        self.names.acl_kills_setgid(ino, name, caller).await
    }

    /// How long the kernel may keep an entry's attributes, and that `name` in a parent names it. Call it under [`Coherence::gate`], and
    /// answer the kernel under it.
    pub fn kernel_lifetime(&self, entry: &Entry, name: Option<(u64, &[u8])>) -> Duration {
        self.kernel.kernel_lifetime(entry, name)
    }

    /// Buffers a write if that needs no waiting: `None` when the buffer is full, something must be cleared first, or the content
    /// isn't known that it is appended to or written over.
    pub fn try_write(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: &[u8],
    ) -> Option<FsResult<u32>> {
        if self.data.wants_delegation(&file.inode) {
            return None;
        }
        self.kernel
            .buffer(file, how, data, Attempt::Immediate)
            .transpose()
    }

    /// Writes; waits while the buffer is full, as long as anything is stored.
    pub async fn write(
        &self,
        file: &FileHandle,
        how: WriteHow,
        data: Bytes,
        caller: Caller,
    ) -> FsResult<u32> {
        if self.data.wants_delegation(&file.inode) {
            Box::pin(self.data.regain_delegation(&file.inode)).await;
        }
        self.kernel.write(file, how, data, caller).await
    }

    /// fsync: once this is `Ok`, everything that was written before is stored and committed, or staged.
    pub async fn sync(&self, file: &FileHandle) -> FsResult<()> {
        let synced = self.kernel.sync(file).await;
        if synced.is_ok() {
            // An interrupted call has not looked for losses, so it must not succeed.
            cancel::check()?;
            if file.is_writable {
                Box::pin(self.kernel.data.regain_delegation(&file.inode)).await;
            }
        }
        synced.and_then(|()| {
            self.cx
                .coherence
                .ledger
                .report(file.inode.ino, &[Flag::Fsync])
        })
    }

    /// fallocate.
    pub async fn fallocate(
        &self,
        file: &FileHandle,
        range: (u64, u64),
        how: Allocation,
        caller: Caller,
    ) -> FsResult<()> {
        self.kernel.fallocate(file, range, how, caller).await
    }

    /// copy_file_range by sharing extents. Answers how many bytes were copied, which may be fewer than asked for. `NOTSUP` for so
    /// few that the kernel copies them sooner, page by page.
    pub async fn copy_range(
        &self,
        source: (&FileHandle, u64),
        target: (&FileHandle, u64),
        length: u64,
        caller: Caller,
    ) -> FsResult<u32> {
        self.losses().check_read(source.0.inode.ino)?;
        target.0.writers.lock().note(caller.pid);
        self.kernel.copy_range(source, target, length, caller).await
    }

    /// lseek with SEEK_DATA or SEEK_HOLE. `NXIO` at and behind the end, and for data when only a hole follows.
    pub async fn seek(&self, file: &FileHandle, offset: u64, seek: Seek) -> FsResult<u64> {
        self.kernel.seek(file, offset, seek).await
    }

    /// The open file of a handle's number. `IO`: its lock was lost.
    pub fn file(&self, handle: u64) -> FsResult<Arc<FileHandle>> {
        self.kernel.file(handle)
    }

    /// Opens a file. It shows the last close or fsync on any client.
    pub async fn open(&self, ino: u64, how: OpenHow, caller: Caller) -> FsResult<Opened> {
        self.kernel.open(ino, how, caller).await
    }

    /// Creates a file, or opens the one that came into being meanwhile unless `exclusive`.
    pub async fn create(
        &self,
        parent: u64,
        name: &[u8],
        modes: (u32, u32),
        exclusive: bool,
        how: OpenHow,
        caller: Caller,
    ) -> FsResult<(Entry, Opened)> {
        self.kernel
            .create(parent, name, modes, exclusive, (how, true), caller)
            .await
    }

    /// close(2) of one of the file's descriptors. Returns when the data is stored and committed.
    /// With [`FsOptions::defer_close`] it may return earlier, under the file's write delegation.
    pub async fn close(&self, file: &FileHandle) -> FsResult<()> {
        self.kernel.close(file, 0).await
    }

    /// The last reference to an open file is gone.
    pub async fn release(&self, handle: u64) -> FsResult<()> {
        self.kernel.release(handle).await
    }

    /// Closes every file that is still open: the kernel is gone and will not.
    pub async fn close_all(&self) {
        self.kernel.close_all().await
    }

    /// Places or removes a lock, for the open file `handle`. `wait`: until it is granted or the kernel interrupts it (`INTR`).
    pub async fn lock(
        &self,
        file: (u64, u64),
        lock: LockRange,
        wait: bool,
        caller: Caller,
    ) -> FsResult<()> {
        self.kernel.lock(file, lock, wait, caller).await
    }

    /// The first lock in the way of `lock`.
    pub async fn test_lock(&self, ino: u64, lock: LockRange) -> FsResult<Option<v1::Lock>> {
        self.kernel.test_lock(ino, lock).await
    }

    /// A process closes a descriptor of the open file `handle`: drops all fcntl locks that are the process's.
    pub async fn unlock_process(&self, file: (u64, u64), process: u64) -> FsResult<()> {
        self.kernel.unlock_process(file, process).await
    }

    /// Releases all of `owner`'s locks on `ino`: its flock lock if `flock` is set, otherwise its fcntl
    /// locks. Nothing is flushed, so call [`Fs::sync`] first if the next holder must see the data.
    ///
    /// Errors: the cluster cannot be reached. It is no error if the owner has no locks, or if the
    /// session has ended and its locks with it.
    #[deprecated(
        since = "0.2.0",
        note = "use `Fs::unlock_process` for fcntl locks; `Fs::release` drops flock locks"
    )]
    pub async fn release_locks(&self, ino: u64, owner: u64, flock: bool) -> FsResult<()> {
        self.kernel.unlock_owner(ino, owner, flock).await
    }

    /// As [`Fs::lookup`], by a thread of this machine.
    pub async fn lookup_by(&self, thread: u32, parent: u64, name: &[u8]) -> FsResult<Looked> {
        self.kernel.lookup_by(thread, parent, name).await
    }

    /// The volume's data is in `store` from now on. Uploads and reads that wait for the one before start again.
    pub fn move_to(&self, store: Arc<SegmentStore>) {
        self.data.move_to(store)
    }

    /// Where the volume's data is now.
    pub fn store(&self) -> Arc<SegmentStore> {
        self.data.store()
    }

    /// Reads up to `length` bytes from `offset`; holes read as zeros, the end of the file shortens the result.
    ///
    /// Errors: `IO` when the bytes can't be had or are not what was written; `STALE` when the inode is gone.
    pub async fn read(&self, file: &FileHandle, offset: u64, length: u64) -> FsResult<Bytes> {
        let read = self.data.reader.read(file, offset, length).await?;
        self.names.touch_atime(file.inode.ino, &file.atime_done);
        Ok(read)
    }

    /// Takes the store error behind the last [`Fs::read`] of `file` that failed with `IO`, which tells
    /// corrupt data from an unreachable bucket. Returns `None` if no read has failed in the store since
    /// the last call. Concurrent reads of one handle share this slot.
    pub fn read_failure(&self, file: &FileHandle) -> Option<StoreError> {
        file.read_failure.lock().take()
    }

    /// Stores and commits everything that was written to `inode` before the call.
    pub async fn flush(&self, inode: &Arc<Inode>) -> FsResult<()> {
        self.data.flush(inode).await
    }

    /// Shows in the metrics what is not stored, as of now. For whoever reads them: it looks at every file that is not stored.
    pub fn show_unsaved(&self) {
        self.data.loss_log.show_conflicts();
        self.data.show_unsaved()
    }

    /// Flushes everything; for unmount. Returns the inodes whose data is not stored.
    pub async fn flush_all(&self) -> Vec<u64> {
        self.data.flush_all().await
    }

    /// The size of the largest file that may be stored inline, in bytes. It is 0 on encrypted
    /// volumes from feature version 12 on.
    pub fn inline_bytes_max(&self) -> u64 {
        self.data.inline.inline_bytes_max()
    }

    /// Prepares the content of a new file for an inline commit. `None`: it must be uploaded.
    #[doc(hidden)]
    pub fn inline_whole(&self, bytes: &Bytes) -> FsResult<Option<Inlined<'_>>> {
        self.data.inline_whole(bytes)
    }

    /// Moves this client's inline data to the bucket before it stops, unless that makes no progress.
    #[doc(hidden)]
    pub fn move_inline(&self) -> futures::future::BoxFuture<'_, ()> {
        Box::pin(self.data.mover.move_last())
    }

    /// Stores a file's bytes from `offset` on, at most a frame of them. What fills no segment shares one with what comes at the same
    /// time.
    ///
    /// Errors: as of fsync.
    pub async fn place(&self, offset: u64, bytes: Vec<Bytes>) -> FsResult<Placed> {
        self.data.uploader.place(offset, bytes).await
    }
}
