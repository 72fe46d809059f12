//! The list of mirrors, and the page of one.

use std::cmp::Reverse;
use std::time::Duration;

use heliofs_proto::ids::Position;
use heliofs_proto::v1;

use super::charts::Charts;
use super::overview::loss_cell;
use super::{Cell, Denial, Frame, Page, Section, Table, dry_run};
use crate::assess::{Deployment, Level, Mirror, RegionExt, exposure};
use crate::collect::history::Finish;
use crate::text;

const NEEDS: &str = "a token for a whole volume";

pub(crate) async fn list(all: &Deployment) -> Result<Page, Denial> {
    // A region that has never responded may well permit it.
    let permits = |it: &crate::assess::Region| it.contents().is_none() || it.scope().mirrors;
    if !all.regions.iter().any(permits) {
        return Err(Denial::OutOfScope("Mirrors", NEEDS));
    }
    let mut mirrors = all.mirrors();
    mirrors.sort_by_key(|it| Reverse(it.state().0));
    let mut table = Table::new(&[
        "Volume",
        "State",
        "#Lag",
        "#Applied",
        "#Complete",
        "Copy backlog",
        "Last comparison",
        "Promotion dry run",
    ]);
    for mirror in &mirrors {
        let (region, volume) = (mirror.region, mirror.volume);
        let route = format!("{} → {}", mirror.source_name(), region.name);
        let name = Cell::new(&volume.name)
            .note(route)
            .notes(region.staleness());
        let Some(status) = &volume.replication else {
            let hidden = std::iter::repeat_n(Cell::muted("–"), 6);
            table.add(region, [name, state(mirror)].into_iter().chain(hidden));
            continue;
        };
        let verdict = dry_run::verdict(mirror, mirrors.len()).await;
        let cells = [
            name.link(region.href("mirrors", volume)),
            state(mirror),
            lag(mirror),
            position(status.applied),
            complete(status),
            backlog(mirror, status),
            comparison(status),
            verdict,
        ];
        table.add(region, cells);
    }
    let mut section = Section::new(text::count(mirrors.len() as u64, "mirror"));
    section.show(table, "No cluster in your view mirrors a volume. `heliofs meta --mirror-of` starts one that does.");
    let sections = [section].into_iter().chain(slots(all)).collect();
    let lead = "A mirror has all metadata up to its applied position, and all file data up to its complete position.";
    Ok(Page::new(
        Frame::new(all, "Mirrors", "Mirrors"),
        lead,
        sections,
    ))
}

/// The sources' side.
fn slots(all: &Deployment) -> Option<Section> {
    let mut table = Table::new(&[
        "Volume",
        "Source",
        "Slot",
        "#Applied",
        "#Complete",
        "#Last report",
    ]);
    for (region, volume) in all.volumes() {
        for slot in &volume.slots {
            let state = match &slot.invalid {
                Some(why) => format!("Invalid: {}", text::sentence(why)),
                None if slot.paused => "Paused".to_owned(),
                None => String::new(),
            };
            let cells = [
                Cell::new(&volume.name).link(region.href("volumes", volume)),
                Cell::region(region),
                Cell::new(&slot.name).note(state),
                Cell::code(slot.applied),
                Cell::code(slot.complete),
                Cell::new(text::elapsed(Duration::from_millis(slot.silent_ms))),
            ];
            table.add(region, cells);
        }
    }
    (!table.rows.is_empty()).then(|| Section {
        table: Some(table),
        ..Section::new("Replication slots at the sources")
    })
}

pub(crate) async fn one(all: &Deployment, cluster: &str, name: &str) -> Result<Page, Denial> {
    let (region, volume) = all.find(cluster, name).ok_or(Denial::NotFound)?;
    if !region.scope().mirrors {
        return Err(Denial::OutOfScope("Mirrors", NEEDS));
    }
    let frame = Frame::new(all, "Mirrors", format!("{name} in {cluster}"));
    let (Some(mirror), Some(status)) = (all.mirror(region, volume), &volume.replication) else {
        // A page that is open during a promotion ends up here.
        let mut section = Section::new("This volume does not follow a source");
        section.fact("Role", super::volumes::role(all, region, volume));
        let link = Cell::new("Show the volume").link(region.href("volumes", volume));
        section.links.push(link);
        return Ok(Page::new(frame, "", vec![section]));
    };
    let mut sections = vec![metadata(&mirror, status), objects(&mirror, status)];
    for section in &mut sections {
        section.aside = region.staleness().unwrap_or_default();
    }
    sections.extend(dry_run::sections(&mirror).await);
    let lead = format!(
        "A mirror of {} in {}.",
        mirror.of.volume,
        mirror.source_name()
    );
    Ok(Page {
        charts: Charts::of(all, |_, it| it.is_same(volume)),
        ..Page::new(frame, lead, sections)
    })
}

fn metadata(mirror: &Mirror, status: &v1::MirrorStatus) -> Section {
    let mut section = Section::half("Metadata");
    section.fact("State", state(mirror).note(text::sentence(&status.detail)));
    section.fact("Lag", lag(mirror));
    section.fact("Applied position", position(status.applied));
    let contact = match status.contact_ms {
        Some(ms) => format!("Last contact {}", text::elapsed(Duration::from_millis(ms))),
        None => "This leader has had no contact with the source.".to_owned(),
    };
    section.fact(
        "Source position",
        position(status.source_head).note(contact),
    );
    section.fact("Last comparison", comparison(status));
    let digests = match status.diverged {
        Some(at) => Cell::badge(
            Level::Critical,
            format!("differed at {}", Position::from(at)),
        ),
        None => Cell::new(format!("{} matched", text::number(status.digests_agreed))),
    };
    section.fact("Digests", digests.note("Since this node started"));
    if mirror.is_promotable() {
        section.fact(
            "A failover loses",
            loss_cell(&exposure::with_mirror(mirror)),
        );
    }
    section
}

fn objects(mirror: &Mirror, status: &v1::MirrorStatus) -> Section {
    let (mut section, volume) = (Section::half("File data"), mirror.volume);
    let Some(copies) = &status.copies else {
        section.fact("Source bucket", Cell::code(&volume.bucket));
        section.say("This mirror reads from the source's bucket, so it does not protect file data against the loss of that bucket.");
        let command = format!(
            "mirror bucket {} --bucket URL",
            mirror.region.meta_of(volume)
        );
        let command = crate::assess::Command::new("Give it a replica bucket", command);
        section.commands.push(command);
        return section;
    };
    section.fact("Replica bucket", Cell::code(&volume.bucket));
    if let Some(second) = &volume.second_bucket {
        section.fact("Source bucket", Cell::code(second));
    }
    section.fact("Complete position", complete(status));
    section.fact("Copy backlog", backlog(mirror, status));
    let copiers = match status.copy_clients {
        Some(clients) => Cell::new(text::count(clients, "client")),
        None => Cell::muted("Not reported"),
    };
    section.fact("Copied by", copiers);
    let copied = text::count(copies.copied_segments, "object");
    section.fact(
        "Copied so far",
        Cell::new(text::size(copies.copied_bytes)).note(copied),
    );
    let check = copies.check.as_ref();
    let checked = match check.and_then(|it| Some((it.ended, it.last.as_ref()?))) {
        None => Cell::muted("None has finished"),
        Some((ended, counts)) => {
            let found = format!(
                "Of {}, {} were missing here and {} at the source.",
                text::count(counts.segments, "object"),
                text::number(counts.own_lost),
                text::number(counts.source_lost)
            );
            let cell = Cell::new(text::elapsed(text::age(text::from_unix_nanos(ended))));
            cell.note(found).note(text::sentence(&counts.reason))
        }
    };
    section.fact("Last bucket check", checked);
    section
}

fn state(mirror: &Mirror) -> Cell {
    let (level, state) = mirror.state();
    Cell::badge(level, state)
}

fn position(position: Option<v1::Position>) -> Cell {
    position.map_or_else(
        || Cell::muted("Unknown"),
        |it| Cell::code(Position::from(it)),
    )
}

fn complete(status: &v1::MirrorStatus) -> Cell {
    match &status.copies {
        Some(copies) if !copies.on_demand => position(status.complete),
        _ => Cell::muted("–"),
    }
}

fn lag(mirror: &Mirror) -> Cell {
    let lag = mirror.volume.lag();
    let cell = lag.map_or_else(|| Cell::muted("Unknown"), |it| Cell::new(text::span(it)));
    match mirror.changes_behind() {
        0 => cell,
        behind => cell.note(text::count(behind, "change")),
    }
}

fn backlog(mirror: &Mirror, status: &v1::MirrorStatus) -> Cell {
    let Some(copies) = &status.copies else {
        return Cell::muted("No replica bucket");
    };
    let quarantined = copies.quarantined_segments;
    let quarantined =
        (quarantined > 0).then(|| format!("{} quarantined", text::number(quarantined)));
    if copies.on_demand {
        let (held, lacking) = (
            text::size(copies.held_bytes),
            text::size(copies.pending_bytes),
        );
        return Cell::new(format!("{} wanted", text::size(copies.wanted_bytes)))
            .note("On demand, so no disaster recovery")
            .note(format!("{held} held, {lacking} only at the source"))
            .notes(quarantined);
    }
    if copies.pending_segments == 0 && !copies.first_walk {
        return Cell::new("None").notes(quarantined);
    }
    let (region, volume) = (mirror.region, mirror.volume);
    let finish = region.history_of(volume, |history| history.finish(volume));
    let finish = match finish.unwrap_or(Finish::Unknown) {
        _ if !region.seen.is_live() => String::new(),
        _ if copies.first_walk => "Still counting".to_owned(),
        _ if status.copy_clients == Some(0) => "No end: nobody copies".to_owned(),
        Finish::Unknown => "Estimating the finish".to_owned(),
        Finish::Stalled(time) => format!("No progress for {}", text::span(time)),
        Finish::NotShrinking(rate) => format!("Not shrinking at {}/s", text::size(rate)),
        Finish::In(left, rate) => format!(
            "Done in about {} at {}/s",
            text::span(left.max(Duration::from_secs(1))),
            text::size(rate)
        ),
    };
    let objects = text::count(copies.pending_segments, "object");
    let cell = Cell::new(format!("{} in {objects}", text::size(copies.pending_bytes)));
    cell.note(finish).notes(quarantined)
}

fn comparison(status: &v1::MirrorStatus) -> Cell {
    let Some(compared) = status.comparison else {
        return Cell::muted("Not reported").note("Disabled, or an earlier release");
    };
    let when = text::elapsed(text::age(text::from_unix_seconds(compared.completed)));
    let cell = match (compared.completed, compared.differing_records) {
        (0, _) => Cell::muted("None by this leader yet"),
        (_, 0) => Cell::badge(Level::Ok, "identical").note(when),
        (_, records) => Cell::badge(Level::Critical, text::count(records, "difference")).note(when),
    };
    match compared.failures {
        0 => cell,
        failures => cell.note(text::count(failures.into(), "failed attempt")),
    }
}
