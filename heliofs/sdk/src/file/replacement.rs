//! Replaces a file atomically: a small one with one command, and others by way of an unnamed file.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::v1::{AttrFlag, FileKind, FsError};
use heliofs_vfs::{Errno, FsResult};

use super::publish;
use super::put::{self, Intent};
use super::{File, Handle, Open};
use crate::driver::{Context, Driver, Effect};
use crate::error::{Error, ErrorKind, Result};
use crate::resolve::{Follow, Resolved, bytes_of, resolve, retry_stale};

/// The next version of a file, from [`Volume::replace`](crate::Volume::replace).
///
/// Nobody sees it before [`Replacement::commit`]. It is discarded if you drop it, or if the program
/// ends first.
#[must_use = "it is discarded unless you commit it"]
pub struct Replacement {
    driver: Arc<Driver>,
    /// It has the umask that the file was opened with.
    cx: Context,
    path: PathBuf,
    former_mode: Option<u32>,
    /// `None`: a write failed or was cancelled.
    content: Option<Content>,
}

enum Content {
    Small(Vec<u8>),
    Unnamed { file: File, length: u64 },
}

impl Replacement {
    pub(crate) async fn create(driver: Arc<Driver>, cx: Context, path: PathBuf) -> FsResult<Self> {
        let (content, former_mode) = if put::is_available(&cx) {
            let found = resolve(&cx.fs, &bytes_of(&path), Follow::Yes).await?;
            destination(&found)?;
            (Content::Small(Vec::new()), fallback_mode(&cx, &found))
        } else {
            let file = File::of(Arc::clone(&driver), unnamed(&cx, &path, None).await?);
            (Content::Unnamed { file, length: 0 }, None)
        };
        Ok(Self {
            driver,
            cx,
            path,
            former_mode,
            content: Some(content),
        })
    }

    /// Adds all of `data` at the end. The call waits while the write buffer is full.
    ///
    /// # Errors
    ///
    /// As for [`File::write_at`]. Once a write has failed or was cancelled, all further calls fail
    /// with [`ErrorKind::InvalidInput`], so that an incomplete file is never published.
    pub async fn write(&mut self, data: impl Into<Bytes>) -> Result<()> {
        let data: Bytes = data.into();
        self.driver.check_process()?;
        let (offset, file) = match self.content.take().ok_or_else(|| self.incomplete())? {
            Content::Small(mut start) if start.len() + data.len() <= put::BYTES_MAX => {
                start.extend_from_slice(&data);
                self.content = Some(Content::Small(start));
                return Ok(());
            }
            Content::Small(start) => (start.len() as u64, self.spill(start).await?),
            Content::Unnamed { file, length } => (length, file),
        };
        let length = offset + data.len() as u64;
        file.write_at(offset, data).await?;
        self.content = Some(Content::Unnamed { file, length });
        Ok(())
    }

    /// Moves the start of a file that has grown too large for one command into an unnamed file.
    async fn spill(&self, start: Vec<u8>) -> Result<File> {
        let (driver, cx, path) = (Arc::clone(&self.driver), self.cx.clone(), self.path.clone());
        let former_mode = self.former_mode;
        let create = async move {
            let open = retry_stale(|| unnamed(&cx, &path, former_mode)).await;
            Ok(File::of(
                driver,
                open.map_err(|it| Effect::Changes.error(it))?,
            ))
        };
        let pending = self
            .driver
            .spawn_ordered(doing(&self.path), Effect::Changes, create);
        let file = pending.wait().await?;
        file.write_at(0, start).await?;
        Ok(file)
    }

    /// Makes the data durable, and then gives it the file's name in one step.
    ///
    /// # Errors
    ///
    /// As for [`File::sync`] and [`Volume::rename`](crate::Volume::rename). The file is unchanged,
    /// except that it may have been replaced after [`ErrorKind::UnknownOutcome`].
    pub async fn commit(self) -> Result<()> {
        self.finish(false).await
    }

    /// Like [`Replacement::commit`], but only if the file does not exist. Of several clients that
    /// try at once, exactly one succeeds.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::AlreadyExists`], and those of [`Replacement::commit`].
    pub async fn commit_new(self) -> Result<()> {
        self.finish(true).await
    }

    async fn finish(mut self, exclusive: bool) -> Result<()> {
        match self.content.take().ok_or_else(|| self.incomplete())? {
            Content::Small(data) => {
                let intent = Intent {
                    exclusive,
                    former_mode: self.former_mode,
                };
                replace_with(&self.driver, self.cx, self.path, data.into(), intent).await
            }
            Content::Unnamed { file, .. } => {
                let commit = |open: Arc<Open>| async move { commit(&open, exclusive).await };
                file.change("replace", commit).await
            }
        }
    }

    fn incomplete(&self) -> Error {
        Error::new("an earlier write failed or was cancelled")
            .with_kind(ErrorKind::InvalidInput)
            .context(doing(&self.path))
    }
}

impl fmt::Debug for Replacement {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_tuple("Replacement")
            .field(&self.path)
            .finish()
    }
}

fn doing(path: &Path) -> String {
    format!("replace {}", path.display())
}

/// Publishes `data` within one operation, so that a dropped future cannot interrupt it.
pub(crate) async fn replace_with(
    driver: &Driver,
    cx: Context,
    path: PathBuf,
    data: Bytes,
    intent: Intent,
) -> Result<()> {
    let doing = doing(&path);
    let replace = async move {
        let failed = |errno| Effect::Changes.error(errno);
        let is_put = Box::pin(put::try_put(&cx, &bytes_of(&path), &data, intent)).await;
        if is_put.map_err(failed)? {
            return Ok(());
        }
        let open = retry_stale(|| unnamed(&cx, &path, intent.former_mode)).await;
        let open = open.map_err(failed)?;
        let committed = Box::pin(async {
            open.write(Some(0), data).await?;
            commit(&open, intent.exclusive).await
        });
        let committed = committed.await;
        close(&open).await;
        committed
    };
    driver
        .spawn_ordered(doing, Effect::Changes, replace)
        .wait()
        .await
}

/// The outcome of a replacement does not depend on this.
pub(super) async fn close(open: &Open) {
    if let Err(error) = Box::pin(open.close()).await {
        tracing::warn!(%error, path = %open.path.display(), "cannot close a replacement");
    }
}

/// The mode for the successor of an existing file, in case that file is moved away before the
/// commit. It admits nobody else, although the successor would then lack its group and its ACL.
pub(super) fn fallback_mode(cx: &Context, found: &Resolved) -> Option<u32> {
    let old = found.attr?;
    let is_alike = old.gid == cx.caller.gid && old.flags & AttrFlag::Acl as u32 == 0;
    // The command takes a mode of 0 for none.
    Some((old.mode & if is_alike { 0o777 } else { 0o700 }) | 0o400)
}

/// Creates an unnamed file beside what `path` leads to.
pub(super) async fn unnamed(cx: &Context, path: &Path, former_mode: Option<u32>) -> FsResult<Open> {
    let found = resolve(&cx.fs, &bytes_of(path), Follow::Yes).await?;
    let mode = fallback_mode(cx, &found).or(former_mode);
    unnamed_in(cx, destination(&found)?.0, path, mode).await
}

/// Creates an unnamed file that inherits from `directory`. Messages call it `path`.
pub(crate) async fn unnamed_in(
    cx: &Context,
    directory: u64,
    path: &Path,
    mode: Option<u32>,
) -> FsResult<Open> {
    let modes = mode.map_or((0o666, cx.umask), |mode| (mode, 0));
    let created = cx
        .fs
        .kernel_side()
        .create_unnamed(directory, modes, false, cx.caller);
    let number = Box::pin(created).await?.1.handle;
    let (handle, id) = (Handle { number, directory }, cx.unflushed.new_id());
    let mut open = Open::new(cx.clone(), path.to_owned(), handle, id, true);
    open.is_replacement = true;
    Ok(open)
}

pub(super) async fn commit(open: &Open, exclusive: bool) -> Result<()> {
    open.sync().await?;
    let published = Box::pin(retry_stale(|| name(open, exclusive))).await;
    published.map_err(|errno| open.error(Effect::Changes, errno))
}

/// The directory and the name that the new file gets.
pub(super) fn destination(found: &Resolved) -> FsResult<(u64, &[u8])> {
    match found.attr.map(|attr| attr.kind()) {
        None => found.vacant(FileKind::File),
        Some(FileKind::File) => found.name(),
        Some(FileKind::Directory) => Err(FsError::IsDirectory.into()),
        Some(_) => Err(Errno::INVAL),
    }
}

async fn name(open: &Open, exclusive: bool) -> FsResult<()> {
    let found = resolve(&open.cx.fs, &bytes_of(&open.path), Follow::Yes).await?;
    let (directory, name) = destination(&found)?;
    let put = publish::aim(directory, name, exclusive);
    publish::unnamed(&open.cx, open.file()?.inode.ino, put).await
}
