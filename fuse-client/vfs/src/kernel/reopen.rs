//! Opens by a path that another mount has changed meanwhile.
//!
//! The kernel looks a path up before it opens the file that it found. Another mount may remove or replace the file in between. Mirrors
//! and older nodes also acknowledge a removal without waiting for this kernel to drop the name. In both cases the open would
//! reach the file of before. It is answered with ESTALE: then the kernel looks the whole path up anew, once, and this mount knows of
//! the change by then, since notices come before the answer to an open that was made after it. What this second look finds is held
//! for the thread until its open comes, so that it can't be gone as well. When the name is absent just then, the kernel looks a third
//! time before it believes that; whoever makes the name anew in between is found, and held, too.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};
use meta_client::Session;

use super::{Kernel, Threads};
use crate::errno::{Errno, FsResult};
use crate::names::namespace::Looked;

/// Looks at a name while others replace its file again and again.
const LOOKS_MAX: usize = 16;

/// How long the kernel's retry may take. It may wait for a directory that is locked for a lease.
const RETRIES_WITHIN: Duration = Duration::from_secs(3);

/// Threads that were sent back to look their path up anew.
pub(super) type SentBack = Threads<Again>;

/// A thread comes again.
pub(super) struct Again {
    /// Since when: after [`RETRIES_WITHIN`] it is not about that path any more.
    since: Instant,
    /// It opens for writing.
    write: bool,
    /// What its second look has found.
    held: Option<Arc<Held>>,
    /// Directory and name that were absent in its second look: unless it looks there again, its path has ended without a file.
    absent: Option<(u64, Bytes)>,
}

/// A file that can be opened, whatever becomes of its names.
struct Held {
    session: Session,
    ino: u64,
    quota_room: Option<u64>,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.session.release(Ino(self.ino));
    }
}

impl Again {
    /// For who opens a file by the name that it has now.
    pub(super) fn now() -> Self {
        Self::new((Instant::now(), false), None)
    }

    fn new((since, write): (Instant, bool), held: Option<Arc<Held>>) -> Self {
        Self {
            since,
            write,
            held,
            absent: None,
        }
    }

    /// What the file's tightest quota left when it was found.
    pub(super) fn quota_room(&self) -> Option<u64> {
        self.held.as_ref()?.quota_room
    }
}

impl SentBack {
    /// The thread opens a file, or its path has ended without one: the next file that it opens is another matter. Whether it was sent
    /// back; keep that until the file is open.
    pub(super) fn take(&self, thread: u32) -> Option<Again> {
        let again = self.0.lock().pop(&thread);
        again.filter(|again| again.absent.is_none() && again.since.elapsed() < RETRIES_WITHIN)
    }

    /// The thread creates a file. Returns whether this is the kernel's retry.
    pub(super) fn creates(&self, thread: u32, parent: u64, name: &[u8]) -> bool {
        let is_retry = self.looks(thread, parent, name).is_some();
        drop(self.take(thread));
        is_retry
    }

    /// Since when a thread that looks for a name looks its path up anew, and whether it opens for writing.
    fn looks(&self, thread: u32, parent: u64, name: &[u8]) -> Option<(Instant, bool)> {
        let mut threads = self.0.lock();
        let again = threads.peek(&thread)?;
        let is_elsewhere = |absent: &(u64, Bytes)| absent.0 != parent || absent.1 != name;
        let ended = again.absent.as_ref().is_some_and(is_elsewhere);
        if ended || again.since.elapsed() >= RETRIES_WITHIN {
            threads.pop(&thread);
            return None;
        }
        Some((again.since, again.write))
    }

    fn put(&self, thread: u32, again: Again) {
        self.0.lock().put(thread, again);
    }

    /// Lets go of what a thread has not opened after all.
    fn expire(&self, thread: u32, held: &Weak<Held>) {
        let mut threads = self.0.lock();
        let known = threads.peek(&thread).and_then(|again| again.held.as_ref());
        if known.is_some_and(|known| Arc::as_ptr(known) == held.as_ptr()) {
            threads.pop(&thread);
        }
    }
}

/// Whether a thread is the kernel's own, say the NFS server's: it opens what a file handle names, and looks no path up again.
pub(super) fn is_the_kernels(thread: u32) -> bool {
    let program = std::fs::read_link(format!("/proc/{thread}/exe"));
    program.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
}

impl Kernel {
    /// Whether a thread that opens the file of `attr` may have come by a name that is no longer its own. If it comes by the file's new
    /// name, or by a descriptor in /proc, it comes again.
    pub(super) fn has_outdated_path(&self, attr: &v1::Attr, thread: u32) -> bool {
        // Who can't be told from others may be coming again.
        thread != 0
            && (attr.nlink == 0 || self.cx.coherence.lost_name(attr.ino) && !is_the_kernels(thread))
    }

    /// The thread's open is answered with ESTALE, or a question that the kernel asks before it (`write`: `None`).
    pub(crate) fn send_back(&self, thread: u32, write: Option<bool>) {
        if thread != 0 && !is_the_kernels(thread) {
            let again = Again {
                // A file that is held for reading gets no write lease when it is opened.
                write: write.unwrap_or_else(|| self.cx.writable().is_ok()),
                ..Again::now()
            };
            self.sent_back.put(thread, again);
        }
    }

    /// As `Names::lookup`, by a thread of this machine.
    pub(crate) async fn lookup_by(
        self: &Arc<Self>,
        thread: u32,
        parent: u64,
        name: &[u8],
    ) -> FsResult<Looked> {
        let mut looked = match self.names.lookup(parent, name).await {
            Err(Errno::STALE) => return Err(self.absent(thread, parent)),
            looked => looked?,
        };
        if let Looked::Found(found) = &looked
            && found.attr.kind() == FileKind::Directory
        {
            self.looking_again.found(thread, found.attr.ino);
            let dentries = &self.cx.coherence.dentries;
            let moved_from = dentries
                .found_directory((parent, name), found.attr.ino)
                .await;
            if let Some(from) = moved_from {
                self.moves.make_way(thread, found.attr.ino, from).await;
            }
        }
        let Some(looks) = self.sent_back.looks(thread, parent, name) else {
            return Ok(looked);
        };
        for _ in 0..LOOKS_MAX {
            match looked {
                // Opening it would wait for its writer under the kernel's directory lock.
                Looked::Found(found) if found.attr.is_unflushed() => break,
                Looked::Found(found) if found.attr.kind() == FileKind::File => {
                    match self.hold(thread, found.attr.ino, looks).await {
                        Err(Errno::STALE) => looked = self.names.lookup(parent, name).await?,
                        // The open will tell.
                        Ok(()) | Err(_) => break,
                    }
                }
                Looked::Found(_) => break,
                Looked::Absent => {
                    let mut again = Again::new(looks, None);
                    again.absent = Some((parent, Bytes::copy_from_slice(name)));
                    self.sent_back.put(thread, again);
                    break;
                }
            }
        }
        Ok(looked)
    }

    /// Holds a file until the thread has opened it, or the kernel would have looked again.
    async fn hold(
        self: &Arc<Self>,
        thread: u32,
        ino: u64,
        looks @ (_, write): (Instant, bool),
    ) -> FsResult<()> {
        self.outbox.settled(&[ino]).await?;
        let session = self.cx.session();
        // As the thread is going to open it: the lease comes with the first open.
        let (opened, _) = session.open(Ino(ino), 0, write).await?;
        self.cx.space.saw(ino, opened.scope);
        let held = Arc::new(Held {
            session,
            ino,
            quota_room: opened.quota_room,
        });
        let which = Arc::downgrade(&held);
        self.sent_back.put(thread, Again::new(looks, Some(held)));
        let kernel = self.clone();
        self.cx.runtime.spawn(async move {
            tokio::time::sleep(RETRIES_WITHIN).await;
            kernel.sent_back.expire(thread, &which);
        });
        Ok(())
    }
}
