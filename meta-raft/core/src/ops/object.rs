//! What is kept of files and directories that were put: beside their extended attributes, under a name that no program can set.
//!
//! A file's record is the `data_seq` that its ETag is of, 8 bytes, and the ETag; a directory's says why it was made.

use bytes::{BufMut, Bytes, BytesMut};
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::names::describes_content;
use heliofs_proto::v1::AttrFlag;

use super::xattr;
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::XATTRS_PER_INODE_MAX;
use crate::records::InodeRecord;
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// The record's name. It lies in none of the name spaces of xattr(7).
pub(crate) const NAME: &[u8] = b"heliofs.object";

/// A directory that was put. Otherwise it was made for what was put below it.
pub(crate) const PUT: &[u8] = b"put";

/// A directory that was put, but that a program had made or changed before. It never goes with
/// its last object.
pub(crate) const ADOPTED: &[u8] = b"adopted";

/// A directory that was made on the way.
pub(crate) const MADE: &[u8] = b"made";

/// A directory that stays although the last object below it was deleted. Listings leave it out for
/// as long as it holds no object.
pub(crate) const KEPT: &[u8] = b"kept";

/// A directory that was put and then deleted while it held objects. It goes with the last of them,
/// whatever metadata it was put with.
pub(crate) const DELETED: &[u8] = b"deleted";

/// Whether a directory with this record is listed only for the sake of what it holds.
pub(crate) fn is_implicit(record: &[u8]) -> bool {
    matches!(record, MADE | KEPT | DELETED)
}

/// Whether a name is one of those that programs set and see.
pub(crate) fn is_shown(name: &[u8]) -> bool {
    name != NAME
}

/// The record of a file whose content is of `data_seq`.
pub(crate) fn record(data_seq: u64, etag: &[u8]) -> Bytes {
    let mut record = BytesMut::with_capacity(8 + etag.len());
    record.put_u64(data_seq);
    record.put_slice(etag);
    record.freeze()
}

/// The ETag of a file, if its content is still what it was then. Empty: there is none.
pub(crate) fn etag(inode: &InodeRecord, record: &Bytes) -> Bytes {
    match record.split_first_chunk() {
        Some((seq, _)) if !inode.is_directory() && u64::from_be_bytes(*seq) == inode.data_seq => {
            record.slice(8..)
        }
        _ => Bytes::new(),
    }
}

/// The record of an inode, if it has one.
pub(super) fn read<V: View>(txn: &Txn<V>, ino: Ino) -> Result<Option<Bytes>, Corruption> {
    txn.get_bytes(&keys::xattr(txn.volume, ino, NAME))
}

/// Writes the record and the inode.
pub(super) fn write<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &mut InodeRecord,
    record: Bytes,
) -> OpResult<()> {
    xattr::write(txn, ino, inode, NAME, record)?;
    txn.put_inode(ino, inode)?;
    Ok(())
}

/// Removes the metadata that describes the former content of a file that was put.
///
/// The record ends too, so attributes that programs set afterwards stay. The caller writes the inode.
pub(super) fn end_with_content<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &mut InodeRecord,
) -> Result<(), Corruption> {
    if !inode.has(AttrFlag::Xattr) || !txn.has(Feature::ObjectMetadata) {
        return Ok(());
    }
    // A shorter record marks a file into which an upload's parts are being joined.
    if read(txn, ino)?.is_none_or(|record| record.len() < size_of::<u64>()) {
        return Ok(());
    }
    let (from, to) = keys::number_range(txn.volume, Tag::Xattr, ino.0);
    for (key, _) in txn.scan(&from, &to, XATTRS_PER_INODE_MAX + 1)? {
        let name = keys::name_of(&key);
        if name == NAME || describes_content(&name) {
            xattr::erase(txn, ino, inode, &name)?;
        }
    }
    txn.advance(&mut inode.attr_version);
    let before = inode.xattr_charge();
    xattr::charge(txn, ino, inode, before)
}
