//! Resolves paths to inodes, which the kernel does for a mount.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{Attr, FileKind, FsError};
use heliofs_vfs::fs::namespace::Looked;
use heliofs_vfs::{Errno, Fs, FsResult};

/// The symbolic links that one path may pass through, as in Linux.
const SYMLINKS_MAX: u32 = 40;

/// How often a path is resolved again because another client removed a part of it meanwhile.
const STALE_RETRIES_MAX: u32 = 16;

/// Whether a symbolic link in the last component is followed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Follow {
    Yes,
    /// Unless the path ends in a slash.
    No,
    /// The operation creates or removes the name itself.
    Never,
}

/// Where a path leads.
pub(crate) struct Resolved {
    /// The directory and the name in it. `None`: the path is the root, or ends in `.` or `..`.
    pub(crate) entry: Option<(u64, Bytes)>,
    /// `None`: the directory has no such name.
    pub(crate) attr: Option<Attr>,
    /// The path ends in a slash, so only a directory may be created there.
    pub(crate) wants_directory: bool,
}

impl Resolved {
    pub(crate) fn existing(&self) -> FsResult<Attr> {
        self.attr.ok_or(Errno::NOENT)
    }

    /// The name to remove or to rename.
    pub(crate) fn name(&self) -> FsResult<(u64, &[u8])> {
        let (parent, name) = self.entry.as_ref().ok_or(Errno::INVAL)?;
        Ok((*parent, name))
    }

    /// The name at which something of `kind` can be created.
    pub(crate) fn vacant(&self, kind: FileKind) -> FsResult<(u64, &[u8])> {
        match self.attr {
            Some(_) => Err(Errno::EXIST),
            None if self.wants_directory && kind != FileKind::Directory => {
                Err(FsError::NotDirectory.into())
            }
            None => self.name(),
        }
    }
}

/// The bytes of a path or of a link's target.
pub(crate) fn bytes_of(path: &Path) -> Bytes {
    Bytes::copy_from_slice(path.as_os_str().as_bytes())
}

/// Rejects what no system call could pass to a mount.
pub(crate) fn check(path: &[u8]) -> FsResult<()> {
    match path {
        [] => Err(Errno::NOENT),
        _ if path.contains(&0) => Err(Errno::INVAL),
        _ => Ok(()),
    }
}

/// Pushes the components of `path` so that the first one is popped first.
fn push_components(pending: &mut Vec<Bytes>, path: &Bytes) {
    let names = path.rsplit(|byte| *byte == b'/');
    let names = names.filter(|name| !name.is_empty());
    pending.extend(names.map(|name| path.slice_ref(name)));
}

/// Walks `path` from the root. With a directory token, the cluster presents that directory as the root.
pub(crate) async fn resolve(fs: &Fs, path: &Bytes, follow: Follow) -> FsResult<Resolved> {
    check(path)?;
    let mut wants_directory = path.ends_with(b"/");
    let mut pending = Vec::new();
    push_components(&mut pending, path);
    // The directories below the root that lead here. `..` pops one, so it cannot leave the root.
    let mut ancestors = Vec::new();
    let current = |ancestors: &[u64]| ancestors.last().copied().unwrap_or(Ino::ROOT.0);
    let mut symlinks = 0;
    while let Some(name) = pending.pop() {
        if name == "." {
            continue;
        }
        if name == ".." {
            ancestors.pop();
            continue;
        }
        let (parent, is_last) = (current(&ancestors), pending.is_empty());
        let attr = match fs.lookup(parent, &name).await? {
            Looked::Found(entry) => Some(entry.attr),
            Looked::Absent => None,
        };
        let follows =
            !is_last || follow == Follow::Yes || (follow == Follow::No && wants_directory);
        match attr.map(|attr| (attr.kind(), attr.ino)) {
            Some((FileKind::Symlink, ino)) if follows => {
                symlinks += 1;
                if symlinks > SYMLINKS_MAX {
                    return Err(FsError::Loop.into());
                }
                let target = fs.read_link(ino).await?;
                if target.starts_with(b"/") {
                    ancestors.clear();
                }
                wants_directory |= is_last && target.ends_with(b"/");
                push_components(&mut pending, &target);
            }
            Some((FileKind::Directory, ino)) if !is_last => ancestors.push(ino),
            Some((kind, _)) if kind != FileKind::Directory && (!is_last || wants_directory) => {
                return Err(FsError::NotDirectory.into());
            }
            None if !is_last => return Err(Errno::NOENT),
            _ => {
                return Ok(Resolved {
                    entry: Some((parent, name)),
                    attr,
                    wants_directory,
                });
            }
        }
    }
    Ok(Resolved {
        entry: None,
        attr: Some(fs.get_attr(current(&ancestors)).await?.attr),
        wants_directory: true,
    })
}

/// Repeats `attempt`, which resolves its paths each time, while it meets inodes that are gone.
pub(crate) async fn retry_stale<T, F>(attempt: impl Fn() -> F) -> FsResult<T>
where
    F: Future<Output = FsResult<T>>,
{
    for _ in 0..STALE_RETRIES_MAX {
        match attempt().await {
            Err(Errno::STALE) => {}
            result => return result,
        }
    }
    attempt().await
}
