//! Finds the paths of inodes.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::names::SNAPSHOTS;
use heliofs_proto::v1::{AttrFlag, FileKind, FsError};
use heliofs_sdk::{Error, Result};
use meta_client::{ClientError, Session};

/// Entries of a directory in one response.
const ENTRIES: u32 = 1024;

/// Inodes whose paths are asked for at once.
const ASKED: usize = 32;

/// One path for each of these inodes that has a name, and all paths for those in snapshots.
pub(crate) async fn paths(
    session: &Session,
    inos: BTreeSet<u64>,
) -> Result<BTreeMap<u64, Vec<String>>> {
    let (mut paths, mut of_snapshots) = (BTreeMap::new(), BTreeSet::new());
    let asked = futures::stream::iter(inos).map(|ino| async move {
        // Unlike a question about the attributes, this one recalls no delegation.
        let path = session.path_of(Ino(ino)).await?;
        let may_be_shared = path.as_deref().is_none_or(is_in_snapshots)
            && unless_removed(session.get_attr(Ino(ino)).await)?
                .is_some_and(|(it, _)| it.flags & AttrFlag::Snapshot as u32 != 0);
        Ok::<_, Error>((ino, path, may_be_shared))
    });
    let asked: Vec<_> = asked.buffer_unordered(ASKED).try_collect().await?;
    for (ino, path, may_be_shared) in asked {
        if may_be_shared {
            of_snapshots.insert(ino);
        } else if let Some(path) = path {
            paths.insert(ino, vec![path]);
        }
    }
    if !of_snapshots.is_empty() {
        paths.extend(search_snapshots(session, &of_snapshots).await?);
    }
    Ok(paths)
}

fn is_in_snapshots(path: &str) -> bool {
    path.split('/').nth(1) == Some(SNAPSHOTS)
}

/// A file that snapshots share knows only one of its directories, so this reads all of them.
async fn search_snapshots(
    session: &Session,
    inos: &BTreeSet<u64>,
) -> Result<BTreeMap<u64, Vec<String>>> {
    let top = unless_removed(session.lookup(Ino::ROOT, SNAPSHOTS.into()).await)?;
    let mut pending = Vec::from_iter(top.map(|(it, _)| (it.ino, format!("/{SNAPSHOTS}"))));
    let mut paths = BTreeMap::<u64, Vec<String>>::new();
    while let Some((directory, path)) = pending.pop() {
        let mut after = Some(0);
        while let Some(cookie) = after {
            let page = session.read_dir(Ino(directory), cookie, ENTRIES, false);
            let Some((page, _)) = unless_removed(page.await)? else {
                break;
            };
            for entry in &page.entries {
                let path = || format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                if entry.kind() == FileKind::Directory {
                    pending.push((entry.ino, path()));
                } else if inos.contains(&entry.ino) {
                    paths.entry(entry.ino).or_default().push(path());
                }
            }
            after = page
                .entries
                .last()
                .filter(|_| !page.end)
                .map(|it| it.cookie);
        }
    }
    paths.values_mut().for_each(|it| it.sort());
    Ok(paths)
}

fn unless_removed<T>(result: std::result::Result<T, ClientError>) -> Result<Option<T>> {
    match result {
        Err(ClientError::Verdict(FsError::NotFound | FsError::Stale)) => Ok(None),
        other => Ok(Some(other?)),
    }
}
