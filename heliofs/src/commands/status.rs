//! `heliofs status`: nodes, volumes and mounts of a cluster.

use clap::Args;
use heliofs_admin::cluster::nodes::Nodes;
use heliofs_proto::v1::{ProxyUse, SessionStatus, Volume};
use serde_json::json;

use crate::show::cluster::{self, volume_json};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{show_limit, show_millis, show_size};
use crate::target::connect::Access;
use crate::target::nodes;

/// Which cluster, and perhaps which volume of it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// Only this volume.
    name: Option<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let connected = options
        .access
        .connect_for(&options.url, options.name.as_deref())?;
    let wanted = options.name.or(connected.url.volume.clone());
    let answers = nodes::ask_all(&connected.cluster).await?;
    let formed = answers.iter().any(|(_, answer)| {
        answer
            .as_ref()
            .is_ok_and(|status| status.role != "unformed")
    });
    let mut volumes = if formed {
        connected.cluster.list_volumes().await?
    } else {
        Vec::new()
    };
    if let Some(name) = &wanted {
        volumes.retain(|volume| volume.name == *name);
        if volumes.is_empty() {
            return Err(Failure::no_volume(name));
        }
    }
    let sessions: Vec<_> = nodes::leader(&answers)
        .map(|leader| leader.sessions.clone())
        .unwrap_or_default()
        .into_iter()
        .filter(|session| wanted.is_none() || volumes.iter().any(|v| v.id == session.volume))
        .collect();
    if json {
        let mut value = json!(Nodes::from_answers(&answers));
        value["volumes"] = volumes.iter().map(volume_json).collect();
        value["mounts"] = sessions
            .iter()
            .map(|session| session_json(session, &volumes))
            .collect();
        return output::print_json(&value);
    }
    cluster::print_nodes(&Nodes::from_answers(&answers))?;
    output::line("")?;
    print_volumes(&volumes)?;
    if !sessions.is_empty() {
        output::line("")?;
        print_sessions(&sessions, &volumes)?;
    }
    Ok(())
}

fn session_json(session: &SessionStatus, volumes: &[Volume]) -> serde_json::Value {
    let proxies = known_proxies(session);
    json!({
        "session": format!("{:016x}", session.session),
        "volume": volume_name(session.volume, volumes),
        "host": session.host,
        "mount_point": session.mount_point,
        "pid": session.pid,
        "build": session.build,
        "opens": session.opens,
        "locks": session.locks,
        "silent_ms": session.silent_ms,
        "connected": session.connected,
        "token": session.token,
        "proxy_group": proxies.map(|it| &it.group).filter(|group| !group.is_empty()),
        "proxy_group_because": proxies.map(|it| &it.why),
        "proxy_group_ms": proxies.and_then(round_trip_ms),
    })
}

/// `None`: it is a command, of an earlier release, or has not looked yet.
fn known_proxies(session: &SessionStatus) -> Option<&ProxyUse> {
    let proxies = session.proxies.as_ref();
    proxies.filter(|it| !it.why.is_empty())
}

/// `None`: it was not measured.
fn round_trip_ms(proxies: &ProxyUse) -> Option<f64> {
    (proxies.round_trip_us > 0).then(|| proxies.round_trip_us as f64 / 1000.0)
}

/// The group that serves a mount, or none, and why.
fn show_proxies(proxies: Option<&ProxyUse>) -> String {
    let Some(proxies) = proxies else {
        return "-".to_owned();
    };
    let group = match proxies.group.is_empty() {
        true => "-",
        false => &proxies.group,
    };
    match round_trip_ms(proxies) {
        Some(ms) => format!("{group} ({}, {ms:.1} ms)", proxies.why),
        None => format!("{group} ({})", proxies.why),
    }
}

fn volume_name(id: u32, volumes: &[Volume]) -> String {
    volumes
        .iter()
        .find(|volume| volume.id == id)
        .map_or_else(|| id.to_string(), |volume| volume.name.clone())
}

fn print_volumes(volumes: &[Volume]) -> Outcome {
    if volumes.is_empty() {
        return output::line(
            "no volumes yet on these nodes: `heliofs format` creates one, `heliofs admin list volume` shows those of all meta stores",
        );
    }
    let mut table = output::table([
        "volume",
        "used",
        "capacity",
        "inodes",
        "inode limit",
        "segments",
        "position",
        "bucket",
    ]);
    for volume in volumes {
        let settings = volume.settings.unwrap_or_default();
        let position = volume.position.unwrap_or_default();
        table.add_row([
            volume.name.clone(),
            show_size(volume.used_bytes),
            show_limit(settings.capacity_bytes_max, show_size),
            volume.used_inodes.to_string(),
            show_limit(settings.inodes_max, |n| n.to_string()),
            match volume.dirty_segments {
                0 => volume.segments.to_string(),
                dirty => format!("{} ({dirty} dirty)", volume.segments),
            },
            format!("{}:{}", position.epoch, position.seq),
            volume
                .storage
                .as_ref()
                .map(|storage| storage.bucket.clone())
                .unwrap_or_default(),
        ]);
    }
    output::print_table(&table)
}

fn print_sessions(sessions: &[SessionStatus], volumes: &[Volume]) -> Outcome {
    let mut table = output::table([
        "mounted at",
        "volume",
        "host",
        "pid",
        "opens",
        "locks",
        "heard",
        "build",
        "proxy group",
    ]);
    for session in sessions {
        let heard = match session.connected {
            true => format!("{} ago", show_millis(session.silent_ms)),
            false => format!("lost {} ago", show_millis(session.silent_ms)),
        };
        let place = if session.mount_point.is_empty() {
            "(command)"
        } else {
            &session.mount_point
        };
        table.add_row([
            place.to_owned(),
            volume_name(session.volume, volumes),
            session.host.clone(),
            session.pid.to_string(),
            session.opens.to_string(),
            session.locks.to_string(),
            heard,
            session.build.clone(),
            show_proxies(known_proxies(session)),
        ]);
    }
    output::print_table(&table)
}
