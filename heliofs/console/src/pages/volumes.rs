//! The list of volumes, and the page of one with its usage, quotas, snapshots and backup.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use futures::FutureExt;
use heliofs_proto::v1::{self, InspectRequest, InspectResponse, QuotaKind, TokenKind};
use heliofs_sdk::internal::VolumePath;

use super::charts::Charts;
use super::overview::loss_cell;
use super::{Cell, Denial, Frame, Page, Section, Table};
use crate::assess::problems::RECOVERY_POINT_MAX;
use crate::assess::{Command, Deployment, Level, Region, RegionExt, exposure};
use crate::collect::cache::{Cached, Need};
use crate::model::{Backup, BackupState, Volume, share};
use crate::text;

/// A scan of a directory reads every inode below it.
const USAGE_FRESH_FOR: Duration = Duration::from_secs(60);
const DETAILS_FRESH_FOR: Duration = Duration::from_secs(15);

/// `PATH_MAX` of Linux.
const PATH_BYTES_MAX: usize = 4096;

pub(crate) fn list(all: &Deployment) -> Page {
    let mut table = Table::new(&[
        "Volume",
        "Region",
        "Role",
        "#Used",
        "#Inodes",
        "#Clients",
        "Recovery point",
        "Lost with its region",
    ]);
    let mut volumes: Vec<_> = all.volumes().collect();
    volumes.sort_by_key(|(_, it)| (&it.name, it.mirror_of.is_some()));
    for (region, volume) in volumes {
        let [used, inodes, clients] = match region.scope().directory {
            true => [(); 3].map(|()| Cell::muted("–")),
            false => [
                Cell::limited(volume.used_bytes, volume.bytes_max, text::size),
                Cell::limited(volume.used_inodes, volume.inodes_max, text::number),
                Cell::new(text::number(region.clients_of(volume).count() as u64)),
            ],
        };
        let loss = match exposure::of(all, region, volume) {
            Some(it) => Cell::badge(it.level, it.loss).notes(it.data.in_words()),
            None => Cell::muted("–"),
        };
        let cells = [
            Cell::new(&volume.name).link(region.href("volumes", volume)),
            Cell::region(region),
            role(all, region, volume),
            used,
            inodes,
            clients,
            recovery_point(volume),
            loss,
        ];
        table.add(region, cells);
    }
    let mut section = Section::new(text::count(table.rows.len() as u64, "volume"));
    section.show(
        table,
        "No volume is in your view. `heliofs format` creates one.",
    );
    Page::new(Frame::new(all, "Volumes", "Volumes"), "", vec![section])
}

pub(super) fn role(all: &Deployment, region: &Region, volume: &Volume) -> Cell {
    match (&volume.mirror_of, all.mirror(region, volume)) {
        (_, Some(mirror)) => {
            let href = region
                .scope()
                .mirrors
                .then(|| region.href("mirrors", volume));
            Cell::new(format!("Mirror of {}", mirror.source_name())).link(href)
        }
        (Some(of), None) if of.drill => Cell::new("Drill copy"),
        (Some(_), None) => Cell::badge(Level::Warning, "former source"),
        (None, None) if all.successor(region, volume).is_some() => {
            Cell::badge(Level::Warning, "superseded")
        }
        (None, None) if volume.fenced.is_some() => Cell::badge(Level::Critical, "fenced"),
        (None, None) => match volume.position.epoch.0 {
            0 => Cell::new("Writable"),
            epoch => Cell::new("Writable").note(format!("Epoch {epoch}")),
        },
    }
}

fn recovery_point(volume: &Volume) -> Cell {
    match &volume.extras.backup {
        BackupState::NotRead | BackupState::None if volume.mirror_of.is_some() => Cell::muted("–"),
        BackupState::NotRead | BackupState::Unknown(_) => Cell::muted("Unknown"),
        BackupState::None => Cell::muted("No backup"),
        BackupState::Some(backup) => match backup.recovery_point.map(text::age) {
            None => Cell::badge(Level::Warning, "none yet"),
            Some(age) if age > RECOVERY_POINT_MAX => {
                Cell::badge(Level::Warning, text::elapsed(age))
            }
            Some(age) => Cell::badge(Level::Ok, text::elapsed(age)),
        },
    }
}

pub(crate) async fn one(
    all: &Deployment,
    cluster: &str,
    name: &str,
    path: &[u8],
) -> Result<Page, Denial> {
    let (region, volume) = all.find(cluster, name).ok_or(Denial::NotFound)?;
    if path.len() > PATH_BYTES_MAX {
        return Err(Denial::NotFound);
    }
    let path = VolumePath::parse(OsStr::from_bytes(path)).map_err(|_| Denial::NotFound)?;
    let names: Vec<&[u8]> = path.names().collect();
    let reads_files = region.may_be(&[TokenKind::Admin, TokenKind::Volume]);
    if !reads_files && !names.is_empty() {
        return Err(Denial::OutOfScope(
            "Volumes",
            "an admin token or a token of the volume",
        ));
    }
    let mut sections = Vec::new();
    let is_whole = !region.scope().directory;
    if is_whole {
        sections.extend([
            settings(all, region, volume),
            protection(all, region, volume),
        ]);
    }
    if region.seen.caller.is_none() {
        sections.push(without_inspection(region, volume));
    } else if reads_files {
        let (usage, details) = tokio::join!(usage(region, volume, &names), async {
            match is_whole {
                true => Some(details(region, volume).await),
                false => None,
            }
        });
        sections.push(usage);
        sections.extend(details.into_iter().flatten());
    } else {
        let mut section = Section::new("Directories, quotas and snapshots");
        section.say("They need an admin token or a token of this volume.");
        sections.push(section);
    }
    let lead = match is_whole {
        true => "",
        false => "Your token is limited to one directory. Paths on this page start there.",
    };
    let frame = Frame::new(all, "Volumes", format!("{name} in {cluster}"));
    Ok(Page {
        charts: Charts::of(all, |_, it| it.is_same(volume)).filter(|_| is_whole),
        ..Page::new(frame, lead, sections)
    })
}

/// For nodes that do not describe the caller's token, which also lack `Admin.Inspect`.
fn without_inspection(region: &Region, volume: &Volume) -> Section {
    let mut section = Section::new("Directories, quotas and snapshots");
    section.say(
        "The nodes run an earlier release, which reports these only to a session. The console \
         opens none, because that would add to the volume's changelog and make mounts flush.",
    );
    let meta = region.meta_of(volume);
    section.commands = vec![
        Command::new("Usage by directory", format!("summary {meta} /")),
        Command::new("Quotas", format!("quota list {meta}")),
        Command::new("Snapshots", format!("snapshot ls {meta}")),
    ];
    section
}

fn settings(all: &Deployment, region: &Region, volume: &Volume) -> Section {
    let mut section = Section::half("Volume");
    section.aside = region.staleness().unwrap_or_default();
    section.fact("Role", role(all, region, volume));
    section.fact(
        "Used",
        Cell::limited(volume.used_bytes, volume.bytes_max, text::size),
    );
    section.fact(
        "Inodes",
        Cell::limited(volume.used_inodes, volume.inodes_max, text::number),
    );
    section.fact("Position", Cell::code(volume.position));
    section.fact("Bucket", Cell::code(&volume.bucket));
    let or_none = |value: &Option<String>| value.as_ref().map_or(Cell::muted("None"), Cell::code);
    section.fact("Encryption", or_none(&volume.cipher));
    section.fact("Fence store", or_none(&volume.fence_store));
    let trash = match volume.trash_days {
        0 => Cell::muted("None"),
        days => Cell::new(text::count(days.into(), "day")),
    };
    section.fact("Trash", trash);
    let clients = text::number(region.clients_of(volume).count() as u64);
    let href = format!("/clients?q={}", text::encode(&volume.name));
    section.fact("Clients", Cell::new(clients).link(href));
    section
}

fn protection(all: &Deployment, region: &Region, volume: &Volume) -> Section {
    let mut section = Section::half("Backup and recovery");
    section.aside = region.staleness().unwrap_or_default();
    let Some(exposure) = exposure::of(all, region, volume) else {
        section.say("This region does not write the volume. The one that does makes its backup.");
        return section;
    };
    section.fact("Lost with its region", loss_cell(&exposure));
    if let Some(survivor) = exposure.survivor {
        section.fact("Continues from", Cell::new(survivor).link(exposure.href));
    }
    match &volume.extras.backup {
        BackupState::NotRead => section.fact("Backup", Cell::muted("Not read yet")),
        BackupState::Unknown(why) => section.fact("Backup", Cell::muted("Unknown").note(why)),
        BackupState::None => {
            section.fact("Backup", Cell::muted("None"));
            let command = format!("backup create {}", region.meta_of(volume));
            section.commands.push(Command::new("Create one", command));
        }
        BackupState::Some(summary) => backup(&mut section, volume, summary),
    }
    section
}

fn backup(section: &mut Section, volume: &Volume, backup: &Backup) {
    let point = recovery_point(volume).notes(backup.recovery_point.map(text::utc));
    section.fact("Recovery point", point);
    let show = |(from, to): &(_, _)| format!("{} to {}", text::utc(*from), text::utc(*to));
    let windows = match backup.windows.split_last() {
        None => Cell::muted("Nothing yet"),
        Some((latest, earlier)) => {
            let earlier = earlier.iter().rev().map(|it| format!("and {}", show(it)));
            Cell::new(show(latest)).notes(earlier)
        }
    };
    section.fact("Restorable", windows);
    let retained = format!("{} retained", text::size(backup.retained_bytes));
    section.fact(
        "Retention",
        Cell::new(text::span(backup.retention)).note(retained),
    );
    section.fact("Backup bucket", Cell::code(text::redact(&backup.bucket)));
    let verified = match &backup.verification {
        None => Cell::muted("Never"),
        Some((at, None)) => Cell::badge(Level::Ok, "passed").note(text::utc(*at)),
        Some((at, Some(error))) => {
            let cell = Cell::badge(Level::Critical, "failed").note(text::utc(*at));
            cell.note(text::sentence(error))
        }
    };
    section.fact("Last verification", verified);
    if let Some(problem) = &backup.problem {
        section.fact(
            "Problem",
            Cell::badge(Level::Warning, text::sentence(problem)),
        );
    }
}

fn nothing<V>() -> Cached<V> {
    Cached {
        value: None,
        error: None,
    }
}

/// `names` is the path of a directory.
async fn usage(region: &Region, volume: &Volume, names: &[&[u8]]) -> Section {
    let mut section = Section::new("Usage by directory");
    let (path, base) = (names.join(&b'/'), region.href("volumes", volume));
    let href = |names: &[&[u8]]| format!("{base}?path={}", text::encode(names.join(&b'/')));
    section.breadcrumbs = vec![Cell::code(&volume.name).link(base.clone())];
    for (depth, name) in names.iter().enumerate() {
        let crumb = Cell::code(text::name(name)).link(href(&names[..=depth]));
        section.breadcrumbs.push(crumb);
    }
    let ask = InspectRequest {
        volume: volume.name.clone(),
        usage_of: Some(path.clone().into()),
        ..InspectRequest::default()
    };
    let cached = match &region.attached.watch {
        None => nothing(),
        Some(watch) => {
            let fetch =
                (watch.leader()).map(|it| async move { Ok(it.inspect(ask).await?) }.boxed());
            let key = (volume.key(), path.clone());
            watch
                .usage
                .get(key, Need::subject(USAGE_FRESH_FOR), fetch)
                .await
        }
    };
    let found = section.unpack(&cached, region);
    if cached.error.is_some() || found.is_some_and(|it| it.partial) {
        let path = text::quote(&format!("/{}", text::name(&path)));
        let command = format!("summary {} {path}", region.meta_of(volume));
        section
            .commands
            .push(Command::new("Count it with", command));
    }
    let Some((found, usage)) = found.and_then(|it| Some((it, it.usage.as_ref()?))) else {
        return section;
    };
    let total = usage.total.unwrap_or_default();
    let mut table = Table::new(&["Name", "#Size", "#Stored", "#Files", "#Directories"]);
    let at_least = if found.partial { "≥ " } else { "" };
    let mut add = |name: Cell, sum: v1::SummaryReply| {
        let share = share(sum.size_bytes, total.size_bytes).unwrap_or(0.0);
        let cell = |value: String| Cell::new(format!("{at_least}{value}"));
        let cells = [
            name,
            cell(text::size(sum.size_bytes)).bar(share, Level::Ok),
            cell(text::size(sum.allocated_bytes)),
            cell(text::number(sum.files)),
            cell(text::number(sum.directories)),
        ];
        table.add(region, cells);
    };
    add(Cell::new("Total"), total);
    for entry in &usage.entries {
        let name = text::name(&entry.name);
        let name = match entry.directory {
            true => {
                Cell::code(format!("{name}/")).link(href(&[names, &[&entry.name[..]]].concat()))
            }
            false => Cell::code(name),
        };
        add(name, entry.total.unwrap_or_default());
    }
    section.table = Some(table);
    if found.partial {
        section.say("This tree is too large to count in one request, so the figures are lower bounds and the order may be wrong.");
    } else if usage.entry_count > usage.entries.len() as u64 {
        let (shown, all) = (usage.entries.len(), text::number(usage.entry_count));
        section.say(format!("These are the largest {shown} of {all} entries."));
    }
    section
}

/// The quotas and the snapshots.
async fn details(region: &Region, volume: &Volume) -> [Section; 2] {
    let cached = match &region.attached.watch {
        None => nothing(),
        Some(watch) => {
            let fetch = (watch.leader()).map(|it| read_details(it, volume.name.clone()).boxed());
            watch
                .details
                .get(volume.key(), Need::subject(DETAILS_FRESH_FOR), fetch)
                .await
        }
    };
    let (mut quotas, mut snapshots) = (Section::half("Quotas"), Section::half("Snapshots"));
    let found = [
        quotas.unpack(&cached, region),
        snapshots.unpack(&cached, region),
    ][0];
    let empty = InspectResponse::default();
    let is_cut = |shown: usize, all: u64| all > shown as u64 || cached.error.is_some();
    let (meta, details) = (region.meta_of(volume), found.unwrap_or(&empty));
    if is_cut(details.quotas.len(), details.quota_count) {
        quotas
            .commands
            .push(Command::new("List all", format!("quota list {meta}")));
    }
    if is_cut(details.snapshots.len(), details.snapshot_count) {
        snapshots
            .commands
            .push(Command::new("List all", format!("snapshot ls {meta}")));
    }
    if found.is_some() {
        quotas.show(quota_table(region, details), "This volume has no quotas.");
        snapshots.show(
            snapshot_table(region, details),
            "This volume has no snapshots.",
        );
    }
    [quotas, snapshots]
}

async fn read_details(
    leader: meta_client::Cluster,
    volume: String,
) -> heliofs_sdk::Result<InspectResponse> {
    let ask = InspectRequest {
        volume: volume.clone(),
        quotas: true,
        snapshots: true,
        ..InspectRequest::default()
    };
    let mut found = leader.inspect(ask).await?;
    let directories = found
        .quotas
        .iter()
        .filter(|it| it.kind() == QuotaKind::Directory);
    let ask = InspectRequest {
        volume,
        paths_of: directories.map(|it| it.id).collect(),
        ..InspectRequest::default()
    };
    if !ask.paths_of.is_empty() {
        found.paths = leader.inspect(ask).await?.paths;
    }
    Ok(found)
}

fn quota_table(region: &Region, details: &InspectResponse) -> Table {
    let mut table = Table::new(&["Applies to", "#Used", "#Inodes"]);
    for quota in &details.quotas {
        let subject = match (quota.kind(), details.paths.get(&quota.id)) {
            (QuotaKind::User, _) => Cell::new(format!("User {}", quota.id)),
            (QuotaKind::Group, _) => Cell::new(format!("Group {}", quota.id)),
            (_, Some(path)) => Cell::code(text::name(path)),
            (_, None) => Cell::muted(format!("Directory with inode {}", quota.id)),
        };
        let cells = [
            subject.note(if quota.counting { "Still counting" } else { "" }),
            Cell::limited(quota.used_bytes, quota.bytes_max, text::size),
            Cell::limited(quota.used_inodes, quota.inodes_max, text::number),
        ];
        table.add(region, cells);
    }
    table
}

fn snapshot_table(region: &Region, details: &InspectResponse) -> Table {
    let mut table = Table::new(&["Name", "Of", "Created"]);
    for snapshot in &details.snapshots {
        let created = text::from_unix_nanos(snapshot.created);
        let cells = [
            Cell::code(text::name(&snapshot.name)),
            match &snapshot.source {
                Some(source) => Cell::code(text::name(source)),
                None => Cell::muted("Unfinished"),
            },
            Cell::new(text::elapsed(text::age(created))).note(text::utc(created)),
        ];
        table.add(region, cells);
    }
    table
}

#[cfg(test)]
mod tests {
    use askama::Template;

    use super::*;
    use crate::fixtures::{backup, deployment, volume};

    #[tokio::test]
    async fn the_page_shows_the_recovery_point_and_each_restorable_window() {
        let at = |hours: u64| text::from_unix_seconds(1_700_000_000 + hours * 3600);
        let summary = Backup {
            windows: vec![(at(0), at(1)), (at(2), at(3))],
            verification: Some((at(2), Some("a <b>checksum</b> differs".to_owned()))),
            problem: Some("PUT https://s3.example/backups?sig=hunter2 failed".to_owned()),
            ..backup(300)
        };
        let mut photos = volume("photos");
        photos.extras.backup = BackupState::Some(summary);
        let all = deployment(vec![vec![photos]]);
        let page = one(&all, "r1", "photos", b"").await.ok().unwrap();
        let html = page.render().unwrap();
        for expected in [
            "5 min ago",
            "2023-11-15 00:13:20 UTC to 2023-11-15 01:13:20 UTC",
            "and 2023-11-14 22:13:20 UTC to 2023-11-14 23:13:20 UTC",
            "7 days",
            "3.0 GiB retained",
            "A &#60;b&#62;checksum",
            "PUT https://s3.example/backups failed.",
        ] {
            assert!(html.contains(expected), "{expected} is not in {html}");
        }
        assert!(list(&all).render().unwrap().contains("5 min ago"));
    }
}
