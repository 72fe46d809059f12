//! CloneFiles: copies many files into a directory by sharing their extents.
//!
//! The inodes of snapshots never change, so a snapshot needs only an entry for a file that an
//! earlier one has copied and that has not changed since.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::LINKS_MAX;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::erase::offset_of;
use super::segments::Balance;
use super::{create, dir, extents, object, trash, xattr};
use crate::change::Corruption;
use crate::inline;
use crate::keys::{self, Tag};
use crate::limits::{
    EXTENTS_PER_COPY, IN_PLACE_RECORDS_MAX, INODES_PER_COMMAND, XATTRS_PER_INODE_MAX,
};
use crate::records::{ExtentRecord, InodeRecord, NameRecord, Record, SNAPSHOT, Version};
use crate::txn::{OpError, OpResult, Txn};
use crate::view::View;

/// An inode, both records of its entry, and its symlink target or its sum in the inline index.
const RECORDS_PER_INODE: usize = 4;

/// The quotas of a user and a group.
const RECORDS_PER_OWNER: usize = 2;

/// No further file is begun after this much inline data and extended attributes.
const BYTES_MAX: usize = 1 << 20;

/// The records of a file that is to be copied.
struct Original {
    ino: Ino,
    inode: InodeRecord,
    extents: Vec<(Bytes, Bytes)>,
    xattrs: Vec<(Bytes, Bytes)>,
}

/// What a command asks for, as far as the volume's feature version supports it.
#[derive(Clone, Copy)]
struct Terms {
    unchanged_since: Option<u64>,
    with_directories: bool,
    base: Option<Ino>,
}

impl Terms {
    fn of<V: View>(txn: &Txn<V>, op: &v1::CloneFiles) -> Self {
        let unchanged_since = op.unchanged_since.filter(|_| txn.has(Feature::PinnedViews));
        let shares = unchanged_since.is_some() && txn.has(Feature::SharedFiles);
        Self {
            unchanged_since,
            with_directories: shares && op.with_directories,
            base: (shares && txn.caller.snapshot && op.base != 0).then_some(Ino(op.base)),
        }
    }
}

/// Copies the leading files of `op`, each of them whole or not at all.
///
/// Rejected as a whole: `NOT_SUPPORTED` below feature version 15 and for too much inline data,
/// `NO_SPACE`, `QUOTA_EXCEEDED`, and if the directory takes no entries.
pub(crate) fn clone_files<V: View>(txn: &mut Txn<V>, op: &v1::CloneFiles) -> OpResult {
    if !txn.has(Feature::BulkOperations) {
        return Err(FsError::NotSupported.into());
    }
    let (parent, terms) = (Ino(op.parent), Terms::of(txn, op));
    let mut directory = dir::live_directory(txn, parent)?;
    let mtime = directory.mtime;
    let (mut reply, mut balance) = (v1::Reply::default(), Balance::growing());
    let (mut records, mut bytes) = (0, 0);
    let (mut last_owner, mut with_inline) = (None, None);
    for file in op.files.iter().take(INODES_PER_COMMAND) {
        let earlier: Option<NameRecord> = match terms.base {
            Some(base) => txn.get(&keys::name(txn.volume, base, &file.name))?,
            None => None,
        };
        let base = earlier.as_ref().filter(|it| it.kind == FileKind::Directory);
        let mut outcome = v1::CommittedFile {
            base: base.map_or(0, |it| it.ino.0),
            ..v1::CommittedFile::default()
        };
        let found = examine(txn, parent, file, terms).and_then(|inode| {
            let ino = Ino(file.source);
            match shareable(txn, earlier, (ino, &inode), &directory)? {
                Some(shared) => Ok(Found::Shared(shared)),
                None => read(txn, ino, inode).map(Found::Original),
            }
        });
        let original = match found {
            Ok(Found::Original(original)) => original,
            Ok(Found::Shared((ino, mut inode))) => {
                records += RECORDS_PER_INODE;
                if !reply.files.is_empty() && records > IN_PLACE_RECORDS_MAX {
                    break;
                }
                inode.flags |= AttrFlag::Shared as u32;
                // The newest snapshot usually lasts longest, so paths go through it.
                (inode.nlink, inode.parent) = (inode.nlink + 1, parent);
                txn.put_inode(ino, &inode)?;
                dir::add_entry(txn, parent, &mut directory, &file.name, ino, inode.kind)?;
                reply.value = reply.value.saturating_add(file_bytes(&inode));
                reply.files.push(outcome);
                continue;
            }
            Err(OpError::Refused(error)) => {
                outcome.set_error(error);
                reply.files.push(outcome);
                continue;
            }
            Err(corrupt) => return Err(corrupt),
        };
        let owner = Some((original.inode.uid, original.inode.gid));
        // An extent also changes its segment or the inline index. A file that turns out to be too
        // large counts as well, which bounds the reads.
        records += RECORDS_PER_INODE + 2 * original.extents.len() + original.xattrs.len();
        records += RECORDS_PER_OWNER * usize::from(owner != last_owner);
        if !reply.files.is_empty() && (records > IN_PLACE_RECORDS_MAX || bytes > BYTES_MAX) {
            break;
        }
        let values = original.extents.iter().chain(&original.xattrs);
        bytes += values.map(|(_, value)| value.len()).sum::<usize>();
        if original.extents.len().max(original.xattrs.len()) > EXTENTS_PER_COPY {
            outcome.set_error(FsError::TooBig);
            reply.files.push(outcome);
            continue;
        }
        last_owner = owner;
        let (ino, kind) = (create::new_ino(txn, false)?, original.inode.kind);
        if write(txn, &original, ino, (parent, &directory), &mut balance)? {
            with_inline = Some(ino);
        }
        dir::add_entry(txn, parent, &mut directory, &file.name, ino, kind)?;
        reply.value = reply.value.saturating_add(file_bytes(&original.inode));
        if kind == FileKind::Directory {
            outcome.copy = ino.0;
        }
        reply.files.push(outcome);
    }
    balance.settle(txn)?;
    if let Some(ino) = with_inline {
        // From feature version 15 on, only the volume has a limit.
        inline::limit_copy(txn, ino)?;
    }
    if terms.with_directories {
        directory.mtime = mtime;
    }
    txn.put_inode(parent, &directory)?;
    Ok(reply)
}

enum Found {
    /// An earlier snapshot has this copy of it.
    Shared((Ino, InodeRecord)),
    Original(Original),
}

fn file_bytes(inode: &InodeRecord) -> u64 {
    if inode.kind == FileKind::File {
        inode.size
    } else {
        0
    }
}

/// The inode of `file`, if this command may copy it.
fn examine<V: View>(
    txn: &mut Txn<V>,
    parent: Ino,
    file: &v1::ClonedFile,
    terms: Terms,
) -> OpResult<InodeRecord> {
    dir::check_name(&file.name)?;
    trash::protect(txn, parent, &file.name)?;
    if txn.entry(parent, &file.name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    let ino = Ino(file.source);
    let inode = match terms.unchanged_since {
        // This also makes the command wait for another session's delegation of the file.
        None => txn.inode(ino)?,
        Some(seq) => unchanged(txn, ino, seq)?.ok_or(FsError::Changed)?,
    };
    // The entries of its copy would inherit a default ACL.
    let takes_directory = terms.with_directories && !inode.has(AttrFlag::Xattr);
    match inode.links() {
        _ if inode.is_directory() && !takes_directory => Err(FsError::IsDirectory.into()),
        // The reaper may have removed a part of it.
        0 => Err(FsError::Stale.into()),
        _ if inode.is_directory() => Ok(inode),
        1 => Ok(inode),
        _ => Err(FsError::TooManyLinks.into()),
    }
}

/// An inode, unless it has changed after `seq`. It does not wait for a delegation.
pub(super) fn unchanged<V: View>(
    txn: &Txn<V>,
    ino: Ino,
    seq: u64,
) -> Result<Option<InodeRecord>, Corruption> {
    let inode: Option<InodeRecord> = txn.get(&keys::inode(txn.volume, ino))?;
    Ok(inode.filter(|it| !it.has_changed_since(seq)))
}

/// The inode of the `earlier` snapshot's entry, if `directory` can use it for the original.
fn shareable<V: View>(
    txn: &Txn<V>,
    earlier: Option<NameRecord>,
    (ino, original): (Ino, &InodeRecord),
    directory: &InodeRecord,
) -> Result<Option<(Ino, InodeRecord)>, Corruption> {
    let Some(earlier) = earlier.filter(|_| directory.is_snapshot()) else {
        return Ok(None);
    };
    let copy: Option<InodeRecord> = txn.get(&keys::inode(txn.volume, earlier.ino))?;
    let fits = |it: &InodeRecord| {
        it.is_snapshot_of(ino, original)
            && it.links() == 1
            && it.nlink < LINKS_MAX
            && it.enclosure == directory.enclosure
    };
    let Some(copy) = copy.filter(fits) else {
        return Ok(None);
    };
    // A dump does not say when an inode's attributes have last changed.
    let is_equal = xattrs(txn, earlier.ino, &copy)? == xattrs(txn, ino, original)?;
    Ok(is_equal.then_some((earlier.ino, copy)))
}

/// The names and values of the extended attributes that programs see.
fn xattrs<V: View>(
    txn: &Txn<V>,
    ino: Ino,
    inode: &InodeRecord,
) -> Result<Vec<(Bytes, Bytes)>, Corruption> {
    if !inode.has(AttrFlag::Xattr) {
        return Ok(Vec::new());
    }
    let (from, to) = keys::number_range(txn.volume, Tag::Xattr, ino.0);
    let records = txn.scan(&from, &to, XATTRS_PER_INODE_MAX + 1)?.into_iter();
    let named = records.map(|(key, value)| (keys::name_of(&key), value));
    Ok(named.filter(|it| super::object::is_shown(&it.0)).collect())
}

/// Reads at most one extent and one extended attribute more than can be copied.
fn read<V: View>(txn: &Txn<V>, ino: Ino, inode: InodeRecord) -> OpResult<Original> {
    // Any number of its extents are dead.
    if inode.erases > 0 {
        return Err(FsError::TooBig.into());
    }
    let scan = |tag, has_any: bool| {
        let (from, to) = keys::number_range(txn.volume, tag, ino.0);
        txn.scan(&from, &to, if has_any { EXTENTS_PER_COPY + 1 } else { 0 })
    };
    Ok(Original {
        extents: scan(Tag::Extent, inode.allocated > 0)?,
        xattrs: scan(Tag::Xattr, inode.has(AttrFlag::Xattr))?,
        ino,
        inode,
    })
}

/// Writes the copy as the new inode `ino`, and returns whether it has inline appends.
fn write<V: View>(
    txn: &mut Txn<V>,
    original: &Original,
    ino: Ino,
    (parent, directory): (Ino, &InodeRecord),
    balance: &mut Balance,
) -> OpResult<bool> {
    let (volume, seq) = (txn.volume, txn.position.seq);
    let mut inode = InodeRecord {
        nlink: 1,
        next_cookie: 0,
        allocated: 0,
        ctime: txn.time,
        btime: txn.time,
        data_seq: seq,
        parent,
        // The charge for its extended attributes stays, and writing them sets the other bits.
        flags: original.inode.flags & !original.inode.attr_flags(),
        quota: if txn.caller.snapshot {
            SNAPSHOT
        } else {
            directory.quota
        },
        enclosure: directory.enclosure,
        version: Version::default(),
        attr_version: Version::default(),
        holder: None,
        ..original.inode.clone()
    };
    if inode.is_directory() {
        (inode.nlink, inode.size, inode.next_cookie) = (2, 0, dir::COOKIE_FIRST);
    } else if inode.is_snapshot() && txn.has(Feature::SharedFiles) {
        inode.set_original(Some(original.ino));
    }
    if inode.kind == FileKind::File {
        txn.advance(&mut inode.version);
    } else if inode.kind == FileKind::Symlink {
        let target = txn.get_bytes(&keys::symlink(volume, original.ino))?;
        let target = target.ok_or_else(|| {
            let link = original.ino;
            Corruption::Contradiction(format!("volume {volume}: symlink {link} has no target"))
        })?;
        txn.put_bytes(keys::symlink(volume, ino), target)?;
    }
    let mut has_inline = false;
    for (key, value) in &original.extents {
        let (offset, mut extent) = (offset_of(key)?, ExtentRecord::decode(key, value)?);
        extent.seq = seq;
        has_inline |= inline::charge(offset, &extent) > 0;
        extents::write_fresh(txn, ino, &mut inode, offset, &extent, balance)?;
    }
    for (key, value) in &original.xattrs {
        let name = keys::name_of(key);
        if object::is_shown(&name) {
            xattr::write(txn, ino, &mut inode, &name, value.clone())?;
        }
    }
    txn.charges.inode(ino, &inode, 1);
    txn.put_fresh(keys::inode(volume, ino), &inode);
    txn.touch(ino, true, false, false);
    Ok(has_inline)
}
