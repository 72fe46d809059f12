//! The one record of the acknowledged changes that this client has lost. Pure.
//!
//! Each affected inode has one [`Loss`], which says which calls still have to report it. Every
//! entry is also in the log, which the next worker replays. `docs/guide/losses.md` gives
//! the rule as programs see it.
//!
//! - `loss`: what each kind of loss makes fail
//! - `names`: lost names, which have no inode until a program creates them again
//! - `sources`: the files of which a lost file may have been a copy

mod loss;
mod names;
mod sources;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::loss::{Flag, Loss};
pub(crate) use self::names::LostName;
use self::names::LostNames;
use self::sources::Sources;
use crate::errno::Errno;
use crate::recovery::cause::Cause;
use crate::recovery::log::{Entry, Record, RecoveryLog, SavedLoss, Uncreated};

/// See the module. No other lock is taken under its own, so it can be used under any.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    state: Mutex<State>,
    /// Until the first loss, reads and writes do not take the lock.
    is_in_use: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    log: RecoveryLog,
    losses: BTreeMap<u64, (Loss, Entry)>,
    /// The directories and names that inodes were to have whose creation was rejected.
    uncreated: HashMap<u64, ((u64, Bytes), Entry)>,
    names: LostNames,
    sources: Sources,
}

impl Ledger {
    pub(crate) fn keep_log(&self, log: &RecoveryLog) {
        self.state.lock().log = log.clone();
    }

    fn in_use(&self) -> Option<MutexGuard<'_, State>> {
        let is_in_use = self.is_in_use.load(Ordering::Acquire);
        is_in_use.then(|| self.state.lock())
    }

    fn begin_use(&self) -> MutexGuard<'_, State> {
        self.is_in_use.store(true, Ordering::Release);
        self.state.lock()
    }

    /// Adds a loss to those that the inode has.
    pub(crate) fn record(&self, ino: u64, loss: Loss) {
        let State { log, losses, .. } = &mut *self.begin_use();
        let (known, entry) = losses.entry(ino).or_insert_with(|| (loss, log.entry()));
        *known = known.followed_by(loss);
        entry.set(Record::Loss(SavedLoss::of(ino, *known)));
    }

    /// Changes an entry, and returns what it was before. One without flags is removed.
    fn update(&self, ino: u64, change: impl FnOnce(Loss) -> Loss) -> Option<Loss> {
        let mut state = self.in_use()?;
        let (loss, entry) = state.losses.get_mut(&ino)?;
        let before = std::mem::replace(loss, change(*loss));
        if loss.is_over() {
            state.losses.remove(&ino);
        } else if *loss != before {
            entry.set(Record::Loss(SavedLoss::of(ino, *loss)));
        }
        Some(before)
    }

    pub(crate) fn get(&self, ino: u64) -> Option<Loss> {
        Some(self.in_use()?.losses.get(&ino)?.0)
    }

    pub(crate) fn has(&self, ino: u64, flag: Flag) -> bool {
        self.get(ino).is_some_and(|loss| loss.has(flag))
    }

    /// Fails if the inode's loss has this flag, and changes nothing.
    pub(crate) fn check(&self, ino: u64, flag: Flag) -> Result<(), Errno> {
        self.get(ino).map_or(Ok(()), |loss| loss.check(&[flag]))
    }

    /// Like [`Self::check`] for any of these flags. That ends them, unless the file has lost data.
    pub(crate) fn report(&self, ino: u64, flags: &[Flag]) -> Result<(), Errno> {
        let before = self.update(ino, |loss| loss.reported(flags));
        before.map_or(Ok(()), |loss| loss.check(flags))
    }

    /// Clears flags without telling anybody.
    pub(crate) fn lift(&self, ino: u64, flags: &[Flag]) {
        self.update(ino, |loss| loss.without(flags));
    }

    /// A program has opened the file for writing.
    pub(crate) fn continued(&self, ino: u64) {
        self.update(ino, Loss::continued);
    }

    /// The file was emptied, so its former content no longer matters.
    pub(crate) fn emptied(&self, ino: u64) {
        self.update(ino, Loss::emptied);
    }

    /// The file has lost its last name.
    pub(crate) fn removed(&self, ino: u64) {
        self.update(ino, Loss::removed);
    }

    /// The file is opened, and was not open before. Returns the error with which that fails.
    pub(crate) fn reopened(&self, ino: u64) -> Option<Errno> {
        self.update(ino, Loss::reopened)?.reopened().rejection()
    }

    /// An operator accepts the loss of this inode, and of the names in it.
    pub(crate) fn clear(&self, ino: u64) {
        self.update(ino, Loss::cleared);
        self.state.lock().names.clear_in(ino);
    }

    /// All entries, ordered by inode number.
    pub(crate) fn all(&self) -> Vec<(u64, Loss)> {
        let Some(state) = self.in_use() else {
            return Vec::new();
        };
        let losses = state.losses.iter();
        losses.map(|(ino, (loss, _))| (*ino, *loss)).collect()
    }

    /// The inodes whose loss has this flag.
    pub(crate) fn with(&self, flag: Flag) -> Vec<u64> {
        let Some(state) = self.in_use() else {
            return Vec::new();
        };
        let losses = state.losses.iter().filter(|(_, (loss, _))| loss.has(flag));
        losses.map(|(ino, _)| *ino).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_use().is_none_or(|state| state.losses.is_empty())
    }

    /// The error for a flush of this inode. One that was never created fails every time.
    pub(crate) fn report_operations(&self, ino: u64) -> Result<(), Errno> {
        self.report(ino, &[Flag::Flush])?;
        self.check(ino, Flag::Uncreated).map_err(|_| Errno::IO)
    }

    /// The inode, whose loss is recorded, was to have this name. The cluster cannot tell its path.
    pub(crate) fn not_created(&self, ino: u64, name: (u64, Bytes)) {
        self.update(ino, |loss| loss.with(&[Flag::Uncreated]));
        let mut state = self.state.lock();
        let entry = state.log.add(Record::Uncreated(Uncreated {
            ino,
            parent: name.0,
            name: name.1.clone(),
        }));
        state.uncreated.insert(ino, (name, entry));
    }

    pub(crate) fn uncreated(&self) -> HashMap<u64, (u64, Bytes)> {
        let state = self.state.lock();
        let names = state.uncreated.iter();
        names.map(|(ino, (name, _))| (*ino, name.clone())).collect()
    }

    pub(crate) fn record_name(&self, name: LostName) {
        let state = &mut *self.begin_use();
        state.names.record(name, &state.log);
    }

    pub(crate) fn names(&self) -> Vec<LostName> {
        self.state.lock().names.all().collect()
    }

    /// A program has created `name`. If a crash lost that name, the new inode inherits the loss.
    pub(crate) fn created(&self, (parent, name): (u64, &[u8]), created: Created) {
        let take = |mut state: MutexGuard<'_, State>| state.names.take(LostName::of(parent, name));
        if !self.in_use().is_some_and(take) {
            return;
        }
        match created {
            Created::Continued(ino) => self.record(ino, Loss::of_content(Cause::Crash)),
            Created::Directory(ino) => self.record_name(LostName::any_in(ino)),
            Created::Afresh => {}
        }
    }

    /// A program has opened an existing file, perhaps to copy it.
    pub(crate) fn opened(&self, ino: u64) {
        self.state.lock().sources.opened(ino);
    }

    /// Programs may have opened any file through an earlier worker.
    pub(crate) fn missed_opens(&self) {
        self.state.lock().sources.is_incomplete = true;
    }

    /// A new file in `directory`, whose loss is recorded, may have been a copy.
    pub(crate) fn copy_lost(&self, directory: u64) {
        self.update(directory, |loss| loss.with(&[Flag::RemoveSource]));
        self.state.lock().sources.protect();
    }

    /// Whether this file may be the source of a lost copy that nobody has been told of.
    pub(crate) fn is_source(&self, ino: u64) -> bool {
        self.in_use().is_some_and(|state| {
            let mut losses = state.losses.values();
            state.sources.is_protected(ino) && losses.any(|(it, _)| it.has(Flag::RemoveSource))
        })
    }

    /// Like [`Self::is_source`], but the next attempt may remove the file.
    pub(crate) fn report_source(&self, ino: u64) -> bool {
        self.is_source(ino) && self.state.lock().sources.release(ino)
    }
}

/// What a program expects of a name that it has created.
#[derive(Clone, Copy)]
pub(crate) enum Created {
    /// It would have continued an existing file.
    Continued(u64),
    Directory(u64),
    /// It expects no earlier content.
    Afresh,
}
