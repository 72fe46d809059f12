//! Passes a mounted file system to another process, by plan or after a crash. It is not a stable API.
//!
//! Caches are not passed on. Instead, the kernel is not allowed to cache names and attributes during
//! the [`KERNEL_CACHES_FOR`] before a hand-off, and a successor waits as long after a crash. So the
//! successor never has to revoke an entry that it does not know. Open directories are not passed on
//! either: they are listed by cookie, and are reopened at their next use.

mod losses;
mod recovery;
mod session;
mod slots;
mod snapshot;

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use meta_client::{ClientError, SessionState};

pub use self::recovery::Recovery;
pub(crate) use self::session::{LockOwner, record_session};
pub use self::slots::{Slot, Slots};
pub(crate) use self::snapshot::OpenFile;
use self::snapshot::SavedInode;
pub use self::snapshot::Snapshot;
pub use crate::buffer::shared::BufferFiles;
use crate::coherence::Coherence;
use crate::deferred::log::Log;
use crate::errno::Errno;
use crate::fs::Fs;
use crate::inode::Trouble;
use crate::journal::{self, Journal, Marks};
use crate::types::KERNEL_LIFETIME_MAX;

/// How long the kernel may use a name or an attribute after the reply. It starts the timeout only
/// when the thread that asked runs again.
pub const KERNEL_CACHES_FOR: Duration =
    KERNEL_LIFETIME_MAX.saturating_add(Duration::from_millis(250));

/// The first file handle of a mount's n-th process. The kernel never gets a number twice.
pub fn first_handle(generation: u64) -> u64 {
    // 2^42 handles last four years at 35,000 opens per second. The journal has 56 bits for the
    // number, so generations wrap around after 16,384 processes.
    ((generation % (1 << 14)) << 42) + 1
}

impl Snapshot {
    /// What is left after a crash.
    ///
    /// Errors: the journal cannot be trusted, so the mount must not continue.
    pub fn after_crash(journal: &File) -> io::Result<Self> {
        Ok(Self::of_facts(&journal::read(journal)?))
    }
}

impl Coherence {
    /// Starts the crash journal, before the file system starts. Returns the file that has it.
    #[doc(hidden)]
    pub fn keep_journal(&self) -> io::Result<File> {
        let (journal, file) = Journal::create()?;
        let journal = self.journal.get_or_init(|| journal);
        let mut ahead = self.ahead.lock();
        ahead.queue.marks = Marks::of(journal);
        self.ledger.keep_journal(journal);
        Ok(file)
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

    /// Starts to record the session and its locks, before the first request. Returns the file for
    /// [`Snapshot::continue_session`].
    ///
    /// Errors: no memory or file descriptor is left.
    pub fn record_session(self) -> io::Result<File> {
        let (slots, file) = Slots::create()?;
        self.0.kernel.record_locks(slots);
        Ok(file)
    }

    /// Starts to record the deferred operations, before the first request. Returns the file for
    /// [`Snapshot::for_recovery`].
    ///
    /// Errors: no memory or file descriptor is left.
    pub fn record_operations(self) -> io::Result<File> {
        let (log, file) = Log::create(self.0.session().mount())?;
        self.0.cx.coherence.ahead.lock().queue.keep_log(log);
        Ok(file)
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
        let ahead = &self.0.cx.coherence.ahead;
        self.0.data.outbox.return_undeferred();
        ahead.suspend();
        let returned = ahead.until(|it| (it.is_idle() && it.returning().is_empty()).then_some(()));
        returned.await;
        let session = self.0.session().suspend().await?;
        Ok((session, self.snapshot()))
    }

    /// Continues after [`HandOff::suspend`].
    pub fn carry_on(self) {
        self.0.session().unsuspend();
    }

    fn snapshot(self) -> Snapshot {
        let (fs, coherence) = (self.0, &self.0.cx.coherence);
        let with_loss = |ino, trouble: Option<Trouble>| SavedInode {
            ino,
            lost: trouble.and_then(Trouble::lost).map_or(0, Errno::number),
            is_superseded: matches!(trouble, Some(Trouble::Superseded(_))),
            ..SavedInode::default()
        };
        let open = coherence.inodes.all().into_iter().map(|inode| {
            let state = inode.lock();
            SavedInode {
                is_unlinked: state.unlinked,
                is_linked: inode.is_linked.load(Ordering::Relaxed),
                changed_at: Some(state.changed_at.into()),
                ..with_loss(inode.ino, state.trouble)
            }
        });
        let reserved = fs.cx.space.of(fs.session().id()).reserved.clone();
        let mut snapshot = Snapshot {
            files: fs.kernel.save_files(),
            inodes: open.collect(),
            dropped: fs.data.dropped.lock().iter().copied().collect(),
            nameless: coherence.nameless.all(),
            has_reservations: reserved.is_none_or(|scopes| !scopes.is_empty()),
            ..Snapshot::default()
        };
        let ahead = coherence.ahead.lock();
        snapshot.has_reservations |= ahead.inodes_due().is_some();
        snapshot.save_ledger(&coherence.ledger);
        snapshot
    }

    /// Continues from `snapshot`, before the first request. The session has its opens already.
    pub fn restore(self, snapshot: &Snapshot, generation: u64) {
        let (fs, coherence) = (self.0, &self.0.cx.coherence);
        if let Some(backlog) = snapshot.backlog.clone() {
            let mut ahead = coherence.ahead.lock();
            ahead.queue.inherit(backlog, Instant::now());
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
                inode.lock().trouble = Some(trouble);
            }
        }
        for saved in &snapshot.inodes {
            let Some(inode) = coherence.inodes.get(saved.ino) else {
                continue;
            };
            inode.is_linked.store(saved.is_linked, Ordering::Relaxed);
            let mut state = inode.lock();
            state.unlinked = saved.is_unlinked;
            state.changed_at = saved.changed_at.map(Position::from).unwrap_or_default();
        }
        fs.data.dropped.lock().extend(&snapshot.dropped);
        for attr in &snapshot.nameless {
            coherence.nameless.remember(*attr);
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
        cx.coherence.ahead.lock().return_inodes_at(Instant::now());
        cx.coherence.ahead.work.notify_one();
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
