//! Calls about mirrors: slots at the source; status, waiting and reloading at the mirror.

use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::{Position, SegmentId, SessionId, UnixNanos, VolumeId};
use heliofs_proto::mirror::{Doing, lag_estimate};
use heliofs_proto::task::spawn_boxed;
use heliofs_proto::v1::{self, change_slot_request, local_command::Op, slot_change};
use meta_core::{Corruption, query};
use meta_leader::clock::now;
use meta_leader::gather::{self, Stop};
use tokio::time::Instant;
use tonic::{Response, Status};

use super::admin::{AdminService, check_name, done, unexpected};
use super::backups::MIRROR_BACKUPS;
use super::checks::{Answer, internal, no_volume};
use super::status;
use crate::drivers::slots::bytes_from;
use crate::levels::REPLICA_USES;
use crate::proposer::LocalReply;
use crate::regions;
use crate::sessions::hub::VolumeSessions;
use crate::sessions::{Context, demand};

/// While a bucket is waited for it is looked at this often.
const COPIES_LOOK: Duration = Duration::from_millis(50);

/// One wait lasts at most this long; clients ask again.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// Sessions read from the records at once.
const SESSIONS_PAGE: usize = 1000;

/// Missing segments looked at for one answer.
const LISTED_MAX: usize = 4096;

/// Which mounts hold a hand-over up, for clients that read no more than an error.
fn told(unstored: &[v1::Unstored]) -> String {
    let each = unstored.iter().map(|mount| {
        let (host, mount_point, why) = (&mount.host, &mount.mount_point, &mount.why);
        format!("the mount {host}:{mount_point} has not flushed its writes ({why})")
    });
    each.collect::<Vec<_>>().join("; ")
}

fn no_slot(volume: &str, mirror: &str) -> Status {
    Status::not_found(format!("volume `{volume}` has no slot `{mirror}`"))
}

fn no_mirror(volume: &str) -> Status {
    Status::failed_precondition(format!("volume `{volume}` is not a mirror"))
}

impl AdminService {
    async fn named_now(&self, name: &str) -> Result<v1::Volume, Status> {
        self.ctx.catch_up().await?;
        self.named(name)
    }

    fn complete(&self, volume: VolumeId) -> Result<Position, Status> {
        regions::complete(&self.ctx.state, &self.ctx.mirrors, volume).map_err(internal)
    }

    pub(super) async fn slot_created(&self, ask: v1::CreateSlotRequest) -> Answer<v1::MirrorSlot> {
        check_name(&ask.mirror)?;
        let volume = self.named_now(&ask.volume).await?;
        if self.hold(volume.id.into(), &ask.mirror)?.is_some() {
            let why = format!(
                "`{}` is the name of a held dump: choose another one",
                ask.mirror
            );
            return Err(Status::invalid_argument(why));
        }
        let create = v1::SlotCreate {
            slot: Some(v1::MirrorSlot {
                volume: volume.id,
                name: ask.mirror.clone(),
                log_bytes_max: ask.log_bytes_max,
                cluster_id: ask.cluster_id,
                ..Default::default()
            }),
            reset: ask.reset,
        };
        match self.change(&ask.volume, Op::SlotCreate(create)).await? {
            LocalReply::Slot(slot, created) => {
                if created {
                    tracing::info!(
                        volume = ask.volume,
                        mirror = ask.mirror,
                        "a slot was created"
                    );
                }
                Ok(Response::new(*slot))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn slots_listed(
        &self,
        ask: v1::ListSlotsRequest,
    ) -> Answer<v1::ListSlotsResponse> {
        self.ctx.catch_up().await?;
        let volumes = match ask.volume.as_str() {
            "" => self.ctx.state.volumes(),
            name => vec![self.named(name)?],
        };
        let now = now();
        let mut slots = Vec::new();
        for volume in volumes {
            let id = VolumeId(volume.id);
            let head = self.ctx.state.position(id).map(Into::into);
            for slot in self.ctx.state.slots(id).into_iter().chain(self.holds(id)?) {
                let index = match slot.invalid.is_empty() {
                    true => self.ctx.state.slot_index(&slot).map_err(internal)?,
                    false => None,
                };
                let doing = self.ctx.mirrors.just_announced(&slot).map(|it| it.doing);
                slots.push(v1::SlotStatus {
                    volume: volume.name.clone(),
                    head,
                    log_bytes: index.map_or(0, |index| bytes_from(&self.raft.log, index)),
                    silent_ms: u64::try_from((now - slot.reported) / 1_000_000).unwrap_or(0),
                    doing: doing.map_or("", Doing::name).to_owned(),
                    slot: Some(slot),
                });
            }
        }
        Ok(Response::new(v1::ListSlotsResponse { slots }))
    }

    pub(super) async fn slot_changed(
        &self,
        ask: v1::ChangeSlotRequest,
    ) -> Answer<v1::ChangeSlotResponse> {
        let volume = self.named_now(&ask.volume).await?;
        let is_deletion = matches!(ask.change, Some(change_slot_request::Change::Delete(_)));
        let was_held = is_deletion && self.release_hold(volume.id.into(), &ask.mirror).await?;
        let change = match ask.change {
            Some(change_slot_request::Change::Pause(pause)) => slot_change::Change::Pause(pause),
            Some(change_slot_request::Change::Delete(_)) => slot_change::Change::Delete(true),
            None => return Err(Status::invalid_argument("no change was specified")),
        };
        let change = v1::SlotChange {
            volume: volume.id,
            name: ask.mirror.clone(),
            change: Some(change),
        };
        match self.change(&ask.volume, Op::SlotChange(change)).await? {
            LocalReply::Slot(..) | LocalReply::Done => Ok(Response::new(v1::ChangeSlotResponse {})),
            LocalReply::NoSuchSlot if was_held => Ok(Response::new(v1::ChangeSlotResponse {})),
            LocalReply::NoSuchSlot => Err(no_slot(&ask.volume, &ask.mirror)),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn slot_reported(&self, report: v1::SlotReport) -> Answer<v1::MirrorSlot> {
        let (volume, mirror) = (report.volume, report.name.clone());
        let core_level = report.core_level;
        if !report.url.is_empty() {
            super::regions::check_url(&report.url)?;
        }
        match self.change(volume, Op::SlotReport(report)).await? {
            LocalReply::Slot(slot, _) => {
                self.ctx.core_levels.reported(&slot, core_level);
                let head = self.ctx.state.position(VolumeId(slot.volume));
                let volume = self.ctx.state.volume(VolumeId(slot.volume));
                Ok(Response::new(v1::MirrorSlot {
                    fence: volume.map(|volume| v1::SourceFence {
                        store: volume.fence,
                    }),
                    head: head.map(Into::into),
                    now: now(),
                    ..*slot
                }))
            }
            LocalReply::NoSuchSlot => Err(no_slot(&volume.to_string(), &mirror)),
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn mirrors_shown(
        &self,
        ask: v1::MirrorStatusRequest,
    ) -> Answer<v1::MirrorStatusResponse> {
        self.ctx.catch_up().await?;
        self.ctx.check_lead()?;
        let mut unmirrored = self.ctx.mirrors.unmirrored();
        let volumes = match ask.volume.as_str() {
            "" => self.ctx.state.volumes(),
            name if self.ctx.state.is_away(name) => {
                return Err(Status::not_found(format!(
                    "the mirror `{name}` was destroyed here; `heliofs mirror reload` creates it \
                     again"
                )));
            }
            name => {
                let problem = std::mem::take(&mut unmirrored)
                    .into_iter()
                    .rfind(|it| it.name == name || it.name.is_empty());
                vec![self.named(name).map_err(|absent| match problem {
                    Some(it) => {
                        Status::not_found(format!("volume `{name}` is not mirrored: {}", it.why))
                    }
                    None => absent,
                })?]
            }
        };
        let mirrors = volumes.into_iter().filter_map(|volume| {
            let id = VolumeId(volume.id);
            if volume.mirror.is_none() && volume.second.is_none() {
                return None;
            }
            let (applied, time) = self.ctx.state.head(id).unwrap_or_default();
            let unmeasured = |doing, detail: &str| v1::MirrorStatus {
                lag_ms: lag_estimate(time, UnixNanos(now())).as_millis() as u64,
                ..v1::MirrorStatus::of(doing, detail)
            };
            let told = match &volume.mirror {
                Some(mirror) if mirror.drill => unmeasured(Doing::Drill, &mirror.reason),
                Some(mirror) if mirror.was_handed_over() && !mirror.reload => {
                    unmeasured(Doing::HandedOver, &mirror.reason)
                }
                Some(_) => self.ctx.mirrors.status(id).unwrap_or_else(|| {
                    unmeasured(
                        Doing::Starting,
                        "the leader has not found it at a source yet; if that lasts, check \
                         --mirror-of, or name the source with `heliofs mirror rejoin`",
                    )
                }),
                // It is written here, and its bucket may still lack something.
                None => v1::MirrorStatus::of(Doing::Promoted, ""),
            };
            // Records that can't be read are told by whoever reads them.
            let sessions = self.ctx.hub.volume(id).ok().flatten();
            let copy_clients = sessions
                .as_ref()
                .map(|it| it.soft().copies.clients() as u64);
            let copy_error = sessions.as_ref().and_then(|it| it.soft().copies.error());
            let mut copies = self.ctx.state.copy_state(id);
            // A promotion waits until this is 0.
            if let Some(copies) = copies.as_mut().filter(|_| self.ctx.mirrors.is_restored(id)) {
                copies.kept_inline_bytes = 0;
            }
            // A new leader has only the record until the source responds.
            let regions = self.ctx.state.regions(id).upstream;
            let recorded = (!regions.is_empty()).then(|| v1::Upstream {
                regions,
                ..Default::default()
            });
            let (leased, copiers) = sessions.map_or((0, 0), |sessions| {
                let soft = sessions.soft();
                (soft.copies.segments.len(), soft.copies.segments.holders())
            });
            Some(v1::MirrorStatus {
                volume: volume.id,
                comparison: self.ctx.mirrors.comparison(&volume.name),
                name: volume.name,
                mirror: volume.mirror,
                applied: Some(applied.into()),
                applied_time: time.0,
                complete: self.complete(id).ok().map(Into::into),
                upstream: told.upstream.clone().or(recorded),
                copy_stalled_ms: self.ctx.mirrors.copy_stalled(id).as_millis() as u64,
                copy_error: copy_error.unwrap_or_default(),
                copies,
                copies_leased: leased as u64,
                copiers: copiers as u64,
                successor_epoch: self.ctx.state.regions(id).source.map_or(0, |it| it.epoch),
                copy_clients,
                keepers: regions::keepers(&self.ctx, id),
                digests_agreed: self.ctx.state.beats_agreed(id),
                diverged: self.ctx.state.diverged(id).map(Into::into),
                ..told
            })
        });
        let mirrors: Vec<_> = mirrors.collect();
        if mirrors.is_empty() && !ask.volume.is_empty() {
            return Err(no_mirror(&ask.volume));
        }
        Ok(Response::new(v1::MirrorStatusResponse {
            mirrors,
            unmirrored,
            several_sources: self.ctx.mirrors.has_several_sources(),
        }))
    }

    /// Waits for a position on the leader, which is where reads are answered.
    pub(super) async fn position_awaited(
        &self,
        ask: v1::MirrorWaitRequest,
    ) -> Answer<v1::MirrorWaitResponse> {
        let volume = self.named_now(&ask.volume).await?;
        self.ctx.check_lead()?;
        let id = VolumeId(volume.id);
        let wanted = ask.position.map(Position::from).unwrap_or_default();
        let wait = Duration::from_millis(ask.wait_ms.into()).min(WAIT_MAX);
        let until = Instant::now() + wait;
        let mut rung = self.applies.subscribe();
        loop {
            rung.borrow_and_update();
            self.ctx.check_history(id, wanted)?;
            if ask.data && self.ctx.state.is_on_demand(id) {
                return Err(Status::invalid_argument(format!(
                    "`{}` copies on demand, so its replica bucket never becomes complete: use \
                     `heliofs warmup --replica`, or run `heliofs mirror bucket --copy all`",
                    ask.volume
                )));
            }
            let mirror = self.ctx.state.mirror(id);
            let is_mirror = mirror.as_ref().is_some_and(|it| !it.was_handed_over());
            let loading = mirror.is_some_and(|mirror| mirror.state() == v1::MirrorState::Loading);
            let applied = self.ctx.position_of(id);
            let complete = match ask.data {
                true => self.shown_complete(id)?,
                false => applied,
            };
            // Such a mirror may have another history than its source, with the same positions.
            let status = self.ctx.mirrors.status(id).filter(|_| is_mirror);
            let apart = status.filter(|it| matches!(it.doing(), Doing::Refused | Doing::Stopped));
            let reached = !loading && apart.is_none() && applied >= wanted && complete >= wanted;
            // Copies are reported without a command of the volume, which alone would ring.
            let look_at = match ask.data {
                true => until.min(Instant::now() + COPIES_LOOK),
                false => until,
            };
            let late = !reached
                && match tokio::time::timeout_at(look_at, rung.changed()).await {
                    Ok(Ok(())) => false,
                    Ok(Err(_)) => true,
                    Err(_) => look_at >= until,
                };
            if let Some(status) = apart.filter(|_| late && applied >= wanted) {
                return Err(Status::failed_precondition(format!(
                    "`{}` does not follow its source, so its position proves nothing: {}",
                    ask.volume, status.detail
                )));
            }
            if reached {
                self.await_readers(id, applied).await?;
            }
            if reached || late {
                return Ok(Response::new(v1::MirrorWaitResponse {
                    reached,
                    applied: Some(applied.into()),
                    complete: Some(complete.into()),
                }));
            }
        }
    }

    /// The complete position, or the earlier one that mounts with `--mirror-read complete` still show.
    fn shown_complete(&self, id: VolumeId) -> Result<Position, Status> {
        let complete = self.complete(id)?;
        let sessions = self.ctx.hub.volume(id);
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume's sessions", &found))?;
        let pin = sessions.and_then(|sessions| {
            let soft = sessions.soft();
            soft.pin().filter(|_| soft.has_pinned_stream())
        });
        Ok(pin.map_or(complete, |pin| pin.position().min(complete)))
    }

    /// Waits until no mount can miss `position` because of a read lease.
    async fn await_readers(&self, id: VolumeId, position: Position) -> Result<(), Status> {
        let sessions = self.ctx.hub.volume(id);
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume's sessions", &found))?;
        let not_ready = || Status::unavailable("the volume's sessions are being reset; try again");
        let sessions = sessions.ok_or_else(not_ready)?;
        let current = sessions.read_leases_current(position);
        let waited = tokio::time::timeout(3 * self.ctx.hub.timings().lease, current).await;
        waited.map_err(|_| not_ready())
    }

    pub(super) async fn demoted(
        &self,
        ask: v1::DemoteVolumeRequest,
    ) -> Answer<v1::DemoteVolumeResponse> {
        let volume = self.named_now(&ask.volume).await?;
        let mirror = volume.mirror.as_ref();
        let refuse = |why| Status::failed_precondition(format!("volume `{}` {why}", ask.volume));
        if ask.undo && !mirror.is_none_or(v1::MirrorOf::was_handed_over) {
            return Err(refuse("is a mirror: there is nothing to take back"));
        }
        if ask.undo && mirror.is_some_and(|mirror| mirror.sealed) {
            return Err(refuse("was handed over permanently"));
        }
        if ask.seal && !mirror.is_some_and(v1::MirrorOf::was_handed_over) {
            return Err(refuse(
                "is not handed over: the handover was already taken back",
            ));
        }
        let sessions = self.ctx.hub.volume(VolumeId(volume.id));
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume's sessions", &found))?;
        let (stop, unstored) = match ask.undo || ask.seal {
            true => (None, Vec::new()),
            false => self.last_call(&ask, mirror, sessions.as_ref()).await?,
        };
        if stop.is_some() && !unstored.is_empty() && !ask.lose_unstored {
            return match ask.reads_unstored {
                true => Ok(Response::new(v1::DemoteVolumeResponse {
                    position: None,
                    unstored,
                })),
                false => Err(Status::failed_precondition(format!(
                    "{}: nothing was changed",
                    told(&unstored)
                ))),
            };
        }
        let demote = v1::VolumeDemote {
            volume: volume.id,
            successor: ask.successor,
            hand_over: ask.hand_over,
            undo: ask.undo,
            at: ask.at,
            seal: ask.seal,
            reason: ask.reason,
        };
        let (service, undo) = (self.clone(), ask.undo);
        // By itself: whoever asks may give up, and the volume be handed over all the same.
        let demoted = spawn_boxed(async move {
            let demoted = service.propose_local(Op::VolumeDemote(demote)).await;
            if let Some(stop) = stop
                && demoted.is_ok()
            {
                stop.for_good();
            }
            if let Some(sessions) = sessions
                && undo
            {
                sessions.soft().grant_directories_again();
            }
            demoted
        });
        match demoted.await.map_err(internal)?? {
            LocalReply::Replayed(position) => {
                let outcome = match (ask.undo, ask.seal) {
                    (true, _) => "taken back",
                    (false, true) => "handed over permanently",
                    (false, false) => "demoted",
                };
                tracing::warn!(volume = ask.volume, %position, "the volume was {outcome}");
                Ok(Response::new(v1::DemoteVolumeResponse {
                    position: Some(position.into()),
                    unstored,
                }))
            }
            LocalReply::NoSuchVolume => Err(no_volume(ask.volume)),
            other => Err(unexpected(&other)),
        }
    }

    /// Has mounts store what they hold back, before the volume is written elsewhere; those that have not. Of one that is written here
    /// nothing is held back from then on, as long as the first part lives.
    async fn last_call(
        &self,
        ask: &v1::DemoteVolumeRequest,
        mirror: Option<&v1::MirrorOf>,
        sessions: Option<&Arc<VolumeSessions>>,
    ) -> Result<(Option<Stop>, Vec<v1::Unstored>), Status> {
        // Until its soft state is in place a new leader does not know who holds what.
        let sessions = sessions
            .ok_or_else(|| status::not_leader(self.ctx.leadership.borrow().other_leader()))?;
        let wait = match ask.wait_ms {
            0 => WAIT_MAX,
            millis => Duration::from_millis(millis.into()),
        };
        let now = std::time::Instant::now();
        if mirror.is_none() {
            tokio::select! {
                (stop, unstored) = Stop::begin(sessions, now + wait) => {
                    if stop.is_void() {
                        return Err(status::not_leader(self.ctx.leadership.borrow().other_leader()));
                    }
                    return Ok((Some(stop), unstored));
                }
                // From then on no mount can flush and no session expires, so waiting is futile.
                superseded = self.until_superseded(&ask.volume), if !ask.hand_over => superseded?,
            }
        }
        if ask.hand_over {
            // Once more.
            return Ok((None, Vec::new()));
        }
        // It takes no more: whoever asks is told what is left.
        let until = (now + wait).min(std::time::Instant::now() + WAIT_MAX);
        let (_, mut unstored) = gather::store_all(sessions, 0, until).await;
        if mirror.is_some_and(|mirror| !mirror.superseded) {
            // Every mount flushed before the planned promotion. The silent ones have moved to the
            // new source or were unmounted since.
            unstored.retain(|mount| mount.files > 0);
        }
        Ok((None, unstored))
    }

    /// Returns once the volume has learned of a forced promotion elsewhere.
    async fn until_superseded(&self, name: &str) -> Result<(), Status> {
        let mut applied = self.applies.subscribe();
        while !self.named(name)?.mirror.is_some_and(|it| it.superseded) {
            let changed = applied.changed().await;
            changed.map_err(|_| Status::unavailable("the node is stopping"))?;
        }
        Ok(())
    }

    pub(super) async fn promoted(
        &self,
        ask: v1::PromoteMirrorRequest,
    ) -> Answer<v1::PromoteMirrorResponse> {
        let volume = self.named_now(&ask.volume).await?;
        let head = self.ctx.state.position(VolumeId(volume.id));
        let head = head.ok_or_else(|| no_volume(&ask.volume))?;
        let at = ask.at.map_or(head, Position::from);
        // By it the old source finds out that it ended here, too. One that is not at that position yet does not say.
        let beat = self.ctx.state.beat(VolumeId(volume.id));
        let beat = beat.filter(|beat| beat.position.map(Position::from) == Some(at));
        let promote = v1::MirrorPromote {
            digest: beat.map(|beat| beat.digest).unwrap_or_default(),
            volume: volume.id,
            at: Some(at.into()),
            epoch: match ask.epoch {
                0 => at.epoch.0 + 1,
                epoch => epoch,
            },
            fence: ask.fence,
            checks_formers: !ask.forced || ask.has_source_bucket,
        };
        match self.change(&ask.volume, Op::MirrorPromote(promote)).await? {
            LocalReply::Replayed(position) => {
                tracing::warn!(volume = ask.volume, %position, "the mirror was promoted");
                if ask.forced {
                    // Not here: each of them is an entry of the log, and whoever asked waits only so long.
                    let (ctx, id) = (self.ctx.clone(), VolumeId(volume.id));
                    spawn_boxed(async move {
                        if let Err(found) = end_sessions_of_the_source(&ctx, id).await {
                            ctx.damage.report("the source's sessions", &found);
                        }
                    });
                }
                Ok(Response::new(v1::PromoteMirrorResponse {
                    position: Some(position.into()),
                }))
            }
            other => Err(unexpected(&other)),
        }
    }

    pub(super) async fn bucket_set(
        &self,
        ask: v1::SetBucketRequest,
    ) -> Answer<v1::SetBucketResponse> {
        let volume = self.named_now(&ask.volume).await?;
        if ask.on_demand() {
            self.all_know(REPLICA_USES, "replicas on demand").await?;
            let sessions = self.ctx.hub.volume(VolumeId(volume.id)).ok().flatten();
            if sessions.is_some_and(|it| it.soft().has_pinned_stream()) {
                return Err(Status::invalid_argument(format!(
                    "`{}` cannot copy on demand, because a client with --mirror-read complete needs \
                     every object: keep --copy all, or unmount it",
                    ask.volume
                )));
            }
        }
        if ask.inherited.is_some() {
            self.all_know(REPLICA_USES, MIRROR_BACKUPS).await?;
        }
        let set = v1::SecondBucket {
            on_demand: ask.on_demand,
            inherited: ask.inherited,
            volume: volume.id,
            own: ask.own,
            copy_bytes_per_second: ask.copy_bytes_per_second,
            retry: ask.retry,
            emptied: ask.emptied,
        };
        done(self.change(&ask.volume, Op::SecondBucket(set)).await?)?;
        if ask.on_demand == Some(true) && volume.second.is_some() {
            let (ctx, id) = (self.ctx.clone(), VolumeId(volume.id));
            // It reads all missing segments, which takes longer than a caller waits.
            spawn_boxed(async move {
                if let Err(error) = demand::finish_backlog(&ctx, id).await {
                    tracing::warn!(
                        volume = volume.name,
                        ?error,
                        "the nodes may keep data of the former backlog until you repeat --copy on-demand"
                    );
                }
            });
        }
        Ok(Response::new(v1::SetBucketResponse {}))
    }

    pub(super) async fn missing_listed(
        &self,
        ask: v1::ListMissingRequest,
    ) -> Answer<v1::ListMissingResponse> {
        let volume = self.named_now(&ask.volume).await?;
        let max = match ask.segments_max as usize {
            0 => LISTED_MAX,
            max => max.min(LISTED_MAX),
        };
        let (id, after) = (VolumeId(volume.id), SegmentId(ask.after));
        let found = self.ctx.state.all_missing(id, after, max);
        let found = found.map_err(internal)?;
        let end = found.len() < max;
        let after = found.last().map_or(ask.after, |(segment, _)| segment.0);
        let missing = found
            .into_iter()
            .filter(|(_, missing)| !ask.quarantined || !missing.quarantine.is_empty())
            .map(|(segment, missing)| v1::ListedMissing {
                segment: segment.0,
                missing: Some(missing),
            })
            .collect();
        Ok(Response::new(v1::ListMissingResponse {
            missing,
            end,
            after,
        }))
    }

    pub(super) async fn reload(
        &self,
        ask: v1::MirrorReloadRequest,
    ) -> Answer<v1::MirrorReloadResponse> {
        self.ctx.catch_up().await?;
        if self.ctx.state.is_away(&ask.volume) {
            let wanted = v1::MirrorWanted { name: ask.volume };
            return match self.propose_local(Op::MirrorWanted(wanted)).await? {
                // Somebody else has asked for it, too.
                LocalReply::Done | LocalReply::NoSuchVolume => {
                    Ok(Response::new(v1::MirrorReloadResponse {}))
                }
                other => Err(unexpected(&other)),
            };
        }
        let volume = self.named(&ask.volume)?;
        let mirror = volume.mirror.ok_or_else(|| no_mirror(&ask.volume))?;
        // A load that broke off goes on with the same source only: that another one is right must be said.
        if mirror.state() == v1::MirrorState::Loading || mirror.reload {
            return Ok(Response::new(v1::MirrorReloadResponse {}));
        }
        // What was applied is served until the source sends a copy.
        let stop = v1::MirrorStop {
            volume: volume.id,
            reason: "an operator requested a reload".to_owned(),
            reload: true,
        };
        done(self.propose_local(Op::MirrorStop(stop)).await?)?;
        Ok(Response::new(v1::MirrorReloadResponse {}))
    }
}

/// Nobody of the source comes back for what it was not told: its clients get EIO for it, and ESTALE for what they hold.
/// Whatever is left here when the lead is lost ends with the session time-out.
async fn end_sessions_of_the_source(ctx: &Context, id: VolumeId) -> Result<(), Corruption> {
    let state = &ctx.state;
    let own = state.cluster_id();
    let mut after = SessionId::SYSTEM;
    loop {
        let page = state.snapshot_view(|view| query::sessions(view, id, after, SESSIONS_PAGE))?;
        let Some((last, _)) = page.last() else {
            return Ok(());
        };
        after = *last;
        for (session, _) in page {
            if Some(session.cluster()) == own {
                continue;
            }
            let Some(volume) = ctx.hub.volume(id)? else {
                return Ok(());
            };
            ctx.leader().end_session(&volume, session.0).await;
        }
    }
}
