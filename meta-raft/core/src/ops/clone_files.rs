//! CloneFiles: copies many files into a directory by sharing their extents.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::CORE_LEVEL_VIEWS;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::erase::offset_of;
use super::segments::Balance;
use super::{create, dir, extents, object, trash, xattr};
use crate::change::Corruption;
use crate::inline;
use crate::keys::{self, Tag};
use crate::limits::{
    CORE_LEVEL_SMALL_DATA, EXTENTS_PER_COPY, IN_PLACE_RECORDS_MAX, INODES_PER_COMMAND,
};
use crate::records::{ExtentRecord, InodeRecord, Record, SNAPSHOT, Version};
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

/// Copies the leading files of `op`, each of them whole or not at all.
///
/// Rejected as a whole: `NOT_SUPPORTED` below feature version 15 and for too much inline data,
/// `NO_SPACE`, `QUOTA_EXCEEDED`, and if the directory takes no entries.
pub(crate) fn clone_files<V: View>(txn: &mut Txn<V>, op: &v1::CloneFiles) -> OpResult {
    if txn.core_level < CORE_LEVEL_SMALL_DATA {
        return Err(FsError::NotSupported.into());
    }
    let parent = Ino(op.parent);
    let mut directory = dir::live_directory(txn, parent)?;
    let (mut reply, mut balance) = (v1::Reply::default(), Balance::growing());
    let (mut records, mut bytes) = (0, 0);
    let (mut last_owner, mut with_inline) = (None, None);
    let since = op
        .unchanged_since
        .filter(|_| txn.core_level >= CORE_LEVEL_VIEWS);
    for file in op.files.iter().take(INODES_PER_COMMAND) {
        let original = match read(txn, parent, file, since) {
            Ok(original) => original,
            Err(OpError::Refused(error)) => {
                reply.files.push(outcome(error));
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
            reply.files.push(outcome(FsError::TooBig));
            continue;
        }
        last_owner = owner;
        let (ino, kind) = (create::new_ino(txn, false)?, original.inode.kind);
        if write(txn, &original, ino, (parent, &directory), &mut balance)? {
            with_inline = Some(ino);
        }
        dir::add_entry(txn, parent, &mut directory, &file.name, ino, kind)?;
        if kind == FileKind::File {
            reply.value = reply.value.saturating_add(original.inode.size);
        }
        reply.files.push(outcome(FsError::None));
    }
    balance.settle(txn)?;
    if let Some(ino) = with_inline {
        // From feature version 15 on, only the volume has a limit.
        inline::limit_copy(txn, ino)?;
    }
    txn.put_inode(parent, &directory)?;
    Ok(reply)
}

fn outcome(error: FsError) -> v1::CommittedFile {
    v1::CommittedFile {
        error: error as i32,
        ..v1::CommittedFile::default()
    }
}

/// Reads at most one extent and one extended attribute more than can be copied.
fn read<V: View>(
    txn: &mut Txn<V>,
    parent: Ino,
    file: &v1::ClonedFile,
    unchanged_since: Option<u64>,
) -> OpResult<Original> {
    dir::check_name(&file.name)?;
    trash::protect(txn, parent, &file.name)?;
    if txn.entry(parent, &file.name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    let ino = Ino(file.source);
    let inode = match unchanged_since {
        // This also makes the command wait for another session's delegation of the file.
        None => txn.inode(ino)?,
        Some(seq) => {
            let inode: Option<InodeRecord> = txn.get(&keys::inode(txn.volume, ino))?;
            let is_unchanged = |it: &InodeRecord| {
                it.data_seq.max(it.version.0.seq).max(it.attr_version.0.seq) <= seq
            };
            inode.filter(is_unchanged).ok_or(FsError::Changed)?
        }
    };
    match inode.nlink {
        _ if inode.is_directory() => return Err(FsError::IsDirectory.into()),
        // The reaper may have removed a part of it.
        0 => return Err(FsError::Stale.into()),
        // Any number of its extents are dead.
        1 if inode.erases > 0 => return Err(FsError::TooBig.into()),
        1 => {}
        _ => return Err(FsError::TooManyLinks.into()),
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
