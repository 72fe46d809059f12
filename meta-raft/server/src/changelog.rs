//! The changelog: the Raft log projected to one volume's commands, with positions and effective times, from any replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::BoxStream;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::packing::{self, Packer};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, changelog_server::Changelog};
use meta_core::query;
use meta_leader::confined::Confined;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::auth::Grant;
use crate::context::NodeContext;
use crate::damage::Damage;
use crate::grpc::checks::{Answer, internal};
use crate::grpc::status;
use crate::observer::{AppliedItem, ApplyObserver};
use crate::raft::admin::RaftAdmin;
use crate::raft::purge::LogHolds;
use crate::sessions::Context;
use crate::store::local::Place;
use crate::store::outcomes::Outcomes;
use crate::store::{LogStore, State};

pub(crate) mod cursor;
mod projection;

use projection::{Found, Projection};

/// How often an idle volume's follower hears from us.
const BEAT_EVERY: Duration = Duration::from_secs(1);

/// Bytes of log read at once.
const READ_BYTES: usize = 1 << 20;

/// Entries sent in one frame; with [`READ_BYTES`] this keeps frames well below the largest message.
const FRAME_ENTRIES_MAX: usize = 1000;

/// Frames that wait for a slow follower.
const FRAMES_MAX: usize = 4;

/// How often somebody looks who waits for dirty segments: they are settled without a command of the volume, which alone would ring.
const DIRTY_LOOK: Duration = Duration::from_millis(20);

/// A copy fails when the oldest dirty segment stays for this long: twice the longest `--writeback-delay`.
const DIRTY_STALLED: Duration = Duration::from_secs(120);

/// Says that something was applied; cheap to clone.
#[derive(Clone, Default)]
pub struct Applies {
    rung: watch::Sender<()>,
}

impl Applies {
    /// What the apply task calls.
    pub fn observer(&self) -> Arc<dyn ApplyObserver> {
        Arc::new(self.clone())
    }

    /// Changes whenever something was applied.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.rung.subscribe()
    }
}

impl ApplyObserver for Applies {
    fn applied(&self, _: &[AppliedItem<'_>]) {
        self.rung.send_replace(());
    }

    fn reset(&self) {
        self.rung.send_replace(());
    }

    fn volumes_changed(&self) {
        self.rung.send_replace(());
    }
}

/// The service.
#[derive(Clone)]
pub struct ChangelogService {
    ctx: Context,
    raft: RaftAdmin,
    log: LogStore,
    holds: LogHolds,
    applies: Applies,
    cancel: CancellationToken,
}

impl ChangelogService {
    /// Over the node's parts.
    pub fn new(ctx: Context, node: &NodeContext, applies: Applies) -> Self {
        Self {
            ctx,
            raft: node.raft.clone(),
            log: node.log.clone(),
            holds: node.log_holds.clone(),
            applies,
            cancel: node.cancel.clone(),
        }
    }

    /// A volume that is complete here. What the caller may not see is not there for him.
    async fn served(&self, name: &str, grant: &Grant) -> Result<v1::Volume, Status> {
        let mut found = self.ctx.seen(name, grant);
        if found.is_err() {
            // Perhaps this replica has not heard of it yet.
            self.ctx.catch_up().await?;
            found = self.ctx.seen(name, grant);
        }
        let record = found?;
        match &record.mirror {
            Some(mirror) if mirror.state() == v1::MirrorState::Loading => Err(Status::unavailable(
                format!("volume `{name}` is a mirror that is being loaded"),
            )),
            _ => Ok(record),
        }
    }

    /// Waits until a mirror that is held is at just this position.
    async fn held_at(&self, volume: VolumeId, hold: u64, at: Position) -> Result<(), Status> {
        let until = self.ctx.mirrors.holds().advance(hold, volume, at);
        let until = until
            .ok_or_else(|| Status::unavailable("the mirror is no longer held at a position"))?;
        let until = tokio::time::Instant::from_std(until);
        let mut rung = self.applies.subscribe();
        loop {
            rung.borrow_and_update();
            let head = self.ctx.position_of(volume);
            if head == at {
                return Ok(());
            }
            let waited = tokio::time::timeout_at(until, rung.changed());
            if head > at || !matches!(waited.await, Ok(Ok(()))) {
                return Err(Status::unavailable(format!(
                    "the mirror is at {head}, but should have been held at {at}"
                )));
            }
        }
    }

    /// Where to begin reading. Errors: `OUT_OF_RANGE` before what the log has; `ABORTED` after what there is, and for positions
    /// of another history.
    async fn place(&self, volume: VolumeId, after: Position) -> Result<Place, Status> {
        if after > self.ctx.position_of(volume) {
            self.ctx.catch_up().await?;
        }
        let at = self.ctx.position_of(volume);
        if after > at {
            return Err(Status::aborted(format!(
                "position {after} is in the future: the volume is at {at}"
            )));
        }
        self.ctx.check_history(volume, after)?;
        if let Some(next) = self.ctx.state.next_place(volume)
            && next.seq == after.seq + 1
        {
            // Nothing is missing, wherever the last command is in the log.
            return Ok(next);
        }
        let place = self.ctx.state.place(volume, after.seq + 1);
        let place = place.map_err(internal)?;
        let purged = self.log.purged().map(|purged| purged.index);
        place
            .filter(|place| purged.is_none_or(|purged| place.index > purged))
            .ok_or_else(|| trimmed(after))
    }
}

/// Leaves what a token for one directory may see. An outcome stays only with its whole command,
/// unless it says that the visible part took effect.
fn confine(
    confined: &Confined,
    entries: &mut [v1::ChangelogEntry],
    outcomes: &mut Vec<v1::CommandOutcome>,
) {
    let changes = |entry: &v1::ChangelogEntry| match entry.command.as_ref()?.op.as_ref()? {
        v1::command::Op::Batch(batch) => Some(batch.changes.len()),
        _ => Some(1),
    };
    let mut is_whole = BTreeMap::new();
    for entry in entries {
        let before = changes(entry);
        confined.recount(entry);
        if let Some(after) = changes(entry) {
            is_whole.insert(
                entry.position.unwrap_or_default().seq,
                before == Some(after),
            );
        }
    }
    outcomes.retain(|it| {
        is_whole
            .get(&it.seq)
            .is_some_and(|whole| *whole || it.error == 0)
    });
}

/// Sends a volume's records until all are sent or nobody listens; `opened` is called when it is certain which. Blocks.
fn copy(
    state: &State,
    damage: &Damage,
    mut record: v1::Volume,
    frames: &mpsc::Sender<Result<v1::CopyFrame, Status>>,
    packer: Option<Packer>,
    opened: impl FnOnce(),
) {
    let volume = VolumeId(record.id);
    let fail = |status| {
        frames.blocking_send(Err(status)).ok();
    };
    let corrupt = |found| {
        fail(status::corrupt(
            damage,
            "a volume that is being copied",
            &found,
        ))
    };
    let counters = state.snapshot_view(|view| query::counters(view, volume));
    // As they are now, and not as the volume was created: an older build must see a level that it does not know before it begins.
    match state.snapshot_view(|view| query::settings(view, volume)) {
        Ok(settings) => record.settings = settings.or(record.settings),
        Err(found) => return corrupt(found),
    }
    let level = record.settings.unwrap_or_default().core_level;
    let retention = match state.retention_with_slots(volume) {
        // Earlier feature versions cannot store it.
        Ok(retention) => Some(retention)
            .filter(|it| level >= Feature::Backups.version() && *it != v1::Retention::default()),
        Err(found) => return corrupt(found),
    };
    let inodes = counters.map_or(0, |counters| counters.used_inodes);
    let packer = std::cell::RefCell::new(packer);
    let send = |frame: v1::CopyFrame| {
        let frame = match packer.borrow_mut().as_mut() {
            None => Ok(frame),
            Some(packer) => packer
                .pack(&frame)
                .map_err(unpackable)
                .map(|packed| v1::CopyFrame {
                    packed,
                    ..Default::default()
                }),
        };
        let whole = frame.is_ok();
        frames.blocking_send(frame).is_ok() && whole
    };
    let mut at = Position::START;
    let begin = |position: Position| {
        at = position;
        opened();
        send(v1::CopyFrame {
            begin: Some(v1::CopyBegin {
                position: Some(position.into()),
                volume: Some(record),
                // An inode, its two entries, and about one extent with its segment.
                records_about: inodes * 4,
                retention,
            }),
            ..Default::default()
        })
    };
    let page = |records| {
        send(v1::CopyFrame {
            records,
            ..Default::default()
        })
    };
    let copied = match state.copy(volume, begin, page) {
        Ok(Some(copied)) => copied,
        Ok(None) => return,
        Err(found) => return corrupt(found),
    };
    if let Err(status) = wait_for_bucket(state, volume, at, || send(v1::CopyFrame::default())) {
        return fail(status);
    }
    let end = v1::CopyEnd {
        digest: copied.digest.to_le_bytes().to_vec().into(),
        head: copied.head,
        records: copied.records,
    };
    send(v1::CopyFrame {
        end: Some(end),
        ..Default::default()
    });
}

/// Waits until the bucket has all that the volume names at a position, while `keep_alive` says that somebody listens. Blocks.
fn wait_for_bucket(
    state: &State,
    volume: VolumeId,
    at: Position,
    keep_alive: impl Fn() -> bool,
) -> Result<(), Status> {
    let mut moved = (Position::START, Instant::now());
    while let Some(since) = state.dirty_since(volume).filter(|since| *since <= at) {
        if since != moved.0 {
            moved = (since, Instant::now());
        }
        if moved.1.elapsed() > DIRTY_STALLED || !keep_alive() {
            return Err(Status::failed_precondition(
                "the proxies are not uploading their dirty segments: start them, or see `heliofs \
                 fsck`",
            ));
        }
        std::thread::sleep(BEAT_EVERY);
    }
    Ok(())
}

/// What packs a stream for whom can unpack it.
fn packer(packing: &str) -> Result<Option<Packer>, Status> {
    match packing {
        packing::ZSTD => Packer::new().map(Some).map_err(unpackable),
        _ => Ok(None),
    }
}

fn unpackable(error: std::io::Error) -> Status {
    Status::internal(format!("cannot compress a frame: {error}"))
}

fn trimmed(after: Position) -> Status {
    Status::out_of_range(format!(
        "this node's log no longer reaches back to position {after}: start from a full copy of \
         the volume"
    ))
}

#[tonic::async_trait]
impl Changelog for ChangelogService {
    type CopyStream = BoxStream<'static, Result<v1::CopyFrame, Status>>;

    async fn copy(&self, request: Request<v1::CopyRequest>) -> Answer<Self::CopyStream> {
        let grant = Grant::of(&request)?;
        let ask = request.into_inner();
        let hold = ask.hold;
        let packer = packer(&ask.packing)?;
        // Not older than what anybody was told, so that a slot made before is not older either.
        self.ctx.catch_up().await?;
        let record = grant.disclose(self.served(&ask.volume, &grant).await?);
        let (frames, receiver) = mpsc::channel(FRAMES_MAX);
        let (state, damage) = (self.ctx.state.clone(), self.ctx.damage.clone());
        if hold == 0 {
            tokio::task::spawn_blocking(move || {
                copy(&state, &damage, record, &frames, packer, || {});
            });
            return Ok(Response::new(grant.stream(receiver)));
        }
        let service = self.clone();
        let at = ask.at.map(Position::from).unwrap_or_default();
        spawn_boxed(async move {
            let volume = VolumeId(record.id);
            let reached = tokio::select! {
                reached = service.held_at(volume, hold, at) => reached,
                () = frames.closed() => return,
            };
            if let Err(status) = reached {
                frames.send(Err(status)).await.ok();
                return;
            }
            tokio::task::spawn_blocking(move || {
                let opened = || service.ctx.mirrors.holds().end(hold);
                copy(&state, &damage, record, &frames, packer, opened);
            });
        });
        Ok(Response::new(grant.stream(receiver)))
    }

    type HoldStream = BoxStream<'static, Result<v1::HoldFrame, Status>>;

    async fn hold(&self, request: Request<v1::HoldRequest>) -> Answer<Self::HoldStream> {
        let grant = Grant::of(&request)?;
        let record = self.served(&request.into_inner().volume, &grant).await?;
        self.ctx.check_lead()?;
        let held = self.ctx.mirrors.holds().hold(VolumeId(record.id));
        let (frames, receiver) = mpsc::channel(1);
        let frame = v1::HoldFrame { hold: held.id() };
        spawn_boxed(async move {
            if frames.send(Ok(frame)).await.is_ok() {
                let until = tokio::time::Instant::from_std(held.until());
                // Either way it is over.
                tokio::time::timeout_at(until, frames.closed()).await.ok();
            }
        });
        Ok(Response::new(grant.stream(receiver)))
    }

    type FollowStream = BoxStream<'static, Result<v1::ChangelogFrame, Status>>;

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Answer<Self::FollowStream> {
        let grant = Grant::of(&request)?;
        let ask = request.into_inner();
        let packer = packer(&ask.packing)?;
        let record = self.served(&ask.volume, &grant).await?;
        let id = VolumeId(record.id);
        let after = ask.after.map(Position::from).unwrap_or_default();
        if !ask.follow {
            // The end is what is committed now, not what this replica has heard of.
            self.ctx.catch_up().await?;
        } else if after >= self.ctx.position_of(id) {
            // Without a quorum a node still sends what it has applied: that may be the last copy.
            require_quorum(&self.raft)?;
        }
        let place = self.place(id, after).await?;
        let (frames, receiver) = mpsc::channel(FRAMES_MAX);
        let follower = Follower {
            raft: self.raft.clone(),
            state: self.ctx.state.clone(),
            log: self.log.clone(),
            holds: self.holds.clone(),
            rung: self.applies.subscribe(),
            next_index: place.index,
            projection: Projection::new(id, record.name, place, after),
            after_time: UnixNanos(ask.after_time),
            sent: Instant::now(),
            follow: ask.follow,
            with_outcomes: ask.with_outcomes,
            frames,
            packer,
            confined: grant.directory().map(|directory| {
                let records = Arc::clone(self.ctx.hub.records());
                Confined::new(records, self.ctx.damage.clone(), id, directory)
            }),
        };
        let cancel = self.cancel.clone();
        spawn_boxed(async move {
            let frames = follower.frames.clone();
            tokio::select! {
                () = cancel.cancelled() => {
                    let stopping = Status::unavailable("the node is stopping");
                    frames.try_send(Err(stopping)).ok();
                }
                ended = follower.run() => if let Err(status) = ended {
                    // A follower that is gone needs no reason.
                    frames.send(Err(status)).await.ok();
                }
            }
        });
        Ok(Response::new(grant.stream(receiver)))
    }
}

/// A node without a quorum cannot tell an idle volume from one that the other nodes go on changing,
/// so it sends its followers elsewhere instead of telling them that they are up to date.
fn require_quorum(raft: &RaftAdmin) -> Result<(), Status> {
    raft.quorum_problem()
        .map_or(Ok(()), |why| Err(Status::unavailable(why)))
}

/// One follower's task.
struct Follower {
    raft: RaftAdmin,
    state: State,
    log: LogStore,
    holds: LogHolds,
    rung: watch::Receiver<()>,
    next_index: u64,
    projection: Projection,
    /// See [`v1::FollowRequest::after_time`].
    after_time: UnixNanos,
    /// When the last frame or heartbeat was sent. Commits of other volumes must not delay the next.
    sent: Instant,
    follow: bool,
    with_outcomes: bool,
    frames: mpsc::Sender<Result<v1::ChangelogFrame, Status>>,
    packer: Option<Packer>,
    /// Of a token that opens one directory.
    confined: Option<Confined>,
}

impl Follower {
    /// Until the follower is gone, the end is reached (without `follow`), or the log has a gap.
    async fn run(mut self) -> Result<(), Status> {
        let hold = self.holds.hold(self.next_index);
        self.projection.expect_history(self.after_time)?;
        loop {
            self.rung.borrow_and_update();
            let applied = self.state.applied().0.map_or(0, |applied| applied.index);
            while self.next_index <= applied {
                self.read(applied).await?;
                hold.advance(self.next_index);
            }
            if !self.follow {
                return Ok(());
            }
            if self.sent.elapsed() >= BEAT_EVERY {
                require_quorum(&self.raft)?;
                self.sent = Instant::now();
                self.beat().await?;
            }
            tokio::select! {
                rung = self.rung.changed() => {
                    rung.map_err(|_| Status::unavailable("the node is stopping"))?;
                }
                () = tokio::time::sleep(BEAT_EVERY.saturating_sub(self.sent.elapsed())) => {}
                () = self.frames.closed() => return Ok(()),
            }
        }
    }

    /// Sends what the next entries hold.
    async fn read(&mut self, applied: u64) -> Result<(), Status> {
        let entries = self
            .log
            .read(self.next_index, applied + 1, READ_BYTES)
            .await
            .map_err(|error| Status::internal(format!("cannot read the log: {error}")))?;
        if entries.first().map(|entry| entry.log_id.index) != Some(self.next_index) {
            return Err(trimmed(self.projection.last()));
        }
        let mut found = Found::default();
        // All of them are applied.
        self.projection.loaded = self.state.loaded(self.projection.volume);
        let mut recorded = self.outcomes(entries.len())?;
        let mut outcomes = Vec::new();
        for entry in entries {
            let (index, before) = (entry.log_id.index, found.entries.len());
            self.projection.entry(&entry, &mut found)?;
            if let Some(recorded) = &mut recorded {
                let new = found.entries[before..].iter().filter_map(|it| it.position);
                outcomes.extend(new.filter_map(|it| recorded.take(index, it.seq)));
            }
            self.next_index = index + 1;
        }
        self.projection.expect_history(self.after_time)?;
        while !found.entries.is_empty() || !found.digests.is_empty() {
            let ready = self.in_bucket(&found.entries).await?;
            let rest = found.entries.split_off(ready.min(FRAME_ENTRIES_MAX));
            let mut entries = std::mem::replace(&mut found.entries, rest);
            let last = entries
                .last()
                .and_then(|it| it.position)
                .unwrap_or_default();
            let sent = outcomes.partition_point(|it| it.seq <= last.seq);
            let mut outcomes = outcomes.drain(..sent).collect();
            if let Some(confined) = &self.confined {
                confine(confined, &mut entries, &mut outcomes);
            }
            let frame = v1::ChangelogFrame {
                entries,
                outcomes,
                // With the last entries: what they are of comes before.
                digests: match found.entries.is_empty() {
                    true => std::mem::take(&mut found.digests),
                    false => Vec::new(),
                },
                ..Default::default()
            };
            self.send(frame).await?;
        }
        if self.projection.reloaded {
            return Err(Status::unavailable("the mirror is being reloaded"));
        }
        if self.projection.destroyed {
            return Err(Status::not_found("the volume was destroyed"));
        }
        Ok(())
    }

    /// The outcomes in the next `count` entries, if the reader wants them.
    fn outcomes(&self, count: usize) -> Result<Option<Outcomes>, Status> {
        if !self.with_outcomes {
            return Ok(None);
        }
        let entries = self.next_index..self.next_index + count as u64;
        let recorded = self.state.outcomes(self.projection.volume, entries);
        recorded.map(Some).map_err(internal)
    }

    /// How many of the entries may be sent, as soon as that is any. Mirrors know nothing of the source's proxies: they get an entry
    /// when the bucket has its data.
    async fn in_bucket(&mut self, entries: &[v1::ChangelogEntry]) -> Result<usize, Status> {
        let mut told = Instant::now();
        loop {
            let since = self.state.dirty_since(self.projection.volume);
            let Some(since) = since.filter(|_| self.follow && !entries.is_empty()) else {
                return Ok(entries.len());
            };
            let ready =
                entries.partition_point(|entry| entry.position.map(Position::from) < Some(since));
            if ready > 0 {
                return Ok(ready);
            }
            if told.elapsed() >= BEAT_EVERY {
                require_quorum(&self.raft)?;
                told = Instant::now();
                self.send(v1::ChangelogFrame::default()).await?;
            }
            tokio::time::sleep(DIRTY_LOOK).await;
        }
    }

    /// How far this replica is, and when that was.
    fn head(&self) -> Option<v1::ChangelogHead> {
        let now = meta_leader::clock::now();
        let position = self.state.position(self.projection.volume)?;
        Some(v1::ChangelogHead {
            position: Some(position.into()),
            now,
        })
    }

    /// Says that nothing happened.
    async fn beat(&mut self) -> Result<(), Status> {
        let (state, volume) = (&self.state, self.projection.volume);
        let (Some(beat), Some((position, time))) = (state.beat(volume), state.head(volume)) else {
            return Ok(());
        };
        if beat.position.map(Position::from) != Some(position) || position != self.projection.last()
        {
            // Something has just happened: it is sent as what it is.
            return Ok(());
        }
        let beat = v1::ChangelogBeat {
            position: beat.position,
            time: time.0,
            digest: beat.digest,
        };
        let frame = v1::ChangelogFrame {
            beat: Some(beat),
            ..Default::default()
        };
        self.send(frame).await
    }

    /// Every frame tells the head. Errors: the follower is gone, which ends its task.
    async fn send(&mut self, mut frame: v1::ChangelogFrame) -> Result<(), Status> {
        frame.head = self.head();
        self.sent = Instant::now();
        let frame = match &mut self.packer {
            None => frame,
            Some(packer) => v1::ChangelogFrame {
                packed: packer.pack(&frame).map_err(unpackable)?,
                ..Default::default()
            },
        };
        let sent = self.frames.send(Ok(frame)).await;
        sent.map_err(|_| Status::cancelled("the follower has disconnected"))
    }
}
