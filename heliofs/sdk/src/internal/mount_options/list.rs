//! Reads the comma-separated lists of `-o`, fstab and `mountOptions`.

use std::path::PathBuf;

use super::{Change, Definition, Kind, definitions, values};
use crate::internal::{While, units};
use crate::{Error, Result};

/// Options that mount(8), systemd and fstab use among themselves, or that mean nothing to a volume.
/// `rw` and `async` only name the defaults of mount(8), so they neither undo `read-only` nor defer.
///
/// Source: libmount's maps of options (`libmount/src/optmap.c`).
#[rustfmt::skip]
const IGNORED: &[&str] = &[
    "defaults", "rw", "async",
    // Who may mount it, and when.
    "auto", "noauto", "nouser", "users", "nousers", "owner", "noowner", "group", "nogroup",
    "_netdev", "_rnetdev", "nofail",
    // Of the kernel's own file systems.
    "diratime", "nodiratime", "norelatime", "nostrictatime", "lazytime", "nolazytime",
    "iversion", "noiversion", "mand", "nomand", "silent", "loud", "sub", "nosub",
];

/// Like [`IGNORED`], but these may have a value.
const ANNOTATIONS: &[&str] = &["user", "comment", "helper", "uhelper"];

/// The items of a list.
pub fn split(list: &str) -> impl Iterator<Item = Item<'_>> {
    // systemd hands on the carriage return of a line that Windows ended.
    let texts = list.trim_end_matches('\r').split(',');
    texts.filter(|text| !text.is_empty()).map(|text| {
        let pair = text.split_once('=');
        Item {
            text,
            name: pair.map_or(text, |it| it.0),
            value: pair.map(|it| it.1),
        }
    })
}

/// `NAME` or `NAME=VALUE`.
#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    pub text: &'a str,
    pub name: &'a str,
    value: Option<&'a str>,
}

/// What an item sets an option to.
pub(super) enum Setting<'a> {
    On,
    Off,
    Values(Vec<&'a str>),
}

impl<'a> Item<'a> {
    /// The options that it names. `sync` names two.
    fn options(self) -> impl Iterator<Item = &'static Definition> {
        definitions().filter(move |it| {
            it.name == self.name
                || it.opposite == Some(self.name)
                || it.aliases.contains(&self.name)
                || it.words.iter().any(|(word, _)| *word == self.name)
        })
    }

    fn is_annotation(self) -> bool {
        ANNOTATIONS.contains(&self.name)
            || self.name.starts_with("x-")
            || self.name.starts_with("X-")
    }

    /// The options that it sets, with valid values.
    pub(super) fn read(self) -> Result<Vec<(&'static Definition, Setting<'a>)>> {
        if self.is_annotation() || IGNORED.contains(&self.text) {
            return Ok(Vec::new());
        }
        if IGNORED.contains(&self.name) {
            return Err(self.invalid("it takes no value"));
        }
        if self.options().next().is_none() {
            return Err(
                Error::usage(format!("-o {:.80}: unknown option", self.name))
                    .hint("options have the names of the flags that `heliofs mount --help` lists"),
            );
        }
        self.options()
            .map(|it| Ok((it, self.setting(it)?)))
            .collect()
    }

    fn setting(self, option: &Definition) -> Result<Setting<'a>> {
        let word = option.words.iter().find(|(word, _)| *word == self.name);
        let value = match (option.kind, self.value, word) {
            (Kind::Secret(instead), ..) => {
                let why = "mount options must not hold secrets, because every user can read them";
                return Err(
                    Error::usage(format!("-o {}: {why}", self.name)).hint(format!("use {instead}"))
                );
            }
            (Kind::Switch(_), value, _) => {
                let holds = value.map_or(Ok(true), values::boolean);
                let is_opposite = option.opposite == Some(self.name);
                let is_on = holds.map_err(|why| self.invalid(&why))? != is_opposite;
                return Ok(if is_on { Setting::On } else { Setting::Off });
            }
            (_, Some(_), Some(_)) if self.name != option.name => {
                return Err(self.invalid("it takes no value"));
            }
            (_, Some(value), _) => value,
            (_, None, Some((_, value))) => *value,
            (_, None, None) => return Err(self.invalid("it needs a value")),
        };
        let separator = option.separator.map(char::from);
        let values: Vec<_> = value.split(|it| Some(it) == separator).collect();
        for value in &values {
            option.check(value).map_err(|why| self.invalid(&why))?;
        }
        Ok(Setting::Values(values))
    }

    pub(super) fn invalid(self, why: &str) -> Error {
        Error::usage(units::excerpt(&format!("-o {}: {why}", self.text)))
    }

    /// Rejects an unknown option or an invalid value.
    pub fn check(self) -> Result {
        self.read().map(drop)
    }

    /// Whether an upgrade cannot change it.
    pub fn is_fixed(self) -> bool {
        let is_fixed = |it: &Definition| matches!(it.change, Change::Remount | Change::Never);
        self.name == "rw" || self.options().any(is_fixed)
    }

    /// Whether mount(8) adds it for a remount, mostly from the kernel's mount table.
    pub fn is_added_by_remount(self) -> bool {
        ["remount", "default_permissions", "user_id", "group_id"].contains(&self.name)
    }

    /// Whether a Kubernetes volume may have it. One may also say `writeback=false`, but the driver
    /// alone decides how the mount's process runs.
    pub fn is_for_pods(self) -> bool {
        if self.options().next().is_none() {
            return self.check().is_ok();
        }
        let turns_off = |option| matches!(self.setting(option), Ok(Setting::Off));
        self.options()
            .all(|it| it.is_for_pods || (!it.is_mount_only && turns_off(it)))
    }

    /// The word that a remount passes to the kernel for it, if it is valid and there is one.
    pub fn for_kernel(self) -> Option<&'a str> {
        if ["remount", "rw", "nodiratime"].contains(&self.text) {
            return Some(self.text);
        }
        let option = self
            .options()
            .find(|it| matches!(it.change, Change::Remount | Change::Both))?;
        match (option.name, self.setting(option).ok()?) {
            ("read-only", Setting::On) => Some("ro"),
            ("read-only", _) => Some("rw"),
            (name, Setting::On) => Some(name),
            (_, Setting::Off) => option.opposite,
            (_, Setting::Values(values)) => values.first().copied(),
        }
    }

    /// The files and directories of this machine that it names, if it is valid.
    pub fn paths(self) -> Vec<PathBuf> {
        let option = self.options().find(|it| matches!(it.kind, Kind::Path(_)));
        match option.map(|it| self.setting(it)) {
            Some(Ok(Setting::Values(paths))) => paths.into_iter().map(PathBuf::from).collect(),
            _ => Vec::new(),
        }
    }

    /// Spells it for a worker, which has another working directory and may be of another release.
    /// Release 16f873f ignores the values of switches and of `atime`, so those become words.
    pub fn for_worker(self) -> Result<String> {
        let settings = match self.read() {
            Ok(settings) if !settings.is_empty() => settings,
            // The worker judges it, because a later release may know it.
            _ => return Ok(self.text.to_owned()),
        };
        let spelled = settings.iter().map(|(option, it)| spell(option, it));
        Ok(spelled.collect::<Result<Vec<_>>>()?.join(","))
    }
}

fn spell(option: &Definition, setting: &Setting<'_>) -> Result<String> {
    let name = option.name;
    let values = match (setting, option.opposite) {
        (Setting::On, _) => return Ok(name.to_owned()),
        (Setting::Off, Some(opposite)) => return Ok(opposite.to_owned()),
        (Setting::Off, None) => return Ok(format!("{name}=false")),
        (Setting::Values(values), _) => values,
    };
    if let Some((word, _)) = option.words.iter().find(|it| values[..] == [it.1]) {
        return Ok((*word).to_owned());
    }
    let each = |value: &&str| -> Result<String> {
        if !matches!(option.kind, Kind::Path(_)) {
            return Ok((*value).to_owned());
        }
        let path = std::path::absolute(value).while_(format_args!("resolve {value}"))?;
        Ok(path.to_string_lossy().into_owned())
    };
    let values = values.iter().map(each).collect::<Result<Vec<_>>>()?;
    let separator = String::from_iter(option.separator.map(char::from));
    Ok(format!("{name}={}", values.join(&separator)))
}
