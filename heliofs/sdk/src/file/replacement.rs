//! Replaces a file atomically, by way of a file without a name.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::v1::{FileKind, FsError};
use heliofs_vfs::{Errno, FsResult};

use super::{File, Handle, Open};
use crate::driver::{Driver, Effect};
use crate::error::{Error, ErrorKind, Result};
use crate::resolve::{Follow, Resolved, bytes_of, resolve, retry_stale};

/// The next version of a file, from [`Volume::replace`](crate::Volume::replace).
///
/// Nobody sees it before [`Replacement::commit`]. It is discarded if you drop it, or if the program
/// ends first.
#[derive(Debug)]
#[must_use = "it is discarded unless you commit it"]
pub struct Replacement {
    file: File,
    /// `None`: a write failed or was cancelled.
    length: Option<u64>,
}

impl Replacement {
    pub(crate) async fn create(driver: Arc<Driver>, path: PathBuf) -> FsResult<Self> {
        let cx = driver.context.clone();
        let found = resolve(&cx.fs, &bytes_of(&path), Follow::Yes).await?;
        let (directory, _) = destination(&found)?;
        let modes = found
            .attr
            .map_or((0o666, cx.umask), |old| (old.mode & 0o777, 0));
        let created = cx
            .fs
            .kernel_side()
            .create_unnamed(directory, modes, false, cx.caller);
        let number = Box::pin(created).await?.1.handle;
        let id = cx.unflushed.new_id();
        let mut open = Open::new(cx, path, Handle { number, directory }, id, true);
        open.is_replacement = true;
        Ok(Self {
            file: File::of(driver, open),
            length: Some(0),
        })
    }

    /// Adds all of `data` at the end. The call waits only while the write buffer is full.
    ///
    /// # Errors
    ///
    /// As for [`File::write_at`]. Once a write has failed or was cancelled, all further calls fail
    /// with [`ErrorKind::InvalidInput`], so that an incomplete file is never published.
    pub async fn write(&mut self, data: impl Into<Bytes>) -> Result<()> {
        let data: Bytes = data.into();
        let offset = self.length.take().ok_or_else(|| self.incomplete())?;
        let end = offset + data.len() as u64;
        self.file.write_at(offset, data).await?;
        self.length = Some(end);
        Ok(())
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

    async fn finish(self, exclusive: bool) -> Result<()> {
        if self.length.is_none() {
            return Err(self.incomplete());
        }
        let commit = |open: Arc<Open>| async move {
            open.sync().await?;
            let published = Box::pin(publish(&open, exclusive)).await;
            published.map_err(|errno| open.error(Effect::Changes, errno))
        };
        self.file.change("replace", commit).await
    }

    fn incomplete(&self) -> Error {
        Error::new("an earlier write failed or was cancelled")
            .with_kind(ErrorKind::InvalidInput)
            .context(self.file.doing("replace"))
    }
}

/// The directory and the name that the new file gets.
fn destination(found: &Resolved) -> FsResult<(u64, &[u8])> {
    match found.attr.map(|attr| attr.kind()) {
        None => found.vacant(FileKind::File),
        Some(FileKind::File) => found.name(),
        Some(FileKind::Directory) => Err(FsError::IsDirectory.into()),
        Some(_) => Err(Errno::INVAL),
    }
}

async fn publish(open: &Open, exclusive: bool) -> FsResult<()> {
    let (fs, caller, path) = (&*open.cx.fs, open.cx.caller, bytes_of(&open.path));
    let found = retry_stale(|| resolve(fs, &path, Follow::Yes)).await?;
    let (parent, name) = destination(&found)?;
    let ino = open.file()?.inode.ino;
    fs.kernel_side().prepare_link(ino)?;
    if exclusive || found.attr.is_none() {
        match fs.link(ino, parent, name, caller).await {
            Err(Errno::EXIST) if !exclusive => {}
            linked => return linked.map(drop),
        }
    }
    // Only a rename can take a name that is in use.
    let temporary = format!(".heliofs-replace-{ino}");
    let from = temporary.as_bytes();
    fs.link(ino, parent, from, caller).await?;
    let renamed = fs
        .rename((parent, from), (parent, name), false, false, caller)
        .await;
    if renamed.is_err()
        && let Err(error) = fs.unlink(parent, from, false, caller).await
    {
        tracing::warn!(%error, name = %temporary, "cannot remove a temporary file");
    }
    renamed
}
