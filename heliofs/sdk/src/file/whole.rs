//! Writes or copies a whole file within one operation, so that a dropped future cannot interrupt it.

use std::path::PathBuf;

use bytes::Bytes;
use heliofs_vfs::Errno;

use super::{Open, OpenOptions, READ_BYTES_MAX, replacement};
use crate::driver::{Context, Effect};
use crate::error::{Error, ErrorKind, Result};
use crate::resolve::{Follow, bytes_of, retry_stale};

async fn open(cx: Context, path: PathBuf, id: u64, options: OpenOptions) -> Result<Open> {
    let bytes = bytes_of(&path);
    let handle = retry_stale(|| options.open(&cx, &bytes)).await;
    let handle = handle.map_err(|errno| options.effect().error(errno))??;
    Ok(Open::new(cx, path, handle, id, options.is_writable()))
}

/// Creates or truncates a file, writes it, and closes it.
pub(crate) async fn write(cx: Context, path: PathBuf, id: u64, data: Bytes) -> Result<()> {
    let file = Box::pin(open(cx, path, id, OpenOptions::replacing())).await?;
    let written = file.write(Some(0), data).await;
    written.and(file.close().await)
}

/// Gives `to` the content of `from`, and returns its length. `id` is that of `to`.
pub(crate) async fn copy(cx: Context, from: PathBuf, to: PathBuf, id: u64) -> Result<u64> {
    let source_id = cx.unflushed.new_id();
    let source = Box::pin(open(cx.clone(), from, source_id, OpenOptions::new())).await?;
    // The target may turn out to be the source, so it is truncated later.
    let options = OpenOptions::new().write(true).create(true);
    let copied = match Box::pin(open(cx, to, id, options)).await {
        Ok(target) => {
            let copied = Box::pin(copy_content(&source, &target)).await;
            target.close().await.and(copied)
        }
        Err(error) => Err(error),
    };
    source.close().await.and(copied)
}

/// Like [`copy`], but a new file takes the place of `to` once it is complete.
pub(crate) async fn replace_with_copy(
    cx: Context,
    from: PathBuf,
    to: PathBuf,
    id: u64,
) -> Result<u64> {
    let target = match Box::pin(retry_stale(|| replacement::unnamed(&cx, &to, None))).await {
        // Below feature version 13, there are no unnamed files.
        Err(Errno::NOTSUP) => return Box::pin(copy(cx, from, to, id)).await,
        created => created.map_err(|errno| Effect::Changes.error(errno))?,
    };
    let copied = Box::pin(async {
        let source = Box::pin(open(cx.clone(), from, id, OpenOptions::new())).await?;
        let copied = Box::pin(async {
            if let Ok(replaced) = cx.stat(&bytes_of(&to), Follow::Yes).await {
                reject_same(&source, replaced.ino)?;
            }
            copy_content(&source, &target).await
        });
        let copied = copied.await;
        let length = source.close().await.and(copied)?;
        replacement::commit(&target, false).await.map(|()| length)
    });
    let copied = copied.await;
    replacement::close(&target).await;
    copied
}

fn reject_same(source: &Open, target: u64) -> Result<()> {
    if source.file().is_ok_and(|it| it.inode.ino == target) {
        return Err(Error::new("they are the same file").with_kind(ErrorKind::InvalidInput));
    }
    Ok(())
}

async fn copy_content(source: &Open, target: &Open) -> Result<u64> {
    let from = source.file().map_err(|errno| Effect::Reads.error(errno))?;
    let (cx, to) = (&target.cx, target.writable()?);
    reject_same(source, to.inode.ino)?;
    let length = source.metadata().await?.len();
    if !target.is_replacement {
        target.set_len(0).await?;
    }
    let mut done = 0;
    while done < length {
        let shared = cx
            .fs
            .copy_range((&*from, done), (&*to, done), length - done, cx.caller);
        match shared.await {
            // The rest is too short to be shared, or the source has shrunk.
            Ok(0) | Err(Errno::NOTSUP) => {
                let piece = source.read(done, READ_BYTES_MAX).await?;
                if piece.is_empty() {
                    break;
                }
                target.write(Some(done), piece.clone()).await?;
                done += piece.len() as u64;
            }
            Ok(bytes) => done += u64::from(bytes),
            Err(errno) => return Err(target.error(Effect::Changes, errno)),
        }
    }
    Ok(done)
}
