//! mknod, mkdir, symlink, create.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::SYMLINK_BYTES_MAX;
use heliofs_proto::v1::{self, AttrFlag, FileKind};

use super::posix_acl::{self, Acl};
use super::reserve::{self, Resource};
use super::{dir, hold, keep, privileges, session, trash, xattr};
use crate::keys;
use crate::query::deferring::{self, terms};
use crate::records::{Holder, InodeRecord, SNAPSHOT, Version};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Creates an inode and its first name, or an unnamed file.
pub(crate) fn create<V: View>(txn: &mut Txn<V>, op: &v1::Create) -> OpResult {
    let parent = Ino(op.parent);
    let mut dir = dir::live_directory(txn, parent)?;
    let kind = op.kind();
    let unnamed = op.unnamed && txn.has(Feature::UnnamedFiles);
    if !unnamed {
        dir::check_name(&op.name)?;
    } else if kind != FileKind::File || !op.name.is_empty() {
        return Err(FsError::Invalid.into());
    }
    if let Some(entry) = txn.entry(parent, &op.name)? {
        return if op.exclusive || kind != FileKind::File {
            Err(FsError::Exists.into())
        } else if entry.kind == FileKind::Directory {
            Err(FsError::IsDirectory.into())
        } else if entry.kind != FileKind::File {
            // The caller saw no entry: what came in between must be looked up, followed or opened by its own rules.
            Err(FsError::Exists.into())
        } else {
            let inode = txn.named_inode(entry.ino)?;
            Ok(v1::Reply {
                attr: Some(inode.attr(entry.ino)),
                parent: Some(dir.attr(parent)),
                created: false,
                ..v1::Reply::default()
            })
        };
    }
    trash::protect(txn, parent, &op.name)?;
    trash::protect_removed(txn, parent)?;
    let is_keeper = op.keeps_segments && txn.has(Feature::PinnedViews);
    let reserved = reserve::draw_inode(txn, op, &dir)?;
    let ino = match op.ino {
        wanted if wanted != 0 && txn.settings()?.has(Feature::Batches) => {
            reserved_ino(txn, Ino(wanted), reserved > 0)?
        }
        _ => new_ino(txn, is_keeper)?,
    };
    let mut inode = InodeRecord {
        kind,
        mode: op.mode & 0o7777,
        nlink: 1,
        uid: txn.caller.uid,
        gid: txn.caller.gid,
        size: 0,
        allocated: 0,
        atime: txn.time,
        mtime: txn.time,
        ctime: txn.time,
        btime: txn.time,
        rdev: 0,
        data_seq: txn.position.seq,
        parent,
        flags: 0,
        next_cookie: 0,
        erases: 0,
        quota: match makes_snapshot(txn)? {
            true => SNAPSHOT,
            false => dir.quota,
        },
        enclosure: match makes_enclosure(txn, op, &dir)? {
            true => ino,
            false => dir.enclosure,
        },
        version: Version::default(),
        attr_version: Version::default(),
        holder: None,
    };
    if dir.mode & privileges::SETGID != 0 {
        inode.gid = dir.gid;
    }
    match kind {
        FileKind::Directory => {
            inode.nlink = 2;
            inode.next_cookie = dir::COOKIE_FIRST;
            inode.mode |= dir.mode & privileges::SETGID;
        }
        FileKind::Symlink => {
            put_target(txn, ino, &mut inode, op)?;
        }
        FileKind::CharDevice | FileKind::BlockDevice => inode.rdev = op.rdev,
        FileKind::File if txn.has(Feature::WriteDelegations) => txn.advance(&mut inode.version),
        FileKind::File | FileKind::Fifo | FileKind::Socket => {}
        FileKind::Unspecified => return Err(FsError::Invalid.into()),
    }
    if kind != FileKind::Symlink {
        inherit_acl(txn, (parent, &dir), ino, &mut inode, op.umask)?;
    }
    if is_keeper {
        keep::begin(txn, op, ino, &mut inode)?;
    }
    if unnamed {
        dir::orphan(txn, ino, &mut inode)?;
        if !op.exclusive {
            inode.flags |= AttrFlag::Linkable as u32;
        }
    } else {
        dir::add_entry(txn, parent, &mut dir, &op.name, ino, kind)?;
        txn.put_inode(parent, &dir)?;
    }
    txn.charges.inode(ino, &inode, 1);
    txn.charges.reserved(ino, &inode, 0, reserved);
    let on_terms = op.accepts_terms && txn.has(Feature::DelegationTerms);
    let deferrable = match on_terms {
        true => terms::is_delegable(ino, &inode) && !is_discarded(txn, parent, &op.name)?,
        false => deferring::in_directory(&inode) && volume_may_defer(txn)?,
    };
    // A deferred mkdir names its inode, and its mount knows the terms from the parent.
    let terms = match on_terms && deferrable && op.ino == 0 {
        true => {
            let (settings, quotas) = (txn.settings()?, txn.counters()?.quotas);
            let limits = (&settings, &quotas);
            Some(terms::of_directory(
                txn.view(),
                txn.volume,
                limits,
                ino,
                &inode,
            )?)
        }
        false => None,
    };
    let can_be_held = deferrable || kind == FileKind::File && !inode.is_snapshot();
    if op.hold && can_be_held && txn.has(Feature::WriteDelegations) {
        let (session, grant) = (txn.session, txn.position.seq);
        inode.holder = Some(Holder { session, grant });
    }
    txn.put_fresh(keys::inode(txn.volume, ino), &inode);
    txn.touch(ino, true, false, false);
    Ok(v1::Reply {
        attr: Some(inode.attr(ino)),
        parent: Some(dir.attr(parent)),
        created: true,
        deferrable,
        terms,
        holds: inode.holder.map(|_| ino.0).into_iter().collect(),
        ..v1::Reply::default()
    })
}

/// Whether a new directory is the trash, is in it, or is in a tree that is being removed.
fn is_discarded<V: View>(txn: &Txn<V>, parent: Ino, name: &[u8]) -> OpResult<bool> {
    Ok(parent == Ino::ROOT && name == trash::NAME || hold::is_discarded(txn, parent)?)
}

/// As far as the volume is concerned: see `Reply.deferrable`.
pub(crate) fn volume_may_defer<V: View>(txn: &mut Txn<V>) -> OpResult<bool> {
    let (settings, counters) = (txn.settings()?, txn.counters()?.clone());
    Ok(deferring::in_volume(
        txn.view(),
        txn.volume,
        &settings,
        &counters,
    )?)
}

/// Whether what the caller creates belongs to a snapshot. Below core level 2 there are none, whatever the caller says.
fn makes_snapshot<V: View>(txn: &Txn<V>) -> OpResult<bool> {
    Ok(txn.caller.snapshot && txn.settings()?.has(Feature::Quotas))
}

/// Whether the new inode is an enclosure. Refused (`INVALID`): in another one, in a snapshot, and what is no directory.
fn makes_enclosure<V: View>(txn: &Txn<V>, op: &v1::Create, dir: &InodeRecord) -> OpResult<bool> {
    if !op.enclosure || !txn.settings()?.has(Feature::DirectoryTokens) {
        return Ok(false);
    }
    let fits = op.kind() == FileKind::Directory && dir.enclosure == Ino(0) && !txn.caller.snapshot;
    fits.then_some(true).ok_or(FsError::Invalid.into())
}

/// A directory of root's that no caller asked for; its name is free. The parent is written.
pub(crate) fn plain_directory<V: View>(
    txn: &mut Txn<V>,
    parent: Ino,
    name: &Bytes,
    mode: u32,
) -> OpResult<Ino> {
    let mut dir = dir::live_directory(txn, parent)?;
    // `trash::keeps` has allowed it.
    let ino = new_ino(txn, txn.has(Feature::DelegationTerms))?;
    let inode = InodeRecord {
        kind: FileKind::Directory,
        mode,
        nlink: 2,
        uid: 0,
        gid: 0,
        size: 0,
        allocated: 0,
        atime: txn.time,
        mtime: txn.time,
        ctime: txn.time,
        btime: txn.time,
        rdev: 0,
        data_seq: txn.position.seq,
        parent,
        flags: 0,
        next_cookie: dir::COOKIE_FIRST,
        erases: 0,
        quota: dir.quota,
        enclosure: dir.enclosure,
        version: Version::default(),
        attr_version: Version::default(),
        holder: None,
    };
    dir::add_entry(txn, parent, &mut dir, name, ino, FileKind::Directory)?;
    txn.put_inode(parent, &dir)?;
    txn.put_fresh(keys::inode(txn.volume, ino), &inode);
    txn.charges.inode_unasked(ino, &inode);
    txn.touch(ino, true, false, false);
    Ok(ino)
}

pub(super) fn new_ino<V: View>(txn: &mut Txn<V>, is_exempt: bool) -> OpResult<Ino> {
    count_inode(txn, is_exempt)?;
    let epoch = txn.epoch();
    let counters = txn.counters()?;
    let ino = Ino::new(epoch, counters.next_ino).ok_or(FsError::NoSpace)?;
    counters.next_ino += 1;
    Ok(ino)
}

/// An inode of a number that the session reserved.
fn reserved_ino<V: View>(txn: &mut Txn<V>, ino: Ino, is_exempt: bool) -> OpResult<Ino> {
    session::take_ino(txn, ino)?;
    count_inode(txn, is_exempt)?;
    Ok(ino)
}

/// `is_exempt`: the inode is reserved, a keeper or the trash's, so the volume's limit does not apply.
fn count_inode<V: View>(txn: &mut Txn<V>, is_exempt: bool) -> OpResult<()> {
    let inodes_max = txn.settings()?.inodes_max;
    let inodes_max = txn.charges.limit(inodes_max);
    let used = txn.counters()?.used_inodes + 1;
    if !is_exempt && reserve::exceeds(txn, None, Resource::Inodes, used, inodes_max)? {
        return Err(FsError::NoSpace.into());
    }
    txn.counters()?.used_inodes = used;
    Ok(())
}

fn put_target<V: View>(
    txn: &mut Txn<V>,
    ino: Ino,
    inode: &mut InodeRecord,
    op: &v1::Create,
) -> OpResult<()> {
    let target = &op.symlink_target;
    match target.len() {
        0 => return Err(FsError::NotFound.into()),
        length if length > SYMLINK_BYTES_MAX => return Err(FsError::NameTooLong.into()),
        _ if target.contains(&0) => return Err(FsError::Invalid.into()),
        length => inode.size = length as u64,
    }
    inode.mode = 0o777;
    txn.put_bytes(keys::symlink(txn.volume, ino), target.clone())?;
    Ok(())
}

/// The parent's default ACL limits the mode instead of the umask and becomes the access ACL, and of a directory the default ACL
/// too (posix_acl_create).
pub(super) fn inherit_acl<V: View>(
    txn: &mut Txn<V>,
    (parent, dir): (Ino, &InodeRecord),
    ino: Ino,
    inode: &mut InodeRecord,
    umask: u32,
) -> OpResult<()> {
    let key = keys::xattr(txn.volume, parent, posix_acl::DEFAULT);
    let default = match dir.has(AttrFlag::Acl) {
        true => txn.get_bytes(&key)?,
        false => None,
    };
    let Some(default) = default else {
        inode.mode &= !(umask & 0o777);
        return Ok(());
    };
    let mut acl = Acl::stored(&key, &default)?;
    let (mode, equivalent) = acl.create_masq(inode.mode);
    inode.mode = mode;
    if !equivalent {
        xattr::write(txn, ino, inode, posix_acl::ACCESS, acl.encode())?;
    }
    if inode.is_directory() {
        xattr::write(txn, ino, inode, posix_acl::DEFAULT, default)?;
    }
    Ok(())
}
