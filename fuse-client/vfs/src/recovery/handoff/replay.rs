//! Turns the records of a worker's log into the state of its successor. Pure.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use heliofs_proto::v1;
use meta_client::SessionState;

use super::Snapshot;
use crate::deferral::Queued;
use crate::file::buffer::fence::Fence;
use crate::file::buffer::shared::commits::Commit;
use crate::file::buffer::shared::index::Found;
use crate::process::users_of_locks;
use crate::recovery::cause::Cause;
use crate::recovery::ledger::{Loss, LostName};
use crate::recovery::log::operations::Backlog;
use crate::recovery::log::{Contents, OpenFile, Record, SavedLoss};

/// The state of a worker. One that has paused has no dirty files and an empty backlog.
pub(crate) struct Replay {
    /// The open files with their lock owners, and the ledger.
    pub(super) snapshot: Snapshot,
    /// There is none while the worker changes from one session to the next.
    pub(super) session: Option<SessionState>,
    pub(super) last_sequence: u64,
    pub(super) locks: Vec<v1::Lock>,
    /// Also the inodes whose unlock was under way.
    locked: HashSet<u64>,
    pub(crate) dirty: Vec<Found>,
    /// By the IDs of their entries.
    pub(crate) commits: BTreeMap<u64, Commit>,
    pub(crate) backlog: Backlog,
}

impl Replay {
    pub(crate) fn of(contents: Contents) -> Self {
        let (mut snapshot, mut session, mut locks) = (Snapshot::default(), None, Vec::new());
        let (mut files, mut owners) = (BTreeMap::new(), Vec::new());
        let (mut dirty, mut runs) = (BTreeMap::new(), Vec::new());
        let (mut bounds, mut operations) = (None, Vec::new());
        let mut commits = BTreeMap::new();
        for (id, record) in contents.records {
            match record {
                Record::Open(file) => files.extend([(file.handle, file)]),
                Record::Session(identity) => session = Some(identity),
                Record::Lock(lock) => locks.push(lock),
                Record::LockOwner(owner) => owners.push(owner),
                Record::Dirty(facts) => dirty.extend([(id, Found::new(facts))]),
                Record::Run(run) => runs.push(run),
                Record::Commit(commit) => commits.extend([(id, commit)]),
                Record::Loss(loss) => snapshot.losses.push(loss),
                Record::Queue(found) => bounds = Some(found),
                Record::Operation(logged) => operations.push(logged),
                Record::LostName(name) => snapshot.gaps.push(name),
                Record::Uncreated(inode) => snapshot.uncreated.push(inode),
                Record::Generation(saved) => snapshot.generations.push(saved),
            }
        }
        for run in runs {
            // Without its file, the run was being added or erased.
            if let Some(file) = dirty.get_mut(&run.file) {
                file.add(run);
            }
        }
        let mut owned = HashSet::new();
        for owner in owners {
            if let Some(file) = files.get_mut(&owner.handle) {
                owned.insert((file.ino, owner.owner, owner.flock));
                file.add_owner(owner);
            }
        }
        let locked = locks.iter().map(|lock| lock.ino).collect();
        // No program has been told of the others, and no close would release them.
        locks.retain(|lock| owned.contains(&(lock.ino, lock.owner, lock.flock)));
        // A later lock replaces an earlier one where they overlap.
        locks.sort_by_key(|lock| lock.kind() == v1::LockKind::Write);
        snapshot.files = files.into_values().collect();
        Self {
            snapshot,
            session,
            last_sequence: contents.last_sequence,
            locks,
            locked,
            dirty: dirty.into_values().collect(),
            commits,
            backlog: Backlog::of(bounds.unwrap_or_default(), operations),
        }
    }

    /// What it costs if the session has ended.
    pub(super) fn fence(&self) -> Fence {
        let write_locks = self
            .locks
            .iter()
            .filter(|it| it.kind() == v1::LockKind::Write);
        let mut locks = HashSet::new();
        for (ino, pid) in BTreeSet::from_iter(write_locks.map(|it| (it.ino, it.pid))) {
            let files = self.snapshot.files.iter();
            let mut lockers = files
                .filter(|it| it.ino == ino && it.has_owners())
                .peekable();
            if lockers.peek().is_none() {
                locks.insert((None, pid));
            }
            locks.extend(lockers.map(|file| (file.opener.map(|it| it.uid), pid)));
        }
        let users = users_of_locks(locks);
        let locked = self.locked.clone();
        Fence { locked, users }
    }

    /// No worker will commit the buffered data of these files.
    pub(super) fn lose_data(&mut self, inos: impl IntoIterator<Item = u64>) {
        self.lose(inos.into_iter().collect(), Loss::of_crashed_data(), |_| {
            true
        });
    }

    /// No worker will send the deferred operations.
    pub(super) fn lose_operations(&mut self) {
        let mut changed = BTreeSet::new();
        for operation in std::mem::take(&mut self.backlog).operations {
            let queued = Queued {
                number: 0,
                change: operation.change,
                inos: operation.inos,
            };
            changed.extend(queued.all_inos());
            let Some((parent, name)) = queued.new_name() else {
                continue;
            };
            self.snapshot.gaps.push(LostName::of(parent, &name));
            // The name that a rename replaces may show outdated content.
            let outdated = |ino| SavedLoss::of(ino, Loss::of_content(Cause::Crash));
            self.snapshot.losses.extend(queued.unnamed().map(outdated));
        }
        self.lose(changed, Loss::of_crashed_operation(), |it| it.is_writable);
    }

    fn lose(&mut self, inos: BTreeSet<u64>, loss: Loss, breaks: fn(&OpenFile) -> bool) {
        let snapshot = &mut self.snapshot;
        for file in &mut snapshot.files {
            file.is_broken |= inos.contains(&file.ino) && breaks(file);
        }
        for ino in inos {
            snapshot.losses.push(SavedLoss::of(ino, loss));
            snapshot.affected.push(ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::change::Op;

    use super::*;
    use crate::fixtures::name;
    use crate::recovery::log::operations::Operation;
    use crate::recovery::log::{LockOwner, Opener};

    fn open(handle: u64, ino: u64, is_writable: bool) -> Record {
        let opener = Opener {
            uid: 100 + handle as u32,
            updates: false,
        };
        Record::Open(OpenFile {
            handle,
            ino,
            is_writable,
            opener: Some(opener),
            ..OpenFile::default()
        })
    }

    fn replay(records: Vec<Record>) -> Replay {
        Replay::of(Contents {
            records: (1..).zip(records).collect(),
            last_sequence: 0,
        })
    }

    #[test]
    fn a_crash_breaks_only_the_handles_that_lost_something() {
        let [earlier, queued] = [b"old", b"new"].map(|it| LostName::of(1, it));
        let mut replay = replay(vec![
            open(1, 7, true),
            open(2, 8, true),
            open(3, 8, false),
            open(4, 9, false),
            open(5, 9, true),
            Record::LostName(earlier),
        ]);
        let mut create = Operation {
            inos: vec![9],
            ..Operation::default()
        };
        create.change.op = Some(Op::Create(v1::Create {
            parent: 1,
            name: name("new"),
            ..v1::Create::default()
        }));
        replay.backlog.operations.push(create);
        assert_eq!(replay.snapshot.at_risk(), Vec::<u64>::new());
        replay.lose_operations();
        replay.lose_data([8]);
        let broken = replay.snapshot.files.iter().filter(|it| it.is_broken);
        assert_eq!(broken.map(|it| it.handle).collect::<Vec<_>>(), [2, 3, 5]);
        assert_eq!(replay.snapshot.at_risk(), [1, 8, 9]);
        assert_eq!(replay.snapshot.gaps, [earlier, queued]);
    }

    #[test]
    fn only_the_locks_of_open_files_continue_and_fence_other_files() {
        let lock = |ino, kind: v1::LockKind| {
            Record::Lock(v1::Lock {
                ino,
                owner: 5,
                kind: kind as i32,
                ..v1::Lock::default()
            })
        };
        let owner = LockOwner {
            handle: 1,
            owner: 5,
            ..LockOwner::default()
        };
        let with_lock = |kind| {
            replay(vec![
                open(1, 7, true),
                open(2, 7, true),
                open(3, 8, true),
                lock(7, kind),
                lock(8, v1::LockKind::Write),
                Record::LockOwner(owner),
            ])
        };
        let users = with_lock(v1::LockKind::Write).fence().users;
        assert_eq!(users, HashSet::from([Some(101)]));
        let replay = with_lock(v1::LockKind::Read);
        assert_eq!(replay.snapshot.files[0].fcntl_owners, [5]);
        let fence = replay.fence();
        assert_eq!(fence.locked, HashSet::from([7, 8]));
        assert!(!fence.had_write_lock());
    }
}
