//! Calls whose file or directory lost its name after the kernel had resolved the path.
//!
//! ESTALE makes the kernel resolve the path again, but only once. After every such error, lookups
//! therefore *pin* what they find, so that the second attempt cannot fail in the same way.
//! See docs/design/kernel.md.

mod retries;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::{self, FileKind};
use meta_client::Session;
use parking_lot::Mutex;

use self::retries::{RETRY_WITHIN, Retries};
use super::Kernel;
use crate::cache::coherence::Coherence;
use crate::errno::{Errno, FsResult};
use crate::names::namespace::Looked;
use crate::types::KERNEL_LIFETIME_MAX;

/// Each repetition of a lookup means that its file was replaced and deleted within a round trip.
const LOOKS_MAX: usize = 64;

/// How often expired pins are released.
const SWEEP_EVERY: Duration = RETRY_WITHIN.checked_div(10).expect("the divisor is not 0");

pub(super) type SentBack = Arc<Mutex<Retries<Arc<Pin>>>>;

/// Keeps a file or symlink usable, whatever becomes of its names.
pub(super) struct Pin {
    coherence: Arc<Coherence>,
    ino: u64,
    /// The session in which the file is open.
    session: Option<Session>,
    quota_room: Option<u64>,
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.coherence.dentries.pins.remove(self.ino);
        if let Some(session) = &self.session {
            session.release(Ino(self.ino));
        }
    }
}

/// An open that wants this very file, whether it has lost a name or not.
pub(super) struct Again(Option<Arc<Pin>>);

impl Again {
    /// For who opens a file by the name that it has now.
    pub(super) fn now() -> Self {
        Self(None)
    }

    /// What the file's tightest quota left when it was found.
    pub(super) fn quota_room(&self) -> Option<u64> {
        self.0.as_ref()?.quota_room
    }
}

/// Whether a thread is known to be the kernel's own. Its NFS server has no path to resolve again.
fn is_the_kernels(thread: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{thread}/exe"));
    thread != 0 && program.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

impl Kernel {
    /// Whether the caller resolves its path again after ESTALE. Users of the library do not.
    fn comes_again(&self, thread: u32) -> bool {
        (thread != 0 || self.cx.coherence.is_mounted()) && !is_the_kernels(thread)
    }

    /// Whether an open may have come by a name that the file no longer has. Mirrors and older nodes
    /// acknowledge a removal without waiting for this kernel to drop the name.
    pub(super) fn has_outdated_path(&self, attr: &v1::Attr, thread: u32) -> bool {
        (attr.nlink == 0 || self.cx.coherence.lost_name(attr.ino)) && self.comes_again(thread)
    }

    /// Begins an open. Returns whether it may be a second attempt.
    pub(super) fn opens(&self, thread: u32, ino: u64) -> Option<Again> {
        let mut retries = self.sent_back.lock();
        let pin = retries.pinned(thread, ino);
        // A path through /proc/PID/fd leads to the same inode again, without a lookup.
        let is_retry = pin.is_some() || retries.has_failed(thread, ino);
        retries.finish(thread);
        is_retry.then_some(Again(pin))
    }

    /// Begins a create. Returns whether it is certain to be a second attempt.
    pub(super) fn creates(&self, thread: u32, name: &[u8]) -> bool {
        let mut retries = self.sent_back.lock();
        let is_expected = retries.expects(thread, name);
        retries.finish(thread) && is_expected
    }

    /// Prepares for the retry of a request for `ino` that fails with ESTALE. `write` says whether
    /// the caller opens the file for writing, if that is known.
    pub(crate) fn send_back(&self, thread: u32, ino: u64, write: Option<bool>) {
        let names = self.cx.coherence.dentries.lock().names_of(ino);
        self.send_back_to(thread, ino, names, write);
    }

    /// Like [`Self::send_back`], for a retry that looks up one of `names`.
    pub(super) fn send_back_to(
        &self,
        thread: u32,
        ino: u64,
        names: Vec<Bytes>,
        write: Option<bool>,
    ) {
        if !self.comes_again(thread) {
            return;
        }
        // A file that is pinned for reading gets no write delegation when it is opened.
        let write = write.unwrap_or_else(|| self.cx.writable().is_ok());
        let retries = self.sent_back.clone();
        let needs_sweeper = retries
            .lock()
            .expect(thread, ino, names, write, Instant::now());
        if needs_sweeper {
            self.cx.runtime.spawn_boxed(async move {
                while retries.lock().sweep(Instant::now()) {
                    tokio::time::sleep(SWEEP_EVERY).await;
                }
            });
        }
    }

    /// Runs an operation on names in `directories`. As on a local file system, it fails with ENOENT
    /// if one of them has been removed.
    pub(crate) async fn by_path<T>(
        &self,
        directories: &[u64],
        operation: impl Future<Output = FsResult<T>>,
    ) -> FsResult<T> {
        let _changing = self.moves.changing(directories);
        let result = operation.await;
        if matches!(result, Err(Errno::STALE)) {
            for directory in directories {
                self.check_present(*directory).await?;
            }
        }
        result
    }

    async fn check_present(&self, directory: u64) -> FsResult<()> {
        let entry = Box::pin(self.names.get_attr(directory)).await;
        match entry.map(|it| it.attr.nlink) {
            Ok(0) | Err(Errno::STALE) => Err(Errno::NOENT),
            links => links.map(drop),
        }
    }

    /// As `Names::lookup`, by a thread of this machine.
    pub(crate) async fn lookup_by(
        &self,
        thread: u32,
        parent: u64,
        name: &[u8],
    ) -> FsResult<Looked> {
        let looked = self.lookup_and_pin(thread, parent, name).await?;
        if let Looked::Found(found) = &looked
            && found.attr.kind() == FileKind::Directory
        {
            let (coherence, ino) = (&self.cx.coherence, found.attr.ino);
            let moved_from = coherence
                .dentries
                .found_directory((parent, name), ino)
                .await;
            if let Some(from) = moved_from.filter(|_| coherence.is_mounted()) {
                Box::pin(self.moves.make_way(ino, from, parent)).await;
            }
        }
        Ok(looked)
    }

    async fn lookup_and_pin(&self, thread: u32, parent: u64, name: &[u8]) -> FsResult<Looked> {
        let _looking = self.moves.looking(parent);
        for _ in 0..LOOKS_MAX {
            match self.names.lookup(parent, name).await {
                Err(Errno::STALE) => self.check_present(parent).await?,
                Ok(Looked::Found(found)) => {
                    // The call that follows the lookup reports any other error.
                    if self.pin(thread, name, &found.attr).await != Err(Errno::STALE) {
                        return Ok(Looked::Found(found));
                    }
                }
                looked => return looked,
            }
        }
        Err(Errno::STALE)
    }

    /// Pins an inode if a retry may have found it. Fails with ESTALE if it is gone already.
    async fn pin(&self, thread: u32, name: &[u8], attr: &v1::Attr) -> FsResult<()> {
        if !matches!(attr.kind(), FileKind::File | FileKind::Symlink) {
            return Ok(());
        }
        let Some(write) = self.sent_back.lock().found(thread, name, Instant::now()) else {
            return Ok(());
        };
        let known = self.sent_back.lock().pinned(thread, attr.ino);
        let pin = match known {
            Some(pin) => pin,
            None => Arc::new(Box::pin(self.new_pin(attr, write)).await?),
        };
        self.sent_back
            .lock()
            .pin(thread, attr.ino, pin, Instant::now());
        Ok(())
    }

    async fn new_pin(&self, attr: &v1::Attr, write: bool) -> FsResult<Pin> {
        let (coherence, ino) = (self.cx.coherence.clone(), attr.ino);
        let target = match attr.kind() {
            FileKind::Symlink => Some(self.names.read_link(ino).await?),
            _ => None,
        };
        coherence.dentries.pins.add(ino, target);
        let mut pin = Pin {
            coherence,
            ino,
            session: None,
            quota_room: None,
        };
        if attr.kind() == FileKind::Symlink {
            return Ok(pin);
        }
        self.outbox.settled(&[ino]).await?;
        let session = self.cx.session();
        let open = session.open(Ino(ino), 0, write);
        let (opened, _) = if attr.is_unflushed() {
            // The open waits for the writer's upload, and a lookup holds the directory's lock.
            match tokio::time::timeout(KERNEL_LIFETIME_MAX, open).await {
                Ok(opened) => opened?,
                Err(_) => return Ok(pin),
            }
        } else {
            open.await?
        };
        self.cx.space.saw(ino, opened.scope);
        (pin.session, pin.quota_room) = (Some(session), opened.quota_room);
        if self.data.has_dropped(ino) {
            return Err(Errno::STALE);
        }
        Ok(pin)
    }
}
