//! Declares and reads the command-line flags for the table of mount options.

use clap::builder::{PossibleValuesParser, ValueParser};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use heliofs_sdk::internal::mount_options::{Definition, Kind, TABLE, definitions};

use super::Serving;
use crate::locate::buckets::BucketAccess;
use crate::locate::passphrase::PassphraseSource;

const LISTS: &str = "options";

/// The flags that `heliofs mount` has in addition to those of [`Serving`].
pub(crate) fn mount_only_flags() -> impl Iterator<Item = Arg> {
    definitions()
        .filter(|it| it.is_mount_only)
        .filter_map(flag)
        .map(grouped)
}

/// `None` if a struct that other commands share declares the flag.
fn flag(option: &'static Definition) -> Option<Arg> {
    let flag = Arg::new(option.name)
        .long(option.name)
        .short(option.short)
        .help(option.help?)
        .conflicts_with_all(option.excludes);
    let parser = match option.kind {
        Kind::Switch(_) => return Some(flag.action(ArgAction::SetTrue)),
        Kind::Path(_) => ValueParser::path_buf(),
        _ if option.choices.is_empty() => ValueParser::new(move |text: &str| option.check(text)),
        _ => PossibleValuesParser::new(option.choices.iter().copied()).into(),
    };
    let flag = flag
        .value_name(option.value_name)
        .value_parser(parser)
        .default_values(option.default)
        // A time may be `-20m`.
        .allow_hyphen_values(option.name == "at");
    Some(match option.separator {
        Some(separator) => flag
            .value_delimiter(char::from(separator))
            .action(ArgAction::Append),
        None => flag,
    })
}

/// Gives a flag the heading and the place that it has in the table.
fn grouped(flag: Arg) -> Arg {
    for group in TABLE {
        let is_it = |option: &Definition| flag.get_long() == Some(option.name);
        if let Some(place) = group.options.iter().position(is_it) {
            return flag.help_heading(group.heading).display_order(place);
        }
    }
    flag
}

/// Clap names a derived flag after its field.
fn id(option: &Definition) -> String {
    match option.help {
        Some(_) => option.name.to_owned(),
        None => option.name.replace('-', "_"),
    }
}

impl Args for Serving {
    fn augment_args(command: Command) -> Command {
        let lists = Arg::new(LISTS)
            .short('o')
            .value_name("OPTIONS")
            .action(ArgAction::Append)
            .help("Comma-separated mount options, as in fstab: ro,cache-size=2G")
            .long_help(
                "Comma-separated mount options, as in fstab: ro,cache-size=2G. They have the names \
                 and values of the flags, and override them. A switch also takes true or false, as \
                 in writeback=false. Tokens and secret keys are not accepted here",
            );
        let command = BucketAccess::augment_args(command.arg(lists));
        let mut command = PassphraseSource::augment_args(command);
        // Headings appear in the order of the flags, and `mut_arg` moves a flag to the end.
        for option in definitions().filter(|it| !it.is_mount_only) {
            command = command.args(flag(option));
            if command
                .get_arguments()
                .any(|it| it.get_long() == Some(option.name))
            {
                command = command.mut_arg(id(option), grouped);
            }
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// A derived parser removes its flags from the matches, so those of an `Access` that comes first
/// stay with it.
impl FromArgMatches for Serving {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let lists = matches.get_many::<String>(LISTS).unwrap_or_default();
        let buckets = BucketAccess::from_arg_matches(matches)?;
        let mut serving = Self::with_options(lists.cloned().collect(), buckets);
        for option in definitions() {
            let id = id(option);
            if matches.ids().any(|it| it.as_str() == id)
                && matches.value_source(&id) != Some(ValueSource::DefaultValue)
            {
                serving
                    .given
                    .set(option.name, matches.get_raw(&id).unwrap_or_default());
            }
        }
        Ok(serving)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
