//! A volume that is made of kept records: as a mirror is loaded, and promoted when it is whole.

mod drill;
mod objects;

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, local_command::Op};
use meta_core::keys::Tag;
use meta_core::records::{Record, SettingsRecord};
use tonic::{Response, Status, Streaming};

use super::admin::{AdminService, check_core_level, check_name, done, unexpected};
use super::checks::Answer;
use super::status;
use crate::proposer::{LocalReply, Proposed};
use crate::store::objects::same_way;

impl AdminService {
    pub(super) async fn volume_loaded(
        &self,
        mut frames: Streaming<v1::LoadFrame>,
    ) -> Answer<v1::LoadVolumeResponse> {
        let first = frames.message().await?.and_then(|frame| frame.begin);
        let mut begin = first.ok_or_else(|| {
            Status::invalid_argument("a load must begin with a description of the volume")
        })?;
        self.ctx.check_lead()?;
        check_name(&begin.name)?;
        check_core_level(begin.settings.as_ref())?;
        self.ctx.catch_up().await?;
        let id = VolumeId(begin.volume);
        let taken = [
            self.ctx.state.volume_named(&begin.name),
            self.ctx.state.volume(id),
        ];
        // What was broken off is begun anew.
        let gives_way = |it: &v1::Volume| {
            let is_demoted = it
                .mirror
                .as_ref()
                .is_some_and(v1::MirrorOf::was_handed_over);
            it.is_left_over()
                || begin.replace && is_demoted && it.id == id.0 && it.name == begin.name
        };
        if let Some(other) = taken.iter().flatten().find(|other| !gives_way(other)) {
            return Err(Status::already_exists(match other.name == begin.name {
                true => format!("a volume `{}` already exists", other.name),
                false => format!(
                    "volume `{}` has the id {id}, which the objects of `{}` refer to: it can only \
                     be loaded into another cluster",
                    other.name, begin.name
                ),
            }));
        }
        let (own, others) = (std::mem::take(&mut begin.objects).into_iter())
            .partition(|object| objects::is_of(object, begin.volume));
        self.restore_objects(others).await?;
        let load = self.begin_load(&begin).await?;
        if let Err(failed) = self.take_in(&begin, load, &mut frames).await {
            // If the lead is lost, too, the next load removes it.
            if let Err(status) = self.remove_part(id, load).await {
                tracing::warn!(volume = begin.name, %status, "a partly loaded volume remains until it is loaded again");
            }
            return Err(failed);
        }
        self.restore_buckets(&begin).await?;
        // Only now, because a token for an id that no volume has would be valid for a later one.
        // The promotion comes last, so that an interrupted recovery can be repeated.
        self.restore_objects(own).await?;
        if begin.drill {
            tracing::info!(volume = begin.name, "a drill copy was loaded");
            let position = self.ctx.state.position(id).map(Into::into);
            return Ok(Response::new(v1::LoadVolumeResponse { position }));
        }
        let promoted_from = self.ctx.state.regions(id).promoted_from;
        let promoted = self.promoted(v1::PromoteMirrorRequest {
            volume: begin.name.clone(),
            epoch: begin.epoch,
            fence: begin.fence,
            ..v1::PromoteMirrorRequest::default()
        });
        let position = promoted.await?.into_inner().position;
        if !promoted_from.is_empty() {
            // That region still has the settings of the second bucket.
            let record = Some(v1::VolumeRegions {
                promoted_from,
                ..self.ctx.state.regions(id)
            });
            let put = Op::RegionsPut(v1::RegionsPut {
                volume: id.0,
                record,
            });
            if let Err(status) = self.propose_local(put).await {
                tracing::warn!(volume = begin.name, %status, "the volume no longer follows the settings of its former source's bucket");
            }
        }
        tracing::info!(volume = begin.name, "a volume was loaded");
        Ok(Response::new(v1::LoadVolumeResponse { position }))
    }

    /// Removes what a load has left, unless another one has taken its place: that volume may be in use by now.
    async fn remove_part(&self, volume: VolumeId, load: u64) -> Result<(), Status> {
        self.ctx.catch_up().await?;
        let part = self
            .ctx
            .state
            .volume(volume)
            .filter(v1::Volume::is_left_over);
        if part
            .and_then(|it| it.mirror)
            .is_some_and(|it| it.loading == load && it.state() == v1::MirrorState::Loading)
        {
            let destroy = v1::VolumeDestroy {
                volume: volume.0,
                stays_away: false,
            };
            self.propose_local(Op::VolumeDestroy(destroy)).await?;
        }
        Ok(())
    }

    /// Returns the load's number.
    async fn begin_load(&self, begin: &v1::LoadBegin) -> Result<u64, Status> {
        let objects = self.objects();
        let ways = (objects.block_store(&begin.block_store)).zip(begin.storage.as_ref());
        let follows = ways.is_some_and(|(store, storage)| same_way(store, storage));
        let begun = v1::MirrorLoadBegin {
            volume: begin.volume,
            name: begin.name.clone(),
            // As at a mirror, the bucket that a volume is loaded with becomes its source bucket.
            storage: begin.second.clone().or_else(|| begin.storage.clone()),
            settings: begin.settings,
            mirror: Some(v1::MirrorOf {
                source: v1::Volume::LOADED_FROM.to_owned(),
                volume: begin.name.clone(),
                prefix: begin.prefix.clone(),
                drill: begin.drill,
                ..v1::MirrorOf::default()
            }),
            // An interrupted recovery leaves this record, and its repetition must find the store.
            fence: begin.fence.clone(),
            block_store: match follows && begin.second.is_none() {
                true => begin.block_store.clone(),
                false => String::new(),
            },
        };
        match self.propose_local(Op::MirrorLoadBegin(begun)).await? {
            LocalReply::Load(load) => Ok(load),
            other => Err(unexpected(&other)),
        }
    }

    async fn restore_buckets(&self, begin: &v1::LoadBegin) -> Result<(), Status> {
        if begin.second.is_some() {
            let own = v1::SecondBucket {
                volume: begin.volume,
                own: begin.storage.clone(),
                ..v1::SecondBucket::default()
            };
            // This is allowed for a drill copy too: its sessions are read-only and copy nothing.
            let proposed = self.ctx.proposer.propose_local(Op::SecondBucket(own)).await;
            match proposed.map_err(status::propose)? {
                Proposed::Local(LocalReply::Done) => {}
                other => return Err(unexpected(&other)),
            }
        }
        if begin.backup_store.is_some() || begin.replace {
            let put = v1::BackupPut {
                volume: begin.volume,
                store: Some(begin.backup_store.clone().unwrap_or_default()),
                ..v1::BackupPut::default()
            };
            done(self.propose_local(Op::BackupPut(put)).await?)?;
        }
        Ok(())
    }

    async fn take_in(
        &self,
        begin: &v1::LoadBegin,
        load: u64,
        frames: &mut Streaming<v1::LoadFrame>,
    ) -> Result<(), Status> {
        let mut part = 0;
        while let Some(frame) = frames.message().await? {
            if let Some(end) = frame.end {
                let ended = v1::MirrorLoadEnd {
                    volume: begin.volume,
                    load,
                    digest: end.digest,
                    head: end.head,
                };
                return match self.propose_local(Op::MirrorLoadEnd(ended)).await? {
                    LocalReply::Replayed(_) => Ok(()),
                    other => Err(unexpected(&other)),
                };
            }
            for record in &frame.records {
                // A level that is not known would stop every node.
                if Tag::of(&record.key) == Some(Tag::Settings) {
                    let settings = SettingsRecord::decode(&record.key, &record.value);
                    let settings =
                        settings.map_err(|error| Status::invalid_argument(error.to_string()))?;
                    check_core_level(Some(&settings.0))?;
                }
            }
            let records = v1::MirrorLoad {
                volume: begin.volume,
                load,
                part,
                records: frame.records,
            };
            done(self.propose_local(Op::MirrorLoad(records)).await?)?;
            part += 1;
        }
        Err(Status::invalid_argument("the load was interrupted"))
    }
}
