//! fcntl and flock locks, across mounts.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use meta_client::{ClientError, Session};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::Kernel;
use crate::cancel;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::fence::Fence;
use crate::file::handle::FileHandle;
use crate::process::users_of_locks;
use crate::recovery::log::session::record_session;
use crate::recovery::log::{Entry, LockOwner, OpenFile, Record, RecoveryLog};
use crate::types::Caller;

/// A file of which a descriptor was closed may have another one, and then its locks stay. Whoever is refused because of them learns so
/// after this time: FUSE does not say whether a close was the last one. If its RELEASE takes longer, the
/// lock is still held and the refusal is correct, if unexpected. No lock is granted or ended because of this time.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// Locks that belong to open files, not to processes: of flock(2), and the open-file-description locks of fcntl(2). They end with the
/// last descriptor, and the kernel says so behind close(2), which does not wait for it: until it has, who wants the lock waits.
#[derive(Debug, Default)]
pub(super) struct FileLocks {
    /// By handle.
    held: Mutex<HashMap<u64, Held>>,
    /// Counts handles whose locks have ended; also touched when those of one are about to.
    ended: watch::Sender<u64>,
    log: RecoveryLog,
}

#[derive(Debug)]
struct Held {
    ino: u64,
    /// The kernel's lock owners, and whether it is about flock; processes among them until they close the file.
    owners: HashMap<(u64, bool), Entry>,
    /// One of them has had a write lock.
    was_exclusive: bool,
    open: Open,
}

impl Held {
    fn of(ino: u64) -> Self {
        Self {
            ino,
            owners: HashMap::new(),
            was_exclusive: false,
            open: Open::Yes,
        }
    }
}

/// Whether a file with locks has a descriptor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Open {
    Yes,
    /// One was closed, and nothing says yet whether it was the last.
    Perhaps,
    No,
}

impl FileLocks {
    pub(super) fn new(log: &RecoveryLog) -> Self {
        Self {
            log: log.clone(),
            ..Self::default()
        }
    }

    fn granted(&self, handle: u64, ino: u64, lock: &LockRange) {
        let mut held = self.held.lock();
        let held = held.entry(handle).or_insert_with(|| Held::of(ino));
        held.was_exclusive |= lock.kind == v1::LockKind::Write;
        held.open = Open::Yes;
        let owner = (lock.owner, lock.flock);
        let entry = self.record(handle, owner, held.was_exclusive);
        held.owners.insert(owner, entry);
    }

    fn record(&self, handle: u64, (owner, flock): (u64, bool), was_exclusive: bool) -> Entry {
        let owner = LockOwner {
            handle,
            owner,
            flock,
            was_exclusive,
        };
        self.log.add(Record::LockOwner(owner))
    }

    /// Keeps the late release of a closed file from ending the lock that `handle` is about to ask
    /// for. The kernel names an owner by an address, which it may reuse before that release.
    async fn claim_owner(&self, handle: u64, ino: u64, lock: &LockRange) {
        let owner = (lock.owner, lock.flock);
        loop {
            let ended = *self.ended.borrow();
            {
                let mut all = self.held.lock();
                let others = all.iter().filter(|(other, held)| {
                    **other != handle && held.ino == ino && held.owners.contains_key(&owner)
                });
                let Some(open) = others.map(|(_, held)| held.open).max() else {
                    return;
                };
                if open == Open::Yes {
                    let held = all.entry(handle).or_insert_with(|| Held::of(ino));
                    let entry = self.record(handle, owner, held.was_exclusive);
                    held.owners.insert(owner, entry);
                    return;
                }
            }
            self.have_ended(ino, ended).await;
        }
    }

    pub(super) fn restore(&self, file: &OpenFile) {
        let fcntl = file.fcntl_owners.iter().map(|owner| (*owner, false));
        let flock = file.flock_owners.iter().map(|owner| (*owner, true));
        let record = |owner| self.record(file.handle, owner, file.was_locked_exclusively);
        let held = Held {
            ino: file.ino,
            owners: fcntl
                .chain(flock)
                .map(|owner| (owner, record(owner)))
                .collect(),
            was_exclusive: file.was_locked_exclusively,
            // The release of its last descriptor may be waiting in the kernel.
            open: Open::Perhaps,
        };
        if !held.owners.is_empty() {
            self.held.lock().insert(file.handle, held);
        }
    }

    /// Whether `owner` has locked something of the file, by any descriptor.
    fn are_held(&self, ino: u64, owner: u64, flock: bool) -> bool {
        let is_its_own = |held: &Held| held.ino == ino && held.owners.contains_key(&(owner, flock));
        self.held.lock().values().any(is_its_own)
    }

    fn were_exclusive(&self, ino: u64) -> bool {
        let held = self.held.lock();
        held.values().any(|it| it.ino == ino && it.was_exclusive)
    }

    /// Whether locks may end when `process` closes this open file: those of the open file, or its own by any descriptor.
    fn may_end(&self, (handle, ino): (u64, u64), process: u64) -> bool {
        self.are_held(ino, process, false) || self.held.lock().contains_key(&handle)
    }

    /// `owner` has unlocked all of the file. The kernel may give his number to the next one who opens a file before it tells of the last
    /// close, and what ended then must not be that one's lock.
    fn unlocked(&self, handle: u64, owner: u64, flock: bool) {
        let mut all = self.held.lock();
        if let Some(held) = all.get_mut(&handle) {
            held.owners.remove(&(owner, flock));
            if held.owners.is_empty() {
                all.remove(&handle);
            }
        }
    }

    /// Like [`FileLocks::unlocked`], for every handle of `ino`.
    fn released(&self, ino: u64, owner: u64, flock: bool) {
        self.held.lock().retain(|_, held| {
            if held.ino == ino {
                held.owners.remove(&(owner, flock));
            }
            !held.owners.is_empty()
        });
        // A caller of `have_ended` may be waiting for a handle that was just removed.
        self.ended.send_modify(|ended| *ended += 1);
    }

    /// A process closes a descriptor; its own locks end with that.
    fn closed(&self, handle: u64, process: u64) {
        let mut all = self.held.lock();
        if let Some(held) = all.get_mut(&handle) {
            held.owners.remove(&(process, false));
            held.open = Open::Perhaps;
            if held.owners.is_empty() {
                all.remove(&handle);
            }
        }
    }

    /// The last descriptor was closed, so whoever wants its locks waits for [`FileLocks::end`].
    pub(super) fn will_end(&self, handle: u64) {
        match self.held.lock().get_mut(&handle) {
            Some(held) => held.open = Open::No,
            None => return,
        }
        self.ended.send_modify(|_| {});
    }

    /// Like [`FileLocks::will_end`]. Returns whose locks end: the owners that no open file has
    /// [claimed](FileLocks::claim_owner).
    fn ends(&self, handle: u64) -> HashSet<(u64, bool)> {
        self.will_end(handle);
        let all = self.held.lock();
        let Some(closed) = all.get(&handle) else {
            return HashSet::new();
        };
        let mut owners: HashSet<_> = closed.owners.keys().copied().collect();
        for held in all.values() {
            if held.ino == closed.ino && held.open != Open::No {
                owners.retain(|owner| !held.owners.contains_key(owner));
            }
        }
        owners
    }

    fn end(&self, handle: u64) {
        if self.held.lock().remove(&handle).is_some() {
            self.ended.send_modify(|ended| *ended += 1);
        }
    }

    /// A lock of `ino` was refused: whether it is worth asking again, since locks of files have ended since there were `before` of them.
    /// Waits for those of `ino` that are about to.
    async fn have_ended(&self, ino: u64, before: u64) -> bool {
        let mut ended = self.ended.subscribe();
        let decided = Instant::now() + CLOSE_WAIT;
        loop {
            if *ended.borrow_and_update() != before {
                return true;
            }
            let open = {
                let held = self.held.lock();
                let of_it = held.values().filter(|held| held.ino == ino);
                of_it.map(|held| held.open).max()
            };
            // The sender lives as long as this.
            let waited = match open {
                None | Some(Open::Yes) => return false,
                Some(Open::Perhaps) => timeout_at(decided, ended.changed()).await,
                Some(Open::No) => Ok(ended.changed().await),
            };
            if waited.is_err() {
                let mut held = self.held.lock();
                let closed = held.values_mut();
                let closed = closed.filter(|held| held.ino == ino && held.open == Open::Perhaps);
                closed.for_each(|held| held.open = Open::Yes);
                return false;
            }
        }
    }
}

/// A lock to place, remove or test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockRange {
    /// The kernel's lock owner.
    pub owner: u64,
    /// Unlock, read or write.
    pub kind: v1::LockKind,
    /// First byte.
    pub start: u64,
    /// Last byte; `i64::MAX` (what the kernel sends) or more: to the end of the file.
    pub end: u64,
    /// flock: the whole file, and apart from fcntl locks.
    pub flock: bool,
    /// Whose lock it is, as F_GETLK shows it.
    pub pid: u32,
}

impl LockRange {
    fn to_wire(self, ino: u64, wait: bool) -> v1::Lock {
        let is_endless = self.end >= i64::MAX as u64;
        v1::Lock {
            ino,
            owner: self.owner,
            kind: self.kind as i32,
            start: self.start,
            end: if is_endless { u64::MAX } else { self.end },
            flock: self.flock,
            wait,
            pid: self.pid,
        }
    }
}

impl Kernel {
    /// Records `next` in place of the session that has ended, whose locked files fail by now.
    pub(crate) fn record_next_session(&self, next: &Session) {
        self.cx.session().record_in(None);
        record_session(next, &self.log);
    }

    /// What it costs that the session has ended.
    pub(crate) fn fence(&self) -> Fence {
        let (lockers, session) = (self.lockers.lock(), self.cx.session());
        let locked: HashSet<u64> = session.locked().iter().map(|ino| ino.0).collect();
        let unknown = HashSet::from([None]);
        let mut locks = HashSet::new();
        for lock in session.write_locks() {
            let openers = lockers.get(&lock.ino).unwrap_or(&unknown);
            locks.extend(openers.iter().map(|opener| (*opener, lock.pid)));
        }
        let users = users_of_locks(locks);
        Fence { locked, users }
    }

    #[inline(never)]
    pub(crate) fn lock(
        &self,
        (handle, ino): (u64, u64),
        lock: LockRange,
        wait: bool,
        caller: Caller,
    ) -> BoxFuture<'_, FsResult<()>> {
        Box::pin(async move {
            self.lock_waits.admit().await;
            if lock.kind == v1::LockKind::Unlock {
                return self.unlock((handle, ino), lock, caller).await;
            }
            // Whoever has lost a lock is to learn that first.
            if let Err(Errno::IO) = self.file(handle) {
                return Err(Errno::IO);
            }
            self.outbox.settled(&[ino]).await?;
            cancel::point(self.locks.claim_owner(handle, ino, &lock)).await?;
            // A write lock may become a read lock.
            let may_weaken = lock.kind == v1::LockKind::Read
                && self.locks.are_held(ino, lock.owner, lock.flock)
                && self.locks.were_exclusive(ino);
            if may_weaken {
                self.flush_for_unlock(&*self.file(handle)?, &lock, caller)
                    .await?;
                self.store_closed(ino).await?;
            }
            match wait {
                true => {
                    self.lock_waits
                        .wait(&self.cx, lock.to_wire(ino, true))
                        .await?
                }
                false => self.try_lock(ino, lock).await?,
            }
            cancel::too_late();
            let before = self.locked_ranges.strongest(ino, &lock);
            self.locks.granted(handle, ino, &lock);
            self.note_locked(handle, ino);
            self.locked_ranges.set(ino, &lock);
            let revalidated = self.refresher.granted(ino).await;
            // A call that fails takes its lock back, but never one that the owner had before.
            if revalidated.is_err() && before != v1::LockKind::Write {
                let lock = LockRange {
                    kind: before,
                    ..lock
                };
                self.cx.session().lock(lock.to_wire(ino, false)).await?;
                self.locked_ranges.set(ino, &lock);
                self.note_unlocked(ino);
            }
            revalidated
        })
    }

    /// Makes sure that the next holder of the lock sees what was written.
    async fn flush_for_unlock(
        &self,
        file: &FileHandle,
        lock: &LockRange,
        caller: Caller,
    ) -> FsResult<()> {
        let inode = &file.inode;
        let mut flushed = Ok(());
        if self.locked_ranges.strongest(inode.ino, lock) == v1::LockKind::Write {
            self.outbox
                .deferral
                .as_ref()
                .inspect(|it| it.queue.hasten());
            flushed = self.write_back_for(file, caller.pid).await;
        }
        // SQLite changes its mapped index in every transaction. While no other host has the file
        // open, the recall of the delegation commits such pages soon enough.
        let is_only_mapped = {
            let state = inode.state();
            !state.data.is_empty() && state.data.writer().is_none()
        };
        if is_only_mapped && self.data.may_defer(inode) {
            return flushed;
        }
        self.sync_or_protect(file).await.and(flushed)
    }

    pub(super) fn note_locked(&self, handle: u64, ino: u64) {
        let file = self.files.get(handle).ok();
        let user = file.and_then(|file| file.user());
        self.lockers.lock().entry(ino).or_default().insert(user);
        self.cx.coherence.set_locked(ino, true);
    }

    /// The session is asked under the lock of `lockers`, so a concurrent grant keeps its user.
    fn note_unlocked(&self, ino: u64) {
        let mut lockers = self.lockers.lock();
        if !self.cx.session().has_locks(Ino(ino)) {
            lockers.remove(&ino);
            self.locked_ranges.clear(ino);
            self.cx.coherence.set_locked(ino, false);
        }
    }

    /// Who gets the lock next must see what was written under it. If that can't be stored, the lock ends all the same.
    async fn unlock(
        &self,
        (handle, ino): (u64, u64),
        lock: LockRange,
        caller: Caller,
    ) -> FsResult<()> {
        let mut synced = match self.file(handle) {
            Ok(file) => self.flush_for_unlock(&file, &lock, caller).await,
            Err(Errno::IO) => Err(Errno::IO),
            // The kernel unlocks what was closed, too.
            Err(_) => Ok(()),
        };
        self.outbox.settled(&[ino]).await?;
        if self.locks.are_held(ino, lock.owner, lock.flock) {
            synced = synced.and(self.store_closed(ino).await);
        }
        self.locked_ranges.set(ino, &lock);
        if lock.flock || (lock.start == 0 && lock.end >= i64::MAX as u64) {
            self.locks.unlocked(handle, lock.owner, lock.flock);
        }
        let unlocked = self.cx.session().lock(lock.to_wire(ino, false)).await;
        self.note_unlocked(ino);
        match unlocked {
            // Nothing was held: the session is new, or the lock never was.
            Ok(()) | Err(ClientError::Verdict(FsError::NotFound | FsError::Stale)) => synced,
            Err(error) => Err(error.into()),
        }
    }

    /// Before a lock of `ino` ends. A read lock protects no writes, so it waits for no uploads.
    async fn store_closed(&self, ino: u64) -> FsResult<()> {
        if self.locks.were_exclusive(ino) {
            let mapped = self.flush_closed_mappings(ino).await;
            return self.data.store_closed().await.and(mapped);
        }
        self.data.lock_ends();
        Ok(())
    }

    /// Asks the cluster for a lock, and takes the request back if the caller is interrupted.
    async fn request_lock(&self, lock: v1::Lock) -> Result<(), ClientError> {
        cancel::check().map_err(|_| ClientError::Verdict(FsError::Interrupted))?;
        self.cx
            .session()
            .lock_until(lock, cancel::requested())
            .await
    }

    async fn try_lock(&self, ino: u64, lock: LockRange) -> FsResult<()> {
        loop {
            let ended = *self.locks.ended.borrow();
            match self.request_lock(lock.to_wire(ino, false)).await {
                Err(ClientError::Verdict(FsError::WouldBlock))
                    if self.locks.have_ended(ino, ended).await => {}
                answer => return Ok(answer?),
            }
        }
    }

    pub(crate) async fn test_lock(&self, ino: u64, lock: LockRange) -> FsResult<Option<v1::Lock>> {
        self.outbox.settled(&[ino]).await?;
        loop {
            let ended = *self.locks.ended.borrow();
            let wanted = lock.to_wire(ino, false);
            let in_the_way = self.cx.session().test_lock(wanted).await?;
            if in_the_way.is_none() || !self.locks.have_ended(ino, ended).await {
                return Ok(in_the_way);
            }
        }
    }

    pub(crate) async fn unlock_process(
        &self,
        (handle, ino): (u64, u64),
        process: u64,
    ) -> FsResult<()> {
        let is_its_own = |it: &v1::Lock| (it.ino, it.owner, it.flock) == (ino, process, false);
        if self.locks.are_held(ino, process, false)
            && let Some(lock) = self.cx.session().write_locks().into_iter().find(is_its_own)
            && let Ok(file) = self.file(handle)
        {
            Box::pin(self.flush_protected_files(&file, lock.pid)).await;
        }
        // Also for locks of the file: they may end with this close, and the kernel does not wait for that.
        let stored = match self.locks.may_end((handle, ino), process) {
            true => self.store_closed(ino).await,
            false => Ok(()),
        };
        let released = self.release_locks(ino, process, false).await;
        self.locks.closed(handle, process);
        released.and(stored)
    }

    /// The last descriptor of the open file `handle` was closed: drops the locks that belong to it.
    pub(super) async fn unlock_file(&self, (handle, ino): (u64, u64)) -> FsResult<()> {
        let mut released = Ok(());
        for (owner, flock) in self.locks.ends(handle) {
            self.data.lock_ends();
            released = released.and(self.release_locks(ino, owner, flock).await);
        }
        self.locks.end(handle);
        released
    }

    /// Drops the locks that `owner` has on `ino` through any handle, without flushing.
    pub(crate) async fn unlock_owner(&self, ino: u64, owner: u64, flock: bool) -> FsResult<()> {
        if self.locks.are_held(ino, owner, flock) {
            self.data.lock_ends();
        }
        self.release_locks(ino, owner, flock).await?;
        self.locks.released(ino, owner, flock);
        Ok(())
    }

    async fn release_locks(&self, ino: u64, owner: u64, flock: bool) -> FsResult<()> {
        self.locked_ranges.released(ino, owner, flock);
        let session = self.cx.session();
        let released = session.release_locks(Ino(ino), owner, flock).await;
        self.note_unlocked(ino);
        match released {
            // With the session its locks are gone, too.
            Err(ClientError::SessionGone(_)) => Ok(()),
            answer => Ok(answer?),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(owner: u64, flock: bool) -> LockRange {
        LockRange {
            owner,
            kind: v1::LockKind::Write,
            start: 0,
            end: u64::MAX,
            flock,
            pid: 1,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_wants_the_lock_of_a_closed_file_waits_until_it_has_ended() {
        const PROCESS: u64 = 1;
        let locks = FileLocks::default();
        // A process's own lock ends before its close does.
        locks.granted(7, 100, &whole(PROCESS, false));
        locks.closed(7, PROCESS);
        assert!(!locks.have_ended(100, 0).await);
        assert!(locks.ends(7).is_empty());

        locks.granted(8, 100, &whole(2, false));
        let asked = Instant::now();
        assert!(!locks.have_ended(100, 0).await);
        assert_eq!(asked.elapsed(), Duration::ZERO, "nobody has closed it");
        locks.closed(8, PROCESS);
        assert!(!locks.have_ended(101, 0).await, "another file");
        let (ended, ()) = tokio::join!(locks.have_ended(100, 0), async {
            assert_eq!(locks.ends(8), HashSet::from([(2, false)]));
            // The cluster takes its time.
            tokio::time::sleep(CLOSE_WAIT * 10).await;
            locks.end(8);
        });
        assert!(ended);
        assert!(locks.have_ended(100, 0).await, "a moment ago");
        assert!(!locks.have_ended(100, 1).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_whose_file_has_another_descriptor_is_waited_for_once() {
        let locks = FileLocks::default();
        locks.granted(8, 100, &whole(2, true));
        locks.closed(8, 1);
        let asked = Instant::now();
        for _ in 0..3 {
            assert!(!locks.have_ended(100, 0).await);
        }
        assert!((CLOSE_WAIT..CLOSE_WAIT * 2).contains(&asked.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_release_does_not_end_the_lock_of_the_next_file_with_its_owner() {
        let (locks, lock) = (FileLocks::default(), whole(2, true));
        locks.granted(8, 100, &lock);
        locks.closed(8, 1);
        locks.claim_owner(9, 100, &lock).await;
        assert!(locks.ends(8).is_empty());
        locks.end(8);
        assert_eq!(locks.ends(9), HashSet::from([(2, true)]));
    }

    #[test]
    fn the_kernels_end_of_file_is_the_wires() {
        let lock = whole(1, true);
        let wire_end = |end| LockRange { end, ..lock }.to_wire(5, true).end;
        assert_eq!(wire_end(i64::MAX as u64), u64::MAX);
        assert_eq!(wire_end(9), 9);
    }
}
