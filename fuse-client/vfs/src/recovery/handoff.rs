//! Passes a mounted file system to another process, by plan or after a crash. It is not a stable API.
//!
//! Both ways replay the worker's log. A paused worker does that itself and sends the result as a
//! [`Snapshot`], which all releases read. After a crash, its successor does it.
//!
//! Caches are not passed on. Instead, the kernel is not allowed to cache names and attributes during
//! the [`KERNEL_CACHES_FOR`] before a hand-off, and a successor waits as long after a crash. So the
//! successor never has to revoke an entry that it does not know. Open directories are not passed on
//! either: they are listed by cookie, and are reopened at their next use.

mod losses;
mod recovery;
mod released;
mod replay;
mod slots;
mod snapshot;

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use heliofs_proto::ids::Position;
use meta_client::{ClientError, SessionState};

pub use self::recovery::{Crashed, Recovery, inodes_at_risk};
pub(crate) use self::replay::Replay;
pub use self::slots::{Slot, Slots};
use self::snapshot::SavedInode;
pub use self::snapshot::Snapshot;
use crate::cache::coherence::Coherence;
use crate::errno::Errno;
use crate::file::buffer::shared::SharedBuffer;
use crate::file::inode::Trouble;
use crate::fs::Fs;
use crate::recovery::log::RecoveryLog;
use crate::recovery::log::operations::QueueLog;
use crate::recovery::log::session::record_session;
use crate::types::KERNEL_LIFETIME_MAX;

/// How long the kernel may use a name or an attribute after the reply. It starts the timeout only
/// when the thread that asked runs again.
pub const KERNEL_CACHES_FOR: Duration =
    KERNEL_LIFETIME_MAX.saturating_add(Duration::from_millis(250));

/// The first file handle of a mount's n-th process. The kernel never gets a number twice.
pub fn first_handle(generation: u64) -> u64 {
    // 2^42 handles last four years at 35,000 opens per second. Earlier releases have 56 bits for
    // the number, so generations wrap around after 16,384 processes.
    ((generation % (1 << 14)) << 42) + 1
}

/// The shared memory through which another process can continue a worker.
#[derive(Debug)]
pub struct SharedState {
    /// Has everything but the bytes of the write buffer.
    pub log: File,
    /// Has those bytes.
    pub heap: File,
}

impl Coherence {
    /// Puts the log and the write buffer into shared memory, before the file system starts.
    ///
    /// Errors: no memory or file descriptor is left.
    #[doc(hidden)]
    pub fn share_state(&self) -> io::Result<SharedState> {
        let (log, heap) = (self.keep_log()?, self.keep_heap()?);
        Ok(SharedState { log, heap })
    }

    fn keep_heap(&self) -> io::Result<File> {
        let (buffer, heap) = SharedBuffer::create(self.budget.bytes_max(), &self.log())?;
        self.inodes.shared.get_or_init(|| Arc::new(buffer));
        Ok(heap)
    }

    fn keep_log(&self) -> io::Result<File> {
        let (log, file) = RecoveryLog::create()?;
        self.ledger.keep_log(self.log.get_or_init(|| log));
        Ok(file)
    }

    /// Calls `observer` before each change of the log and after each transition of a dirty file, so
    /// that a simulator can crash the worker there. It must not use the client.
    #[doc(hidden)]
    pub fn observe_transitions(&self, observer: Box<dyn Fn() + Send + Sync>) {
        self.log().observe_with(observer);
    }
}

/// The steps of a hand-off.
#[derive(Clone, Copy)]
pub struct HandOff<'a>(&'a Fs);

impl Fs {
    #[doc(hidden)]
    pub fn hand_off(&self) -> HandOff<'_> {
        HandOff(self)
    }
}

impl HandOff<'_> {
    /// Whether replies let the kernel cache names and attributes.
    pub fn let_kernel_cache(self, allowed: bool) {
        self.0.cx.is_uncached.store(!allowed, Ordering::SeqCst);
    }

    /// Adds the session, its locks and the deferred operations to the log, before the first request.
    pub fn complete_log(self) {
        self.log_session();
        self.log_operations();
    }

    fn log_session(self) {
        record_session(&self.0.session(), &self.0.cx.coherence.log());
    }

    fn log_operations(self) {
        let coherence = &self.0.cx.coherence;
        let mut operations = QueueLog::new(&coherence.log(), self.0.session().mount());
        match &self.0.outbox.deferral {
            Some(deferral) => deferral.keep_log(operations),
            None => {
                // The bounds of an empty queue tell a successor the mount's ID.
                operations.publish();
                *self.0.empty_queue.lock() = operations;
            }
        }
    }

    /// While this is set, blocked lock calls leave the leader's queue, and new lock and unlock
    /// calls do not begin. They get no reply.
    pub fn withdraw_lock_waits(self, withdrawn: bool) {
        self.0.kernel.lock_waits.withdraw(withdrawn);
    }

    /// The number of lock calls that are blocked or withdrawn, and how many are withdrawn.
    pub fn lock_waits(self) -> (usize, usize) {
        self.0.kernel.lock_waits.counts()
    }

    /// Returns the directories, suspends the session, and saves both. No request may be running, and
    /// everything must be flushed. [`HandOff::carry_on`] undoes it, also after a failure.
    ///
    /// Errors: the session has ended, or the leader does not respond.
    pub async fn suspend(self) -> Result<(SessionState, Snapshot), ClientError> {
        if let Some(deferral) = &self.0.outbox.deferral {
            deferral.suspend().await;
        }
        let session = self.0.session().suspend().await?;
        let incomplete = |error: io::Error| ClientError::Invalid(error.to_string());
        Ok((session, self.snapshot().map_err(incomplete)?))
    }

    /// Continues after [`HandOff::suspend`].
    pub fn carry_on(self) {
        self.0.session().unsuspend();
    }

    /// The replay of the log, and hints that a successor can do without after a crash.
    fn snapshot(self) -> io::Result<Snapshot> {
        let (fs, coherence) = (self.0, &self.0.cx.coherence);
        let with_loss = |ino, trouble: Option<Trouble>| SavedInode {
            ino,
            lost: trouble.and_then(Trouble::lost).map_or(0, Errno::number),
            is_superseded: matches!(trouble, Some(Trouble::Superseded(_))),
            ..SavedInode::default()
        };
        let open = coherence.inodes.all().into_iter().map(|inode| {
            let state = inode.state();
            SavedInode {
                is_unlinked: state.unlinked,
                is_linked: inode.is_linked.load(Ordering::Relaxed),
                changed_at: Some(state.changed_at.into()),
                ..with_loss(inode.ino, state.data.health.trouble())
            }
        });
        let reserved = fs.cx.space.of(fs.session().id()).reserved.clone();
        let mut snapshot = Snapshot {
            inodes: open.collect(),
            dropped: fs.data.dropped.lock().iter().copied().collect(),
            nameless: coherence.nameless.all(),
            has_reservations: reserved.is_none_or(|scopes| !scopes.is_empty()),
            ..Replay::of(coherence.log().contents()?).snapshot
        };
        snapshot.has_reservations |= fs.outbox.deferral.iter().any(|it| it.has_reserved_inodes());
        snapshot.repeat_ledger();
        Ok(snapshot)
    }

    /// Continues from `snapshot`, before the first request. The session has its opens already.
    pub fn restore(self, snapshot: &Snapshot, generation: u64) {
        let (fs, coherence) = (self.0, &self.0.cx.coherence);
        if let Some(backlog) = snapshot.backlog.clone() {
            match &fs.outbox.deferral {
                Some(deferral) => deferral.inherit(backlog),
                None => assert!(
                    backlog.operations.is_empty(),
                    "`Crashed` announces operations"
                ),
            }
        }
        fs.kernel.files.start_at(first_handle(generation));
        fs.kernel.names.dirs.start_at(first_handle(generation));
        for file in &snapshot.files {
            fs.kernel.restore_file(file);
        }
        // After the files, whose opens would end the losses that last until a file is reopened.
        snapshot.restore_ledger(&coherence.ledger);
        for (ino, loss) in coherence.ledger.all() {
            if let (Some(inode), Some(trouble)) = (coherence.inodes.get(ino), Trouble::of(loss)) {
                inode.state().data.health.lose(Some(trouble));
            }
        }
        for saved in &snapshot.inodes {
            let Some(inode) = coherence.inodes.get(saved.ino) else {
                continue;
            };
            inode.is_linked.store(saved.is_linked, Ordering::Relaxed);
            let mut state = inode.state();
            state.unlinked = saved.is_unlinked;
            state.changed_at = saved.changed_at.map(Position::from).unwrap_or_default();
        }
        if snapshot.needs_recovery {
            // The log does not have the positions of the commits, which a rollback may drop.
            let seen = fs.session().seen();
            for file in fs.kernel.files.all().iter().filter(|it| it.is_writable) {
                file.inode.state().changed_at = seen;
            }
        }
        fs.data.dropped.lock().extend(&snapshot.dropped);
        for attr in &snapshot.nameless {
            coherence.nameless.remember(*attr);
        }
        for saved in &snapshot.generations {
            let generations = &coherence.dentries.generations;
            generations.restore(*saved, &coherence.log());
        }
        if snapshot.has_reservations && !snapshot.needs_recovery {
            self.return_reservations();
        }
        // Invalidations were missed meanwhile, and after a crash the pages may have lost data.
        coherence.kernel_forgets_all();
    }

    /// Returns the space and the inodes that earlier workers reserved and this one does not use.
    fn return_reservations(self) {
        let cx = &self.0.cx;
        cx.space.of(cx.session().id()).reserved = None;
        cx.space.activity.notify_one();
        self.0
            .outbox
            .deferral
            .as_ref()
            .inspect(|it| it.return_reserved_inodes());
    }

    /// Logs the files and directories whose acknowledged changes a crash may have lost.
    pub fn log_losses(self, snapshot: &Snapshot) {
        for &ino in &snapshot.affected {
            self.0.cx.log_of(ino, |path| {
                tracing::error!(
                    path,
                    "changes that were not synced may be lost in the crash; see `heliofs losses`"
                );
            });
        }
    }

    /// The lock of the staging directory, if one is in use.
    ///
    /// Errors: no file descriptor is left.
    pub fn staging_lock(self) -> io::Result<Option<File>> {
        let staging = self.0.data.storage.staging.as_ref();
        staging.map(|it| it.lock.try_clone()).transpose()
    }
}
