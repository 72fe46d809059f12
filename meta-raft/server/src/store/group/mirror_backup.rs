//! Applies changes to the backup that a mirror keeps in its replica bucket.
//!
//! A set ends wherever positions, times or objects do not continue: at a load, a new epoch, a
//! correction of the source's clock, and an object that the source has deleted too early.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, MirrorState, mirror_backup_change::Change};

use super::{Group, Halt, invalid};
use crate::store::state::Known;

/// Bounds the record, and the attempts of a reader. The oldest keys stay, so that a flood of new
/// ones cannot displace them.
const KEYS_MAX: usize = 64;

/// Why the volume cannot write a mirror's backup now.
fn obstacle(known: &Known) -> Option<&'static str> {
    let is_follower = |it: &v1::MirrorOf| {
        !it.drill && !it.was_handed_over() && it.state() != MirrorState::Loading
    };
    if !known.record.mirror.as_ref().is_some_and(is_follower) {
        Some("it does not follow a source: create the backup where the volume is written")
    } else if known.record.second.is_none() {
        Some("it has no replica bucket: give it one with `heliofs mirror bucket --bucket`")
    } else if known.copies.on_demand {
        Some("it copies on demand: run `heliofs mirror bucket --copy all` first")
    } else {
        None
    }
}

impl Group<'_, '_> {
    pub(super) fn change_mirror_backup(
        &mut self,
        volume: VolumeId,
        asked: &v1::MirrorBackupChange,
    ) -> Result<(), Halt> {
        let known = self.memory.known(volume)?;
        let backup = match (&asked.change, &mut known.backup.mirror) {
            (None, _) => return Err(invalid("no change was specified")),
            (Some(Change::Create(settings)), _) => return self.create_backup(volume, settings),
            (Some(Change::Remove(_)), Some(backup)) => {
                backup.is_removing = true;
                self.next_backup_set(volume);
                &mut self.memory.known(volume)?.backup.mirror
            }
            (Some(change), Some(backup)) => {
                maintain(backup, asked.set, change);
                &mut known.backup.mirror
            }
            // A late change of a backup that is gone.
            (Some(_), None) => return Ok(()),
        };
        backup.take_if(|it| it.sets.is_empty() && !it.is_on());
        Ok(())
    }

    fn create_backup(
        &mut self,
        volume: VolumeId,
        settings: &v1::BackupSettings,
    ) -> Result<(), Halt> {
        let known = self.memory.known(volume)?;
        if let Some(why) = obstacle(known) {
            let name = &known.record.name;
            return Err(invalid(format!(
                "`{name}` cannot keep a backup here, because {why}"
            )));
        }
        if known.backup.mirror.is_none() {
            known.backup.verification = None;
        }
        let backup = known.backup.mirror.get_or_insert_default();
        if backup.is_removing {
            return Err(invalid(
                "the files of the previous backup are still being deleted: try again when \
                 `heliofs backup status` shows `off`",
            ));
        }
        (backup.settings, backup.is_inherited) = (Some(settings.clone()), false);
        if backup.open_set().is_none() {
            self.next_backup_set(volume);
        }
        self.keep_keys(volume);
        Ok(())
    }

    /// Retains the sets that another cluster has left in the bucket, for a whole period from now.
    pub(super) fn inherit_backup(&mut self, volume: VolumeId, found: &v1::MirrorBackup) {
        let ended = self.item_time.0;
        let Some(known) = self.memory.volumes.get_mut(&volume) else {
            return;
        };
        if known.backup.mirror.is_some() {
            return;
        }
        let sets = found.sets.iter().map(|set| v1::BackupSet {
            began: set.began,
            ended,
            ..v1::BackupSet::default()
        });
        known.backup.mirror = Some(v1::MirrorBackup {
            sets: sets.collect(),
            is_inherited: true,
            is_removing: false,
            ..found.clone()
        });
        self.put_backup(volume);
    }

    /// Ends the open set, and begins another at the volume's position if the backup continues.
    pub(super) fn next_backup_set(&mut self, volume: VolumeId) {
        let Some(known) = self.memory.volumes.get_mut(&volume) else {
            return;
        };
        if known.backup.mirror.is_none() {
            return;
        }
        let can_write = obstacle(known).is_none();
        let backup = known.backup.mirror.get_or_insert_default();
        let newest = backup.sets.last().map_or(0, |set| set.began);
        let now = self.item_time.0.max(newest + 1);
        if let Some(open) = backup.sets.last_mut().filter(|set| set.ended == 0) {
            open.ended = now;
            open.uploads.clear();
        }
        known.copies.backup_from = None;
        if can_write && backup.is_on() {
            let head = v1::Moment::new(known.digest.position, known.digest.time);
            known.copies.backup_from = head.position;
            backup.sets.push(v1::BackupSet {
                began: now,
                horizon: Some(head),
                ..v1::BackupSet::default()
            });
        }
        self.copies_changed.insert(volume);
        self.put_backup(volume);
    }

    /// As [`Group::next_backup_set`], after the deletion queue was emptied.
    pub(super) fn next_backup_set_without_queue(&mut self, volume: VolumeId) {
        let known = self.memory.volumes.get_mut(&volume);
        let backup = known.and_then(|it| it.backup.mirror.as_mut());
        for set in backup.into_iter().flat_map(|it| &mut it.sets) {
            set.horizon = None;
        }
        self.next_backup_set(volume);
    }

    /// Adds the volume's wrapped keys to the kept ones, and retires those that it has lost.
    pub(super) fn keep_keys(&mut self, volume: VolumeId) {
        let Some(known) = self.memory.volumes.get_mut(&volume) else {
            return;
        };
        let Some(backup) = &mut known.backup.mirror else {
            return;
        };
        let storage = known.record.storage.as_ref();
        let mut current = storage.and_then(|it| it.encryption.clone());
        let keys = current.as_mut().map(|it| std::mem::take(&mut it.keys));
        let keys = keys.unwrap_or_default();
        backup.encryption = backup.encryption.take().or(current);
        for kept in &mut backup.keys {
            if kept.key.as_ref().is_some_and(|it| keys.contains(it)) {
                kept.retired = 0;
            } else if kept.retired == 0 {
                kept.retired = self.item_time.0;
            }
        }
        for key in keys.into_iter().map(Some) {
            if backup.keys.len() < KEYS_MAX && backup.keys.iter().all(|it| it.key != key) {
                backup.keys.push(v1::KeptKey { key, retired: 0 });
            }
        }
        self.put_backup(volume);
    }
}

/// Applies a change that the leader has proposed for the set that `began` then.
fn maintain(backup: &mut v1::MirrorBackup, began: i64, change: &Change) {
    let open = backup.sets.last_mut();
    let open = open.filter(|set| set.began == began && set.ended == 0);
    match (change, open) {
        (Change::ExpireKeys(before), _) => {
            (backup.keys).retain(|it| it.retired == 0 || it.retired >= *before);
        }
        (Change::Deleted(_), None) => backup.sets.retain(|set| set.began != began),
        (Change::Uploaded(upload), Some(set)) => {
            set.uploads.push(upload.clone());
            set.is_restorable = true;
        }
        (Change::Advance(to), Some(set)) if set.horizon.iter().all(|it| it.at() < to.at()) => {
            (set.uploads).retain(|it| it.moment.iter().any(|it| it.at() > to.at()));
            set.horizon = Some(to.clone());
        }
        _ => {}
    }
}
