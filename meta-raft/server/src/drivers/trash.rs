//! Removes hours of the trash that are over. Each is detached at once and taken apart in steps, as any tree.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use heliofs_proto::ids::{Ino, UnixNanos};
use heliofs_proto::v1::{self, FsError, command::Op};
use meta_core::trash::{self, is_hour};
use meta_core::{Corruption, query};
use meta_leader::Node;

use super::{Step, known, rest};
use crate::sessions::Context;
use crate::sessions::hub::VolumeSessions;

/// An hour is over once an hour.
const LOOK_EVERY: Duration = Duration::from_secs(300);

const HOUR: Duration = Duration::from_secs(3600);

/// Hours in one page of the listing; the oldest were made first and stand first.
const HOURS: u32 = 1000;

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    loop {
        // Each volume has one small command under way, and none waits for another.
        let volumes = ctx.hub.volumes();
        join_all(volumes.iter().map(|volume| expire(&ctx, volume))).await;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn expire(ctx: &Context, volume: &VolumeSessions) {
    let changes = due(ctx, volume).unwrap_or_else(|corruption| {
        ctx.damage.report("the trash", &corruption);
        Vec::new()
    });
    for (name, op) in changes {
        // An earlier leader may still serve reads to sessions whose lease has not run out.
        volume.caches_known().await;
        let began = Instant::now();
        let done = match op {
            Op::Rename(_) => "renamed an hour of the trash that lay in the future",
            _ => "removed from the trash",
        };
        let step = match ctx.propose(volume.id, op).await {
            Ok(reply) if reply.error() == FsError::None => {
                let hour = String::from_utf8_lossy(&name).into_owned();
                tracing::info!(volume = ctx.state.name(volume.id), hour, "{done}");
                Step::More
            }
            // Removed by hand meanwhile, or no leader any more: looked at again next time.
            Ok(_) | Err(_) => Step::Failed,
        };
        rest(step, began).await;
    }
}

/// The hours of the trash that need a change, each with its change.
fn due(ctx: &Context, volume: &VolumeSessions) -> Result<Vec<(Bytes, Op)>, Corruption> {
    if ctx.state.is_mirror(volume.id) {
        // The source's removals are replayed.
        return Ok(Vec::new());
    }
    ctx.state.snapshot_view(|view| {
        let days = query::settings(view, volume.id)?.map_or(0, |settings| settings.trash_days);
        if days == 0 {
            return Ok(Vec::new());
        }
        let listed = query::lookup(view, volume.id, Ino::ROOT, trash::NAME).and_then(|attr| {
            let ino = Ino(attr.ino);
            query::read_dir(view, volume.id, ino, 0, HOURS, false).map(|page| (ino, page))
        });
        let Some((ino, page)) = known(listed)? else {
            // No trash yet.
            return Ok(Vec::new());
        };
        let names: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.name).collect();
        let clock = ctx.state.clock();
        Ok(plan(ino, &names, clock.expiry(period(days)), clock.stamp()))
    })
}

/// How long an hour is kept from its beginning, so that its last minute gets `days`.
pub(super) fn period(days: u32) -> Duration {
    HOUR * days.saturating_mul(24).saturating_add(1)
}

/// Removes the hours up to that of `expiry`. An hour that a wrong clock has put in the future would
/// stay until then, so it becomes the next hour, which no removal has used yet.
fn plan(trash: Ino, names: &[Bytes], expiry: UnixNanos, now: UnixNanos) -> Vec<(Bytes, Op)> {
    let name_of = |time| Bytes::from(trash::hour_name(time));
    let next = name_of(UnixNanos(now.0.saturating_add(HOUR.as_nanos() as i64)));
    let (last, parent) = (name_of(expiry), trash.0);
    let hours = names.iter().filter(|name| is_hour(name)).cloned();
    let mut changes = Vec::new();
    for name in hours.clone().filter(|name| *name <= last) {
        changes.push((
            name.clone(),
            Op::RemoveTree(v1::RemoveTree { parent, name }),
        ));
    }
    if let Some(name) = hours.filter(|name| *name >= next).min()
        && name != next
    {
        let rename = v1::Rename {
            parent,
            name: name.clone(),
            new_parent: parent,
            new_name: next,
            no_replace: true,
            exchange: false,
        };
        changes.push((name, Op::Rename(rename)));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hours_expire_and_only_after_their_days() {
        assert!(is_hour(b"2026-11-22-07"));
        for other in [&b"2026-11-22"[..], b"2026-11-22-7x", b"2026_11-22-07", b""] {
            assert!(!is_hour(other));
        }
        assert_eq!(planned(&[-50, -49, -48, 0]), ["remove -50", "remove -49"]);
    }

    #[test]
    fn hours_in_the_future_become_the_next_hour_one_at_a_time() {
        assert_eq!(planned(&[0, 721, 720]), ["rename 720 to 1"]);
        assert_eq!(planned(&[0, 1, 721]), [""; 0]);
    }

    /// The changes to a trash of two days. Hours count from the present one.
    fn planned(hours: &[i64]) -> Vec<String> {
        let time = |hour: i64| UnixNanos((500_000 + hour) * HOUR.as_nanos() as i64 + 1);
        let name = |hour: i64| Bytes::from(trash::hour_name(time(hour)));
        let number = |named: &Bytes| (-99..999).find(|it| name(*it) == named).unwrap();
        let names: Vec<Bytes> = hours.iter().copied().map(name).collect();
        let expiry = UnixNanos(time(0).0 - period(2).as_nanos() as i64);
        let changes = plan(Ino(2), &names, expiry, time(0)).into_iter();
        let shown = changes.map(|(hour, op)| match op {
            Op::Rename(op) => format!("rename {} to {}", number(&hour), number(&op.new_name)),
            _ => format!("remove {}", number(&hour)),
        });
        shown.collect()
    }
}
