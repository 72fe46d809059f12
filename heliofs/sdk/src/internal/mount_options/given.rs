//! Collects the options of a mount from all sources, and turns them into settings.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use super::list::Setting;
use super::{Definition, Kind, definitions, split};
use crate::internal::{Deferral, While};
use crate::{Config, Error, Result};

/// What the options amount to. The table describes each field under the option of the same name.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub config: Config,
    pub deferral: Deferral,
    pub subdir: Option<PathBuf>,
    pub at: Option<String>,
    pub allow_other: bool,
    pub no_suid: bool,
    pub no_dev: bool,
    pub no_exec: bool,
    pub no_symfollow: bool,
    pub write_sync: bool,
    pub token_file: Option<PathBuf>,
    pub tls_ca: Option<PathBuf>,
    pub passphrase_file: Option<PathBuf>,
    pub encrypt_key: Option<PathBuf>,
    pub bucket: Option<String>,
    pub access_key: Option<String>,
    /// A META-URL or a saved name, which the command resolves.
    pub read_from: Option<String>,
    pub bucket2: Option<String>,
    pub access_key2: Option<String>,
    pub bucket_ca: Option<PathBuf>,
    pub background: bool,
    pub log_file: Option<PathBuf>,
    pub metrics: Option<SocketAddr>,
    pub wait_for_cluster: Duration,
    pub needs_source: bool,
    pub threads: Option<usize>,
    pub auto_upgrade: bool,
    pub no_keeper: bool,
}

/// Which options a command takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// All of them.
    Mount,
    /// Those that `up` and `gateway` share with `mount`.
    Common,
}

/// The options that are in effect, by name, with their values as they were typed. A switch that is
/// on has one value, whose text does not matter.
#[derive(Clone, Debug, Default)]
pub struct Given(BTreeMap<&'static str, Vec<OsString>>);

impl Given {
    /// Replaces the values of an option.
    pub fn set(&mut self, name: &'static str, values: impl IntoIterator<Item: Into<OsString>>) {
        self.0
            .insert(name, values.into_iter().map(Into::into).collect());
    }

    /// Returns an option to its default.
    pub fn remove(&mut self, name: &str) {
        self.0.remove(name);
    }

    /// Adds a `-o` list. Each item overrides what came before it.
    pub fn add_list(&mut self, list: &str, scope: Scope) -> Result {
        for item in split(list) {
            for (option, setting) in item.read()? {
                if option.is_mount_only && scope != Scope::Mount {
                    return Err(item.invalid("only `heliofs mount` has this option"));
                }
                self.add(option, setting);
            }
        }
        Ok(())
    }

    fn add(&mut self, option: &Definition, setting: Setting<'_>) {
        match setting {
            Setting::Off => return self.remove(option.name),
            Setting::On => self.set(option.name, [""]),
            // A comma ends an item, so such an option is repeated for each of its values.
            Setting::Values(values) if option.separator == Some(b',') => {
                let all = self.0.entry(option.name).or_default();
                all.extend(values.into_iter().map(OsString::from));
            }
            Setting::Values(values) => self.set(option.name, values),
        }
        if let Some(other) = option.excludes {
            self.remove(other);
        }
    }

    /// Adds the list of an upgrade, which never adds to earlier values. Returns the options that it
    /// names.
    pub fn upgrade(&mut self, list: &str) -> Result<Vec<&'static str>> {
        let mut names = Vec::new();
        for item in split(list) {
            names.extend(item.read()?.iter().map(|(option, _)| option.name));
        }
        self.0.retain(|name, _| !names.contains(name));
        self.add_list(list, Scope::Mount)?;
        Ok(names)
    }

    fn values(&self) -> impl Iterator<Item = (&'static Definition, &OsString)> {
        definitions().flat_map(|option| {
            let values = self.0.get(option.name).into_iter().flatten();
            values.map(move |value| (option, value))
        })
    }

    /// The defaults with these options applied. Fails if the options contradict each other.
    pub fn settings(&self) -> Result<Settings> {
        let mut settings = Settings::default();
        for (option, value) in self.values() {
            let applied = option.apply(&mut settings, value);
            applied.map_err(|why| Error::usage(format!("--{}: {why}", option.name)))?;
        }
        if settings.at.is_some() && settings.read_from.is_some() {
            return Err(Error::usage("--read-from does not work with --at")
                .hint("leave it out; a backup is read from its own bucket"));
        }
        let config = &settings.config;
        if config
            .segment_size
            .is_some_and(|it| it > config.buffer_size)
        {
            return Err(
                Error::usage("the segment size is larger than the buffer size")
                    .hint("raise --buffer-size, or lower --segment-size"),
            );
        }
        Ok(settings)
    }

    /// The flags for a process in another working directory, without the private options.
    pub fn to_flags(&self) -> Result<Vec<OsString>> {
        let flag = |(option, value): (&Definition, &OsString)| -> Result<OsString> {
            let value = match option.kind {
                Kind::Switch(_) => return Ok(format!("--{}", option.name).into()),
                Kind::Path(_) => direct_path(Path::new(value))
                    .while_(format_args!("resolve {}", value.display()))?
                    .into_os_string(),
                Kind::Value(_) | Kind::Secret(_) => value.clone(),
            };
            let mut flag = OsString::from(format!("--{}=", option.name));
            flag.push(value);
            Ok(flag)
        };
        let public = self.values().filter(|(option, _)| !option.is_private);
        public.map(flag).collect()
    }
}

/// The absolute path without `..`. A path that leaves the mount point by it would lead through the
/// mount, which nobody serves while a worker starts.
pub fn direct_path(path: &Path) -> std::io::Result<PathBuf> {
    let mut direct = PathBuf::new();
    for component in std::path::absolute(path)?.components() {
        direct.push(component);
        if component == Component::ParentDir && direct.exists() {
            direct = direct.canonicalize()?;
        }
    }
    Ok(direct)
}
