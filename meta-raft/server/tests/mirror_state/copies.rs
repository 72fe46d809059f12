//! What a mirror says of its own bucket, held against sets of objects: whatever is written, copied, lost, given up or found bad,
//! nothing is missing at the position that it calls complete.

mod clock;
mod former;
mod kept;

use std::collections::BTreeSet;

use heliofs_proto::ids::{SegmentId, UnixNanos};
use heliofs_proto::v1::command::Op;
use meta_core::query;
use meta_server::store::group::pinned;
use proptest::prelude::*;

use super::*;

const HOUR: i64 = 3_600_000_000_000;

/// Entries in groups of at most `most`, as the state machine applies them; positions are held where they say so.
fn apply_entries(region: &mut Region, entries: &[Vec<v1::LogItem>], most: usize) {
    let entries = entries.iter().map(|items| {
        region.index += 1;
        Entry {
            log_id: LogId {
                leader_id: 1.into(),
                index: region.index,
            },
            payload: EntryPayload::Normal(LogData::new(v1::LogBatch {
                items: items.clone(),
            })),
        }
    });
    let entries: Vec<Entry> = entries.collect();
    let groups = entries.chunk_by(|entry, _| pinned(entry).is_empty());
    for group in groups.flat_map(|group| group.chunks(most)) {
        region.state.apply(group).unwrap();
        for volume in group.iter().flat_map(pinned) {
            region.state.hold_pin(volume).unwrap();
        }
    }
}

/// A mirror of the source as it is, which reads from the source's bucket.
fn mirror_of(source: &Source) -> Region {
    let mut mirror = Region::new();
    load(&mut mirror, source);
    let update = v1::VolumeUpdate {
        volume: VOLUME.0,
        storage: bucket("theirs"),
        ..Default::default()
    };
    mirror.local(local_command::Op::VolumeUpdate(update));
    mirror
}

fn bucket(uuid: &str) -> Option<v1::StorageConfig> {
    Some(v1::StorageConfig {
        uuid: uuid.to_owned(),
        ..Default::default()
    })
}

/// A source, its mirror with a bucket of its own, and the objects of both.
struct World {
    source: Source,
    session: u64,
    sequence: u64,
    segments: std::ops::Range<u64>,
    files: Vec<u64>,
    time: i64,
    /// What each position refers to.
    live: BTreeMap<Position, BTreeSet<u64>>,
    /// Where segments were freed.
    freed: BTreeMap<u64, Position>,
    theirs: BTreeSet<u64>,
    ours: BTreeSet<u64>,
    /// Known to be missing or bad, and excepted until they are copied again.
    excepted: BTreeSet<u64>,
    /// The oldest position that the source knows to be in use at the mirror.
    kept_from: Position,
    /// The greatest position that was called complete.
    complete: Position,
    mirror: Region,
    /// The mirror's log since it was loaded.
    log: Vec<Vec<v1::LogItem>>,
}

impl World {
    fn new(files: usize) -> Self {
        let source = Source::new();
        let mut world = Self {
            mirror: mirror_of(&source),
            source,
            session: 0,
            sequence: 0,
            segments: 0..0,
            files: Vec::new(),
            time: 1_000_000,
            live: BTreeMap::from([(Position::START, BTreeSet::new())]),
            freed: BTreeMap::new(),
            theirs: BTreeSet::new(),
            ours: BTreeSet::new(),
            excepted: BTreeSet::new(),
            kept_from: Position::START,
            complete: Position::START,
            log: Vec::new(),
        };
        let begin = Op::SessionBegin(v1::SessionBegin { cluster_id: 9 });
        world.session = world.command(begin).value;
        for number in 0..files {
            let op = create(&number.to_string()).op.unwrap();
            let made = world.command(op).attr.unwrap();
            world.files.push(made.ino);
            world.write(number);
        }
        world.mirror = mirror_of(&world.source);
        world.kept_from = world.mirror.head();
        world
    }

    /// One more command at the source.
    fn command(&mut self, op: Op) -> v1::Reply {
        self.sequence += u64::from(self.session != 0);
        self.time += 1;
        let command = v1::Command {
            mount: 0,
            asks_again: false,
            volume: VOLUME.0,
            session: self.session,
            sequence: self.sequence,
            acknowledged_below: self.sequence,
            caller: Some(v1::Caller::default()),
            op: Some(op),
        };
        let item = v1::LogItem {
            time: self.time,
            item: Some(Item::Command(command.clone())),
            ..Default::default()
        };
        let reply = match self.source.region.apply(vec![item]).pop() {
            Some(Proposed::Reply(reply)) if reply.error() == FsError::None => reply,
            other => panic!("{other:?}"),
        };
        self.source.history.push(v1::ChangelogEntry {
            position: Some(self.source.region.head().into()),
            time: self.time,
            command: Some(command),
        });
        let head = self.source.region.head();
        let state = &self.source.region.state;
        let segments =
            state.snapshot_view(|view| query::segments(view, VOLUME, SegmentId(0), 1000));
        let now: BTreeSet<u64> = segments.unwrap().into_iter().map(|(id, _)| id.0).collect();
        let (_, before) = self.live.last_key_value().unwrap();
        self.freed
            .extend(before.difference(&now).map(|id| (*id, head)));
        self.live.insert(head, now);
        reply
    }

    /// The file is overwritten whole.
    fn write(&mut self, file: usize) {
        if self.segments.is_empty() {
            let allocate = Op::SegmentsAllocate(v1::SegmentsAllocate { count: 256 });
            let first = self.command(allocate).value;
            self.segments = first..first + 256;
        }
        let id = self.segments.next().unwrap();
        self.theirs.insert(id);
        let commit = v1::Commit {
            segments: vec![v1::Segment {
                id,
                length: 2000 + id % 100,
                checksum: id as u32,
                data_bytes: 1000,
                live_bytes: 0,
                dirty: false,
            }],
            files: vec![v1::FileCommit {
                ino: self.files[file],
                extents: vec![v1::Extent {
                    length: 1000,
                    segment: id,
                    ..v1::Extent::default()
                }],
                ..v1::FileCommit::default()
            }],
        };
        self.command(Op::Commit(commit));
    }

    fn truncate(&mut self, file: usize) {
        self.command(Op::SetAttr(v1::SetAttr {
            ino: self.files[file],
            size: Some(0),
            ..v1::SetAttr::default()
        }));
    }

    /// One more entry of the mirror's log.
    fn log(&mut self, items: Vec<Item>) {
        self.time += 1;
        let stamped = |item| v1::LogItem {
            time: self.time,
            item: Some(item),
            ..v1::LogItem::default()
        };
        let entry: Vec<_> = items.into_iter().map(stamped).collect();
        apply_entries(&mut self.mirror, std::slice::from_ref(&entry), 1);
        self.log.push(entry);
    }

    fn local(&mut self, op: local_command::Op) {
        self.log(vec![Item::Local(v1::LocalCommand { op: Some(op) })]);
    }

    fn replay(&self, from: usize, entries: usize, pin: bool) -> Item {
        let after = self.source.after(self.mirror.head());
        Item::Replay(v1::Replay {
            volume: VOLUME.0,
            entries: after.into_iter().skip(from).take(entries).collect(),
            beats: Vec::new(),
            pin,
            shown: None,
        })
    }

    /// The mirror has everything that the source has, and holds it.
    fn catch_up(&mut self) {
        let all = self.replay(0, usize::MAX, true);
        self.log(vec![all]);
    }

    fn give_bucket(&mut self, retry: bool) {
        self.local(local_command::Op::SecondBucket(v1::SecondBucket {
            volume: VOLUME.0,
            own: bucket("ours").filter(|_| !retry),
            retry,
            ..v1::SecondBucket::default()
        }));
    }

    /// A step of the walk over the records; `false`: none is under way.
    fn walk(&mut self) -> bool {
        let state = self.copies();
        if state.walk == 0 {
            return false;
        }
        let after = SegmentId(state.walked);
        let found = self
            .mirror
            .state
            .snapshot_view(|view| query::segments(view, VOLUME, after, 3))
            .unwrap();
        self.local(local_command::Op::CopiesNeeded(v1::CopiesNeeded {
            volume: VOLUME.0,
            walk: state.walk,
            last: found.len() < 3,
            segments: found.into_iter().map(|(segment, _)| segment.0).collect(),
        }));
        true
    }

    fn copies(&self) -> v1::CopyState {
        self.mirror.state.copy_state(VOLUME).unwrap_or_default()
    }

    fn report(&mut self, report: v1::CopyReport) {
        self.local(local_command::Op::CopyReport(v1::CopyReport {
            volume: VOLUME.0,
            bucket: "ours".to_owned(),
            ..report
        }));
    }

    fn report_bad(&mut self, segment: u64) {
        self.report(v1::CopyReport {
            bad: vec![v1::BadCopy {
                segment,
                reason: "bad".to_owned(),
            }],
            ..v1::CopyReport::default()
        });
    }

    /// Copies the segment that is missing longest; `false`: nothing is.
    fn copy(&mut self) -> bool {
        let oldest = self.mirror.state.pending(VOLUME, 1).unwrap();
        let Some((_, segment)) = oldest.first().copied() else {
            return false;
        };
        let missing = self.mirror.state.missing(VOLUME, segment);
        let missing = missing.unwrap().unwrap();
        let target = self.copies().target.map(Position::from);
        if missing
            .freed
            .is_some_and(|freed| target.is_none_or(|at| at >= freed.into()))
        {
            // As the leader does it before it hands out tasks.
            self.report_bad(segment.0);
            return true;
        }
        assert!(self.theirs.contains(&segment.0), "{segment}: {missing:?}");
        assert_eq!(missing.length, 2000 + segment.0 % 100);
        assert_eq!(missing.checksum, segment.0 as u32);
        self.ours.insert(segment.0);
        self.excepted.remove(&segment.0);
        self.report(v1::CopyReport {
            stored: vec![segment.0],
            ..v1::CopyReport::default()
        });
        true
    }

    /// The source hears what the mirror still uses, and deletes the rest.
    fn delete_theirs(&mut self) {
        self.kept_from = self.kept_from.max(self.mirror.state.oldest_in_use(VOLUME));
        let gone = |id: &u64| self.freed.get(id).is_some_and(|at| *at <= self.kept_from);
        self.theirs.retain(|id| !gone(id));
    }

    /// What is dead goes from the mirror's bucket, unless readers that are shown what is complete may need it.
    fn delete_ours(&mut self) {
        let Some(shown) = self.shown() else { return };
        let never = UnixNanos(i64::MAX);
        let dead = self
            .mirror
            .state
            .deletions(VOLUME, Some(shown), never, 1000);
        let segments: Vec<u64> = dead.unwrap().into_iter().map(|id| id.0).collect();
        self.ours.retain(|id| !segments.contains(id));
        self.local(local_command::Op::DeletionsDone(v1::DeletionsDone {
            volume: VOLUME.0,
            segments,
        }));
    }

    fn shown(&self) -> Option<Position> {
        let pin = self.mirror.state.advance_pins(VOLUME).unwrap();
        pin.map(|pin| pin.position)
    }

    fn assert_whole(&self, at: Position) {
        let lacking: Vec<_> = self.live[&at]
            .iter()
            .filter(|id| !self.ours.contains(id) && !self.excepted.contains(id))
            .collect();
        assert!(
            lacking.is_empty(),
            "{lacking:?} at {at}: {:?}",
            self.copies()
        );
    }

    /// Whatever is called complete is, and what is counted is there.
    fn check(&mut self) {
        let state = self.copies();
        self.shown()
            .into_iter()
            .for_each(|at| self.assert_whole(at));
        // A copy that is lost at the newest position takes the watermark one back: what was not complete there is forgotten.
        let complete = self.mirror.state.complete(VOLUME).unwrap();
        if complete >= self.complete {
            self.assert_whole(complete);
            self.complete = complete;
        }
        let missing = self.mirror.state.all_missing(VOLUME, SegmentId(0), 10_000);
        let mut missing = missing.unwrap();
        missing.retain(|(_, missing)| missing.quarantine.is_empty());
        assert_eq!(missing.len() as u64, state.pending_segments);
        let target = state.target.map(Position::from);
        let of_target = |missing: &v1::MissingSegment| {
            let since = missing.since.map(Position::from).unwrap_or_default();
            target.is_some_and(|target| since <= target)
        };
        let count = missing.iter().filter(|(_, it)| of_target(it)).count();
        assert_eq!(count as u64, state.target_pending, "{state:?}");
    }
}

/// All that nodes of a cluster must have alike.
fn records(region: &Region) -> impl PartialEq + std::fmt::Debug {
    let state = &region.state;
    (
        state.copy_state(VOLUME),
        state.complete(VOLUME).unwrap(),
        state.pending(VOLUME, 10_000).unwrap(),
        state.all_missing(VOLUME, SegmentId(0), 10_000).unwrap(),
        state
            .deletions(VOLUME, None, UnixNanos(i64::MAX), 10_000)
            .unwrap(),
    )
}

#[test]
fn what_is_complete_moves_on_while_files_are_overwritten_faster_than_they_are_copied() {
    let hot = 3;
    let mut world = World::new(20);
    world.give_bucket(false);
    while world.walk() {}
    let mut seen = BTreeSet::new();
    for _ in 0..200 {
        // Three versions come while one is copied; the source keeps nothing longer than it must.
        (0..hot).for_each(|file| world.write(file));
        world.catch_up();
        assert!(world.copy());
        world.delete_theirs();
        world.delete_ours();
        world.check();
        seen.insert(world.mirror.state.complete(VOLUME).unwrap());
        seen.extend(world.shown());
    }
    assert!(seen.len() > 40, "{seen:?}");
    // Not every version is copied: one of each file for each position that became complete.
    let bound = 20 + hot * (seen.len() + 1);
    assert!(world.copies().copied_segments <= bound as u64, "{seen:?}");
}

#[test]
fn what_was_shown_counts_no_more_when_a_source_that_was_set_back_is_loaded() {
    let pin = |shown: Option<Position>| {
        Item::Replay(v1::Replay {
            volume: VOLUME.0,
            pin: true,
            shown: shown.map(v1::Position::from),
            ..v1::Replay::default()
        })
    };
    let mut world = World::new(20);
    world.give_bucket(false);
    while world.walk() || world.copy() {}
    world.log(vec![pin(None)]);
    let shown = world.shown().unwrap();
    world.log(vec![pin(Some(shown))]);
    // A leader that has nothing to show yet says nothing.
    world.log(vec![pin(None)]);
    assert_eq!(world.copies().shown.map(Position::from), Some(shown));
    let before = World::new(2);
    load(&mut world.mirror, &before.source);
    assert!(world.mirror.head() < shown);
    while world.walk() || world.copy() {}
    assert_eq!(world.shown(), None);
    world.log(vec![pin(None)]);
    assert_eq!(world.shown(), Some(world.mirror.head()));
}

#[derive(Clone, Debug)]
enum Step {
    Write(usize),
    Truncate(usize),
    Replay {
        entries: (usize, usize),
        pins: (bool, bool),
    },
    Copy,
    Walk,
    DeleteTheirs,
    DeleteOurs,
    PassTime,
    GiveBucket,
    ReportBad,
    Lose,
}

/// The second node catches up in groups of this size, is compared with the first, and may restart.
#[derive(Clone, Debug)]
struct Comparison {
    group: usize,
    restart: bool,
}

fn step() -> impl Strategy<Value = (Step, Option<Comparison>)> {
    // A few files are written much more than others.
    let file = || (0..10_usize, 0..10_usize).prop_map(|(one, two)| one * two / 10);
    let replay = ((0..6_usize, 0..6_usize), any::<(bool, bool)>());
    let step = prop_oneof![
        12 => file().prop_map(Step::Write),
        1 => file().prop_map(Step::Truncate),
        7 => replay.prop_map(|(entries, pins)| Step::Replay { entries, pins }),
        10 => Just(Step::Copy),
        2 => Just(Step::Walk),
        3 => Just(Step::DeleteTheirs),
        1 => Just(Step::DeleteOurs),
        1 => Just(Step::PassTime),
        1 => Just(Step::GiveBucket),
        1 => Just(Step::ReportBad),
        1 => Just(Step::Lose),
    ];
    let comparison =
        (1..20_usize, any::<bool>()).prop_map(|(group, restart)| Comparison { group, restart });
    (step, proptest::option::weighted(1.0 / 30.0, comparison))
}

#[test]
fn what_is_called_complete_lacks_nothing_whatever_happens() {
    let config = ProptestConfig {
        cases: 10,
        failure_persistence: None,
        // Each attempt opens several databases, so shrinking is cut short.
        max_shrink_time: 60_000,
        ..ProptestConfig::default()
    };
    proptest!(config, |(steps in proptest::collection::vec(step(), 600))| play(steps));
}

fn play(steps: Vec<(Step, Option<Comparison>)>) {
    let mut world = World::new(10);
    // Another node, which applies the same in other groups, and is started again now and then.
    let mut other = mirror_of(&world.source);
    let mut applied = 0;
    world.give_bucket(false);
    let mut shown = None;
    for (step, comparison) in steps {
        match step {
            Step::Write(file) => world.write(file),
            Step::Truncate(file) => world.truncate(file),
            Step::Replay {
                entries: (one, two),
                pins,
            } => {
                let items = vec![world.replay(0, one, pins.0), world.replay(one, two, pins.1)];
                world.log(items);
            }
            Step::Copy => {
                world.copy();
            }
            Step::Walk => {
                world.walk();
            }
            Step::DeleteTheirs => world.delete_theirs(),
            Step::DeleteOurs => world.delete_ours(),
            Step::PassTime => world.time += HOUR / 3,
            Step::GiveBucket => world.give_bucket(true),
            Step::ReportBad => {
                let pending = world.mirror.state.pending(VOLUME, 10).unwrap();
                if let Some((_, segment)) = pending.last().copied() {
                    let missing = world.mirror.state.missing(VOLUME, segment);
                    // What is kept for a target is given up with it, and no position is complete without it.
                    if missing.unwrap().unwrap().freed.is_none() {
                        world.excepted.insert(segment.0);
                    }
                    world.report_bad(segment.0);
                }
            }
            Step::Lose => {
                let known = |id: &u64| {
                    let missing = world.mirror.state.missing(VOLUME, SegmentId(*id));
                    missing.unwrap().is_none()
                };
                let live = &world.live[&world.mirror.head()];
                let lost = live.intersection(&world.ours).copied().find(known);
                if let Some(segment) = lost {
                    world.ours.remove(&segment);
                    world.excepted.insert(segment);
                    world.report(v1::CopyReport {
                        lost: vec![v1::LostCopy {
                            segment,
                            replace: false,
                        }],
                        ..v1::CopyReport::default()
                    });
                }
            }
        }
        world.check();
        let now = world.shown();
        assert!(now >= shown, "{now:?} after {shown:?}");
        shown = now;
        if let Some(Comparison { group, restart }) = comparison {
            apply_entries(&mut other, &world.log[applied..], group);
            applied = world.log.len();
            assert_eq!(records(&other), records(&world.mirror));
            if restart {
                other = other.restarted();
            }
        }
    }
    // In the end everything is there, and nothing else.
    while world.walk() {}
    world.give_bucket(true);
    while world.walk() {}
    world.catch_up();
    while world.copy() {}
    world.catch_up();
    world.check();
    let head = world.mirror.head();
    assert_eq!(world.mirror.state.complete(VOLUME).unwrap(), head);
    assert_eq!(world.shown(), Some(head));
    world.delete_ours();
    assert_eq!(world.ours, world.live[&head]);
}

#[test]
fn a_mirror_that_copies_slowly_costs_its_source_objects_and_no_log() {
    let mut source = Source::new();
    source.create(0..10);
    // It has no bucket of its own: what its own mirrors use must stay in the source's.
    let mut mirror = mirror_of(&source);
    let slot = || {
        local_command::Op::SlotCreate(v1::SlotCreate {
            slot: Some(v1::MirrorSlot {
                volume: VOLUME.0,
                name: "east".to_owned(),
                ..Default::default()
            }),
            reset: false,
        })
    };
    source.region.local(slot());
    mirror.local(slot());
    let before = source.region.head();
    source.create(10..300);
    replay(&mut mirror, source.after(before));
    assert_eq!(mirror.head(), source.region.head());
    assert_eq!(mirror.state.oldest_in_use(VOLUME), before);
    assert!(source.region.state.slots_index().unwrap().is_some());
    source
        .region
        .local(local_command::Op::SlotReport(v1::SlotReport {
            volume: VOLUME.0,
            name: "east".to_owned(),
            applied: Some(mirror.head().into()),
            complete: Some(before.into()),
            oldest: Some(before.into()),
            cluster_id: 5,
            core_level: 0,
            ..Default::default()
        }));
    assert_eq!(source.region.state.slots_horizon(VOLUME), Some(before));
    assert_eq!(source.region.state.slots_index().unwrap(), None);
}
