//! Changes what a volume retains for its backup and for held dumps.
//!
//! This is replicated state, so that a mirror that is promoted retains the same objects.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::SessionId;
use heliofs_proto::limits::MOMENTS_MAX;
use heliofs_proto::v1::{self, Moment, Retention, retain::Change};

use crate::keys;
use crate::records::{HeadRecord, RetentionRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Rejected: `NOT_SUPPORTED` below feature version 14, `NOT_PERMITTED` for sessions, `NOT_FOUND`
/// without the backup, mark or hold, `EXISTS` for a mark's name that is taken, and `NO_SPACE` for
/// too many marks or holds.
pub(crate) fn retain<V: View>(txn: &mut Txn<V>, op: &v1::Retain) -> OpResult {
    if !txn.has(Feature::Backups) {
        return Err(FsError::NotSupported.into());
    }
    if txn.session != SessionId::SYSTEM {
        return Err(FsError::NotPermitted.into());
    }
    let key = keys::retention(txn.volume);
    let RetentionRecord(mut retention) = txn.get(&key)?.unwrap_or_default();
    let now = Moment::new(txn.position, txn.time);
    let asked = op.change.as_ref().ok_or(FsError::NotSupported)?;
    if let Change::CorrectClock(is_certain) = *asked {
        // The head is written last, so it still has the former time.
        let head: Option<HeadRecord> = txn.get(&keys::head(txn.volume))?;
        note_correction(
            &mut retention,
            head.unwrap_or_default().time.0,
            &now,
            is_certain,
        );
    }
    change(&mut retention, asked, now)?;
    match retention == Retention::default() {
        true => txn.remove(key)?,
        false => txn.put(key, &RetentionRecord(retention))?,
    }
    Ok(v1::Reply::default())
}

/// Records that the volume's time has changed from `former` to that of `now`.
fn note_correction(retention: &mut Retention, former: i64, now: &Moment, is_certain: bool) {
    if now.time >= former {
        return;
    }
    let step = former.abs_diff(now.time);
    retention.clock_set_back = retention.clock_set_back.saturating_add(step);
    if retention.backup.is_some() {
        // Without the oldest one, a restore rejects the times up to the next.
        if retention.clock_corrections.len() >= MOMENTS_MAX {
            retention.clock_corrections.remove(0);
        }
        retention.clock_corrections.push(v1::ClockCorrection {
            position: now.position,
            time: now.time,
            repeats_until: if is_certain { 0 } else { former },
        });
    }
}

fn change(retention: &mut Retention, asked: &Change, now: Moment) -> Result<(), FsError> {
    match asked {
        Change::Backup(settings) => {
            retention.backup = Some(settings.clone());
            retention.removing = false;
        }
        Change::RemoveBackup(_) => {
            retention.removing |= retention.backup.take().is_some();
            retention.horizon = None;
            retention.marks.clear();
            retention.clock_corrections.clear();
        }
        Change::BackupRemoved(_) => retention.removing = false,
        Change::Begin(_) | Change::Advance(_) | Change::Mark(_) if retention.backup.is_none() => {
            return Err(FsError::NotFound);
        }
        Change::Begin(_) => {
            retention.horizon.get_or_insert(now);
        }
        Change::Advance(to) => {
            let horizon = retention.horizon.as_mut().ok_or(FsError::NotFound)?;
            if horizon.at() < to.at() {
                horizon.clone_from(to);
                retention.marks.retain(|mark| mark.at() >= to.at());
                retention.clock_corrections.retain(|it| it.at() > to.at());
            }
        }
        Change::Mark(mark) => match retention.marks.iter().find(|it| it.name == mark.name) {
            // The caller has repeated its request.
            Some(known) if known.nonce == mark.nonce => {}
            Some(_) => return Err(FsError::Exists),
            None => {
                let (name, nonce) = (mark.name.clone(), mark.nonce);
                add(&mut retention.marks, Moment { name, nonce, ..now })?;
            }
        },
        Change::Unmark(name) => remove(&mut retention.marks, name)?,
        Change::Hold(hold) => match retention.holds.iter_mut().find(|it| it.name == hold.name) {
            // What a hold has released may be deleted already, so it never moves back.
            Some(known) if known.at() >= hold.at() => {}
            Some(known) => (known.position, known.time) = (hold.position, now.time),
            None => {
                let (name, position) = (hold.name.clone(), hold.position);
                let hold = Moment {
                    name,
                    position,
                    ..now
                };
                add(&mut retention.holds, hold)?;
            }
        },
        Change::Release(name) => remove(&mut retention.holds, name)?,
        Change::CorrectClock(_) => {}
    }
    Ok(())
}

fn add(moments: &mut Vec<Moment>, moment: Moment) -> Result<(), FsError> {
    if moments.len() >= MOMENTS_MAX {
        return Err(FsError::NoSpace);
    }
    moments.push(moment);
    Ok(())
}

fn remove(moments: &mut Vec<Moment>, name: &str) -> Result<(), FsError> {
    let index = moments.iter().position(|it| it.name == name);
    moments.remove(index.ok_or(FsError::NotFound)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::{Epoch, Position, UnixNanos};

    use super::*;

    fn at(seq: u64) -> Moment {
        let epoch = Epoch(0);
        Moment::new(Position { epoch, seq }, UnixNanos(seq as i64))
    }

    fn named(name: &str, nonce: u64, seq: u64) -> Moment {
        let name = name.to_owned();
        Moment {
            name,
            nonce,
            ..at(seq)
        }
    }

    fn oldest(retention: &Retention) -> Option<u64> {
        retention.oldest().map(|position| position.seq)
    }

    #[test]
    fn a_backup_retains_nothing_until_it_begins_and_its_horizon_never_moves_back() {
        let mut retention = Retention::default();
        let backup = Change::Backup(v1::BackupSettings::default());
        change(&mut retention, &backup, at(1)).unwrap();
        assert_eq!(oldest(&retention), None);
        for (asked, seq, expected) in [
            (Change::Begin(true), 2, 2),
            // A new leader or a promoted mirror begins again.
            (Change::Begin(true), 3, 2),
            (Change::Advance(at(8)), 10, 8),
            (Change::Advance(at(5)), 11, 8),
        ] {
            change(&mut retention, &asked, at(seq)).unwrap();
            assert_eq!(oldest(&retention), Some(expected));
        }
        change(&mut retention, &Change::RemoveBackup(true), at(12)).unwrap();
        assert_eq!(oldest(&retention), None);
        let late = change(&mut retention, &Change::Begin(true), at(13));
        assert_eq!(late, Err(FsError::NotFound));
        change(&mut retention, &Change::BackupRemoved(true), at(14)).unwrap();
        assert_eq!(retention, Retention::default());
    }

    #[test]
    fn a_mark_keeps_its_name_until_the_horizon_passes_it() {
        let mut retention = Retention::default();
        let backup = Change::Backup(v1::BackupSettings::default());
        change(&mut retention, &backup, at(1)).unwrap();
        change(&mut retention, &Change::Begin(true), at(2)).unwrap();
        let mark = |nonce| Change::Mark(named("release", nonce, 0));
        change(&mut retention, &mark(7), at(3)).unwrap();
        change(&mut retention, &mark(7), at(4)).unwrap();
        let taken = change(&mut retention, &mark(8), at(5));
        assert_eq!(taken, Err(FsError::Exists));
        change(&mut retention, &Change::Advance(at(3)), at(6)).unwrap();
        assert_eq!(retention.marks, [named("release", 7, 3)]);
        change(&mut retention, &Change::Advance(at(4)), at(7)).unwrap();
        assert_eq!(retention.marks, []);
    }

    #[test]
    fn the_oldest_hold_counts_and_outlives_the_backup() {
        let mut retention = Retention::default();
        for (name, seq, expected) in [("weekly", 3, 3), ("nightly", 5, 3), ("weekly", 9, 5)] {
            let hold = Change::Hold(named(name, 0, seq));
            change(&mut retention, &hold, at(20)).unwrap();
            assert_eq!(oldest(&retention), Some(expected));
        }
        change(&mut retention, &Change::RemoveBackup(true), at(21)).unwrap();
        let release = Change::Release("nightly".to_owned());
        change(&mut retention, &release, at(22)).unwrap();
        assert_eq!(oldest(&retention), Some(9));
        let again = change(&mut retention, &release, at(23));
        assert_eq!(again, Err(FsError::NotFound));
    }
}
