//! Promotes a mirror, or all mirrors of a cluster, to accept writes.
//!
//! In a planned promotion the source logs its demotion at a position, and the mirror reaches that
//! position and opens a new epoch. Nothing is lost. A forced promotion does without the source:
//! changes that the source acknowledged and the mirror lacks are lost, and are counted as far as
//! they are known. With a fence store it waits until the source's lease has expired, so that the
//! source no longer writes, whether it is dead or not.

mod checks;
mod credentials;
pub mod dry_run;
mod handover;
mod impact;
mod incomplete;
mod promoted;
mod succession;

use std::time::{Duration, Instant};

use blockstore::object::backend::layout::Layout;
use blockstore::{Bucket, StoreError, StoreOptions};
use futures::future::join_all;
use heliofs_backup::lineage::Lineage;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, ClusterError, MetaUrl};

use self::handover::{REPEAT, expect_dead, hand_over, seal, take_back, way_back};
pub use self::incomplete::Incomplete;
pub use self::promoted::{Attempt, Begun, Loss, NotPromoted, Promoted, TakenBack};
use crate::volume::fencing::FenceOptions;
use crate::volume::fencing::takeover::{self, Holder};
use crate::volume::{ClusterAccess, Lazy, LazyCredentials, lineage, lookup};

/// A bucket that does not answer within this time is not told of an epoch.
const BUCKET_WITHIN: Duration = Duration::from_secs(5);

/// How to promote.
#[derive(Clone, Debug)]
pub struct Options {
    /// The source's META-URL, if it is reached at another address than the mirror's nodes use.
    pub source: Option<String>,
    /// How the source is reached. A planned promotion needs an admin token there.
    pub source_access: Lazy<ClusterAccess>,
    /// How long a planned promotion waits for mounts to flush, and for the mirror to catch up.
    pub timeout: Duration,
    /// Promote without the source. Changes that it acknowledged and the mirror lacks are lost.
    pub force: bool,
    /// The fence store, if the mirror does not know it or lacks its credentials.
    pub fence: FenceOptions,
    /// With `force`: do without a fence store if there is none or it cannot be used. Nothing then
    /// stops a source that is only partitioned from accepting writes.
    pub i_know_the_source_is_dead: bool,
    /// With `force`: also promote a mirror that stopped because it diverged from the source.
    pub even_if_stopped: bool,
    /// With `force`: also promote if another region was already promoted. Its changes are lost.
    pub even_if_superseded: bool,
    /// Promote although files would be unreadable, because the mirror's bucket was emptied or the
    /// source still lacks objects of an earlier source.
    pub even_if_incomplete: bool,
    /// Credentials that can write to the volume's bucket, or empty ones if there are none. They are
    /// used if the mirror has only read-only credentials and gets none from the source.
    pub credentials: LazyCredentials,
    /// Use `credentials` even if the mirror has others that can write.
    pub replace_credentials: bool,
}

impl Options {
    /// A planned promotion with a timeout of 60 seconds.
    pub fn new(source_access: Lazy<ClusterAccess>) -> Self {
        Self {
            source: None,
            source_access,
            timeout: Duration::from_secs(60),
            force: false,
            fence: FenceOptions::default(),
            i_know_the_source_is_dead: false,
            even_if_stopped: false,
            even_if_superseded: false,
            even_if_incomplete: false,
            credentials: Lazy::default(),
            replace_credentials: false,
        }
    }
}

/// Files that are not complete are looked for this long: the volume is written here by then, and people wait for what it came to.
const LOOK_WITHIN: Duration = Duration::from_secs(60);

/// Promotes the mirror `target`. If `target` is a source whose successor was never promoted, it
/// takes the volume back instead.
///
/// `announce` is called as soon as the volume accepts writes. The search for incomplete files
/// follows, and can take up to a minute. Do not drop this future early: the source may already be
/// read-only, and only repeating the promotion or taking the volume back resolves that.
///
/// # Errors
///
/// A check rejects the promotion, a step fails, or `announce` fails. The message and the hint say
/// which region accepts writes now, and how to continue.
pub async fn one(
    target: &Target,
    options: &Options,
    announce: impl FnOnce(&Promoted) -> Result,
) -> Result<Promoted> {
    let status = status_of(target).await?;
    let mut promoted = promote(options, target, status).await?;
    announce(&promoted)?;
    promoted.look(target, Instant::now() + LOOK_WITHIN).await;
    Ok(promoted)
}

/// Promotes every volume that the cluster mirrors, as [`one`] does. A failure affects only its own
/// volume. `url` is the cluster's META-URL, which each source records as its successor.
///
/// Forced promotions run concurrently, so that the wait for a dead source is paid once. Planned ones
/// run one after another, so that each volume is without a writer only briefly.
///
/// # Errors
///
/// The cluster does not respond or mirrors nothing, or [`Options::source`] names a volume.
pub async fn all(
    cluster: &Cluster,
    url: &MetaUrl,
    options: &Options,
    announce: impl Fn(&Promoted) -> Result,
) -> Result<Vec<Attempt>> {
    let announce = &announce;
    let mirrors = mirrors(cluster, url, options).await?;
    let each = mirrors.into_iter().map(|(target, status)| async move {
        let promoted = promote(options, &target, status).await;
        // What is known of the source goes with the promotion: at once.
        (target, promoted.and_then(|it| announce(&it).map(|()| it)))
    });
    let each: Vec<_> = each.collect();
    let mut promoted = Vec::new();
    if options.force {
        promoted = join_all(each).await;
    } else {
        for one in each {
            promoted.push(one.await);
        }
    }
    let until = Instant::now() + LOOK_WITHIN;
    for (target, outcome) in &mut promoted {
        if let Ok(promoted) = outcome {
            promoted.look(target, until).await;
        }
    }
    let attempts = promoted.into_iter();
    Ok(attempts
        .map(|(target, outcome)| Attempt::new(target.volume, outcome))
        .collect())
}

/// The mirrors that a promotion of the whole cluster applies to.
async fn mirrors(
    cluster: &Cluster,
    url: &MetaUrl,
    options: &Options,
) -> Result<Vec<(Target, v1::MirrorStatus)>> {
    if let Some(source) = &options.source
        && source.parse::<MetaUrl>()?.volume.is_some()
    {
        return Err(Error::usage(
            "--source must not name a volume when all volumes are promoted",
        ));
    }
    let report = cluster.mirror_report(None).await?;
    let all = if report.several_sources {
        of_one_source(report.mirrors, options.source.as_deref())?
    } else {
        report.mirrors
    };
    // What was handed over is written elsewhere, or is to be taken back by name.
    let mirrors = all.into_iter().filter(|status| {
        let mirror = status.mirror.as_ref();
        mirror.is_some_and(|mirror| !mirror.was_handed_over() && !mirror.drill)
    });
    let mirrors = mirrors.map(|status| {
        let target = Target {
            cluster: cluster.clone(),
            url: MetaUrl {
                volume: Some(status.name.clone()),
                ..url.clone()
            },
            volume: status.name.clone(),
        };
        (target, status)
    });
    let mirrors: Vec<_> = mirrors.collect();
    if mirrors.is_empty() {
        return Err(Error::new("this cluster mirrors no volume").hint(
            "give the META-URL of the mirror's cluster: `heliofs mirror status` lists its mirrors",
        ));
    }
    Ok(mirrors)
}

/// The consent and the token of a promotion are for one source. The volumes of the other regions
/// must stay where they are.
fn of_one_source(
    mut all: Vec<v1::MirrorStatus>,
    source: Option<&str>,
) -> Result<Vec<v1::MirrorStatus>> {
    const HINT: &str =
        "name a volume, or pass --source with a cluster that `heliofs mirror status` shows";
    let Some(source) = source else {
        return Err(Error::usage("this cluster mirrors several sources").hint(HINT));
    };
    let source: MetaUrl = source.parse()?;
    let is_source = |url: MetaUrl| url.peers.iter().any(|it| source.peers.contains(it));
    all.retain(|status| {
        let mirror = status.mirror.as_ref();
        mirror.is_some_and(|it| it.source.parse().is_ok_and(is_source))
    });
    if all.is_empty() {
        return Err(Error::new(format!("this cluster mirrors no volume of {source}")).hint(HINT));
    }
    Ok(all)
}

/// Promotes one volume.
async fn promote(options: &Options, target: &Target, status: v1::MirrorStatus) -> Result<Promoted> {
    let begun = Instant::now();
    let mirror = status.mirror.clone().unwrap_or_default();
    let here = checks::mirror(target).await?;
    let source = checks::source(options, target, &status).await?;
    let known = status.applied.map(Position::from).unwrap_or_default();
    let handed_over = mirror.was_handed_over();
    // Now, because every step after the hand-over delays all writes.
    let read_only_mounts = impact::read_only_mounts(target, here.id).await;
    let read_only_mounts = read_only_mounts.unwrap_or_else(|failure| {
        tracing::warn!(
            why = failure.message(),
            "cannot tell which mounts stay read-only"
        );
        Vec::new()
    });
    // Who handed over: it can take the volume back if the rest fails.
    let mut giver: Option<Target> = None;
    let forced = options.force;
    let (mut at, mut epoch_min) = (None, 0);
    let (mut fence, writable, buckets, mut history);
    let mut warnings = Vec::new();
    if forced {
        fence = checks::forced(options, &here)?;
        checks::opens_fence(&target.cluster, fence.as_ref()).await?;
        writable = credentials::choose(options, &here, None)?;
        // What is dead takes its time to be found so. Nothing is told before the source is.
        let (dead, no_writer, reached) = tokio::join!(
            expect_dead(&source.cluster, &source.volume, target, &here),
            succession::expect_no_writer(options, target, &source, &here, &status),
            reach_buckets(&writable)
        );
        let behind = no_writer?;
        warnings.extend(behind.warning);
        dead?;
        buckets = reached;
        history =
            succession::forced(options, target, &here, &status, &buckets, fence.as_ref()).await?;
        warnings.extend(succession::read_backups(&mut history, target, &here, &buckets).await);
        epoch_min = history.latest_epoch().max(behind.epoch) + 1;
        if fence.is_none() {
            let (kept, lost) = succession::overruled_fence(options, target, &here).await;
            fence = kept;
            warnings.extend(lost);
        }
        checks::own_bucket(options, &buckets)?;
        credentials::verify(&here, &writable, &buckets).await?;
    } else if handed_over {
        let fence = options.fence.or_known(here.fence)?;
        take_back(target, &source, &mirror.source, known, fence).await?;
        return Ok(Promoted::TakenBack(TakenBack {
            volume: target.volume.clone(),
            promoted: true,
            at: known,
        }));
    } else {
        let theirs = checks::planned(&source, &here).await?;
        let store = options.fence.or_known(theirs.fence.clone())?;
        checks::opens_fence(&target.cluster, store.as_ref()).await?;
        writable = credentials::choose(options, &here, Some(&theirs))?;
        buckets = reach_buckets(&writable).await;
        checks::own_bucket(options, &buckets)?;
        history = succession::planned(&theirs, &buckets).await?;
        checks::no_third_bucket(options, &source, &theirs, &here, &status).await?;
        credentials::verify(&here, &writable, &buckets).await?;
        checks::replica_works(options, target, &buckets).await?;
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
    let or_back = |failure: Error, sealed| match &giver {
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
        let holder = match (forced, options.i_know_the_source_is_dead) {
            (false, _) => Holder::Demoted,
            (true, false) => Holder::MayBeAlive,
            (true, true) => Holder::Overruled,
        };
        let taken = takeover::take(&target.cluster, &here, store, epoch, holder).await;
        let taken = taken.map_err(|failure| or_back(failure, false))?;
        (epoch, waited) = (taken.epoch, taken.waited);
        fence = fence.filter(|_| taken.lost.is_none());
        warnings.extend(taken.lost);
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
                "a node of the source runs an earlier release that cannot make the hand-over final; do not take the volume back while this promotion runs"
            );
        }
    }
    let fenced = fence.is_some();
    // What is known of the source is the leader's, and goes with the promotion.
    let status = match forced {
        true => status_of(target).await?,
        false => status,
    };
    if forced {
        let claim = lineage::claim(&target.cluster, &target.volume, &history).await?;
        warnings.extend(history.dropped(claim).map(|it| it.warning()));
    }
    // Before the promotion, so that the first mounts to arrive can write.
    let stored = credentials::store(target, &here, &writable).await;
    stored.map_err(|failure| or_back(failure, sealed))?;
    let promoted = target.cluster.promote_mirror(v1::PromoteMirrorRequest {
        has_source_bucket: buckets.get(1).is_some_and(|it| it.whole.is_ok()),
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
        tell(target, &buckets, epoch, history.clone()).await;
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
    // The shared bucket may be, or have been, the replica of a mirror with a backup.
    if here.second.is_none() && (last.epoch.0 > 0 || status.upstream.is_some()) {
        let handed = tokio::time::timeout(
            BUCKET_WITHIN,
            crate::backup::sets::hand_on(&target.cluster, &here),
        );
        let late =
            |_| Some("cannot look for the backup of a former mirror in the bucket".to_owned());
        warnings.extend(handed.await.unwrap_or_else(late));
    }
    let pending = status.copies.clone().unwrap_or_default();
    let source_only = pending.pending_segments + pending.quarantined_segments;
    if let Some(copied) = status.source_complete.map(Position::from)
        && forced
        && status.copies.is_none()
        && copied < last
    {
        warnings.push(format!(
            "the bucket that this region shares with its source was complete only up to {copied}, \
             so later files may be incomplete; `heliofs fsck` lists them"
        ));
    }
    if forced && pending.first_walk {
        warnings.push(
            "the mirror was still counting the objects that its bucket lacks, so more files may \
             be incomplete than are reported; `heliofs fsck` lists them"
                .to_owned(),
        );
    }
    Ok(Promoted::Begun(Box::new(Begun {
        volume: target.volume.clone(),
        promoted: true,
        last,
        first,
        forced,
        lag_ms: if forced { status.lag_ms } else { 0 },
        loss,
        source_only,
        seconds,
        fenced,
        lease_waited_ms: super::millis(waited),
        warnings,
        read_only_mounts: if handed_over {
            Vec::new()
        } else {
            read_only_mounts
        },
        incomplete: None,
        search_error: None,
    })))
}

/// The first position of the epoch that the volume is in, if it is no mirror any more, and that is `epoch` at least.
async fn promoted_to(target: &Target, epoch: u32) -> Option<Position> {
    let volume = target.cluster.get_volume(&target.volume).await.ok()?;
    let first = Position::from(*volume.epochs.last()?);
    (volume.mirror.is_none() && first.epoch.0 >= epoch).then_some(first)
}

/// A bucket that holds objects of the volume.
struct Reached {
    name: String,
    /// All shards, if each has the volume's marker.
    whole: Result<Bucket, StoreError>,
    /// The shard that stores the epoch, if it has the volume's marker.
    first_shard: Result<Bucket, StoreError>,
}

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
        let prefix = lookup::prefix(volume);
        let marked = |opened: Result<Bucket, StoreError>| async move {
            let bucket = opened?;
            bucket.check_marker(&storage.uuid).await?;
            Ok::<_, StoreError>(bucket)
        };
        let whole = marked(Bucket::open(storage, prefix, options));
        let (whole, first_shard) = if Layout::of(&storage.storage).shards > 1 {
            tokio::join!(
                whole,
                marked(Bucket::open_shard(storage, 0, prefix, options))
            )
        } else {
            let whole = whole.await;
            let only = whole.as_ref().map(|it| it.shards().swap_remove(0));
            let only = only.map_err(Clone::clone);
            (whole, only)
        };
        Reached {
            name: storage.bucket.clone(),
            whole,
            first_shard,
        }
    });
    join_all(each).await
}

/// Tells the buckets that hold the volume's objects of the new epoch, so that nobody of the old one deletes what lives in the new
/// one. Without it, only a source that is alive in spite of everything could; so a bucket that can't be told is no reason to stop.
async fn tell(target: &Target, buckets: &[Reached], epoch: u32, known: Lineage) {
    let mut open = Vec::new();
    for reached in buckets {
        match &reached.first_shard {
            Ok(bucket) => open.push(bucket),
            Err(error) => tracing::warn!(bucket = reached.name, %error, "{}", lineage::UNANNOUNCED),
        }
    }
    lineage::announce(&target.cluster, &target.volume, epoch, known, &open).await;
}

/// How the mirror is.
async fn status_of(target: &Target) -> Result<v1::MirrorStatus> {
    let all = target.cluster.mirror_status(Some(&target.volume)).await?;
    all.into_iter()
        .find(|status| status.mirror.is_some())
        .ok_or_else(|| Error::no_mirror(&target.volume))
}
