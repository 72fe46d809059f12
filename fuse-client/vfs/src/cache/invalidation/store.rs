//! Sends a store notification whose one byte the kernel cannot read.
//!
//! A store is the only way to raise the kernel's size that clears nothing in its pages. It needs at
//! least one byte. The true byte would cost a download, and could overwrite a newer write in the
//! page. The kernel raises the size before it copies the byte, so the copy is made to fail.

#![allow(unsafe_code, reason = "no slice can stand for unreadable memory")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use nix::errno::Errno;

/// Source: `FUSE_NOTIFY_STORE` in include/uapi/linux/fuse.h.
const STORE: i32 = 4;

/// `fuse_out_header`, `fuse_notify_store_out` and the byte.
const LENGTH: u32 = 41;

pub(super) fn nothing_at(device: &File, ino: u64, offset: u64) -> io::Result<()> {
    let (request, bytes, padding) = (0u64, 1u32, 0u32);
    let mut head = [
        &LENGTH.to_ne_bytes()[..],
        &STORE.to_ne_bytes(),
        &request.to_ne_bytes(),
        &ino.to_ne_bytes(),
        &offset.to_ne_bytes(),
        &bytes.to_ne_bytes(),
        &padding.to_ne_bytes(),
    ]
    .concat();
    let parts = [
        libc::iovec {
            iov_base: head.as_mut_ptr().cast(),
            iov_len: head.len(),
        },
        libc::iovec {
            iov_base: std::ptr::null_mut(),
            iov_len: 1,
        },
    ];
    // SAFETY: `parts` has two elements, and it and `head` outlive the call. Only the kernel follows
    // their pointers, for reading, and it reports the null pointer as an error.
    match Errno::result(unsafe { libc::writev(device.as_raw_fd(), parts.as_ptr(), 2) }) {
        Ok(_) | Err(Errno::EFAULT) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}
