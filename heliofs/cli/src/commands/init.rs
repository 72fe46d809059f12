//! `heliofs init`: sets up nodes, proxies, gateways and mounts that start with the machine, by the
//! units and files that packages install.
//!
//! - [`cluster`] and [`client`] run on the operator's machine, [`issue`] tokens, and keep their
//!   files in [`secrets`]
//! - [`node`] and [`mount`] install the [`bundle`] that those have written for a host
//! - [`creds`], [`systemd`] and [`fstab`] are the single steps; [`variables`] are read by units
//! - [`place`] is the system that is set up, where nothing may be lost

mod bundle;
mod client;
mod cluster;
mod creds;
mod fstab;
mod issue;
mod mount;
mod node;
mod place;
mod secrets;
mod systemd;
mod variables;

use std::path::Path;

use clap::Subcommand;
use nix::sys::stat::{Mode, umask};
use serde_json::json;

use crate::show::failure::Outcome;
use crate::show::output;

/// What to set up.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Prepare the secrets and certificates of a cluster, and a file for each of its hosts.
    Cluster(cluster::Options),
    /// Start this host's node under systemd, from the file that `init cluster` wrote for it.
    Node(node::Options),
    /// Issue an access token for a volume, and write a file for its clients.
    Client(client::Options),
    /// Mount a volume now and at every boot, from the file that `init client` wrote.
    Mount(mount::Options),
    /// Store an access token for nodes, a proxy, a gateway or the mounts in fstab.
    Creds(creds::Options),
    /// Write a service's configuration, and its systemd unit unless a package has installed it. For
    /// mounts, use `heliofs init fstab`.
    #[command(subcommand)]
    Systemd(systemd::Command),
    /// Print or add the fstab entry that mounts a volume at boot.
    Fstab(fstab::Options),
}

/// A path as one word of a command that the operator pastes into a shell.
pub(super) fn shell_word(path: impl AsRef<Path>) -> String {
    heliofs_admin::health::text::quote(&path.as_ref().to_string_lossy())
}

/// What was done, and what is left to do.
#[derive(Default)]
struct Report {
    done: Vec<String>,
    next: Vec<String>,
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    // The service's user reads settings, also if root keeps its other files private. Secrets have a mode of their own.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let mut report = Report::default();
    let outcome = match &command {
        Command::Cluster(options) => cluster::run(options, json, &mut report).await,
        Command::Node(options) => node::run(options, &mut report).await,
        Command::Client(options) => client::run(options, json, &mut report).await,
        Command::Mount(options) => mount::run(options, &mut report),
        Command::Creds(options) => creds::run(options).map(|it| report = it),
        Command::Systemd(command) => systemd::run(command).map(|it| report = it),
        Command::Fstab(options) => fstab::run(options).map(|it| report = it),
    };
    if json {
        outcome?;
        return output::print_json(&json!({ "done": report.done, "next": report.next }));
    }
    // After a failure too, so that the operator knows what has changed.
    for line in &report.done {
        output::line(line)?;
    }
    outcome?;
    if !report.next.is_empty() {
        output::line("next:")?;
    }
    for line in &report.next {
        output::line(format_args!("  {line}"))?;
    }
    Ok(())
}
