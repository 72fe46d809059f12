//! Chooses the files that lead to a moment, and replays them into a [`Replica`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use blockstore::AgeKey;
use futures::StreamExt;
use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1::{BackupLog, BackupManifest, BackupPieces, BackupRecords, CopyEnd};
use tokio::sync::mpsc;

use crate::archive::{Archive, PARALLEL, missing};
use crate::catalog::{Contents, lost_after};
use crate::codec::decode_piece;
use crate::error::{Error, Result, show_time};
use crate::index::{Index, Name, Point, Window};
use crate::replica::{Observer, Replica};
use crate::timeline::Timeline;
use crate::verify::survey;

/// Files that wait for the replay. Each has a few MiB at most.
const FILES_AHEAD: usize = 4;

/// A moment of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum At {
    /// The last change that it has.
    Latest,
    /// The last change up to this time, in nanoseconds since 1970.
    Time(i64),
    /// The mark of this name.
    Mark(String),
}

/// Which checkpoint a replay begins with, and where it ends.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Plan {
    base: Point,
    /// It ends before the first entry that passes either the position or the time.
    end: Point,
    timeline: Timeline,
}

impl Plan {
    fn within(window: &Window, end: Point, timeline: Timeline) -> Self {
        let mut plan = Self {
            base: window.checkpoints[0],
            end,
            timeline,
        };
        let base = window.checkpoints.iter().rfind(|it| plan.includes(**it));
        plan.base = *base.unwrap_or(&plan.base);
        plan
    }

    fn includes(&self, point: Point) -> bool {
        point.position <= self.end.position && self.timeline.corrected(point).time <= self.end.time
    }

    /// Every entry of a window.
    pub(crate) fn whole(window: &Window) -> Self {
        Self {
            base: window.checkpoints[0],
            end: Point {
                time: i64::MAX,
                ..window.last
            },
            timeline: Timeline::default(),
        }
    }

    fn at_position(windows: &[Window], position: Position) -> Option<Self> {
        let window = windows.iter().find(|it| it.contains(position))?;
        let time = i64::MAX;
        Some(Self::within(
            window,
            Point { position, time },
            Timeline::default(),
        ))
    }

    /// `newest` is the last moment that the backup is known to have had.
    fn of(contents: &Contents, newest: Option<Point>, at: &At) -> Result<Self> {
        let (mut windows, mut timeline) = (contents.windows(), Timeline::of(contents));
        if let At::Time(time) = at {
            timeline = timeline.searching(*time, meta_leader::clock::now())?;
        }
        for window in &mut windows {
            window.first = timeline.corrected(window.first);
            window.last = timeline.corrected(window.last);
        }
        let lost = |time: i64| {
            let before = windows.iter().rfind(|it| it.first.time <= time);
            let problem = match before {
                Some(window) => lost_after(window.last),
                None => "a checkpoint is missing or was never completed".to_owned(),
            };
            Error::Damaged {
                problems: vec![problem],
                latest: before.or(windows.last()).map(|it| it.last),
            }
        };
        let time = match at {
            At::Latest => {
                let plan = newest.and_then(|it| Self::at_position(&windows, it.position));
                return plan.ok_or_else(|| lost(i64::MAX));
            }
            At::Mark(name) => {
                let marks = contents.retention().marks;
                let mark = marks.iter().find(|mark| mark.name == *name);
                let unknown = || Error::NotCovered(format!("the backup has no mark `{name:.80}`"));
                let mark = mark.ok_or_else(unknown)?;
                return Self::at_position(&windows, mark.at()).ok_or_else(|| lost(mark.time));
            }
            At::Time(time) => *time,
        };
        let next = windows.partition_point(|it| it.first.time <= time);
        let (before, after) = (
            next.checked_sub(1).map(|it| &windows[it]),
            windows.get(next),
        );
        // An idle volume writes nothing, so its last state holds for all later times.
        let is_final = |it: &Window| Some(it.last.position) >= newest.map(|it| it.position);
        if let Some(window) = before.filter(|it| time <= it.last.time || is_final(it)) {
            let position = window.last.position;
            return Ok(Self::within(window, Point { position, time }, timeline));
        }
        let time_of = |point| timeline.corrected(point).time;
        let was_covered =
            (contents.promised()).any(|it| (time_of(it.0)..=time_of(it.1)).contains(&time));
        Err(Error::NotCovered(match (before, after) {
            (None, Some(after)) if !was_covered => format!(
                "the backup reaches back only to {}",
                show_time(after.first.time)
            ),
            (Some(before), Some(after)) if !was_covered => format!(
                "the backup has a gap at that time: the nearest moments are {} and {}",
                show_time(before.last.time),
                show_time(after.first.time)
            ),
            _ => return Err(lost(time)),
        }))
    }
}

/// What a replay reads.
#[derive(Clone)]
pub struct Reader {
    /// The files.
    pub archive: Archive,
    /// What they were found to be.
    pub contents: Contents,
    /// The private key, if the volume is encrypted.
    pub key: Option<Arc<AgeKey>>,
    /// The directory in which replicas get their own.
    pub scratch: PathBuf,
}

/// What the thread of a replay gets.
enum Input {
    Part(Name, BackupPieces),
    Loaded(CopyEnd),
    Log(Name, BackupPieces),
}

impl Reader {
    /// Builds the records of a moment. If a file on the way is damaged but others lead there too,
    /// it uses those, and returns what was wrong.
    ///
    /// Errors: `Damaged` names the latest moment that can be restored instead.
    pub async fn rewind(&self, at: &At) -> Result<(Replica, Vec<String>)> {
        self.rewind_in(None, at).await
    }

    /// As [`Reader::rewind`]. With an `epoch`, only that history counts, and its last state holds
    /// for all later times.
    pub async fn rewind_in(&self, epoch: Option<Epoch>, at: &At) -> Result<(Replica, Vec<String>)> {
        self.rewind_sparing(epoch, at, 0).await
    }

    /// As [`Reader::rewind_in`], but fails once the disk has fewer than `spare` free bytes.
    pub(crate) async fn rewind_sparing(
        &self,
        epoch: Option<Epoch>,
        at: &At,
        spare: u64,
    ) -> Result<(Replica, Vec<String>)> {
        let newest = self.contents.clone().only(epoch).newest();
        if newest.is_none() {
            return Err(self.archive.absent());
        }
        let replay = async |reader: &Self| {
            let plan = Plan::of(&reader.contents.clone().only(epoch), newest, at)?;
            Ok(reader.run(plan, reader.replica(spare)?, ()).await?.0)
        };
        match replay(self).await {
            Err(Error::Damaged { .. }) => {}
            replayed => return Ok((replayed?, Vec::new())),
        }
        // The moment that an error names must not turn out to be damaged as well.
        let (contents, mut problems) = survey(&self.archive).await?;
        let sound = Self {
            contents,
            ..self.clone()
        };
        match replay(&sound).await {
            Err(Error::Damaged {
                problems: effects,
                latest,
            }) => {
                if problems.is_empty() {
                    problems = effects;
                }
                Err(Error::Damaged { problems, latest })
            }
            replayed => Ok((replayed?, problems)),
        }
    }

    /// Shows every entry of a window to `observer`, including those before its first moment.
    pub async fn observe<O: Observer>(&self, window: &Window, observer: O) -> Result<O> {
        let (replica, observer) = self
            .run(Plan::whole(window), self.replica(0)?, observer)
            .await?;
        tokio::task::spawn_blocking(move || drop(replica)).await?;
        Ok(observer)
    }

    pub(crate) fn replica(&self, spare: u64) -> Result<Replica> {
        Replica::create(&self.scratch, VolumeId(self.contents.volume().id), spare)
    }

    /// Downloads and applies side by side. Memory is bounded by the files in between.
    pub(crate) async fn run<O: Observer>(
        &self,
        plan: Plan,
        mut replica: Replica,
        mut observer: O,
    ) -> Result<(Replica, O)> {
        let (sender, inputs) = mpsc::channel(FILES_AHEAD);
        let (key, same) = (self.key.clone(), plan.clone());
        let applied = tokio::task::spawn_blocking(move || {
            apply(&same, inputs, key.as_deref(), &mut replica, &mut observer)?;
            Ok((replica, observer))
        });
        let fed = self.feed(&plan, sender).await;
        let applied = applied.await?;
        fed.and(applied)
    }

    /// Ends early if the replay has stopped, which then knows why.
    async fn feed(&self, plan: &Plan, inputs: mpsc::Sender<Input>) -> Result {
        let mut index = self.contents.index.clone();
        let manifest = self.archive.require(Name::Checkpoint(plan.base), 0);
        let manifest: BackupManifest = manifest.await?;
        let parts = (0..manifest.parts).map(|part| Name::Part(plan.base.position, part));
        let mut parts = self.download(&index, parts.collect());
        while let Some((name, read)) = parts.next().await {
            let part = Input::Part(name, read?.ok_or_else(|| missing(name))?);
            if inputs.send(part).await.is_err() {
                return Ok(());
            }
        }
        let loaded = Input::Loaded(manifest.end.unwrap_or_default());
        if inputs.send(loaded).await.is_err() {
            return Ok(());
        }
        let mut at = plan.base;
        let is_done = |at: Point| at.position >= plan.end.position || !plan.includes(at);
        let mut logs = self.download(&index, index.chain(at.position));
        while !is_done(at) {
            let (name, read) = logs
                .next()
                .await
                .ok_or_else(|| Error::damage(lost_after(at)))?;
            let Some(pieces) = read? else {
                // The leader has merged it into another file since the listing.
                index = self.archive.list().await?;
                index.0.remove(&name);
                logs = self.download(&index, index.chain(at.position));
                continue;
            };
            at = name.end().unwrap_or(at);
            if inputs.send(Input::Log(name, pieces)).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn download(&self, index: &Index, names: Vec<Name>) -> Downloads<'_> {
        let sized = names.into_iter().map(|it| (it, index.0.get(&it).copied()));
        let reads =
            futures::stream::iter(sized.collect::<Vec<_>>()).map(move |(name, bytes)| async move {
                (name, self.archive.read(name, bytes.unwrap_or(0)).await)
            });
        reads.buffered(PARALLEL).boxed()
    }
}

type Downloads<'a> = futures::stream::BoxStream<'a, (Name, Result<Option<BackupPieces>>)>;

fn apply(
    plan: &Plan,
    mut inputs: mpsc::Receiver<Input>,
    key: Option<&AgeKey>,
    replica: &mut Replica,
    observer: &mut impl Observer,
) -> Result {
    while let Some(input) = inputs.blocking_recv() {
        let began = Instant::now();
        match input {
            Input::Part(name, file) => {
                for piece in &file.pieces {
                    replica.load(decode_piece::<BackupRecords>(name, piece, key)?.records)?;
                }
            }
            Input::Loaded(end) => {
                replica.loaded(plan.base, &end)?;
                observer.begin(replica.view())?;
            }
            Input::Log(name, file) => {
                for piece in &file.pieces {
                    let log: BackupLog = decode_piece(name, piece, key)?;
                    let mut next = Point::default();
                    let wanted = |it| {
                        next = it;
                        plan.includes(it)
                    };
                    if !replica.apply(&log, wanted, observer)? {
                        let is_by_time = next.position <= plan.end.position;
                        let is_known =
                            plan.timeline
                                .expect_between(replica.at(), plan.end.time, next);
                        return if is_by_time { is_known } else { Ok(()) };
                    }
                }
                if Some(replica.at().position) < name.end().map(|end| end.position) {
                    return Err(Error::damage(format!("the file {name} lacks entries")));
                }
            }
        }
        // A slow disk or a busy machine lengthens the rest too. Once the channel is closed, the
        // replay is nearly done or has been cancelled.
        if replica.is_beside_node() && !inputs.is_closed() {
            std::thread::sleep(began.elapsed());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1::{BackupCatalog, Moment, Retention};

    use super::*;
    use crate::index::tests::{at, checkpoint, index, log};

    /// An outage has left a gap between positions 9 and 22.
    fn contents() -> Contents {
        let index = index(&[
            checkpoint(0, 2),
            log(0, 2, 5),
            checkpoint(0, 6),
            log(0, 5, 9),
            log(0, 20, 25),
            checkpoint(0, 22),
            log(0, 25, 27),
            log(0, 27, 30),
        ]);
        let mark = Moment {
            name: "four".to_owned(),
            ..at(0, 4).into()
        };
        let catalog = BackupCatalog {
            retention: Some(Retention {
                horizon: Some(at(0, 3).into()),
                marks: vec![mark],
                ..Retention::default()
            }),
            windows: index.windows(at(0, 3)).iter().map(Into::into).collect(),
            ..BackupCatalog::default()
        };
        Contents { catalog, index }
    }

    fn plan(contents: &Contents, at: At) -> Result<(u64, u64)> {
        let plan = Plan::of(contents, contents.newest(), &at)?;
        Ok((plan.base.position.seq, plan.end.position.seq))
    }

    fn time(seq: u64) -> At {
        At::Time(at(0, seq).time)
    }

    #[test]
    fn a_replay_begins_at_the_newest_checkpoint_before_its_moment() {
        let contents = contents();
        assert_eq!(plan(&contents, At::Latest).unwrap(), (22, 30));
        assert_eq!(plan(&contents, time(5)).unwrap(), (2, 9));
        assert_eq!(plan(&contents, time(7)).unwrap(), (6, 9));
        assert_eq!(plan(&contents, time(99)).unwrap(), (22, 30));
        assert_eq!(plan(&contents, At::Mark("four".into())).unwrap(), (2, 4));
    }

    #[test]
    fn a_moment_before_the_horizon_or_in_a_gap_is_never_replaced_by_another() {
        for (asked, why) in [
            (time(2), "reaches back only to"),
            (time(15), "has a gap"),
            (time(21), "has a gap"),
            (At::Mark("five".into()), "no mark `five`"),
        ] {
            let error = plan(&contents(), asked).unwrap_err();
            assert!(
                matches!(&error, Error::NotCovered(it) if it.contains(why)),
                "{error}"
            );
        }
    }

    #[test]
    fn a_missing_file_is_damage_and_the_error_names_the_last_moment_before_it() {
        for (gone, asked, expected) in [
            (log(0, 25, 27), At::Latest, 25),
            (log(0, 27, 30), At::Latest, 27),
            (log(0, 27, 30), time(99), 27),
            (log(0, 2, 5), time(4), 30),
            (log(0, 5, 9), time(8), 6),
            (checkpoint(0, 22), At::Latest, 9),
        ] {
            let mut contents = contents();
            contents.index.0.remove(&gone);
            let error = plan(&contents, asked).unwrap_err();
            let Error::Damaged { latest, .. } = error else {
                panic!("{gone}: {error}");
            };
            assert_eq!(latest, Some(at(0, expected)), "{gone}");
        }
    }
}
