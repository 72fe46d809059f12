//! The commands of the heliofs program, for metadata nodes, mounts and operators.
//!
//! - `cli`: what can be typed, and which command runs; `commands`: one file per command, imported by `cli` only
//! - `locate`: how to reach a volume, a node, a bucket or a path; `volume`: flags that several commands share
//! - `service`: background, signals, logs, metrics, fstab; a node or a mount in this process
//! - `show`: tables, units, progress, failures
//! - `directories`: where a user's files lie by default

// `show::output` escapes what it prints.
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod cli;
mod commands;
mod directories;
mod help;
mod locate;
#[cfg(test)]
mod reference;
mod service;
mod show;
mod volume;

use std::process::ExitCode;

use clap::FromArgMatches;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use crate::cli::Cli;
use crate::locate::known_nodes;
use crate::service::{background, fstab};
use crate::show::failure::{Failure, Report};
use crate::show::output;

/// The commit that the program was built from. It is empty if that is unknown.
#[doc(hidden)]
pub const COMMIT: &str = env!("BUILT_FROM_COMMIT");

/// A node has a file open per table of its state, a mount one per upload and cached file: more than the 1,024 that most shells allow.
fn raise_open_files() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, most)| setrlimit(Resource::RLIMIT_NOFILE, most, most));
    if let Err(error) = raised {
        output::note(format_args!(
            "heliofs: cannot raise the limit on open files: {error}"
        ));
    }
}

/// Runs the command that this process's arguments name.
#[doc(hidden)]
pub fn run() -> ExitCode {
    raise_open_files();
    let arguments = match fstab::translate(std::env::args_os()) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => return ExitCode::SUCCESS,
        Err(failure) => return failure.report(false),
    };
    let json = arguments.iter().any(|argument| argument == "--json");
    let matches = help::command_line().try_get_matches_from(arguments);
    let cli = match matches.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        // For programs it is an object on one line, like every other error.
        Err(error) if json && error.use_stderr() => {
            let text = error.render().to_string();
            let first = text.lines().next().unwrap_or_default();
            return Failure::usage(first.trim_start_matches("error: "))
                .hint("run the command with --help to see its options")
                .report(true);
        }
        Err(error) => error.exit(),
    };
    let json = cli.json;
    let done = cli::run(cli);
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
