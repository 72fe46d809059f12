//! Finds the mount that a path of this machine leads into.
//!
//! The kernel says which mount that is, because comparing paths goes wrong with bind mounts and
//! covered mounts. A mount point is found without a request to its mount, which may hang.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use fuse_client::mount::{Containing, containing};
use meta_client::url::parse_list;

use super::MountNote;
use crate::show::failure::{Failure, Outcome, While};

/// What a symbolic link at the end of a path means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Links {
    /// The link itself.
    Keep,
    /// Its target, if a slash follows the link or the link is not in a volume.
    Follow,
    /// Its target, as for a program that opens the path.
    Open,
}

/// A path in a mount.
pub(crate) struct Local {
    /// As it was typed.
    pub(crate) shown: String,
    pub(crate) note: MountNote,
    /// The mount point that the path leads through, which may be that of a bind mount.
    pub(crate) top: PathBuf,
    /// Whether `top` shows the root of the mount, and not something below it.
    pub(crate) top_is_root: bool,
    pub(crate) is_read_only: bool,
    /// The names below `top` that exist.
    pub(crate) present: PathBuf,
    /// The names after those.
    pub(crate) missing: PathBuf,
}

impl Local {
    /// Returns `None` if the path is in another file system. It need not exist.
    pub(crate) fn find(path: &Path, links: Links) -> Outcome<Option<Self>> {
        let shown = path.display().to_string();
        let (there, missing) = split(path, links).while_(format_args!("find {shown}"))?;
        let Some(mount) = containing(&there).while_(format_args!("find the mount of {shown}"))?
        else {
            return Ok(None);
        };
        let present = there.strip_prefix(&mount.mount_point).map_err(|_| {
            Failure::new(format!("the mount of {shown} has just been moved")).hint("try again")
        })?;
        let note = note_of(&mount)?.ok_or_else(|| {
            Failure::new(format!("cannot find the process that serves {shown}")).hint(
                "run the command as the user and in the container that mounted it, or name the volume by its META-URL",
            )
        })?;
        Ok(Some(Self {
            shown,
            note,
            present: present.to_owned(),
            missing,
            top: mount.mount_point,
            top_is_root: mount.shows_root,
            is_read_only: mount.is_read_only,
        }))
    }

    /// As [`Local::find`], for a path that must be in a mount.
    pub(crate) fn require(path: &Path, links: Links) -> Outcome<Self> {
        Self::find(path, links)?.ok_or_else(|| {
            not_mounted(path).hint("name the volume instead: helio://HOST/VOLUME PATH")
        })
    }

    /// As [`Local::require`], for a path that must exist.
    pub(crate) fn existing(path: &Path) -> Outcome<Self> {
        let local = Self::require(path, Links::Follow)?;
        if !local.exists() {
            return Err(Failure::no_file(&local.shown));
        }
        Ok(local)
    }

    pub(crate) fn exists(&self) -> bool {
        self.missing.as_os_str().is_empty()
    }

    pub(crate) fn is_mount_point(&self) -> bool {
        self.exists() && self.present.as_os_str().is_empty()
    }

    pub(crate) fn is_mount_root(&self) -> bool {
        self.is_mount_point() && self.top_is_root
    }
}

pub(crate) fn not_mounted(path: &Path) -> Failure {
    Failure::new(format!(
        "{} is not in a mount of heliofs on this machine",
        path.display()
    ))
}

/// The kernel reuses a device number while the process of an unmounted volume is still flushing,
/// so the newest note counts.
fn note_of(mount: &Containing) -> Outcome<Option<MountNote>> {
    Ok(super::all()?.into_iter().rfind(|note| {
        let is_there = match &note.device {
            Some(device) => *device == mount.device,
            None => note.mount_point == mount.mount_point,
        };
        let mut urls = parse_list(&note.url).into_iter().flatten();
        is_there && urls.any(|url| url.volume.as_ref() == Some(&mount.volume))
    }))
}

/// The part of a path that exists, with its links resolved, and the rest.
fn split(typed: &Path, links: Links) -> io::Result<(PathBuf, PathBuf)> {
    if typed.as_os_str().is_empty() {
        return Err(io::Error::other("the path is empty"));
    }
    let path: PathBuf = Path::new(".").join(typed).components().collect();
    let bytes = typed.as_os_str().as_encoded_bytes();
    let has_slash = bytes.ends_with(b"/") || bytes.ends_with(b"/.");
    for (depth, there) in path.ancestors().enumerate() {
        // Unlike stat, this does not ask a mount for the attributes of its root.
        let is_link = match fs::read_link(there) {
            Ok(_) => true,
            Err(error) => match error.kind() {
                ErrorKind::InvalidInput => false,
                ErrorKind::NotFound | ErrorKind::NotADirectory => continue,
                _ => return Err(error),
            },
        };
        let missing: PathBuf = path.components().skip(there.components().count()).collect();
        if missing.components().any(|it| it == Component::ParentDir) {
            break;
        }
        let keeps_link = is_link
            && depth == 0
            && links != Links::Open
            && (links == Links::Keep || !has_slash && containing(there)?.is_some());
        let there = match there.parent().zip(there.file_name()) {
            Some((parent, name)) if keeps_link || !is_link => canonical(parent)?.join(name),
            _ => canonical(there)?,
        };
        return Ok((there, missing));
    }
    Err(nix::errno::Errno::ENOENT.into())
}

/// The canonical path, if it leads to the same file. It does not from a working directory that a
/// mount covers or that another host has moved, nor through /proc/PID/root.
fn canonical(path: &Path) -> io::Result<PathBuf> {
    let canonical = fs::canonicalize(path)?;
    let identity = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino()));
    if canonical != path && identity(&canonical)? != identity(path)? {
        return Err(io::Error::other(format!(
            "{} is not the same directory as {}; write the absolute path that you mean",
            path.display(),
            canonical.display()
        )));
    }
    Ok(canonical)
}
