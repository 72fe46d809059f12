//! Copies a file or a tree from an earlier moment back into the volume.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use heliofs_proto::v1::Attr;
use heliofs_sdk::internal::{Client, KeySource, Role, Setup, Target, attach, regions};
use heliofs_sdk::{Config, Error, ErrorKind, Result};
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::data::{Seek, WriteHow};
use heliofs_vfs::fs::file::{FileHandle, OpenHow};
use heliofs_vfs::{Errno, Fs};
use meta_client::Session;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::past::Past;
use super::time::show_local;
use super::{At, Origin, ReadOptions};
use crate::progress::Progress;
use crate::volume::clone::cloner::{Cloner, Kind};
use crate::volume::{guard, lookup, paths, required_key, serialize};

/// The size of a read and a write, as the kernel would choose it.
const PIECE_BYTES: u64 = 1 << 20;

/// What [`restore`] brought back.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// Where it is now, from the volume's root.
    pub path: PathBuf,
    /// The volume's last change before the moment that was asked for, in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::exact_time")]
    pub time: i64,
    /// The number of files, directories and links.
    pub entries: u64,
    /// The size of the files.
    pub bytes: u64,
}

/// Copies what was at `path` at the moment `at` to `to`, or else to the same path. Both are relative
/// to the volume's root. The copy keeps owners, modes, times, extended attributes, holes and hard
/// links, and appears whole or not at all. Missing directories above `path` are restored too.
///
/// # Errors
///
/// Fails unless the process runs as root, if the destination exists, and as [`Past::open`] does.
pub async fn restore(
    target: &Target,
    path: &Path,
    to: Option<&Path>,
    at: &At,
    options: &ReadOptions,
    progress: &dyn Progress,
) -> Result<Restored> {
    if !nix::unistd::geteuid().is_root() {
        let why =
            "restore --at must run as root, because it preserves owners and checks no permissions";
        return Err(Error::new(why)
            .with_kind(ErrorKind::PermissionDenied)
            .hint("copy your own files from `heliofs mount --at`"));
    }
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    lookup::not_a_mirror(&volume)?;
    guard::writer(&target.cluster, &volume).await?;
    let destination = to.unwrap_or(path);
    let session = target.session(false).await?;
    let restored = async {
        if paths::walk(&session, destination).await?.is_some() {
            return Err(Error::new(format!("/{} exists", destination.display()))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("nothing is ever overwritten: restore it under another name with --to"));
        }
        let origin = Origin::Cluster(target.clone());
        let past =
            until_cancelled(&options.cancel, Past::open(&origin, at, options, progress)).await?;
        let copied = async {
            let copier = Copier::open(&past.target, target, options).await?;
            let cloner = Cloner::new(&session, Kind::Restore(&copier), progress);
            let copied = copy(&cloner, &copier, path, to, past.time).await;
            let (entries, bytes) = cloner.copied();
            drop(cloner);
            copier.close().await;
            copied.map(|()| Restored {
                path: Path::new("/").join(destination),
                time: past.time,
                entries,
                bytes,
            })
        };
        let copied = copied.await;
        let closed = past.close().await;
        copied.and_then(|restored| closed.map(|()| restored))
    };
    let restored = restored.await;
    session.detach().await;
    restored
}

pub(crate) async fn until_cancelled<T>(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let done = cancel.run_until_cancelled(work).await;
    done.unwrap_or_else(|| {
        Err(Error::new(
            "the restore was interrupted, and nothing was restored",
        ))
    })
}

async fn copy(
    cloner: &Cloner<'_>,
    copier: &Copier,
    path: &Path,
    to: Option<&Path>,
    time: i64,
) -> Result<()> {
    if paths::walk(&copier.source, path).await?.is_none() {
        let (path, time) = (path.display(), show_local(time));
        return Err(Error::new(format!("/{path} did not exist at {time}"))
            .with_kind(ErrorKind::NotFound)
            .hint("`heliofs backup history` shows when it did"));
    }
    let copied = match to {
        Some(to) => cloner.run(path, to).await,
        None => cloner.run_with_parents(path).await,
    };
    copied.map_err(|error| match error.kind() {
        ErrorKind::QuotaExceeded | ErrorKind::StorageFull => error
            .context(format_args!("restore /{}", to.unwrap_or(path).display()))
            .hint("the copy needs space of its own: raise the limit, or choose another place with --to"),
        _ => error,
    })
}

/// Copies the content of files from the past into the volume.
pub(crate) struct Copier {
    from: Client,
    to: Client,
    /// The session of `from`, in which the originals are read.
    pub(crate) source: Session,
    pub(crate) cancel: CancellationToken,
}

impl Copier {
    async fn open(past: &Target, live: &Target, options: &ReadOptions) -> Result<Self> {
        let from = client(past, true, options).await?;
        match client(live, false, options).await {
            Ok(to) => Ok(Self {
                source: from.fs.session(),
                cancel: options.cancel.clone(),
                from,
                to,
            }),
            Err(error) => {
                stop(&from).await;
                Err(error)
            }
        }
    }

    /// Writes the data of `source` into the empty file `target`, and flushes it. Holes are skipped,
    /// so the caller sets the size.
    pub(crate) async fn copy(&self, source: &Attr, target: u64) -> Result<()> {
        if source.size == 0 {
            return Ok(());
        }
        let (from, to) = (&self.from.fs, &self.to.fs);
        let (reading, reader) = open(from, source.ino, false).await.map_err(errno)?;
        let copied = async {
            let (writing, writer) = open(to, target, true).await.map_err(errno)?;
            let written = self.pieces(&reader, &writer, source.size).await;
            let released = to.release(writing).await.map_err(errno);
            written.and(released)
        };
        let copied = copied.await;
        copied.and(from.release(reading).await.map_err(errno))
    }

    async fn pieces(&self, reader: &FileHandle, writer: &FileHandle, size: u64) -> Result<()> {
        let (from, to) = (&self.from.fs, &self.to.fs);
        let (mut offset, mut end) = (0, 0);
        while offset < size {
            if offset >= end {
                offset = match from.seek(reader, offset, Seek::Data).await {
                    Err(Errno::NXIO) => break,
                    found => found.map_err(errno)?,
                };
                end = from.seek(reader, offset, Seek::Hole).await.map_err(errno)?;
            }
            let data = from
                .read(reader, offset, (end - offset).min(PIECE_BYTES))
                .await;
            let data = data.map_err(|failed| {
                let cause = from.read_failure(reader);
                let error = cause.map_or_else(|| errno(failed), Error::from);
                error.context("read the earlier data")
            })?;
            if data.is_empty() {
                return Err(Error::damaged("a file is shorter than its recorded size"));
            }
            let how = WriteHow {
                offset,
                ..WriteHow::default()
            };
            offset += u64::from(to.write(writer, how, data, root()).await.map_err(errno)?);
        }
        to.sync(writer).await.map_err(errno)
    }

    /// Every file was flushed or has failed the restore, so nothing is left to store.
    async fn close(self) {
        stop(&self.from).await;
        stop(&self.to).await;
    }
}

fn root() -> Caller {
    Caller {
        pid: std::process::id(),
        ..Caller::default()
    }
}

fn errno(errno: Errno) -> Error {
    Error::from_errno(errno.number())
}

async fn open(fs: &Fs, ino: u64, write: bool) -> Result<(u64, Arc<FileHandle>), Errno> {
    let how = OpenHow {
        write,
        ..OpenHow::default()
    };
    let handle = fs.open(ino, how, root()).await?.handle;
    Ok((handle, fs.file(handle)?))
}

async fn client(target: &Target, read_only: bool, options: &ReadOptions) -> Result<Client> {
    let mut config = Config::default();
    (config.read_only, config.background_jobs) = (read_only, false);
    let key = options.key.clone();
    let setup = Setup {
        key: KeySource::new(move || required_key(key.as_ref())),
        ..Setup::new(config)
    };
    let regions = regions::collect([target.region()]);
    let attached = attach(setup, regions, Role::Library, String::new()).await?;
    attached.start().await
}

async fn stop(client: &Client) {
    client.fs.stop();
    client.fs.session().detach().await;
    client.stop();
}
