//! Multipart uploads, which are charged once and completed once from feature version 14 on.
//!
//! An upload is a directory in [`UPLOADS`], and its parts are files there. A gateway joins them
//! into one more file with `CopyRange`, and moves that file to its key with `Put`.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, AttrFlag};

use super::{object, xattr};
use crate::keys::{self, Tag};
use crate::records::{InodeRecord, NameRecord, Record};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// The directory in a bucket that holds its uploads.
const UPLOADS: &[u8] = heliofs_proto::names::UPLOADS.as_bytes();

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

/// The entries of an upload that its completion looks at: twice the most parts that S3 allows.
const ENTRIES_MAX: usize = 20_000;

/// Whether the new directory of a `Put` is an upload.
pub(super) fn begins<V: View>(txn: &Txn<V>, op: &v1::Put) -> bool {
    txn.has(Feature::ObjectUploads)
        && op.mode == MODE
        && matches!(&op.path[..], [.., above, _] if above == UPLOADS)
}

/// Whether a directory is that of an upload, completed or not.
pub(super) fn is_upload<V: View>(txn: &Txn<V>, ino: Ino, inode: &InodeRecord) -> OpResult<bool> {
    if !txn.has(Feature::ObjectUploads) || !inode.is_directory() || !inode.has(AttrFlag::Xattr) {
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
    // An ETag would take the place of the mark.
    is_empty && op.etag.is_empty() && name.starts_with(WHOLE_PREFIX)
}

/// Marks that file.
pub(super) fn note_whole<V: View>(txn: &mut Txn<V>, ino: Ino) -> OpResult<()> {
    let mut inode = txn.named_inode(ino)?;
    object::write(txn, ino, &mut inode, Bytes::from_static(WHOLE))
}

fn is_whole<V: View>(txn: &Txn<V>, ino: Ino, inode: &InodeRecord) -> OpResult<bool> {
    Ok(txn.has(Feature::ObjectUploads)
        && inode.has(AttrFlag::Xattr)
        && object::read(txn, ino)?.is_some_and(|record| record == WHOLE))
}

/// Refuses (`NOT_PERMITTED`) to write, rename or link a whole. It may exceed the limits, so it must
/// neither take other data than that of its parts nor leave except through [`release`].
pub(super) fn protect<V: View>(txn: &Txn<V>, ino: Ino, inode: &InodeRecord) -> OpResult<()> {
    match is_whole(txn, ino, inode)? {
        true => Err(FsError::NotPermitted.into()),
        false => Ok(()),
    }
}

/// Whether a copy joins a part to a whole. It may exceed the limits, which the part has passed, but
/// still counts as used.
///
/// Refused: `NOT_PERMITTED` for another copy into a whole; `STALE` if the upload has ended.
pub(super) fn is_join<V: View>(
    txn: &Txn<V>,
    source: &InodeRecord,
    (ino, target): (Ino, &InodeRecord),
) -> OpResult<bool> {
    if !is_whole(txn, ino, target)? {
        return Ok(false);
    }
    match source.parent == target.parent && is_open(txn, target.parent)? {
        true => Ok(true),
        false => Err(FsError::NotPermitted.into()),
    }
}

/// Makes an ordinary file of a whole that a `Put` moves between these directories. [`complete`]
/// lets that happen once for each upload.
///
/// Refused: `NOT_PERMITTED` if that is no completion; `STALE` if it is larger than the parts.
pub(super) fn release<V: View>(
    txn: &mut Txn<V>,
    (upload, to): (Ino, Ino),
    ino: Ino,
    inode: &mut InodeRecord,
) -> OpResult<()> {
    if !is_whole(txn, ino, inode)? {
        return Ok(());
    }
    if upload == to || !is_upload(txn, upload, &txn.inode(upload)?)? {
        return Err(FsError::NotPermitted.into());
    }
    let (from, end) = keys::number_range(txn.volume, Tag::Name, upload.0);
    let mut parts = 0u64;
    for (key, value) in txn.scan(&from, &end, ENTRIES_MAX)? {
        if !keys::name_of(&key).starts_with(WHOLE_PREFIX) {
            let part = txn.named_inode(NameRecord::decode(&key, &value)?.ino)?;
            // Each of several names would count.
            parts = parts.saturating_add(part.allocated / u64::from(part.nlink.max(1)));
        }
    }
    if inode.allocated > parts {
        return Err(FsError::Stale.into());
    }
    Ok(xattr::erase(txn, ino, inode, object::NAME)?)
}

/// Ends the upload that a file leaves, if `directory` is one. Refused: `STALE` if it has ended.
pub(super) fn complete<V: View>(txn: &mut Txn<V>, directory: Ino) -> OpResult<()> {
    if !txn.has(Feature::ObjectUploads) || !is_open(txn, directory)? {
        return Ok(());
    }
    let mut inode = txn.inode(directory)?;
    object::write(txn, directory, &mut inode, Bytes::from_static(COMPLETED))
}
