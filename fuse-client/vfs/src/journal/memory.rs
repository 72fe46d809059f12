//! Memory that stays readable through a file after this process has died.

#![allow(unsafe_code, reason = "memory is mapped")]

use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::sync::atomic::AtomicU64;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::mman::{MapFlags, ProtFlags, mmap};

/// Maps `count` zeroed words for the rest of the process's life.
pub(crate) fn shared_words(count: usize) -> io::Result<(&'static [AtomicU64], File)> {
    let bytes = NonZeroUsize::new(count * size_of::<u64>()).ok_or(io::ErrorKind::InvalidInput)?;
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let file = File::from(memfd_create("heliofs-journal", flags)?);
    file.set_len(bytes.get() as u64)?;
    fcntl(&file, FcntlArg::F_ADD_SEALS(SealFlag::F_SEAL_SHRINK))?;
    let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
    // SAFETY: the kernel chooses the address, so no other mapping is replaced.
    let start = unsafe { mmap(None, bytes, access, MapFlags::MAP_SHARED, &file, 0) }?;
    // SAFETY: the mapping is page-aligned, has `count` words, and is never unmapped. The seal keeps
    // the file from shrinking below it, and any bit pattern is a valid `AtomicU64`.
    let words = unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), count) };
    Ok((words, file))
}
