//! Does the work of FUSE_NOTIFY_RESEND before Linux 6.9, from the previous worker's records.
//!
//! The kernel takes the reply to a request from any process that has the descriptor which read it.
//! Requests that take or end a lock are passed to fuser again, and the others fail. Closing that
//! descriptor would fail all of them, but a killed worker keeps its copy for as long as one of its
//! invalidations waits for such a request.
//!
//! Source: `fuse_dev_do_write` in fs/fuse/dev.c.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use heliofs_vfs::handoff::Slots;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use super::channel::{Diversion, is_connected};
use crate::descriptors;
use crate::fuse::unanswered::{Unanswered, encode};

/// Requests have even IDs, and the next odd one stands for the request's interrupt.
const INTERRUPT_BIT: u64 = 1;
const INTERRUPT: u32 = 36;

/// A crash may come between reading a request and recording it. The kernel numbers requests in
/// order, so its ID is searched for within 32,768 requests of the newest one that is recorded.
const UNRECORDED_WITHIN: u64 = 1 << 16;

/// A request that the kernel never sends, and to which fuser replies by itself.
const LAST_OPCODE: u32 = u32::MAX;
const LAST_ID: u64 = u64::MAX - 1;

/// Writes a reply. Returns whether the kernel was waiting for it.
fn write_reply(reader: BorrowedFd<'_>, reply: &[u8]) -> Result<bool, Errno> {
    match nix::unistd::write(reader, reply) {
        Err(errno) if errno == Errno::ENOENT || !is_connected(reader) => Ok(false),
        written => written.map(|_| true),
    }
}

fn reply(reader: BorrowedFd<'_>, id: u64, errno: i32) -> Result<bool, Errno> {
    let mut header = [0; 16];
    header[..4].copy_from_slice(&16_u32.to_ne_bytes());
    header[4..8].copy_from_slice(&(-errno).to_ne_bytes());
    header[8..].copy_from_slice(&id.to_ne_bytes());
    write_reply(reader, &header)
}

/// The requests that the previous worker has left unanswered.
pub(super) struct Leftover {
    reader: OwnedFd,
    /// By ID. A request that is not to be repeated is empty.
    requests: BTreeMap<u64, Vec<u8>>,
    /// The newest recorded ID, if the worker has crashed.
    crashed_at: Option<u64>,
}

impl Leftover {
    /// Reads the `previous` worker's records, and starts those of this one with them. Returns the
    /// new file, too.
    pub(super) fn inherit(
        reader: OwnedFd,
        previous: Option<&File>,
        is_after_crash: bool,
        unanswered: &Unanswered,
    ) -> io::Result<(Self, File)> {
        let (records, newest) = previous.map(Slots::read).transpose()?.unwrap_or_default();
        let (slots, file) = Slots::create()?;
        slots.raise_counter(newest);
        let mut requests: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for (id, request) in records.iter().filter_map(|it| it.split_first_chunk()) {
            let id = u64::from_ne_bytes(*id);
            // A successful reply to an interrupt has no effect, but fails if the request has ended.
            if requests.get(&id).is_none_or(Vec::is_empty)
                && reply(reader.as_fd(), id | INTERRUPT_BIT, 0)?
            {
                requests.insert(id, request.to_vec());
            }
        }
        for (id, request) in &requests {
            // This worker may crash before it gets to them. The next one skips those that have ended.
            std::mem::forget(slots.add(&[&id.to_ne_bytes()[..], request].concat()));
        }
        unanswered.record_in(slots);
        let leftover = Self {
            reader,
            requests,
            crashed_at: is_after_crash.then_some(newest),
        };
        Ok((leftover, file))
    }

    /// Fails the requests that are not repeated. If others are left, `session` reads from a socket
    /// until [`Repetition::run`] has passed them on. No event loop may be running yet.
    pub(super) fn prepare(mut self, session: BorrowedFd<'_>) -> io::Result<Option<Repetition>> {
        let unrecorded = self.crashed_at.into_iter().flat_map(|newest| {
            (newest.saturating_sub(UNRECORDED_WITHIN).max(2)..newest + UNRECORDED_WITHIN).step_by(2)
        });
        for id in self.requests.keys().copied().chain(unrecorded) {
            if self.requests.get(&id).is_none_or(Vec::is_empty) {
                reply(self.reader.as_fd(), id, libc::ECONNABORTED)?;
            }
        }
        self.requests.retain(|_, request| !request.is_empty());
        if self.requests.is_empty() {
            return Ok(None);
        }
        let (ours, theirs) = socketpair(
            AddressFamily::Unix,
            SockType::SeqPacket,
            None,
            SockFlag::SOCK_CLOEXEC,
        )?;
        Ok(Some(Repetition {
            diversion: Diversion::begin(session, theirs.as_fd())?,
            socket: ours.into(),
            leftover: self,
        }))
    }
}

/// Passes requests to fuser through a socket, because it only delivers the interrupts of requests
/// that it has read.
pub(super) struct Repetition {
    leftover: Leftover,
    socket: File,
    diversion: Diversion,
}

impl Repetition {
    /// Returns when the `loops` event loops have all requests, and read from the kernel.
    pub(super) fn run(self, loops: usize) -> io::Result<()> {
        let requests = &self.leftover.requests;
        std::thread::scope(|scope| {
            // Replies could fill the socket while requests are still being sent.
            let sender = std::thread::Builder::new().spawn_scoped(scope, || {
                let last = encode(LAST_OPCODE, LAST_ID, 0, [0; 3], &[]);
                requests
                    .values()
                    .chain([&last])
                    .try_for_each(|it| self.send(it))
            })?;
            self.forward_replies(loops)?;
            sender.join().expect("sending does not panic")
        })?;
        for id in requests.keys() {
            // The kernel sends an interrupt again that the previous worker has read. EINVAL means
            // that there was none.
            match reply(
                self.leftover.reader.as_fd(),
                id | INTERRUPT_BIT,
                libc::EAGAIN,
            ) {
                Ok(_) | Err(Errno::EINVAL) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn send(&self, request: &[u8]) -> io::Result<()> {
        use io::ErrorKind::{BrokenPipe, ConnectionReset};
        match descriptors::send(self.socket.as_fd(), request, &[]) {
            // No event loop uses the socket any more.
            Err(error) if matches!(error.kind(), BrokenPipe | ConnectionReset) => Ok(()),
            sent => sent.map(drop),
        }
    }

    /// Passes early replies to the kernel, until no thread uses the other end of the socket.
    fn forward_replies(&self, loops: usize) -> io::Result<()> {
        use io::ErrorKind::{ConnectionReset, Interrupted};
        let (reader, mut buffer) = (self.leftover.reader.as_fd(), [0; 4096]);
        loop {
            let message = match (&self.socket).read(&mut buffer) {
                Ok(0) => return Ok(()),
                Ok(length) => &buffer[..length],
                // A reset says that a loop did not need to be woken, and comes before the last replies.
                Err(error) if matches!(error.kind(), ConnectionReset | Interrupted) => continue,
                Err(error) => return Err(error),
            };
            if !message.ends_with(&LAST_ID.to_ne_bytes()) {
                write_reply(reader, message)?;
                continue;
            }
            self.diversion.end(reader)?;
            // A loop that is blocked on the socket stays there until it gets something.
            let wake = encode(INTERRUPT, LAST_ID | INTERRUPT_BIT, 0, [0; 3], &[LAST_ID]);
            (0..loops).try_for_each(|_| self.send(&wake))?;
        }
    }
}
