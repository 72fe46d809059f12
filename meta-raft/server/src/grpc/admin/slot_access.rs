//! Which slots a replication token may create, reset or advance.
//!
//! Advancing a slot releases the objects that it retains, so a mirror may only touch its own.

use std::time::Duration;

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1;
use meta_leader::clock::now;
use tonic::Status;

use super::AdminService;
use crate::auth::Grant;
use crate::grpc::checks::no_volume;

/// Every slot costs memory on all nodes, and no deployment has this many mirrors of a volume.
const SLOTS_MAX: usize = 64;

/// A rebuilt or recovered mirror has a new cluster id. It gets its slot back after this silence.
const TAKEOVER_AFTER: Duration = Duration::from_secs(60);

/// The default cap. Only the source's operator can give a mirror more of the source's disks.
const LOG_BYTES_MAX: u64 = 1 << 30;

impl AdminService {
    /// Checks the amount of log that a replication token asks the source to retain.
    pub(super) fn check_log_cap(
        &self,
        volume: VolumeId,
        ask: &v1::CreateSlotRequest,
    ) -> Result<(), Status> {
        let slots = self.ctx.state.slots(volume);
        let slot = slots.iter().find(|slot| slot.name == ask.mirror);
        if ask.log_bytes_max <= slot.map_or(0, |slot| slot.log_bytes_max).max(LOG_BYTES_MAX) {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "a replication token cannot raise the log cap above 1 GiB: lower --mirror-log-cap, \
             or create the slot `{}` with that cap at the source with an admin token",
            ask.mirror
        )))
    }

    /// Checks that the mirror cluster `cluster_id` may use the slot `name`.
    pub(super) async fn check_slot_access(
        &self,
        grant: &Grant,
        volume: VolumeId,
        name: &str,
        cluster_id: u32,
    ) -> Result<(), Status> {
        if grant.is_admin() {
            return Ok(());
        }
        if !grant.sees(volume) {
            return Err(no_volume(volume));
        }
        self.ctx.catch_up().await?;
        let slots = self.ctx.state.slots(volume);
        let active_since = now() - TAKEOVER_AFTER.as_nanos() as i64;
        let why = match slots.iter().find(|slot| slot.name == name) {
            _ if cluster_id == 0 => {
                "only a mirror's nodes can use a slot with a replication token: use an admin token"
                    .to_owned()
            }
            None if slots.len() >= SLOTS_MAX => format!(
                "the volume already has {SLOTS_MAX} slots: delete unused ones, or create this one with an admin token"
            ),
            None => return Ok(()),
            Some(slot) if slot.cluster_id == cluster_id => return Ok(()),
            // A slot that an operator prepared for a mirror has never been reported on.
            Some(slot) if slot.cluster_id == 0 && slot.applied != slot.oldest => format!(
                "the slot `{name}` retains the objects of a dump: give the mirror another name"
            ),
            Some(slot) if slot.cluster_id != 0 && slot.reported > active_since => format!(
                "the slot `{name}` is in use by another mirror: give this mirror another name"
            ),
            Some(_) => return Ok(()),
        };
        Err(Status::invalid_argument(why))
    }
}
