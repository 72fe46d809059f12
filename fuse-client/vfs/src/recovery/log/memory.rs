//! Memory that stays readable through a file after this process has died.

#![allow(unsafe_code, reason = "memory is mapped")]

use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::os::unix::fs::FileExt;
use std::sync::atomic::AtomicU64;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap};

/// Maps `count` zeroed words for the rest of the process's life.
pub(crate) fn shared_words(count: usize) -> io::Result<(&'static [AtomicU64], File)> {
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let file = File::from(memfd_create("heliofs-state", flags)?);
    file.set_len((count * size_of::<u64>()) as u64)?;
    Ok((map_words(&file)?, file))
}

/// Maps a file from [`shared_words`] for the rest of the process's life.
pub(crate) fn map_words(file: &File) -> io::Result<&'static [AtomicU64]> {
    fcntl(file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK))?;
    let count = file.metadata()?.len() as usize / size_of::<u64>();
    let bytes = NonZeroUsize::new(count * size_of::<u64>()).ok_or(io::ErrorKind::InvalidInput)?;
    let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
    // SAFETY: the kernel chooses the address, so no other mapping is replaced.
    let start = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, file, 0) }?;
    // A core dump would fill every unused page with memory.
    // SAFETY: this is the new mapping, and the advice changes none of its content.
    unsafe { madvise(start, bytes.get(), MmapAdvise::MADV_DONTDUMP) }?;
    // SAFETY: the mapping is page-aligned, has `count` words, and is never unmapped. The seal keeps
    // the file from shrinking below it, and any bit pattern is a valid `AtomicU64`.
    Ok(unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), count) })
}

/// Copies `count` words from such a file.
pub(crate) fn read_words(file: &File, first: usize, count: usize) -> io::Result<Vec<u64>> {
    let mut bytes = vec![0; count * size_of::<u64>()];
    file.read_exact_at(&mut bytes, (first * size_of::<u64>()) as u64)?;
    let words = bytes.as_chunks().0.iter().copied();
    Ok(words.map(u64::from_ne_bytes).collect())
}
