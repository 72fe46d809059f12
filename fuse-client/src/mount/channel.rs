//! The descriptors of a FUSE connection, and how a process that did not mount it starts to serve it.
//!
//! The kernel sends INIT only once, but fuser begins every session with it. So the request is kept,
//! fuser gets it through a socket, and the device then takes the socket's place.
//!
//! Source: include/uapi/linux/fuse.h.

#![allow(
    unsafe_code,
    reason = "an ioctl, and dup3 onto a descriptor that fuser owns"
)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixDatagram;

use fuser::{Config, Session};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::fuse::Adapter;

/// Offsets in INIT: `fuse_in_header`, followed by `fuse_init_in`.
const MAJOR_AT: usize = 40;
const MINOR_AT: usize = 44;
const FLAGS_AT: usize = 52;
const FLAGS2_AT: usize = 56;

/// Offsets of `flags`, `max_write` and `flags2` in its reply.
const AGREED_AT: [usize; 3] = [28, 36, 48];

/// FUSE_DIRECT_IO_ALLOW_MMAP, since Linux 6.6.
const DIRECT_IO_ALLOW_MMAP: u32 = 1 << (36 - 32);

/// FUSE_HAS_RESEND, since Linux 6.9.
const HAS_RESEND: u32 = 1 << (39 - 32);
const NOTIFY_RESEND: i32 = 7;

/// The kernel rejects a read with a small buffer, however short the request is.
const READ_BYTES: usize = 64 << 10;

mod ioctl {
    nix::ioctl_read!(clone_device, 229, 0, u32);
}

/// What a process needs to serve a connection.
#[derive(Debug)]
pub struct Channel {
    /// The descriptor that was mounted. It keeps the connection alive, and only INIT is read from it.
    pub device: OwnedFd,
    /// The clone from which all event loops read. A request that was read and not answered stays
    /// with it, and only a reply through it is accepted. `None`: not made yet.
    pub reader: Option<OwnedFd>,
    /// The kernel's INIT request.
    pub init: Vec<u8>,
    /// The reply that it got. Empty: none yet.
    pub init_reply: Vec<u8>,
}

fn word_at(message: &[u8], offset: usize) -> u32 {
    let bytes = message.get(offset..).and_then(<[u8]>::first_chunk);
    bytes.map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

impl Channel {
    /// Reads the first request from a device that has just been mounted.
    pub(super) fn new(device: OwnedFd) -> io::Result<Self> {
        let (mut device, mut init) = (File::from(device), vec![0; READ_BYTES]);
        let length = device.read(&mut init)?;
        init.truncate(length);
        if word_at(&init, MAJOR_AT) != 7 {
            return Err(io::Error::other("the kernel's FUSE version is not 7"));
        }
        let [low, high] = [FLAGS_AT, FLAGS2_AT].map(|at| u64::from(word_at(&init, at)));
        let offered = fuser::InitFlags::from_bits_retain(high << 32 | low);
        super::features::log_missing(word_at(&init, MINOR_AT), offered);
        Ok(Self {
            device: device.into(),
            reader: None,
            init,
            init_reply: Vec::new(),
        })
    }

    /// Whether the kernel can send requests again that were read and not answered.
    pub fn can_resend(&self) -> bool {
        word_at(&self.init, FLAGS2_AT) & HAS_RESEND != 0
    }

    /// Has the kernel do so, if it can. Nobody may be working on any request.
    pub(super) fn resend(&self) -> io::Result<()> {
        if !self.can_resend() {
            return Ok(());
        }
        let header = [
            16_i32.to_ne_bytes(),
            NOTIFY_RESEND.to_ne_bytes(),
            [0; 4],
            [0; 4],
        ];
        match nix::unistd::write(&self.device, header.as_flattened()) {
            // The event loops will find that it was unmounted.
            Err(_) if !is_connected(self.device.as_fd()) => Ok(()),
            written => Ok(written.map(drop)?),
        }
    }

    /// A session on this connection, which reads nothing until it runs.
    pub(super) fn session(
        &mut self,
        mut adapter: Adapter,
        config: &Config,
    ) -> io::Result<Session<Adapter>> {
        // A connection keeps the features with which it was mounted.
        adapter.can_map_direct = self.init_reply.is_empty()
            || word_at(&self.init_reply, AGREED_AT[2]) & DIRECT_IO_ALLOW_MMAP != 0;
        let (ours, theirs) = UnixDatagram::pair()?;
        ours.send(&self.init)?;
        let session = Session::from_fd(adapter, theirs.into(), config.acl, config.clone())?;
        let mut reply = vec![0; READ_BYTES];
        let length = ours.recv(&mut reply)?;
        reply.truncate(length);
        let agreed = |reply: &[u8]| AGREED_AT.map(|offset| word_at(reply, offset));
        if self.init_reply.is_empty() {
            File::from(self.device.try_clone()?).write_all(&reply)?;
            self.init_reply = reply;
        } else if agreed(&reply) != agreed(&self.init_reply) {
            return Err(io::Error::other(
                "this release needs other FUSE features than the mount has; unmount and mount again",
            ));
        }
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => clone_device(self.device.as_fd())?,
        };
        let (from, to) = (
            self.reader.insert(reader).as_raw_fd(),
            session.as_fd().as_raw_fd(),
        );
        // SAFETY: both descriptors are open. The session keeps owning `to`, and no thread uses it yet.
        Errno::result(unsafe { libc::dup3(from, to, libc::O_CLOEXEC) })?;
        Ok(session)
    }
}

/// The descriptor of a session, while a socket takes the place of the device.
pub(super) struct Diversion(RawFd);

impl Diversion {
    pub(super) fn begin(session: BorrowedFd<'_>, socket: BorrowedFd<'_>) -> io::Result<Self> {
        let diversion = Self(session.as_raw_fd());
        diversion.point_at(socket)?;
        Ok(diversion)
    }

    /// Call it only while the session's event loops read from the socket.
    pub(super) fn end(&self, reader: BorrowedFd<'_>) -> io::Result<()> {
        self.point_at(reader)
    }

    fn point_at(&self, file: BorrowedFd<'_>) -> io::Result<()> {
        // SAFETY: the session keeps owning the descriptor, and closes it only after its loops have
        // ended. The replacement is atomic, and running calls keep the file that they began with.
        Errno::result(unsafe { libc::dup3(file.as_raw_fd(), self.0, libc::O_CLOEXEC) })?;
        Ok(())
    }
}

fn clone_device(device: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let clone = File::options().read(true).write(true).open("/dev/fuse")?;
    let mut source = device.as_raw_fd().cast_unsigned();
    // SAFETY: FUSE_DEV_IOC_CLONE reads one 32-bit descriptor through the pointer.
    unsafe { ioctl::clone_device(clone.as_raw_fd(), &raw mut source) }?;
    Ok(clone.into())
}

/// Whether the connection is neither unmounted nor aborted.
pub fn is_connected(device: BorrowedFd<'_>) -> bool {
    let mut polled = [PollFd::new(device, PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO) != Ok(1)
}
