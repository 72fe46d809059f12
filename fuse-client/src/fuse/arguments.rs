//! Converts the arguments of the kernel's requests to the file system's types.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::UNIX_EPOCH;

use bytes::Bytes;
use fuser::{FileType, LockType, Mode, Request, TimeOrNow};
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

pub(super) fn bits(mode: Mode) -> u32 {
    mode.bits().into()
}

pub(super) fn file_kind(kind: FileType) -> FileKind {
    match kind {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Symlink,
        FileType::NamedPipe => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::CharDevice => FileKind::CharDevice,
        FileType::BlockDevice => FileKind::BlockDevice,
    }
}

/// The access log and the records for the next worker have the kernel's numbers.
pub(super) fn raw_lock_type(lock_type: LockType) -> i32 {
    match lock_type {
        LockType::Read => libc::F_RDLCK,
        LockType::Write => libc::F_WRLCK,
        LockType::Unlock => libc::F_UNLCK,
    }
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
    fn kinds_are_what_fcntl_says() {
        assert_eq!(lock_kind(raw_lock_type(LockType::Read)), Ok(LockKind::Read));
        assert_eq!(lock_kind(libc::F_UNLCK), Ok(LockKind::Unlock));
        assert_eq!(lock_kind(77), Err(Errno::INVAL));
    }
}
