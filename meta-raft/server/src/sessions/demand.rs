//! Tells which segments the replica bucket lacks, and records those that the region asks for.

use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::limits::SEGMENTS_PER_COPY_REQUEST;
use heliofs_proto::task::long_work;
use heliofs_proto::v1::{self, FsError, local_command::Op, response};
use meta_core::{View, keys};
use meta_leader::Failed;

use super::hub::VolumeSessions;
use super::reads::refusal;
use super::{Context, carrying, store_error};

pub(super) async fn serve(
    ctx: &Context,
    volume: &VolumeSessions,
    demand: v1::Demand,
) -> Result<v1::Response, Failed> {
    if demand.segments.len() > SEGMENTS_PER_COPY_REQUEST {
        return Ok(refusal(FsError::Invalid));
    }
    ctx.gate.linearizable().await?;
    let (state, id) = (&ctx.state, volume.id);
    let Some(copies) = state.copy_state(id) else {
        return Ok(refusal(FsError::NotSupported));
    };
    let mut found = v1::Demanded {
        has_copier: volume.soft().copies.clients() > 0,
        on_demand: copies.on_demand,
        ..v1::Demanded::default()
    };
    let mut wanted = Vec::new();
    for segment in demand.segments {
        match state.missing(id, SegmentId(segment)).map_err(store_error)? {
            Some(missing) if !missing.quarantine.is_empty() => found.quarantined.push(segment),
            Some(missing) => wanted.extend((!missing.wanted).then_some(segment)),
            None if copies.first_walk && segment > copies.walked => found.unscanned.push(segment),
            // It may have been freed without a copy, and its data be elsewhere now.
            None if state
                .view()
                .get(&keys::segment(id, SegmentId(segment)))?
                .is_none() => {}
            None => continue,
        }
        found.lacking.push(segment);
    }
    if copies.on_demand && !demand.only_check {
        want(ctx, id, wanted).await?;
    }
    Ok(carrying(response::Body::Copies(v1::Copies {
        demanded: Some(found),
        ..v1::Copies::default()
    })))
}

async fn want(ctx: &Context, volume: VolumeId, wanted: Vec<u64>) -> Result<(), Failed> {
    if wanted.is_empty() {
        return Ok(());
    }
    let own = ctx.state.volume(volume).and_then(|it| it.storage);
    let report = v1::CopyReport {
        volume: volume.0,
        bucket: own.unwrap_or_default().uuid,
        wanted,
        ..v1::CopyReport::default()
    };
    ctx.proposer.propose_local(Op::CopyReport(report)).await?;
    Ok(())
}

/// After a change of the mode, hands the copiers what only they can release: the segments for which
/// the nodes keep data, and the freed ones that waited for a target.
pub(crate) async fn finish_backlog(ctx: &Context, volume: VolumeId) -> Result<(), Failed> {
    let kept = long_work(|| ctx.state.kept_segments(volume))?;
    let mut after = SegmentId(0);
    while ctx.state.is_on_demand(volume) {
        let page = long_work(|| {
            ctx.state
                .all_missing(volume, after, SEGMENTS_PER_COPY_REQUEST)
        });
        let page = page.map_err(store_error)?;
        let Some((last, _)) = page.last() else { break };
        after = *last;
        let left = page
            .iter()
            .filter(|(id, it)| it.freed.is_some() || kept.contains(id));
        want(ctx, volume, left.map(|(id, _)| id.0).collect()).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}
