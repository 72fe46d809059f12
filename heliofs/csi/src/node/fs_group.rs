//! Gives a pod's `fsGroup` access to a volume.
//!
//! The driver does this instead of the kubelet, which would walk the whole volume again each time
//! that it refreshes the volume's secrets. The walk goes by inode numbers, so that a pod cannot
//! redirect it with a symbolic link.

use futures::{StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, Attr, AttrFlag, FileKind, FsError, command::Op};
use meta_client::ClientError;

use crate::backend::{Backend, bytes};
use crate::controller::MARKER;

const ENTRIES_PER_PAGE: u32 = 1024;
const CHANGES_AT_ONCE: usize = 32;

/// Behaves like `fsGroupChangePolicy: OnRootMismatch`. The root changes last, so that an
/// interrupted walk is repeated.
pub(super) async fn apply(backend: &Backend, root: u64, group: u32) -> Result<(), ClientError> {
    let root = backend.session.get_attr(Ino(root)).await?.0;
    if change(&root, group).is_none() {
        return Ok(());
    }
    let mut pending = vec![(root.ino, 0)];
    while let Some((directory, after)) = pending.pop() {
        let listed = backend
            .session
            .read_dir(Ino(directory), after, ENTRIES_PER_PAGE, true);
        let Some((page, _)) = unless_removed(listed.await)? else {
            continue;
        };
        if let Some(last) = page.entries.last().filter(|_| !page.end) {
            pending.push((directory, last.cookie));
        }
        let mut found = Vec::new();
        for entry in page.entries {
            // The trash holds the files of other volumes, and only root may read it.
            if directory == Ino::ROOT.0 && heliofs_proto::names::is_reserved_in_root(&entry.name) {
                continue;
            }
            let attr = match entry.attr {
                Some(attr) => Some(attr),
                None => {
                    unless_removed(backend.session.get_attr(Ino(entry.ino)).await)?.map(|it| it.0)
                }
            };
            if let Some(attr) = attr
                && !is_other_claim(backend, &attr).await?
            {
                found.push(attr);
            }
        }
        let directories = found.iter().filter(|it| it.kind() == FileKind::Directory);
        pending.extend(directories.map(|it| (it.ino, 0)));
        futures::stream::iter(found)
            .map(|attr| grant(backend, attr, group))
            .buffer_unordered(CHANGES_AT_ONCE)
            .try_collect::<()>()
            .await?;
    }
    grant(backend, root, group).await
}

/// A static volume may contain provisioned ones, whose pods have groups of their own.
async fn is_other_claim(backend: &Backend, attr: &Attr) -> Result<bool, ClientError> {
    if attr.kind() != FileKind::Directory || attr.flags & AttrFlag::Xattr as u32 == 0 {
        return Ok(false);
    }
    let marker = backend.session.try_get_xattr(Ino(attr.ino), bytes(MARKER));
    Ok(unless_removed(marker.await)?.is_some_and(|it| it.0.is_some()))
}

async fn grant(backend: &Backend, attr: Attr, group: u32) -> Result<(), ClientError> {
    match change(&attr, group) {
        Some(set) => unless_removed(backend.change(Op::SetAttr(set)).await).map(drop),
        None => Ok(()),
    }
}

/// The change that the kubelet would make, unless there is nothing to change.
fn change(attr: &Attr, group: u32) -> Option<v1::SetAttr> {
    let bits = match attr.kind() {
        FileKind::Symlink => return None,
        _ if attr.flags & AttrFlag::Snapshot as u32 != 0 => return None,
        FileKind::Directory => 0o2770,
        _ => 0o660,
    };
    (attr.gid != group || attr.mode & bits != bits).then(|| v1::SetAttr {
        ino: attr.ino,
        gid: Some(group),
        mode: Some(attr.mode | bits),
        ..v1::SetAttr::default()
    })
}

/// Other pods may remove files during the walk.
fn unless_removed<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => Ok(None),
        other => other.map(Some),
    }
}
