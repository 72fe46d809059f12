//! link: one more name for an inode.

use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, AttrFlag};

use super::{dir, quota, trash, upload};
use crate::keys;
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Adds a name. Refused for directories (`NOT_PERMITTED`) and for inodes without a name (`NOT_FOUND`): those are on their way
/// out. The exception is a file that was created unnamed and linkable, which stops being an orphan.
pub(crate) fn link<V: View>(txn: &mut Txn<V>, op: &v1::Link) -> OpResult {
    let (ino, parent) = (Ino(op.ino), Ino(op.parent));
    let mut dir = dir::live_directory(txn, parent)?;
    dir::check_name(&op.name)?;
    if txn.entry(parent, &op.name)?.is_some() {
        return Err(FsError::Exists.into());
    }
    trash::protect(txn, parent, &op.name)?;
    let mut inode = txn.inode(ino)?;
    if inode.is_directory() {
        return Err(FsError::NotPermitted.into());
    }
    txn.changeable(&inode)?;
    upload::protect(txn, ino, &inode)?;
    trash::protect_removed(txn, parent)?;
    let is_first = inode.nlink == 0;
    if is_first {
        if !inode.has(AttrFlag::Linkable) {
            return Err(FsError::NotFound.into());
        }
        inode.flags &= !(AttrFlag::Linkable as u32);
        txn.remove(keys::orphan(txn.volume, ino))?;
    }
    dir::stays_enclosed(ino, &inode, &dir)?;
    quota::adopt(txn, ino, &mut inode, dir.quota, is_first)?;
    dir::gain_name(txn, &mut inode)?;
    inode.name_in(parent);
    dir::add_entry(txn, parent, &mut dir, &op.name, ino, inode.kind)?;
    txn.put_inode(parent, &dir)?;
    txn.put_inode(ino, &inode)?;
    Ok(v1::Reply {
        attr: Some(inode.attr(ino)),
        parent: Some(dir.attr(parent)),
        ..v1::Reply::default()
    })
}
