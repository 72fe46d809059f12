//! Reads files only if the kernel has them cached, for threads that must not wait for a disk.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc;

/// Opens a file whose path is in the dentry cache.
///
/// Errors: `WouldBlock` if it is not. Kernels before 5.12 fail in other ways.
pub(super) fn open(path: &Path) -> io::Result<File> {
    // Updating the access time could wait for the journal.
    let how = OpenHow::new()
        .flags(OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NOATIME)
        .resolve(ResolveFlag::from_bits_retain(libc::RESOLVE_CACHED));
    Ok(openat2(AT_FDCWD, path, how)?.into())
}

/// Reads up to `length` bytes at `offset`, as far as they are in the page cache.
///
/// Errors: `WouldBlock` if none are, and `Unsupported` if the file system cannot tell.
#[allow(
    unsafe_code,
    reason = "safe wrappers need a buffer that was cleared first"
)]
pub(super) fn read(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
    let mut bytes = Vec::<u8>::with_capacity(length);
    let target = libc::iovec {
        iov_base: bytes.as_mut_ptr().cast(),
        iov_len: length,
    };
    // SAFETY: `target` describes memory that `bytes` owns, and the descriptor is open.
    let count = unsafe { libc::preadv2(file.as_raw_fd(), &target, 1, offset, libc::RWF_NOWAIT) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: the kernel has initialized `count` bytes, which are at most `length`.
    unsafe { bytes.set_len(count) };
    Ok(bytes)
}
