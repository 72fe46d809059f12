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

/// Appends pieces of `lengths` to `target`. In the file, they begin at `offset`, and have `GAP`
/// bytes between them.
///
/// Errors: as [`read`], but `WouldBlock` unless all of them are in the page cache.
#[allow(
    unsafe_code,
    reason = "safe wrappers need a buffer that was cleared first"
)]
pub(super) fn append<const GAP: usize>(
    file: &File,
    offset: u64,
    lengths: &[usize],
    target: &mut Vec<u8>,
) -> io::Result<()> {
    let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
    let total: usize = lengths.iter().sum();
    target.reserve(total);
    let mut skipped = [0_u8; GAP];
    let gap = libc::iovec {
        iov_base: skipped.as_mut_ptr().cast(),
        iov_len: GAP,
    };
    let mut next = target.spare_capacity_mut().as_mut_ptr();
    let mut vectors = Vec::with_capacity(2 * lengths.len());
    for &length in lengths {
        let piece = libc::iovec {
            iov_base: next.cast(),
            iov_len: length,
        };
        vectors.extend([piece, gap]);
        next = next.wrapping_add(length);
    }
    vectors.pop();
    let count = libc::c_int::try_from(vectors.len()).map_err(io::Error::other)?;
    let descriptor = file.as_raw_fd();
    // SAFETY: the vectors describe `skipped` and the capacity that was reserved in `target`, and
    // the descriptor is open.
    let read = unsafe {
        libc::preadv2(
            descriptor,
            vectors.as_ptr(),
            count,
            offset,
            libc::RWF_NOWAIT,
        )
    };
    let read = usize::try_from(read).map_err(|_| io::Error::last_os_error())?;
    if read != total + GAP * lengths.len().saturating_sub(1) {
        return Err(io::ErrorKind::WouldBlock.into());
    }
    // SAFETY: the kernel has filled every piece.
    unsafe { target.set_len(target.len() + total) };
    Ok(())
}
