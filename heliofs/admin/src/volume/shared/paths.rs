//! Paths inside a volume, and the inodes that they lead to.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use heliofs_proto::v1::Attr;
use heliofs_sdk::Result;
use meta_client::Session;

/// A path inside a volume.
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

/// The attributes of the inode at a path relative to the volume's root, or `None` if there is none.
pub async fn walk(session: &Session, inside: &Path) -> Result<Option<Attr>> {
    let path = Bytes::copy_from_slice(inside.as_os_str().as_encoded_bytes());
    let components = inside.components().count();
    let (attrs, _) = session.walk(path).await?;
    Ok(attrs.into_iter().nth(components))
}
