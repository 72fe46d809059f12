//! ShareExtents: gives a file the extents that a pinned view shows for another one.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::FILE_BYTES_MAX;
use heliofs_proto::v1;

use super::segments::Balance;
use super::{clone_files, commit, extents, privileges};
use crate::limits::EXTENTS_PER_COPY;
use crate::txn::{OpResult, Txn};
use crate::view::View;
use crate::{inline, keys};

/// Writes extents whose segments have a record, which proves that their objects exist.
///
/// Rejected: `SEGMENT_FENCED` for any other segment, `NOT_SUPPORTED` below feature version 17, and
/// otherwise like a `CopyRange`.
pub(crate) fn share<V: View>(txn: &mut Txn<V>, op: &v1::ShareExtents) -> OpResult {
    if !txn.has(Feature::PinnedViews) {
        return Err(FsError::NotSupported.into());
    }
    if op.extents.len() > EXTENTS_PER_COPY || op.size_min > FILE_BYTES_MAX {
        return Err(FsError::Invalid.into());
    }
    let ino = Ino(op.ino);
    let mut inode = txn.inode(ino)?;
    extents::regular(&inode)?;
    txn.changeable(&inode)?;
    let records = commit::parse(txn, &op.extents)?;
    for segment in commit::segments_of(&records) {
        if !txn.exists(&keys::segment(txn.volume, segment))? {
            return Err(FsError::SegmentFenced.into());
        }
    }
    let mut balance = Balance::growing();
    // Each extent also changes its segment's record or its entry in the inline index.
    balance.upcoming = 2 * records.len();
    for (offset, record) in &records {
        extents::write(txn, ino, &mut inode, *offset, record, &mut balance)?;
        balance.upcoming -= 2;
    }
    balance.settle(txn)?;
    if commit::is_charged(&records) {
        inline::limit_copy(txn, ino)?;
    }
    inode.size = inode.size.max(op.size_min);
    extents::content_changed(txn, ino, &mut inode)?;
    privileges::drop_capability(txn, ino, &mut inode)?;
    (inode.mtime, inode.ctime) = (txn.time, txn.time);
    if inode.is_snapshot() && txn.has(Feature::SharedFiles) {
        let original = clone_files::unchanged(txn, Ino(op.original), op.unchanged_since)?;
        inode.set_original(original.map(|_| Ino(op.original)));
    }
    txn.put_inode(ino, &inode)?;
    Ok(v1::Reply {
        attr: Some(inode.attr(ino)),
        ..v1::Reply::default()
    })
}
