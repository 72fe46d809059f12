//! The heliofs command: one binary for metadata nodes, mounts and operators.
//!
//! - [`cli`]: flags that all commands share, and the list of commands; [`commands`]: one file per command
//! - [`failure`]: errors with a hint and an exit code
//! - [`passphrase`]: of encrypted volumes; [`connect`]: META-URL and token to a cluster; [`mounts`]: which mounts run on this machine
//! - [`known_nodes`]: where nodes are whose addresses were saved
//! - [`control`]: what commands ask of a running mount
//! - [`buckets`]: how buckets are reached from here; [`readdress`]: when that changes
//! - [`mirror_target`]: a metadata node as a mirror
//! - [`background`]: `-d`; [`fstab`]: `mount.heliofs`; [`signals`]; [`service_manager`]; [`serve_metrics`]; [`log`]; [`allocator`]
//! - [`units`], [`output`], [`progress`]: sizes, times and tables as people write and read them

mod allocator;
mod background;
mod buckets;
mod cli;
mod commands;
mod connect;
mod control;
mod copying;
mod deployment;
mod dump_file;
mod failure;
mod fencing;
mod fstab;
mod known_nodes;
mod log;
mod mirror_target;
mod mounts;
mod output;
mod passphrase;
mod progress;
mod readdress;
mod seal_key;
mod serve_metrics;
mod service_manager;
mod signals;
mod units;
mod unstored;

use std::process::ExitCode;

use clap::Parser;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::cli::Cli;
use crate::failure::Failure;

/// A node has a file open per table of its state, a mount one per upload and cached file: more than the 1,024 that most shells allow.
fn raise_open_files() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        eprintln!("heliofs: the limit of open files stays as it is: {error}");
    }
}

fn main() -> ExitCode {
    raise_open_files();
    let arguments = match fstab::translate(std::env::args_os()) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => return ExitCode::SUCCESS,
        Err(failure) => return failure.report(false),
    };
    let json = arguments.iter().any(|argument| argument == "--json");
    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        // For programs it is an object on one line, like every other error.
        Err(error) if json && error.use_stderr() => {
            let text = error.render().to_string();
            let first = text.lines().next().unwrap_or_default();
            return Failure::usage(first.trim_start_matches("error: "))
                .hint("--help shows what can be given")
                .report(true);
        }
        Err(error) => error.exit(),
    };
    let json = cli.json;
    let done = commands::run(cli);
    known_nodes::save();
    match done {
        Ok(()) => ExitCode::SUCCESS,
        // The parent prints it.
        Err(failure) if background::is_child() => {
            background::failed(&failure);
            failure.exit_code()
        }
        Err(failure) => failure.report(json),
    }
}
