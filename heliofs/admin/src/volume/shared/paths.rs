//! Paths inside a volume, and the inodes that they lead to.

use std::path::{Component, Path, PathBuf};

use heliofs_proto::v1::{Attr, FileKind};
use heliofs_sdk::internal::VolumePath;
use heliofs_sdk::{Error, Result};
use meta_client::Session;

/// A path inside a volume. Symbolic links in it are not followed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// How results and errors name it, such as the path in a mount that a user typed.
    pub shown: String,
    /// The path relative to the volume's root, without a leading slash. The root itself is empty.
    pub inside: PathBuf,
}

impl Place {
    /// The place at `path`, which starts at the volume's root with or without a leading slash.
    pub fn new(path: &str) -> Self {
        Self {
            shown: path.to_owned(),
            inside: PathBuf::from(path.trim_matches('/')),
        }
    }
}

/// The attributes of the inode at a path from the volume's root, or `None` if there is none.
/// Symbolic links are not followed, so nothing exists below one, not even `..`.
pub async fn walk(session: &Session, inside: &Path) -> Result<Option<Attr>> {
    match try_resolve(session, inside).await? {
        Some(path) => find(session, &path).await,
        None => Ok(None),
    }
}

/// The attributes of the inode at `path`, or `None` if there is none.
pub(crate) async fn find(session: &Session, path: &VolumePath) -> Result<Option<Attr>> {
    let (attrs, _) = session.walk(path.to_bytes()).await?;
    Ok(attrs.into_iter().nth(path.depth()))
}

/// As [`VolumePath::parse`], but also accepts `..` after a directory. The result need not exist.
#[doc(hidden)]
pub async fn resolve(session: &Session, typed: &Path) -> Result<VolumePath> {
    let resolved = try_resolve(session, typed).await?;
    resolved.ok_or_else(|| Error::no_file(Path::new("/").join(typed).display()))
}

/// Returns `None` if `..` follows anything but a directory. After a symbolic link, dropping the name
/// would lead to another directory than the same path does in a mount.
async fn try_resolve(session: &Session, typed: &Path) -> Result<Option<VolumePath>> {
    let mut path = VolumePath::default();
    for component in typed.components() {
        if component != Component::ParentDir {
            path = path.join(component)?;
        } else if let Some((parent, _)) = path.split_last() {
            let found = find(session, &path).await?;
            if found.is_none_or(|it| it.kind() != FileKind::Directory) {
                return Ok(None);
            }
            path = parent;
        }
    }
    Ok(Some(path))
}
