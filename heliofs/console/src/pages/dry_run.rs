//! The promotion dry runs of a mirror, which are repeated while a page shows them.

use std::time::Duration;

use futures::FutureExt;
use heliofs_admin::mirror::promote::dry_run::{self, Report};
use heliofs_sdk::Error;

use super::{Cell, Section, Table};
use crate::assess::{Command, Level, Mirror, RegionExt};
use crate::collect::cache::{Cached, Need};
use crate::collect::{DryRunKey, DryRuns};
use crate::text;

/// A dry run reads a few small objects from the buckets, which providers charge for.
const FRESH_FOR: Duration = Duration::from_secs(15);

/// A long list is checked at this pace, whatever its length.
const LIST_PACE: Duration = Duration::from_secs(3);

const FINDINGS_MAX: usize = 50;

/// `None` without an admin token for the mirror.
async fn results(mirror: &Mirror<'_>, need: Need) -> Option<Cached<DryRuns>> {
    let (region, volume) = (mirror.region, mirror.volume);
    let watch = (region.attached.watch.as_ref()).filter(|_| region.scope().admin)?;
    // The source is reached only as the console is configured to, with the viewer's token for it.
    let source = mirror.source.filter(|it| it.scope().admin);
    let source = source.and_then(|source| {
        let watch = source.attached.watch.as_ref()?;
        Some((watch.id, watch.target(&mirror.of.volume)?))
    });
    let key = DryRunKey {
        volume: volume.key(),
        source: source.as_ref().map(|it| it.0),
        doing: volume.replication.as_ref()?.doing.clone(),
    };
    let fetch = watch.target(&volume.name).map(|target| {
        async move {
            let source = source.as_ref().map(|it| &it.1);
            let forced = dry_run::if_source_fails(&target, source).await?;
            let planned = match source {
                Some(source) => Some(dry_run::planned(&target, source).await?),
                None => None,
            };
            Ok(DryRuns { forced, planned })
        }
        .boxed()
    });
    Some(watch.dry_runs.get(key, need, fetch).await)
}

/// For a list of `mirrors` mirrors: whether this one could be promoted if its source failed.
pub(super) async fn verdict(mirror: &Mirror<'_>, mirrors: usize) -> Cell {
    let need = Need {
        fresh_for: FRESH_FOR.max(LIST_PACE * u32::try_from(mirrors).unwrap_or(u32::MAX)),
        wait: Duration::ZERO,
        at_once: 2,
    };
    let cell = match results(mirror, need).await {
        None => return Cell::muted("Needs an admin token"),
        Some(_) if !mirror.region.seen.is_live() => Cell::badge(Level::Unknown, "unreachable"),
        Some(Cached { error: Some(_), .. }) => Cell::badge(Level::Unknown, "check failed"),
        Some(Cached { value: None, .. }) => Cell::muted("Checking…"),
        Some(Cached {
            value: Some((at, runs)),
            ..
        }) => badge(&runs.forced).note(format!("Checked {}", text::ago(at))),
    };
    cell.link(mirror.region.href("mirrors", mirror.volume))
}

fn badge(report: &Report) -> Cell {
    // Every forced promotion has a finding about its source.
    let mut findings = report.impact.affected.iter();
    let has_caveats =
        findings.any(|it| it.kind != "source") || !report.impact.not_checked.is_empty();
    match report.possible {
        false => Cell::badge(Level::Critical, "would be rejected"),
        true if has_caveats => Cell::badge(Level::Notice, "possible, with caveats"),
        true => Cell::badge(Level::Ok, "possible"),
    }
}

pub(super) async fn sections(mirror: &Mirror<'_>) -> [Section; 2] {
    let (region, meta) = (mirror.region, mirror.region.meta_of(mirror.volume));
    let mut forced = Section::new("Dry run: forced promotion, if the source fails now");
    let mut planned = Section::new("Dry run: planned promotion, which loses nothing");
    let purpose = "Once the source is down, this also lists incomplete files";
    forced
        .commands
        .push(Command::new(purpose, mirror.forced_dry_run()));
    let command = format!("mirror promote {meta} --dry-run --source-token-file FILE");
    planned
        .commands
        .push(Command::new("Run it yourself", command));
    let Some(cached) = results(mirror, Need::subject(FRESH_FOR)).await else {
        for section in [&mut forced, &mut planned] {
            section.say(format!(
                "A dry run needs an admin token for {}.",
                region.name
            ));
        }
        return [forced, planned];
    };
    if let Some(runs) = forced.unpack(&cached, region) {
        describe(&mut forced, mirror, &runs.forced);
    }
    match planned.unpack(&cached, region).map(|it| &it.planned) {
        None => {}
        Some(Some(report)) => describe(&mut planned, mirror, report),
        Some(None) if mirror.source.is_some_and(|it| !it.seen.is_live()) => {
            planned.verdict = Some(Cell::badge(Level::Unknown, "not checked"));
            planned.say(
                "A planned promotion needs the source, which does not respond to the console.",
            );
        }
        Some(None) => {
            planned.verdict = Some(Cell::badge(Level::Unknown, "not checked"));
            planned.say("The source must be one of the console's clusters, and you need an admin token for it.");
        }
    }
    [forced, planned]
}

fn describe(section: &mut Section, mirror: &Mirror, report: &Report) {
    let region = mirror.region;
    section.verdict = Some(match region.seen.is_live() {
        true => badge(report),
        false => Cell::badge(Level::Unknown, "outdated"),
    });
    let mut table = Table::new(&["Finding", "Subject", "Detail"]);
    for blocker in &report.blockers {
        let cells = [Cell::badge(Level::Critical, "blocker"), Cell::muted("–")];
        table.add(
            region,
            cells.into_iter().chain([Cell::new(explain(blocker))]),
        );
    }
    for unchecked in report.impact.not_checked.iter().take(FINDINGS_MAX) {
        let cells = [Cell::badge(Level::Unknown, "not checked"), Cell::muted("–")];
        table.add(
            region,
            cells
                .into_iter()
                .chain([Cell::new(text::sentence(unchecked))]),
        );
    }
    let findings = &report.impact.affected;
    // A thousand mounts must not push the finding about the bucket off the list.
    let mut sorted: Vec<_> = findings.iter().collect();
    sorted.sort_by_key(|it| matches!(it.kind, "mount" | "service"));
    for finding in sorted.into_iter().take(FINDINGS_MAX) {
        let cells = [
            Cell::badge(Level::Notice, finding.kind),
            Cell::code(text::name(text::redact(&finding.name))),
            Cell::new(text::redact(&finding.detail)),
        ];
        table.add(region, cells);
    }
    section.show(table, "No client, token or proxy group would be affected.");
    if findings.len() > FINDINGS_MAX {
        let more = text::count((findings.len() - FINDINGS_MAX) as u64, "more finding");
        section.say(format!("The command lists {more}."));
    }
    if report.forced && mirror.volume.fence_store.is_none() {
        section.say("The volume has no fence store, so you must make sure yourself that the source is dead and not only partitioned.");
    }
}

/// An error and its hint, in sentences.
fn explain(error: &Error) -> String {
    let hint = error.hint_text().unwrap_or_default();
    // The hints are written for a real promotion.
    let hint = text::sentence(hint.trim_start_matches("nothing was changed; "));
    let message = error.message().trim_end_matches("; nothing was changed");
    format!("{} {hint}", text::sentence(message))
}
