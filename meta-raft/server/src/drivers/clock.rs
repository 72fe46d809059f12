//! Records the retention clock, and sets back the time of volumes that a wrong clock has advanced.

use std::time::Duration;

use futures::future::join_all;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::limits::TIME_AHEAD_MAX;
use heliofs_proto::tick::next_tick;
use heliofs_proto::v1::retain::Change;
use meta_core::{Corruption, query};

use crate::clock::RECORD_EVERY;
use crate::sessions::Context;

/// Changes keep a wrong time for at most this long after the clock is right again.
const CORRECT_EVERY: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(super) async fn record(ctx: Context) {
    // Until there is a volume, the clock guards nothing, and a new machine's may still be wrong.
    while ctx.state.volumes().is_empty() {
        next_tick(CORRECT_EVERY).await;
    }
    loop {
        match longest_period(&ctx) {
            Ok(longest) => {
                if let Err(error) = ctx.state.clock().record(&ctx.proposer, longest).await {
                    // The leader is about to change, and the next one records it.
                    tracing::debug!(%error, "cannot record the retention clock");
                }
            }
            Err(corruption) => ctx.damage.report("a volume's settings", &corruption),
        }
        tokio::time::sleep(RECORD_EVERY).await;
    }
}

/// The longest time for which a volume keeps anything.
fn longest_period(ctx: &Context) -> Result<Duration, Corruption> {
    let (view, mut longest) = (ctx.state.view(), Duration::ZERO);
    for volume in ctx.state.volumes() {
        let settings = query::settings(&view, VolumeId(volume.id))?.unwrap_or_default();
        let backup = query::retention(&view, VolumeId(volume.id))?.backup;
        let own = ctx.state.mirror_backup(VolumeId(volume.id));
        let periods = backup.into_iter().chain(own.and_then(|it| it.settings));
        let seconds = periods.map(|it| it.retention_seconds).max().unwrap_or(0);
        longest = longest
            .max(Duration::from_secs(
                seconds.max(settings.deletion_grace_seconds),
            ))
            .max(super::trash::period(settings.trash_days));
    }
    Ok(longest)
}

/// Runs until dropped. A correction that fails is tried again.
pub(super) async fn correct(ctx: Context) {
    loop {
        let volumes = ctx.hub.volumes();
        join_all(volumes.iter().map(|volume| correct_one(&ctx, volume.id))).await;
        next_tick(CORRECT_EVERY).await;
    }
}

async fn correct_one(ctx: &Context, id: VolumeId) {
    let (state, clock) = (&ctx.state, ctx.state.clock());
    let Some((_, time)) = state.head(id) else {
        return;
    };
    let ahead = time.0.saturating_sub(clock.stamp().0);
    // A mirror replays its source's correction.
    if ahead <= TIME_AHEAD_MAX || !clock.behind().is_zero() || state.is_mirror(id) {
        return;
    }
    match query::settings(&state.view(), id) {
        Ok(Some(settings)) if settings.has(Feature::TimeCorrections) => {}
        Ok(_) => return,
        Err(corruption) => return ctx.damage.report("a volume's settings", &corruption),
    }
    let (volume, by) = (state.name(id), Duration::from_nanos(ahead.unsigned_abs()));
    let correction = Change::CorrectClock(clock.disproves(time));
    match crate::backup::retain(&ctx.proposer, id, correction).await {
        Ok(_) => tracing::warn!(volume, ?by, "a clock was ahead; set the volume's time back"),
        Err(error) => tracing::debug!(volume, %error, "cannot set the volume's time back"),
    }
}
