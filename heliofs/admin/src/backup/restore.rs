//! Copies a file or a tree from an earlier moment back into the volume.

mod copier;

use std::path::{Path, PathBuf};

use heliofs_sdk::internal::{Target, VolumePath};
use heliofs_sdk::{Error, ErrorKind, Result};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

pub(crate) use self::copier::Copier;
use super::past::Past;
use super::time::show_local;
use super::{At, Origin, ReadOptions};
use crate::progress::Progress;
use crate::volume::clone::Cloned;
use crate::volume::clone::cloner::{Cloner, Kind};
use crate::volume::{guard, lookup, paths, serialize};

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
/// Fails unless the process runs as root, if a path contains `..`, if the destination exists, and
/// as [`Past::open`] does.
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
    let path = &VolumePath::parse(path)?;
    let to = to.map(VolumePath::parse).transpose()?;
    let volume = lookup::find(&target.cluster, &target.volume).await?;
    lookup::not_a_mirror(&volume)?;
    guard::writer(&target.cluster, &volume).await?;
    let destination = to.as_ref().unwrap_or(path);
    let session = target.session(false).await?;
    let restored = async {
        if paths::find(&session, destination).await?.is_some() {
            return Err(Error::new(format!("{destination} exists"))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("nothing is ever overwritten: restore it under another name with --to"));
        }
        let origin = Origin::Cluster(target.clone());
        let past =
            until_cancelled(&options.cancel, Past::open(&origin, at, options, progress)).await?;
        let copied = async {
            let segment_bytes = volume.storage.as_ref().map_or(0, |it| it.segment_bytes);
            let copier = Copier::open(&past.target, target, segment_bytes, options).await?;
            let cloner = Cloner::new(&session, Kind::Restore(&copier), progress);
            let copied = copy(&cloner, &copier, path, to.as_ref(), past.time).await;
            copier.close().await;
            copied.map(|cloned| Restored {
                path: destination.absolute(),
                time: past.time,
                entries: cloned.entries,
                bytes: cloned.bytes,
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
    path: &VolumePath,
    to: Option<&VolumePath>,
    time: i64,
) -> Result<Cloned> {
    if paths::find(&copier.source, path).await?.is_none() {
        let time = show_local(time);
        return Err(Error::new(format!("{path} did not exist at {time}"))
            .with_kind(ErrorKind::NotFound)
            .hint("`heliofs backup history` shows when it did"));
    }
    let copied = match to {
        Some(to) => cloner.run(path, to).await,
        None => cloner.run_with_parents(&copier.source, path).await,
    };
    copied.map_err(|error| match error.kind() {
        ErrorKind::QuotaExceeded | ErrorKind::StorageFull => error
            .context(format_args!("restore {}", to.unwrap_or(path)))
            .hint("the copy needs space of its own: raise the limit, or choose another place with --to"),
        _ => error,
    })
}
