//! Arguments and results of operations that several layers of the client share.

use std::time::Duration;

use bytes::Bytes;
use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind};

use crate::cache::meta_cache::Generation;

/// How long the kernel may keep attributes and names at most: the lease.
pub const KERNEL_LIFETIME_MAX: Duration = Duration::from_secs(1);

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Caller {
    /// Effective user.
    pub uid: u32,
    /// Effective group.
    pub gid: u32,
    /// Thread, in the mount's process name space; 0 if it lies outside.
    pub pid: u32,
}

impl From<Caller> for v1::Caller {
    fn from(caller: Caller) -> Self {
        Self {
            uid: caller.uid,
            gid: caller.gid,
            pid: caller.pid,
            is_program: true,
            ..Self::default()
        }
    }
}

/// Attributes as an operation answers them.
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// With uncommitted data shown.
    pub attr: v1::Attr,
    /// The volume's position that they reflect.
    pub at: Position,
    /// The cache's generation when they were asked for.
    pub generation: Generation,
}

/// What to make.
#[derive(Clone, Debug)]
pub struct NewNode {
    /// Kind of the inode.
    pub kind: FileKind,
    /// Permission bits.
    pub mode: u32,
    /// The caller's umask; the server applies it unless a default ACL takes its place.
    pub umask: u32,
    /// Devices.
    pub rdev: u32,
    /// Symlinks.
    pub target: Bytes,
}

impl NewNode {
    /// A node without a device number or a symlink target.
    pub fn new(kind: FileKind, mode: u32, umask: u32) -> Self {
        Self {
            kind,
            mode,
            umask,
            rdev: 0,
            target: Bytes::new(),
        }
    }

    /// As it is proposed.
    pub(crate) fn to_wire(&self, parent: u64, name: &Bytes) -> v1::Create {
        v1::Create {
            parent,
            name: name.clone(),
            kind: self.kind as i32,
            mode: self.mode,
            umask: self.umask,
            rdev: self.rdev,
            symlink_target: self.target.clone(),
            accepts_terms: self.kind == FileKind::Directory,
            ..v1::Create::default()
        }
    }
}

/// A time to set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SetTime {
    /// The server's time when it makes the change.
    Now,
    /// Nanoseconds since 1970.
    At(i64),
}

impl SetTime {
    fn to_wire(self) -> v1::SetTime {
        let to = match self {
            Self::Now => v1::set_time::To::Now(true),
            Self::At(nanos) => v1::set_time::To::Nanos(nanos),
        };
        v1::SetTime { to: Some(to) }
    }
}

/// What setattr changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AttrChange {
    /// Permission bits.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Truncates or extends.
    pub size: Option<u64>,
    /// Access time.
    pub atime: Option<SetTime>,
    /// Modification time.
    pub mtime: Option<SetTime>,
    /// Clear setuid and setgid, since the caller is not privileged.
    pub kill_suidgid: bool,
    /// Somebody has only read: ctime stays.
    pub keep_ctime: bool,
}

impl AttrChange {
    /// As it is proposed.
    pub(crate) fn to_wire(self, ino: u64) -> v1::SetAttr {
        v1::SetAttr {
            ino,
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            size: self.size,
            atime: self.atime.map(SetTime::to_wire),
            mtime: self.mtime.map(SetTime::to_wire),
            kill_suidgid: self.kill_suidgid,
            keep_ctime: self.keep_ctime,
            as_owner: false,
        }
    }
}

/// What a deferring client knows of an inode before the cluster does. Other clients know nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct LocalInode {
    /// Its attributes with the deferred operations applied.
    pub(crate) attr: Option<v1::Attr>,
    /// The delegated directory that has its first name.
    pub(crate) parent: Option<u64>,
    /// The position that these facts build on.
    pub(crate) at: Position,
    /// A deferred operation on it has no outcome yet.
    pub(crate) is_pending: bool,
    /// It came with the listing of a delegation, and has not been opened since.
    pub(crate) is_unopened: bool,
    /// Its delegation is being requested.
    pub(crate) is_requested: bool,
}
