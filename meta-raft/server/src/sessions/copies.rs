//! Copy tasks: segments that this region's bucket lacks are leased to sessions, which copy them from the other bucket.

use std::collections::BTreeMap;
use std::time::Instant;

use heliofs_proto::ids::{Position, SegmentId, VolumeId};
use heliofs_proto::limits::SEGMENTS_PER_COPY_REQUEST as SEGMENTS_MAX;
use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, FsError, local_command::Op, response};
use meta_core::Corruption;
pub use meta_leader::chores::CopyLeases;
use meta_leader::{Failed, clock};

use super::hub::VolumeSessions;
use super::reads::{Answer, refusal};
use super::{Context, carrying, store_error};
use crate::regions;
use crate::store::{State, is_needless};

/// Takes a report, then leases more.
pub(super) async fn serve(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::TakeCopies,
) -> Result<v1::Response, Failed> {
    let id = volume.id;
    if let Some(demand) = ask.demand {
        return super::demand::serve(ctx, volume, demand).await;
    }
    let mut reported = ask.report.unwrap_or_default();
    reported.wanted.clear();
    let news = reported.stored.len() + reported.bad.len() + reported.lost.len();
    if !ctx.state.is_dual(id) {
        return Ok(refusal(FsError::NotSupported));
    }
    let own = ctx.state.volume(id).and_then(|record| record.storage);
    if own.is_none_or(|own| own.uuid != reported.bucket) {
        // It fills another bucket than the volume has now: what it copies would be copied again and again.
        return Ok(refusal(FsError::Stale));
    }
    if news > SEGMENTS_MAX || ask.wanted.len() > SEGMENTS_MAX {
        return Ok(refusal(FsError::Invalid));
    }
    if ask.segments_max > 0 || !ask.working.is_empty() || !ask.error.is_empty() {
        volume.soft().copies.enlist(session);
    }
    if ask.check.is_none() {
        volume.soft().copies.set_error(session, &ask.error);
    }
    let may_be_absent = absence(ctx, id);
    // Copiers of earlier releases give up on such segments.
    for bad in std::mem::take(&mut reported.bad) {
        let missing = ctx.state.missing(id, SegmentId(bad.segment));
        if !missing
            .map_err(store_error)?
            .is_some_and(|it| may_be_absent(&it))
        {
            reported.bad.push(bad);
        }
    }
    if news > 0 || reported.pulled_bytes > 0 {
        let report = v1::CopyReport {
            volume: id.0,
            ..reported.clone()
        };
        ctx.proposer.propose_local(Op::CopyReport(report)).await?;
        let bad = reported.bad.iter().map(|bad| &bad.segment);
        let done = reported.stored.iter().chain(bad);
        volume.soft().copies.segments.done(done);
    }
    let check = match ask.check {
        Some(check) => Some(take_check(ctx, volume, session, check, &reported.bucket).await?),
        None => {
            let segments = &mut volume.soft().copies.segments;
            segments.keep_only(session, &ask.working, Instant::now());
            None
        }
    };
    ctx.gate.linearizable().await?;
    let max = (ask.segments_max as usize).min(SEGMENTS_MAX);
    let in_the_way = volume.soft().copies.segments.in_the_way();
    let record = ctx.state.volume(id);
    // What the volume refers to where it is may be deleted at the source by now.
    let mirror = record.as_ref().and_then(|record| record.mirror.as_ref());
    let kept_from = mirror.and_then(|mirror| mirror.kept_from);
    let catches_up = kept_from.is_some_and(|from| ctx.state.position(id) < Some(from.into()));
    let mut candidates = match max {
        0 => Vec::new(),
        _ if catches_up => candidates(ctx, id, &ask.wanted, 0).await?,
        _ => candidates(ctx, id, &ask.wanted, max + in_the_way).await?,
    };
    let rate = record.map_or(0, |record| record.copy_bytes_per_second);
    let taken = {
        let (now, mut soft) = (Instant::now(), volume.soft());
        // A restoration has brought these back while somebody deletes them.
        candidates.retain(|(id, _)| !soft.deletions.is_leased(id.0, now));
        // What reads have brought has crossed the link: it comes first, and the rate is not asked.
        let is_missing = |id: &u64| candidates.iter().any(|(missing, _)| missing.0 == *id);
        let brought = ask.wanted.iter().copied().filter(is_missing);
        let mut taken = soft.copies.segments.take(session, brought, max, now);
        let rest = candidates.iter().map(|(id, it)| (id.0, it.length));
        let mut rest: Vec<(u64, u64)> = rest.collect();
        rest.sort_by_key(|(id, _)| soft.copies.segments.is_last(*id));
        let room = max - taken.len();
        taken.extend(soft.copies.take(session, rest, room, rate, now));
        taken
    };
    let mut known: BTreeMap<u64, v1::MissingSegment> =
        candidates.into_iter().map(|(id, it)| (id.0, it)).collect();
    let tasks = taken.into_iter().filter_map(|segment| {
        let missing = known.remove(&segment)?;
        Some(v1::CopyTask {
            segment,
            may_be_absent: may_be_absent(&missing),
            length: missing.length,
            checksum: missing.checksum,
            look: missing.look,
            replace: missing.replace,
            made_of: missing.made_of,
        })
    });
    let tasks: Vec<_> = tasks.collect();
    let pending = ctx.state.copy_state(id).map_or(0, |it| it.backlog().0);
    let waiting = pending.saturating_sub(tasks.len() as u64);
    let copies = v1::Copies {
        tasks,
        waiting,
        check,
        demanded: None,
    };
    Ok(carrying(response::Body::Copies(copies)))
}

/// Tells of a segment whether the source region may not have copied it into its own bucket yet.
fn absence(ctx: &Context, volume: VolumeId) -> impl Fn(&v1::MissingSegment) -> bool + use<> {
    let complete = regions::source_complete(&ctx.state, &ctx.mirrors, volume);
    let copies = ctx.state.copy_state(volume).unwrap_or_default();
    // Of the segments that a walk has found, it is only known that they existed at its end.
    let walked = match copies.first_walk {
        true => ctx.state.position(volume),
        false => copies.walk_ended.map(Position::from),
    };
    move |missing| complete.is_some_and(|it| Some(it) < walked.max(missing.since.map(Into::into)))
}

/// Notes what the holder of the lease on the check has done, and leases it if it is due or under way.
async fn take_check(
    ctx: &Context,
    volume: &VolumeSessions,
    session: u64,
    ask: v1::TakeCheck,
    bucket: &str,
) -> Result<v1::CheckLease, Failed> {
    let id = volume.id;
    let now = Instant::now();
    let known = || ctx.state.copy_state(id).unwrap_or_default();
    let status = ctx.mirrors.status(id).filter(|_| ctx.state.is_mirror(id));
    let following = status.is_some_and(|status| status.doing() == Doing::Following);
    let refused = |state: v1::CopyState| v1::CheckLease {
        leased: false,
        on_demand: state.on_demand,
        state: state.check,
        following,
    };
    if ask.lost.len() > SEGMENTS_MAX {
        return Ok(refused(known()));
    }
    if let Some(report) = ask.report {
        if !volume.soft().copies.holds_check(session) {
            return Ok(refused(known()));
        }
        note_check(ctx, id, bucket, report, ask.lost).await?;
    }
    let state = known();
    let check = state.check.clone().unwrap_or_default();
    let due = i64::try_from(ask.interval_ms)
        .unwrap_or(i64::MAX)
        .saturating_mul(1_000_000);
    // Never: the bucket was filled by a release that did not check.
    // A time in the future is from a wrong clock.
    let is_due = check.ended == 0 || clock::now().saturating_sub(check.ended).abs() >= due;
    if state.first_walk || !(check.under_way || is_due) {
        volume.soft().copies.end_check(session);
        return Ok(refused(state));
    }
    if !volume.soft().copies.take_check(session, now) {
        return Ok(refused(state));
    }
    if !check.under_way {
        let begin = v1::CheckReport {
            number: check.number + 1,
            ..v1::CheckReport::default()
        };
        note_check(ctx, id, bucket, begin, Vec::new()).await?;
    }
    Ok(v1::CheckLease {
        leased: true,
        on_demand: state.on_demand,
        state: known().check,
        following,
    })
}

async fn note_check(
    ctx: &Context,
    id: VolumeId,
    bucket: &str,
    check: v1::CheckReport,
    lost: Vec<v1::LostCopy>,
) -> Result<(), Failed> {
    let report = v1::CopyReport {
        volume: id.0,
        bucket: bucket.to_owned(),
        check: Some(check),
        lost,
        ..v1::CopyReport::default()
    };
    ctx.proposer.propose_local(Op::CopyReport(report)).await?;
    Ok(())
}

/// The segments that can be copied: those of `wanted` that are missing, then the first `max` of all, which are missing longest.
async fn candidates(
    ctx: &Context,
    volume: VolumeId,
    wanted: &[u64],
    mut max: usize,
) -> Result<Vec<(SegmentId, v1::MissingSegment)>, Failed> {
    loop {
        let pending = ctx.state.backlog(volume, max).map_err(store_error)?;
        let pending = pending.into_iter().map(|(_, segment)| segment);
        let mut found = Vec::new();
        for segment in wanted.iter().copied().map(SegmentId).chain(pending) {
            let missing = ctx.state.missing(volume, segment).map_err(store_error)?;
            found.extend(missing.map(|missing| (segment, missing)));
        }
        found.retain(|(_, missing)| missing.quarantine.is_empty());
        // After the segments: what is kept for a target that is named meanwhile would look needless.
        let state = ctx.state.copy_state(volume).unwrap_or_default();
        let copied_from = ctx.state.copied_from(volume)?;
        let (mut needless, mut needed) = (Vec::new(), Vec::new());
        for (segment, missing) in found {
            let is_former = || {
                ctx.state
                    .is_former(volume, segment)
                    .map_err(|it| store_error(std::io::Error::other(it)))
            };
            let is_retained =
                copied_from.is_some_and(|it| Some(it) < missing.freed.map(Into::into));
            if is_needless(&state, &missing) && !is_retained && !(missing.look && is_former()?) {
                needless.push((segment, missing));
            } else {
                needed.push((segment, missing));
            }
        }
        if needless.is_empty() {
            return Ok(needed);
        }
        if max > 0 {
            // They are in the way of what is to be copied: there may be many.
            max = max.max(SEGMENTS_MAX);
        }
        let needless = needless.into_iter().take(SEGMENTS_MAX);
        let bad = needless.map(|(segment, _)| v1::BadCopy {
            segment: segment.0,
            reason: "freed, and no longer needed for a target position".to_owned(),
        });
        let own = ctx.state.volume(volume).and_then(|record| record.storage);
        let report = v1::CopyReport {
            volume: volume.0,
            bucket: own.unwrap_or_default().uuid,
            bad: bad.collect(),
            ..v1::CopyReport::default()
        };
        ctx.proposer.propose_local(Op::CopyReport(report)).await?;
    }
}

/// Says of the extents in these answers which of their segments are in the other bucket only.
pub(super) fn tell_elsewhere(
    state: &State,
    volume: VolumeId,
    answers: &mut [(u64, Answer)],
) -> Result<(), Corruption> {
    if !state.lacks_any(volume) {
        return Ok(());
    }
    let walk = state.copy_state(volume).unwrap_or_default();
    for (_, answer) in answers {
        let page = match &mut answer.response.body {
            Some(response::Body::Extents(page)) => Some(page),
            Some(response::Body::Opened(opened)) => opened.extents.as_mut(),
            Some(response::Body::Found(found)) => found.extents.as_mut(),
            _ => None,
        };
        let Some(page) = page else { continue };
        let stored = page.extents.iter().filter(|extent| !extent.is_inline());
        let mut segments: Vec<u64> = stored.map(|extent| extent.segment).collect();
        segments.sort_unstable();
        segments.dedup();
        for segment in segments {
            let not_walked = walk.walk != 0 && walk.first_walk && segment > walk.walked;
            let missing = state.missing(volume, SegmentId(segment));
            let missing = missing.map_err(store_error)?;
            // One that may lie there is worth a look.
            if missing.is_some_and(|missing| !missing.look) || not_walked {
                page.elsewhere.push(segment);
            }
        }
    }
    Ok(())
}
