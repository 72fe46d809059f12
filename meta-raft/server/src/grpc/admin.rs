//! The Admin service: the cluster's nodes, its volumes, their digests.

mod credentials;
mod slot_access;
pub(super) mod storage;

use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::{NodeId, Position, VolumeId};
use heliofs_proto::input::{self, ADDRESS_BYTES_MAX, TEXT_BYTES_MAX};
use heliofs_proto::v1::admin_server::Admin;
use heliofs_proto::v1::{self, FsError, command, local_command::Op, log_item::Item};
use meta_core::{limits::core_level_known, query};
use meta_leader::Caller as _;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::checks::{Answer, no_volume};
use super::objects::CLUSTER_SECRET;
use super::status;
use crate::auth::{Authority, Grant};
use crate::changelog::Applies;
use crate::proposer::{LocalReply, Proposed};
use crate::raft::admin::{AdminError, Joining, RaftAdmin};
use crate::sessions::Context;
use crate::store::objects::{Objects, TOKEN};

/// Segments are this large unless the volume says otherwise: large enough that a request's overhead does not count, small
/// enough that a retry does not hurt.
const SEGMENT_BYTES: u64 = 4 << 20;

/// The service.
#[derive(Clone)]
pub struct AdminService {
    pub(super) ctx: Context,
    pub(super) raft: RaftAdmin,
    pub(super) authority: Authority,
    pub(super) applies: Applies,
    /// Held while a given token text is registered, so that no text gets two names.
    pub(super) registering: Arc<Mutex<()>>,
}

fn admin_status(error: AdminError) -> Status {
    match error {
        AdminError::NotLeader { leader } => status::not_leader(leader.as_ref()),
        AdminError::Refused(why) => Status::invalid_argument(why),
        // It may still take effect, so it is not `unavailable`.
        AdminError::Unavailable(why) => Status::deadline_exceeded(why),
    }
}

/// JuiceFS's rule, so that a name can be a bucket's prefix and a host's label: 3 to 63 lower-case letters, digits and
/// dashes, no dash at either end.
pub(super) fn check_name_as(name: &str, what: &str) -> Result<(), Status> {
    check_name_from(3, name, what)
}

/// As [`check_name_as`], for names of at least `shortest` characters.
pub(super) fn check_name_from(shortest: usize, name: &str, what: &str) -> Result<(), Status> {
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    let dash_at_end = name.starts_with('-') || name.ends_with('-');
    if (shortest..=63).contains(&name.len()) && name.bytes().all(is_allowed) && !dash_at_end {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "`{name:.80}` cannot be {what}: use {shortest} to 63 lower-case letters, digits and \
         dashes, with no dash at either end"
    )))
}

pub(super) fn check_name(name: &str) -> Result<(), Status> {
    check_name_as(name, "a volume's name")
}

/// A level that a node does not know stops it when the command is applied, and it would stop all of them. The core can't
/// refuse: a newer build would accept, and the replicas would go separate ways. So it is refused before it is in the log.
pub(super) fn check_core_level(settings: Option<&v1::VolumeSettings>) -> Result<(), Status> {
    let level = settings.map_or(0, |settings| settings.core_level);
    let known = core_level_known();
    if level > known {
        return Err(Status::invalid_argument(format!(
            "feature version {level} is above what this build supports ({known}): upgrade all \
             metadata nodes first"
        )));
    }
    Ok(())
}

/// Errors: the new storage would not find or read the volume's objects.
fn check_storage(storage: &mut v1::StorageConfig, before: v1::StorageConfig) -> Result<(), Status> {
    if storage.uuid != before.uuid {
        return Err(Status::invalid_argument(format!(
            "the storage's uuid is {} and cannot be changed: it identifies this volume's objects",
            before.uuid
        )));
    }
    let same_key = match (&mut storage.encryption, before.encryption) {
        (Some(now), Some(before)) => {
            // Who does not know of commitments leaves it out.
            if now.commitment.is_empty() {
                now.commitment.clone_from(&before.commitment);
            }
            let recommitted = !before.commitment.is_empty() && now.commitment != before.commitment;
            now.cipher == before.cipher && now.key_id == before.key_id && !recommitted
        }
        (now, before) => now.is_none() && before.is_none(),
    };
    if !same_key {
        return Err(Status::invalid_argument(
            "a volume's encryption and its key cannot be changed: the existing objects depend on \
             them",
        ));
    }
    Ok(())
}

/// For a command that has nothing to tell.
pub(super) fn done(reply: LocalReply) -> Result<(), Status> {
    match reply {
        LocalReply::Done => Ok(()),
        other => Err(unexpected(&other)),
    }
}

pub(super) fn unexpected(answer: &dyn Debug) -> Status {
    tracing::error!(?answer, "a proposal got an unexpected response");
    Status::internal(format!("unexpected response {answer:?}"))
}

impl AdminService {
    /// Over the node's parts.
    pub fn new(ctx: Context, raft: RaftAdmin, authority: Authority, applies: Applies) -> Self {
        Self {
            ctx,
            raft,
            authority,
            applies,
            registering: Arc::default(),
        }
    }

    pub(super) async fn propose_local(&self, op: Op) -> Result<LocalReply, Status> {
        self.check_drill(&op)?;
        let proposed = self.ctx.proposer.propose_local(op).await;
        match proposed.map_err(status::propose)? {
            Proposed::Local(LocalReply::Invalid(why)) => Err(Status::invalid_argument(why)),
            Proposed::Local(reply) => Ok(reply),
            other => Err(unexpected(&other)),
        }
    }

    /// Proposes a change of a volume that may be gone by then.
    pub(super) async fn change(&self, volume: impl Display, op: Op) -> Result<LocalReply, Status> {
        match self.propose_local(op).await? {
            LocalReply::NoSuchVolume => Err(no_volume(volume)),
            reply => Ok(reply),
        }
    }

    /// What operators have made, as of now.
    pub(super) fn objects(&self) -> Arc<Objects> {
        self.ctx.state.objects().borrow().clone()
    }

    pub(super) fn named(&self, name: &str) -> Result<v1::Volume, Status> {
        let volume = self.ctx.state.volume_named(name);
        volume.ok_or_else(|| no_volume(name))
    }

    /// Rejects a token that is limited to another volume, as if `name` did not exist.
    async fn check_visible(&self, name: &str, grant: &Grant) -> Result<(), Status> {
        if !grant.rights().sees_all() {
            self.ctx.catch_up().await?;
            self.ctx.seen(name, grant)?;
        }
        Ok(())
    }

    /// This node, with everything that it knows of others; `brief`: without sessions.
    pub(super) fn own_status(&self, brief: bool) -> v1::StatusResponse {
        let raft = self.raft.status();
        let mut sessions = match brief {
            true => Vec::new(),
            false if raft.role == "leader" && self.ctx.hub.reign().borrow().is_none() => {
                self.ctx.hub.awaited()
            }
            false => self.ctx.hub.status(),
        };
        if self.objects().get(TOKEN, CLUSTER_SECRET).is_some() {
            // Those who came before it had a name.
            let unnamed = sessions.iter_mut().filter(|it| it.token.is_empty());
            unnamed.for_each(|session| session.token = CLUSTER_SECRET.to_owned());
        }
        v1::StatusResponse {
            build: env!("CARGO_PKG_VERSION").to_owned(),
            sessions,
            token: self.authority.own_name(),
            ..raft
        }
    }

    /// With what is in the replicated records.
    fn describe(&self, record: v1::Volume) -> Result<v1::Volume, Status> {
        let (state, id) = (&self.ctx.state, VolumeId(record.id));
        let (head, settings, counters) = state
            .snapshot_view(|view| {
                Ok((
                    query::head(view, id)?,
                    query::settings(view, id)?,
                    query::counters(view, id)?,
                ))
            })
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume", &found))?;
        Ok(v1::Volume {
            settings: settings.or(record.settings),
            position: head.as_ref().map(|head| head.position.into()),
            epochs: head.map_or_else(Vec::new, |head| {
                let epochs = head.epochs.into_iter();
                epochs
                    .map(|(epoch, seq)| Position { epoch, seq }.into())
                    .collect()
            }),
            used_bytes: counters.used_bytes,
            used_inodes: counters.used_inodes,
            segments: counters.segments,
            deletions_waiting: state.deletions_waiting(id),
            lacks_maintenance: crate::sessions::deletions::is_neglected(&self.ctx, id)
                .map_err(|found| status::corrupt(&self.ctx.damage, "a volume", &found))?,
            dirty_segments: state.dirty_count(id),
            fenced: match self.ctx.leadership.borrow().leading() {
                Some(_) => self.ctx.proposer.fences().shut(id).unwrap_or_default(),
                None => String::new(),
            },
            ..record
        })
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn status(&self, ask: Request<v1::StatusRequest>) -> Answer<v1::StatusResponse> {
        let grant = Grant::of(&ask)?;
        let mut status = self.own_status(ask.into_inner().brief);
        // Who else has the volume mounted is nothing that lies in a directory.
        let sees = |volume| grant.sees(VolumeId(volume)) && grant.directory().is_none();
        status.sessions.retain(|session| sees(session.volume));
        status.rot.retain(|rot| sees(rot.volume));
        status.caller = Some(grant.describe(|volume| self.ctx.state.name(volume)));
        if !grant.is_admin() {
            status.token.clear();
            for session in &mut status.sessions {
                session.token.clear();
            }
        }
        Ok(Response::new(status))
    }

    async fn init_cluster(
        &self,
        _: Request<v1::InitClusterRequest>,
    ) -> Answer<v1::InitClusterResponse> {
        let cluster_id = self.raft.init().await.map_err(admin_status)?.0;
        Ok(Response::new(v1::InitClusterResponse { cluster_id }))
    }

    async fn add_node(&self, request: Request<v1::AddNodeRequest>) -> Answer<v1::AddNodeResponse> {
        let ask = request.into_inner();
        if ask.node == 0 {
            return Err(Status::invalid_argument("a node id must not be 0"));
        }
        input::check_text("node address", &ask.address, ADDRESS_BYTES_MAX)?;
        let added = match ask.moved {
            true => self.raft.move_node(NodeId(ask.node), &ask.address).await,
            false => self.raft.add_node(NodeId(ask.node), &ask.address).await,
        };
        let behind = match added.map_err(admin_status)? {
            Joining::Votes => 0,
            Joining::CatchingUp { behind } => behind,
        };
        Ok(Response::new(v1::AddNodeResponse {
            behind,
            snapshot_bytes: self.raft.dialer.snapshot_bytes.total(),
        }))
    }

    async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Answer<v1::RemoveNodeResponse> {
        let node = NodeId(request.into_inner().node);
        self.raft.remove_node(node).await.map_err(admin_status)?;
        Ok(Response::new(v1::RemoveNodeResponse {}))
    }

    async fn transfer(
        &self,
        request: Request<v1::TransferRequest>,
    ) -> Answer<v1::TransferResponse> {
        let to = NodeId(request.into_inner().to);
        self.raft.transfer(to).await.map_err(admin_status)?;
        Ok(Response::new(v1::TransferResponse {}))
    }

    async fn snapshot(&self, _: Request<v1::SnapshotRequest>) -> Answer<v1::SnapshotTaken> {
        let applied_index = self.raft.snapshot().await.map_err(admin_status)?;
        Ok(Response::new(v1::SnapshotTaken { applied_index }))
    }

    async fn compact(&self, _: Request<v1::CompactRequest>) -> Answer<v1::Compacted> {
        let state_bytes = self.raft.compact().await.map_err(admin_status)?;
        Ok(Response::new(v1::Compacted {
            node: self.ctx.node.0,
            state_bytes,
        }))
    }

    async fn create_volume(&self, request: Request<v1::VolumeCreate>) -> Answer<v1::Volume> {
        let mut create = request.into_inner();
        check_name(&create.name)?;
        check_core_level(create.settings.as_ref())?;
        let Some(storage) = &mut create.storage else {
            return Err(Status::invalid_argument("a volume needs storage settings"));
        };
        input::check_storage(storage, None)?;
        input::check_settings(&create.settings.unwrap_or_default(), None)?;
        self.settle_credentials(storage, &v1::StorageConfig::default())
            .await?;
        let level = create.settings.unwrap_or_default().core_level;
        let store = &create.block_store;
        // Also because nodes that know no block stores would stop at this volume. They are gone once there is one.
        if !store.is_empty() && self.objects().block_store(store).is_none() {
            return Err(Status::invalid_argument(format!(
                "there is no block-store `{store:.80}`: see `heliofs admin list block-store`"
            )));
        }
        if storage.segment_bytes == 0 {
            storage.segment_bytes = SEGMENT_BYTES;
        }
        if storage.uuid.is_empty() {
            storage.uuid = format!("{:032x}", rand::random::<u128>());
        }
        let known = self.ctx.core_levels.ask_nodes(&self.raft).await;
        let usable = self.version_for_new_volume(known)?;
        storage::settle_writing(storage, None, level.max(usable))?;
        if let Some(settings) = &mut create.settings {
            settings.core_level = settings.core_level.max(usable);
        }
        self.separate_volume_ids(&create.name, known > 0).await?;
        let name = create.name.clone();
        match self.propose_local(Op::VolumeCreate(create)).await? {
            LocalReply::VolumeCreated(_) => {
                let volume = self.describe(self.named(&name)?)?;
                tracing::info!(volume = name, "a volume was created");
                Ok(Response::new(volume))
            }
            LocalReply::VolumeExists(_) => Err(Status::already_exists(format!(
                "a volume `{name}` already exists"
            ))),
            other => Err(unexpected(&other)),
        }
    }

    async fn update_volume(&self, request: Request<v1::UpdateVolumeRequest>) -> Answer<v1::Volume> {
        let grant = Grant::of(&request)?;
        let v1::UpdateVolumeRequest {
            name,
            settings,
            storage,
            fence,
            unfence,
        } = request.into_inner();
        check_core_level(settings.as_ref())?;
        self.ctx.catch_up().await?;
        // Without any change this is a query, which a follower serves too.
        grant.verify()?;
        let record = self.named(&name)?;
        if settings.is_some() && record.mirror.is_some() {
            return Err(Status::invalid_argument(format!(
                "volume `{name}` is a mirror: change its settings at the source"
            )));
        }
        if let Some(settings) = &settings {
            input::check_settings(settings, self.describe(record.clone())?.settings)?;
        }
        let level = self.feature_version(&record)?;
        let level = level.max(settings.unwrap_or_default().core_level);
        if let Some(store) = fence.as_ref().and_then(|fence| fence.store.as_ref()) {
            input::check_storage(store, record.fence.and_then(|it| it.store).as_ref())?;
        }
        if let Some(mut storage) = storage {
            input::check_storage(&storage, record.storage.as_ref())?;
            let before = record.storage.unwrap_or_default();
            self.settle_credentials(&mut storage, &before).await?;
            storage::check_shards(&storage, &before)?;
            storage::settle_writing(&mut storage, Some(&before), level)?;
            check_storage(&mut storage, before)?;
            let update = v1::VolumeUpdate {
                volume: record.id,
                storage: Some(storage),
                second: None,
            };
            done(self.change(&name, Op::VolumeUpdate(update)).await?)?;
        }
        let limits = |it: v1::VolumeSettings| it.trash_days != 0 || it.inodes_max != 0;
        let sessions = self.ctx.hub.volume(VolumeId(record.id));
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume's sessions", &found))?;
        let _taken = match sessions.filter(|_| fence.is_some() || settings.is_some_and(limits)) {
            Some(sessions) => Some(sessions.take_directories().await),
            None => None,
        };
        if fence.is_some() || unfence {
            let op = Op::VolumeFence(v1::VolumeFence {
                volume: record.id,
                fence,
                of_source: false,
            });
            done(self.change(&name, op).await?)?;
        }
        if let Some(mut settings) = settings {
            let _settings = self.ctx.core_levels.settings.lock().await;
            // It may have been raised since the caller looked.
            let now = self.describe(self.named(&name)?)?;
            let now = now.settings.unwrap_or_default();
            settings.core_level = settings.core_level.max(now.core_level);
            let settings = Some(settings);
            let command = v1::Command {
                volume: record.id,
                op: Some(command::Op::SettingsUpdate(v1::SettingsUpdate { settings })),
                ..Default::default()
            };
            let proposed = self.ctx.proposer.propose(Item::Command(command)).await;
            match proposed.map_err(status::propose)? {
                Proposed::Reply(reply) => match reply.error() {
                    FsError::None => {}
                    FsError::Stale => return Err(no_volume(name)),
                    error => {
                        let why = format!("the settings were rejected: {error:?}");
                        return Err(Status::invalid_argument(why));
                    }
                },
                other => return Err(unexpected(&other)),
            }
        }
        Ok(Response::new(self.describe(self.named(&name)?)?))
    }

    async fn destroy_volume(
        &self,
        request: Request<v1::VolumeDestroy>,
    ) -> Answer<v1::DestroyVolumeResponse> {
        let mut destroy = request.into_inner();
        let id = VolumeId(destroy.volume);
        self.ctx.catch_up().await?;
        // Mirrored, or promoted: nodes that still run with --mirror-of would load it again.
        let found = self.ctx.state.volume(id);
        let promoted = self.ctx.state.position(id);
        let name = self.ctx.state.name(id);
        let backup = self.ctx.state.mirror_backup(id);
        if backup.is_some_and(|it| it.is_on() && !it.sets.is_empty()) {
            return Err(Status::invalid_argument(format!(
                "`{name}` has a backup in its replica bucket: run `heliofs backup rm` here first"
            )));
        }
        destroy.stays_away = found.is_some_and(|found| found.mirror.is_some())
            || promoted.is_some_and(|head| head.epoch.0 > 0);
        // Tokens name it by its id, which a volume that is loaded or mirrored later may bring along.
        for token in self.objects().tokens_of(id) {
            self.propose_local(Op::ObjectDelete(token)).await?;
        }
        done(self.change(id.0, Op::VolumeDestroy(destroy)).await?)?;
        tracing::info!(volume = name, "a volume was destroyed");
        Ok(Response::new(v1::DestroyVolumeResponse {}))
    }

    async fn load_volume(
        &self,
        frames: Request<Streaming<v1::LoadFrame>>,
    ) -> Answer<v1::LoadVolumeResponse> {
        self.volume_loaded(frames.into_inner()).await
    }

    async fn list_volumes(
        &self,
        ask: Request<v1::ListVolumesRequest>,
    ) -> Answer<v1::ListVolumesResponse> {
        let grant = Grant::of(&ask)?;
        self.ctx.catch_up().await?;
        let volumes = self.ctx.state.volumes().into_iter();
        let volumes = volumes.filter(|record| grant.sees(VolumeId(record.id)));
        let volumes = volumes.map(|record| {
            let mut volume = self.describe(record)?;
            credentials::remove_secrets(&mut volume);
            Ok(volume)
        });
        let volumes = volumes.collect::<Result<_, Status>>()?;
        Ok(Response::new(v1::ListVolumesResponse { volumes }))
    }

    async fn get_volume(&self, request: Request<v1::GetVolumeRequest>) -> Answer<v1::Volume> {
        let grant = Grant::of(&request)?;
        self.ctx.catch_up_for_poll().await?;
        let record = self.ctx.seen(&request.into_inner().name, &grant)?;
        let mut volume = grant.disclose(self.describe(record)?);
        volume.read_only = !grant.writes();
        if grant.directory().is_some() {
            volume.used_bytes = 0;
            volume.used_inodes = 0;
            volume.segments = 0;
            volume.deletions_waiting = 0;
            volume.lacks_maintenance = false;
            volume.dirty_segments = 0;
        }
        Ok(Response::new(volume))
    }

    async fn digest(&self, request: Request<v1::DigestRequest>) -> Answer<v1::DigestResponse> {
        let grant = Grant::of(&request)?;
        let id = VolumeId(request.into_inner().volume);
        let digest = self.ctx.state.digest(id).filter(|_| grant.sees(id));
        let (position, sums) = digest.ok_or_else(|| no_volume(id))?;
        let bytes: Vec<u8> = (0..=u8::MAX)
            .flat_map(|bucket| sums.get(bucket).to_le_bytes())
            .collect();
        Ok(Response::new(v1::DigestResponse {
            position: Some(position.into()),
            digest: sums.total().to_le_bytes().to_vec().into(),
            sums: bytes.into(),
            diverged: self.ctx.state.diverged(id).map(Into::into),
        }))
    }

    async fn list_opens(
        &self,
        ask: Request<v1::ListOpensRequest>,
    ) -> Answer<v1::ListOpensResponse> {
        let grant = Grant::of(&ask)?;
        let ask = ask.into_inner();
        self.ctx.check_lead()?;
        self.ctx.catch_up().await?;
        let volume = VolumeId(self.ctx.seen(&ask.volume, &grant)?.id);
        let sessions = self.ctx.hub.volume(volume);
        let sessions = sessions
            .map_err(|found| status::corrupt(&self.ctx.damage, "sessions", &found))?
            .ok_or_else(|| Status::unavailable("the leader has just changed"))?;
        let mut held = sessions.soft().holders(volume.0, &ask, Instant::now());
        if !grant.is_admin() {
            for session in &mut held.sessions {
                session.token.clear();
            }
        }
        Ok(Response::new(held))
    }

    async fn inspect(&self, ask: Request<v1::InspectRequest>) -> Answer<v1::InspectResponse> {
        let grant = Grant::of(&ask)?;
        self.inspected(ask.into_inner(), &grant).await
    }

    async fn create_slot(&self, ask: Request<v1::CreateSlotRequest>) -> Answer<v1::MirrorSlot> {
        let (grant, ask) = (Grant::of(&ask)?, ask.into_inner());
        if !grant.is_admin() {
            self.ctx.catch_up().await?;
            let volume = VolumeId(self.ctx.seen(&ask.volume, &grant)?.id);
            self.check_slot_access(&grant, volume, &ask.mirror, ask.cluster_id)
                .await?;
            self.check_log_cap(volume, &ask)?;
        }
        self.slot_created(ask).await
    }

    async fn list_slots(
        &self,
        ask: Request<v1::ListSlotsRequest>,
    ) -> Answer<v1::ListSlotsResponse> {
        self.slots_listed(ask.into_inner()).await
    }

    async fn change_slot(
        &self,
        ask: Request<v1::ChangeSlotRequest>,
    ) -> Answer<v1::ChangeSlotResponse> {
        self.slot_changed(ask.into_inner()).await
    }

    async fn report_slot(&self, ask: Request<v1::SlotReport>) -> Answer<v1::MirrorSlot> {
        let (grant, ask) = (Grant::of(&ask)?, ask.into_inner());
        check_name_as(&ask.name, "a slot's name")?;
        self.check_slot_access(&grant, VolumeId(ask.volume), &ask.name, ask.cluster_id)
            .await?;
        if grant.is_admin()
            && let Some(hold) = self.hold_reported(&ask).await?
        {
            return Ok(Response::new(hold));
        }
        let mut slot = self.slot_reported(ask).await?;
        if let Some(fence) = &mut slot.get_mut().fence {
            fence.store = grant.rights().disclose_fence(fence.store.take());
        }
        Ok(slot)
    }

    async fn mirror_status(
        &self,
        ask: Request<v1::MirrorStatusRequest>,
    ) -> Answer<v1::MirrorStatusResponse> {
        let (grant, ask) = (Grant::of(&ask)?, ask.into_inner());
        if !ask.volume.is_empty() {
            self.check_visible(&ask.volume, &grant).await?;
        }
        let mut status = self.mirrors_shown(ask).await?;
        if !grant.is_one_of(&[v1::TokenKind::Metrics, v1::TokenKind::Replication]) {
            // These name other volumes.
            status.get_mut().unmirrored.clear();
        }
        let mirrors = &mut status.get_mut().mirrors;
        mirrors.retain(|mirror| grant.sees(VolumeId(mirror.volume)));
        if !grant.rights().sees_all() {
            // These are about volumes that the cluster lacks, so none is the token's.
            status.get_mut().unmirrored.clear();
        }
        Ok(status)
    }

    async fn mirror_wait(
        &self,
        ask: Request<v1::MirrorWaitRequest>,
    ) -> Answer<v1::MirrorWaitResponse> {
        let (grant, ask) = (Grant::of(&ask)?, ask.into_inner());
        self.check_visible(&ask.volume, &grant).await?;
        self.position_awaited(ask).await
    }

    async fn demote_volume(
        &self,
        ask: Request<v1::DemoteVolumeRequest>,
    ) -> Answer<v1::DemoteVolumeResponse> {
        input::check_text("successor's URL", &ask.get_ref().successor, TEXT_BYTES_MAX)?;
        self.demoted(ask.into_inner()).await
    }

    async fn promote_mirror(
        &self,
        ask: Request<v1::PromoteMirrorRequest>,
    ) -> Answer<v1::PromoteMirrorResponse> {
        self.promoted(ask.into_inner()).await
    }

    async fn set_bucket(
        &self,
        ask: Request<v1::SetBucketRequest>,
    ) -> Answer<v1::SetBucketResponse> {
        let mut ask = ask.into_inner();
        if let Some(replica) = &mut ask.own {
            self.ctx.catch_up().await?;
            input::check_storage(replica, None)?;
            let record = self.named(&ask.volume)?;
            let same = record.storage.as_ref().filter(|it| it.uuid == replica.uuid);
            storage::settle_writing(replica, same, self.feature_version(&record)?)?;
            credentials::settle_replica(replica, record.storage);
        }
        self.bucket_set(ask).await
    }

    async fn list_missing(
        &self,
        ask: Request<v1::ListMissingRequest>,
    ) -> Answer<v1::ListMissingResponse> {
        self.missing_listed(ask.into_inner()).await
    }

    async fn mirror_reload(
        &self,
        ask: Request<v1::MirrorReloadRequest>,
    ) -> Answer<v1::MirrorReloadResponse> {
        self.reload(ask.into_inner()).await
    }

    async fn put_object(
        &self,
        ask: Request<v1::PutObjectRequest>,
    ) -> Answer<v1::PutObjectResponse> {
        self.object_put(ask.into_inner()).await
    }

    async fn list_objects(
        &self,
        ask: Request<v1::ListObjectsRequest>,
    ) -> Answer<v1::ListObjectsResponse> {
        self.objects_listed(ask.into_inner()).await
    }

    async fn delete_object(
        &self,
        ask: Request<v1::DeleteObjectRequest>,
    ) -> Answer<v1::DeleteObjectResponse> {
        self.object_deleted(ask.into_inner()).await
    }

    async fn settle_dirty(
        &self,
        ask: Request<v1::SettleDirtyRequest>,
    ) -> Answer<v1::DirtySegments> {
        let grant = Grant::of(&ask)?;
        self.dirty_settled(ask.into_inner(), &grant).await
    }

    async fn locate_volume(&self, ask: Request<v1::GetVolumeRequest>) -> Answer<v1::MetaStore> {
        let grant = Grant::of(&ask)?;
        self.located(&ask.into_inner().name, &grant).await
    }

    async fn inherit(&self, ask: Request<v1::InheritRequest>) -> Answer<v1::InheritResponse> {
        self.inherited(ask.into_inner()).await
    }

    async fn list_proxy_groups(
        &self,
        ask: Request<v1::ListProxyGroupsRequest>,
    ) -> Answer<v1::ListProxyGroupsResponse> {
        let grant = Grant::of(&ask)?;
        let volume = self.ctx.seen(&ask.into_inner().volume, &grant)?;
        let groups = self.objects().groups_of(VolumeId(volume.id));
        Ok(Response::new(v1::ListProxyGroupsResponse { groups }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_follow_the_rule_of_juicefs() {
        for good in ["abc", "my-volume-2", "000", &"x".repeat(63)] {
            assert!(check_name(good).is_ok(), "{good}");
        }
        let long = "x".repeat(64);
        for bad in ["", "ab", "Abc", "a_b", "-ab", "ab-", "a b", "ä-b", &long] {
            assert!(check_name(bad).is_err(), "{bad}");
        }
    }
}
