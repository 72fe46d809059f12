//! What the FUSE adapter needs beyond [`Fs`]. It is not a stable API.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use heliofs_proto::ids::{Ino, Position};

use crate::errno::{Errno, FsResult};
use crate::file::handle::FileHandle;
use crate::fs::{Fs, Looked};
use crate::kernel::file::{OpenHow, Opened};
use crate::types::{Caller, Entry};

pub use crate::cache::invalidation::Device;
pub use crate::kernel::Lifetimes;
pub use crate::kernel::refresh::{
    Caching, PROBE_DIRECTORY, Probe, Query, Read, Recipient, Refresher,
};

/// Cancels operations whose caller was interrupted.
pub mod cancel {
    pub use crate::cancel::{is_too_late, point, request, scope, wind_down};
}

/// The operations of a file system that only make sense for requests from a kernel.
#[derive(Clone, Copy)]
pub struct KernelSide<'a>(&'a Fs);

impl Fs {
    #[doc(hidden)]
    pub fn refresher(&self) -> &Arc<Refresher> {
        &self.kernel.refresher
    }

    #[doc(hidden)]
    pub fn kernel_side(&self) -> KernelSide<'_> {
        KernelSide(self)
    }
}

impl KernelSide<'_> {
    /// Pauses a GETATTR while it is in the way of a directory move. Keep the result while it runs.
    pub async fn admit(self, ino: u64) -> impl Send {
        self.0.kernel.moves.admit(ino).await
    }

    /// Delays the reply to a close while its caller may get in the way of a directory move.
    pub async fn after_close(self, ino: u64) {
        self.0.kernel.moves.after_close(ino).await;
    }

    /// Precedes a truncation that has no handle.
    pub async fn check_truncation(self, ino: u64, caller: Caller) -> FsResult<()> {
        Box::pin(self.0.kernel.check_truncation(ino, caller)).await
    }

    /// If the session has ended, waits a limited time for the next one.
    pub async fn await_session(self) {
        self.0.cx.renewed(&self.0.session()).await;
    }

    /// Ends when [`Fs::stop`] is called.
    pub async fn stopped(self) {
        self.0.cx.stop.cancelled().await;
    }

    /// Runs an operation on names in `directories`, which another client may remove.
    pub fn by_path<T>(
        self,
        directories: &[u64],
        operation: impl Future<Output = FsResult<T>>,
    ) -> impl Future<Output = FsResult<T>> {
        self.0.kernel.by_path(directories, operation)
    }

    /// Records that `thread` gets ESTALE for `ino`, so the kernel will resolve the path again.
    pub fn send_back(self, thread: u32, ino: u64) {
        self.0.kernel.send_back(thread, ino, None);
    }

    /// Runs a call that removes or replaces what the kernel has found under `name`.
    pub async fn removing(
        self,
        name: (u64, &[u8]),
        call: impl Future<Output = FsResult<()>>,
    ) -> FsResult<()> {
        let coherence = self.0.coherence();
        let directory = coherence.dentries.lock().directory_at(name);
        call.await?;
        if let Some(ino) = directory {
            let generations = &coherence.dentries.generations;
            generations.removed(ino, &coherence.log());
        }
        Ok(())
    }

    /// Runs a lookup of a name under which the kernel may have a directory.
    pub async fn looking_up(
        self,
        name: (u64, &[u8]),
        lookup: impl Future<Output = FsResult<Looked>>,
    ) -> FsResult<Looked> {
        let dentries = &self.0.coherence().dentries;
        let Some(known) = dentries.lock().directory_at(name) else {
            return lookup.await;
        };
        let (generation, is_current) = (self.0.cx.generation(), dentries.lock().is_current(name));
        let looked = lookup.await;
        let mut dentries = dentries.lock();
        if dentries.directory_at(name) != Some(known) {
            return looked;
        }
        match (looked, dentries.attr(known)) {
            // It is no longer what `removing` removes.
            (Ok(Looked::Absent), _) => {
                dentries.remove(name);
                Ok(Looked::Absent)
            }
            // After an error, older kernels detach all mounts below the directory. They do not cache
            // this entry, so the request for its attributes reports the error instead.
            (Err(Errno::IO), Some(attr)) if is_current => Ok(Looked::Found(Entry {
                attr,
                at: Position::START,
                generation,
            })),
            (looked, _) => looked,
        }
    }

    /// Records that the kernel has removed `name` from `parent`.
    pub fn removed(self, parent: u64, name: &[u8]) {
        self.0.coherence().dentries.lock().remove((parent, name));
    }

    /// Like [`Fs::open`], with the flags of `open`. It returns when the kernel is up to date.
    pub fn open(
        self,
        ino: u64,
        how: (OpenHow, i32),
        can_map_direct: bool,
        caller: Caller,
    ) -> impl Future<Output = FsResult<Caching>> {
        self.0
            .kernel
            .open_revalidated(ino, how, can_map_direct, caller)
            .boxed()
    }

    /// Like [`Fs::sync`]. Later reads also show what other hosts have synced before it.
    pub async fn fsync(self, file: &FileHandle) -> FsResult<()> {
        self.0.kernel.sync_both_ways(file, self.0.sync(file)).await
    }

    /// Like [`Fs::close`], for a call of `thread`.
    pub async fn close(self, file: &FileHandle, thread: u32) -> FsResult<()> {
        self.0.kernel.close(file, thread).await
    }

    /// Commits a write that has asked for O_SYNC or O_DSYNC.
    pub async fn sync_write(self, file: &FileHandle) -> FsResult<()> {
        // The data is in the buffer, so a program that got EINTR would write it twice.
        crate::cancel::too_late();
        self.0.sync(file).await
    }

    /// Like [`Fs::create`]. `read` says whether the file is opened for reading.
    pub async fn create(
        self,
        parent: u64,
        name: &[u8],
        modes: (u32, u32),
        exclusive: bool,
        (how, read): (OpenHow, bool),
        caller: Caller,
    ) -> FsResult<(Entry, Opened)> {
        self.0
            .kernel
            .create(parent, name, modes, exclusive, (how, read), caller)
            .await
    }

    /// Creates and opens a file for `O_TMPFILE`.
    pub async fn create_unnamed(
        self,
        parent: u64,
        modes: (u32, u32),
        exclusive: bool,
        caller: Caller,
    ) -> FsResult<(Entry, Opened)> {
        self.0
            .kernel
            .create_unnamed(parent, modes, exclusive, caller)
            .await
    }

    /// Like [`Fs::read`], in pieces that the kernel can take without another copy.
    pub async fn read(self, file: &FileHandle, read: Read) -> FsResult<Vec<Bytes>> {
        self.0.losses().check_read(file.inode.ino)?;
        let pieces = self.0.refresher().read(file, read).await?;
        self.0
            .kernel
            .names
            .touch_atime(file.inode.ino, &file.atime_done);
        Ok(pieces)
    }

    /// Waits until the access time of `ino` reflects the reads that have returned.
    #[doc(hidden)]
    pub async fn settle_atime(self, ino: u64) {
        self.0.kernel.names.atime_updates.settled(ino).await;
    }

    /// Rejects an append that a crashed process may have applied, and every later call on the
    /// handle. If it is part of a larger `write`, the program sees only a short count and repeats it.
    pub fn reject_repeated_append(self, file: &FileHandle) -> Errno {
        file.lose_lock();
        Errno::IO
    }

    /// Keeps the data of an unnamed file that is about to be linked.
    pub fn prepare_link(self, ino: u64) -> FsResult<()> {
        self.0.kernel.prepare_link(ino)
    }

    /// How long the kernel may cache that `name` does not exist, which it is about to be told.
    pub fn missing_lifetime(self, parent: u64, name: &[u8]) -> Duration {
        match self.0.cx.is_uncached.load(Ordering::SeqCst) {
            true => Duration::ZERO,
            false => self.0.cx.session.load().lend_missing(Ino(parent), name),
        }
    }

    /// Makes sure that `handle` is known, which an earlier process may have given to the kernel.
    pub fn reopen_dir(self, handle: u64, ino: u64) {
        self.0.kernel.names.reopen_dir(handle, ino);
    }

    /// Records a reply and decides how long the kernel may cache it. Call it under the gate.
    pub fn lifetimes(self, entry: &Entry, name: Option<(u64, &[u8])>) -> Lifetimes {
        self.0.kernel.lifetimes(entry, name)
    }
}
