//! Repeats the checks that the kernel makes against the owner of an inode.
//!
//! The kernel asks for new attributes before it checks a mode, but compares an owner with what it
//! has, however old that is. A user whose file another host has taken away would keep its rights.

use std::sync::Arc;

use heliofs_proto::v1;

use super::Names;
use super::namespace::Looked;
use crate::errno::{Errno, FsResult};
use crate::process::overrides_owner;
use crate::types::{AttrChange, Caller, SetTime};

const STICKY: u32 = 0o1000;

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

    /// The same check for a name that is removed or replaced, if its directory is sticky.
    pub(super) async fn check_sticky(
        self: &Arc<Self>,
        (parent, name): (u64, &[u8]),
        caller: Caller,
    ) -> FsResult<()> {
        if !self.is_checked(caller) {
            return Ok(());
        }
        let directory = Box::pin(self.get_attr(parent)).await?.attr;
        if directory.mode & STICKY != 0
            && directory.uid != caller.uid
            && let Looked::Found(entry) = Box::pin(self.lookup(parent, name)).await?
        {
            self.compare_owner(&entry.attr, caller)?;
        }
        Ok(())
    }

    fn compare_owner(&self, attr: &v1::Attr, caller: Caller) -> FsResult<bool> {
        if attr.uid == caller.uid {
            return Ok(true);
        }
        // If the kernel knows that the owner is somebody else, it has found a capability.
        if self.cx.coherence.kernel_rules_out_owner(attr, caller.uid)
            || overrides_owner(caller.pid, attr.uid)
        {
            return Ok(false);
        }
        Err(Errno::PERM)
    }
}
