//! Makes a mirror the volume, or all mirrors of a cluster.
//!
//! Planned: the source logs its demotion at a position, the mirror reaches it, and opens an epoch: nothing is lost. Forced: the
//! source is dead; what it had acknowledged and the mirror has not is lost, and is counted as far as it is known. With a fence
//! store its lease there is waited out, so that it writes no more, dead or not.

mod checks;
mod credentials;
mod dry_run;
mod impact;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use blockstore::{Bucket, StoreError, StoreOptions};
use clap::Args;
use futures::StreamExt;
use futures::future::join_all;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use meta_client::{ClusterError, MetaUrl};
use mirror_sync::fence::{self, How, TakeError, marker::Me};
use serde_json::json;

use super::handover::{REPEAT, expect_dead, hand_over, seal, take_back, way_back};
use super::promoted::{Begun, Loss, Promoted, row};
use crate::show::failure::{Failure, Outcome};
use crate::show::{output, units};
use crate::target::connect::{Access, Connected, Target};
use crate::target::lookup;
use crate::target::storage::Keys;
use crate::volume::fencing::{self, FenceAccess};

/// A bucket that does not answer within this time is not told of an epoch.
const BUCKET_WITHIN: Duration = Duration::from_secs(5);

/// Which mirror, and how.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// The mirror: helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// The volume; unless one is named, every volume that this cluster mirrors.
    name: Option<String>,
    /// The source, if it is reached under another address than the mirror's nodes use.
    #[arg(long, value_name = "META-URL")]
    source: Option<String>,
    /// File with an admin token of the source; a replication token cannot hand a volume over. Else: where the mirror's nodes look for it, the mirror's own.
    #[arg(long, visible_alias = "mirror-token-file", value_name = "FILE")]
    source_token_file: Option<PathBuf>,
    /// Planned: gives up when the mirror has not reached the source's last position within this time.
    #[arg(long, value_parser = units::parse_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
    /// Does without the source. What it has acknowledged and the mirror has not is lost.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    fence: FenceAccess,
    /// Needed with --force where there is no fence store: then nothing but you keeps a source that is only cut off from being
    /// written to. Where there is one, it is not asked.
    #[arg(long, requires = "force")]
    i_know_the_source_is_dead: bool,
    /// With --force, also a mirror that stopped because its records are not the source's.
    #[arg(long, requires = "force")]
    even_if_stopped: bool,
    /// With --force, also when another region was already promoted. Its changes are lost.
    #[arg(long, requires = "force")]
    even_if_superseded: bool,
    /// Promote although files would be unreadable, because the mirror's bucket was emptied or the
    /// source still lacks objects of an earlier source.
    #[arg(long)]
    even_if_incomplete: bool,
    /// Report what would be lost and what would stop working, and change nothing. Exits with
    /// status 1 if the promotion would be rejected.
    #[arg(long)]
    dry_run: bool,
    #[command(
        flatten,
        next_help_heading = "Bucket credentials, if the mirror's are read-only"
    )]
    keys: Keys,
}

/// Files that are not complete are looked for this long: the volume is written here by then, and people wait for what it came to.
const LOOK_WITHIN: Duration = Duration::from_secs(60);

pub(super) async fn run(options: Options, json: bool) -> Outcome {
    let connected = options.access.connect(&options.url)?;
    if options.name.is_none() && connected.url.volume.is_none() {
        return run_all(&options, connected, json).await;
    }
    let target = options
        .access
        .target(&options.url, options.name.as_deref())?;
    let status = status_of(&target).await?;
    if options.dry_run {
        return dry_run::one(&options, &target, &status, json).await;
    }
    let mut promoted = promote(&options, &target, status).await?;
    if !json {
        promoted.print()?;
    }
    promoted.look(&target, Instant::now() + LOOK_WITHIN).await;
    match json {
        true => output::print_json(&promoted.as_json()),
        false => promoted.print_incomplete(),
    }
}

/// Every volume that the cluster mirrors: by force at once, so that what a dead source takes is taken once; else one after
/// another, so that each is without a writer for a moment only. One that fails keeps no other from it.
async fn run_all(options: &Options, connected: Connected, json: bool) -> Outcome {
    if let Some(source) = &options.source
        && source.parse::<MetaUrl>()?.volume.is_some()
    {
        return Err(Failure::usage(
            "--source names a volume, and all are to be promoted",
        ));
    }
    let all = connected.cluster.mirror_status(None).await?;
    // What was handed over is written elsewhere, or is to be taken back by name.
    let mirrors = all.into_iter().filter(|status| {
        let mirror = status.mirror.as_ref();
        mirror.is_some_and(|mirror| !mirror.was_handed_over() && !mirror.drill)
    });
    let mirrors = mirrors.map(|status| {
        let target = Target {
            cluster: connected.cluster.clone(),
            url: MetaUrl {
                volume: Some(status.name.clone()),
                ..connected.url.clone()
            },
            volume: status.name.clone(),
        };
        (target, status)
    });
    let mirrors: Vec<_> = mirrors.collect();
    if mirrors.is_empty() {
        return Err(Failure::new("this cluster mirrors no volume").hint(
            "give the META-URL of the mirror's cluster: `heliofs mirror status` lists its mirrors",
        ));
    }
    if options.dry_run {
        return dry_run::all(options, &mirrors, json).await;
    }
    let each = mirrors.into_iter().map(|(target, status)| {
        async move {
            let promoted = promote(options, &target, status).await;
            // What is known of the source goes with the promotion: at once.
            let printed = match &promoted {
                Ok(promoted) if !json => promoted.print(),
                _ => Ok(()),
            };
            (target, promoted.and_then(|it| printed.map(|()| it)))
        }
    });
    let mut promoted: Vec<(Target, Outcome<Promoted>)> = match options.force {
        true => join_all(each).await,
        false => futures::stream::iter(each).then(|one| one).collect().await,
    };
    let until = Instant::now() + LOOK_WITHIN;
    for (target, outcome) in &mut promoted {
        if let Ok(promoted) = outcome {
            promoted.look(target, until).await;
        }
    }
    let failed = promoted.iter().filter(|(_, outcome)| outcome.is_err());
    let failed = failed.count();
    if json {
        let all: Vec<_> = promoted
            .iter()
            .map(|(target, outcome)| match outcome {
                Ok(promoted) => promoted.as_json(),
                Err(failure) => {
                    let mut shown = failure.to_json();
                    shown["volume"] = json!(target.volume);
                    shown["promoted"] = json!(false);
                    shown
                }
            })
            .collect();
        output::print_json(&json!(all))?;
    } else {
        let mut table = output::table([
            "volume",
            "promoted",
            "first",
            "lost",
            "incomplete files",
            "why not",
        ]);
        for (target, outcome) in &promoted {
            if let Ok(promoted) = outcome {
                promoted.print_incomplete()?;
            }
            table.add_row(row(&target.volume, outcome));
        }
        output::print_table(&table)?;
    }
    if failed > 0 {
        return Err(Failure::new(format!(
            "{failed} of {} volumes were not promoted",
            promoted.len()
        ))
        .hint("the same command again tries just those"));
    }
    Ok(())
}

/// Promotes one volume.
async fn promote(
    options: &Options,
    target: &Target,
    status: v1::MirrorStatus,
) -> Outcome<Promoted> {
    let begun = Instant::now();
    let mirror = status.mirror.clone().unwrap_or_default();
    let here = checks::mirror(target).await?;
    let source = checks::source(options, &status).await?;
    let known = status.applied.map(Position::from).unwrap_or_default();
    let handed_over = mirror.was_handed_over();
    // Who handed over: it can take the volume back if the rest fails.
    let mut giver: Option<Target> = None;
    let forced = options.force;
    let (mut at, mut epoch_min) = (None, 0);
    let (fence, writable, buckets);
    if forced {
        fence = checks::forced(options, &here)?;
        writable = credentials::choose(options, &here, None)?;
        // What is dead takes its time to be found so. Nothing is told before the source is.
        let (dead, reached) = tokio::join!(
            expect_dead(&source.cluster, &source.volume, &mirror),
            reach_buckets(&writable)
        );
        dead?;
        buckets = reached;
        epoch_min = checks::free_epoch(options, &here, &status, &buckets, fence.as_ref()).await?;
        checks::own_bucket(options, &buckets)?;
        credentials::verify(&here, &writable, &buckets).await?;
    } else if handed_over {
        let fence = options.fence.or_known(here.fence)?;
        take_back(target, &source, &mirror.source, known, fence).await?;
        return Ok(Promoted::TakenBack {
            volume: target.volume.clone(),
            at: known,
        });
    } else {
        let theirs = checks::planned(&source, &here).await?;
        options.fence.or_known(theirs.fence.clone())?;
        writable = credentials::choose(options, &here, Some(&theirs))?;
        buckets = reach_buckets(&writable).await;
        checks::own_bucket(options, &buckets)?;
        checks::not_superseded(&theirs, &buckets).await?;
        checks::no_third_bucket(options, &source, &theirs, &here, &status).await?;
        credentials::verify(&here, &writable, &buckets).await?;
        at = Some(hand_over(&source, target, options.timeout).await?);
        // The source may have got another fence store, or none, until it stopped writing.
        let current = async {
            let theirs = source.cluster.get_volume(&source.volume).await?;
            options.fence.or_known(theirs.fence)
        };
        fence = current
            .await
            .map_err(|failure| failure.hint(way_back(&source)))?;
        giver = Some(source);
    }
    let or_back = |failure: Failure, sealed| match &giver {
        Some(_) if sealed => failure.hint(REPEAT),
        Some(source) => failure.hint(way_back(source)),
        None => failure,
    };
    // Never one that the source is known to have begun, though the mirror has not met its first entry. A source that handed over
    // and goes on without its successor leaves out the one that this may have begun.
    let heard = status.source_head.map_or(0, |head| head.epoch);
    let last_epoch = at.unwrap_or(known).epoch.0.max(heard);
    let mut epoch = epoch_min.max(last_epoch + if handed_over { 2 } else { 1 });
    let mut waited = Duration::ZERO;
    if let Some(store) = &fence {
        let how = match options.force {
            true => How::LeaseOut,
            false => How::Demoted,
        };
        let taken = take_marker(target, &here, store, epoch, how).await;
        (epoch, waited) = taken.map_err(|failure| or_back(failure, false))?;
    }
    let mut sealed = false;
    // Somebody may have had it taken back while the mirror was waited for, or be about to.
    if let (Some(source), Some(given)) = (&giver, at) {
        // A node of an earlier release would not count the position that this takes.
        let all = source.cluster.status_all().await;
        let mut answered = all.iter().filter_map(|(_, status)| status.as_ref().ok());
        if answered.all(|status| status.seals) {
            let successor = target.url.to_string();
            at = Some(seal(source, target, &successor, given, options.timeout).await?);
            // With a fence store the marker, which is the mirror's by now, can be taken back.
            sealed = fence.is_none();
        } else {
            tracing::warn!(
                "a node of the source is of an earlier release: nobody else may take the volume back now"
            );
        }
    }
    let fenced = fence.is_some();
    // What is known of the source is the leader's, and goes with the promotion.
    let status = match forced {
        true => status_of(target).await?,
        false => status,
    };
    // Before the promotion, so that the first mounts to arrive can write.
    let stored = credentials::store(target, &here, &writable).await;
    stored.map_err(|failure| or_back(failure, sealed))?;
    let promoted = target.cluster.promote_mirror(v1::PromoteMirrorRequest {
        volume: target.volume.clone(),
        at: at.map(Into::into),
        fence,
        forced,
        epoch,
    });
    let first = match promoted.await {
        // The leader may have died behind it.
        Err(error @ ClusterError::Unknown { .. }) => promoted_to(target, epoch).await.ok_or(error),
        answered => answered,
    };
    // Until here nothing of the old epoch may be kept from deleting: had this come to nothing, it would never be told otherwise. A
    // source that is alive after all keeps for its slot what the mirror refers to.
    if first.is_ok() {
        // The hand-over may have brought a new address or new credentials.
        let buckets = match target.cluster.get_volume(&target.volume).await {
            Ok(now) if !forced && now.storage != writable.storage => {
                let mut buckets = buckets;
                buckets.extend(
                    reach_buckets(&v1::Volume {
                        second: None,
                        ..now
                    })
                    .await,
                );
                buckets
            }
            _ => buckets,
        };
        tell(buckets, epoch).await;
    }
    let first = first.map_err(|error| or_back(error.into(), sealed))?;
    // Until the promotion, the mirror may have fetched its read-only credentials again.
    let stored = credentials::store(target, &here, &writable).await;
    stored.map_err(|failure| {
        failure.hint(
            "the volume was promoted; if mounts cannot write, set credentials with \
             `heliofs config --access-key`",
        )
    })?;
    if forced && !fenced {
        tracing::warn!("the former source {}", impact::SUPERSEDED);
    }
    let last = Position {
        epoch: at.unwrap_or(known).epoch,
        seq: first.seq - 1,
    };
    let loss = match forced {
        true => Loss::known(&status, last),
        false => Loss::None,
    };
    let seconds = begun.elapsed().as_secs_f64();
    let pending = status.copies.clone().unwrap_or_default();
    let source_only = pending.pending_segments + pending.quarantined_segments;
    Ok(Promoted::Begun(Box::new(Begun {
        volume: target.volume.clone(),
        last,
        first,
        forced,
        lag_ms: if forced { status.lag_ms } else { 0 },
        loss,
        source_only,
        seconds,
        fenced,
        waited,
        incomplete: None,
    })))
}

/// The first position of the epoch that the volume is in, if it is no mirror any more, and that is `epoch` at least.
async fn promoted_to(target: &Target, epoch: u32) -> Option<Position> {
    let volume = target.cluster.get_volume(&target.volume).await.ok()?;
    let first = Position::from(*volume.epochs.last()?);
    (volume.mirror.is_none() && first.epoch.0 >= epoch).then_some(first)
}

/// A bucket that holds objects of the volume, if it answers.
type Reached = (String, Result<Bucket, StoreError>);

/// Opens the buckets that hold the volume's objects, all at once; one that is dead takes [`BUCKET_WITHIN`].
async fn reach_buckets(volume: &v1::Volume) -> Vec<Reached> {
    let options = StoreOptions {
        deadline: BUCKET_WITHIN,
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    };
    let options = &options;
    let each = volume.storage.iter().chain(&volume.second);
    let each = each.map(|storage| async move {
        let reached = async {
            let bucket = Bucket::open(storage, lookup::prefix(volume), options)?;
            bucket.check_marker(&storage.uuid).await?;
            Ok(bucket)
        };
        (storage.bucket.clone(), reached.await)
    });
    join_all(each).await
}

/// Tells the buckets that hold the volume's objects of the new epoch, so that nobody of the old one deletes what lives in the new
/// one. Without it, only a source that is alive in spite of everything could; so a bucket that can't be told is no reason to stop.
async fn tell(buckets: Vec<Reached>, epoch: u32) {
    let each = buckets.into_iter().map(|(name, reached)| async move {
        let told = match reached {
            Ok(bucket) => bucket.raise_epoch(epoch).await,
            Err(error) => Err(error),
        };
        if let Err(error) = told {
            tracing::warn!(
                bucket = name, %error,
                "the bucket could not be told of the new epoch: a source that is alive after all may delete from it"
            );
        }
    });
    join_all(each).await;
}

/// How the mirror is.
pub(super) async fn status_of(target: &Target) -> Outcome<v1::MirrorStatus> {
    let all = target.cluster.mirror_status(Some(&target.volume)).await?;
    all.into_iter()
        .find(|status| status.mirror.is_some())
        .ok_or_else(|| Failure::no_mirror(&target.volume))
}

/// Makes the marker name this cluster at `epoch`, or behind the one that it names, if that is later; that epoch, and how long the
/// source's lease was waited for.
pub(super) async fn take_marker(
    target: &Target,
    volume: &v1::Volume,
    store: &v1::FenceStore,
    epoch: u32,
    how: How,
) -> Outcome<(u32, Duration)> {
    let status = target.cluster.status().await?;
    let register = fence::open(store, fence::prefix(volume))?;
    // A source that took its volume back may be in an epoch that the mirror has not heard of.
    let epoch = match (how, fence::holder(&register, volume.id).await) {
        (How::LeaseOut, Ok(Some(marker))) if marker.cluster == status.cluster_id => {
            epoch.max(marker.epoch)
        }
        (How::LeaseOut, Ok(Some(marker))) => epoch.max(marker.epoch + 1),
        _ => epoch,
    };
    let me = Me {
        volume: volume.id,
        cluster: status.cluster_id,
        epoch,
    };
    let lease = fence::lease(store);
    let taken = fence::take_over(&register, me, &fencing::url_of(&status), lease, how).await;
    match taken {
        Ok(taken) => Ok((epoch, taken.waited)),
        Err(error @ TakeError::Alive(_)) => {
            Err(Failure::new(error).hint("leave --force out: then nothing is lost"))
        }
        Err(error @ TakeError::Store(_)) => Err(Failure::new(error).hint(
            "nothing was promoted; try again when the fence store answers, or --i-know-the-source-is-dead does without it",
        )),
        Err(error) => Err(Failure::new(error)),
    }
}
