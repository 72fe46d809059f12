//! The projection of the log to one volume's commands; pure.

use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::v1::{self, local_command::Op, log_item::Item};
use openraft::EntryPayload;
use tonic::Status;

use crate::raft::types::Entry;
use crate::store::epoch_begin;
use crate::store::group::{sealed, volume_init};
use crate::store::local::Place;

/// What log entries hold of one volume.
#[derive(Default)]
pub(super) struct Found {
    pub(super) entries: Vec<v1::ChangelogEntry>,
    pub(super) digests: Vec<v1::Beat>,
}

/// Which entries of the log are whose commands, and under which positions. Pure.
pub(super) struct Projection {
    pub(super) volume: VolumeId,
    name: String,
    /// Of the next command.
    next: Position,
    /// Of the last command.
    time: UnixNanos,
    after: Position,
    /// Of the last command that was met up to `after`.
    time_at_after: UnixNanos,
    /// The volume is a mirror here: what is replayed counts, and commands don't.
    mirrored: bool,
    pub(super) destroyed: bool,
    /// The last entry that may have put a copy in the place of the records: ends of loads behind it were refused.
    pub(super) loaded: u64,
    /// It is loaded anew: positions do not go on from here.
    pub(super) reloaded: bool,
}

impl Projection {
    /// From the entry `place.index` on; commands up to `after` are counted and not told.
    pub(super) fn new(volume: VolumeId, name: String, place: Place, after: Position) -> Self {
        let next = Position {
            epoch: place.epoch,
            seq: place.seq,
        };
        Self {
            volume,
            name,
            next,
            time: place.time_before,
            after,
            time_at_after: place.time_before,
            mirrored: place.mirrored,
            destroyed: false,
            loaded: 0,
            reloaded: false,
        }
    }

    /// The last command met.
    fn met(&self) -> Position {
        Position {
            epoch: self.next.epoch,
            seq: self.next.seq.saturating_sub(1),
        }
    }

    /// The last command met, or that which the reader has.
    pub(super) fn last(&self) -> Position {
        self.met().max(self.after)
    }

    /// Fails if the reader's last entry, which was committed at `theirs`, is not the one that has its
    /// position here. A volume whose disks were rolled back uses positions a second time.
    pub(super) fn expect_history(&self, theirs: UnixNanos) -> Result<(), Status> {
        // A deferred operation can put the volume's time that far ahead of the entries' times.
        let latest = theirs.0.saturating_add(meta_core::limits::CHANGE_AHEAD_MAX);
        // An earlier entry proves nothing, because the volume's time may have been set back since.
        let has_met = self.met().seq >= self.after.seq;
        if theirs.0 == 0 || !has_met || self.time_at_after.0 <= latest {
            return Ok(());
        }
        Err(Status::aborted(format!(
            "the volume has another change at position {}, as if its disks were rolled back",
            self.after
        )))
    }

    pub(super) fn entry(&mut self, entry: &Entry, found: &mut Found) -> Result<(), Status> {
        let EntryPayload::Normal(data) = &entry.payload else {
            return Ok(());
        };
        let batch = data.batch().map_err(|error| {
            let index = entry.log_id.index;
            Status::data_loss(format!("log entry {index} cannot be decoded: {error}"))
        })?;
        self.batch(entry.log_id.index, batch, found);
        Ok(())
    }

    fn batch(&mut self, index: u64, batch: &v1::LogBatch, found: &mut Found) {
        let volume = self.volume.0;
        for item in &batch.items {
            if self.destroyed || self.reloaded {
                return;
            }
            let born = self.next.seq > 1;
            match &item.item {
                Some(Item::Command(command))
                    if command.volume == volume && born && !self.mirrored =>
                {
                    self.command(item.time, command.clone(), found);
                }
                Some(Item::Replay(replay)) if replay.volume == volume && self.mirrored => {
                    self.replay(replay, found);
                }
                Some(Item::Beat(beat)) if beat.volume == volume && born => {
                    found.digests.push(beat.clone());
                }
                Some(Item::Local(v1::LocalCommand { op: Some(op) })) => match op {
                    Op::VolumeDemote(demote) if demote.volume == volume => {
                        let here = demote.at.map(Position::from) == Some(self.met());
                        if !demote.seal {
                            let undone = demote.undo && here;
                            self.mirrored = !undone && (self.mirrored || !demote.undo);
                        } else if here && self.mirrored {
                            self.command(item.time, sealed(self.volume), found);
                        }
                    }
                    Op::MirrorPromote(promote) if promote.volume == volume && self.mirrored => {
                        self.promote(item.time, promote.clone(), found);
                    }
                    Op::MirrorLoadEnd(end) if end.volume == volume && index <= self.loaded => {
                        self.reloaded = true;
                    }
                    // A volume's first command is not in the log as such: it follows from its creation.
                    Op::VolumeCreate(create) if create.name == self.name && !born => {
                        self.command(item.time, volume_init(self.volume, create), found);
                    }
                    Op::VolumeDestroy(destroy) if destroy.volume == volume => self.destroyed = true,
                    _ => {}
                },
                _ => {}
            }
        }
    }

    /// What a mirror replays is what it has to tell; like the state, it takes each position once.
    fn replay(&mut self, replay: &v1::Replay, found: &mut Found) {
        for entry in &replay.entries {
            if let Some(command) = &entry.command
                && entry.position.map(Position::from)
                    == Some(meta_core::next_position(self.met(), command))
            {
                self.command(entry.time, command.clone(), found);
            }
        }
        found.digests.extend(replay.beats.iter().cloned());
    }

    /// Like the state: only at just this position, and into a later epoch.
    fn promote(&mut self, time: i64, promote: v1::MirrorPromote, found: &mut Found) {
        let at = promote.at.map(Position::from).unwrap_or_default();
        if at != self.met() || promote.epoch <= at.epoch.0 {
            return;
        }
        self.mirrored = false;
        let begin = epoch_begin(self.volume, promote.epoch, promote.digest);
        self.command(time, begin, found);
    }

    fn command(&mut self, time: i64, command: v1::Command, found: &mut Found) {
        self.next = meta_core::next_position(self.met(), &command);
        self.time = UnixNanos(command.time_after(self.time.0, time));
        if self.next > self.after {
            found.entries.push(v1::ChangelogEntry {
                position: Some(self.next.into()),
                time: if is_ahead(&command, time) {
                    time
                } else {
                    self.time.0
                },
                command: Some(command),
            });
        } else {
            self.time_at_after = self.time;
        }
        self.next = self.next.next();
    }
}

/// Whether the core cuts a command's times back to what its stamp allows. With a later stamp a mirror would cut them elsewhere.
fn is_ahead(command: &v1::Command, stamp: i64) -> bool {
    let most = stamp.saturating_add(meta_core::limits::CHANGE_AHEAD_MAX);
    matches!(&command.op, Some(v1::command::Op::Batch(batch)) if batch.changes.iter().any(|change| change.time > most))
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::Epoch;

    use super::*;

    fn log_item(item: Item, time: i64) -> v1::LogItem {
        v1::LogItem {
            time,
            item: Some(item),
            ..Default::default()
        }
    }

    fn numbered(volume: u32, sequence: u64) -> v1::Command {
        v1::Command {
            volume,
            sequence,
            ..Default::default()
        }
    }

    fn command(volume: u32, sequence: u64, time: i64) -> v1::LogItem {
        log_item(Item::Command(numbered(volume, sequence)), time)
    }

    fn local(op: Op, time: i64) -> v1::LogItem {
        log_item(Item::Local(v1::LocalCommand { op: Some(op) }), time)
    }

    fn demote(undo: bool, seal: bool, at: Option<u64>) -> Op {
        Op::VolumeDemote(v1::VolumeDemote {
            volume: 3,
            undo,
            seal,
            at: at.map(|seq| v1::Position { epoch: 0, seq }),
            ..Default::default()
        })
    }

    fn hand_over(time: i64) -> v1::LogItem {
        local(demote(false, false, None), time)
    }

    fn undo(seq: u64, time: i64) -> v1::LogItem {
        local(demote(true, false, Some(seq)), time)
    }

    fn projection(seq: u64, time: i64, after: u64) -> Projection {
        let epoch = Epoch(0);
        let place = Place {
            seq,
            epoch,
            index: 9,
            time_before: UnixNanos(time),
            mirrored: false,
        };
        let after = Position { epoch, seq: after };
        Projection::new(VolumeId(3), "vol".into(), place, after)
    }

    fn told(projection: &mut Projection, items: Vec<v1::LogItem>) -> Vec<(u64, i64, u64)> {
        let mut found = Found::default();
        projection.batch(9, &v1::LogBatch { items }, &mut found);
        found
            .entries
            .iter()
            .map(|entry| {
                let sequence = entry.command.as_ref().unwrap().sequence;
                (entry.position.unwrap().seq, entry.time, sequence)
            })
            .collect()
    }

    #[test]
    fn commands_of_the_volume_are_numbered_and_times_do_not_go_back() {
        let mut projection = projection(10, 100, 10);
        let items = vec![
            command(3, 1, 90),
            command(4, 7, 200),
            command(3, 2, 95),
            command(3, 3, 150),
            command(3, 4, 120),
        ];
        assert_eq!(
            told(&mut projection, items),
            [(11, 100, 2), (12, 150, 3), (13, 150, 4)]
        );
        assert_eq!(projection.last().seq, 13);
    }

    proptest::proptest! {
        /// Clocks in tenths of a second: of leaders, and of mounts that answer ahead.
        #[test]
        fn a_mirror_gets_the_records_of_its_source_whatever_the_clocks_say(
            clocks in proptest::collection::vec((0..50_i64, 0..50_i64, proptest::bool::ANY), 1..9),
        ) {
            let settings = Some(v1::VolumeSettings {
                core_level: meta_core::limits::CORE_LEVEL_MAX,
                ..Default::default()
            });
            let init = volume_init(VolumeId(3), &v1::VolumeCreate { settings, ..Default::default() });
            let mut records = meta_core::Overlay::new(std::collections::BTreeMap::new());
            let stamp = |time| meta_core::Stamp { time: UnixNanos(time) };
            let mut source = meta_core::apply(&records, stamp(0), &init).unwrap();
            let mut reader = projection(2, 0, 0);
            for (leader, mount, reconnects) in clocks {
                records.absorb(&source.changes);
                if reconnects {
                    reader = projection(source.position.seq + 1, source.time.0, 0);
                }
                let [logged, time] = [leader, mount].map(|tenths| tenths * 100_000_000);
                let changes = vec![v1::Change { time, ..Default::default() }];
                let op = Some(v1::command::Op::Batch(v1::Batch { changes, id: 0 }));
                let command = v1::Command { volume: 3, op, ..Default::default() };
                let mut found = Found::default();
                reader.command(logged, command.clone(), &mut found);
                source = meta_core::apply(&records, stamp(logged), &command).unwrap();
                let mirror = meta_core::apply(&records, stamp(found.entries[0].time), &command).unwrap();
                assert_eq!(mirror.changes, source.changes);
            }
        }
    }

    #[test]
    fn a_volume_begins_with_its_creation_and_ends_with_its_destruction() {
        let create = |name: &str| {
            Op::VolumeCreate(v1::VolumeCreate {
                name: name.into(),
                ..Default::default()
            })
        };
        let destroy = Op::VolumeDestroy(v1::VolumeDestroy {
            volume: 3,
            ..Default::default()
        });
        let mut projection = projection(1, 0, 0);
        let items = vec![
            // Refused when it was applied: the volume did not exist.
            command(3, 5, 1),
            local(create("other"), 2),
            local(create("vol"), 3),
            local(create("vol"), 4),
            command(3, 6, 5),
            local(destroy, 6),
            command(3, 7, 7),
        ];
        assert_eq!(told(&mut projection, items), [(1, 3, 0), (2, 5, 6)]);
        assert!(projection.destroyed);
        assert_eq!(told(&mut projection, vec![command(3, 8, 8)]), []);
    }

    #[test]
    fn a_promotion_opens_an_epoch_and_a_demotion_ends_what_commands_do() {
        let mut projection = projection(10, 100, 9);
        let promote = |seq, epoch| {
            Op::MirrorPromote(v1::MirrorPromote {
                volume: 3,
                at: Some(v1::Position { epoch: 0, seq }),
                epoch,
                ..Default::default()
            })
        };
        let replay = |seq| {
            let replay = v1::Replay {
                volume: 3,
                entries: vec![v1::ChangelogEntry {
                    position: Some(v1::Position { epoch: 0, seq }),
                    time: 150,
                    command: Some(numbered(3, seq)),
                }],
                ..Default::default()
            };
            log_item(Item::Replay(replay), 0)
        };
        let items = vec![
            command(3, 1, 110),
            hand_over(111),
            // Refused when it was applied.
            command(3, 2, 112),
            replay(11),
            replay(11),
            replay(13),
            // At another position, into no later epoch, and then so that it takes effect.
            local(promote(10, 1), 113),
            local(promote(11, 0), 114),
            local(promote(11, 4), 115),
            replay(13),
            command(3, 5, 160),
        ];
        assert_eq!(
            told(&mut projection, items),
            [(10, 110, 1), (11, 150, 11), (12, 150, 0), (13, 160, 5)]
        );
        assert_eq!(projection.last().epoch, Epoch(4));
    }

    #[test]
    fn a_load_that_was_refused_ends_no_reader_and_one_that_was_whole_does() {
        for (loaded, ends) in [(0, false), (8, false), (9, true), (12, true)] {
            let mut projection = projection(10, 100, 9);
            projection.loaded = loaded;
            let end = |volume| {
                let end = v1::MirrorLoadEnd {
                    volume,
                    ..Default::default()
                };
                local(Op::MirrorLoadEnd(end), 111)
            };
            let items = vec![command(3, 1, 110), end(4), end(3), command(3, 2, 112)];
            let told = told(&mut projection, items);
            assert_eq!(projection.reloaded, ends, "{loaded}");
            assert_eq!(told.len(), if ends { 1 } else { 2 }, "{loaded}");
        }
    }

    #[test]
    fn of_an_undo_and_a_seal_at_one_position_the_first_counts() {
        let seal = |time| local(demote(false, true, Some(10)), time);
        let handed_over = || vec![command(3, 1, 110), hand_over(111), command(3, 2, 112)];
        let mut told_to = projection(10, 100, 9);
        let mut items = handed_over();
        items.extend([seal(113), seal(114), undo(10, 115), command(3, 3, 116)]);
        assert_eq!(told(&mut told_to, items), [(10, 110, 1), (11, 113, 0)]);
        let mut told_to = projection(10, 100, 9);
        let mut items = handed_over();
        items.extend([undo(10, 113), seal(114), command(3, 3, 116)]);
        assert_eq!(told(&mut told_to, items), [(10, 110, 1), (11, 116, 3)]);
    }

    #[test]
    fn a_demotion_that_is_undone_where_it_was_leaves_the_history_as_it_is() {
        let mut projection = projection(10, 100, 9);
        let items = vec![
            command(3, 1, 110),
            hand_over(111),
            command(3, 2, 112),
            // Of another hand-over: refused.
            undo(9, 113),
            command(3, 3, 114),
            undo(10, 115),
            command(3, 4, 116),
        ];
        assert_eq!(told(&mut projection, items), [(10, 110, 1), (11, 116, 4)]);
    }

    #[test]
    fn a_time_that_was_set_back_before_the_readers_position_is_no_other_history() {
        const DAY: i64 = 86_400_000_000_000;
        let correction = v1::Command {
            volume: 3,
            op: Some(v1::command::Op::Retain(v1::Retain {
                change: Some(v1::retain::Change::CorrectClock(true)),
            })),
            ..Default::default()
        };
        let mut projection = projection(5, 3 * DAY, 6);
        assert!(projection.expect_history(UnixNanos(2 * DAY)).is_ok());
        let items = vec![
            log_item(Item::Command(correction), 2 * DAY),
            command(3, 1, 2 * DAY),
        ];
        assert_eq!(told(&mut projection, items), []);
        assert!(projection.expect_history(UnixNanos(2 * DAY)).is_ok());
        assert!(projection.expect_history(UnixNanos(DAY)).is_err());
    }
}
