//! What `close` flushes before it returns.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;

use super::Kernel;
use super::file_lease::Leases;
use crate::cancel;
use crate::errno::FsResult;
use crate::file::buffer::fence::Fence;
use crate::file::handle::{FileHandle, UsedBy};
use crate::file::inode::Inode;
use crate::process::{process_of, user_of};

impl Kernel {
    /// `thread` is the caller, or 0 if that is not known.
    pub(crate) async fn close(&self, file: &FileHandle, thread: u32) -> FsResult<()> {
        if file.is_writable {
            self.note_close(&file.inode);
        }
        let flushes = self.close_flushes(file);
        {
            let mut state = file.inode.state();
            // The release comes later than the call's return, and so may the next `chmod`.
            state.data.stop_buffering_attributes();
            if file.is_writable {
                state.data.writer_leaves();
                if self.cx.session.load().lease_valid() {
                    state.data.closing();
                }
            }
            if !flushes && state.data.health.lost().is_none() {
                return Ok(());
            }
        }
        if let Some(deferral) = &self.outbox.deferral
            && deferral.closes.acknowledge(&self.data, file).await
        {
            return Ok(());
        }
        self.sync_for(file, thread).await
    }

    /// Flushes for a program that may go on to other hosts whatever the result is. If the flush
    /// fails or the program is interrupted, those hosts are made to wait before the program hears it.
    pub(super) async fn sync_or_protect(&self, file: &FileHandle) -> FsResult<()> {
        self.sync_for(file, 0).await
    }

    /// The same for a known thread. Its process may only have inherited the descriptor.
    async fn sync_for(&self, file: &FileHandle, thread: u32) -> FsResult<()> {
        let protect = || async {
            if file.is_writable && !self.is_bystander(&file.inode, thread) {
                cancel::finish(Box::pin(self.data.protect(&file.inode))).await;
            }
        };
        file.inode.state().data.writer_leaves();
        let mut sync = std::pin::pin!(self.sync(file));
        let Ok(synced) = cancel::point(&mut sync).await else {
            // The flush completes in the background, however long that takes.
            return futures::join!(protect(), sync).1;
        };
        if synced.is_err() {
            protect().await;
        }
        synced
    }

    /// Whether the thread's process is known not to have written the file. Those that have may be
    /// writing beside other hosts, and their own `close` protects their data.
    fn is_bystander(&self, inode: &Inode, thread: u32) -> bool {
        let Some(process) = process_of(thread) else {
            return false;
        };
        let may_have_written = |file: &Arc<FileHandle>| {
            file.is_writable
                && file.inode.ino == inode.ino
                && file.writers.lock().may_include(process)
        };
        !self.files.all().iter().any(may_have_written) && !inode.state().mapping.has_pages
    }

    /// Flushes the other files of the user of `process`, before a `close` ends its write lock on
    /// `locked`. A process that exits closes its descriptors in the order of their numbers, and the
    /// next holder of the lock may have those files open already.
    pub(super) async fn flush_protected_files(&self, locked: &FileHandle, process: u32) {
        // Root may have become any user.
        let now = user_of(process).or(locked.user().filter(|user| *user != 0));
        let fence = Fence {
            locked: HashSet::new(),
            users: HashSet::from([locked.user(), now]),
        };
        let protected = self.files.all().into_iter().filter(|file| {
            let ino = file.inode.ino;
            file.is_stopped_by(&fence) && ino != locked.inode.ino && !self.cx.holds_write_lease(ino)
        });
        let leases = Arc::new(Leases::default());
        join_all(protected.map(|file| self.flush_protected(file, process, leases.clone()))).await;
    }

    async fn flush_protected(&self, file: Arc<FileHandle>, process: u32, leases: Arc<Leases>) {
        let (inode, used_by) = (&file.inode, *file.used_by.lock());
        let owner = used_by.thread().and_then(process_of);
        // Any process may have inherited the descriptor and mapped the file. A probe would break
        // the file's lease, which can be seen only in a process that has it open.
        let mut flushed = match owner {
            Some(owner) => {
                let (ino, is_alone) = (inode.ino, inode.state().handles == 1);
                let is_leased = move || is_alone && leases.is_held(owner, ino);
                self.write_back_unless(ino, is_leased).await
            }
            None => self.collect_pages(inode.ino).await,
        };
        let has_other_writer = matches!(used_by, UsedBy::Writer(_))
            && process != 0
            && owner.is_some_and(|owner| owner != process);
        let needs_flush = {
            let data = &inode.state().data;
            !(data.is_empty() || has_other_writer && data.is_in_progress())
        };
        if needs_flush {
            flushed = self.data.flush(inode).await.and(flushed);
        }
        // The data stays with its file, whose own `close` or `msync` reports a loss.
        if let Err(error) = flushed {
            tracing::warn!(ino = inode.ino, %error, "cannot flush a file before a lock ends");
            self.data.protect(inode).await;
        }
    }

    /// A reader does not wait for another program's data, unless its close can end a lock.
    pub(super) fn close_flushes(&self, file: &FileHandle) -> bool {
        file.is_writable || self.cx.session.load().has_locks(Ino(file.inode.ino))
    }

    /// Notes whether the file has a name outside its recorded parent. That parent is also wrong
    /// after the newest of several links was removed.
    pub(super) fn note_links(&self, inode: &Inode, attr: &v1::Attr) {
        let coherence = &self.cx.coherence;
        // A deferred rename has not reached the attributes yet.
        let recorded = coherence.local(inode.ino).parent.unwrap_or(attr.parent);
        let parents = coherence.dentries.lock().parents(inode.ino);
        if attr.nlink > 1 || parents.iter().any(|parent| *parent != recorded) {
            inode.is_linked.store(true, Ordering::Relaxed);
        }
    }
}
