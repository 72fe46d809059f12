//! Applies the ledger of losses to open files, and lists and clears it. It is not a stable API.

use std::collections::BTreeSet;

use futures::future::BoxFuture;

use crate::errno::{Errno, FsResult};
use crate::file::handle::{FileHandle, UsedBy};
use crate::file::writers::Writers;
use crate::fs::Fs;
use crate::names::sync::Scope;
use crate::recovery::cause::Cause;
use crate::recovery::ledger::{Flag, Ledger, Loss};
use crate::recovery::log::Opener;
use crate::types::Caller;

/// A file or directory that has lost acknowledged changes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Listed {
    /// Its inode.
    pub ino: u64,
    /// From the volume's root. `None` if it does not exist, or the cluster does not respond.
    pub path: Option<String>,
    /// Why the changes were lost, as a label of the metrics.
    pub reason: &'static str,
    /// Whether reads or renames of the file fail until somebody deals with the loss.
    pub is_blocked: bool,
}

/// See the module.
#[derive(Clone, Copy)]
pub struct Losses<'a> {
    fs: &'a Fs,
    ledger: &'a Ledger,
}

impl Fs {
    #[doc(hidden)]
    pub fn losses(&self) -> Losses<'_> {
        let ledger = &self.cx.coherence.ledger;
        Losses { fs: self, ledger }
    }
}

impl<'a> Losses<'a> {
    /// Comes before an open by `uid` with these flags. The fenced processes of a database still
    /// share their memory of the lost writes, so a new one must not join them on older pages.
    pub fn check_open(self, ino: u64, flags: i32, uid: u32) -> FsResult<()> {
        let updates = flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDWR;
        if !updates || !self.ledger.has(ino, Flag::Publish) {
            return Ok(());
        }
        let may_remember = |file: &FileHandle| {
            let is_same_user = file
                .opener
                .get()
                .is_none_or(|it| it.updates && it.uid == uid);
            file.is_writable && file.lost_lock().is_some() && is_same_user
        };
        if self
            .fs
            .kernel
            .files
            .all()
            .iter()
            .any(|file| may_remember(file))
        {
            return Err(Errno::IO);
        }
        Ok(())
    }

    /// Follows an open with these flags.
    pub fn opened(self, handle: u64, flags: i32, caller: Caller) {
        let (uid, updates) = (caller.uid, flags & libc::O_ACCMODE == libc::O_RDWR);
        if let Ok(file) = self.fs.kernel.files.get(handle) {
            *file.used_by.lock() = UsedBy::opener(caller.pid);
            *file.writers.lock() = Writers::none();
            // An append bypasses the page cache if another host uses the file.
            if flags & (libc::O_DIRECT | libc::O_APPEND) != 0 {
                file.note_direct_write(false);
            }
            file.opener.get_or_init(|| Opener { uid, updates });
            file.record();
        }
    }

    /// Comes before the kernel learns the size for a read or a seek through `handle`. It would take
    /// the end of what is left for the end of the file, without sending the read.
    pub fn check_size(self, ino: u64, handle: Option<u64>) -> FsResult<()> {
        handle.map_or(Ok(()), |_| self.check_read(ino))
    }

    /// The kernel has written a mapped page through a failed handle, and will not offer it again.
    pub fn page_rejected(self, ino: u64) {
        if self.ledger.get(ino).is_none() {
            let flags = [Flag::Publish, Flag::List];
            self.ledger
                .record(ino, Loss::new(Cause::LockLost, Errno::STALE, &flags));
        }
    }

    /// The write of a mapped page has failed, and the kernel will not offer it again.
    pub fn page_failed(self, file: &FileHandle, errno: Errno) {
        let ino = file.inode.ino;
        if file.lost_lock().is_some() {
            return self.page_rejected(ino);
        }
        if self.ledger.get(ino).and_then(Loss::rejection).is_some() {
            return;
        }
        let (cause, errno) = match errno {
            Errno::NOSPC | Errno::DQUOT => (Cause::NoSpace, errno),
            _ => (Cause::Unknown, Errno::IO),
        };
        let flags = [Flag::Use, Flag::Publish, Flag::List];
        self.ledger.record(ino, Loss::new(cause, errno, &flags));
        if cause == Cause::NoSpace {
            self.fs.cx.metrics.lost_data(cause);
        }
        self.fs.cx.log_of(ino, move |path| {
            let reason = cause.label();
            tracing::error!(
                path,
                reason,
                "changes of a mapping are lost; see `heliofs losses`"
            );
        });
    }

    /// Comes before a read.
    pub(crate) fn check_read(self, ino: u64) -> FsResult<()> {
        let loss = self.ledger.get(ino).filter(|loss| loss.has(Flag::Use));
        loss.and_then(Loss::rejection).map_or(Ok(()), Err)
    }

    /// Lists the losses of `top` and of everything below it, or of the whole mount, by path. With
    /// `clear`, they are also forgotten.
    ///
    /// Errors: the cluster cannot tell what is below `top`.
    pub fn list(self, top: Option<u64>, clear: bool) -> BoxFuture<'a, FsResult<Vec<Listed>>> {
        Box::pin(async move {
            let mut losses = self.ledger.all();
            let directories = self.ledger.names().into_iter().map(|name| name.ino);
            let inos: BTreeSet<u64> = losses.iter().map(|it| it.0).chain(directories).collect();
            let scope = top.map_or(Scope::Mount, Scope::Tree);
            let inos = self
                .fs
                .kernel
                .names
                .select(scope, Vec::from_iter(inos))
                .await?;
            if clear {
                inos.iter().for_each(|ino| self.clear(*ino));
            }
            losses.retain(|(ino, loss)| loss.has(Flag::List) && inos.binary_search(ino).is_ok());
            let mut paths = self.fs.cx.paths(&inos).await;
            let listed = losses.into_iter().map(|(ino, loss)| Listed {
                ino,
                path: paths.remove(&ino),
                reason: loss.cause.label(),
                is_blocked: loss.has(Flag::Publish) || loss.rejection().is_some(),
            });
            let mut listed: Vec<Listed> = listed.collect();
            listed.sort_by(|a, b| a.path.cmp(&b.path));
            Ok(listed)
        })
    }

    fn clear(self, ino: u64) {
        self.ledger.clear(ino);
        let inode = self.fs.cx.coherence.inodes.get(ino);
        if let Some(inode) = inode.filter(|inode| inode.lost().is_some()) {
            // An `fsync` through one of them would claim that its writes are stored.
            let files = self.fs.kernel.files.all();
            let open = files.iter().filter(|file| file.inode.ino == ino);
            open.for_each(|file| file.lose_lock());
            inode.state().data.health.forget_loss();
        }
    }
}
