//! A session's command that is refused before it is logged: on a volume that has a fence store while the marker there can't be
//! renewed, and while the metadata's disks are nearly full. Never one that took effect before.

use heliofs_proto::ids::{SessionId, VolumeId};
use heliofs_proto::v1::{self, FsError, log_item::Item};
use meta_core::{View, keys};

use super::Context;
use crate::proposer::ProposeError;
use crate::room;

/// As [`crate::proposer::Proposer::propose`]; a volume that must not be changed now answers that it is read-only.
///
/// A command that is sent again may have taken effect before the marker was lost sight of; it must not be told that it did not.
pub(super) async fn propose_fenced(
    ctx: &Context,
    volume: VolumeId,
    command: v1::Command,
) -> Result<v1::Reply, ProposeError> {
    loop {
        let why = match ctx.propose_command(command.clone()).await {
            Err(ProposeError::Fenced(why)) => why,
            other => return other,
        };
        if !was_applied(ctx, volume, &command).await? {
            tracing::debug!(%volume, why, "rejected a change");
            return Ok(refusal(ctx, volume, FsError::ReadOnly));
        }
        if !ctx.proposer.fences().may_answer(volume).await {
            return Err(ProposeError::Unknown);
        }
    }
}

/// The refusal of what would make the metadata larger than its disks; `None`: it is to be proposed.
pub(super) async fn no_room(
    ctx: &Context,
    volume: VolumeId,
    command: &v1::Command,
) -> Result<Option<v1::Reply>, ProposeError> {
    if !ctx.room.is_shut() || !room::grows(command) || was_applied(ctx, volume, command).await? {
        return Ok(None);
    }
    // That may have waited for a quorum, until an operator had freed space.
    let is_shut = ctx.room.is_shut();
    Ok(is_shut.then(|| refusal(ctx, volume, FsError::NoSpace)))
}

fn refusal(ctx: &Context, volume: VolumeId, error: FsError) -> v1::Reply {
    v1::Reply {
        error: error.into(),
        position: ctx.state.position(volume).map(Into::into),
        ..v1::Reply::default()
    }
}

/// Whether an earlier copy of the command took effect. Afterwards none that is under way can.
async fn was_applied(
    ctx: &Context,
    volume: VolumeId,
    command: &v1::Command,
) -> Result<bool, ProposeError> {
    let Some(beat) = ctx.state.beat(volume) else {
        return Ok(false);
    };
    // Behind whatever was proposed before: once it is applied, that is.
    ctx.proposer.propose(Item::Beat(beat)).await?;
    let key = keys::reply(volume, SessionId(command.session), command.sequence);
    match ctx.state.snapshot_view(|view| view.get(&key)) {
        Ok(reply) => Ok(reply.is_some()),
        Err(found) => {
            ctx.damage.report("a reply", &found);
            Err(ProposeError::Unknown)
        }
    }
}
