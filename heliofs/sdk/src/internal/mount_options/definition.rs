//! What a row of the table of mount options says.

use std::ffi::OsStr;
use std::path::PathBuf;

use super::Settings;

/// Options that `--help` and the reference show together.
#[derive(Debug)]
pub struct Group {
    pub heading: &'static str,
    pub options: &'static [Definition],
}

type SetValue = fn(&mut Settings, &str) -> Result<(), String>;

/// Which value an option takes, with the function that stores it.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// On or off. It is off by default, and the function turns it on.
    Switch(fn(&mut Settings)),
    Value(SetValue),
    /// A file or directory of this machine.
    Path(fn(&mut Settings, PathBuf)),
    /// `-o` rejects it, because every user can read fstab. The text says what to use instead.
    Secret(&'static str),
}

/// What can change an option while the volume is mounted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    Upgrade,
    /// Only the kernel goes by it, or the kernel has the last word.
    Remount,
    /// An upgrade changes it, and a remount must pass it on to the kernel.
    Both,
    Never,
}

/// One option.
#[derive(Debug)]
pub struct Definition {
    /// The name of the flag, and of the option in `-o`.
    pub name: &'static str,
    pub kind: Kind,
    /// `None` if other commands have the flag too, and it is declared and described with theirs.
    pub help: Option<&'static str>,
    pub value_name: &'static str,
    pub short: Option<char>,
    /// The value of [`Settings::default`], as the help shows it.
    pub default: Option<&'static str>,
    /// All valid values, if they can be listed.
    pub choices: &'static [&'static str],
    /// Other names in `-o`.
    pub aliases: &'static [&'static str],
    /// The name that turns a switch off.
    pub opposite: Option<&'static str>,
    /// Words of mount(8), each with the value that it stands for.
    pub words: &'static [(&'static str, &'static str)],
    /// The option takes several values, with this between them.
    pub separator: Option<u8>,
    /// The option that cannot be in effect together with this one.
    pub excludes: Option<&'static str>,
    pub change: Change,
    /// `up` and `gateway` do not have it.
    pub is_mount_only: bool,
    /// It may hold credentials, so it stays out of the arguments of a background mount.
    pub is_private: bool,
    /// A Kubernetes volume may set it. The others name files or ports of the node, choose other
    /// data, or keep synced data on a node that Kubernetes may remove at any time.
    pub is_for_pods: bool,
}

impl Definition {
    /// Says what is wrong with one value.
    pub fn check(&self, value: &str) -> Result<(), String> {
        self.apply(&mut Settings::default(), value.as_ref())
    }

    pub(super) fn apply(&self, settings: &mut Settings, value: &OsStr) -> Result<(), String> {
        match self.kind {
            Kind::Switch(turn_on) => turn_on(settings),
            Kind::Value(set) => set(settings, value.to_str().ok_or("it is not valid UTF-8")?)?,
            Kind::Path(_) if value.is_empty() => return Err("the path is empty".to_owned()),
            Kind::Path(set) => set(settings, value.into()),
            // The command reads these from its flags.
            Kind::Secret(_) => {}
        }
        Ok(())
    }

    pub(super) const fn help(mut self, help: &'static str) -> Self {
        self.help = Some(help);
        self
    }

    pub(super) const fn short(mut self, letter: char) -> Self {
        self.short = Some(letter);
        self
    }

    pub(super) const fn by_default(mut self, value: &'static str) -> Self {
        self.default = Some(value);
        self
    }

    pub(super) const fn choices(mut self, choices: &'static [&'static str]) -> Self {
        self.choices = choices;
        self
    }

    pub(super) const fn aliases(mut self, aliases: &'static [&'static str]) -> Self {
        self.aliases = aliases;
        self
    }

    pub(super) const fn opposite(mut self, name: &'static str) -> Self {
        self.opposite = Some(name);
        self
    }

    pub(super) const fn words(mut self, words: &'static [(&'static str, &'static str)]) -> Self {
        self.words = words;
        self
    }

    pub(super) const fn several(mut self, separator: u8) -> Self {
        self.separator = Some(separator);
        self
    }

    pub(super) const fn excludes(mut self, name: &'static str) -> Self {
        self.excludes = Some(name);
        self
    }

    pub(super) const fn change(mut self, change: Change) -> Self {
        self.change = change;
        self
    }

    pub(super) const fn mount_only(mut self) -> Self {
        self.is_mount_only = true;
        self
    }

    pub(super) const fn private(mut self) -> Self {
        self.is_private = true;
        self
    }

    pub(super) const fn for_pods(mut self) -> Self {
        self.is_for_pods = true;
        self
    }
}

const fn option(name: &'static str, value_name: &'static str, kind: Kind) -> Definition {
    Definition {
        name,
        kind,
        help: None,
        value_name,
        short: None,
        default: None,
        choices: &[],
        aliases: &[],
        opposite: None,
        words: &[],
        separator: None,
        excludes: None,
        change: Change::Upgrade,
        is_mount_only: false,
        is_private: false,
        is_for_pods: false,
    }
}

pub(super) const fn switch(name: &'static str, turn_on: fn(&mut Settings)) -> Definition {
    option(name, "", Kind::Switch(turn_on))
}

pub(super) const fn value(
    name: &'static str,
    value_name: &'static str,
    set: SetValue,
) -> Definition {
    option(name, value_name, Kind::Value(set))
}

pub(super) const fn path(
    name: &'static str,
    value_name: &'static str,
    set: fn(&mut Settings, PathBuf),
) -> Definition {
    option(name, value_name, Kind::Path(set))
}

pub(super) const fn secret(name: &'static str, instead: &'static str) -> Definition {
    option(name, "", Kind::Secret(instead))
        .change(Change::Never)
        .private()
}
