//! What comes before a mirror is promoted: a source that lives hands over, and takes the volume back if the mirror does not get
//! there; of one that does not, it is made sure that nobody answers.

use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::lineage::is_circular;
use heliofs_proto::mirror::Doing;
use heliofs_proto::text::span;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterError, MetaUrl};
use mirror_sync::fence;

use super::status_of;
use crate::volume::fencing::takeover::{self, Holder};
use crate::volume::guard::{self, Presence};
use crate::volume::unstored;

/// A mirror that is further behind than this would keep both regions from writing for too long while it catches up.
const LAG_MAX: Duration = Duration::from_secs(10);

/// How long one that is not close yet is waited for, and how often it is looked at.
const CLOSE_WITHIN: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Where the other side of `mirror` is: a source, or the successor of one that handed over.
pub(super) fn other_side(mirror: &v1::MirrorOf, given: Option<&str>) -> Result<(MetaUrl, String)> {
    if given.is_none() && mirror.source.is_empty() {
        return Err(Error::new(format!(
            "the volume has no known successor, and was {}",
            mirror.reason
        ))
        .hint(
            "name the successor with --source, or continue here with --force \
                 --i-know-the-source-is-dead",
        ));
    }
    let mut url: MetaUrl = given.unwrap_or(&mirror.source).parse()?;
    let volume = url.volume.take().unwrap_or_else(|| mirror.volume.clone());
    Ok((url, volume))
}

/// Fails unless the source can be done without.
pub(super) async fn expect_dead(
    source: &Cluster,
    volume: &str,
    target: &Target,
    here: &v1::Volume,
) -> Result<()> {
    let mirror = here.mirror.clone().unwrap_or_default();
    let (own, head) = (
        target.cluster.status().await?.cluster_id,
        here.position.unwrap_or_default(),
    );
    match guard::presence(source, volume).await {
        Presence::Present(theirs) if is_circular(&theirs, own, head.into()) => Ok(()),
        // It was formatted again, so nobody writes the mirrored volume there.
        Presence::Present(theirs) if theirs.id != here.id && !mirror.was_handed_over() => Ok(()),
        // It has stopped for good, and knows no successor.
        Presence::Present(theirs)
            if theirs
                .mirror
                .iter()
                .any(|it| it.superseded && it.source.is_empty()) =>
        {
            Ok(())
        }
        Presence::Present(theirs)
            if !mirror.was_handed_over()
                && theirs
                    .mirror
                    .as_ref()
                    .is_some_and(|it| !it.was_handed_over()) =>
        {
            Err(
                Error::new("the source responds: it is not dead, and is a mirror itself").hint(
                    "promote that mirror, which this one then follows, or stop its nodes first",
                ),
            )
        }
        Presence::Present(_) => Err(Error::new("the source responds: it is not dead").hint(
            "omit --force: a planned promotion loses nothing. If that fails because the source's \
             bucket is lost, stop the source's nodes first",
        )),
        // Without a majority nobody there is written to, and may be again: that is what the oath or the fence store is for.
        Presence::Unreachable(_) => Ok(()),
        // Nobody writes a volume that is not there. A successor may have it under another name.
        Presence::Absent if !mirror.was_handed_over() => Ok(()),
        Presence::Absent => Err(Error::new(format!(
            "the successor responds, so it is not dead, but it has no volume `{volume}`"
        ))
        .hint("give the volume's name there with --source")),
        Presence::Rejected(error) => Err(Error::new(format!(
            "the source responds with an error, so it is not dead: {error}"
        ))
        .hint("give --source and --source-token-file as its own mounts use them")),
    }
}

/// The source writes no more, and `mirror` has all that it wrote, and that was closed on its mounts: the position of the last of it. A
/// mount that can't store its data within `timeout` keeps everything as it is. If the mirror does not get there within `timeout`, the
/// source takes the volume back.
pub(super) async fn hand_over(
    source: &Target,
    mirror: &Target,
    timeout: Duration,
) -> Result<Position> {
    let dead = |error: ClusterError| match error {
        error @ (ClusterError::NoNode { .. } | ClusterError::NoLeader { .. }) => {
            Error::from(error).hint("if the source is dead: --force --i-know-the-source-is-dead")
        }
        error => error.into(),
    };
    let successor = mirror.url.to_string();
    let theirs = source.cluster.get_volume(&source.volume).await;
    let theirs = theirs.map_err(dead)?;
    let again = theirs
        .mirror
        .as_ref()
        .is_some_and(|it| it.was_handed_over() && it.source == successor);
    if !again {
        expect_close(mirror).await?;
    }
    let was_handed_over = theirs
        .mirror
        .as_ref()
        .is_some_and(|it| it.was_handed_over());
    let demote = v1::DemoteVolumeRequest {
        volume: source.volume.clone(),
        successor: successor.clone(),
        hand_over: true,
        ..v1::DemoteVolumeRequest::default()
    };
    let (cluster, began) = (&source.cluster, Instant::now());
    let demoted = loop {
        let left = timeout.saturating_sub(began.elapsed());
        let demoted = cluster.demote_volume_within(demote.clone(), left).await;
        // A call that has waited long for mounts has no time left to find the next leader.
        let lost_leader = matches!(
            demoted,
            Err(ClusterError::NoNode { .. } | ClusterError::NoLeader { .. })
        );
        if !lost_leader || began.elapsed() >= timeout {
            break demoted;
        }
        cluster.get_volume(&source.volume).await.map_err(dead)?;
    };
    let demoted = demoted.map_err(|error| match error {
        // Perhaps to the mirror that is to be promoted, under another address, by a command that was broken off.
        error @ ClusterError::Invalid(_) if was_handed_over => {
            Error::from(error).hint(way_back(source))
        }
        error => dead(error),
    })?;
    let Some(at) = demoted.position.map(Position::from) else {
        let held_up = unstored::show(&demoted.unstored);
        return Err(
            Error::new(format!("{held_up}: not promoted, and nothing was changed"))
                .hint(unstored::HINT),
        );
    };
    let is_sealed = theirs.mirror.as_ref().is_some_and(|it| it.sealed);
    let waited = async {
        if is_sealed {
            return reach_seal(mirror, at, timeout).await;
        }
        mirror
            .cluster
            .mirror_wait(&mirror.volume, at, false, timeout)
            .await
    };
    let late = match waited.await {
        Ok((true, _)) => return Ok(at),
        Ok((false, applied)) => {
            format!(
                "the mirror is at {applied} and has not reached {at} within {}",
                span(timeout)
            )
        }
        Err(error) => format!("the mirror no longer responds: {error}"),
    };
    // By an earlier call of this command; with a fence store the source can take the marker back even so.
    let is_final = theirs.fence.is_none() && is_sealed;
    match take_back(source, mirror, &successor, at, theirs.fence).await {
        Ok(()) => Err(Error::new(format!("{late}: not promoted; the source is written again"))
            .hint("nothing is lost: try again when `heliofs mirror status` shows that the mirror follows")),
        Err(failed) => Err(Error::new(format!(
            "{late}: not promoted, and the source is read-only: {}",
            failed.message()
        ))
        .hint(match is_final {
            true => REPEAT.to_owned(),
            false => way_back(source),
        })),
    }
}

/// Waits for the last position of a sealed source. A mirror that has it looks for the successor,
/// and stops following if that rejects its token, so a wait would fail.
async fn reach_seal(
    mirror: &Target,
    sealed: Position,
    timeout: Duration,
) -> Result<(bool, Position), ClusterError> {
    let cluster = &mirror.cluster;
    let waited = cluster
        .mirror_wait(&mirror.volume, sealed, false, timeout)
        .await;
    if waited.is_err() && cluster.get_volume(&mirror.volume).await?.position == Some(sealed.into())
    {
        return Ok((true, sealed));
    }
    waited
}

/// What to do about a mirror that was not promoted after the hand-over became final: its source is not written again.
pub(super) const REPEAT: &str = "nothing is lost: repeat the command";

/// What to do about a source that handed over to a mirror that was not promoted.
pub(super) fn way_back(source: &Target) -> String {
    format!(
        "nothing is lost: repeat the command, or `heliofs mirror promote {}` makes the source writable again",
        source.url
    )
}

/// Makes a source that handed over to `successor` at `at` writable again, if this was not promoted: in the same epoch, as if nothing
/// had been. If the successor has taken the marker in the fence store already, the source takes that back, and needs the epoch
/// behind the successor's for it.
pub(super) async fn take_back(
    source: &Target,
    mirror: &Target,
    successor: &str,
    at: Position,
    fence: Option<v1::FenceStore>,
) -> Result<()> {
    for (peer, status) in source.cluster.status_all().await {
        if status.is_ok_and(|status| !status.fences) {
            return Err(Error::new(format!(
                "{peer} runs a release that cannot take a volume back"
            ))
            .hint("upgrade that node first"));
        }
    }
    let here = source.cluster.get_volume(&source.volume).await?;
    let own = source.cluster.status().await?.cluster_id;
    let holder = match &fence {
        None => None,
        Some(store) => {
            let register = fence::open(store, fence::prefix(&here))?;
            let found = fence::holder(&register, here.id).await;
            found.map_err(Error::new)?
        }
    };
    // Last, since it may be promoted at any time.
    expect_not_promoted(mirror, at).await?;
    match (holder, fence) {
        (Some(marker), Some(store)) if marker.cluster != own && marker.epoch > at.epoch.0 => {
            let epoch = marker.epoch + 1;
            let taken = takeover::take(&source.cluster, &here, &store, epoch, Holder::MayBeAlive);
            let epoch = taken.await?.epoch;
            expect_not_promoted(mirror, at).await?;
            let ask = v1::PromoteMirrorRequest {
                volume: source.volume.clone(),
                at: Some(at.into()),
                fence: Some(store),
                epoch,
                ..Default::default()
            };
            source.cluster.promote_mirror(ask).await?;
        }
        // Nothing but the marker would keep the successor from being promoted at this very moment.
        _ if here.mirror.as_ref().is_some_and(|mirror| mirror.sealed) => {
            return Err(Error::new(format!(
                "the hand-over to {successor} is final: it may be promoted at any moment"
            ))
            .hint(format!(
                "repeat `heliofs mirror promote {successor}`; if that region is permanently lost, `heliofs mirror promote {} --force \
                 --i-know-the-source-is-dead` continues here",
                source.url
            )));
        }
        _ => {
            let cluster = &source.cluster;
            cluster
                .take_volume_back(&source.volume, successor, at)
                .await?;
        }
    }
    Ok(())
}

/// Right before the mirror is promoted: the source logs that the hand-over to `successor` at `at` is final, if nobody has had it taken
/// back, and the mirror gets that. The position that it is to be promoted at. From here on nobody takes the volume back: whoever
/// tries at the same moment is refused by the source's log, or has come first, and then this is.
pub(super) async fn seal(
    source: &Target,
    mirror: &Target,
    successor: &str,
    at: Position,
    timeout: Duration,
) -> Result<Position> {
    let sealed = source
        .cluster
        .seal_hand_over(&source.volume, successor, at)
        .await;
    let sealed = sealed.map_err(|error| match error {
        ClusterError::Invalid(why) => Error::new(format!(
            "the source took the volume back in the meantime: not promoted ({why})"
        ))
        .hint("check whether somebody else is running a promotion"),
        // It may be in the log.
        error => Error::from(error).hint(REPEAT),
    })?;
    let late = match reach_seal(mirror, sealed, timeout).await {
        Ok((true, _)) => return Ok(sealed),
        Ok((false, applied)) => {
            format!(
                "the mirror is at {applied} and has not reached {sealed} within {}",
                span(timeout)
            )
        }
        Err(error) => format!("the mirror no longer responds: {error}"),
    };
    Err(Error::new(format!(
        "{late}: not promoted, and the source is read-only, since the hand-over is final"
    ))
    .hint(REPEAT))
}

/// Fails unless the volume's successor, to which it was handed over at `at`, is a mirror still.
pub(super) async fn expect_not_promoted(successor: &Target, at: Position) -> Result<()> {
    let there = successor.cluster.get_volume(&successor.volume).await?;
    let head = there.position.map(Position::from).unwrap_or_default();
    if there.mirror.is_none() || head.epoch > at.epoch {
        return Err(Error::new(format!(
            "the volume was handed over to {}, and is written there",
            successor.url
        ))
        .hint(
            "`heliofs mirror rejoin` makes this volume a mirror of it, which you can then promote",
        ));
    }
    Ok(())
}

/// Fails unless the mirror would soon reach whatever position the source stops at. One that just began to follow, or lost its
/// connection a moment ago, is given [`CLOSE_WITHIN`].
pub(super) async fn expect_close(mirror: &Target) -> Result<()> {
    let until = Instant::now() + CLOSE_WITHIN;
    loop {
        let status = status_of(mirror).await?;
        let lag = Duration::from_millis(status.lag_ms);
        let following = status.doing() == Doing::Following;
        let soon = following
            || matches!(
                status.doing(),
                Doing::Starting | Doing::CatchingUp | Doing::Retrying
            );
        if following && lag <= LAG_MAX {
            return Ok(());
        }
        if soon && Instant::now() < until {
            tokio::time::sleep(LOOK_AGAIN).await;
            continue;
        }
        return Err(match following {
            false => Error::new(format!(
                "the mirror does not follow its source: it is {} ({}); nothing was changed",
                status.doing, status.detail
            ))
            .hint("a planned promotion needs a mirror that follows: see `heliofs mirror status`"),
            true => Error::new(format!(
                "the mirror is {} behind its source: neither region could accept writes until it has caught up; nothing was changed", span(lag)))
            .hint("wait until `heliofs mirror status` shows a lag of less than 10 s"),
        });
    }
}
