//! An open file, and the options that open it.

pub(crate) mod deferring;
pub(crate) mod lock;
pub(crate) mod publish;
pub(crate) mod put;
pub(crate) mod replacement;
pub(crate) mod whole;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use heliofs_proto::v1::{FileKind, FsError};
use heliofs_vfs::fs::attr::{AttrChange, SetTime};
use heliofs_vfs::fs::data::WriteHow;
use heliofs_vfs::fs::file::{FileHandle, OpenHow};
use heliofs_vfs::{Errno, FsResult};
use tokio::sync::RwLock;

use crate::driver::{Context, Driver, Effect, Pending};
use crate::error::{Error, ErrorKind, Result};
use crate::metadata::Metadata;
use crate::resolve::{Follow, resolve};

/// Writes are passed on in pieces of the size that the kernel uses, so that each fits the buffer.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Longer reads are split, which bounds the requests in flight and lets read-ahead work.
const READ_BYTES_MAX: usize = 8 << 20;

/// How [`Volume::open_with`](crate::Volume::open_with) opens a file. A file is always readable.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct OpenOptions {
    write: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
    mode: u32,
}

impl Default for OpenOptions {
    fn default() -> Self {
        Self::new()
    }
}

impl OpenOptions {
    /// Opens an existing file for reading.
    pub fn new() -> Self {
        Self {
            write: false,
            truncate: false,
            create: false,
            create_new: false,
            mode: 0o666,
        }
    }

    /// Allows changes. `truncate`, `create` and `create_new` need it.
    pub fn write(self, write: bool) -> Self {
        Self { write, ..self }
    }

    /// Empties an existing file.
    pub fn truncate(self, truncate: bool) -> Self {
        Self { truncate, ..self }
    }

    /// Creates the file if it does not exist.
    pub fn create(self, create: bool) -> Self {
        Self { create, ..self }
    }

    /// Creates the file, and fails with [`ErrorKind::AlreadyExists`] if the name is taken, even by
    /// a symbolic link. Of several clients that try at once, exactly one succeeds.
    pub fn create_new(self, create_new: bool) -> Self {
        Self { create_new, ..self }
    }

    /// The permission bits of a new file, before the umask. The default is `0o666`.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode, ..self }
    }

    /// Creates or truncates.
    pub(crate) fn replacing() -> Self {
        Self::new().write(true).create(true).truncate(true)
    }

    /// One attempt to open `path`. Returns the handle, or the file's earlier loss.
    pub(crate) async fn open(self, cx: &Context, path: &Bytes) -> FsResult<Result<Handle>> {
        let creates = self.create || self.create_new;
        if !self.write && (creates || self.truncate) || self.mode > 0o7777 {
            return Err(Errno::INVAL);
        }
        let how = OpenHow {
            truncate: self.truncate,
            kill_suidgid: cx.kills_suidgid(),
            write: self.write,
        };
        let follow = match self.create_new {
            true => Follow::Never,
            false => Follow::Yes,
        };
        let found = resolve(&cx.fs, path, follow).await?;
        if self.create_new || creates && found.attr.is_none() {
            let (parent, name) = found.vacant(FileKind::File)?;
            let modes = (self.mode, cx.umask);
            let created = cx
                .fs
                .create(parent, name, modes, self.create_new, how, cx.caller);
            return Ok(Ok(Handle {
                number: created.await?.1.handle,
                directory: parent,
            }));
        }
        let attr = found.existing()?;
        match attr.kind() {
            FileKind::File => match cx.fs.open(attr.ino, how, cx.caller).await {
                Ok(opened) => Ok(Ok(Handle {
                    number: opened.handle,
                    directory: found.entry.map_or(attr.parent, |(parent, _)| parent),
                })),
                // A truncation discards the loss, so it has failed for another reason.
                Err(errno) if self.truncate => Err(errno),
                Err(errno) => cx.loss(attr.ino).map(Err).ok_or(errno),
            },
            FileKind::Directory => Err(FsError::IsDirectory.into()),
            _ => Err(Errno::INVAL),
        }
    }

    pub(crate) fn effect(self) -> Effect {
        if self.write {
            Effect::Changes
        } else {
            Effect::Reads
        }
    }

    pub(crate) fn is_writable(self) -> bool {
        self.write
    }
}

/// The file system's handle of an open file.
pub(crate) struct Handle {
    pub(crate) number: u64,
    /// The inode of the directory in which the file was found.
    pub(crate) directory: u64,
}

/// An open regular file. It has no cursor, and several tasks may use it at once.
///
/// Writes are buffered. They are durable, and visible to every later open on any client, once
/// [`File::sync`] or [`File::close`] has returned `Ok`. After an error, the client keeps retrying
/// in the background, so the writes may still take effect.
///
/// Buffered writes are given up if they can no longer apply, for example after a forced promotion.
/// Operations on the file, and opening it again, then fail with [`ErrorKind::DataLost`] until you
/// open it with `truncate`.
///
/// Dropping the file flushes it in the background, for as long as the runtime runs.
/// [`Volume::close`](crate::Volume::close) waits for that flush and reports lost writes.
pub struct File {
    driver: Arc<Driver>,
    open: Arc<Open>,
    /// Reads share it and changes take it exclusively, each until its task ends. So nothing
    /// overtakes a write whose future was dropped.
    order: Arc<RwLock<()>>,
    is_closed: bool,
}

/// The part of a file that its tasks hold.
pub(crate) struct Open {
    cx: Context,
    path: PathBuf,
    pub(crate) handle: Handle,
    /// Its number among the volume's unflushed files.
    id: u64,
    is_writable: bool,
    /// Its writes matter only if it is committed, which flushes them.
    is_replacement: bool,
    /// It has writes that are neither flushed nor left to the volume's shutdown.
    is_dirty: AtomicBool,
}

impl File {
    pub(crate) fn new(
        driver: Arc<Driver>,
        path: PathBuf,
        handle: Handle,
        is_writable: bool,
    ) -> Self {
        let id = driver.context.unflushed.new_id();
        let open = Open::new(driver.context.clone(), path, handle, id, is_writable);
        Self::of(driver, open)
    }

    pub(crate) fn of(driver: Arc<Driver>, open: Open) -> Self {
        Self {
            open: Arc::new(open),
            driver,
            order: Arc::default(),
            is_closed: false,
        }
    }

    /// Reads `length` bytes at `offset`. The result is shorter only at the end of the file.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Corrupt`] if the stored data fails verification; it is never returned.
    /// [`ErrorKind::Unavailable`] if the bucket or the cluster does not respond.
    pub async fn read_at(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.driver.check_process()?;
        let turn = Arc::clone(&self.order).read_owned().await;
        let open = Arc::clone(&self.open);
        let read = async move {
            let _turn = turn;
            open.read(offset, length).await
        };
        self.driver.spawn(self.doing("read"), read).wait().await
    }

    /// Fills `buffer` from `offset` on, and returns the number of bytes read, which is less than its
    /// length only at the end of the file. A concurrent write may be seen in part.
    ///
    /// # Errors
    ///
    /// As for [`File::read_at`]. A part of `buffer` may have been filled.
    pub async fn read_into(&self, offset: u64, buffer: &mut [u8]) -> Result<usize> {
        let mut done = 0;
        for part in buffer.chunks_mut(READ_BYTES_MAX) {
            let at = offset.saturating_add(done as u64);
            let piece = self.read_at(at, part.len()).await?;
            part[..piece.len()].copy_from_slice(&piece);
            done += piece.len();
            if piece.len() < part.len() {
                break;
            }
        }
        Ok(done)
    }

    /// Writes all of `data` at `offset`. A gap before it reads as zeros. The call waits only while
    /// the write buffer is full.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the file is not open for writing. A quota or a failure of the
    /// bucket may be reported here or by the next flush. A part of `data` may have been written.
    pub async fn write_at(&self, offset: u64, data: impl Into<Bytes>) -> Result<()> {
        let data = data.into();
        self.change("write", move |open| async move {
            open.write(Some(offset), data).await
        })
        .await
    }

    /// Writes all of `data` at the end of the file. Appends through one `File` never interleave.
    /// Appends from different clients at the same time are stored at the end, but may interleave.
    ///
    /// # Errors
    ///
    /// As for [`File::write_at`].
    pub async fn append(&self, data: impl Into<Bytes>) -> Result<()> {
        let data = data.into();
        self.change(
            "append to",
            |open| async move { open.write(None, data).await },
        )
        .await
    }

    /// Truncates the file to `length` bytes, or extends it with zeros.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::InvalidInput`] if the file is not open for writing.
    pub async fn set_len(&self, length: u64) -> Result<()> {
        self.change(
            "resize",
            move |open| async move { open.set_len(length).await },
        )
        .await
    }

    /// Makes all earlier writes durable, like `fsync`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::QuotaExceeded`] or [`ErrorKind::StorageFull`] if they do not fit, and
    /// [`ErrorKind::UnknownOutcome`] if the bucket or the cluster did not respond in time.
    pub async fn sync(&self) -> Result<()> {
        self.driver.check_process()?;
        let turn = Arc::clone(&self.order).write_owned().await;
        let open = Arc::clone(&self.open);
        let sync = async move {
            let _turn = turn;
            open.sync().await
        };
        // A flush changes no content, so other files need not wait for an abandoned one.
        self.driver.spawn(self.doing("flush"), sync).wait().await
    }

    /// The file's attributes, also after it was renamed or removed. Unlike those of
    /// [`Volume::metadata`](crate::Volume::metadata), they are never older than the open.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`] if the cluster does not respond.
    pub async fn metadata(&self) -> Result<Metadata> {
        self.driver.check_process()?;
        let turn = Arc::clone(&self.order).read_owned().await;
        let open = Arc::clone(&self.open);
        let ask = async move {
            let _turn = turn;
            open.metadata().await
        };
        self.driver.spawn(self.doing("stat"), ask).wait().await
    }

    /// Makes all writes durable and closes the file. The file is closed even if that fails.
    ///
    /// # Errors
    ///
    /// As for [`File::sync`].
    pub async fn close(mut self) -> Result<()> {
        let closed = self.start_close().wait().await;
        // A volume that is closing has rejected this, and reports on the file itself.
        if !closed
            .as_ref()
            .is_err_and(|it| it.kind() == ErrorKind::Closed)
        {
            self.open.cx.unflushed.remove(self.open.id);
        }
        closed
    }

    fn start_close(&mut self) -> Pending<()> {
        self.is_closed = true;
        if self.driver.is_closed() {
            // The volume's shutdown flushes the file, and reports a loss.
            self.open.is_dirty.store(false, Ordering::Relaxed);
        }
        let (open, order) = (Arc::clone(&self.open), Arc::clone(&self.order));
        self.driver.spawn(self.doing("close"), async move {
            let _turn = order.write().await;
            open.close().await
        })
    }

    async fn change<F>(&self, verb: &str, change: impl FnOnce(Arc<Open>) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.driver.check_process()?;
        let turn = Arc::clone(&self.order).write_owned().await;
        let change = change(Arc::clone(&self.open));
        let change = async move {
            let _turn = turn;
            change.await
        };
        let pending = self
            .driver
            .spawn_ordered(self.doing(verb), Effect::Changes, change);
        pending.wait().await
    }

    fn doing(&self, verb: &str) -> String {
        format!("{verb} {}", self.open.path.display())
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if !self.is_closed {
            self.start_close();
        }
    }
}

impl fmt::Debug for File {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_tuple("File")
            .field(&self.open.path)
            .finish()
    }
}

impl Open {
    fn new(cx: Context, path: PathBuf, handle: Handle, id: u64, is_writable: bool) -> Self {
        Self {
            cx,
            path,
            handle,
            id,
            is_writable,
            is_replacement: false,
            is_dirty: AtomicBool::new(false),
        }
    }

    async fn close(&self) -> Result<()> {
        let synced = match self.is_writable && !self.is_replacement {
            true => self.sync().await,
            false => Ok(()),
        };
        if synced
            .as_ref()
            .is_err_and(|it| it.kind() == ErrorKind::DataLost)
        {
            self.cx.unflushed.mark_lost(self.id);
        }
        // After a failure, the file system retries, and the volume's shutdown reports a loss.
        self.is_dirty.store(false, Ordering::Relaxed);
        let released = self.cx.fs.release(self.handle.number).await;
        synced.and(released.map_err(|errno| self.error(Effect::Changes, errno)))
    }

    fn error(&self, effect: Effect, errno: Errno) -> Error {
        let loss = self
            .file()
            .ok()
            .and_then(|file| self.cx.loss(file.inode.ino));
        loss.unwrap_or_else(|| effect.error(errno))
    }

    pub(crate) fn file(&self) -> FsResult<Arc<FileHandle>> {
        self.cx.fs.file(self.handle.number)
    }

    fn writable(&self) -> Result<Arc<FileHandle>> {
        let file = match self.is_writable {
            true => self.file(),
            false => Err(Errno::BADF),
        };
        file.map_err(|errno| self.error(Effect::Changes, errno))
    }

    async fn metadata(&self) -> Result<Metadata> {
        let entry = async { self.cx.fs.get_attr(self.file()?.inode.ino).await };
        let entry = entry.await.map_err(|errno| Effect::Reads.error(errno))?;
        Ok(Metadata(entry.attr))
    }

    async fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        let file = self
            .file()
            .map_err(|errno| self.error(Effect::Reads, errno))?;
        let mut data = Vec::<u8>::new();
        while data.len() < length {
            let done = data.len();
            let wanted = (length - done).min(READ_BYTES_MAX);
            let at = offset.saturating_add(done as u64);
            let piece = self.cx.fs.read(&file, at, wanted as u64).await;
            let piece = piece.map_err(|errno| self.read_error(&file, errno))?;
            let is_end = piece.len() < wanted;
            if done == 0 {
                if is_end || wanted == length {
                    return Ok(piece);
                }
                // One allocation, because growing it or joining pieces needs the memory twice.
                let left = self.metadata().await?.len().saturating_sub(offset);
                data.try_reserve_exact(left.min(length as u64) as usize)
                    .map_err(|_| Error::from_errno(libc::ENOMEM))?;
            }
            data.extend_from_slice(&piece);
            if is_end {
                break;
            }
        }
        Ok(data.into())
    }

    fn read_error(&self, file: &FileHandle, errno: Errno) -> Error {
        let Some(cause) = self.cx.fs.read_failure(file).filter(|_| errno == Errno::IO) else {
            return self.error(Effect::Reads, errno);
        };
        let error = Error::from(cause).with_errno(errno.number());
        match error.kind() {
            // The file exists. An object that it refers to does not.
            ErrorKind::NotFound => error.with_kind(ErrorKind::Corrupt),
            _ => error,
        }
    }

    /// Without an `offset`, it appends.
    async fn write(&self, offset: Option<u64>, data: Bytes) -> Result<()> {
        let file = self.writable()?;
        if !self.is_replacement && !self.is_dirty.swap(true, Ordering::Relaxed) {
            self.cx
                .unflushed
                .add(self.id, &self.path, self.handle.directory, &file.inode);
        }
        for start in (0..data.len()).step_by(WRITE_BYTES_MAX) {
            let piece = data.slice(start..data.len().min(start + WRITE_BYTES_MAX));
            let how = WriteHow {
                offset: offset.unwrap_or(0).saturating_add(start as u64),
                append: offset.is_none(),
                kill_suidgid: self.cx.kills_suidgid(),
                uid: Some(self.cx.caller.uid),
            };
            let written = self.cx.fs.write(&file, how, piece, self.cx.caller).await;
            written.map_err(|errno| self.error(Effect::Changes, errno))?;
        }
        Ok(())
    }

    async fn set_len(&self, length: u64) -> Result<()> {
        let change = AttrChange {
            size: Some(length),
            mtime: Some(SetTime::Now),
            kill_suidgid: self.cx.kills_suidgid(),
            ..AttrChange::default()
        };
        let ino = self.writable()?.inode.ino;
        let changed = self.cx.fs.set_attr(ino, change, self.cx.caller).await;
        changed
            .map(drop)
            .map_err(|errno| self.error(Effect::Changes, errno))
    }

    async fn sync(&self) -> Result<()> {
        let synced = async { self.cx.fs.sync(&*self.file()?).await };
        synced
            .await
            .map_err(|errno| self.error(Effect::Changes, errno))?;
        self.is_dirty.store(false, Ordering::Relaxed);
        self.cx.unflushed.remove(self.id);
        Ok(())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // The task that closes the file was dropped before it could run.
        if *self.is_dirty.get_mut() {
            tracing::error!(
                path = %self.path.display(),
                "the runtime shut down before the file was closed; its unflushed writes may be lost"
            );
        }
    }
}
