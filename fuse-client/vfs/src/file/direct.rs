//! Recognizes the truncation that the kernel sends after a failed direct write.
//!
//! If that write would have extended the file, the kernel cuts the file back to the size that it has
//! cached, and with it whatever other hosts have added. The request is the same as for `ftruncate`.
//! Source: fuse_direct_IO.

use crate::errno::{Errno, FsResult};
use crate::process::current_call;

/// The calls that write, other than those of io_uring, which can also truncate.
const WRITES: [libc::c_long; 9] = [
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_io_submit,
    libc::SYS_sendfile,
    libc::SYS_splice,
    libc::SYS_copy_file_range,
];

/// How a handle has written past the page cache.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum DirectWrites {
    #[default]
    Never,
    Possible,
    /// The last one has failed, and no truncation has followed yet.
    Failed,
}

impl DirectWrites {
    /// Whether no program has asked for the truncation that `thread` waits for. `is_cut` says that
    /// its size is below any that the kernel may have.
    ///
    /// Errors: it cannot be told. The kernel ignores that error, and a program can call again.
    pub(crate) fn explains_truncation(self, thread: u32, is_cut: bool) -> FsResult<bool> {
        if self == Self::Never {
            return Ok(false);
        }
        // After EFAULT the mount has seen no write, so only /proc can tell.
        match current_call(thread) {
            Some(libc::SYS_ftruncate) => Ok(false),
            Some(call) if WRITES.contains(&call) => Ok(true),
            _ if self == Self::Failed && !is_cut => Err(Errno::IO),
            _ => Ok(false),
        }
    }
}
