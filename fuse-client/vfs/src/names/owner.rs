//! Repeats the checks that the kernel makes against the owner and the group of an inode.
//!
//! The kernel asks for new attributes before it checks a mode, but compares an owner with what it
//! has, however old that is. A user whose file another host has taken away would keep its rights.

use std::sync::Arc;

use heliofs_proto::v1;

use super::Names;
use super::namespace::Looked;
use super::xattr::is_outsider;
use crate::errno::{Errno, FsResult};
use crate::process::overrides_owner;
use crate::types::{AttrChange, Caller, SetTime};

const STICKY: u32 = 0o1000;
const SETGID: u32 = 0o2000;

/// Whether only the owner may make this change. A truncation needs only write permission.
pub(super) fn needs_owner(change: &AttrChange) -> bool {
    let is_given = |time: Option<SetTime>| matches!(time, Some(SetTime::At(_)));
    let sets_owner_or_mode = change.mode.or(change.uid).or(change.gid).is_some();
    change.size.is_none()
        && (sets_owner_or_mode || is_given(change.atime) || is_given(change.mtime))
}

impl Names {
    /// Without a kernel, the token alone decides.
    fn is_checked(&self, caller: Caller) -> bool {
        caller.uid != 0 && self.cx.coherence.is_mounted()
    }

    /// Fails if the kernel may have taken `caller` for the owner of `ino`, and it is not. Returns
    /// whether it is the owner, which the cluster then checks again as it applies the change.
    pub(super) async fn check_owner(&self, ino: u64, caller: Caller) -> FsResult<bool> {
        if !self.is_checked(caller) {
            return Ok(false);
        }
        self.compare_owner(&Box::pin(self.get_attr(ino)).await?.attr, caller)
    }

    /// Rejects an owner's return to a former group that is not theirs, and takes the setgid bit out
    /// of the change if the file has such a group. Otherwise the caller acts in that group, which the cluster compares as it applies the change.
    pub(super) async fn check_group(
        &self,
        ino: u64,
        mut change: AttrChange,
        mut caller: Caller,
    ) -> FsResult<(AttrChange, Caller)> {
        if let Some(gid) = change.gid {
            let attr = self.get_attr(ino).await?.attr;
            if gid != attr.gid
                && !self.cx.coherence.for_all_owners(&attr, |_, it| it != gid)
                && is_outsider(caller, &v1::Attr { gid, ..attr })
                && !overrides_owner(caller.pid, attr.uid)
            {
                return Err(Errno::PERM);
            }
        }
        if let Some(mode) = change.mode.filter(|it| it & SETGID != 0) {
            let attr = self.get_attr(ino).await?.attr;
            if attr.kind() != v1::FileKind::File
                || (self.cx.coherence).for_all_owners(&attr, |_, gid| gid == attr.gid)
                || !is_outsider(caller, &attr)
            {
                caller.gid = change.gid.unwrap_or(attr.gid);
            } else {
                change.mode = Some(mode & !SETGID);
            }
        }
        Ok((change, caller))
    }

    /// The check of the owner for names that are removed or replaced, if their directory is sticky.
    /// Returns the caller for the command, with which the cluster repeats the check.
    pub(super) async fn check_sticky(
        self: &Arc<Self>,
        names: &[(u64, &[u8])],
        caller: Caller,
    ) -> FsResult<v1::Caller> {
        let mut checked = v1::Caller::from(caller);
        if !self.is_checked(caller) {
            return Ok(checked);
        }
        checked.obeys_sticky = true;
        for (parent, name) in names {
            let directory = Box::pin(self.get_attr(*parent)).await?.attr;
            if directory.mode & STICKY != 0
                && directory.uid != caller.uid
                && let Looked::Found(entry) = Box::pin(self.lookup(*parent, name)).await?
            {
                checked.obeys_sticky &= self.compare_owner(&entry.attr, caller)?;
            }
        }
        Ok(checked)
    }

    fn compare_owner(&self, attr: &v1::Attr, caller: Caller) -> FsResult<bool> {
        if attr.uid == caller.uid {
            return Ok(true);
        }
        // If the kernel knows that the owner is somebody else, it has found a capability.
        if (self.cx.coherence).for_all_owners(attr, |uid, _| uid != caller.uid)
            || overrides_owner(caller.pid, attr.uid)
        {
            return Ok(false);
        }
        Err(Errno::PERM)
    }
}
