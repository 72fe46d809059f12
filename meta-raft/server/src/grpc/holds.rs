//! Keeps the holds of dumps in a volume's replicated retention, and shows them as slots.
//!
//! `dump --hold` of every release creates a slot and reports that it needs no log. A slot is local
//! to its cluster, so a promotion or a load would forget it. From feature version 14 on, that report
//! therefore turns the slot into a hold.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, local_command::Op, retain::Change, slot_change};
use tonic::Status;

use super::admin::AdminService;

fn as_slot(volume: VolumeId, hold: v1::Moment) -> v1::MirrorSlot {
    v1::MirrorSlot {
        volume: volume.0,
        name: hold.name,
        applied: Some(v1::MirrorSlot::HAS_ALL_LOG),
        complete: hold.position,
        oldest: hold.position,
        created: hold.time,
        reported: hold.time,
        replicated: true,
        ..v1::MirrorSlot::default()
    }
}

impl AdminService {
    /// A mirror shows none, because only its source can change them.
    pub(super) fn holds(&self, volume: VolumeId) -> Result<Vec<v1::MirrorSlot>, Status> {
        if self.ctx.state.is_mirror(volume) {
            return Ok(Vec::new());
        }
        let holds = self.retention(volume)?.holds.into_iter();
        Ok(holds.map(|hold| as_slot(volume, hold)).collect())
    }

    pub(super) fn hold(
        &self,
        volume: VolumeId,
        name: &str,
    ) -> Result<Option<v1::MirrorSlot>, Status> {
        Ok(self.holds(volume)?.into_iter().find(|it| it.name == name))
    }

    /// Creates or advances a hold. Returns `None` if the report must go to a slot instead.
    pub(super) async fn hold_reported(
        &self,
        report: &v1::SlotReport,
    ) -> Result<Option<v1::MirrorSlot>, Status> {
        if report.applied != Some(v1::MirrorSlot::HAS_ALL_LOG) {
            return Ok(None);
        }
        self.ctx.catch_up().await?;
        let (state, id) = (&self.ctx.state, VolumeId(report.volume));
        let Some(volume) = state.volume(id).filter(|volume| volume.mirror.is_none()) else {
            return Ok(None);
        };
        let has_slot = state.slots(id).iter().any(|it| it.name == report.name);
        let exists = has_slot || self.hold(id, &report.name)?.is_some();
        if !exists || self.feature_version(&volume)? < Feature::Backups.version() {
            return Ok(None);
        }
        let hold = v1::Moment {
            name: report.name.clone(),
            position: report.oldest,
            ..v1::Moment::default()
        };
        self.retain(id, Change::Hold(hold)).await?;
        if has_slot {
            let delete = v1::SlotChange {
                volume: id.0,
                name: report.name.clone(),
                change: Some(slot_change::Change::Delete(true)),
            };
            self.change(id, Op::SlotChange(delete)).await?;
        }
        self.hold(id, &report.name)
    }

    /// Returns whether there was such a hold.
    pub(super) async fn release_hold(&self, volume: VolumeId, name: &str) -> Result<bool, Status> {
        let exists = self.hold(volume, name)?.is_some();
        if exists {
            self.retain(volume, Change::Release(name.to_owned()))
                .await?;
        }
        Ok(exists)
    }
}
