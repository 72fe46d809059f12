//! The Backups service: turns backups on and off, sets marks, and reports their state.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::input::{self, DURATION_MAX, NAME_BYTES_MAX, NOTE_BYTES_MAX};
use heliofs_proto::limits::MOMENTS_MAX;
use heliofs_proto::v1::backups_server::Backups;
use heliofs_proto::v1::change_backup_request::Change as Asked;
use heliofs_proto::v1::mirror_backup_change::Change as MirrorChange;
use heliofs_proto::v1::{self, FsError, local_command::Op, retain::Change};
use meta_core::query;
use meta_leader::clock::now;
use tonic::{Request, Response, Status};

use super::admin::{AdminService, done};
use super::checks::{Answer, internal};
use super::status;
use crate::auth::Grant;
use crate::backup::{Board, RetainError, may_replace, mirror_put, retain};
use crate::levels::REPLICA_USES;

/// What a node must support, for messages.
pub(super) const MIRROR_BACKUPS: &str = "backups at a mirror";

/// The service.
pub(super) struct BackupService {
    pub(super) admin: AdminService,
    pub(super) board: Board,
}

#[tonic::async_trait]
impl Backups for BackupService {
    async fn status(
        &self,
        request: Request<v1::BackupStatusRequest>,
    ) -> Answer<v1::BackupStatusResponse> {
        let (grant, ask) = (Grant::of(&request)?, request.into_inner());
        let ctx = &self.admin.ctx;
        ctx.check_lead()?;
        ctx.catch_up().await?;
        let mut records = match ask.volume.as_str() {
            "" => ctx.state.volumes(),
            name => vec![ctx.seen(name, &grant)?],
        };
        records.retain(|record| grant.sees(VolumeId(record.id)));
        let mut volumes = Vec::new();
        for record in records {
            let with_secrets = ask.secrets && grant.is_admin();
            volumes.push(self.describe(record, with_secrets).await?);
        }
        Ok(Response::new(v1::BackupStatusResponse { volumes }))
    }

    async fn change(
        &self,
        request: Request<v1::ChangeBackupRequest>,
    ) -> Answer<v1::ChangeBackupResponse> {
        let ask = request.into_inner();
        self.admin.ctx.check_lead()?;
        self.admin.ctx.catch_up().await?;
        let volume = self.admin.named(&ask.volume)?;
        let change = ask.change;
        let change = change.ok_or_else(|| Status::invalid_argument("no change was specified"))?;
        let (id, state) = (VolumeId(volume.id), &self.admin.ctx.state);
        let own = state.mirror_backup(id);
        let position = match change {
            Asked::Create(create) if volume.mirror.is_some() => {
                self.create_at_mirror(&volume, create).await?;
                self.admin.ctx.position_of(id)
            }
            // A promoted volume has both kinds.
            Asked::Remove(_) if own.is_some() => {
                let remove = MirrorChange::Remove(true);
                self.admin.change_mirror_backup(id, remove).await?;
                match volume.mirror {
                    Some(_) => self.admin.ctx.position_of(id),
                    None => self.apply(&volume, change).await?,
                }
            }
            Asked::Verified(verification) if own.is_some() => self.record(id, verification).await?,
            _ if volume.mirror.is_some() => {
                return Err(Status::invalid_argument(format!(
                    "volume `{}` is read-only here: manage the source's backup and its marks at \
                     the source",
                    volume.name
                )));
            }
            _ => self.apply(&volume, change).await?,
        };
        self.board.request();
        Ok(Response::new(v1::ChangeBackupResponse {
            position: Some(position.into()),
        }))
    }
}

impl BackupService {
    async fn describe(
        &self,
        volume: v1::Volume,
        with_secrets: bool,
    ) -> Result<v1::BackupStatus, Status> {
        let (state, id) = (&self.admin.ctx.state, VolumeId(volume.id));
        let retention = self.admin.retention(id)?;
        let mut record = state.backup(id);
        if let Some(store) = record.store.as_mut().filter(|_| !with_secrets) {
            store.access_key.clear();
            store.secret_key.clear();
        }
        let own = record.mirror.as_ref().and_then(v1::MirrorBackup::oldest);
        let retained_bytes = match retention.oldest().or(own) {
            Some(_) => self.board.count_retained(state, id).await,
            None => Ok(0),
        };
        Ok(v1::BackupStatus {
            retention: Some(retention),
            record: Some(record),
            retained_bytes: retained_bytes.map_err(internal)?,
            progress: self.board.progress(state, id),
            own_bucket: volume.storage.unwrap_or_default().bucket,
            mirror: volume.mirror.is_some(),
            volume: volume.name,
            now: now(),
        })
    }

    async fn apply(&self, volume: &v1::Volume, asked: Asked) -> Result<Position, Status> {
        let (admin, id) = (&self.admin, VolumeId(volume.id));
        let has_backup = admin.retention(id)?.backup.is_some();
        let change = match asked {
            Asked::Create(create) => {
                let settings = create.settings.unwrap_or_default();
                self.check_settings(volume, &settings)?;
                // Another backup must not inherit the bucket or the verification of a removed one.
                let store = create
                    .store
                    .or_else(|| (!has_backup).then(Default::default));
                if let Some(store) = store {
                    input::check_storage(&store, None)?;
                    self.put(id, Some(store), None).await?;
                }
                Change::Backup(settings)
            }
            Asked::Remove(_) if !has_backup => return Ok(admin.ctx.position_of(id)),
            _ if !has_backup => {
                let why = format!("volume `{}` has no backup", volume.name);
                return Err(Status::invalid_argument(why));
            }
            Asked::Remove(_) => Change::RemoveBackup(true),
            Asked::Mark(mark) => {
                input::check_text("name of a mark", &mark.name, NAME_BYTES_MAX)?;
                Change::Mark(mark)
            }
            Asked::Unmark(name) => Change::Unmark(name),
            Asked::Verified(verification) => return self.record(id, verification).await,
        };
        admin.retain(id, change).await
    }

    async fn record(
        &self,
        volume: VolumeId,
        mut verification: v1::BackupVerification,
    ) -> Result<Position, Status> {
        let error = &mut verification.error;
        error.truncate(error.floor_char_boundary(NOTE_BYTES_MAX));
        let _turn = self.board.recording.lock().await;
        verification.time = now();
        if may_replace(&self.admin.ctx.state, volume, &verification) {
            self.put(volume, None, Some(verification)).await?;
        }
        Ok(self.admin.ctx.position_of(volume))
    }

    async fn create_at_mirror(
        &self,
        volume: &v1::Volume,
        create: v1::BackupCreate,
    ) -> Result<(), Status> {
        if create.store.is_some() {
            return Err(Status::invalid_argument(
                "a mirror keeps its backup in its replica bucket: omit --bucket",
            ));
        }
        let settings = create.settings.unwrap_or_default();
        self.check_settings(volume, &settings)?;
        self.admin.all_know(REPLICA_USES, MIRROR_BACKUPS).await?;
        let create = MirrorChange::Create(settings);
        self.admin
            .change_mirror_backup(VolumeId(volume.id), create)
            .await
    }

    fn check_settings(
        &self,
        volume: &v1::Volume,
        settings: &v1::BackupSettings,
    ) -> Result<(), Status> {
        let needed = Feature::Backups.version();
        input::check_text("public key", &settings.recipient, NOTE_BYTES_MAX)?;
        let storage = volume.storage.as_ref();
        let is_encrypted = storage.is_some_and(|storage| storage.encryption.is_some());
        let longest = settings.retention_seconds.max(settings.verify_seconds);
        let why = if self.admin.feature_version(volume)? < needed {
            format!(
                "backups need feature version {needed}: upgrade all metadata nodes \
                 and mirrors first, and run them without --keep-core-level"
            )
        } else if settings.retention_seconds == 0 || longest > DURATION_MAX.as_secs() {
            "the retention period must be from 1 second to 100 years".to_owned()
        } else if is_encrypted == settings.recipient.is_empty() {
            "a backup must be encrypted exactly if its volume is".to_owned()
        } else {
            return Ok(());
        };
        Err(Status::invalid_argument(why))
    }

    async fn put(
        &self,
        volume: VolumeId,
        store: Option<v1::StorageConfig>,
        verification: Option<v1::BackupVerification>,
    ) -> Result<(), Status> {
        let put = v1::BackupPut {
            volume: volume.0,
            store,
            verification,
            ..v1::BackupPut::default()
        };
        done(self.admin.change(volume, Op::BackupPut(put)).await?)
    }
}

impl AdminService {
    async fn change_mirror_backup(
        &self,
        volume: VolumeId,
        change: MirrorChange,
    ) -> Result<(), Status> {
        done(self.change(volume, mirror_put(volume, 0, change)).await?)
    }

    pub(super) fn retention(&self, volume: VolumeId) -> Result<v1::Retention, Status> {
        query::retention(&self.ctx.state.view(), volume)
            .map_err(|found| status::corrupt(&self.ctx.damage, "a volume's retention", &found))
    }

    pub(super) async fn retain(
        &self,
        volume: VolumeId,
        change: Change,
    ) -> Result<Position, Status> {
        // A follower would wait for the lease of a fence store instead of naming the leader.
        self.ctx.check_lead()?;
        let rejected = match retain(&self.ctx.proposer, volume, change).await {
            Ok(position) => return Ok(position),
            Err(RetainError::Propose(error)) => return Err(status::propose(error)),
            Err(RetainError::Rejected(verdict)) => verdict,
        };
        Err(Status::invalid_argument(match rejected {
            FsError::Exists => "a mark of this name exists already".to_owned(),
            FsError::NotFound => "there is no such mark or hold".to_owned(),
            FsError::NoSpace => format!(
                "a volume can have at most {MOMENTS_MAX} marks and as many holds: remove one first"
            ),
            other => RetainError::Rejected(other).to_string(),
        }))
    }
}
