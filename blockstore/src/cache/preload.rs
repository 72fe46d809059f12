//! Has the kernel read a part of a cache file into its page cache.

use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;

use nix::errno::Errno;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::libc;
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap, munmap};

/// Linux truncates each advice to the disk's read-ahead size, which is 128 KiB by default.
const ADVICE_BYTES: usize = 128 << 10;

/// Shorter ranges are not worth the whole huge pages around them.
const MAPPED_BYTES_MIN: usize = 1 << 20;

/// The size of a huge page on most machines, and a multiple of every page size.
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Loads `bytes`, or at least starts to. They may reach beyond the end of the file.
pub(super) fn range(file: &File, bytes: Range<usize>) -> io::Result<()> {
    if bytes.len() >= MAPPED_BYTES_MIN {
        let length = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        match through_mapping(file, bytes.start..bytes.end.min(length)) {
            Ok(()) => return Ok(()),
            // It needs Linux 5.14 with transparent huge pages.
            Err(error) => tracing::trace!(%error, "cannot load a cache file through a mapping"),
        }
    }
    for at in bytes.clone().step_by(ADVICE_BYTES) {
        let length = ADVICE_BYTES.min(bytes.end - at);
        posix_fadvise(
            file,
            at as _,
            length as _,
            PosixFadviseAdvice::POSIX_FADV_WILLNEED,
        )?;
    }
    Ok(())
}

/// Advice fills the page cache in units of 4 KiB. This uses large folios where the file system
/// has them, which cost less CPU time to load and on each later read.
#[allow(unsafe_code, reason = "only a mapping can ask for huge pages")]
fn through_mapping(file: &File, bytes: Range<usize>) -> nix::Result<()> {
    let start = bytes.start - bytes.start % HUGE_PAGE_BYTES;
    let length = NonZeroUsize::new(bytes.end.saturating_sub(start)).ok_or(Errno::EINVAL)?;
    let offset = libc::off_t::try_from(start).map_err(|_| Errno::EOVERFLOW)?;
    // SAFETY: the mapping is new and private to this block, which removes it. Only the kernel
    // touches its memory, so a truncated file causes an error and no SIGBUS.
    unsafe {
        let mapped = mmap(
            None,
            length,
            ProtFlags::PROT_READ,
            MapFlags::MAP_SHARED,
            file,
            offset,
        )?;
        let loaded = madvise(mapped, length.get(), MmapAdvise::MADV_HUGEPAGE)
            .and_then(|()| madvise(mapped, length.get(), MmapAdvise::MADV_POPULATE_READ));
        munmap(mapped, length.get()).and(loaded)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn ranges_may_be_unaligned_and_reach_beyond_the_file() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&vec![1; 3 << 20]).unwrap();
        for bytes in [7..99, 7..2 << 20, 2_500_000..9 << 20, 8 << 20..10 << 20] {
            range(&file, bytes).unwrap();
        }
        // As if another program had truncated the file meanwhile.
        assert!(through_mapping(&file, 0..8 << 20).is_err());
    }
}
