//! One volume's follower, on the mirror's leader: a slot at the source, a load if needed, then entry after entry.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::future::{BoxFuture, OptionFuture};
use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use heliofs_proto::lineage::{Mirrored, Source};
use heliofs_proto::mirror::{Doing, lag_estimate};
use heliofs_proto::v1::{self, MirrorObstacle, MirrorState, local_command::Op, log_item::Item};
use meta_client::changelog::Traffic;
use meta_client::{Cluster, ClusterError, ClusterOptions, Token};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::bootstrap::unexpected;
use crate::lag::Lag;
use crate::overruns::Overruns;
use crate::plan::{Plan, UpgradeMe};
use crate::report::{self, SlotNews};
use crate::sources::{Link, explain};
use crate::switch::has_other_bucket;
use crate::target::{Answered, Target, TargetError};
use crate::upstream::{Stalled, Upstream};

/// Frames that wait; beyond them the source is not read, and its stream's windows fill.
const FRAMES_MAX: usize = 8;

/// How often a follower says how it is.
const SAY_EVERY: Duration = Duration::from_millis(100);

/// Before another try.
const RETRY: Duration = Duration::from_millis(500);

/// Before another look at what only an operator, an upgrade or the source can change.
const LOOK_AGAIN: Duration = Duration::from_secs(2);

/// The same trouble is logged again after this time.
const TELL_AGAIN: Duration = Duration::from_secs(60);

/// Without a word from the source for this long, it counts as cut off; beats come every second.
const CUT_OFF: Duration = Duration::from_secs(5);

/// Why a follower does not go on as it was.
#[derive(Debug)]
pub(crate) enum Failed {
    /// Worth another try at once.
    Retry(String),
    /// The log of the source no longer reaches back, or the slot was lost: load anew.
    Load(String),
    /// Going on would diverge: stop for good.
    Diverges(String),
    /// A newer build must go on.
    Upgrade(String),
    /// As things are it can't begin.
    Refused(String),
    /// Like `Refused`, or like `Retry` for an unreachable source, with a remedy that `status` knows.
    Blocked(MirrorObstacle, String),
    /// The new source is not ready to be followed.
    Waiting(String),
    /// Another node leads.
    Deposed,
}

impl Failed {
    pub(crate) fn retry(why: impl Into<String>) -> Self {
        Self::Retry(why.into())
    }

    pub(crate) fn other_history(why: String) -> Self {
        Self::Blocked(MirrorObstacle::OtherHistory, why)
    }
}

impl From<ClusterError> for Failed {
    fn from(error: ClusterError) -> Self {
        match error {
            ClusterError::Trimmed(why) => Self::Load(why),
            // Not loaded by itself: perhaps it is the source that lost something, and what is here is the last copy of it.
            ClusterError::OtherHistory(why) => Self::other_history(format!(
                "source: {why}; if its history is the right one, load it with `heliofs mirror \
                 reload`"
            )),
            error @ ClusterError::NotFound(_) => Self::Refused(format!("source: {error}")),
            error @ (ClusterError::TokenRefused { .. } | ClusterError::Denied(_)) => {
                let why = format!("source: {}", explain(&error));
                Self::Blocked(MirrorObstacle::TokenRejected, why)
            }
            error @ (ClusterError::NoNode { .. } | ClusterError::NoLeader { .. }) => Self::Blocked(
                MirrorObstacle::SourceUnreachable,
                format!("source: {error}"),
            ),
            error @ (ClusterError::Unknown { .. }
            | ClusterError::Untrusted { .. }
            | ClusterError::Invalid(_)) => Self::Retry(format!("source: {error}")),
        }
    }
}

impl From<TargetError> for Failed {
    fn from(error: TargetError) -> Self {
        match error {
            TargetError::NotLeader | TargetError::Stopped(_) => Self::Deposed,
            TargetError::Unknown => Self::Retry(error.to_string()),
        }
    }
}

/// What is mirrored under which names.
#[derive(Clone, Debug)]
pub(crate) struct Names {
    /// META-URL of the source, without a volume.
    pub(crate) url: String,
    /// The volume there.
    pub(crate) source: String,
    /// The volume here.
    pub(crate) local: String,
    /// The slot there.
    pub(crate) slot: String,
    /// Bytes of log that a new slot may keep; 0: the source's default.
    pub(crate) log_bytes_max: u64,
}

/// One volume's follower.
pub(crate) struct Follower {
    pub(crate) upstream: Arc<Upstream>,
    /// The record from which this turn's source was chosen.
    pub(crate) resolved: v1::VolumeRegions,
    /// Chosen at the start of each turn.
    pub(crate) source: Cluster,
    /// Of the mirror's cluster.
    pub(crate) own: Token,
    pub(crate) target: Arc<dyn Target>,
    pub(crate) names: Names,
    pub(crate) says: v1::MirrorStatus,
    pub(crate) loads: u64,
    /// What objects the volume referred to before this position the source may have deleted.
    kept_from: Position,
    /// The position at which a source that was sending this mirror its log gave it up.
    pub(crate) overrun_at: Option<Position>,
    /// Replay stops here until the source's bucket has the objects of a compaction.
    waits_at: Option<Position>,
    lag: Lag,
    overruns: Overruns,
}

impl Follower {
    pub(crate) fn new(upstream: Upstream, own: Token, names: Names) -> Self {
        Self {
            source: Cluster::new(Vec::new(), own.clone(), ClusterOptions::default()),
            own,
            target: upstream.target.clone(),
            upstream: Arc::new(upstream),
            resolved: v1::VolumeRegions::default(),
            names,
            says: v1::MirrorStatus::default(),
            loads: 0,
            kept_from: Position::START,
            overrun_at: None,
            waits_at: None,
            lag: Lag::default(),
            overruns: Overruns::default(),
        }
    }

    /// Runs until dropped, or until another node leads.
    pub(crate) async fn run(self) {
        let upstream = self.upstream.clone();
        tokio::select! {
            never = upstream.watch() => match never {},
            () = self.take_turns() => upstream.target.publish_unmirrored(&upstream.name, None),
        }
    }

    pub(crate) fn link(&self) -> Link {
        Link {
            url: self.names.url.clone(),
            volume: self.names.source.clone(),
            cluster: self.source.clone(),
        }
    }

    /// Whether `mirror rejoin` found an epoch here that the source never had.
    pub(crate) fn is_forked(&self) -> bool {
        self.resolved.source.as_ref().is_some_and(|it| it.forked)
    }

    async fn choose_source(&mut self) -> Result<(), Failed> {
        self.resolved = self.upstream.regions();
        let link = self.upstream.resolve(&self.resolved).await?;
        if link.url != self.names.url {
            // The former source may have been ahead of the point where the new one took over.
            self.lag = Lag::default();
            self.overrun_at = None;
        }
        (self.names.url, self.names.source, self.source) = (link.url, link.volume, link.cluster);
        Ok(())
    }

    async fn take_turns(mut self) {
        let mut must_load = None;
        // The last trouble that was logged.
        let mut told: Option<(Doing, String, Instant)> = None;
        loop {
            let failed = match self.turn(&mut must_load).await {
                Err(failed) => failed,
                Ok(never) => match never {},
            };
            let obstacle = match failed {
                Failed::Blocked(obstacle, _) => obstacle,
                _ => MirrorObstacle::Unspecified,
            };
            if obstacle == MirrorObstacle::OtherHistory {
                self.overrun_at = None;
            }
            let (doing, why, rest) = match failed {
                Failed::Deposed => return,
                Failed::Retry(why) | Failed::Blocked(MirrorObstacle::SourceUnreachable, why) => {
                    (Doing::Retrying, why, RETRY)
                }
                Failed::Load(why) => {
                    must_load = Some(why.clone());
                    (Doing::Loading, why, RETRY)
                }
                Failed::Waiting(why) => (Doing::Waiting, why, LOOK_AGAIN),
                Failed::Upgrade(why) => (Doing::Upgrade, why, LOOK_AGAIN),
                Failed::Refused(why) | Failed::Blocked(_, why) => (Doing::Refused, why, LOOK_AGAIN),
                Failed::Diverges(why) => {
                    self.stop(&why).await;
                    (Doing::Stopped, why, LOOK_AGAIN)
                }
            };
            // What stays as it is is tried again every second or two.
            let again = told.as_ref().is_some_and(|(last, reason, at)| {
                *last == doing && *reason == why && at.elapsed() < TELL_AGAIN
            });
            if !again {
                tracing::warn!(volume = self.names.local, why, "the mirror is {doing}");
                told = Some((doing, why.clone(), Instant::now()));
            }
            let unmirrored = self.found().is_none().then(|| why.clone());
            self.target
                .publish_unmirrored(&self.names.local, unmirrored);
            self.say_because(doing, obstacle, why);
            let until = Instant::now() + rest;
            while Instant::now() < until {
                tokio::time::sleep(SAY_EVERY).await;
                self.say_again();
            }
        }
    }

    pub(crate) fn found(&self) -> Option<v1::Volume> {
        let mut mirrors = self.target.mirrors().into_iter();
        mirrors.find(|volume| volume.name == self.names.local)
    }

    /// Fails when the mirror was destroyed here.
    pub(crate) fn expect_wanted(&self) -> Result<(), Failed> {
        if !self.target.is_away(&self.names.local) {
            return Ok(());
        }
        tracing::info!(
            volume = self.names.local,
            "it was destroyed here and is not mirrored until you run `heliofs mirror reload`"
        );
        Err(Failed::Deposed)
    }

    /// From wherever the volume is until something fails. `due` is why the next turn must load.
    async fn turn(&mut self, due: &mut Option<String>) -> Result<std::convert::Infallible, Failed> {
        let mut must_load = due.take();
        let cluster_id = self.target.cluster_id();
        let cluster_id =
            cluster_id.ok_or_else(|| Failed::retry("the mirror's cluster is not formed"))?;
        if self.target.owns(&self.names.local) {
            tracing::info!(
                volume = self.names.local,
                "it is written here, so it is not mirrored"
            );
            return Err(Failed::Deposed);
        }
        self.expect_wanted()?;
        if let Some(local) = self.found().filter(|_| self.says.volume == 0) {
            self.says.volume = local.id;
            self.say(Doing::Starting, "connecting to the source");
        }
        self.choose_source().await?;
        let local = self.found();
        let mirror = local.as_ref().and_then(|volume| volume.mirror.as_ref());
        if let Some(mirror) = mirror {
            self.says.volume = local.as_ref().map_or(0, |volume| volume.id);
            // One that is loaded anew takes its source from our settings.
            let is_renamed = self.resolved.source.is_none() && mirror.volume != self.names.source;
            if mirror.state() == MirrorState::Following && is_renamed {
                return Err(Failed::Refused(format!(
                    "`{}` mirrors `{}` of {}",
                    self.names.local, mirror.volume, mirror.source
                )));
            }
            if mirror.state() == MirrorState::Stopped && !mirror.reload {
                return Err(Failed::Diverges(mirror.reason.clone()));
            }
        }
        if let (Some(mirror), Some(local)) = (mirror, &local)
            && mirror.was_handed_over()
        {
            let successor = self.has_taken_over(local).await?;
            if must_load.is_none() {
                let slot = self.rejoin(local, successor, cluster_id).await?;
                return self.follow(&slot, cluster_id).await;
            }
        }
        let following = mirror.filter(|mirror| mirror.state() == MirrorState::Following);
        if let (Some(mirror), Some(local)) = (following, &local) {
            match self.is_of_this_history(local, mirror).await {
                Err(Failed::Load(why)) => must_load = Some(why),
                checked => checked?,
            }
        }
        if following.is_none() {
            // A slot would make the source retain its log for a mirror that cannot be loaded.
            self.expect_room_for(&self.source.get_volume(&self.names.source).await?)?;
        }
        let mut slot = self.slot(cluster_id, false).await?;
        let lost = !slot.invalid.is_empty();
        // By another leader, or by this one before the source went away.
        let broken_off = mirror.is_some_and(|mirror| mirror.loading != 0);
        if must_load.is_some() || following.is_none() || lost || broken_off {
            let mut why = match mirror {
                None => "for the first time".to_owned(),
                Some(mirror) if mirror.reason.is_empty() => {
                    "the previous load was interrupted".to_owned()
                }
                Some(mirror) => mirror.reason.clone(),
            };
            if lost || must_load.is_some() {
                // A load that was interrupted has passed this check.
                if following.is_some()
                    && !broken_off
                    && let Err(failed) = self.expect_nothing_is_lost(&slot).await
                {
                    *due = must_load;
                    return Err(failed);
                }
                if following.is_some()
                    && let Some(rest) = self.overruns.must_load(Instant::now())
                {
                    return Err(Failed::Refused(overrun(&slot, rest)));
                }
                why = must_load.unwrap_or(slot.invalid);
                slot = self.slot(cluster_id, true).await?;
            }
            self.load(why).await?;
            // What was heard before may be of another history.
            self.lag = Lag::default();
            self.overruns.loaded(Instant::now());
        }
        self.follow(&slot, cluster_id).await
    }

    /// Whether the source is still what was loaded, or came after it: what else answers under its name must not replace what
    /// may be the last copy. If it is a successor, the mirror switches to it.
    async fn is_of_this_history(
        &self,
        local: &v1::Volume,
        mirror: &v1::MirrorOf,
    ) -> Result<(), Failed> {
        let theirs = self.source.get_volume(&self.names.source).await?;
        self.expect_room_for(&theirs)?;
        let cluster = self.source.status().await?.cluster_id;
        let (head, _) = self.head(VolumeId(local.id))?;
        let epochs = self.target.epochs(VolumeId(local.id));
        let mirrored = Mirrored {
            cluster: self.target.cluster_id().unwrap_or_default(),
            head,
            epochs: epochs.as_deref(),
            of: mirror,
            recorded: self.resolved.source.as_ref(),
        };
        let there = format!("the volume `{}` of {}", self.names.source, self.names.url);
        // A refusal comes before the slot is asked for: if that were lost later, the mirror would reload.
        let verdict = mirrored.judge(&theirs, cluster);
        let rejection = match verdict {
            Source::Circular => Failed::Refused,
            _ => Failed::other_history,
        };
        Err(rejection(match verdict {
            Source::Same if !has_other_bucket(local, &theirs) => {
                return self.record_address(local, mirror).await;
            }
            Source::Same | Source::Successor => {
                let is_successor = matches!(verdict, Source::Successor);
                return self.switch(local, theirs, cluster, is_successor).await;
            }
            Source::Forked(fork) => format!(
                "source: {there} has continued from {fork} without this cluster's changes up to \
                 {head}; `heliofs mirror rejoin` exports those changes and follows it, and `heliofs \
                 mirror reload` drops them"
            ),
            Source::Circular => format!("source: {there} is a mirror of this one"),
            Source::Unrelated => format!(
                "source: {there} belongs to cluster {cluster:08x} instead of {:08x}, and was not \
                 promoted there: it is not the volume that was mirrored; if it is the right one, \
                 load it with `heliofs mirror reload`",
                mirror.source_cluster
            ),
        }))
    }

    pub(crate) async fn slot(
        &self,
        cluster_id: u32,
        reset: bool,
    ) -> Result<v1::MirrorSlot, Failed> {
        let ask = v1::CreateSlotRequest {
            volume: self.names.source.clone(),
            mirror: self.names.slot.clone(),
            log_bytes_max: self.names.log_bytes_max,
            cluster_id,
            reset,
        };
        Ok(self.source.create_slot(ask).await?)
    }

    async fn follow(
        &mut self,
        slot: &v1::MirrorSlot,
        cluster_id: u32,
    ) -> Result<std::convert::Infallible, Failed> {
        let volume = VolumeId(slot.volume);
        self.says.volume = volume.0;
        // Changes that were made while this mirror was down come before the entries that need them.
        let theirs = self.upstream.settings.sync(&self.link(), volume).await?;
        // The lag behind a source that is a mirror itself is not known before this.
        self.upstream.hear_of_chain(&self.link(), &theirs).await?;
        self.kept_from = slot.oldest.map(Position::from).unwrap_or_default();
        let (news, heard) = watch::channel(SlotNews::Kept {
            paused: slot.paused,
            heard: None,
            fence: None,
        });
        let (source, target) = (self.source.clone(), self.target.clone());
        let url = format!("{}/{}", target.url(), self.names.local);
        let slot = (self.names.slot.clone(), url);
        let reports = report::run(source, target.as_ref(), volume, slot, cluster_id, news);
        tokio::select! {
            failed = self.replay(volume, heard) => failed,
            () = reports => Err(Failed::retry("progress reporting stopped")),
        }
    }

    /// Frames in, proposals out.
    async fn replay(
        &mut self,
        volume: VolumeId,
        mut news: watch::Receiver<SlotNews>,
    ) -> Result<std::convert::Infallible, Failed> {
        let load = self
            .found()
            .and_then(|found| found.mirror)
            .map_or(0, |m| m.load);
        let mut under_way = None;
        let outcome = self.pump(volume, load, &mut news, &mut under_way).await;
        // What is proposed must be settled before anything else is: the next turn begins where the log does.
        OptionFuture::from(under_way).await;
        let is_heard = self
            .lag
            .silence(Instant::now())
            .is_some_and(|it| it <= CUT_OFF);
        if is_heard && matches!(outcome, Err(Failed::Load(_))) {
            self.overrun_at = Some(self.head(volume)?.0);
        }
        outcome
    }

    async fn pump(
        &mut self,
        volume: VolumeId,
        load: u64,
        news: &mut watch::Receiver<SlotNews>,
        under_way: &mut Option<BoxFuture<'static, Proposed>>,
    ) -> Result<std::convert::Infallible, Failed> {
        let (after, time) = self.head(volume)?;
        self.lag.applied(after, time);
        let mut reader: Option<Reader> = None;
        // What the readers before it have received.
        let mut before = Traffic::default();
        let mut plan = Plan::new(volume);
        let mut beyond: Option<UpgradeMe> = None;
        let mut ticks = tokio::time::interval(SAY_EVERY);
        let mut waiting: VecDeque<v1::ChangelogFrame> = VecDeque::new();
        loop {
            let slot = news.borrow_and_update().clone();
            let needs_space = self.target.replay_needs_space(volume);
            let paused = match slot {
                SlotNews::Kept {
                    paused,
                    heard,
                    fence,
                } => {
                    if let Some(fence) = fence {
                        self.refresh_fence(volume, *fence).await?;
                    }
                    let paused = paused || needs_space;
                    if let Some(heard) = heard {
                        self.lag.told(heard.head, heard.clock, heard.at, paused);
                    }
                    paused
                }
                SlotNews::Lost(why) => return Err(Failed::Load(why)),
            };
            if paused && reader.is_some() {
                // What has arrived is dropped; it comes again.
                reader = None;
                waiting.clear();
                plan = Plan::new(volume);
            }
            if !paused && reader.is_none() && under_way.is_none() {
                let (after, time) = self.head(volume)?;
                before = Traffic {
                    received: self.says.stream_bytes,
                    plain: self.says.stream_plain_bytes,
                };
                reader = Some(Reader::start(&self.source, &self.names.source, after, time));
            }
            while let Some(frame) = waiting.pop_front() {
                self.heard(&frame);
                if beyond.is_none()
                    && let Err(upgrade) = plan.take(frame)
                {
                    beyond = Some(upgrade);
                }
            }
            // Everything that waits here was committed at the source before whoever holds asks it how far it is.
            let limit = self.target.replay_limit(volume);
            // At the end of a chain, compacted files would be unreadable until the middle has
            // copied their new objects, and lost with it.
            let copied = self.upstream.chain.lock().copied();
            self.waits_at = copied.and_then(|it| plan.before_move_after(it));
            let limit = limit.into_iter().chain(self.waits_at).min();
            if under_way.is_none() && plan.needs_other_records(|| self.target.beat(volume)) {
                let why = "the source has begun its next epoch with other records";
                return Err(Failed::Load(why.to_owned()));
            }
            // One at a time: a leader that misses its majority for a moment refuses one proposal and takes the next, and a gap stops
            // the mirror.
            if under_way.is_none()
                && let Some(replay) = plan.pop(limit)
            {
                if replay.entries.iter().any(is_seal) {
                    // A planned promotion waits for this entry, so it cannot miss a change.
                    self.upstream.settings.sync(&self.link(), volume).await?;
                }
                self.says.proposals += 1;
                let target = self.target.clone();
                *under_way = Some(Box::pin(async move {
                    let entries = replay.entries.len();
                    let answer = target.propose(Item::Replay(replay)).await;
                    Proposed { entries, answer }
                }));
            }
            if let Some(UpgradeMe(why)) = &beyond
                && plan.is_empty()
                && under_way.is_none()
            {
                return Err(Failed::Upgrade(why.clone()));
            }
            let room = beyond.is_none() && !plan.is_full();
            tokio::select! {
                Some(proposed) = OptionFuture::from(under_way.as_mut()) => {
                    *under_way = None;
                    self.settle(volume, proposed)?;
                }
                frame = next(&mut reader), if room => {
                    waiting.push_back(frame?);
                    // What came meanwhile shares a proposal.
                    if let Some(reader) = &mut reader {
                        while waiting.len() < FRAMES_MAX && let Ok(Ok(frame)) = reader.frames.try_recv() {
                            waiting.push_back(frame);
                        }
                        self.says.peer.clone_from(&reader.peer.borrow());
                        let traffic = *reader.traffic.borrow();
                        self.says.stream_bytes = before.received + traffic.received;
                        self.says.stream_plain_bytes = before.plain + traffic.plain;
                    }
                }
                _ = ticks.tick() => self.look(volume, load, paused, needs_space)?,
                changed = news.changed() => if changed.is_err() {
                    return Err(Failed::retry("progress reporting stopped"));
                },
            }
        }
    }

    /// The source may have got another fence store, or none, after the volume was loaded: a promotion must ask the right one.
    async fn refresh_fence(&self, volume: VolumeId, fence: v1::SourceFence) -> Result<(), Failed> {
        let Some(known) = self.found() else {
            return Ok(());
        };
        if known.fence == fence.store {
            return Ok(());
        }
        tracing::info!(
            volume = self.names.local,
            "the source's fence store has changed"
        );
        let changed = Op::VolumeFence(v1::VolumeFence {
            volume: volume.0,
            fence: fence.store,
            of_source: true,
        });
        let item = Item::Local(v1::LocalCommand { op: Some(changed) });
        match self.target.propose(item).await? {
            Answered::Done => Ok(()),
            Answered::Refused(why) => Err(Failed::retry(why)),
            other => Err(unexpected(&other)),
        }
    }

    fn heard(&mut self, frame: &v1::ChangelogFrame) {
        if let Some(head) = &frame.head {
            let position = head.position.map(Position::from).unwrap_or_default();
            self.lag
                .heard(position, UnixNanos(head.now), Instant::now());
        }
    }

    pub(crate) fn head(&self, volume: VolumeId) -> Result<(Position, UnixNanos), Failed> {
        let head = self.target.head(volume);
        head.ok_or_else(|| Failed::retry("the volume no longer exists in the mirror"))
    }

    fn settle(&mut self, volume: VolumeId, proposed: Proposed) -> Result<(), Failed> {
        match proposed.answer? {
            Answered::Replayed(_) => {
                self.says.replayed += proposed.entries as u64;
                let (applied, time) = self.head(volume)?;
                self.lag.applied(applied, time);
                Ok(())
            }
            // The state has noted why, or somebody loads the volume anew: the next turn sees which.
            Answered::Refused(why) => Err(Failed::retry(why)),
            other => Err(unexpected(&other)),
        }
    }

    /// Now and then: is all as it should be?
    fn look(
        &mut self,
        volume: VolumeId,
        load: u64,
        paused: bool,
        needs_space: bool,
    ) -> Result<(), Failed> {
        let mirror = self.found().and_then(|found| found.mirror);
        if mirror.is_none_or(|m| m.load != load || m.state() != MirrorState::Following) {
            return Err(Failed::retry("the volume is being reloaded"));
        }
        let regions = self.target.regions(volume);
        let current = self.upstream.sources.current(&self.names.local);
        if regions.source != self.resolved.source
            || regions.token != self.resolved.token
            || current.is_some_and(|it| it.url != self.names.url)
        {
            return Err(Failed::retry("switching to the new source"));
        }
        if self.upstream.take_bucket_change() {
            return Err(Failed::retry("switching to the source's new bucket"));
        }
        if let Some(position) = self.target.diverged(volume) {
            return Err(Failed::Diverges(format!(
                "the digest at position {position} is not the source's: the records of this \
                 mirror's leader have diverged; see `heliofs mirror verify`, and reload with \
                 `heliofs mirror reload`"
            )));
        }
        let (applied, time) = self.head(volume)?;
        self.lag.applied(applied, time);
        self.overruns
            .at(Instant::now(), applied, self.lag.source_head());
        let silence = self.lag.silence(Instant::now());
        let is_heard = silence.is_some_and(|silence| silence <= CUT_OFF);
        let stalled = self.upstream.stalled();
        if let Some(Stalled {
            doing,
            obstacle,
            why,
        }) = stalled.filter(|it| it.doing != Doing::CutOff || !is_heard)
        {
            self.say_because(doing, obstacle, why);
            return Ok(());
        }
        self.log_silence(!paused && silence.is_some_and(|silence| silence > CUT_OFF));
        match (paused, silence) {
            _ if needs_space => self.say(
                Doing::Waiting,
                "the metadata disks are nearly full; free some space, or run `heliofs mirror \
                 worker` to release the small writes that they keep",
            ),
            (true, _) => self.say(Doing::Paused, "by an operator at the source"),
            (false, Some(silence)) if silence > CUT_OFF => {
                let why = format!("no contact with the source for {} s", silence.as_secs());
                self.say_because(Doing::CutOff, MirrorObstacle::SourceUnreachable, why);
            }
            (false, _) if applied < self.kept_from => {
                self.say(
                    Doing::CatchingUp,
                    "applying the changes made while the mirror was not following",
                );
            }
            (false, None) => self.say(Doing::Starting, "no contact with the source yet"),
            (false, Some(_)) if self.waits_at == Some(applied) => self.say(
                Doing::Following,
                "waiting until the source's bucket has the objects of a compaction or of small writes",
            ),
            (false, Some(_)) => self.say(Doing::Following, ""),
        }
        Ok(())
    }

    /// Logs when the source falls silent, and when it comes back.
    fn log_silence(&self, is_cut_off: bool) {
        if is_cut_off == (self.says.doing() == Doing::CutOff) {
            return;
        }
        let (volume, source) = (&self.names.local, self.source.peers().join(", "));
        match is_cut_off {
            true => tracing::warn!(
                volume,
                source,
                "the source does not respond; the mirror serves its current data and resumes \
                 automatically"
            ),
            false => tracing::info!(volume, source, "the source responds again"),
        }
    }

    async fn stop(&self, why: &str) {
        let stopped = self.found().and_then(|found| found.mirror);
        if stopped.is_none_or(|mirror| mirror.state() != MirrorState::Following) {
            return;
        }
        let stop = Op::MirrorStop(v1::MirrorStop {
            volume: self.says.volume,
            reason: why.to_owned(),
            reload: false,
        });
        let item = Item::Local(v1::LocalCommand { op: Some(stop) });
        if let Err(error) = self.target.propose(item).await {
            // The next leader meets the same.
            tracing::warn!(volume = self.names.local, %error, "cannot record that the mirror has stopped");
        }
    }

    pub(crate) fn say(&mut self, doing: Doing, detail: impl Into<String>) {
        self.say_because(doing, MirrorObstacle::Unspecified, detail);
    }

    fn say_because(&mut self, doing: Doing, obstacle: MirrorObstacle, detail: impl Into<String>) {
        self.says.set_obstacle(obstacle);
        *self.upstream.doing.lock() = doing;
        doing.name().clone_into(&mut self.says.doing);
        self.says.detail = detail.into();
        self.say_again();
    }

    pub(crate) fn say_again(&mut self) {
        if self.says.volume == 0 {
            return;
        }
        let now = Instant::now();
        let volume = VolumeId(self.says.volume);
        let (applied, time) = self.target.head(volume).unwrap_or_default();
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.says.source_head = self.lag.source_head().map(Into::into);
        self.says.lag_entries = self.lag.entries(applied);
        // A leader that has not heard of the source yet knows when what it shows was committed, by the source's clock, and no more.
        // The heartbeats of a demoted source say nothing about the age of the data either.
        let is_left_behind = self
            .upstream
            .stalled()
            .is_some_and(|it| it.doing != Doing::CutOff);
        let age = self.lag.age(now).filter(|_| !is_left_behind);
        let age = age.unwrap_or_else(|| lag_estimate(time, clock()));
        self.says.lag_ms = millis(age);
        self.says.applied = Some(applied.into());
        self.says.contact_ms = self.lag.contact(now).map(millis);
        self.says.source_nodes = self.source.learned();
        let heard = self.upstream.heard();
        (self.says.keepers, self.says.former_bucket) = (heard.keepers, heard.former_bucket);
        (self.says.lacks_writer, self.says.is_circular) = (heard.lacks_writer, heard.is_circular);
        self.upstream.chain.lock().add_to(&mut self.says, now);
        self.target.publish(self.says.clone());
    }
}

/// What an operator reads when copies come too late.
fn overrun(slot: &v1::MirrorSlot, rest: Duration) -> String {
    format!(
        "the source repeatedly wrote more than its log retains for this mirror ({} bytes) during \
         or soon after a load: it needs a larger --mirror-log-cap; the last loaded copy is \
         served, and another is loaded within {} min",
        slot.log_bytes_max,
        rest.as_secs() / 60 + 1
    )
}

fn clock() -> UnixNanos {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    UnixNanos(i64::try_from(since_1970.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX))
}

/// A proposal's end.
struct Proposed {
    entries: usize,
    answer: Result<Answered, TargetError>,
}

/// Reads the changelog in a task of its own: a search for a replica must not begin anew at every tick.
struct Reader {
    frames: mpsc::Receiver<Result<v1::ChangelogFrame, ClusterError>>,
    peer: watch::Receiver<String>,
    traffic: watch::Receiver<Traffic>,
    stop: CancellationToken,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Reader {
    fn start(source: &Cluster, volume: &str, after: Position, time: UnixNanos) -> Self {
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let (peer_sender, peer) = watch::channel(String::new());
        let (traffic_sender, traffic) = watch::channel(Traffic::default());
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let mut follower = source.follow(volume, after, true).committed_at(time);
        tokio::spawn(async move {
            let read = async {
                loop {
                    let frame = match follower.next_frame().await {
                        Ok(Some(frame)) => Ok(frame),
                        Ok(None) => return,
                        // Nobody answers: this is what mirrors are for. Everything else is for the follower to judge.
                        Err(
                            error @ (ClusterError::NoNode { .. } | ClusterError::NoLeader { .. }),
                        ) => {
                            tracing::debug!(%error, "the source is unreachable");
                            continue;
                        }
                        Err(error) => Err(error),
                    };
                    // Nobody needs to be woken for it.
                    traffic_sender.send_replace(follower.traffic());
                    peer_sender.send_if_modified(|peer| {
                        let now = follower.peer().unwrap_or_default();
                        let changed = peer != now;
                        now.clone_into(peer);
                        changed
                    });
                    let ends = frame.is_err();
                    if sender.send(frame).await.is_err() || ends {
                        return;
                    }
                }
            };
            tokio::select! {
                () = stopped.cancelled() => {}
                () = read => {}
            }
        });
        Self {
            frames,
            peer,
            traffic,
            stop,
        }
    }
}

/// The next frame; never, without a reader.
async fn next(reader: &mut Option<Reader>) -> Result<v1::ChangelogFrame, Failed> {
    match reader {
        None => std::future::pending().await,
        Some(reader) => match reader.frames.recv().await {
            Some(Ok(frame)) => Ok(frame),
            Some(Err(ClusterError::Invalid(why))) => {
                Err(Failed::Diverges(format!("the source's changelog: {why}")))
            }
            Some(Err(error)) => Err(error.into()),
            None => Err(Failed::retry("the source closed the changelog stream")),
        },
    }
}

/// Whether the entry makes a planned promotion final.
fn is_seal(entry: &v1::ChangelogEntry) -> bool {
    let op = entry.command.as_ref().and_then(|it| it.op.as_ref());
    matches!(op, Some(v1::command::Op::EpochBegin(begin)) if begin.epoch == 0)
}
