//! `heliofs status`: nodes, volumes, mounts and health of a cluster.

use clap::Args;
use heliofs_admin::cluster::status::{Mount, status};
use heliofs_admin::health::Health;
use heliofs_admin::volume::VolumeInfo;
use serde_json::json;

use crate::locate::connect::Access;
use crate::show::cluster::{print_nodes, show_problem};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::units::{show_limit, show_millis, show_size};

/// Which cluster, and perhaps which volume of it.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// helio://HOST[:PORT][,HOST[:PORT]…][/VOLUME]
    #[arg(value_name = "META-URL")]
    url: String,
    /// Show only this volume.
    name: Option<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    let connected = options
        .access
        .connect_for(&options.url, options.name.as_deref())?;
    let wanted = options.name.or(connected.url.volume.clone());
    let status = status(&connected.cluster, wanted.as_deref()).await?;
    if json {
        return output::print_json(&json!(status));
    }
    print_nodes(&status.nodes)?;
    output::line("")?;
    print_volumes(&status.volumes)?;
    if !status.mounts.is_empty() {
        output::line("")?;
        print_sessions(&status.mounts)?;
    }
    print_health(&status.health)
}

/// Problems do not change the exit status, because scripts use it to wait for a cluster.
fn print_health(health: &Health) -> Outcome {
    for problem in &health.problems {
        output::line(format_args!("\n{}", show_problem(problem)))?;
    }
    let verdict = if health.healthy {
        "Healthy"
    } else {
        "Not healthy"
    };
    match health.not_checked {
        Some(gap) => output::line(format_args!("\n{verdict}. {gap}.")),
        None => output::line(format_args!("\n{verdict}.")),
    }
}

/// The group that serves a mount, or none, and why.
fn show_proxies(mount: &Mount) -> String {
    let Some(why) = &mount.proxy_group_because else {
        return "-".to_owned();
    };
    let group = mount.proxy_group.as_deref().unwrap_or("-");
    match mount.proxy_group_ms {
        Some(ms) => format!("{group} ({why}, {ms:.1} ms)"),
        None => format!("{group} ({why})"),
    }
}

fn print_volumes(volumes: &[VolumeInfo]) -> Outcome {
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
        table.add_row([
            volume.name.clone(),
            show_size(volume.used_bytes),
            show_limit(volume.capacity_bytes, show_size),
            volume.used_inodes.to_string(),
            show_limit(volume.inodes, |n| n.to_string()),
            match volume.dirty_segments {
                0 => volume.segments.to_string(),
                dirty => format!("{} ({dirty} dirty)", volume.segments),
            },
            volume.position.to_string(),
            volume.bucket.clone(),
        ]);
    }
    output::print_table(&table)
}

fn print_sessions(sessions: &[Mount]) -> Outcome {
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
        "session",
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
            session.volume.clone(),
            session.host.clone(),
            session.pid.to_string(),
            session.opens.to_string(),
            session.locks.to_string(),
            heard,
            session.build.clone(),
            show_proxies(session),
            session.session.clone(),
        ]);
    }
    output::print_table(&table)
}
