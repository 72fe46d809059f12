//! Problems of a mirror's replication, and of the copying of its objects.

use std::time::{Duration, SystemTime};

use heliofs_proto::mirror::Doing;
use heliofs_proto::v1::{self, MirrorObstacle, MirrorState};

use super::List;
use crate::health::deployment::{Mirror, Region};
use crate::health::model::Volume;
use crate::health::{Level, text};

const COMPARISON_OVERDUE: Duration = Duration::from_secs(6 * 3600);

/// A request to a bucket that works ends within this time, with its retries.
const COPY_STALLED_MAX: Duration = Duration::from_secs(30);

pub(super) fn replication(list: &mut List, mirror: &Mirror, status: &v1::MirrorStatus) {
    let (level, state) = mirror.state();
    let (name, meta) = (&mirror.volume.name, mirror.region.meta_of(mirror.volume));
    let (place, source) = (&mirror.region.name, mirror.source_name());
    let no_writer = || format!("No region accepts writes to {name}");
    if status.is_circular && level != Level::Unknown {
        list.add(Level::Critical, "no-writer", no_writer())
            .detail(format!("{place} and {source} are mirrors of each other."))
            .run(
                "Make this one the source",
                format!("mirror promote {meta} --force --i-know-the-source-is-dead"),
            );
        return;
    }
    if level == Level::Ok && status.lacks_writer {
        list.add(Level::Critical, "no-writer", no_writer())
            .detail(format!(
                "{source} has handed it over, and that promotion has not finished."
            ))
            .run(
                "If it was meant for this mirror, finish it",
                format!("mirror promote {meta}"),
            );
    }
    if matches!(level, Level::Ok | Level::Unknown) {
        return;
    }
    let doing = match mirror.of.state() {
        MirrorState::Stopped => Doing::Stopped,
        _ => status.doing(),
    };
    let source_meta = match (
        mirror.source,
        mirror.of.source.parse::<meta_client::MetaUrl>(),
    ) {
        (Some(source), _) => source.meta(),
        (None, Ok(url)) => text::quote(&format!("helio://{}", url.peers.join(","))),
        (None, Err(_)) => "SOURCE".to_owned(),
    };
    let title = match doing {
        Doing::CutOff => format!("The mirror of {name} in {place} is partitioned from {source}"),
        Doing::Refused => format!("The mirror of {name} in {place} cannot follow {source}"),
        Doing::Upgrade => format!("The mirror of {name} in {place} needs an upgrade"),
        _ => format!("The mirror of {name} in {place} is {state}"),
    };
    let upstream = status.upstream.clone().unwrap_or_default();
    let why = match status.detail.as_str() {
        "" if !upstream.doing.is_empty() => {
            format!(
                "It follows another mirror, and one on the way to the writer shows `{}`.",
                upstream.doing
            )
        }
        "" => text::sentence(&mirror.of.reason),
        detail => text::sentence(detail),
    };
    let lag = match mirror.volume.lag() {
        Some(lag) => format!("Its lag is {}.", text::span(lag)),
        None => "Its lag is unknown.".to_owned(),
    };
    let problem = list.add(level, "mirror", title);
    problem.detail(format!("{why} {lag}").trim_start());
    let (theirs, slot) = (text::quote(&mirror.of.volume), text::quote(&mirror.of.slot));
    let rejoin = |of: &str| format!("mirror rejoin {meta} --of {}", text::quote(of));
    if doing != Doing::Stopped && !status.live_writer.is_empty() {
        problem.detail +=
            " The source was only a mirror, and the region that accepts writes is alive.";
        problem.run("Follow that region directly", rejoin(&status.live_writer));
        return;
    }
    if let Some(source) = mirror
        .source
        .filter(|_| matches!(doing, Doing::CutOff | Doing::Retrying))
    {
        problem.symptom_of(source);
    }
    match (doing, status.obstacle()) {
        (Doing::Paused, _) => problem.run(
            "Resume it",
            format!("mirror resume {source_meta} {theirs} {slot}"),
        ),
        (Doing::Stopped, _) => problem.run("Load a fresh copy", format!("mirror reload {meta}")),
        (_, MirrorObstacle::TokenRejected) => problem.run(
            "Create a token for the mirror's --mirror-token-file",
            format!("admin create token {source_meta} {theirs} --for replication"),
        ),
        (_, MirrorObstacle::OtherHistory) => problem
            .run(
                "To keep what only this mirror has, stop the source and rehearse the failover",
                mirror.forced_dry_run(),
            )
            .run(
                "After you have copied the files that only this mirror has, accept the source's history",
                format!("mirror reload {meta}"),
            ),
        (Doing::CutOff, _) | (_, MirrorObstacle::SourceUnreachable) => problem
            .run(
                "Check the source from the mirror's hosts",
                format!("raft status {source_meta}"),
            )
            .run(
                "If the source is lost, rehearse the failover",
                mirror.forced_dry_run(),
            ),
        _ => problem.run("Watch it", format!("mirror status {meta} --watch")),
    };
    if matches!(doing, Doing::CutOff | Doing::Retrying | Doing::Refused) {
        problem.run(
            "If another cluster writes the volume now, follow that one",
            rejoin("SOURCE"),
        );
    } else if let Some(writer) = upstream
        .regions
        .last()
        .filter(|_| doing == Doing::Following)
    {
        problem.run("Or follow the writer directly", rejoin(&writer.url));
    }
}

/// A mirror without a backup skips the objects that are freed before their turn.
pub(super) fn backup_of_chain(list: &mut List, mirror: &Mirror, status: &v1::MirrorStatus) {
    let Some(writer) = status.upstream.as_ref().and_then(|it| it.regions.last()) else {
        return;
    };
    let (name, place) = (&mirror.volume.name, &mirror.region.name);
    let meta = mirror.region.meta_of(mirror.volume);
    let title = format!("The backup of {name} in {place} depends on another mirror");
    list.add(Level::Warning, "backup", title)
        .detail("That mirror may skip short-lived objects, so moments with such files cannot be restored.")
        .run(
            "Follow the writer directly",
            format!("mirror rejoin {meta} --of {}", text::quote(&writer.url)),
        );
}

pub(super) fn comparison(
    list: &mut List,
    mirror: &Mirror,
    status: &v1::MirrorStatus,
    now: SystemTime,
) {
    let who = format!(
        "The mirror of {} in {}",
        mirror.volume.name, mirror.region.name
    );
    let meta = mirror.region.meta_of(mirror.volume);
    let verify = format!("mirror verify {meta}");
    let compared = status.comparison.unwrap_or_default();
    let overdue = now
        .duration_since(text::from_unix_seconds(compared.due))
        .unwrap_or_default();
    if compared.differing_records > 0 || status.diverged.is_some() {
        list.add(
            Level::Critical,
            "differs",
            format!("{who} differs from its source"),
        )
        .detail(match compared.differing_records {
            0 => "A digest did not match.".to_owned(),
            records => format!(
                "The last comparison found {}.",
                text::count(records, "differing record")
            ),
        })
        .run("List the records", verify)
        .run("Replace them", format!("mirror reload {meta}"));
    } else if compared.failures > 0 || compared.due != 0 && overdue > COMPARISON_OVERDUE {
        list.add(
            Level::Warning,
            "comparison",
            format!("{who} could not be compared"),
        )
        .detail(format!(
            "The comparison with the source has been due for {}.",
            text::span(overdue)
        ))
        .run("Compare it now", verify);
    }
}

/// A promoted volume may still be copying from its former source.
pub(super) fn copies(list: &mut List, region: &Region, volume: &Volume, status: &v1::MirrorStatus) {
    let copies = status.copies.clone().unwrap_or_default();
    let (who, meta) = (
        format!("{} in {}", volume.name, region.name),
        region.meta_of(volume),
    );
    let (bytes, stalled) = (
        text::size(copies.pending_bytes),
        Duration::from_millis(status.copy_stalled_ms),
    );
    let error = match status.copy_error.as_str() {
        "" => String::new(),
        error => format!(" The last error was: {}", text::sentence(error)),
    };
    if copies.on_demand {
        list.add(
            Level::Notice,
            "on-demand",
            format!("The mirror of {who} is no disaster recovery"),
        )
        .detail(format!(
            "It copies on demand, so {bytes} of file data exists only in the source bucket."
        ))
        .run(
            "To copy everything",
            format!("mirror bucket {meta} --copy all"),
        );
    }
    let checked = copies.check.as_ref().and_then(|it| it.last.as_ref());
    if let Some(found) = checked.filter(|it| it.source_lost > it.source_healed)
        && status.mirror.is_some()
    {
        let title = format!("The source bucket of {who} has lost objects");
        list.add(Level::Warning, "source-lost", title).detail(format!(
            "{} Run `heliofs fsck --repair` at the source, with the replica as --bucket2. This is \
             shown until the mirror's next check.",
            text::sentence(&found.reason)
        ));
    }
    if let Some(bucket) = volume.needs_second_bucket() {
        list.add(
            Level::Warning,
            "backlog",
            format!("{who} still needs its former source's bucket"),
        )
        .detail(format!(
            "At least {bytes} of file data exists only in {bucket}.{error}"
        ))
        .run("Copy it", format!("mirror worker {meta}"));
    } else if copies.backlog().0 > 0 && status.copy_clients == Some(0) {
        list.add(
            Level::Warning,
            "backlog",
            format!("Nobody copies objects for {who}"),
        )
        .detail(format!(
            "{bytes} of file data exists only in the other region's bucket."
        ))
        .run("Start a worker", format!("mirror worker {meta}"));
    } else if copies.is_filling() && stalled > COPY_STALLED_MAX && volume.follows().is_some() {
        list.add(
            Level::Warning,
            "backlog",
            format!("The replica bucket of {who} is not catching up"),
        )
        .detail(format!(
            "Its complete position has not advanced for {}, and {bytes} of file data exists only \
                 in the other region's bucket.{error}",
            text::span(stalled)
        ))
        .run("Watch it", format!("mirror status {meta} --watch"));
    }
    if status.copies.is_none() && stalled > COPY_STALLED_MAX && status.complete != status.applied {
        list.add(
            Level::Warning,
            "backlog",
            format!("The bucket of {who} lacks recent data"),
        )
        .detail(format!(
            "It is the replica bucket of another mirror, whose complete position has not \
                 advanced for {}.",
            text::span(stalled)
        ))
        .run("See why", "status SOURCE".to_owned());
    }
    if copies.quarantined_segments > 0 {
        let objects = text::count(copies.quarantined_segments, "object");
        list.add(
            Level::Warning,
            "quarantine",
            format!("{objects} of {who} could not be copied"),
        )
        .detail("The source bucket lacks them, or they are damaged there.")
        .run(
            "After you repair them",
            format!("mirror bucket {meta} --retry"),
        );
    }
}
