//! The trash: what loses its last name is kept below `/.trash` for `trash_days`, by the hour of its removal.
//!
//! `/.trash/2026-11-22-07/<parent>-<inode>-<name>`: ordinary directories and entries, root's alone, which rename takes out again and
//! `RemoveTree` removes for good. If root has put something there under that name, the parent's number gets a zero in front, or several. A driver removes hours that
//! are over.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, UnixNanos};
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::v1::{self, AttrFlag};

use super::reserve::{self, Resource};
use super::{create, dir, upload};
use crate::keys;
use crate::limits::{TRASH_DEPTH_MAX, TRASH_NAMES_MAX};
use crate::records::InodeRecord;
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// The trash's name in the root.
pub const NAME: &[u8] = heliofs_proto::names::TRASH.as_bytes();

/// How the names of symlinks in an hour begin that list, as their targets, what entries of the trash can't hold: names of files that
/// lived on under others, and names that were cut. `<parent>-<inode>-<name>`, with slashes between them. The leader makes them.
pub const NAMES: &[u8] = b"names-";

/// Nobody but root looks at what others have removed.
const MODE: u32 = 0o700;

/// `YYYY-MM-DD-HH`: what else lies in the trash is somebody's own. Order of these names is order of time.
#[doc(hidden)]
pub fn is_hour(name: &[u8]) -> bool {
    name.len() == 13
        && name.iter().enumerate().all(|(at, byte)| match at {
            4 | 7 | 10 => *byte == b'-',
            _ => byte.is_ascii_digit(),
        })
}

/// Refuses (`NOT_PERMITTED`) to make, remove or rename the trash itself while the volume has one.
pub(crate) fn protect<V: View>(txn: &mut Txn<V>, parent: Ino, name: &[u8]) -> OpResult<()> {
    if parent == Ino::ROOT && name == NAME && txn.settings()?.trash_days > 0 {
        return Err(FsError::NotPermitted.into());
    }
    Ok(())
}

/// Rejects a change that admits other users than root, as `chown -R` or `chmod -R` would, if `ino`
/// is the trash. It has files of private directories, and [`keeps`] nothing with another owner.
pub(crate) fn keep_private<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &InodeRecord,
) -> OpResult<()> {
    if inode.parent == Ino::ROOT
        && inode.is_directory()
        && txn.has(Feature::LastingTrash)
        && txn.settings()?.trash_days > 0
        && txn.entry(Ino::ROOT, NAME)?.is_some_and(|it| it.ino == ino)
    {
        return Err(FsError::NotPermitted.into());
    }
    Ok(())
}

/// Whether what loses its last name in `parent` goes to the trash.
///
/// Not what is in the trash already, nor what is in an enclosure, which it can't leave. Removing must work in a full volume, so
/// the trash's directories may exceed the inode limit. Before that feature, nothing is kept without room for them.
pub(crate) fn keeps<V: View>(txn: &mut Txn<V>, parent: Ino) -> OpResult<bool> {
    let settings = txn.settings()?;
    if settings.trash_days == 0 {
        return Ok(false);
    }
    let directory = txn.named_inode(parent)?;
    // Parts of an upload were never objects, and would be charged beside the one that they became.
    if directory.enclosure != Ino(0) || upload::is_upload(txn, parent, &directory)? {
        return Ok(false);
    }
    let used = txn.counters()?.used_inodes + 2;
    let is_full = match txn.has(Feature::DelegationTerms) {
        // An idle reservation must not make a removal permanent.
        true => settings.inodes_max != 0 && used > settings.inodes_max,
        false => reserve::exceeds(txn, None, Resource::Inodes, used, settings.inodes_max)?,
    };
    if is_full && !txn.has(Feature::LastingTrash) {
        return Ok(false);
    }
    let Some(entry) = txn.entry(Ino::ROOT, NAME)? else {
        return Ok(true);
    };
    let trash = txn.named_inode(entry.ino)?;
    if !trash.is_directory() || trash.uid != 0 {
        // Somebody's own, from a time when the volume had no trash: what others remove is not handed to him.
        return Ok(false);
    }
    Ok(locate(txn, entry.ino, parent)? == Place::Tree)
}

/// Where a directory is.
#[derive(PartialEq, Eq)]
enum Place {
    /// Below the root and outside the trash.
    Tree,
    /// In a tree that has no name any more.
    Detached,
    /// The trash, an hour, or a directory that root has made there.
    Trash,
    /// In a tree that was moved to the trash.
    Trashed,
}

fn locate<V: View>(txn: &Txn<V>, trash: Ino, directory: Ino) -> OpResult<Place> {
    let (mut at, mut inside) = (directory, Place::Trash);
    for _ in 0..TRASH_DEPTH_MAX {
        if at == trash {
            return Ok(inside);
        }
        if at == Ino::ROOT {
            break;
        }
        let inode = ancestor(txn, at)?;
        if inode.nlink == 0 {
            return Ok(Place::Detached);
        }
        if inode.has(AttrFlag::Trashed) {
            inside = Place::Trashed;
        }
        at = inode.parent;
    }
    Ok(Place::Tree)
}

/// The trash, if the caller is a program and must therefore leave it alone.
fn closed_to_caller<V: View>(txn: &Txn<V>) -> OpResult<Option<Ino>> {
    if !txn.caller.is_program || !txn.has(Feature::LastingTrash) || txn.settings()?.trash_days == 0
    {
        return Ok(None);
    }
    Ok(txn.entry(Ino::ROOT, NAME)?.map(|it| it.ino))
}

/// Reads a directory without waiting for its holder, since no deferred operation gives a directory
/// another parent. Two mounts that each hold an ancestor of the other's directory would deadlock.
fn ancestor<V: View>(txn: &Txn<V>, ino: Ino) -> OpResult<InodeRecord> {
    if txn.has(Feature::DelegationTerms)
        && let Some(inode) = txn.get(&keys::inode(txn.volume, ino))?
    {
        return Ok(inode);
    }
    txn.named_inode(ino)
}

/// Gives an inode, whose entry `name` of `parent` was just removed, its place in the trash, and writes it. The directories that
/// changed by it are named in the reply.
pub(crate) fn take<V: View>(
    txn: &mut Txn<V>,
    (parent, name): (Ino, &Bytes),
    ino: Ino,
    inode: &mut InodeRecord,
    reply: &mut v1::Reply,
) -> OpResult<()> {
    let (trash, made) = directory(txn, Ino::ROOT, &Bytes::from_static(NAME))?;
    if made {
        reply.forget.push(Ino::ROOT.0);
    }
    let hour = Bytes::from(hour_name(txn.time));
    let (hour, made) = directory(txn, trash, &hour)?;
    if made {
        reply.forget.push(trash.0);
    }
    reply.forget.push(hour.0);
    let kept = free_name(txn, hour, &format!("{}-{}-", parent.0, ino.0), name)?;
    let mut dir = txn.directory(hour)?;
    dir::add_entry(txn, hour, &mut dir, &kept, ino, inode.kind)?;
    txn.put_inode(hour, &dir)?;
    inode.parent = hour;
    inode.ctime = txn.time;
    if txn.has(Feature::LastingTrash) {
        inode.flags |= AttrFlag::Trashed as u32;
    }
    txn.put_inode(ino, inode)?;
    Ok(())
}

/// Rejects a program's new entry in a directory that was removed, as a volume without a trash does.
/// Nobody would find the entry, and it would expire.
pub(crate) fn protect_removed<V: View>(txn: &Txn<V>, directory: Ino) -> OpResult<()> {
    match closed_to_caller(txn)? {
        Some(trash) if locate(txn, trash, directory)? == Place::Trashed => {
            Err(FsError::NotFound.into())
        }
        _ => Ok(()),
    }
}

/// Rejects a program's removal from `directory` if that is in the trash. Otherwise one
/// `rsync --delete` of the root would remove the files and then their copies.
pub(crate) fn protect_contents<V: View>(txn: &Txn<V>, directory: Ino) -> OpResult<()> {
    if let Some(trash) = closed_to_caller(txn)?
        && matches!(
            locate(txn, trash, directory)?,
            Place::Trash | Place::Trashed
        )
        && ancestor(txn, trash)?.uid == 0
    {
        return Err(FsError::NotPermitted.into());
    }
    Ok(())
}

/// `prefix` and `name` in `hour`, cut to fit; below core level 7 whether it is taken or not (`remove_tree` can cope).
fn free_name<V: View>(txn: &Txn<V>, hour: Ino, prefix: &str, name: &[u8]) -> OpResult<Bytes> {
    let with = |zeros: usize| {
        let mut kept = vec![b'0'; zeros];
        kept.extend_from_slice(prefix.as_bytes());
        let room = NAME_BYTES_MAX - kept.len();
        kept.extend_from_slice(&name[..name.len().min(room)]);
        Bytes::from(kept)
    };
    if txn.settings()?.has(Feature::TrashRenaming) {
        for zeros in 0..TRASH_NAMES_MAX {
            let kept = with(zeros);
            if txn.entry(hour, &kept)?.is_none() {
                return Ok(kept);
            }
        }
    }
    Ok(with(0))
}

/// A directory of the trash; whether it had to be made.
fn directory<V: View>(txn: &mut Txn<V>, parent: Ino, name: &Bytes) -> OpResult<(Ino, bool)> {
    if let Some(entry) = txn.entry(parent, name)? {
        txn.directory(entry.ino)?;
        return Ok((entry.ino, false));
    }
    let ino = create::plain_directory(txn, parent, name, MODE)?;
    Ok((ino, true))
}

/// `2026-11-22-07`, UTC.
pub fn hour_name(time: UnixNanos) -> String {
    chrono::DateTime::from_timestamp_nanos(time.0)
        .format("%Y-%m-%d-%H")
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hours_are_named_as_a_calendar_does() {
        for (seconds, name) in [
            (0, "1970-01-01-00"),
            (951_782_399, "2000-02-28-23"),
            (951_782_400, "2000-02-29-00"),
            (4_107_542_399, "2100-02-28-23"),
            (4_107_542_400, "2100-03-01-00"),
            (1_795_330_800, "2026-11-22-07"),
            (-1, "1969-12-31-23"),
        ] {
            assert_eq!(hour_name(UnixNanos(seconds * 1_000_000_000)), name);
        }
        assert_eq!(hour_name(UnixNanos(-1)), "1969-12-31-23");
        assert_eq!(hour_name(UnixNanos(i64::MIN)), "1677-09-21-00");
        assert_eq!(hour_name(UnixNanos(i64::MAX)), "2262-04-11-23");
    }
}
