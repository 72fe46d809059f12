//! Passes file descriptors between processes. It is not a stable API.

#![allow(unsafe_code, reason = "the kernel hands descriptors over as numbers")]

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Descriptors in one message. It leaves room for those of later releases.
const COUNT_MAX: usize = 32;

/// Sends some of `bytes` over a Unix socket, with `descriptors`. Returns how many bytes were sent.
pub fn send(
    socket: BorrowedFd<'_>,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> io::Result<usize> {
    let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = (!numbers.is_empty()).then_some(ControlMessage::ScmRights(&numbers));
    let (parts, flags) = ([IoSlice::new(bytes)], MsgFlags::MSG_NOSIGNAL);
    Ok(sendmsg::<()>(
        socket.as_raw_fd(),
        &parts,
        rights.as_slice(),
        flags,
        None,
    )?)
}

/// Receives into `buffer`. Returns the number of bytes, and the descriptors that came with them.
pub fn receive(socket: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<(usize, Vec<OwnedFd>)> {
    let (mut parts, mut control) = (
        [IoSliceMut::new(buffer)],
        nix::cmsg_space!([RawFd; COUNT_MAX]),
    );
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let mut descriptors = Vec::new();
    for received in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = received {
            // SAFETY: the kernel has just opened these for this process, and nothing else has them.
            descriptors.extend(
                numbers
                    .into_iter()
                    .map(|it| unsafe { OwnedFd::from_raw_fd(it) }),
            );
        }
    }
    Ok((message.bytes, descriptors))
}

/// A descriptor that this process inherited from its parent under `number`. The original stays open,
/// but is no longer passed on to children.
pub fn inherited(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: this only duplicates the descriptor, and fails if it is not open.
    let copy = nix::errno::Errno::result(unsafe { libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 3) })?;
    // SAFETY: `copy` is new, and `number` has just proved to be open and is never closed.
    let (copy, original) = unsafe { (OwnedFd::from_raw_fd(copy), BorrowedFd::borrow_raw(number)) };
    fcntl(original, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
    Ok(copy)
}
