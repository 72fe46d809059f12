//! Repeats the ledger of a snapshot for earlier releases, and reads it from those of all releases. Pure.

use super::snapshot::{Lost, SavedInode, Snapshot, Unreported};
use crate::errno::Errno;
use crate::recovery::cause::Cause;
use crate::recovery::ledger::{Flag, Ledger, Loss};

/// Releases without a ledger list a file whose next write fails as a name with this hash.
const WHOLE_FILE: u64 = 0;

/// The values of [`Unreported::observer`].
const FSYNC: u32 = 0;
const SYNCFS: u32 = 1;
const RENAME: u32 = 2;

impl Snapshot {
    /// A release without a ledger reports the losses by its own rules.
    pub(super) fn repeat_ledger(&mut self) {
        for saved in self.losses.clone() {
            self.save_for_downgrade(saved.ino, Loss::decode(saved.loss));
        }
    }

    fn save_for_downgrade(&mut self, ino: u64, loss: Loss) {
        if let Some(errno) = loss.rejection()
            && !self.files.iter().any(|file| file.ino == ino)
        {
            self.inodes.push(SavedInode {
                ino,
                lost: errno.number(),
                is_superseded: !loss.has(Flag::Use),
                ..SavedInode::default()
            });
        }
        for (flag, observer, lost) in [
            (Flag::Flush, FSYNC, Lost::Operation(ino)),
            (Flag::Fsync, FSYNC, Lost::Operation(ino)),
            (Flag::FsyncParent, FSYNC, Lost::InCrash(ino)),
            (Flag::Syncfs, SYNCFS, Lost::Operation(ino)),
            (Flag::RenameTree, RENAME, Lost::Operation(ino)),
            (Flag::Publish, RENAME, Lost::InCrash(ino)),
        ] {
            self.unreported.extend(loss.has(flag).then_some(Unreported {
                observer,
                lost: Some(lost),
                errno: Errno::IO.number(),
            }));
        }
        self.affected.extend(loss.has(Flag::Unmount).then_some(ino));
    }

    pub(super) fn restore_ledger(&self, ledger: &Ledger) {
        ledger.missed_opens();
        if self.losses.is_empty() {
            self.restore_from_earlier_release(ledger);
        }
        for saved in &self.losses {
            ledger.record(saved.ino, Loss::decode(saved.loss));
        }
        for name in self.gaps.iter().filter(|name| name.hash != WHOLE_FILE) {
            ledger.record_name(*name);
        }
        for saved in &self.uncreated {
            ledger.not_created(saved.ino, (saved.parent, saved.name.clone()));
        }
    }

    fn restore_from_earlier_release(&self, ledger: &Ledger) {
        let record = |ino, errno, flags: &[Flag]| {
            let errno = Errno::from_number(errno).unwrap_or(Errno::IO);
            let loss = Loss::new(Cause::Unknown, errno, flags);
            ledger.record(ino, loss.with(&[Flag::List]));
        };
        for &ino in &self.affected {
            record(ino, 0, &[Flag::Unmount]);
        }
        for gap in self.gaps.iter().filter(|gap| gap.hash == WHOLE_FILE) {
            record(gap.ino, 0, &[Flag::Use, Flag::Unmount]);
        }
        for file in self.files.iter().filter(|file| file.is_unsyncable) {
            record(file.ino, 0, &[Flag::Fsync]);
        }
        for saved in self.inodes.iter().filter(|saved| saved.lost != 0) {
            if saved.is_superseded {
                record(saved.ino, saved.lost, &[Flag::UseUntilReopened]);
            } else {
                record(saved.ino, saved.lost, &[Flag::Use]);
            }
        }
        for saved in &self.unreported {
            let Some(lost) = saved.lost else { continue };
            let (Lost::Operation(ino) | Lost::Data(ino) | Lost::InCrash(ino)) = lost;
            let flags: &[Flag] = match (saved.observer, lost) {
                (FSYNC, Lost::Operation(_)) => &[Flag::Flush],
                (FSYNC, _) => &[Flag::FsyncParent],
                (RENAME, Lost::InCrash(_)) if ledger.has(ino, Flag::Use) => &[Flag::Publish],
                // A program has been told, and has continued the file since.
                (RENAME, Lost::InCrash(_)) => &[],
                (RENAME, _) => &[Flag::RenameTree],
                _ => &[Flag::Syncfs],
            };
            let rejection = ledger.get(ino).and_then(Loss::rejection);
            record(ino, rejection.map_or(saved.errno, Errno::number), flags);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::handoff::Replay;
    use crate::recovery::ledger::LostName;
    use crate::recovery::log::RecoveryLog;

    /// A ledger, and a function that returns what its worker would hand over.
    fn logged() -> (Ledger, impl Fn() -> Snapshot) {
        let (ledger, (log, _)) = (Ledger::default(), RecoveryLog::create().unwrap());
        ledger.keep_log(&log);
        let save = move || {
            let mut snapshot = Replay::of(log.contents().unwrap()).snapshot;
            snapshot.repeat_ledger();
            snapshot
        };
        (ledger, save)
    }

    #[test]
    fn the_source_of_a_copy_that_is_lost_before_or_after_a_hand_off_stays_protected() {
        let lose_copy = |ledger: &Ledger| {
            ledger.record(2, Loss::of_operation(Cause::RejectedOperation, Errno::IO));
            ledger.copy_lost(2);
        };
        let ((first, save), second) = (logged(), Ledger::default());
        first.opened(7);
        first.opened(8);
        lose_copy(&first);
        save().restore_ledger(&second);
        assert_eq!([7, 7].map(|ino| second.report_source(ino)), [true, false]);
        second.clear(2);
        assert!(!second.is_source(8));
        lose_copy(&second);
        assert!(second.is_source(8));
    }

    #[test]
    fn losses_survive_a_hand_off_and_one_through_a_release_without_a_ledger() {
        let ((first, save), second, third) = (logged(), Ledger::default(), Ledger::default());
        first.record(7, Loss::of_crashed_data());
        first.record(8, Loss::new(Cause::Conflict, Errno::STALE, &[Flag::Use]));
        first.record_name(LostName::of(1, b"log"));
        let mut snapshot = save();
        snapshot.restore_ledger(&second);
        assert_eq!((first.all(), first.names()), (second.all(), second.names()));

        snapshot.losses.clear();
        snapshot.restore_ledger(&third);
        for flag in [Flag::Use, Flag::Publish, Flag::Unmount] {
            assert!(third.has(7, flag), "{flag:?}");
        }
        assert_eq!(third.reopened(8), Some(Errno::STALE));
        assert_eq!(first.names(), third.names());
    }
}
