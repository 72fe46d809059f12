//! chmod, chown, truncate, utimens.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, UnixNanos};
use heliofs_proto::limits::FILE_BYTES_MAX;
use heliofs_proto::v1::{self, AttrFlag, FileKind, set_time};

use super::{extents, posix_acl, privileges};
use crate::keys;
use crate::records::InodeRecord;
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Changes attributes; ctime follows unless a reader sets the access time, mtime if the size is set.
pub(crate) fn set_attr<V: View>(txn: &mut Txn<V>, op: &v1::SetAttr) -> OpResult {
    let ino = Ino(op.ino);
    let mut inode = txn.inode(ino)?;
    if !is_chmod_of_snapshots(txn, &inode, op) {
        txn.changeable(&inode)?;
    }
    txn.check_owner(&inode, op.as_owner)?;
    if op.uid.is_some_and(|uid| uid != 0) || op.mode.is_some_and(|mode| mode & 0o077 != 0) {
        super::trash::keep_private(txn, ino, &inode)?;
    }
    change(txn, ino, &mut inode, op)?;
    txn.put_inode(ino, &inode)?;
    Ok(v1::Reply {
        attr: Some(inode.attr(ino)),
        ..v1::Reply::default()
    })
}

/// Applies the attributes that come with a commit, to a file that had `before` without the commit's
/// data. The caller stores the inode.
pub(super) fn apply_buffered<V: View>(
    txn: &mut Txn<V>,
    inode: &mut InodeRecord,
    before: &v1::Attr,
    buffered: &v1::BufferedAttributes,
) -> OpResult<()> {
    let (ino, after) = (Ino(before.ino), buffered.over(before));
    let number = |from: u32, to| (from != to).then_some(to);
    let time = |from: i64, to| {
        let to = (from != to).then_some(set_time::To::Nanos(to));
        to.is_some().then_some(v1::SetTime { to })
    };
    let op = v1::SetAttr {
        mode: number(before.mode, after.mode),
        uid: number(before.uid, after.uid),
        gid: number(before.gid, after.gid),
        atime: time(before.atime, after.atime),
        mtime: time(before.mtime, after.mtime),
        ..v1::SetAttr::default()
    };
    // Programs have seen this time, so the commit must not look like another change.
    let ctime =
        super::commit::advanced_ctime(txn, inode.ctime, UnixNanos(buffered.ctime).min(txn.time));
    change(txn, ino, inode, &op)?;
    inode.ctime = ctime;
    if op.uid.or(op.gid).is_some() {
        txn.charges.exempt_owner(ino, inode);
    }
    Ok(())
}

fn change<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &mut InodeRecord,
    op: &v1::SetAttr,
) -> OpResult<()> {
    if let Some(size) = op.size {
        match inode.kind {
            FileKind::File if size > FILE_BYTES_MAX => return Err(FsError::FileTooLarge.into()),
            FileKind::File => {}
            FileKind::Directory => return Err(FsError::IsDirectory.into()),
            _ => return Err(FsError::Invalid.into()),
        }
        extents::truncate(txn, ino, inode, size)?;
        privileges::drop_capability(txn, ino, inode)?;
        inode.mtime = txn.time;
    }
    if let Some(mode) = op.mode {
        let is_foreign = op.as_owner
            && txn.has(Feature::OwnerChecks)
            && inode.kind == FileKind::File
            && op.gid.unwrap_or(inode.gid) != txn.caller.gid;
        let allowed = if is_foreign { 0o5777 } else { 0o7777 };
        change_mode(txn, ino, inode, mode & allowed)?;
    }
    if op.uid.is_some() || op.gid.is_some() {
        txn.charges.owned(ino, inode, -1);
        inode.uid = op.uid.unwrap_or(inode.uid);
        inode.gid = op.gid.unwrap_or(inode.gid);
        txn.charges.owned(ino, inode, 1);
        // Whoever does it, root too (chown_common in fs/open.c). The kernel asks for the mode's part with `kill_suidgid` or with
        // `mode` or not at all, depending on what it negotiated; the outcome is the same in all three cases.
        if !inode.is_directory() {
            privileges::kill_suidgid(inode);
            privileges::drop_capability(txn, ino, inode)?;
        }
    }
    if op.kill_suidgid {
        privileges::kill_suidgid(inode);
    }
    if let Some(to) = time(txn, op.atime) {
        inode.atime = to;
    }
    if let Some(to) = time(txn, op.mtime) {
        inode.mtime = to;
    }
    if !op.keep_ctime || !txn.settings()?.has(Feature::AccessTimes) {
        inode.ctime = txn.time;
    }
    if sets_content(op) {
        txn.advance_content(inode);
    }
    if sets_attributes(op) {
        txn.advance(&mut inode.attr_version);
    }
    Ok(())
}

/// Root may change the mode of `/.snapshots` itself, to decide who can reach the snapshots.
fn is_chmod_of_snapshots<V: View>(txn: &Txn<V>, inode: &InodeRecord, op: &v1::SetAttr) -> bool {
    let chmod = v1::SetAttr {
        ino: op.ino,
        mode: op.mode,
        ..v1::SetAttr::default()
    };
    txn.has(Feature::SnapshotsMode)
        && txn.caller.uid == 0
        && inode.is_snapshot()
        && inode.is_directory()
        && inode.parent == Ino::ROOT
        && op.mode.is_some()
        && *op == chmod
}

/// Whether it changes what [`InodeRecord::version`] is of.
pub(crate) fn sets_content(op: &v1::SetAttr) -> bool {
    op.size.is_some() || op.mtime.is_some()
}

/// Whether it changes what [`InodeRecord::attr_version`] is of. Who only reads does not.
pub(crate) fn sets_attributes(op: &v1::SetAttr) -> bool {
    let sets_atime = op.atime.is_some() && !op.keep_ctime;
    op.mode.or(op.uid).or(op.gid).is_some() || op.kill_suidgid || sets_atime
}

fn time<V: View>(txn: &Txn<V>, to: Option<v1::SetTime>) -> Option<UnixNanos> {
    match to?.to? {
        set_time::To::Nanos(nanos) => Some(UnixNanos(nanos)),
        set_time::To::Now(now) => now.then_some(txn.time),
    }
}

/// The access ACL follows the mode (posix_acl_chmod). A symlink has no mode of its own.
fn change_mode<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &mut InodeRecord,
    mode: u32,
) -> OpResult<()> {
    if inode.kind == FileKind::Symlink {
        return Err(FsError::NotSupported.into());
    }
    inode.mode = mode;
    if !inode.has(AttrFlag::Acl) {
        return Ok(());
    }
    let key = keys::xattr(txn.volume, ino, posix_acl::ACCESS);
    if let Some(value) = txn.get_bytes(&key)? {
        let mut acl = posix_acl::Acl::stored(&key, &value)?;
        acl.chmod_masq(mode);
        txn.put_bytes(key, acl.encode())?;
        txn.touch(ino, true, false, true);
    }
    Ok(())
}
