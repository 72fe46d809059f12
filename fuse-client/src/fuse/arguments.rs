//! Converts the arguments of the kernel's requests to the file system's types.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use fuser::{Request, TimeOrNow};
use heliofs_proto::v1::{FileKind, LockKind};
use heliofs_vfs::errno::{Errno, FsResult};
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::attr::SetTime;
use heliofs_vfs::fs::file::OpenHow;

use super::scope::Kind;

pub(super) fn caller(request: &Request) -> Caller {
    // The kernel omits the ids only for idmapped mounts, which are not enabled.
    Caller {
        uid: request.uid().unwrap_or(u32::MAX),
        gid: request.gid().unwrap_or(u32::MAX),
        pid: request.pid(),
    }
}

pub(super) fn bytes(name: &OsStr) -> Bytes {
    Bytes::copy_from_slice(name.as_bytes())
}

/// Converts a time of `utimensat`, clamped to the range that a volume stores.
pub(super) fn set_time(time: TimeOrNow) -> SetTime {
    let TimeOrNow::SpecificTime(time) = time else {
        return SetTime::Now;
    };
    SetTime::At(match time.duration_since(UNIX_EPOCH) {
        Ok(after) => i64::try_from(after.as_nanos()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_nanos()).map_or(i64::MIN, |nanos| -nanos),
    })
}

pub(super) fn open_how(flags: i32, kill_suidgid: bool) -> OpenHow {
    OpenHow {
        truncate: flags & libc::O_TRUNC != 0,
        kill_suidgid,
        write: flags & libc::O_ACCMODE != libc::O_RDONLY,
    }
}

/// Kind of the inode that mknod asks for.
pub(super) fn kind_of_mode(mode: u32) -> FsResult<FileKind> {
    Ok(match mode & libc::S_IFMT {
        0 | libc::S_IFREG => FileKind::File,
        libc::S_IFIFO => FileKind::Fifo,
        libc::S_IFSOCK => FileKind::Socket,
        libc::S_IFCHR => FileKind::CharDevice,
        libc::S_IFBLK => FileKind::BlockDevice,
        _ => return Err(Errno::INVAL),
    })
}

pub(super) fn lock_kind(kind: i32) -> FsResult<LockKind> {
    Ok(match kind {
        libc::F_RDLCK => LockKind::Read,
        libc::F_WRLCK => LockKind::Write,
        libc::F_UNLCK => LockKind::Unlock,
        _ => return Err(Errno::INVAL),
    })
}

/// How a lock request behaves when it is interrupted.
pub(super) fn locking(kind: i32, wait: bool) -> Kind {
    match (kind, wait) {
        (libc::F_UNLCK, _) => Kind::Close,
        (_, true) => Kind::LockWait,
        (_, false) => Kind::Query,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_are_what_mknod_and_fcntl_say() {
        assert_eq!(kind_of_mode(libc::S_IFIFO | 0o644), Ok(FileKind::Fifo));
        assert_eq!(kind_of_mode(0o644), Ok(FileKind::File));
        assert_eq!(kind_of_mode(libc::S_IFDIR), Err(Errno::INVAL));
        assert_eq!(lock_kind(libc::F_UNLCK), Ok(LockKind::Unlock));
        assert_eq!(lock_kind(77), Err(Errno::INVAL));
    }
}
