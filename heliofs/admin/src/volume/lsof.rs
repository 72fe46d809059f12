//! Lists the files that clients have open or locked.

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::Session;
use serde::Serialize;

use super::holders::Holder;
use super::paths::{self, Place};
use super::shared::names;

/// One client's use of one file.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct OpenFile {
    /// The file's inode.
    pub inode: u64,
    /// Its path in the volume, or `None` if it has been unlinked. A file that snapshots share is listed for each.
    pub path: Option<String>,
    /// The client, and its locks on the file.
    #[serde(flatten)]
    pub holder: Holder,
}

/// Lists the open and locked files at and below `places`.
///
/// # Errors
///
/// Fails if a path does not exist or the cluster cannot be reached.
pub async fn open_files(target: &Target, places: &[Place]) -> Result<Vec<OpenFile>> {
    let session = target.session(true).await?;
    let found = find(&session, target, places).await;
    session.detach().await;
    found
}

/// What is open at and below the places; paths are those inside the volume.
async fn find(session: &Session, target: &Target, places: &[Place]) -> Result<Vec<OpenFile>> {
    let mut found: Vec<OpenFile> = Vec::new();
    let mut directories = Vec::new();
    for place in places {
        let path = paths::resolve(session, &place.inside).await?;
        // Whoever holds back what is done there tells of it first.
        let attr = paths::find(session, &path)
            .await?
            .ok_or_else(|| Error::no_file(&place.shown))?;
        if attr.kind() == FileKind::Directory {
            directories.push(path.relative().to_string_lossy().into_owned());
            continue;
        }
        let asked = target
            .cluster
            .list_opens(&target.volume, Some(Ino(attr.ino)));
        let holders = Holder::all(asked.await?);
        found.extend(holders.map(|(ino, holder)| OpenFile {
            inode: ino,
            path: Some(path.to_string()),
            holder,
        }));
    }
    if directories.is_empty() {
        return Ok(found);
    }
    let all: Vec<_> = Holder::all(target.cluster.list_opens(&target.volume, None).await?).collect();
    let paths = names::paths(session, all.iter().map(|(ino, _)| *ino).collect()).await?;
    for (ino, holder) in all {
        let named = paths
            .get(&ino)
            .map(|it| it.iter().cloned().map(Some).collect());
        let mut named: Vec<Option<String>> = named.unwrap_or_else(|| vec![None]);
        named.retain(|path| directories.iter().any(|it| is_below(it, path.as_deref())));
        found.extend(named.into_iter().map(|path| OpenFile {
            inode: ino,
            path,
            holder: holder.clone(),
        }));
    }
    Ok(found)
}

/// Whether a path, of a file that may have none, is in a directory of the volume; "" is the root, in which all are.
fn is_below(directory: &str, path: Option<&str>) -> bool {
    if directory.is_empty() {
        return true;
    }
    let rest = path.and_then(|path| path.strip_prefix('/')?.strip_prefix(directory));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_holds_what_is_below_it_and_not_what_begins_alike() {
        assert!(is_below("a/b", Some("/a/b/c")));
        assert!(!is_below("a/b", Some("/a/bc")));
        assert!(!is_below("a", None));
        assert!(is_below("", None));
    }
}
