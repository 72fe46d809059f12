//! What a volume would lose if the region that writes it failed now, with its bucket and clients.

use std::time::Duration;

use heliofs_proto::v1::bucket_check::Role;

use super::{Deployment, LAG_MAX, Level, Mirror, Region, RegionExt};
use crate::model::{BackupState, Slot, Volume};
use crate::text;

/// The answer for one volume.
pub(crate) struct Exposure {
    pub(crate) level: Level,
    /// Where the volume would continue, such as `mirror in frankfurt`.
    pub(crate) survivor: Option<String>,
    /// The page of that mirror.
    pub(crate) href: Option<String>,
    /// Whether a mirror is known to be ready for a promotion.
    pub(crate) can_fail_over: bool,
    /// What is lost, in a few words.
    pub(crate) loss: String,
    /// The lag that `loss` names.
    pub(crate) lag: Option<Duration>,
    pub(crate) data: DataLoss,
    /// What else is lost or unknown, in sentences.
    pub(crate) notes: Vec<String>,
}

/// File data that is lost with the source bucket, although the mirror has its metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DataLoss {
    Bytes(u64),
    Uncounted,
    /// The mirror has no usable replica bucket.
    All,
}

impl DataLoss {
    pub(crate) fn plus(self, other: Self) -> Self {
        match (self, other) {
            (Self::Bytes(one), Self::Bytes(other)) => Self::Bytes(one.saturating_add(other)),
            _ => self.max(other),
        }
    }

    /// Continues [`Exposure::loss`].
    pub(crate) fn in_words(self) -> Option<String> {
        match self {
            Self::Bytes(0) => None,
            Self::Bytes(bytes) => Some(format!("and {} of file data", text::size(bytes))),
            Self::Uncounted => Some("and some file data".to_owned()),
            Self::All => Some("and all file data if the bucket fails too".to_owned()),
        }
    }
}

/// The lag is an upper bound: an idle source confirms its position only every few seconds.
pub(crate) fn changes_of(lag: Duration) -> String {
    format!("Up to {} of changes", text::span(lag))
}

impl Exposure {
    fn new(level: Level, loss: impl Into<String>) -> Self {
        Self {
            level,
            survivor: None,
            href: None,
            can_fail_over: false,
            loss: loss.into(),
            lag: None,
            data: DataLoss::Bytes(0),
            notes: Vec::new(),
        }
    }

    fn note(&mut self, level: Level, sentence: impl Into<String>) {
        self.level = self.level.max(level);
        self.notes.push(sentence.into());
    }
}

/// `None` unless `region` writes the volume.
pub(crate) fn of(all: &Deployment, region: &Region, volume: &Volume) -> Option<Exposure> {
    if volume.mirror_of.is_some() || all.successor(region, volume).is_some() {
        return None;
    }
    let mirrors: Vec<Mirror> = (all.copies(region, volume))
        .filter_map(|(other, copy)| all.mirror(other, copy))
        .collect();
    let rank = |it: &&Mirror| {
        let is_ready = is_ready(it);
        // The positions of following mirrors differ only by when they were polled.
        let behind = (it.state().0 != Level::Ok).then_some(it.volume.position);
        let has_bucket = it.volume.second_bucket.is_some();
        (is_ready, behind.is_none(), behind, has_bucket)
    };
    let is_elsewhere = |slot: &&Slot| {
        let is_seen = |it: &Region| {
            it.contents()
                .is_some_and(|it| it.cluster_id == slot.cluster_id)
        };
        slot.cluster_id != 0 && !all.regions.iter().any(is_seen)
    };
    let slots = volume.slots.iter().filter(is_elsewhere);
    let best = mirrors
        .iter()
        .filter(|it| it.is_promotable())
        .max_by_key(rank);
    let mut exposure = match (best, slots.max_by_key(|it| it.applied)) {
        (Some(mirror), _) => with_mirror(mirror),
        (None, Some(slot)) => with_slot(volume, slot),
        (None, None) => without_mirror(region, volume, mirrors.first()),
    };
    if exposure.survivor.is_some() {
        add_unflushed(&mut exposure, region, volume);
    }
    Some(exposure)
}

fn is_ready(mirror: &Mirror) -> bool {
    mirror.region.seen.is_live() && mirror.is_promotable() && !mirror.volume.cannot_read(Role::Own)
}

/// What a forced promotion of this mirror would lose of that which the source has committed.
pub(crate) fn with_mirror(mirror: &Mirror) -> Exposure {
    let (region, volume) = (mirror.region, mirror.volume);
    let behind = mirror.changes_behind();
    let (level, state) = mirror.state();
    let mut exposure = match volume.lag() {
        _ if !region.seen.is_live() => Exposure::new(Level::Warning, "Unknown"),
        None => Exposure::new(level.max(Level::Unknown), "Unknown"),
        Some(lag) => {
            let level = level.max(if lag > LAG_MAX {
                Level::Warning
            } else {
                Level::Ok
            });
            Exposure::new(level, changes_of(lag))
        }
    };
    exposure.survivor = Some(format!("Mirror in {}", region.name));
    exposure.href = region
        .scope()
        .mirrors
        .then(|| region.href("mirrors", volume));
    exposure.can_fail_over = is_ready(mirror);
    let Some(status) = &volume.replication else {
        let sentence = format!("Your token for {} does not show the lag.", region.name);
        exposure.note(Level::Unknown, sentence);
        return exposure;
    };
    if let Some(age) = region.staleness() {
        let (name, applied) = (&region.name, volume.position);
        let sentence = format!(
            "{name} does not respond, so it cannot be promoted. It had applied {applied} {age}."
        );
        exposure.note(Level::Warning, sentence);
    } else if level != Level::Ok {
        let sentence = match behind {
            0 => format!("The mirror is not following ({state}). No missing change is known."),
            _ => format!(
                "The mirror lacks at least {} ({state}).",
                text::count(behind, "change")
            ),
        };
        exposure.note(level, sentence);
    }
    exposure.lag = volume.lag().filter(|_| region.seen.is_live());
    exposure.data = match &status.copies {
        None => DataLoss::All,
        Some(it) if it.first_walk || it.quarantined_segments > 0 => DataLoss::Uncounted,
        Some(it) => DataLoss::Bytes(it.pending_bytes),
    };
    if volume.cannot_read(Role::Own) {
        exposure.data = DataLoss::All;
        exposure.note(Level::Critical, "The mirror's bucket cannot be read.");
    }
    let differing = status.comparison.map_or(0, |it| it.differing_records);
    if differing > 0 || status.diverged.is_some() {
        exposure.note(
            Level::Critical,
            "The mirror's metadata differs from the source's.",
        );
    }
    let Some(copies) = &status.copies else {
        let sentence = format!(
            "The mirror has no replica bucket. It loses all file data if {} fails too.",
            volume.bucket
        );
        exposure.note(Level::Warning, sentence);
        return exposure;
    };
    if copies.first_walk {
        let sentence = "The mirror is still counting the objects that its bucket lacks.";
        exposure.note(Level::Warning, sentence);
    }
    if copies.on_demand {
        let sentence = format!(
            "The mirror copies on demand, so it is no disaster recovery. {} of file data exists only \
             in the source bucket.",
            text::size(copies.pending_bytes)
        );
        exposure.note(Level::Warning, sentence);
    } else if copies.pending_segments > 0 {
        let sentence = format!(
            "The replica bucket lacks {} of file data in {}.",
            text::size(copies.pending_bytes),
            text::count(copies.pending_segments, "object")
        );
        let is_idle = status.copy_clients == Some(0);
        exposure.note(
            if is_idle {
                Level::Warning
            } else {
                Level::Notice
            },
            sentence,
        );
    }
    if copies.quarantined_segments > 0 {
        let objects = text::count(copies.quarantined_segments, "object");
        exposure.note(Level::Warning, format!("{objects} could not be copied."));
    }
    exposure
}

/// What a promoted volume loses with the bucket of `former`, which no longer writes it.
pub(crate) fn of_successor(former: &Region, region: &Region, volume: &Volume) -> Option<Exposure> {
    let bucket = volume.needs_second_bucket()?;
    former
        .copy_of(volume)
        .filter(|it| it.bucket == bucket && former.index != region.index)?;
    let bytes = volume.replication.as_ref()?.copies.as_ref()?.pending_bytes;
    let loss = format!("At least {} of file data", text::size(bytes));
    let mut exposure = Exposure::new(Level::Warning, loss);
    exposure.survivor = Some(format!("It is written in {}", region.name));
    exposure
        .notes
        .push(format!("These objects exist only in {bucket}."));
    Some(exposure)
}

/// The source's knowledge of a mirror whose cluster the viewer does not see.
fn with_slot(volume: &Volume, slot: &Slot) -> Exposure {
    let behind = volume.position.seq.saturating_sub(slot.applied.seq);
    let loss = format!("About {}", text::count(behind, "change"));
    let mut exposure = Exposure::new(Level::Unknown, loss);
    exposure.survivor = Some(format!("Mirror {}", slot.name));
    let is_silent = u128::from(slot.silent_ms) > LAG_MAX.as_millis();
    exposure.note(
        match is_silent || slot.invalid.is_some() || slot.paused {
            true => Level::Warning,
            false => Level::Unknown,
        },
        format!(
            "This is from its report of {} ago. You do not see its cluster, so its state and its \
             bucket are unknown.",
            text::millis(slot.silent_ms)
        ),
    );
    exposure
}

/// `unusable` is a mirror that cannot be promoted.
fn without_mirror(region: &Region, volume: &Volume, unusable: Option<&Mirror>) -> Exposure {
    let mut exposure = match &volume.extras.backup {
        BackupState::Some(backup) if backup.recovery_point.is_some() => {
            let point = backup.recovery_point.map(text::utc).unwrap_or_default();
            let mut exposure = Exposure::new(Level::Warning, format!("Changes since {point}"));
            exposure.survivor = Some("Backup".to_owned());
            exposure.notes.push(format!(
                "A restore needs the backup in {} and the objects in {}.",
                backup.bucket, volume.bucket
            ));
            if volume.cannot_read(Role::Own) || volume.cannot_read(Role::Backup) {
                exposure.loss = "The whole volume".to_owned();
                exposure.note(Level::Critical, "A bucket that it needs cannot be read.");
            }
            exposure
        }
        BackupState::None | BackupState::Some(_) if region.scope().slots => {
            let mut exposure = Exposure::new(Level::Critical, "The whole volume");
            let sentence = "No mirror or backup can take over. The console does not know of dumps.";
            exposure.notes.push(sentence.to_owned());
            exposure
        }
        _ => Exposure::new(Level::Unknown, "Unknown"),
    };
    if !region.scope().slots {
        exposure.note(
            Level::Unknown,
            "Your token does not show whether it has mirrors.",
        );
    } else if exposure.level == Level::Unknown {
        exposure.note(
            Level::Unknown,
            "No mirror can take over, and the backup is unknown.",
        );
    }
    if let Some(mirror) = unusable {
        let (name, state) = (&mirror.region.name, mirror.state().1);
        let sentence = format!("The mirror in {name} cannot be promoted ({state}).");
        exposure.note(Level::Warning, sentence);
    }
    exposure
}

/// Data that was acknowledged and has not even reached the source's bucket.
fn add_unflushed(exposure: &mut Exposure, region: &Region, volume: &Volume) {
    let clients = || region.clients_of(volume).filter(|it| it.may_keep_data());
    let unflushed: Vec<_> = clients().filter_map(|it| it.unflushed()).collect();
    if !unflushed.is_empty() {
        let bytes = unflushed.iter().fold(0, |sum, it| it.0.saturating_add(sum));
        let sentence = format!(
            "{} of unflushed data is on {}.",
            text::size(bytes),
            text::count(unflushed.len() as u64, "client")
        );
        let is_old = unflushed.iter().any(|it| it.1 > LAG_MAX);
        exposure.note(if is_old { Level::Warning } else { Level::Ok }, sentence);
    }
    let silent = clients().filter(|it| it.status.activity.is_none()).count();
    if silent > 0 {
        let clients = text::count(silent as u64, "client");
        exposure.note(
            Level::Ok,
            format!("Unflushed data is unknown for {clients}."),
        );
    }
    if volume.dirty_segments > 0 {
        let objects = text::count(volume.dirty_segments, "object");
        exposure.note(
            Level::Notice,
            format!("Proxies have yet to upload {objects}."),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{backup, deployment, mirror, unreachable, volume};

    fn exposure(all: &Deployment) -> Exposure {
        let (region, volume) = all.find("r1", "photos").unwrap();
        of(all, region, volume).unwrap()
    }

    #[test]
    fn a_partitioned_mirror_loses_what_the_source_has_committed_since() {
        let (mut source, mut copy) = (volume("photos"), mirror("photos", "cut-off", 9000));
        (source.position.seq, copy.position.seq) = (140, 100);
        let found = exposure(&deployment(vec![vec![source], vec![copy]]));
        assert_eq!(found.level, Level::Critical);
        assert_eq!(found.loss, "Up to 9.0 s of changes");
        assert!(found.notes[0].contains("at least 40 changes"));
    }

    #[test]
    fn a_lag_that_nobody_has_measured_is_unknown_and_not_zero() {
        let mut never_heard = mirror("photos", "cut-off", 0);
        never_heard.replication.as_mut().unwrap().contact_ms = None;
        for copy in [never_heard, mirror("photos", "starting", 0)] {
            let found = exposure(&deployment(vec![vec![volume("photos")], vec![copy]]));
            assert_eq!(found.loss, "Unknown");
        }
    }

    #[test]
    fn an_unreachable_mirror_cannot_take_over_however_well_it_last_followed() {
        let copy = mirror("photos", "following", 100);
        let mut all = deployment(vec![vec![volume("photos")], vec![copy]]);
        let found = exposure(&all);
        assert!(found.can_fail_over && found.level == Level::Ok);
        unreachable(&mut all.regions[1]);
        let found = exposure(&all);
        assert!(!found.can_fail_over && found.loss == "Unknown");
    }

    #[test]
    fn a_mirror_without_a_replica_bucket_does_not_protect_file_data() {
        let mut copy = mirror("photos", "following", 100);
        copy.replication.as_mut().unwrap().copies = None;
        let found = exposure(&deployment(vec![vec![volume("photos")], vec![copy]]));
        assert_eq!((found.level, found.data), (Level::Warning, DataLoss::All));
    }

    #[test]
    fn a_mirror_whose_bucket_is_lost_cannot_take_over() {
        let mut check = heliofs_proto::v1::BucketCheck::default();
        check.set_role(Role::Own);
        check.set_outcome(heliofs_proto::v1::bucket_check::Outcome::Lost);
        let mut copy = mirror("photos", "following", 100);
        copy.buckets.push(check);
        let found = exposure(&deployment(vec![vec![volume("photos")], vec![copy]]));
        assert_eq!((found.level, found.data), (Level::Critical, DataLoss::All));
        assert!(!found.can_fail_over);
    }

    #[test]
    fn another_volume_with_the_same_name_and_id_is_no_copy() {
        let mut other = mirror("photos", "following", 100);
        other.origin = "other".to_owned();
        let found = exposure(&deployment(vec![vec![volume("photos")], vec![other]]));
        assert_eq!(found.loss, "The whole volume");
    }

    #[test]
    fn without_a_mirror_the_recovery_point_of_the_backup_counts() {
        let mut source = volume("photos");
        source.extras.backup = BackupState::Some(backup(60));
        let found = exposure(&deployment(vec![vec![source]]));
        assert!(found.loss.starts_with("Changes since 2"), "{}", found.loss);
    }
}
