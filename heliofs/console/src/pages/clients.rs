//! The list of clients, and the page of one with its open files and locks.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use futures::FutureExt;
use heliofs_admin::volume::holders::Holder;
use heliofs_proto::v1::{InspectRequest, TokenKind};
use meta_client::{Cluster, ClusterError};

use super::charts::per_second;
use super::{Cell, Denial, Frame, Page, Section, Table};
use crate::assess::problems::UNFLUSHED_MAX;
use crate::assess::{Command, Deployment, Level, Region, RegionExt};
use crate::collect::OpenFiles;
use crate::collect::cache::Need;
use crate::model::{Client, Rates, Volume};
use crate::text;

const ROWS: usize = 100;

/// The files that a client's page lists. Each takes a search for its name.
const FILES_MAX: usize = 100;
const FILES_FRESH_FOR: Duration = Duration::from_secs(10);

/// The leader lists the open files of a whole volume, and serves nobody while it looks at them.
/// This many fit into one of its pages.
const VOLUME_OPENS_MAX: u64 = 10_000;

const OUT_OF_SCOPE: Denial = Denial::OutOfScope("Clients", "a token for a whole volume");

/// `page` counts from 1.
pub(crate) fn list(all: &Deployment, search: &str, page: usize) -> Result<Page, Denial> {
    if all.regions.iter().all(|it| it.scope().directory) {
        return Err(OUT_OF_SCOPE);
    }
    let (mut found, wanted) = (Vec::new(), search.to_lowercase());
    for region in &all.regions {
        let volumes: HashMap<u32, &Volume> =
            region.volumes().iter().map(|it| (it.id, it)).collect();
        for client in region.clients() {
            let status = &client.status;
            let Some(volume) = volumes.get(&status.volume) else {
                continue;
            };
            let texts = [
                &status.host,
                &status.mount_point,
                &status.build,
                &status.token,
            ];
            let mut texts = texts.into_iter().chain([&volume.name, &region.name]);
            if wanted.is_empty() || texts.any(|it| it.to_lowercase().contains(&wanted)) {
                found.push((region, *volume, client));
            }
        }
    }
    // Those that need attention come first. The others keep their places between refreshes.
    found.sort_by_key(|(_, _, it)| {
        let stuck = it
            .unflushed()
            .map(|it| it.1)
            .filter(|it| it.as_secs() >= 10);
        let status = &it.status;
        (
            Reverse(stuck),
            status.connected,
            !it.may_keep_data(),
            &status.host,
            &status.mount_point,
        )
    });
    let pages = found.len().div_ceil(ROWS).max(1);
    let page = page.clamp(1, pages);
    let mut table = Table::new(&[
        "Client",
        "Volume",
        "Version",
        "#Read",
        "#Written",
        "#Oldest unflushed",
        "#Open files",
        "#Locks",
        "Connection",
    ]);
    for (region, volume, client) in found.iter().skip((page - 1) * ROWS).take(ROWS) {
        let status = &client.status;
        let (host, place) = match (status.host.as_str(), status.mount_point.as_str()) {
            ("", _) => ("Unknown", "It has not reconnected yet"),
            (host, "") => (host, "A command"),
            known => known,
        };
        let href = format!("{}/{:016x}", region.href("clients", volume), status.session);
        let token = (!status.token.is_empty()).then(|| format!("Token {}", status.token));
        let cells = [
            Cell::new(host).link(href).note(place),
            Cell::new(&volume.name)
                .note(&region.name)
                .notes(region.staleness()),
            Cell::new(status.build.trim_start_matches("heliofs ")),
            rate(client, |it| bytes_per_second(it.read_bytes)),
            rate(client, |it| bytes_per_second(it.written_bytes)),
            unflushed(client),
            Cell::new(text::number(status.opens)),
            Cell::new(text::number(status.locks)),
            connection(region, client).notes(token),
        ];
        table.add(region, cells);
    }
    let mut section = Section::new(text::count(found.len() as u64, "client"));
    section.show(
        table,
        match search {
            "" => "No client is connected.",
            _ => "No client matches the search.",
        },
    );
    if pages > 1 {
        section.aside = format!("Page {page} of {pages}");
    }
    for (label, to) in [("Previous page", page - 1), ("Next page", page + 1)] {
        if (1..=pages).contains(&to) {
            let href = format!("/clients?q={}&page={to}", text::encode(search));
            section.links.push(Cell::new(label).link(href));
        }
    }
    let lead = "Throughput and unflushed data are not reported by commands, mirror workers or earlier releases.";
    Ok(Page {
        search: Some(search.to_owned()),
        ..Page::new(Frame::new(all, "Clients", "Clients"), lead, vec![section])
    })
}

fn bytes_per_second(rate: f64) -> String {
    format!("{}/s", text::size(rate as u64))
}

fn rate(client: &Client, show: impl Fn(Rates) -> String) -> Cell {
    match (client.rates, client.status.activity) {
        (Some(rates), _) => Cell::new(show(rates)),
        (None, Some(_)) => Cell::muted("Unknown"),
        (None, None) => Cell::muted("Not reported"),
    }
}

fn unflushed(client: &Client) -> Cell {
    let Some((bytes, age)) = client.unflushed() else {
        return match client.status.activity {
            None => Cell::muted("Not reported"),
            Some(_) if client.status.connected => Cell::new("None"),
            Some(_) => Cell::muted("Unknown"),
        };
    };
    let cell = match age.as_secs() {
        0 => Cell::new("under 1 s"),
        _ if age > UNFLUSHED_MAX => Cell::badge(Level::Critical, text::span(age)),
        seconds => Cell::new(format!("{seconds} s")),
    };
    cell.note(text::size(bytes))
}

fn connection(region: &Region, client: &Client) -> Cell {
    let silence = text::millis(client.status.silent_ms);
    match client.status.connected {
        _ if !region.seen.is_live() => Cell::badge(Level::Unknown, "unknown"),
        true if client.status.silent_ms < 5000 => Cell::badge(Level::Ok, "connected"),
        true => Cell::badge(Level::Warning, format!("silent for {silence}")),
        false => Cell::badge(Level::Warning, format!("lost {silence} ago")),
    }
}

pub(crate) async fn one(
    all: &Deployment,
    cluster: &str,
    volume: &str,
    session: &str,
) -> Result<Page, Denial> {
    let (region, volume) = all.find(cluster, volume).ok_or(Denial::NotFound)?;
    if region.scope().directory {
        return Err(OUT_OF_SCOPE);
    }
    let session = u64::from_str_radix(session, 16).map_err(|_| Denial::NotFound)?;
    let client = region
        .clients_of(volume)
        .find(|it| it.status.session == session);
    let client = client.ok_or(Denial::NotFound)?;
    let status = &client.status;

    let mut about = Section::half("Client");
    let link = Cell::new(&volume.name).link(region.href("volumes", volume));
    about.fact("Volume", link.note(&region.name));
    about.fact("Connection", connection(region, client));
    about.fact("Version", Cell::new(&status.build));
    about.fact("Process", Cell::code(status.pid));
    about.fact("Session", Cell::code(format!("{session:016x}")));
    if !status.token.is_empty() {
        about.fact("Token", Cell::new(&status.token));
    }
    if let Some(proxies) = status.proxies.as_ref().filter(|it| !it.group.is_empty()) {
        about.fact("Proxy group", Cell::new(text::name(&proxies.group)));
    }
    let mut activity = Section::half("Activity");
    activity.fact("Read", rate(client, |it| bytes_per_second(it.read_bytes)));
    activity.fact(
        "Written",
        rate(client, |it| bytes_per_second(it.written_bytes)),
    );
    activity.fact("Operations", rate(client, |it| per_second(it.operations)));
    activity.fact("Oldest unflushed", unflushed(client));
    activity.fact("Open files", Cell::new(text::number(status.opens)));
    activity.fact("Locks", Cell::new(text::number(status.locks)));
    for section in [&mut about, &mut activity] {
        section.aside = region.staleness().unwrap_or_default();
    }
    let sections = vec![about, activity, files(region, volume, session).await];
    Ok(Page::new(
        Frame::new(all, "Clients", client.label()),
        "",
        sections,
    ))
}

async fn files(region: &Region, volume: &Volume, session: u64) -> Section {
    let mut section = Section::new("Open files and locks");
    let watch = region.attached.watch.as_ref();
    let Some(watch) = watch.filter(|_| region.may_be(&[TokenKind::Admin, TokenKind::Volume]))
    else {
        section.say("They need an admin token or a token of this volume.");
        return section;
    };
    let command = Command::new(
        "List those of all clients",
        format!("lsof {}", region.meta_of(volume)),
    );
    section.commands.push(command);
    let opens = region
        .clients_of(volume)
        .map(|it| it.status.opens + it.status.locks);
    if opens.sum::<u64>() > VOLUME_OPENS_MAX {
        section
            .say("This volume has so many open files that listing them would delay its clients.");
        return section;
    }
    let fetch = (watch.leader()).map(|it| read_files(it, volume.name.clone(), session).boxed());
    let need = Need::subject(FILES_FRESH_FOR);
    let cached = watch
        .open_files
        .get((volume.key(), session), need, fetch)
        .await;
    let Some(files) = section.unpack(&cached, region) else {
        return section;
    };
    let mut table = Table::new(&["File", "Use"]);
    for (ino, path, uses) in &files.listed {
        let file = match path {
            Some(path) => Cell::code(path),
            None => {
                Cell::muted(format!("Inode {ino}")).note("It was removed, or its path is unknown.")
            }
        };
        table.add(region, [file, Cell::new(uses.join(", "))]);
    }
    section.show(table, "The leader knows of no open file.");
    if files.count > files.listed.len() {
        let (shown, all) = (files.listed.len(), text::number(files.count as u64));
        section.say(format!(
            "These are {shown} of {all} files, the locked ones first."
        ));
    }
    section
}

async fn read_files(
    leader: Cluster,
    volume: String,
    session: u64,
) -> heliofs_sdk::Result<OpenFiles> {
    let mut opens = leader.list_opens(&volume, None).await?;
    opens.files.retain(|it| it.session == session);
    opens.files.sort_by_key(|it| it.locks.is_empty());
    let count = opens.files.len();
    opens.files.truncate(FILES_MAX);
    let ask = InspectRequest {
        volume,
        paths_of: opens.files.iter().map(|it| it.ino).collect(),
        ..InspectRequest::default()
    };
    let paths = match leader.inspect(ask).await {
        Ok(found) => found.paths,
        // Nodes of earlier releases name files only through a session. The inodes remain useful.
        Err(ClusterError::Invalid(_)) => HashMap::new(),
        Err(error) => return Err(error.into()),
    };
    let each = Holder::all(opens);
    let each = each.map(|(ino, holder)| (ino, paths.get(&ino).map(text::name), holder.uses()));
    Ok(OpenFiles {
        listed: each.collect(),
        count,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use askama::Template;
    use heliofs_proto::v1::{CallerToken, ClientActivity, SessionStatus};

    use super::*;
    use crate::fixtures::{contents, deployment, volume};

    const HTML: &str = "\"><script>alert(1)</script>";

    fn with_clients(clients: impl IntoIterator<Item = SessionStatus>) -> Deployment {
        let (mut all, mut contents) = (
            deployment(vec![vec![]]),
            contents(1, vec![volume("photos")]),
        );
        let each = clients.into_iter().map(|status| Client {
            status: SessionStatus {
                volume: 1,
                connected: true,
                ..status
            },
            rates: None,
        });
        contents.clients = each.collect();
        all.regions[0].seen.contents = Some(Arc::new(contents));
        all
    }

    /// Nodes reject such token names today, but the console does not rely on that.
    #[tokio::test]
    async fn host_and_token_names_with_html_appear_as_text() {
        let mut all = with_clients([SessionStatus {
            host: HTML.to_owned(),
            mount_point: format!("/{HTML}"),
            token: HTML.to_owned(),
            activity: Some(ClientActivity {
                unflushed_bytes: 1,
                unflushed_seconds: 600,
                ..ClientActivity::default()
            }),
            ..SessionStatus::default()
        }]);
        all.regions[0].seen.caller = Some(CallerToken {
            name: HTML.to_owned(),
            ..CallerToken::default()
        });
        let pages = [
            list(&all, HTML, 1).ok().unwrap().render(),
            one(&all, "r1", "photos", "0").await.ok().unwrap().render(),
            crate::pages::overview::page(&all).render(),
        ];
        for html in pages.map(Result::unwrap) {
            assert!(html.contains("&#60;script&#62;alert(1)") && !html.contains("<script>"));
        }
    }

    #[test]
    fn a_client_with_stuck_data_is_on_the_first_page_of_a_long_list() {
        let all = with_clients((0..250).map(|it| SessionStatus {
            host: format!("host-{it:03}"),
            mount_point: "/mnt".to_owned(),
            activity: (it == 249).then(|| ClientActivity {
                unflushed_bytes: 1,
                unflushed_seconds: 30,
                ..ClientActivity::default()
            }),
            ..SessionStatus::default()
        }));
        let hosts = |search, page| {
            let page = list(&all, search, page).ok().unwrap();
            let rows = page.sections[0].table.iter().flat_map(|it| &it.rows);
            rows.map(|it| it.cells[0].1.text.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(hosts("", 1)[..2], ["host-249", "host-000"]);
        assert_eq!(hosts("", usize::MAX).len(), 50);
        assert_eq!(hosts("HOST-007", 0), ["host-007"]);
    }
}
