//! Applies the ledger of losses to open files, and lists and clears it. It is not a stable API.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use heliofs_proto::ids::Ino;

use crate::cause::Cause;
use crate::data::handle::FileHandle;
use crate::errno::{Errno, FsResult};
use crate::fs::Fs;
use crate::ledger::{Flag, Ledger, Loss};
use crate::names::sync::Scope;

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
    /// Whether a program that lost its writes to the file may still be running.
    fn has_failed_writer(self, ino: u64) -> bool {
        let mut files = self.fs.kernel.files.all().into_iter();
        files.any(|it| it.inode.ino == ino && it.is_writable && it.lost_lock().is_some())
    }

    /// Comes before an open with these flags. A database must not join processes whose shared
    /// memory still refers to what was lost.
    pub fn check_open(self, ino: u64, flags: i32) -> FsResult<()> {
        let updates = flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDWR;
        match self.ledger.check(ino, Flag::Read) {
            Err(errno) if updates && self.has_failed_writer(ino) => Err(errno),
            _ => Ok(()),
        }
    }

    /// Comes before the kernel learns the size for a read or a seek through `handle`. It would take
    /// the end of what is left for the end of the file, without sending the read.
    pub fn check_size(self, ino: u64, handle: Option<u64>) -> FsResult<()> {
        match handle {
            Some(handle) if self.ledger.has(ino, Flag::Read) => {
                self.report_to_reader(&*self.fs.file(handle)?)
            }
            _ => Ok(()),
        }
    }

    /// The kernel has written a mapped page through a failed handle, and will not offer it again.
    pub fn page_rejected(self, ino: u64) {
        if self.ledger.get(ino).is_none() {
            let flags = [Flag::Publish, Flag::List];
            self.ledger
                .record(ino, Loss::new(Cause::LockLost, Errno::STALE, &flags));
        }
    }

    /// Comes before a read. The kernel repeats a failed read-ahead, so the handle keeps failing.
    pub(crate) fn check_read(self, file: &FileHandle) -> FsResult<()> {
        if self.ledger.has(file.inode.ino, Flag::Use) {
            return Err(file.inode.lock().lost().unwrap_or(Errno::IO));
        }
        self.report_to_reader(file)
            .inspect_err(|_| file.lose_lock())
    }

    fn report_to_reader(self, file: &FileHandle) -> FsResult<()> {
        let ino = file.inode.ino;
        if !file.is_writable {
            self.ledger.check(ino, Flag::Read)
        } else if self.ledger.has(ino, Flag::WasLocked) {
            // SQLite reads the header of its database before it takes the lock.
            Ok(())
        } else {
            self.ledger.acknowledge(ino, &[Flag::Read])
        }
    }

    /// `fsync` of a handle that may have failed. A program that syncs its file and gets the error
    /// knows of the loss, and reads what is left when it restarts.
    pub async fn sync(self, handle: u64) -> FsResult<()> {
        let file = self.fs.kernel.files.get(handle)?;
        let Some(errno) = file.lost_lock() else {
            return self.fs.sync(&file).await;
        };
        if file.is_writable && self.ledger.has(file.inode.ino, Flag::WasOpen) {
            self.ledger.lift(file.inode.ino, &[Flag::Read]);
        }
        Err(errno)
    }

    /// A program asks for a record lock on `locked`, as a database does before it reads its
    /// journal. To it, unsynced writes that a former process lost are as after a power failure.
    pub(crate) async fn begin_recovery(self, locked: u64) -> FsResult<()> {
        let mut interrupted = self.ledger.with(Flag::WasOpen);
        interrupted.retain(|ino| self.ledger.has(*ino, Flag::Fsync));
        if interrupted.is_empty() {
            return Ok(());
        }
        let names = &self.fs.kernel.names;
        let beside = Box::pin(async {
            let directory = names.get_attr(locked).await?.attr.parent;
            names.select(Scope::Directory(directory), interrupted).await
        });
        for ino in beside.await? {
            if !self.has_failed_writer(ino) && Box::pin(self.belongs_to(ino, locked)).await? {
                self.ledger.recovered(ino);
            }
        }
        Ok(())
    }

    /// Whether a file in the directory of `locked` is a part of that database. SQLite appends a
    /// suffix to the name, while LevelDB and RocksDB lock their whole directory.
    async fn belongs_to(self, ino: u64, locked: u64) -> FsResult<bool> {
        if ino == locked {
            return Ok(true);
        }
        self.fs.data.outbox.settled(&[ino, locked]).await?;
        let session = self.fs.session();
        let Some(database) = session.path_of(Ino(locked)).await? else {
            return Ok(false);
        };
        let path = session.path_of(Ino(ino)).await?.unwrap_or_default();
        Ok(database.ends_with("/LOCK") || path.starts_with(&format!("{database}-")))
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
        if let Some(inode) = inode.filter(|inode| inode.lock().lost().is_some()) {
            // An `fsync` through one of them would claim that its writes are stored.
            let files = self.fs.kernel.files.all();
            let open = files.iter().filter(|file| file.inode.ino == ino);
            open.for_each(|file| file.lose_lock());
            inode.lock().trouble.take_if(|it| it.lost().is_some());
        }
    }
}
