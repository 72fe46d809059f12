//! The identity with which a thread accesses files.
//!
//! The kernel checks permissions against a thread's file system ids and sends them to FUSE. Unlike
//! the effective ids, the C library changes them for the calling thread only.

use std::io;
use std::path::Path;

use nix::unistd::{Gid, Uid, setfsgid, setfsuid};

/// A user id, which is also the id of the user's group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct User(pub(crate) u32);

impl User {
    pub(crate) const ROOT: Self = Self(0);
    /// Runs the workloads if they do not run as root.
    pub(crate) const WORKER: Self = Self(60_001);
    /// Owns no file.
    pub(crate) const STRANGER: Self = Self(60_002);

    /// Switches the calling thread to this user and returns the previous one.
    pub(crate) fn enter(self) -> Self {
        setfsgid(Gid::from_raw(self.0));
        let previous = setfsuid(Uid::from_raw(self.0));
        // The call reports no errors, but a second one returns the result of the first.
        let current = setfsuid(Uid::from_raw(self.0));
        assert_eq!(
            current.as_raw(),
            self.0,
            "the thread cannot change its user"
        );
        Self(previous.as_raw())
    }

    /// Does `work` as this user on a new thread. The main thread must keep its identity, because a
    /// change clears the parent-death signal that ends the run with its launcher.
    pub(crate) fn does<T: Send>(self, work: impl FnOnce() -> T + Send) -> T {
        let work = || {
            self.enter();
            work()
        };
        std::thread::scope(|scope| scope.spawn(work).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Makes this user the owner of `path`.
    pub(crate) fn own(self, path: &Path) -> io::Result<()> {
        std::os::unix::fs::chown(path, Some(self.0), Some(self.0))
    }
}

/// Lets a workload's thread start a command, for which it needs the harness's own directories.
pub(crate) fn as_root<T>(work: impl FnOnce() -> T) -> T {
    let user = User::ROOT.enter();
    let result = work();
    user.enter();
    result
}
