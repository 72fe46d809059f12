//! Generates `docs/reference/commands.md` from the definitions that `--help` also comes from.

use clap::{Arg, ArgAction, Command};

use super::pages::{assert_current, escape, table};
use super::{full_name, link, variable, visible_commands, visible_subcommands};

const INTRODUCTION: &str = "\
# Commands

This page lists every command with its arguments and options. `heliofs COMMAND --help` prints the \
same text. Every command also accepts the options of [`heliofs`](#heliofs) itself. \
[Environment variables](environment.md) have their own page.
";

fn section(command: &Command, is_root: bool) -> String {
    let mut text = format!("\n## {}\n", full_name(command));
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        text += &format!("\n{}\n", sentence(about));
    }
    text += &format!("\n```text\n{}\n```\n", command.clone().render_usage());
    let below: Vec<_> = visible_subcommands(command)
        .map(|it| {
            [
                link("", it),
                it.get_about().map(sentence).unwrap_or_default(),
            ]
        })
        .collect();
    if !below.is_empty() {
        text += &table(["Command", "Description"], below);
    }
    let mut arguments: Vec<&Arg> = command
        .get_arguments()
        .filter(|it| !it.is_hide_set() && (is_root || !is_everywhere(it)))
        .collect();
    arguments.sort_by_key(|it| !it.is_positional());
    if !arguments.is_empty() {
        let rows = arguments.iter().map(|it| [syntax(it), description(it)]);
        text += &table(["Argument or option", "Description"], rows);
    }
    if let Some(after) = command.get_after_long_help().or(command.get_after_help()) {
        text += &format!("\n```text\n{}\n```\n", after.to_string().trim_end());
    }
    text
}

fn is_everywhere(argument: &Arg) -> bool {
    let action = argument.get_action();
    argument.is_global_set() || matches!(action, ArgAction::Help | ArgAction::Version)
}

/// Restores the final period, which clap removes from a doc comment.
fn sentence(help: impl ToString) -> String {
    let help = escape(help.to_string().trim());
    let period = if help.ends_with('.') { "" } else { "." };
    help + period
}

fn syntax(argument: &Arg) -> String {
    // Clap prints the long form alone when there is one.
    match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(_)) => format!("`-{short}`, `{argument}`"),
        _ => format!("`{argument}`"),
    }
}

fn description(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut parts = Vec::from_iter(help.map(sentence));
    let mut add = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            parts.push(format!("{label}: {}.", values.join(", ")));
        }
    };
    let takes_values = argument.get_action().takes_values();
    if takes_values && !argument.is_hide_possible_values_set() {
        let values = argument.get_possible_values();
        let values = values.iter().filter(|it| !it.is_hide_set());
        let values = values.map(|it| match it.get_help() {
            Some(help) => format!("`{}` ({})", it.get_name(), escape(&help.to_string())),
            None => format!("`{}`", it.get_name()),
        });
        add("Values", values.collect());
    }
    if takes_values && !argument.is_hide_default_value_set() {
        let values = argument.get_default_values().iter();
        let values = values.filter(|it| !it.is_empty());
        add(
            "Default",
            values.map(|it| format!("`{}`", it.display())).collect(),
        );
    }
    let aliases = argument.get_visible_aliases().unwrap_or_default();
    add(
        "Alias",
        aliases.iter().map(|it| format!("`--{it}`")).collect(),
    );
    add(
        "Variable",
        Vec::from_iter(variable(argument).map(|it| format!("`{it}`"))),
    );
    parts.join(" ")
}

#[test]
fn the_page_of_commands_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for (place, command) in visible_commands().iter().enumerate() {
        page += &section(command, place == 0);
    }
    assert_current("commands.md", &page);
}
