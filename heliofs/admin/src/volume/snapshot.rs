//! Read-only copies of a directory below `/.snapshots`, which share its data.
//!
//! A snapshot is put together as a clone is, below a hidden name, and gets its own at the end: it appears whole or not at all.

pub(super) mod access;
pub(super) mod layout;

use std::num::NonZeroUsize;
use std::path::Path;

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, Attr, FileKind, FsError, command::Op};
use heliofs_sdk::internal::{Target, VolumePath};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};
use serde::Serialize;

use self::layout::{DIRECTORY, Marks, ROTATED, SOURCE};
use crate::progress::Progress;
use crate::volume::clone::cloner::{Cloner, Kind};
use crate::volume::rmr::Removed;
use crate::volume::{paths, serialize};

/// Entries of a directory per question.
const ENTRIES: u32 = 1024;

/// The snapshot that [`create`] made.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Created {
    /// Its name.
    pub name: String,
    /// Its absolute path inside the volume.
    pub path: String,
    /// The number of files, directories and links in it.
    pub entries: u64,
    /// The size of its files.
    pub bytes: u64,
    /// As [`Cloned::source_changed`](super::clone::Cloned::source_changed).
    pub source_changed: bool,
    /// The names of the snapshots that [`rotate`] has removed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<String>,
}

/// A snapshot as [`list`] reports it.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// Its name.
    pub name: String,
    /// The path that it was taken of, or `(unfinished)` if it is incomplete.
    pub source: String,
    /// When it was created, in nanoseconds since 1970.
    #[serde(serialize_with = "serialize::time")]
    pub created: i64,
    /// The inode number of its top directory.
    pub inode: u64,
    /// The number of files in it, if sizes were requested.
    pub files: Option<u64>,
    /// The number of directories in it, if sizes were requested.
    pub directories: Option<u64>,
    /// The size of its files, if sizes were requested.
    pub bytes: Option<u64>,
}

/// Who changes snapshots: root, and no mount.
fn caller() -> v1::Caller {
    v1::Caller {
        pid: std::process::id(),
        snapshot: true,
        ..v1::Caller::default()
    }
}

/// Fails unless this process may change snapshots. [`create`] and [`remove`] check this too.
pub fn require_root() -> Result<()> {
    match nix::unistd::geteuid().is_root() {
        true => Ok(()),
        false => Err(Error::new(
            "only root can create and remove snapshots, because they preserve owners and check no permissions",
        ).with_kind(ErrorKind::PermissionDenied)
        .hint("try again as root")),
    }
}

/// Fails unless `name` is one path component that does not begin with a dot.
pub fn check_name(name: &str) -> Result<()> {
    if name.is_empty() || name.starts_with('.') || name.contains('/') || name.len() > 255 {
        return Err(
            Error::usage(format!("`{name}` is not a valid snapshot name"))
                .hint("use a single path component that does not begin with a dot"),
        );
    }
    Ok(())
}

/// `2026-11-22T10-15-00`
fn name_of_now() -> String {
    chrono::Utc::now().format("%Y-%m-%dT%H-%M-%S").to_string()
}

/// Takes a snapshot of `directory`, which is relative to the volume's root. Without a `name`, the
/// snapshot is named after the current time in UTC, such as `2026-11-22T10-15-00`.
///
/// # Errors
///
/// Fails unless the process runs as root, if the name is invalid or taken, if `directory` is not a
/// directory outside `/.snapshots`, and if a mount cannot flush data that was closed before.
pub async fn create(
    target: &Target,
    directory: &Path,
    name: Option<&str>,
    progress: &dyn Progress,
) -> Result<Created> {
    take(target, directory, (name, None), progress).await
}

/// Like [`create`], and then removes all but the newest `keep` snapshots that this function has
/// taken of `directory`. It removes no other snapshot, and none if it cannot take the new one.
///
/// # Errors
///
/// Fails in the same cases as [`create`].
pub async fn rotate(
    target: &Target,
    directory: &Path,
    name: Option<&str>,
    keep: NonZeroUsize,
    progress: &dyn Progress,
) -> Result<Created> {
    take(target, directory, (name, Some(keep)), progress).await
}

async fn take(
    target: &Target,
    directory: &Path,
    (name, keep): (Option<&str>, Option<NonZeroUsize>),
    progress: &dyn Progress,
) -> Result<Created> {
    require_root()?;
    name.map_or(Ok(()), check_name)?;
    let session = target.session(false).await?;
    let outcome = async {
        let inside = source(&session, directory).await?;
        // A series is known by the text of its path.
        if keep.is_some() && inside.relative().to_str().is_none() {
            return Err(
                Error::usage("only snapshots of a path in UTF-8 can be rotated")
                    .hint("rename the directory, or leave out --keep"),
            );
        }
        let marks = Marks {
            source: inside.to_string(),
            is_rotated: keep.is_some(),
        };
        let mut created = make(&session, (&inside, &marks), name, progress).await?;
        if let Some(keep) = keep {
            let removed = remove_oldest(&session, &marks.source, keep).await;
            created.removed = removed.map_err(|error| {
                error.hint(format!(
                    "the snapshot `{}` is complete, and the next run removes the old ones",
                    created.name
                ))
            })?;
        }
        Ok(created)
    };
    let outcome = outcome.await;
    session.detach().await;
    outcome
}

/// The path of a directory of which a snapshot can be taken.
async fn source(session: &Session, inside: &Path) -> Result<VolumePath> {
    if session.welcome().settings.unwrap_or_default().core_level < Feature::Quotas.version() {
        return Err(Error::new("the volume's feature version does not support snapshots").hint(
            "once all metadata nodes and mirrors run this release, run `heliofs config META-URL --core-level 2`",
        ));
    }
    let inside = paths::resolve(session, inside).await?;
    if inside.relative().starts_with(DIRECTORY) {
        return Err(Error::usage("cannot take a snapshot of a snapshot")
            .hint("`heliofs clone` makes a writable copy of a snapshot"));
    }
    let shown = inside.to_string();
    let source = paths::find(session, &inside)
        .await?
        .ok_or_else(|| Error::no_file(&shown))?;
    if source.kind() != FileKind::Directory {
        return Err(Error::new(format!("{shown} is not a directory"))
            .with_kind(ErrorKind::NotADirectory)
            .hint("`cp --reflink=auto` shares the data of single files"));
    }
    Ok(inside)
}

async fn make(
    session: &Session,
    (inside, marks): (&VolumePath, &Marks),
    chosen: Option<&str>,
    progress: &dyn Progress,
) -> Result<Created> {
    directory(session).await?;
    let earlier = snapshots_of(session, &marks.source).await?;
    let base = earlier.last().map_or(0, |it| it.inode);
    let cloner = Cloner::new(session, Kind::Snapshot { marks, base }, progress);
    let now = name_of_now();
    let (mut name, mut number) = (chosen.unwrap_or(&now).to_owned(), 1);
    loop {
        let to = VolumePath::parse(DIRECTORY)?.join(&name)?;
        match cloner.run(inside, &to).await {
            // Timers take snapshots of several directories in the same second.
            Err(error)
                if chosen.is_none()
                    && error.kind() == ErrorKind::AlreadyExists
                    && paths::find(session, &to).await?.is_some() =>
            {
                number += 1;
                name = format!("{now}-{number}");
            }
            cloned => {
                return cloned.map(|cloned| Created {
                    path: to.to_string(),
                    name,
                    entries: cloned.entries,
                    bytes: cloned.bytes,
                    source_changed: cloned.source_changed,
                    removed: Vec::new(),
                });
            }
        }
    }
}

/// The complete snapshots of `source`, from the oldest on. Their order does not depend on a clock.
async fn snapshots_of(session: &Session, source: &str) -> Result<Vec<Snapshot>> {
    let mut found = all(session, false).await?;
    found.retain(|it| it.source == source && !it.name.starts_with('.'));
    Ok(found)
}

/// Returns the names of the rotated snapshots that it has removed.
async fn remove_oldest(session: &Session, source: &str, keep: NonZeroUsize) -> Result<Vec<String>> {
    let mut rotated = Vec::new();
    for snapshot in snapshots_of(session, source).await? {
        let mark = session.get_xattr(Ino(snapshot.inode), Bytes::from_static(ROTATED));
        match mark.await {
            Ok(_) => rotated.push(snapshot.name),
            Err(ClientError::Verdict(FsError::NoAttribute | FsError::Stale)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    rotated.truncate(rotated.len().saturating_sub(keep.get()));
    for name in &rotated {
        match remove_all(session, std::slice::from_ref(name)).await {
            // Another run has removed it.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => other?,
        }
    }
    Ok(rotated)
}

/// Makes `/.snapshots` unless it exists.
async fn directory(session: &Session) -> Result<Attr> {
    let create = Op::Create(v1::Create {
        parent: Ino::ROOT.0,
        name: Bytes::from_static(DIRECTORY.as_bytes()),
        kind: FileKind::Directory as i32,
        mode: 0o755,
        exclusive: true,
        ..v1::Create::default()
    });
    match session.mutate(caller(), create).await {
        Ok(reply) => Ok(reply.attr.unwrap_or_default()),
        Err(ClientError::Verdict(FsError::Exists)) => existing(session).await?.ok_or_else(|| {
            Error::new(format!(
                "/{DIRECTORY} was removed while it was being created"
            ))
        }),
        Err(error) => Err(error.into()),
    }
}

/// `/.snapshots`, if there is one.
async fn existing(session: &Session) -> Result<Option<Attr>> {
    let Some(attr) = paths::walk(session, Path::new(DIRECTORY)).await? else {
        return Ok(None);
    };
    if attr.flags & v1::AttrFlag::Snapshot as u32 == 0 {
        return Err(Error::new(format!(
            "/{DIRECTORY} is an ordinary file or directory, but snapshots need that name"
        ))
        .hint("rename it"));
    }
    Ok(Some(attr))
}

/// Lists the volume's snapshots. `sizes` also counts their contents, which walks each of them.
///
/// # Errors
///
/// Fails if the cluster cannot be reached, or `/.snapshots` is an ordinary file or directory.
pub async fn list(target: &Target, sizes: bool) -> Result<Vec<Snapshot>> {
    let session = target.session(true).await?;
    let outcome = all(&session, sizes).await;
    session.detach().await;
    outcome
}

async fn all(session: &Session, sizes: bool) -> Result<Vec<Snapshot>> {
    let mut all = Vec::new();
    let Some(directory) = existing(session).await? else {
        return Ok(all);
    };
    let mut after = 0;
    loop {
        let (page, _) = session
            .read_dir(Ino(directory.ino), after, ENTRIES, true)
            .await?;
        let last = page.entries.last().map(|entry| entry.cookie);
        for entry in page.entries {
            let Some(attr) = entry.attr else { continue };
            let source = match session
                .get_xattr(Ino(attr.ino), Bytes::from_static(SOURCE))
                .await
            {
                Ok((value, _)) => String::from_utf8_lossy(&value).into_owned(),
                // One that is being made, or whose making was broken off.
                Err(ClientError::Verdict(_)) => "(unfinished)".to_owned(),
                Err(error) => return Err(error.into()),
            };
            let summary = match sizes {
                true => Some(session.summary(Ino(attr.ino)).await?),
                false => None,
            };
            let name = String::from_utf8_lossy(&entry.name).into_owned();
            all.push(Snapshot {
                name,
                source,
                created: attr.btime,
                inode: attr.ino,
                files: summary.as_ref().map(|it| it.files),
                directories: summary.as_ref().map(|it| it.directories),
                bytes: summary.as_ref().map(|it| it.size_bytes),
            });
        }
        match last {
            Some(last) if !page.end => after = last,
            _ => return Ok(all),
        }
    }
}

/// Removes the snapshots `names`, in order.
///
/// # Errors
///
/// Fails unless the process runs as root, and at the first name that does not exist. The snapshots
/// before that one stay removed.
pub async fn remove(target: &Target, names: &[String]) -> Result<Removed> {
    require_root()?;
    let session = target.session(false).await?;
    let outcome = remove_all(&session, names).await;
    session.detach().await;
    outcome.map(|()| Removed {
        removed: names.to_vec(),
    })
}

async fn remove_all(session: &Session, names: &[String]) -> Result<()> {
    let missing = |name: &str| {
        Error::new(format!("there is no snapshot `{name}`"))
            .with_kind(ErrorKind::NotFound)
            .hint("`heliofs snapshot ls` lists them")
    };
    let Some(directory) = existing(session).await? else {
        return names.first().map_or(Ok(()), |name| Err(missing(name)));
    };
    for name in names {
        let op = Op::RemoveTree(v1::RemoveTree {
            parent: directory.ino,
            name: Bytes::copy_from_slice(name.as_bytes()),
        });
        match session.mutate(caller(), op).await {
            Ok(_) => {}
            Err(ClientError::Verdict(FsError::NotFound)) => return Err(missing(name)),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_one_component_that_can_be_seen() {
        for name in ["daily", "2026-11-22T10-15-00", "a b"] {
            assert!(check_name(name).is_ok(), "{name}");
        }
        for name in ["", ".", "..", ".hidden", "a/b"] {
            assert!(check_name(name).is_err(), "{name}");
        }
        assert_eq!(name_of_now().len(), 19);
        assert!(check_name(&name_of_now()).is_ok());
    }
}
