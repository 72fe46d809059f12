//! The permission checks for an open or a truncation of a file that another host has just created or changed.
//!
//! The kernel has checked only the directory, or the former mode. ESTALE makes it start over,
//! but only once, and the race can repeat. The mount therefore checks the file itself.

use std::time::Instant;

use heliofs_proto::v1;

use super::Kernel;
use super::file::OpenHow;
use super::refresh::Caching;
use crate::cache::coherence::view::{Access, access};
use crate::errno::{Errno, FsResult};
use crate::names::xattr::ACL_ACCESS;
use crate::process::{
    current_call, groups_of, has_asynchronous_io, maps_user, may_be_sandboxed,
    overrides_permissions,
};
use crate::types::Caller;

/// Tags of ACL entries. Source: linux/posix_acl.h.
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;

impl Kernel {
    /// Opens a file for the kernel, and revalidates it.
    pub(crate) async fn open_revalidated(
        &self,
        ino: u64,
        (how, flags): (OpenHow, i32),
        can_map_direct: bool,
        caller: Caller,
    ) -> FsResult<Caching> {
        // The kernel asks Landlock about the truncation only after this reply, and it has checked no
        // right to write either. Programs use these flags for stamp files, which have nothing to lose.
        if how.truncate
            && flags & libc::O_ACCMODE == libc::O_RDONLY
            && may_be_sandboxed(caller.pid)
            && Box::pin(self.names.get_attr(ino)).await?.attr.size > 0
        {
            return Err(Errno::ACCESS);
        }
        let checked = self.cx.coherence.views.of(ino).access;
        let recheck = || Box::pin(self.recheck(ino, checked, (how, flags), caller));
        if caller.uid != 0 && how.truncate {
            recheck().await?;
        }
        let is_first = self.cx.coherence.inodes.get(ino).is_none();
        let opened = self.open(ino, how, caller).await?;
        let emptied = self.cx.coherence.inodes.get(ino).filter(|_| how.truncate);
        let _truncation = emptied.map(|inode| {
            inode.state().mapping.truncations += 1;
            scopeguard::guard(inode, |inode| inode.state().mapping.truncations -= 1)
        });
        // Only the first open gets the delegation, unless another host has the file open.
        if is_first && how.write && !self.cx.holds_write_lease(ino) {
            self.cx.coherence.views.of(ino).is_contended = true;
        }
        let may_read_direct = can_map_direct && self.may_read_direct(ino, flags, caller).await;
        let caching = self.refresher.opened(ino, opened, flags, may_read_direct);
        // The kernel opens the file itself for FS_IOC_SETFLAGS, under the lock that a refresh needs.
        if flags == 0 && current_call(caller.pid) == Some(libc::SYS_ioctl) {
            return Ok(caching);
        }
        let mut result = self.refresher.revalidate(ino).await;
        if result.is_ok() && caller.uid != 0 && !how.truncate {
            result = recheck().await;
        }
        if result.is_err() {
            Box::pin(self.release(opened.handle)).await?;
        }
        result.map(|()| caching)
    }

    /// Whether a handle is to read past the page cache, because another host is changing the file.
    /// Recent kernels then give an asynchronous read neither a current size nor a new position.
    async fn may_read_direct(&self, ino: u64, flags: i32, caller: Caller) -> bool {
        let is_shared = self.cx.coherence.views.of(ino).is_shared(Instant::now());
        if flags & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY || !is_shared {
            return false;
        }
        let look = move || !has_asynchronous_io(caller.pid);
        let looked = self.cx.runtime.spawn_blocking(look).await;
        // The task fails only when the mount is ending.
        looked.unwrap_or(false)
    }

    /// Makes the kernel repeat an open that it has `checked` against outdated permissions.
    async fn recheck(
        &self,
        ino: u64,
        checked: Option<Access>,
        (how, flags): (OpenHow, i32),
        caller: Caller,
    ) -> FsResult<()> {
        let file = match self.names.get_attr(ino).await {
            // The open reports that, and prepares for the kernel's retry.
            Err(Errno::STALE) => return Ok(()),
            entry => entry?.attr,
        };
        if checked == access(&file) {
            return Ok(());
        }
        let read = flags & libc::O_ACCMODE != libc::O_WRONLY;
        if self
            .may_open(&file, (read, how.write || how.truncate), caller)
            .await?
        {
            return Ok(());
        }
        self.refresher.revalidate(ino).await?;
        self.send_back(caller.pid, ino, Some(how.write));
        Err(Errno::STALE)
    }

    /// Repeats the check for a truncation by path. The kernel goes by the former permissions if
    /// another call has kept the inode lock from their refresh.
    pub(crate) async fn check_truncation(&self, ino: u64, caller: Caller) -> FsResult<()> {
        if caller.uid == 0 {
            return Ok(());
        }
        let file = self.names.get_attr(ino).await?.attr;
        let view = self.cx.coherence.views.get(ino);
        let was_checked = view.is_some_and(|it| it.has_access(&file) && !it.has_missed_refresh);
        let is_allowed = was_checked
            || self.may_open(&file, (false, true), caller).await?
            || overrides_permissions(caller.pid) == Some(true) && maps_user(caller.pid, file.uid);
        if is_allowed {
            Ok(())
        } else {
            Err(Errno::ACCESS)
        }
    }

    async fn may_open(
        &self,
        file: &v1::Attr,
        (read, write): (bool, bool),
        caller: Caller,
    ) -> FsResult<bool> {
        let acl = match self.names.get_xattr(file.ino, ACL_ACCESS).await {
            Err(Errno::NODATA) => Default::default(),
            acl => acl?,
        };
        let wanted = u32::from(read) << 2 | u32::from(write) << 1;
        Ok(permits(
            file,
            &acl,
            caller,
            groups_of(caller.pid).as_deref(),
            wanted,
        ))
    }

    /// Succeeds if `caller` may read and write the file as requested. Otherwise the kernel, which
    /// also knows the caller's capabilities, is asked to decide unless this `is_retry` already.
    pub(super) async fn check_existing(
        &self,
        (parent, file): (u64, &v1::Attr),
        (read, write): (bool, bool),
        caller: Caller,
        is_retry: bool,
    ) -> FsResult<()> {
        // User 0 may lack its capabilities. If /proc does not tell, the kernel decides after ESTALE.
        let is_privileged =
            caller.uid == 0 && overrides_permissions(caller.pid).unwrap_or(is_retry);
        let directory = self.names.get_attr(parent).await?.attr;
        if (is_privileged || self.may_open(file, (read, write), caller).await?)
            && !is_protected(&directory, file, caller)
        {
            return Ok(());
        }
        if is_retry {
            return Err(Errno::ACCESS);
        }
        Err(Errno::STALE)
    }
}

/// Whether `fs.protected_regular` forbids O_CREAT on another user's file in a sticky directory.
fn is_protected(directory: &v1::Attr, file: &v1::Attr, caller: Caller) -> bool {
    if directory.mode & 0o1000 == 0 || [caller.uid, directory.uid].contains(&file.uid) {
        return false;
    }
    let level = std::fs::read_to_string("/proc/sys/fs/protected_regular");
    match level.as_deref().map(str::trim) {
        Ok("0") => false,
        Ok("1") => directory.mode & 0o002 != 0,
        _ => directory.mode & 0o022 != 0,
    }
}

/// The access check of acl(5). If the supplementary `groups` are unknown, it passes only if it
/// would pass with any groups.
fn permits(
    file: &v1::Attr,
    acl: &[u8],
    caller: Caller,
    groups: Option<&[u32]>,
    wanted: u32,
) -> bool {
    let grants = |bits: u32| bits & wanted == wanted;
    if caller.uid == file.uid {
        return grants(file.mode >> 6);
    }
    // With an ACL, the group bits of the mode are its mask.
    let mask = file.mode >> 3;
    let mut of_groups = Vec::new();
    for [t0, t1, bits, _, id @ ..] in acl.get(4..).unwrap_or_default().as_chunks::<8>().0 {
        let (id, granted) = (u32::from_le_bytes(*id), grants(u32::from(*bits) & mask));
        match u16::from_le_bytes([*t0, *t1]) {
            USER if id == caller.uid => return granted,
            OWNING_GROUP => of_groups.push((file.gid, granted)),
            GROUP => of_groups.push((id, granted)),
            _ => {}
        }
    }
    if of_groups.is_empty() {
        of_groups.push((file.gid, grants(mask)));
    }
    let is_member = |gid: &u32| *gid == caller.gid || groups.is_some_and(|it| it.contains(gid));
    let own = of_groups.iter().filter(|(gid, _)| is_member(gid));
    own.map(|(_, granted)| *granted).max().unwrap_or_else(|| {
        grants(file.mode) && (groups.is_some() || of_groups.iter().all(|(_, granted)| *granted))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn may_write(mode: u32, acl: &[(u16, u8, u8)], uid: u32, groups: Option<&[u32]>) -> bool {
        let file = v1::Attr {
            mode,
            uid: 1,
            gid: 10,
            ..Default::default()
        };
        let entries = acl
            .iter()
            .flat_map(|(tag, bits, id)| [*tag as u8, 0, *bits, 0, *id, 0, 0, 0]);
        let acl: Vec<u8> = [2, 0, 0, 0].into_iter().chain(entries).collect();
        permits(
            &file,
            &acl,
            Caller {
                uid,
                gid: 20,
                pid: 0,
            },
            groups,
            0o6,
        )
    }

    #[test]
    fn the_first_class_that_matches_decides() {
        assert!(may_write(0o600, &[], 1, None));
        assert!(!may_write(0o466, &[], 1, None));
        assert!(may_write(0o660, &[], 2, Some(&[10])));
        assert!(!may_write(0o660, &[], 2, Some(&[])));
        assert!(!may_write(0o606, &[], 2, Some(&[10])));
        assert!(may_write(0o606, &[], 2, Some(&[])));
        assert!(!may_write(0o606, &[], 2, None));
        assert!(may_write(0o666, &[], 2, None));
    }

    #[test]
    fn an_acl_grants_and_denies_within_its_mask() {
        let acl = [
            (USER, 6, 2),
            (USER, 0, 3),
            (OWNING_GROUP, 4, 0),
            (GROUP, 6, 11),
        ];
        assert!(may_write(0o660, &acl, 2, None));
        assert!(!may_write(0o646, &acl, 2, None));
        assert!(!may_write(0o666, &acl, 3, Some(&[11])));
        assert!(!may_write(0o666, &acl, 4, Some(&[10])));
        assert!(may_write(0o660, &acl, 4, Some(&[10, 11])));
    }
}
