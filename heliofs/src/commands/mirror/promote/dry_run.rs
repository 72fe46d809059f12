//! `mirror promote --dry-run`: whether a promotion would succeed, and at what cost.

use futures::future::join_all;
use heliofs_proto::v1;
use mirror_sync::fence;
use serde_json::{Value, json};

use super::impact::Impact;
use super::{LOOK_WITHIN, Options, checks, credentials, reach_buckets};
use crate::commands::mirror::handover::{expect_close, expect_dead, expect_not_promoted};
use crate::commands::mirror::incomplete::Incomplete;
use crate::commands::mirror::promoted::Loss;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::target::connect::Target;

/// The forecast for one volume.
struct Report {
    volume: String,
    forced: bool,
    /// Why the same command without --dry-run would be rejected.
    blockers: Vec<Failure>,
    loss: Loss,
    lag_ms: u64,
    /// Objects that the replica bucket lacks.
    source_only: u64,
    /// The files that need them, unless the search failed.
    incomplete: Option<Incomplete>,
    impact: Impact,
}

/// Reports on one mirror.
pub(super) async fn one(
    options: &Options,
    target: &Target,
    status: &v1::MirrorStatus,
    json: bool,
) -> Outcome {
    let report = Report::gather(options, target, status).await?;
    match json {
        true => output::print_json(&report.as_json())?,
        false => report.print()?,
    }
    conclude(&[report], json)
}

/// Reports on all mirrors of a cluster.
pub(super) async fn all(
    options: &Options,
    mirrors: &[(Target, v1::MirrorStatus)],
    json: bool,
) -> Outcome {
    let each = mirrors
        .iter()
        .map(|(target, status)| Report::gather(options, target, status));
    let reports = join_all(each)
        .await
        .into_iter()
        .collect::<Outcome<Vec<_>>>()?;
    match json {
        true => output::print_json(&reports.iter().map(Report::as_json).collect::<Value>())?,
        false => reports.iter().try_for_each(Report::print)?,
    }
    conclude(&reports, json)
}

fn conclude(reports: &[Report], json: bool) -> Outcome {
    const UNCHANGED: &str = "nothing was changed (--dry-run)";
    match reports.iter().flat_map(|report| &report.blockers).next() {
        Some(first) => Err(Failure::new(format!(
            "the promotion would be rejected: {}",
            first.message()
        ))
        .hint(UNCHANGED)),
        None if json => Ok(()),
        None => output::line(UNCHANGED),
    }
}

impl Report {
    async fn gather(
        options: &Options,
        target: &Target,
        status: &v1::MirrorStatus,
    ) -> Outcome<Self> {
        let here = checks::mirror(target).await?;
        let source = checks::source(options, status).await?;
        let copies = status.copies.clone().unwrap_or_default();
        let mut report = Self {
            volume: target.volume.clone(),
            forced: options.force,
            blockers: Vec::new(),
            loss: Loss::None,
            lag_ms: status.lag_ms,
            source_only: copies.pending_segments + copies.quarantined_segments,
            incomplete: Some(Incomplete::default()),
            impact: Impact::default(),
        };
        // A forced promotion is usually rehearsed while the source can still be asked.
        let theirs = checks::planned(&source, &here).await;
        match &theirs {
            Ok(theirs) => {
                report
                    .impact
                    .compare(&source, theirs, target, options.force)
                    .await
            }
            Err(failure) => report.impact.unknown(
                "the source's clients, tokens, proxy groups and other mirrors",
                failure,
            ),
        }
        Box::pin(report.find_blockers(options, (&source, theirs), (target, &here), status)).await;
        report.impact.buckets(&here, &copies, options.force);
        if report.source_only > 0 {
            let found = tokio::time::timeout(LOOK_WITHIN, Incomplete::find(target)).await;
            let found = found.unwrap_or_else(|_| Err(Failure::new("the search takes too long")));
            report.incomplete = found
                .inspect_err(|failure| report.impact.unknown("incomplete files", failure))
                .ok();
        }
        Ok(report)
    }

    fn require<T>(&mut self, checked: Outcome<T>) -> Option<T> {
        checked.map_err(|failure| self.blockers.push(failure)).ok()
    }

    async fn find_blockers(
        &mut self,
        options: &Options,
        (source, theirs): (&Target, Outcome<v1::Volume>),
        (target, here): (&Target, &v1::Volume),
        status: &v1::MirrorStatus,
    ) {
        let mirror = here.mirror.clone().unwrap_or_default();
        let applied = status.applied.unwrap_or_default().into();
        let (fence, theirs) = if options.force {
            let mut status = status.clone();
            if let Ok(theirs) = theirs {
                (status.source_head, status.contact_ms) = (theirs.position, Some(0));
            }
            self.loss = Loss::known(&status, applied);
            self.require(expect_dead(&source.cluster, &source.volume, &mirror).await);
            (checks::forced(options, here), None)
        } else if mirror.was_handed_over() {
            self.require(expect_not_promoted(source, applied).await);
            if mirror.sealed && here.fence.is_none() {
                self.blockers.push(Failure::new(format!(
                    "the hand-over to {} is final",
                    mirror.source
                )));
            }
            (options.fence.or_known(here.fence.clone()), None)
        } else {
            let Some(theirs) = self.require(theirs) else {
                return;
            };
            self.require(checks::no_third_bucket(options, source, &theirs, here, status).await);
            match &theirs.mirror {
                None => {
                    self.require(expect_close(target).await);
                }
                Some(it) if it.was_handed_over() && it.source == target.url.to_string() => {}
                Some(it) => self.blockers.push(Failure::new(format!(
                    "the source does not write the volume: {} does",
                    it.source
                ))),
            }
            (options.fence.or_known(theirs.fence.clone()), Some(theirs))
        };
        let fence = self.require(fence).flatten();
        if let Some(store) = &fence {
            self.require(read_fence_marker(store, here).await);
        }
        let chosen = self.require(credentials::choose(options, here, theirs.as_ref()));
        let buckets = reach_buckets(chosen.as_ref().unwrap_or(here)).await;
        self.require(checks::own_bucket(options, &buckets));
        for (name, reached) in &buckets {
            if let Err(error) = reached {
                self.impact
                    .add("bucket", name, format!("cannot be read from here: {error}"));
            }
        }
        if options.force {
            self.require(checks::free_epoch(options, here, status, &buckets, fence.as_ref()).await);
        } else if let Some(theirs) = &theirs {
            self.require(checks::not_superseded(theirs, &buckets).await);
        }
    }

    fn as_json(&self) -> Value {
        let mut shown = json!({
            "volume": self.volume,
            "dry_run": true,
            "promoted": false,
            "forced": self.forced,
            "possible": self.blockers.is_empty(),
            "blockers": self.blockers.iter().map(Failure::to_json).collect::<Value>(),
            "lag_ms": self.lag_ms,
            "objects_at_source_only": self.source_only,
            "incomplete_files": self.incomplete.as_ref().map(|it| it.files),
            "incomplete_file_names": self.incomplete.as_ref().map(|it| &it.names),
            "affected": self.impact.affected,
            "not_checked": self.impact.not_checked,
        });
        self.loss.put(&mut shown);
        shown
    }

    fn print(&self) -> Outcome {
        let how = if self.forced { "forced" } else { "planned" };
        let verdict = if self.blockers.is_empty() {
            "is possible"
        } else {
            "would be rejected"
        };
        output::line(format_args!("{}: a {how} promotion {verdict}", self.volume))?;
        for blocker in &self.blockers {
            output::line(format_args!("blocked: {}", blocker.message()))?;
            if let Some(hint) = blocker.to_json()["hint"].as_str() {
                output::line(format_args!("  hint: {hint}"))?;
            }
        }
        output::line(format_args!("would be {}", self.loss))?;
        if self.source_only > 0 {
            output::line(format_args!(
                "{} objects are only in the source bucket",
                self.source_only
            ))?;
            self.incomplete.iter().try_for_each(Incomplete::print)?;
        }
        self.impact.print()
    }
}

async fn read_fence_marker(store: &v1::FenceStore, volume: &v1::Volume) -> Outcome {
    let register = fence::open(store, fence::prefix(volume))?;
    match fence::holder(&register, volume.id)
        .await
        .map_err(Failure::new)?
    {
        Some(_) => Ok(()),
        None => Err(Failure::new(fence::TakeError::NoMarker(
            register.key().to_owned(),
        ))),
    }
}
