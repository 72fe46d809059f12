//! `heliofs quota`: limits for directories, users and groups.

use clap::{Args, Subcommand};
use heliofs_admin::volume::quota::{self, Limits, QuotaInfo, Subject};
use serde_json::json;

use crate::locate::connect::{Access, Target};
use crate::locate::paths::{in_mount, volume, volume_before_paths};
use crate::locate::resolve::{Intent, Name, names_volume};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::{self, show_limit, show_size};
use crate::volume::print_result;

/// What to do with quotas.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Set or change a quota. Existing usage is counted in the background, and data that already
    /// exceeds the limit is kept.
    Set(SetOptions),
    /// Show one quota and its usage.
    Get(OneOptions),
    /// List all quotas and their usage.
    #[command(alias = "ls")]
    List(ListOptions),
    /// Remove a quota.
    #[command(alias = "delete", alias = "del")]
    Rm(OneOptions),
}

/// Whose quota it is.
#[derive(Args)]
pub(crate) struct Payer {
    #[command(flatten)]
    access: Access,
    /// A directory in a mount, or helio://HOST/VOLUME with the directory in --path or in a second
    /// argument.
    #[arg(value_name = "PATH", num_args = 1..=2, required = true)]
    place: Vec<String>,
    /// The directory inside the volume.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["uid", "gid"])]
    path: Option<String>,
    /// Select a user's quota in the volume that contains PATH.
    #[arg(long, value_name = "UID", conflicts_with = "gid")]
    uid: Option<u32>,
    /// Select a group's quota in the volume that contains PATH.
    #[arg(long, value_name = "GID")]
    gid: Option<u32>,
    /// Select the quota of a deleted directory, by the number that `quota list` shows. Files with
    /// hard links elsewhere may still be charged to it.
    #[arg(long, value_name = "N", conflicts_with_all = ["path", "uid", "gid"])]
    removed: Option<u64>,
}

/// Limits.
#[derive(Args)]
pub(crate) struct SetOptions {
    #[command(flatten)]
    payer: Payer,
    /// The limit on stored bytes, such as 10G. 0 means unlimited [default: unchanged].
    #[arg(long, value_parser = units::parse_large_size, value_name = "SIZE")]
    capacity: Option<u64>,
    /// The limit on the number of inodes. 0 means unlimited [default: unchanged].
    #[arg(long, value_name = "N")]
    inodes: Option<u64>,
}

/// Which one.
#[derive(Args)]
pub(crate) struct OneOptions {
    #[command(flatten)]
    payer: Payer,
}

/// Of which volume.
#[derive(Args)]
pub(crate) struct ListOptions {
    #[command(flatten)]
    access: Access,
    /// A path in a mount, or helio://HOST/VOLUME.
    #[arg(value_name = "PATH")]
    place: String,
    /// Also list the usage of users and groups without limits. It is tracked while any of them has
    /// a limit.
    #[arg(long)]
    all: bool,
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Set(options) => {
            if options.capacity.is_none() && options.inodes.is_none() {
                return Err(Failure::usage("no limit is given")
                    .hint("use --capacity SIZE, --inodes N or both"));
            }
            let (target, subject) = target(&options.payer, Intent::Manage)?;
            require_root()?;
            let mut limits = Limits::default();
            (limits.capacity_bytes, limits.inodes) = (options.capacity, options.inodes);
            match quota::set(&target, &subject, limits).await? {
                quota if json => print_result(&quota),
                Some(quota) => print(&[quota]),
                None => output::line(format_args!("{subject} has no limits")),
            }
        }
        Command::Get(options) => {
            let (target, subject) = target(&options.payer, Intent::Inspect)?;
            match quota::get(&target, &subject).await? {
                Some(quota) if json => print_result(&quota),
                Some(quota) => print(&[quota]),
                None => Err(Failure::new(format!("{subject} has no quota"))
                    .hint("`heliofs quota list` shows the existing quotas")),
            }
        }
        Command::List(options) => {
            let target = volume(&options.access, &options.place, Intent::Inspect)?;
            match quota::list(&target, options.all).await?.as_slice() {
                quotas if json => print_result(&quotas),
                [] => output::line("there are no quotas"),
                quotas => print(quotas),
            }
        }
        Command::Rm(options) => {
            let (target, subject) = target(&options.payer, Intent::Manage)?;
            require_root()?;
            quota::remove(&target, &subject).await?;
            if json {
                return output::print_json(&json!({ "removed": subject.to_string() }));
            }
            Ok(())
        }
    }
}

/// The server trusts whoever has the token, so this check is the command's to make.
fn require_root() -> Outcome {
    if !nix::unistd::geteuid().is_root() {
        return Err(Failure::new("only root can change quotas")
            .hint("try again as root, with an admin token"));
    }
    Ok(())
}

/// The volume, and the subject that the arguments select in it.
fn target(payer: &Payer, intent: Intent) -> Outcome<(Target, Subject)> {
    let owner = (payer.uid.map(Subject::User))
        .or(payer.gid.map(Subject::Group))
        .or(payer.removed.map(Subject::RemovedDirectory));
    let url = names_volume(&payer.place[0])?;
    let named = match (&payer.path, payer.place.get(1)) {
        (Some(path), None) => Some(path),
        (None, named) => named,
        (Some(_), Some(_)) => return Err(Failure::usage("the directory is named twice")),
    };
    if let Some(owner) = owner {
        return Ok((volume(&payer.access, &payer.place[0], intent)?, owner));
    }
    match (url, named) {
        (true, None) => Err(Failure::usage("no directory, user or group is given")
            .hint("use --path DIR for a directory inside the volume, --uid UID or --gid GID")),
        (_, Some(path)) => Ok((
            volume_before_paths(&payer.access, Name::of_path(&payer.place[0])?, intent)?,
            Subject::Directory(path.clone()),
        )),
        (false, None) => {
            let (target, inside) = in_mount(&payer.access, &payer.place[0], intent)?;
            Ok((
                target,
                Subject::Directory(inside.to_string_lossy().into_owned()),
            ))
        }
    }
}

fn print(quotas: &[QuotaInfo]) -> Outcome {
    let mut table = output::table([
        "quota", "capacity", "used", "use%", "inodes", "used", "use%", "state",
    ]);
    for quota in quotas {
        table.add_row([
            quota.name.clone(),
            show_limit(quota.capacity, show_size),
            show_size(quota.used_bytes),
            percent(quota.used_bytes, quota.capacity),
            show_limit(quota.inodes, |inodes| inodes.to_string()),
            quota.used_inodes.to_string(),
            percent(quota.used_inodes, quota.inodes),
            quota.state.to_string(),
        ]);
    }
    output::print_table(&table)
}

/// Rounded down, so that 100 % means full.
fn percent(used: u64, max: u64) -> String {
    match max {
        0 => "-".to_owned(),
        max => {
            let percent = (u128::from(used) * 100) / u128::from(max);
            format!("{percent} %")
        }
    }
}
