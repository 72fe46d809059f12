//! Put: a whole file, with the directories on its way.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{PUT_EXTENTS_MAX, PUT_NAMES_MAX, PUT_XATTRS_MAX};
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::{
    commit, copy_range, create, link, object, posix_acl, privileges, rename, set_attr, trash,
    unlink, upload, xattr,
};
use crate::keys;
use crate::records::{InodeRecord, Version};
use crate::txn::{OpError, OpResult, Txn};
use crate::view::View;

/// The mode of a new inode, and the umask that applies unless its directory has a default ACL.
#[derive(Clone, Copy)]
struct Mode {
    mode: u32,
    umask: u32,
}

impl Mode {
    /// `given`: 0 asks for what a program with `umask` gets, or with the usual one.
    fn of<V: View>(txn: &Txn<V>, kind: FileKind, given: u32, umask: Option<u32>) -> Self {
        const UMASK: u32 = 0o022;
        let widest = match kind {
            FileKind::Directory => 0o777,
            _ => 0o666,
        };
        let (mode, umask) = match given {
            0 if txn.has(Feature::ObjectUploads) => (widest, umask.unwrap_or(UMASK)),
            0 => (widest & !UMASK, 0),
            given => (given, 0),
        };
        Self { mode, umask }
    }
}

/// Puts a file or a directory. A file takes the place of another one, whose owner and permissions stay; directories on the way are made.
///
/// Refused: `NOT_SUPPORTED` below core level 9; `INVALID` when there is too much of anything; `NOT_DIRECTORY` for something else on the
/// way or in a directory's place; `IS_DIRECTORY` in a file's; what is there and not expected; and all that making, writing and
/// moving a file is refused for.
pub(crate) fn put<V: View>(txn: &mut Txn<V>, op: &v1::Put) -> OpResult {
    if !txn.settings()?.has(Feature::Objects) {
        return Err(FsError::NotSupported.into());
    }
    if (op.unnamed != 0 || op.umask.is_some()) && !txn.has(Feature::AtomicReplace) {
        return Err(FsError::NotSupported.into());
    }
    let fits = op.path.len() <= PUT_NAMES_MAX
        && op.extents.len() <= PUT_EXTENTS_MAX
        && op.segments.len() <= PUT_EXTENTS_MAX
        && op.xattrs.len() <= PUT_XATTRS_MAX
        && op.dropped_xattrs.len() <= PUT_XATTRS_MAX;
    let (Some((name, way)), true) = (op.path.split_last(), fits) else {
        return Err(FsError::Invalid.into());
    };
    txn.directory(Ino(op.directory))?;
    let is_in_upload = upload::is_open(txn, Ino(op.directory))? && way.is_empty();
    let mut parents = vec![Ino(op.directory)];
    let mut parent = Ino(op.directory);
    for (index, name) in way.iter().enumerate() {
        let is_known = op.remove || index < op.known_names as usize;
        parent = match txn.entry(parent, name)? {
            Some(entry) if entry.kind == FileKind::Directory => entry.ino,
            Some(_) => return Err(FsError::NotDirectory.into()),
            None if is_known => return Err(FsError::NotFound.into()),
            None => directory(txn, (parent, name), 0, object::MADE)?,
        };
        parents.push(parent);
    }
    let there = match txn.entry(parent, name)? {
        Some(entry) => Some((entry.ino, txn.named_inode(entry.ino)?)),
        None => None,
    };
    // First, so that the loser of two completions learns that and not of a failed condition.
    if op.from_parent != 0 && op.from_parent != parent.0 {
        upload::complete(txn, Ino(op.from_parent))?;
    }
    expect(op.expected, there.as_ref())?;
    if op.remove {
        let (_, removed) = there.ok_or(FsError::NotFound)?;
        return remove(txn, op, &parents, &removed);
    }
    let created = there.is_none();
    let mut reply = v1::Reply::default();
    let ino = match (op.kind(), there) {
        (FileKind::File, Some((_, inode))) if inode.is_directory() => {
            return Err(FsError::IsDirectory.into());
        }
        // Programs that have it open go on writing to it, and its other names stay its names.
        (FileKind::File, Some((ino, mut inode)))
            if op.source.is_some_and(|source| source.ino == ino.0) =>
        {
            expect(op.source, Some(&(ino, inode.clone())))?;
            txn.changeable(&inode)?;
            upload::protect(txn, ino, &inode)?;
            (inode.mtime, inode.ctime) = (txn.time, txn.time);
            txn.put_inode(ino, &inode)?;
            ino
        }
        (FileKind::File, there) => {
            let is_whole = is_in_upload && created && upload::makes_whole(op, name);
            txn.charges.is_join = is_whole;
            let ino;
            (ino, reply) = file(txn, op, (parent, name), there.as_ref())?;
            if is_whole {
                upload::note_whole(txn, ino)?;
            }
            ino
        }
        (FileKind::Directory, None) => {
            let why = match upload::begins(txn, op) {
                true => upload::OPEN,
                false => object::PUT,
            };
            directory(txn, (parent, name), op.mode, why)?
        }
        (FileKind::Directory, Some((ino, mut inode))) if inode.is_directory() => {
            txn.changeable(&inode)?;
            let is_of_program = match object::read(txn, ino)?.as_deref() {
                None | Some(object::KEPT | object::ADOPTED) => true,
                Some(object::MADE) => inode.attr_version != Version::default(),
                _ => false,
            };
            let why = if is_of_program && txn.has(Feature::ProgramDirectories) {
                object::ADOPTED
            } else {
                object::PUT
            };
            object::write(txn, ino, &mut inode, Bytes::from_static(why))?;
            ino
        }
        (FileKind::Directory, Some(_)) => return Err(FsError::NotDirectory.into()),
        _ => return Err(FsError::Invalid.into()),
    };
    describe(txn, op, ino)?;
    reply.attr = Some(txn.named_inode(ino)?.attr(ino));
    reply.parent = Some(txn.named_inode(parent)?.attr(parent));
    reply.created = created;
    Ok(reply)
}

/// Sets the ETag and the extended attributes.
fn describe<V: View>(txn: &mut Txn<V>, op: &v1::Put, ino: Ino) -> OpResult<()> {
    for name in &op.dropped_xattrs {
        let remove = v1::RemoveXattr {
            ino: ino.0,
            name: name.clone(),
            as_owner: false,
        };
        match xattr::remove(txn, &remove) {
            Ok(_) | Err(OpError::Refused(FsError::NoAttribute)) => {}
            Err(error) => return Err(error),
        }
    }
    for set in &op.xattrs {
        let set = v1::SetXattr {
            ino: ino.0,
            name: set.name.clone(),
            value: set.value.clone(),
            ..v1::SetXattr::default()
        };
        xattr::set(txn, &set)?;
    }
    // The record also tells that the metadata ends with this content.
    let has_metadata = txn.has(Feature::AtomicReplace) && !op.xattrs.is_empty();
    if op.kind() == FileKind::File && (has_metadata || !op.etag.is_empty()) {
        let mut inode = txn.named_inode(ino)?;
        let record = object::record(inode.data_seq, &op.etag);
        object::write(txn, ino, &mut inode, record)?;
    }
    Ok(())
}

/// Refuses to put something where there is not what was expected.
fn expect(
    expected: Option<v1::Expected>,
    there: Option<&(Ino, InodeRecord)>,
) -> Result<(), FsError> {
    match (expected, there) {
        (None, _) | (Some(v1::Expected { ino: 0, .. }), None) => Ok(()),
        (Some(v1::Expected { ino: 0, .. }), Some(_)) => Err(FsError::Exists),
        (Some(_), None) => Err(FsError::NotFound),
        (Some(expected), Some((ino, inode))) => {
            match (expected.ino, expected.data_seq) == (ino.0, inode.data_seq) {
                true => Ok(()),
                false => Err(FsError::Changed),
            }
        }
    }
}

fn directory<V: View>(
    txn: &mut Txn<V>,
    place: (Ino, &Bytes),
    mode: u32,
    why: &'static [u8],
) -> OpResult<Ino> {
    let mode = Mode::of(txn, FileKind::Directory, mode, None);
    let ino = make(txn, place, FileKind::Directory, mode)?;
    let mut inode = txn.named_inode(ino)?;
    object::write(txn, ino, &mut inode, Bytes::from_static(why))?;
    Ok(ino)
}

fn make<V: View>(
    txn: &mut Txn<V>,
    (parent, name): (Ino, &Bytes),
    kind: FileKind,
    Mode { mode, umask }: Mode,
) -> OpResult<Ino> {
    let create = v1::Create {
        parent: parent.0,
        name: name.clone(),
        kind: kind as i32,
        mode,
        umask,
        exclusive: true,
        ..v1::Create::default()
    };
    let made = create::create(txn, &create)?.attr;
    Ok(Ino(made.map_or(0, |attr| attr.ino)))
}

/// Makes the file, or takes the one that is named, and gives it its name.
fn file<V: View>(
    txn: &mut Txn<V>,
    op: &v1::Put,
    (parent, name): (Ino, &Bytes),
    there: Option<&(Ino, InodeRecord)>,
) -> OpResult<(Ino, v1::Reply)> {
    // A file that keeps another name or goes to the trash frees nothing.
    if let Some((old_ino, old)) = there
        && txn.has(Feature::ObjectUploads)
        && old.nlink == 1
        && !trash::keeps(txn, parent)?
    {
        txn.charges.replaced(*old_ino, old);
    }
    let (ino, at, called) = if op.from_parent == 0 {
        let called = match there {
            // Nobody sees this name: the command ends with the rename.
            Some(_) => format!("\x01put-{}", txn.position.seq).into(),
            None => name.clone(),
        };
        (bring(txn, op, (parent, &called))?, parent, called)
    } else {
        (
            adopt(txn, op, parent)?,
            Ino(op.from_parent),
            op.from_name.clone(),
        )
    };
    // A symbolic link's mode would let everybody write.
    if let Some(there) = there.filter(|(_, inode)| inode.kind == FileKind::File) {
        take_permissions(txn, ino, there)?;
    }
    if (at, &called) == (parent, name) {
        return Ok((ino, v1::Reply::default()));
    }
    let rename = v1::Rename {
        parent: at.0,
        name: called,
        new_parent: parent.0,
        new_name: name.clone(),
        ..v1::Rename::default()
    };
    Ok((ino, rename::rename(txn, &rename)?))
}

/// Makes a file with its content under a vacant name, or links the unnamed file there.
fn bring<V: View>(txn: &mut Txn<V>, op: &v1::Put, (parent, name): (Ino, &Bytes)) -> OpResult<Ino> {
    if op.unnamed == 0 {
        let mode = Mode::of(txn, FileKind::File, op.mode, op.umask);
        let ino = make(txn, (parent, name), FileKind::File, mode)?;
        fill(txn, op, ino)?;
        return Ok(ino);
    }
    let has_content = op.source.is_some() || !op.extents.is_empty();
    if has_content || txn.inode(Ino(op.unnamed))?.nlink != 0 {
        return Err(FsError::Invalid.into());
    }
    let link = v1::Link {
        ino: op.unnamed,
        parent: parent.0,
        name: name.clone(),
    };
    link::link(txn, &link)?;
    Ok(Ino(op.unnamed))
}

/// Gives a new file its content.
fn fill<V: View>(txn: &mut Txn<V>, op: &v1::Put, ino: Ino) -> OpResult<()> {
    match op.source {
        Some(_) if !op.extents.is_empty() => Err(FsError::Invalid.into()),
        Some(source) => share(txn, source, ino),
        None if op.extents.is_empty() => Ok(()),
        None => {
            let file = v1::FileCommit {
                ino: ino.0,
                extents: op.extents.clone(),
                ..v1::FileCommit::default()
            };
            commit::place(txn, &op.segments, &[file]).map(drop)
        }
    }
}

/// Gives a file that was prepared elsewhere the enclosure, group and ACL of a file that is made in `parent`.
fn adopt<V: View>(txn: &mut Txn<V>, op: &v1::Put, parent: Ino) -> OpResult<Ino> {
    let Mode { mode, umask } = Mode::of(txn, FileKind::File, op.mode, op.umask);
    let entry = txn.entry(Ino(op.from_parent), &op.from_name)?;
    let ino = entry.ok_or(FsError::Stale)?.ino;
    let (mut inode, dir) = (txn.named_inode(ino)?, txn.named_inode(parent)?);
    if inode.kind != FileKind::File || inode.nlink != 1 {
        return Err(FsError::Invalid.into());
    }
    txn.changeable(&inode)?;
    upload::release(txn, (Ino(op.from_parent), parent), ino, &mut inode)?;
    (inode.enclosure, inode.mode) = (dir.enclosure, mode & 0o7777);
    xattr::erase(txn, ino, &mut inode, posix_acl::ACCESS)?;
    create::inherit_acl(txn, (parent, &dir), ino, &mut inode, umask)?;
    txn.put_inode(ino, &inode)?;
    let group = v1::SetAttr {
        ino: ino.0,
        gid: Some(match dir.mode & privileges::SETGID {
            0 => txn.caller.gid,
            _ => dir.gid,
        }),
        ..v1::SetAttr::default()
    };
    set_attr::set_attr(txn, &group)?;
    Ok(ino)
}

/// Gives a file the owner, mode and ACL of the one that it replaces. Without the ACL its mask would become the group's rights.
fn take_permissions<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    (old_ino, old): &(Ino, InodeRecord),
) -> OpResult<()> {
    let mut inode = txn.named_inode(ino)?;
    if old.has(AttrFlag::Acl) || inode.has(AttrFlag::Acl) {
        match txn.get_bytes(&keys::xattr(txn.volume, *old_ino, posix_acl::ACCESS))? {
            Some(acl) => xattr::write(txn, ino, &mut inode, posix_acl::ACCESS, acl)?,
            None => xattr::erase(txn, ino, &mut inode, posix_acl::ACCESS)?,
        }
        txn.put_inode(ino, &inode)?;
    }
    // Setuid and setgid go, as at any change of owner.
    let like = v1::SetAttr {
        ino: ino.0,
        mode: Some(old.mode),
        uid: Some(old.uid),
        gid: Some(old.gid),
        ..v1::SetAttr::default()
    };
    set_attr::set_attr(txn, &like).map(drop)
}

/// Gives a new file the content of another one.
fn share<V: View>(txn: &mut Txn<V>, source: v1::Expected, target: Ino) -> OpResult<()> {
    let inode = txn.inode(Ino(source.ino))?;
    if inode.data_seq != source.data_seq {
        return Err(FsError::Changed.into());
    }
    let copy = v1::CopyRange {
        source: source.ino,
        target: target.0,
        length: inode.size,
        ..v1::CopyRange::default()
    };
    match copy_range::copy_range(txn, &copy)?.value == inode.size {
        true => Ok(()),
        false => Err(FsError::FileTooLarge.into()),
    }
}

/// Removes what is named last in the last of `parents`, and then those of them that nothing needs.
///
/// A gateway asks for emptied directories to be kept and hidden with [`object::KEPT`] as the ETag.
/// Earlier ones do not, and could not remove a bucket with a directory that no listing shows.
fn remove<V: View>(
    txn: &mut Txn<V>,
    op: &v1::Put,
    parents: &[Ino],
    removed: &InodeRecord,
) -> OpResult {
    let is_directory = op.kind() == FileKind::Directory;
    match removed.is_directory() {
        true if !is_directory => return Err(FsError::IsDirectory.into()),
        false if is_directory => return Err(FsError::NotDirectory.into()),
        _ => {}
    }
    let unlink = |txn: &mut Txn<V>, parent: Ino, name: &Bytes, directory| {
        let unlink = v1::Unlink {
            parent: parent.0,
            name: name.clone(),
            directory,
        };
        unlink::unlink(txn, &unlink)
    };
    let keeps_settings = txn.has(Feature::ObjectUploads) && op.etag == object::KEPT;
    let mut reply = None;
    for (index, (parent, name)) in parents.iter().zip(&op.path).enumerate().rev() {
        let is_last = index + 1 == op.path.len();
        let Some(entry) = txn.entry(*parent, name)? else {
            break;
        };
        let mut inode = txn.named_inode(entry.ino)?;
        if inode.is_directory() && inode.size > 0 {
            if is_last {
                txn.changeable(&inode)?;
                let why = match object::read(txn, entry.ino)?.as_deref() {
                    Some(object::PUT | object::DELETED) if keeps_settings => object::DELETED,
                    Some(object::ADOPTED) => object::KEPT,
                    // Only a directory that a PUT has made may go with its last object.
                    None | Some(object::KEPT) if txn.has(Feature::ProgramDirectories) => break,
                    _ => object::MADE,
                };
                object::write(txn, entry.ino, &mut inode, Bytes::from_static(why))?;
            }
            break;
        }
        if !is_last && index < op.known_names as usize {
            break;
        }
        // An administrator's quota or token must outlive the objects in its directory.
        let is_limited = inode.quota == entry.ino || inode.enclosure == entry.ino;
        let stays = match is_last {
            true => keeps_settings && is_directory && is_limited,
            false if keeps_settings && is_limited => true,
            false => match object::read(txn, entry.ino)?.as_deref() {
                Some(object::MADE) => keeps_settings && inode.attr_version != Version::default(),
                Some(object::DELETED) => false,
                _ => true,
            },
        };
        if stays {
            if is_last {
                txn.changeable(&inode)?;
                object::write(txn, entry.ino, &mut inode, Bytes::from_static(object::KEPT))?;
            }
            if keeps_settings {
                // `parents[n + 1]` is the directory of the n-th name.
                let emptied = parents.iter().take(index + 2);
                let emptied: Vec<_> = emptied.skip(op.known_names as usize + 1).collect();
                hide(txn, emptied.into_iter().rev().copied())?;
            }
            break;
        }
        let done = unlink(txn, *parent, name, inode.is_directory())?;
        reply.get_or_insert(done);
    }
    Ok(reply.unwrap_or_default())
}

/// Takes an emptied directory and those above it out of listings, except those that were put.
/// Clients delete a tree by deleting the keys that they listed, and expect no new keys from that.
fn hide<V: View>(txn: &mut Txn<V>, upwards: impl Iterator<Item = Ino>) -> OpResult<()> {
    for ino in upwards {
        match object::read(txn, ino)? {
            Some(record) if record != object::MADE && record != object::DELETED => {}
            _ => {
                let mut inode = txn.named_inode(ino)?;
                object::write(txn, ino, &mut inode, Bytes::from_static(object::KEPT))?;
            }
        }
    }
    Ok(())
}
