//! Predicts whether a promotion would succeed, and at what cost. Nothing here changes anything.

use futures::future::join_all;
use heliofs_proto::v1;
use heliofs_sdk::internal::Target;
use heliofs_sdk::{Error, Result};
use meta_client::{Cluster, MetaUrl};
use mirror_sync::fence;
use serde::Serialize;

use super::handover::{expect_close, expect_dead, expect_not_promoted};
pub use super::impact::{Finding, Impact};
use super::{
    Incomplete, LOOK_WITHIN, Loss, Options, Reached, checks, credentials, incomplete, mirrors,
    reach_buckets, status_of, succession,
};
use crate::cluster::nodes;
use crate::health::{self, Level};
use crate::volume::Lazy;

/// The forecast for one volume.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The volume's name at the mirror.
    pub volume: String,
    dry_run: bool,
    promoted: bool,
    /// Whether the promotion would be forced.
    pub forced: bool,
    /// Whether there are no blockers.
    pub possible: bool,
    /// Why a promotion with the same options would be rejected.
    pub blockers: Vec<Error>,
    /// What would be lost.
    #[serde(flatten)]
    pub loss: Loss,
    /// The replication lag in milliseconds.
    pub lag_ms: u64,
    /// How many objects the replica bucket lacks.
    #[serde(rename = "objects_at_source_only")]
    pub source_only: u64,
    /// Their size, without those that could not be copied.
    pub bytes_at_source_only: u64,
    /// The files that need them, unless the search failed or was skipped.
    #[serde(flatten, serialize_with = "incomplete::as_fields")]
    pub incomplete: Option<Incomplete>,
    /// The clients, tokens, proxy groups and mirrors that would be affected.
    #[serde(flatten)]
    pub impact: Impact,
}

/// Reports what [`super::one`] would do.
///
/// # Errors
///
/// `target` is not a mirror that the caller may promote, or its source is unknown. Every other
/// reason for a rejection is listed in [`Report::blockers`].
pub async fn one(target: &Target, options: &Options) -> Result<Report> {
    let status = status_of(target).await?;
    Report::gather(options, target, &status).await
}

/// Reports what [`super::all`] would do.
///
/// # Errors
///
/// Those of [`super::all`], and those of [`one`] for any volume.
pub async fn all(cluster: &Cluster, url: &MetaUrl, options: &Options) -> Result<Vec<Report>> {
    let mirrors = mirrors(cluster, url, options).await?;
    let each = mirrors
        .iter()
        .map(|(target, status)| Report::gather(options, target, status));
    join_all(each).await.into_iter().collect()
}

/// Reports what a planned promotion from `source` would do, cheaply enough to repeat.
///
/// Unlike [`one`], it does not search for incomplete files, and it never contacts an address that
/// the mirror names. A mirror therefore cannot divert the source's token.
///
/// # Errors
///
/// `target` is not a mirror that the caller may promote.
pub async fn planned(target: &Target, source: &Target) -> Result<Report> {
    let (status, here) = (status_of(target).await?, checks::mirror(target).await?);
    let options = without_source_access();
    Ok(Report::check(&options, Source::Asked(source), (target, &here), &status).await)
}

/// Like [`planned`], for the forced promotion that would follow if the source failed now. A source
/// that still responds is no blocker. Without `source`, its clients and tokens are not checked.
/// Credentials that only the operator has are findings, and no blockers.
///
/// # Errors
///
/// `target` is not a mirror that the caller may promote.
pub async fn if_source_fails(target: &Target, source: Option<&Target>) -> Result<Report> {
    let (status, here) = (status_of(target).await?, checks::mirror(target).await?);
    let store = here.fence.as_ref().and_then(|it| it.store.as_ref());
    let locked = store.filter(|it| it.write_withheld);
    let options = Options {
        force: true,
        i_know_the_source_is_dead: here.fence.is_none() || locked.is_some(),
        ..without_source_access()
    };
    let source = Source::PresumedDead(source);
    let mut report = Report::check(&options, source, (target, &here), &status).await;
    if let Some(store) = locked {
        report.impact.not_checked.push(format!(
            "the fence store {}: the mirror has no credentials for it, so set \
             HELIOFS_ACCESS_KEY_FENCE and HELIOFS_SECRET_KEY_FENCE when you promote",
            store.bucket
        ));
    }
    Ok(report)
}

fn without_source_access() -> Options {
    Options::new(Lazy::with(|| Err(unasked())))
}

fn unasked() -> Error {
    Error::new("the source was not asked")
}

/// How a dry run treats the source.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// As the promotion would.
    Asked(&'a Target),
    /// It is only asked what depends on it, if at all.
    PresumedDead(Option<&'a Target>),
}

impl Report {
    async fn gather(options: &Options, target: &Target, status: &v1::MirrorStatus) -> Result<Self> {
        let here = checks::mirror(target).await?;
        let source = checks::source(options, target, status).await?;
        let mut report =
            Self::check(options, Source::Asked(&source), (target, &here), status).await;
        if report.source_only > 0 {
            let found = tokio::time::timeout(LOOK_WITHIN, Incomplete::find(target)).await;
            let found = found.unwrap_or_else(|_| Err(Error::new("the search timed out")));
            report.incomplete = found
                .inspect_err(|failure| report.impact.unknown("incomplete files", failure))
                .ok();
        }
        match super::impact::read_only_mounts(target, here.id).await {
            Ok(_)
                if here
                    .mirror
                    .as_ref()
                    .is_some_and(v1::MirrorOf::was_handed_over) => {}
            Ok(mounts) => {
                let detail = "would stay read-only; mount it again afterwards, or now with --follow-promotion";
                mounts
                    .iter()
                    .for_each(|it| report.impact.add("mount", it, detail));
            }
            Err(failure) => report.impact.unknown("the mirror's own mounts", &failure),
        }
        report.add_problems(target).await;
        Ok(report)
    }

    /// Adds the problems of the mirror's cluster that the promoted volume would inherit.
    async fn add_problems(&mut self, target: &Target) {
        let answers = nodes::ask_each(&target.cluster).await;
        let health = health::assess(&target.cluster, Some(&target.volume), &answers).await;
        for problem in health.problems {
            // The promotion ends these, or the report counts them already.
            let is_covered = matches!(
                problem.kind,
                "mirror" | "former-source" | "backlog" | "quarantine"
            );
            if problem.level >= Level::Warning && !is_covered {
                let detail = format!("{}. {}", problem.title, problem.detail);
                self.impact.add("health", problem.kind, detail);
            }
        }
    }

    /// Everything but the search for incomplete files, which reads all of the volume's extents.
    async fn check(
        options: &Options,
        source: Source<'_>,
        (target, here): (&Target, &v1::Volume),
        status: &v1::MirrorStatus,
    ) -> Self {
        let copies = status.copies.clone().unwrap_or_default();
        let mut report = Self {
            volume: target.volume.clone(),
            dry_run: true,
            promoted: false,
            forced: options.force,
            possible: false,
            blockers: Vec::new(),
            loss: Loss::None,
            lag_ms: status.lag_ms,
            source_only: copies.pending_segments + copies.quarantined_segments,
            bytes_at_source_only: copies.pending_bytes,
            incomplete: Some(Incomplete::default()),
            impact: Impact::default(),
        };
        if report.source_only > 0 {
            report.incomplete = None;
        }
        // A forced promotion is usually rehearsed while the source can still be asked.
        let theirs = match source {
            Source::Asked(source) | Source::PresumedDead(Some(source)) => {
                let theirs = checks::planned(source, here).await;
                if let Ok(theirs) = &theirs {
                    let impact = &mut report.impact;
                    impact.compare(source, theirs, target, options.force).await;
                }
                theirs
            }
            Source::PresumedDead(None) => Err(unasked()),
        };
        if let Err(failure) = &theirs {
            report.impact.unknown(
                "the source's clients, tokens, proxy groups and other mirrors",
                failure,
            );
        }
        Box::pin(report.find_blockers(options, (source, theirs), (target, here), status)).await;
        report.possible = report.blockers.is_empty();
        report.impact.buckets(here, &copies, options.force);
        report
    }

    fn require<T>(&mut self, checked: Result<T>) -> Option<T> {
        checked.map_err(|failure| self.blockers.push(failure)).ok()
    }

    async fn find_blockers(
        &mut self,
        options: &Options,
        (source, theirs): (Source<'_>, Result<v1::Volume>),
        (target, here): (&Target, &v1::Volume),
        status: &v1::MirrorStatus,
    ) {
        let mirror = here.mirror.clone().unwrap_or_default();
        let applied = status.applied.unwrap_or_default().into();
        let (fence, theirs) = match source {
            Source::Asked(source) if !options.force && mirror.was_handed_over() => {
                self.require(expect_not_promoted(source, applied).await);
                if mirror.sealed && here.fence.is_none() {
                    self.blockers.push(Error::new(format!(
                        "the hand-over to {} is final",
                        mirror.source
                    )));
                }
                (options.fence.or_known(here.fence.clone()), None)
            }
            Source::Asked(source) if !options.force => {
                let Some(theirs) = self.require(theirs) else {
                    return;
                };
                self.require(checks::no_third_bucket(options, source, &theirs, here, status).await);
                match &theirs.mirror {
                    None => {
                        self.require(expect_close(target).await);
                    }
                    Some(it) if it.was_handed_over() && it.source == target.url.to_string() => {}
                    Some(it) => self.blockers.push(Error::new(format!(
                        "the source does not write the volume: {} does",
                        it.source
                    ))),
                }
                (options.fence.or_known(theirs.fence.clone()), Some(theirs))
            }
            Source::Asked(_) | Source::PresumedDead(_) => {
                // The age of the last contact has grown during the wait for a dead source.
                let current = self.require(status_of(target).await);
                let mut status = current.unwrap_or_else(|| status.clone());
                if let Ok(theirs) = theirs {
                    (status.source_head, status.contact_ms) = (theirs.position, Some(0));
                }
                self.loss = Loss::known(&status, applied);
                if let Source::Asked(source) = source {
                    let behind =
                        succession::expect_no_writer(options, target, source, here, &status);
                    let behind = self.require(behind.await);
                    self.impact
                        .not_checked
                        .extend(behind.and_then(|it| it.warning));
                    self.require(expect_dead(&source.cluster, &source.volume, target, here).await);
                }
                (checks::forced(options, here), None)
            }
        };
        let fence = self.require(fence).flatten();
        if let Some(store) = &fence {
            self.require(checks::opens_fence(&target.cluster, Some(store)).await);
            self.require(read_fence_marker(store, here).await);
        }
        let chosen = credentials::choose(options, here, theirs.as_ref());
        let chosen = match source {
            Source::Asked(_) => self.require(chosen),
            // `Impact::buckets` says that the promotion needs other credentials.
            Source::PresumedDead(_) => chosen.ok(),
        };
        let buckets = reach_buckets(chosen.as_ref().unwrap_or(here)).await;
        self.require(checks::own_bucket(options, &buckets));
        if theirs.is_some() {
            self.require(checks::replica_works(options, target, &buckets).await);
        }
        for Reached { name, whole, .. } in &buckets {
            if let Err(error) = whole {
                self.impact
                    .add("bucket", name, format!("cannot be read from here: {error}"));
            }
        }
        if options.force {
            let known = succession::forced(options, target, here, status, &buckets, fence.as_ref());
            let mut known = self.require(known.await).unwrap_or_default();
            if matches!(source, Source::Asked(_)) {
                let unread = succession::read_backups(&mut known, target, here, &buckets).await;
                self.impact.not_checked.extend(unread);
                let claim =
                    crate::volume::lineage::claim(&target.cluster, &target.volume, &known).await;
                if let Some(dropped) = self.require(claim).and_then(|it| known.dropped(it)) {
                    self.impact.add("backup", &here.name, dropped.warning());
                }
                if options.i_know_the_source_is_dead
                    && let (_, Some(lost)) =
                        succession::overruled_fence(options, target, here).await
                {
                    self.impact.add("bucket", "fence store", lost);
                }
            }
        } else if let Some(theirs) = &theirs {
            self.require(succession::planned(theirs, &buckets).await);
        }
    }
}

async fn read_fence_marker(store: &v1::FenceStore, volume: &v1::Volume) -> Result<()> {
    let register = fence::open(store, fence::prefix(volume))?;
    match fence::holder(&register, volume.id)
        .await
        .map_err(Error::new)?
    {
        Some(_) => Ok(()),
        None => Err(Error::new(fence::TakeError::NoMarker(
            register.key().to_owned(),
        ))),
    }
}
