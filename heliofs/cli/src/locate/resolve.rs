//! Decides whether a word is a META-URL, a saved name or a path in a mount, and which clusters and
//! access token it stands for. [`super::paths`] adds the paths inside the volume.

use std::path::{Path, PathBuf};

use heliofs_proto::ids::Ino;

use crate::locate::connect::Access;
use crate::locate::mounts::MountNote;
use crate::locate::mounts::local::{Links, Local};
use crate::locate::saved::{self, Saved};
use crate::show::failure::{Failure, Outcome};

/// What a command does with its target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// It only reads the tree, which may be that of a `mount --at`.
    Inspect,
    /// It changes the volume, or needs its cluster, trash or backup.
    Manage,
    /// It removes the path, so a symbolic link always means the link itself.
    Remove,
}

/// How a volume or a cluster is named.
pub(crate) enum Name {
    /// Any other word. It is parsed when the clusters are contacted.
    Url(String),
    Saved(Box<Saved>),
    Path(Box<Local>),
}

/// The clusters that a name stands for.
pub(crate) struct Resolved {
    pub(crate) url: String,
    pub(crate) access: Access,
    /// Where the current addresses of the nodes are kept.
    pub(super) nodes_file: Option<PathBuf>,
}

impl Name {
    /// Reads an argument that usually is a META-URL, so a saved name wins over a file.
    pub(crate) fn of_volume(word: &str) -> Outcome<Self> {
        if let Some(saved) = saved::find(word)? {
            return Ok(Self::Saved(saved.into()));
        }
        if word.is_empty() || word.contains("://") {
            return Ok(Self::Url(word.to_owned()));
        }
        // A mistyped name must not select the volume of the working directory.
        match Local::find(word.as_ref(), Links::Follow)?.filter(Local::exists) {
            Some(local) => Ok(Self::Path(local.into())),
            None => Ok(Self::Url(word.to_owned())),
        }
    }

    /// Reads an argument that usually is a path, so a file wins over a saved name.
    pub(crate) fn of_path(word: &str) -> Outcome<Self> {
        if names_volume(word)? {
            return Self::of_volume(word);
        }
        Ok(Self::Path(Local::existing(word.as_ref())?.into()))
    }

    /// As [`Name::of_volume`], but a word with a slash is a path even if nothing is there any more.
    pub(crate) fn of_deleted(word: &str) -> Outcome<Self> {
        if word.contains("://") || !word.contains('/') {
            return Self::of_volume(word);
        }
        Ok(Self::Path(
            Local::require(word.as_ref(), Links::Follow)?.into(),
        ))
    }

    /// A token or CA in `given` overrides that of the saved name or the mount.
    pub(crate) fn resolve(&self, given: &Access, intent: Intent) -> Outcome<Resolved> {
        match self {
            Self::Url(url) => Ok(Resolved {
                url: url.clone(),
                access: given.clone(),
                nodes_file: None,
            }),
            Self::Saved(saved) => Ok(Resolved {
                url: saved.meta.clone(),
                access: given
                    .or_file(Some(saved.token_file.clone()))
                    .or_ca(saved.tls_ca.clone()),
                nodes_file: Some(saved.nodes_file.clone()),
            }),
            Self::Path(local) => of_mount(&local.note, given, intent),
        }
    }
}

/// The clusters of a mount.
pub(super) fn of_mount(note: &MountNote, given: &Access, intent: Intent) -> Outcome<Resolved> {
    let given = match &note.at {
        None => given,
        // Its temporary node knows none of the cluster's tokens and certificates.
        Some(_) if intent == Intent::Inspect => &Access::default(),
        Some(at) => {
            return Err(Failure::new(format!(
                "{} shows the backup as of {at}, but this command needs the live volume",
                note.mount_point.display()
            ))
            .hint("name the volume by its META-URL, or by a path in a mount without --at"));
        }
    };
    Ok(Resolved {
        url: note.current_url()?,
        access: given
            .or_file(note.token_file.clone())
            .or_ca(note.tls_ca.clone()),
        nodes_file: None,
    })
}

/// Whether a word that could be a path is a META-URL, or a saved name that no file here has.
pub(crate) fn names_volume(word: &str) -> Outcome<bool> {
    let is_absent = || {
        let found = Path::new(word).symlink_metadata();
        found.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
    };
    Ok(word.starts_with("helio://") || saved::find(word)?.is_some() && is_absent())
}

/// For commands that delete, rewind or expose all of a volume. It rejects a path other than the
/// volume's root, because whoever types one may expect the command to stop at that directory.
pub(crate) fn require_whole(word: &str) -> Outcome {
    let Name::Path(local) = Name::of_volume(word)? else {
        return Ok(());
    };
    let url = of_mount(&local.note, &Access::default(), Intent::Manage)?.url;
    let why = match local
        .is_mount_root()
        .then(|| local.note.root())
        .transpose()?
    {
        Some(Some(Ino::ROOT)) => return Ok(()),
        Some(None) => "its mount does not say whether it shows all of it",
        _ => "that is only a part of it",
    };
    Err(Failure::usage(format!(
        "this command applies to the whole volume of {word}, but {why}"
    ))
    .hint(format!("if you mean the whole volume, write {url}")))
}
