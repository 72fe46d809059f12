//! What the services make sure of before they answer, and the statuses that they share.

use std::fmt::Display;

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1;
use meta_core::query;
use tonic::{Response, Status};

use super::status;
use crate::auth::Grant;
use crate::sessions::Context;

pub(crate) type Answer<T> = Result<Response<T>, Status>;

pub(crate) fn no_volume(what: impl Display) -> Status {
    // A status travels in a header, which has no space for an oversized name.
    Status::not_found(format!("no volume `{what:.80}` in this cluster"))
}

pub(crate) fn internal(error: impl Display) -> Status {
    Status::internal(error.to_string())
}

impl Context {
    /// Errors: this node does not lead; says who does.
    pub(crate) fn check_lead(&self) -> Result<(), Status> {
        let now = self.leadership.borrow();
        match now.leading() {
            Some(_) => Ok(()),
            None => Err(status::not_leader(now.other_leader())),
        }
    }

    /// Waits until this replica has all that is committed now.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        self.gate.linearizable().await.map_err(status::read)
    }

    /// The same for a request that every client sends periodically.
    pub(crate) async fn catch_up_for_poll(&self) -> Result<(), Status> {
        self.gate
            .linearizable_for_poll()
            .await
            .map_err(status::read)
    }

    /// The volume of a name; what the caller may not see is not there for him.
    pub(crate) fn seen(&self, name: &str, grant: &Grant) -> Result<v1::Volume, Status> {
        let sees = |volume: &v1::Volume| grant.sees(VolumeId(volume.id));
        let found = self.state.volume_named(name).filter(sees);
        found.ok_or_else(|| no_volume(name))
    }

    /// How far this replica has applied a volume.
    pub(crate) fn position_of(&self, volume: VolumeId) -> Position {
        self.state.position(volume).unwrap_or(Position::START)
    }

    /// Errors: `ABORTED` for a position behind which another epoch began: what it names was lost, and will not come.
    pub(crate) fn check_history(&self, volume: VolumeId, position: Position) -> Result<(), Status> {
        let head = self.state.snapshot_view(|view| query::head(view, volume));
        let epochs = head
            .map_err(|found| status::corrupt(&self.damage, "a volume's epochs", &found))?
            .map_or_else(Vec::new, |head| head.epochs);
        match query::abandoned_at(&epochs, position) {
            Some(Position { epoch, seq: first }) => Err(Status::aborted(format!(
                "position {position} is not in this volume's history: epoch {epoch} began at \
                 {first}"
            ))),
            None => Ok(()),
        }
    }
}
