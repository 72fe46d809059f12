//! Decides when a client's inline data moves; pure.
//!
//! The bytes that were written only start a round. The cluster then says how many of them are still
//! live, and those decide. The gap between the two thresholds keeps such questions rare.
//!
//! A file that is being overwritten is spared when the size of the others starts a move, because
//! its copy would soon be garbage. It moves at its own size or age.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::{
    INLINE_BYTES_MAX, INLINE_FILE_CHARGE_MAX, INLINE_VOLUME_CHARGE_MAX, inline_file_charge_max,
};
use heliofs_proto::v1;

/// Data moves at this age at the latest, so a slow writer costs one object in this time.
pub(super) const MOVE_AT_AGE: Duration = Duration::from_secs(10);

/// This much of a file's limit is left for the writes that arrive during the upload.
const FILE_HEADROOM: u64 = 1280 << 10;

/// A file that is only appended to gains nothing by waiting, and would use up the volume's limit.
const LOG_ASK_AT: u64 = INLINE_FILE_CHARGE_MAX - FILE_HEADROOM;

/// For all files. The volume's limit is shared with other clients.
const TOTAL_MOVE_AT: u64 = INLINE_VOLUME_CHARGE_MAX / 16;
const TOTAL_ASK_AT: u64 = TOTAL_MOVE_AT * 3 / 2;
const TOTAL_FULL_AT: u64 = INLINE_VOLUME_CHARGE_MAX * 3 / 4;

/// What this client has committed to one file and has not moved yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    /// The live bytes at the last round, plus the charges of later commits.
    charge: u64,
    since: Instant,
    is_rejected: bool,
    /// A round has found that more than an eighth of the charge was no longer live.
    is_overwritten: bool,
    /// The end of the highest extent.
    end: u64,
    /// Every extent has ended beyond those of earlier commits. An append may repeat its last block.
    is_log: bool,
}

impl Pending {
    fn ask_at(&self, unless_log: u64) -> u64 {
        if self.is_log { LOG_ASK_AT } else { unless_log }
    }
}

/// The files of one move, as they were when it began. Later commits stay pending.
#[derive(Debug)]
pub(super) struct Round {
    files: BTreeMap<u64, Pending>,
    began: Instant,
    age: Duration,
    has_all: bool,
}

impl Round {
    pub(super) fn inos(&self) -> Vec<u64> {
        self.files.keys().copied().collect()
    }
}

/// See the module. Only one round may be under way.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    files: BTreeMap<u64, Pending>,
    total: u64,
    /// The part of `total` that the last round over all files has spared.
    spared: u64,
    pub(super) feature_version: u32,
}

impl Schedule {
    fn file_full_at(&self) -> u64 {
        inline_file_charge_max(self.feature_version) - COMMAND_BYTES_MAX as u64
    }

    fn file_ask_at(&self) -> u64 {
        inline_file_charge_max(self.feature_version) - FILE_HEADROOM
    }

    fn is_large(&self) -> bool {
        self.total >= TOTAL_ASK_AT + self.spared
    }

    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(super) fn is_full(&self, ino: u64) -> bool {
        let is_full = |file: &Pending| file.is_rejected || file.charge > self.file_full_at();
        self.total > TOTAL_FULL_AT || self.files.get(&ino).is_some_and(is_full)
    }

    /// Notes a commit, and returns whether the mover must wake up.
    pub(super) fn committed(&mut self, ino: u64, extents: &[v1::Extent], now: Instant) -> bool {
        let charge: u64 = extents.iter().map(estimate).sum();
        if charge == 0 {
            return false;
        }
        self.total += charge;
        let wakes = self.is_empty() || self.is_large();
        let ask_at = self.file_ask_at();
        let file = self.file(ino, now);
        file.charge += charge;
        let before = file.end;
        for end in extents.iter().map(|it| it.offset + it.length) {
            file.is_log &= end > before;
            file.end = file.end.max(end);
        }
        wakes || file.charge >= file.ask_at(ask_at)
    }

    pub(super) fn rejected(&mut self, ino: u64, now: Instant) {
        self.file(ino, now).is_rejected = true;
    }

    fn file(&mut self, ino: u64, now: Instant) -> &mut Pending {
        self.files.entry(ino).or_insert(Pending {
            charge: 0,
            since: now,
            is_rejected: false,
            is_overwritten: false,
            end: 0,
            is_log: true,
        })
    }

    /// The files to ask the cluster about. One that is `age` old takes all others along, so that
    /// they share segments.
    pub(super) fn begin(&self, age: Duration, now: Instant) -> Round {
        let is_due = |file: &Pending| file.is_rejected || file.since + age <= now;
        let takes_all = self.is_large() || self.files.values().any(is_due);
        let (files, ask_at) = (self.files.iter(), self.file_ask_at());
        let files = files.filter(|(_, file)| takes_all || file.charge >= file.ask_at(ask_at));
        Round {
            files: files.map(|(ino, file)| (*ino, *file)).collect(),
            began: now,
            age,
            has_all: takes_all,
        }
    }

    /// Takes the cluster's response, and removes the files that can wait from it and from the round.
    pub(super) fn choose(&mut self, round: &mut Round, live: &mut Vec<v1::InlineFile>) {
        let bytes: BTreeMap<u64, u64> = live.iter().map(|it| (it.ino, it.bytes)).collect();
        let ask_at = self.file_ask_at();
        let (mut takes_all, mut spared, mut spared_bytes) = (false, BTreeSet::new(), 0);
        for (ino, asked) in &mut round.files {
            let charge = bytes.get(ino).copied().unwrap_or(0);
            let file = self.file(*ino, round.began);
            file.charge = file.charge - asked.charge + charge;
            file.is_overwritten |= charge < asked.charge - asked.charge / 8;
            // Together they get no more space than a single file.
            if file.is_overwritten && charge > 0 && spared_bytes + charge < ask_at * 2 / 3 {
                spared.insert(*ino);
                spared_bytes += charge;
            }
            if file.charge == 0 {
                // Now, because the round does not finish while the bucket is unavailable.
                self.files.remove(ino);
            }
            self.total = self.total - asked.charge + charge;
            asked.charge = charge;
            takes_all |= asked.is_rejected || charge > 0 && asked.since + round.age <= round.began;
        }
        if round.has_all {
            self.spared = if takes_all { 0 } else { spared_bytes };
        }
        if !takes_all {
            let takes_rest = bytes.values().sum::<u64>() - spared_bytes >= TOTAL_MOVE_AT;
            let files = &mut round.files;
            files.retain(|ino, file| {
                let move_at = file.ask_at(ask_at) * 2 / 3;
                file.charge == 0 || file.charge >= move_at || takes_rest && !spared.contains(ino)
            });
            live.retain(|file| files.contains_key(&file.ino));
        }
    }

    /// Forgets what the round has moved.
    pub(super) fn finish(&mut self, round: &Round) {
        for (ino, moved) in &round.files {
            self.total -= moved.charge;
            if let Some(file) = self.files.remove(ino)
                && file.charge > moved.charge
            {
                let rest = self.file(*ino, round.began);
                (rest.charge, rest.is_log) = (file.charge - moved.charge, file.is_log);
            }
        }
        self.spared = self.spared.min(self.total);
    }
}

/// How much a committed extent adds to what has to move.
fn estimate(extent: &v1::Extent) -> u64 {
    let small = INLINE_BYTES_MAX as u64;
    if extent.is_inline() {
        extent.inline_charge()
    } else if extent.offset <= small && extent.offset + extent.length > small {
        // An upload may have extended a small file, whose bytes are still inline.
        extent.offset
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::feature::Feature;

    use super::*;

    fn write(schedule: &mut Schedule, ino: u64, offset: u64, length: u64, now: Instant) {
        let extent = v1::Extent {
            offset,
            length,
            ..v1::Extent::default()
        };
        schedule.committed(ino, &[extent], now);
    }

    fn live(ino: u64, bytes: u64) -> v1::InlineFile {
        v1::InlineFile {
            ino,
            bytes,
            ..v1::InlineFile::default()
        }
    }

    /// Runs a round, and returns the files that it moves.
    fn moved(schedule: &mut Schedule, now: Instant, mut files: Vec<v1::InlineFile>) -> Vec<u64> {
        let mut round = schedule.begin(MOVE_AT_AGE, now);
        files.retain(|file| round.files.contains_key(&file.ino));
        schedule.choose(&mut round, &mut files);
        schedule.finish(&round);
        files.iter().map(|file| file.ino).collect()
    }

    #[test]
    fn a_small_file_has_nothing_to_move() {
        let mut schedule = Schedule::default();
        write(&mut schedule, 7, 0, 4096, Instant::now());
        assert!(schedule.is_empty());
    }

    #[test]
    fn overwritten_and_removed_data_causes_no_move() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        for journal in 100..1100 {
            write(&mut schedule, journal, 4096, 20_000, now);
            write(&mut schedule, 7, 4096, 20_000, now);
            assert!(moved(&mut schedule, now, vec![live(7, 20_000)]).is_empty());
            assert!(!schedule.is_full(7));
        }
        let later = now + MOVE_AT_AGE;
        assert_eq!(moved(&mut schedule, later, vec![live(7, 20_000)]), [7]);
        assert!(schedule.is_empty() && schedule.total == 0);
    }

    #[test]
    fn a_database_stays_inline_while_its_journals_in_the_trash_move() {
        const DATABASE: u64 = 4 << 20;
        const CHANGE: u64 = 44 << 10;
        let mut schedule = Schedule {
            feature_version: Feature::KeptInline.version(),
            ..Schedule::default()
        };
        let (mut files, now) = (vec![live(7, 0)], Instant::now());
        for journal in 100..400 {
            write(&mut schedule, journal, 4096, CHANGE, now);
            files.push(live(journal, CHANGE));
            write(&mut schedule, 7, 4096, CHANGE, now);
            // The pages are random, so more and more of them are inline already.
            let added = CHANGE * (DATABASE - files[0].bytes) / DATABASE;
            files[0].bytes += added;
            let gone = moved(&mut schedule, now, files.clone());
            assert!(!gone.contains(&7) && !schedule.is_full(7));
            files.retain(|file| !gone.contains(&file.ino));
        }
        assert!(files.len() < 150);
        assert!(moved(&mut schedule, now + MOVE_AT_AGE, files).contains(&7));
        assert!(schedule.is_empty() && schedule.spared == 0);
    }

    #[test]
    fn a_log_moves_long_before_a_file_that_is_rewritten() {
        const RECORD: u64 = 64 << 10;
        let mut schedule = Schedule {
            feature_version: Feature::KeptInline.version(),
            ..Schedule::default()
        };
        let now = Instant::now();
        for record in 1..=12 {
            write(&mut schedule, 7, record * RECORD, RECORD, now);
            write(&mut schedule, 8, (13 - record) * RECORD, RECORD, now);
        }
        let files = vec![live(7, 12 * RECORD), live(8, 12 * RECORD)];
        assert_eq!(moved(&mut schedule, now, files), [7]);
    }

    #[test]
    fn many_small_files_move_early_and_together() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        for ino in 0..1000 {
            write(&mut schedule, ino, 4096, 8000, now);
        }
        let files = (0..1000).map(|ino| live(ino, 8000)).collect();
        assert_eq!(moved(&mut schedule, now, files).len(), 1000);
    }

    #[test]
    fn a_commit_during_a_move_stays_pending() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        write(&mut schedule, 7, 5000, 100, now);
        let mut round = schedule.begin(Duration::ZERO, now);
        write(&mut schedule, 7, 5100, 30, now);
        schedule.choose(&mut round, &mut vec![live(7, 5000)]);
        schedule.finish(&round);
        assert_eq!((schedule.files[&7].charge, schedule.total), (158, 158));
    }

    #[test]
    fn a_rejected_or_nearly_full_file_uploads_until_it_has_moved() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let full_at = schedule.file_full_at();
        schedule.rejected(7, now);
        write(&mut schedule, 8, 4096, full_at, now);
        assert!(schedule.is_full(7) && schedule.is_full(8) && !schedule.is_full(9));
        let files = vec![live(7, 1), live(8, full_at)];
        assert_eq!(moved(&mut schedule, now, files), [7, 8]);
        assert!(!schedule.is_full(7) && !schedule.is_full(8));
    }
}
