//! Moves forward what mounts see that read only what the region's own bucket has all of: the log says now and then that every
//! node holds the records as they are, and each position that has become complete is shown instead of the one before.

use std::time::Duration;

use heliofs_proto::ids::UnixNanos;
use heliofs_proto::tick::{TICK, next_tick};
use heliofs_proto::v1::{self, log_item::Item};
use meta_leader::clock::now;
use tokio::time::{Sleep, sleep};
use tokio_util::sync::CancellationToken;

use crate::sessions::Context;
use crate::store::State;

/// How often. An entry of the log each time, as long as the volume changes and copying keeps up.
const EVERY: Duration = Duration::from_millis(100);

fn pause(has_work: bool) -> Sleep {
    if has_work {
        sleep(EVERY)
    } else {
        next_tick(TICK)
    }
}

/// Lets go of positions that are not needed any more, on every node, until cancelled.
pub async fn keep(state: State, cancel: CancellationToken) {
    let mut has_work = true;
    while cancel.run_until_cancelled(pause(has_work)).await.is_some() {
        has_work = false;
        for volume in state.pinned_volumes() {
            has_work = true;
            if let Err(error) = state.advance_pins(volume) {
                tracing::warn!(volume = state.name(volume), %error, "cannot read which segments the replica bucket lacks");
            }
            let (kept, stop) = (state.clone(), cancel.clone());
            match tokio::task::spawn_blocking(move || kept.keep_shown(volume, &stop)).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => {
                    tracing::warn!(volume = state.name(volume), %error, "cannot retain the mirror's complete position")
                }
                Err(_) => return,
            }
        }
    }
}

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    loop {
        let mut has_work = false;
        for volume in ctx.hub.volumes() {
            let id = volume.id;
            if !ctx.state.is_dual(id) {
                continue;
            }
            if ctx.state.is_on_demand(id) {
                volume.soft().unpin();
                continue;
            }
            has_work = true;
            let complete = match ctx.state.advance_pins(id) {
                Ok(complete) => complete,
                Err(error) => {
                    tracing::warn!(volume = ctx.state.name(id), %error, "cannot read which segments the replica bucket lacks");
                    continue;
                }
            };
            let shown = volume.soft().pin().map(|pin| pin.position());
            let newer = complete.filter(|pin| Some(pin.position) > shown);
            if newer.is_none() && !ctx.state.wants_pin(id, UnixNanos(now())) {
                continue;
            }
            let position = newer.as_ref().map(|pin| pin.position).or(shown);
            let pin = v1::Replay {
                volume: id.0,
                pin: true,
                shown: position.map(v1::Position::from),
                ..v1::Replay::default()
            };
            if let Err(error) = ctx.proposer.propose(Item::Replay(pin)).await {
                // The lead is about to change.
                tracing::debug!(volume = %id, %error, "cannot pin a mirror position");
                continue;
            }
            // Not before the log says so: a node that was away meanwhile must not show less.
            if let Some(pin) = newer {
                volume.soft().show(pin);
            }
        }
        pause(has_work).await;
    }
}
