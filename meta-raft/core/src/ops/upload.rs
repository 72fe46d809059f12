//! Multipart uploads, which are charged once and completed once from feature version 14 on.
//!
//! An upload is a directory in [`UPLOADS`], and its parts are files there. A gateway joins them
//! into one more file with `CopyRange`, and moves that file to its key with `Put`.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, AttrFlag};

use super::object;
use crate::limits::CORE_LEVEL_FAST_PATHS;
use crate::records::InodeRecord;
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// The directory in a bucket that holds its uploads.
const UPLOADS: &[u8] = b".heliofs-uploads";

/// The mode that gateways give an upload. They give none to the directory of a key, which can
/// contain [`UPLOADS`] too.
const MODE: u32 = 0o700;

/// How the name of the file begins that is to become the object.
const WHOLE_PREFIX: &[u8] = b"whole-";

/// The object record of an upload's directory, before and after the completion.
pub(super) const OPEN: &[u8] = b"upload";
pub(crate) const COMPLETED: &[u8] = b"completed";

/// The object record of the file that is to become the object. It is too short to hold an ETag.
const WHOLE: &[u8] = b"whole";

/// Whether the new directory of a `Put` is an upload.
pub(super) fn begins<V: View>(txn: &Txn<V>, op: &v1::Put) -> bool {
    txn.core_level >= CORE_LEVEL_FAST_PATHS
        && op.mode == MODE
        && matches!(&op.path[..], [.., above, _] if above == UPLOADS)
}

/// Whether a directory is that of an upload, completed or not.
pub(super) fn is_upload<V: View>(txn: &Txn<V>, ino: Ino, inode: &InodeRecord) -> OpResult<bool> {
    if txn.core_level < CORE_LEVEL_FAST_PATHS
        || !inode.is_directory()
        || !inode.has(AttrFlag::Xattr)
    {
        return Ok(false);
    }
    Ok(object::read(txn, ino)?.is_some_and(|record| record == OPEN || record == COMPLETED))
}

/// Whether a directory is an upload that takes parts. Refused: `STALE` if it is one that has ended.
pub(super) fn is_open<V: View>(txn: &Txn<V>, ino: Ino) -> OpResult<bool> {
    let inode = txn.inode(ino)?;
    if !is_upload(txn, ino, &inode)? {
        return Ok(false);
    }
    match inode.nlink > 0 && object::read(txn, ino)?.is_some_and(|record| record == OPEN) {
        true => Ok(true),
        false => Err(FsError::Stale.into()),
    }
}

/// Whether the new file `name` of an upload is the empty one that is to become the object.
pub(super) fn makes_whole(op: &v1::Put, name: &[u8]) -> bool {
    let is_empty = op.from_parent == 0 && op.source.is_none() && op.extents.is_empty();
    is_empty && name.starts_with(WHOLE_PREFIX)
}

/// Marks that file.
pub(super) fn note_whole<V: View>(txn: &mut Txn<V>, ino: Ino) -> OpResult<()> {
    let mut inode = txn.named_inode(ino)?;
    object::write(txn, ino, &mut inode, Bytes::from_static(WHOLE))
}

/// Whether a copy joins a part to the whole. It may exceed the limits, which the part has passed.
///
/// The copy still counts as used, so it frees no space for other data, and [`complete`] lets only
/// one file leave the upload.
pub(super) fn is_join<V: View>(
    txn: &Txn<V>,
    source: &InodeRecord,
    (ino, target): (Ino, &InodeRecord),
) -> OpResult<bool> {
    let is_candidate = txn.core_level >= CORE_LEVEL_FAST_PATHS
        && target.has(AttrFlag::Xattr)
        && source.parent == target.parent;
    if !is_candidate || object::read(txn, ino)?.is_none_or(|record| record != WHOLE) {
        return Ok(false);
    }
    is_open(txn, target.parent)
}

/// Ends the upload that a file leaves, if `directory` is one. Refused: `STALE` if it has ended.
pub(super) fn complete<V: View>(txn: &mut Txn<V>, directory: Ino) -> OpResult<()> {
    if txn.core_level < CORE_LEVEL_FAST_PATHS || !is_open(txn, directory)? {
        return Ok(());
    }
    let mut inode = txn.inode(directory)?;
    object::write(txn, directory, &mut inode, Bytes::from_static(COMPLETED))
}
