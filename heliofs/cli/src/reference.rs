//! Tests that generate the pages of `docs/reference` which come from the command-line definitions.
//!
//! The page of metrics needs real processes, and comes from `tests/cli/reference.rs`.

mod commands;
mod environment;
mod features;
mod mount_options;
mod pages;

use clap::{Arg, Command, CommandFactory};

use crate::cli::Cli;

/// `heliofs` and each of its visible subcommands, in the order of `--help`.
fn visible_commands() -> Vec<Command> {
    fn visit(command: &Command, found: &mut Vec<Command>) {
        found.push(command.clone());
        visible_subcommands(command).for_each(|below| visit(below, found));
    }
    let mut root = Cli::command();
    root.build();
    let mut found = Vec::new();
    visit(&root, &mut found);
    found
}

fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let all = command.get_subcommands();
    all.filter(|below| !below.is_hide_set() && below.get_name() != "help")
}

/// The words that start a command, such as `heliofs raft add`.
fn full_name(command: &Command) -> &str {
    command.get_bin_name().unwrap_or(command.get_name())
}

/// A link to a command's section, which is on `page`.
fn link(page: &str, command: &Command) -> String {
    let name = full_name(command);
    format!("[`{name}`]({page}#{})", name.replace(' ', "-"))
}

/// The variable that stands in for an argument, if `--help` shows one.
fn variable(argument: &Arg) -> Option<&str> {
    let is_shown = !argument.is_hide_set() && !argument.is_hide_env_set();
    argument.get_env().filter(|_| is_shown)?.to_str()
}
