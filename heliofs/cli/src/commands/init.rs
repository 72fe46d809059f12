//! `heliofs init`: from the program and a token to a node, proxy or mount that starts with the machine, by the units and files that
//! packages install.
//!
//! - [`place`]: the system that is set up, and the rule that nothing there is lost
//! - [`creds`], [`systemd`], [`fstab`]: one subcommand each; [`variables`]: files of variables that units read

mod creds;
mod fstab;
mod place;
mod systemd;
mod variables;

use clap::Subcommand;
use nix::sys::stat::{Mode, umask};
use serde_json::json;

use crate::show::failure::Outcome;
use crate::show::output;

/// What to set up.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Store an access token for nodes, a proxy, a gateway or the mounts in fstab.
    Creds(creds::Options),
    /// Write a service's configuration, and its systemd unit unless a package has installed it. For
    /// mounts, use `heliofs init fstab`.
    #[command(subcommand)]
    Systemd(systemd::Command),
    /// Print or add the fstab entry that mounts a volume at boot.
    Fstab(fstab::Options),
}

/// What was done, and what is left to do.
#[derive(Default)]
struct Report {
    done: Vec<String>,
    next: Vec<String>,
}

pub(crate) fn run(command: &Command, json: bool) -> Outcome {
    // The service's user reads settings, also if root keeps its other files private. Secrets have a mode of their own.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let report = match command {
        Command::Creds(options) => creds::run(options)?,
        Command::Systemd(command) => systemd::run(command)?,
        Command::Fstab(options) => fstab::run(options)?,
    };
    if json {
        return output::print_json(&json!({ "done": report.done, "next": report.next }));
    }
    for line in &report.done {
        output::line(line)?;
    }
    if !report.next.is_empty() {
        output::line("next:")?;
    }
    for line in &report.next {
        output::line(format_args!("  {line}"))?;
    }
    Ok(())
}
