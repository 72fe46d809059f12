//! Extended attributes and POSIX ACLs.

use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::{XATTR_NAME_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, AttrFlag};
use meta_client::ClientError;

use super::Names;
use crate::errno::{Errno, FsResult};
use crate::process::{groups_of, keeps_setgid};
use crate::types::AttrChange;
use crate::types::Caller;

pub(crate) const ACL_ACCESS: &[u8] = b"system.posix_acl_access";
const ACL_DEFAULT: &[u8] = b"system.posix_acl_default";
pub(crate) const CAPABILITY: &[u8] = b"security.capability";

/// Flags of setxattr.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SetXattrHow {
    /// XATTR_CREATE
    pub create_only: bool,
    /// XATTR_REPLACE
    pub replace_only: bool,
    /// An access ACL clears setgid, as chmod by somebody outside of the group does.
    pub kill_setgid: bool,
}

fn is_acl(name: &[u8]) -> bool {
    matches!(name, ACL_ACCESS | ACL_DEFAULT)
}

/// Whether attributes with these flags can have the extended attribute `name`. The kernel asks for capabilities and ACLs at
/// every other operation, so that an answer without a round trip matters.
fn may_have(flags: u32, name: &[u8]) -> bool {
    let flag = match name {
        ACL_ACCESS | ACL_DEFAULT => AttrFlag::Acl,
        CAPABILITY => AttrFlag::Capability,
        _ => AttrFlag::Xattr,
    };
    flags & flag as u32 != 0
}

/// The permission bits that an access ACL stands for, if it says nothing else. Source: linux/posix_acl_xattr.h, version 2:
/// entries of owner, group and others, each with a tag, permissions, and an id that has no meaning.
fn only_permissions(acl: &[u8]) -> Option<u32> {
    let entries = acl.strip_prefix(&2u32.to_le_bytes())?;
    let (entries, []) = entries.as_chunks::<8>() else {
        return None;
    };
    let [owner, group, others] = entries else {
        return None;
    };
    let mut mode = 0;
    for (entry, tag) in [(owner, 0x01), (group, 0x04), (others, 0x20)] {
        let [low, high, permissions @ 0..=7, 0, ..] = *entry else {
            return None;
        };
        if u16::from_le_bytes([low, high]) != tag {
            return None;
        }
        mode = mode << 3 | u32::from(permissions);
    }
    Some(mode)
}

/// Whether `error` says that the cluster has removed an inode that a program may have open.
fn is_removed(attr: &v1::Attr, error: &ClientError) -> bool {
    attr.kind() != v1::FileKind::File && matches!(error, ClientError::Verdict(FsError::Stale))
}

impl Names {
    pub(crate) async fn get_xattr(&self, ino: u64, name: &[u8]) -> FsResult<Bytes> {
        if name.len() > XATTR_NAME_BYTES_MAX {
            return Err(Errno::RANGE);
        }
        if let Some(mut removed) = self.cx.coherence.nameless.changed(ino) {
            return removed.xattrs.remove(name).ok_or(Errno::NODATA);
        }
        let attr = self.get_attr(ino).await?.attr;
        if !may_have(attr.flags, name) {
            return Err(Errno::NODATA);
        }
        let cache = &self.cx.coherence.cache;
        let is_changing = name == ACL_ACCESS
            && (self.outbox.deferral.as_ref()).is_some_and(|it| it.names.has_pending_chmod(ino));
        if self.cx.trusted()
            && !is_changing
            && let Some(value) = cache.xattr(ino, name)
        {
            return value.ok_or(Errno::NODATA);
        }
        self.outbox.settled(&[ino]).await?;
        let generation = cache.generation();
        let name = Bytes::copy_from_slice(name);
        let session = self.cx.session();
        let (value, at) = match session.try_get_xattr(Ino(ino), name.clone()).await {
            Err(error) if is_removed(&attr, &error) => return Err(Errno::NODATA),
            answer => answer?,
        };
        cache.put_xattr(generation, ino, &name, value.clone(), at);
        value.ok_or(Errno::NODATA)
    }

    pub(crate) async fn list_xattr(&self, ino: u64, with_trusted: bool) -> FsResult<Bytes> {
        let attr = self.get_attr(ino).await?.attr;
        let mut names = match self.cx.coherence.nameless.changed(ino) {
            Some(removed) => removed.xattrs.into_keys().collect(),
            None if attr.flags == 0 => Vec::new(),
            None => {
                self.outbox.settled(&[ino]).await?;
                match self.cx.session().list_xattr(Ino(ino)).await {
                    Err(error) if is_removed(&attr, &error) => Vec::new(),
                    answer => answer?.0,
                }
            }
        };
        names.retain(|name| with_trusted || !name.starts_with(b"trusted."));
        let terminated = |name: Bytes| name.into_iter().chain([0]);
        Ok(names.into_iter().flat_map(terminated).collect())
    }

    /// The attributes of an inode that only this mount can change, if they say that it does not have the extended attribute.
    fn known_without(&self, ino: u64, name: &[u8]) -> Option<v1::Attr> {
        let known = self.cx.coherence.local(ino).attr;
        known.filter(|attr| !may_have(attr.flags, name))
    }

    /// `cp -a` and `sed -i` set the permissions of every file with an ACL. Returns whether a change
    /// of the mode that needs no commit of its own has done the same.
    async fn set_acl_as_mode(
        self: &Arc<Self>,
        ino: u64,
        permissions: u32,
        how: SetXattrHow,
        caller: Caller,
    ) -> FsResult<bool> {
        let mask = if how.kill_setgid { 0o5000 } else { 0o7000 };
        let chmod = |attr: &v1::Attr| AttrChange {
            mode: Some(attr.mode & mask | permissions),
            ..AttrChange::default()
        };
        if let Some(attr) = self.known_without(ino, ACL_ACCESS) {
            return self.set_attr(ino, chmod(&attr), caller).await.map(|_| true);
        }
        Ok(self.set_attr_buffered(ino, chmod, caller).await?.is_some())
    }

    pub(crate) async fn set_xattr(
        self: &Arc<Self>,
        ino: u64,
        name: &[u8],
        value: Bytes,
        how: SetXattrHow,
        caller: Caller,
    ) -> FsResult<()> {
        if name.len() > XATTR_NAME_BYTES_MAX {
            return Err(Errno::RANGE);
        }
        if value.len() > XATTR_VALUE_BYTES_MAX {
            return Err(FsError::TooBig.into());
        }
        let as_owner = is_acl(name) && self.check_owner(ino, caller).await?;
        if name == ACL_ACCESS {
            if let Some(permissions) = only_permissions(&value)
                && self.set_acl_as_mode(ino, permissions, how, caller).await?
            {
                return Ok(());
            }
            self.data.settle_attributes(ino).await?;
        }
        if self.keeps_changes(ino) {
            return self.set_removed_xattr(ino, name, value, how);
        }
        if (name == CAPABILITY || heliofs_proto::names::describes_content(name))
            && let Some(inode) = self.cx.coherence.inodes.get(ino)
        {
            // A later commit of what was written before would remove it.
            self.data.flush(&inode).await?;
        }
        let op = Op::SetXattr(v1::SetXattr {
            ino,
            name: Bytes::copy_from_slice(name),
            value: value.clone(),
            create_only: how.create_only,
            replace_only: how.replace_only,
            kill_setgid: how.kill_setgid,
            as_owner,
        });
        let changed = match self.outbox.mutate(caller, op).await {
            Err(Errno::STALE) => return self.set_removed_xattr(ino, name, value, how),
            changed => changed?,
        };
        if let Some(attr) = changed.reply.attr {
            self.keep_orphans_xattr(attr, name, value);
        }
        self.cx.coherence.cache.xattrs_changed(ino, changed.at);
        Ok(())
    }

    pub(crate) async fn remove_xattr(&self, ino: u64, name: &[u8], caller: Caller) -> FsResult<()> {
        let as_owner = is_acl(name) && self.check_owner(ino, caller).await?;
        if self.keeps_changes(ino) {
            return self.remove_removed_xattr(ino, name);
        }
        if self.known_without(ino, name).is_some() {
            return Err(Errno::NODATA);
        }
        let op = Op::RemoveXattr(v1::RemoveXattr {
            ino,
            name: Bytes::copy_from_slice(name),
            as_owner,
        });
        let changed = match self.outbox.mutate(caller, op).await {
            Err(Errno::STALE) => return self.remove_removed_xattr(ino, name),
            changed => changed?,
        };
        self.cx.coherence.cache.xattrs_changed(ino, changed.at);
        Ok(())
    }

    pub(crate) async fn acl_kills_setgid(
        &self,
        ino: u64,
        name: &[u8],
        caller: Caller,
    ) -> FsResult<bool> {
        if name != ACL_ACCESS || caller.uid == 0 {
            return Ok(false);
        }
        let attr = self.get_attr(ino).await?.attr;
        Ok(attr.mode & 0o2000 != 0 && is_outsider(caller, &attr))
    }
}

/// Whether `caller` is known neither to be in the group of a file nor to have CAP_FSETID for it.
pub(super) fn is_outsider(caller: Caller, attr: &v1::Attr) -> bool {
    attr.gid != caller.gid
        && !supplementary_groups(caller.pid).contains(&attr.gid)
        && !keeps_setgid(caller.pid, attr.uid)
}

/// The groups of a thread, as /proc tells; empty when it can't be known (then the caller counts as outside of the group).
fn supplementary_groups(pid: u32) -> Vec<u32> {
    groups_of(pid).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_answer_for_absent_attributes() {
        assert!(!may_have(0, b"user.a"));
        assert!(!may_have(AttrFlag::Xattr as u32, CAPABILITY));
        assert!(!may_have(AttrFlag::Xattr as u32, ACL_ACCESS));
        assert!(may_have(AttrFlag::Xattr as u32, b"user.a"));
        assert!(may_have(AttrFlag::Acl as u32, ACL_DEFAULT));
    }

    #[test]
    fn an_acl_of_three_entries_is_a_mode() {
        let entry = |tag: u16, permissions: u16| {
            let mut entry = [tag.to_le_bytes(), permissions.to_le_bytes()].concat();
            entry.extend(u32::MAX.to_le_bytes());
            entry
        };
        let acl = |entries: &[(u16, u16)]| {
            let entries = entries.iter().flat_map(|(tag, p)| entry(*tag, *p));
            [2, 0, 0, 0].into_iter().chain(entries).collect::<Vec<_>>()
        };
        let of = |entries: &[(u16, u16)]| only_permissions(&acl(entries));
        assert_eq!(of(&[(1, 6), (4, 4), (0x20, 0)]), Some(0o640));
        assert_eq!(of(&[(1, 6), (4, 4), (0x10, 4), (0x20, 0)]), None);
        assert_eq!(of(&[(1, 6), (2, 4), (0x20, 0)]), None);
        assert_eq!(of(&[(1, 8), (4, 4), (0x20, 0)]), None);
        assert_eq!(only_permissions(&[]), None);
        assert_eq!(
            only_permissions(&acl(&[(1, 6), (4, 4), (0x20, 0)])[..27]),
            None
        );
    }

    #[test]
    fn the_groups_of_this_thread_are_found() {
        assert!(supplementary_groups(std::process::id()).len() < 1 << 16);
        assert!(supplementary_groups(u32::MAX).is_empty());
    }
}
