//! `heliofs upgrade`: replaces the process that serves a mount, while programs keep using it.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use heliofs_sdk::internal::mount_options::{Item, split};
use serde_json::json;

use crate::locate::control::{self, Question, UpgradeRequest, Upgraded};
use crate::locate::mounts::{self, MountNote};
use crate::show::failure::{Failure, Outcome, While};
use crate::show::{output, units};

const REMOUNT: &str = "unmount it and mount it again";

/// Which mounts, and what they run afterwards.
#[derive(Args)]
pub(crate) struct Options {
    /// Where the volume is mounted.
    #[arg(required_unless_present = "all", conflicts_with = "all")]
    mount_point: Option<PathBuf>,
    /// Upgrade all of your mounts, one after the other. For root, that includes other users' mounts.
    #[arg(long)]
    all: bool,
    /// The heliofs program to run from now on [default: the file that is now at the path from which
    /// the mount was started].
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Comma-separated mount options to change, as in fstab: cache-size=50G, writeback, … The others
    /// keep their values.
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// How long a mount may take to start the new process and to flush its data. After that, the
    /// old process carries on.
    #[arg(long, value_parser = units::parse_positive_duration, default_value = "60s", value_name = "TIME")]
    timeout: Duration,
}

pub(crate) fn run(options: &Options, json: bool) -> Outcome {
    let program = options.binary.as_ref().map(std::path::absolute).transpose();
    let request = UpgradeRequest {
        program: program.while_("resolve --binary")?,
        options: options
            .options
            .iter()
            .map(|list| prepare(list))
            .collect::<Outcome<_>>()?,
        within_ms: u64::try_from(options.timeout.as_millis()).unwrap_or(u64::MAX),
    };
    let notes = find(options)?;
    let (mut upgraded, mut failed, mut failures) = (Vec::new(), Vec::new(), Vec::new());
    for note in &notes {
        let mount_point = note.mount_point.display().to_string();
        match upgrade(note, request.clone()) {
            Ok(Upgraded {
                worker_pid,
                version,
                pause_ms,
            }) => {
                if !json {
                    output::line(format_args!(
                        "upgraded {mount_point} to heliofs {version}; programs waited for {pause_ms} ms"
                    ))?;
                }
                upgraded.push(json!({
                    "mount_point": mount_point,
                    "pid": note.pid,
                    "worker_pid": worker_pid,
                    "version": version,
                    "pause_ms": pause_ms,
                }));
            }
            Err(cause) => {
                let failure = Failure::new(format!("{mount_point} cannot be upgraded: {cause}"));
                failed.push(json!({ "mount_point": mount_point, "error": cause.message() }));
                failures.push(
                    failure.hint(
                        cause
                            .hint_text()
                            .unwrap_or("the mount keeps running as before"),
                    ),
                );
            }
        }
    }
    if json {
        output::print_json(&json!({ "upgraded": upgraded, "failed": failed }))?;
    } else if notes.is_empty() {
        output::line("no volume is mounted")?;
    }
    match failures.len() {
        0 => Ok(()),
        1 => Err(failures.remove(0)),
        _ => {
            let all: Vec<&str> = failures.iter().map(Failure::message).collect();
            Err(Failure::new(all.join("\n")).hint("upgrade one of them alone to get advice"))
        }
    }
}

/// Rejects the options that cannot change, and spells the others for the mount's next worker.
fn prepare(list: &str) -> Outcome<String> {
    let each = |item: Item<'_>| {
        if item.is_fixed() {
            let hint = if item.for_kernel().is_some() {
                "use `mount -o remount`"
            } else {
                REMOUNT
            };
            let why = format!("-o {}: an upgrade cannot change this option", item.name);
            return Err(Failure::usage(why).hint(hint));
        }
        item.for_worker()
    };
    Ok(split(list)
        .map(each)
        .collect::<Outcome<Vec<_>>>()?
        .join(","))
}

fn find(options: &Options) -> Outcome<Vec<MountNote>> {
    let (mut notes, is_all) = (mounts::all()?, options.mount_point.is_none());
    notes.extend(mounts::of_other_users());
    notes.retain(|note| note.is_there(&note.mount_point) || is_all && note.is_only_bound());
    // The sort is stable, so one's own note wins over another user's for the same place.
    notes.sort_by(|one, other| one.mount_point.cmp(&other.mount_point));
    notes.dedup_by(|one, other| {
        (&one.mount_point, &one.device) == (&other.mount_point, &other.device)
    });
    let Some(typed) = &options.mount_point else {
        return Ok(notes);
    };
    let mount_point = mounts::resolve(typed).while_(format_args!("find {}", typed.display()))?;
    notes.retain(|note| note.mount_point == mount_point);
    if notes.is_empty() {
        return Err(Failure::new(format!("{} is not the mount point of one of your heliofs mounts", mount_point.display()))
            .hint("`findmnt -t fuse.heliofs` lists the mounts; only root and the user who mounted one can upgrade it"));
    }
    Ok(notes)
}

fn upgrade(note: &MountNote, request: UpgradeRequest) -> Outcome<Upgraded> {
    let is_silent = |error| control::takes_none(error) || control::is_no_answer(error);
    match control::ask(note, Question::Upgrade(request)) {
        Ok(answer) => answer.into_upgraded(),
        Err(ref error) if is_silent(error) && note.worker_pid.is_none() => Err(Failure::new(
            "it runs an earlier release, which cannot hand a mount over",
        )
        .hint(format!("{REMOUNT} once; later upgrades then work in place"))),
        Err(ref error) if is_silent(error) => {
            Err(Failure::new("its worker has crashed or is being replaced")
                .hint("see the mount's log, and try again in a moment"))
        }
        Err(ref error) => Err(Failure::new(format!(
            "process {} does not respond: {error}",
            note.pid
        ))
        .hint("the mount's log says whether the upgrade has taken place")),
    }
}
