//! Turns the options that a command was given into what its mount or gateway runs with.

mod flags;

use std::path::{Path, PathBuf};

use heliofs_sdk::internal::Setup;
pub(crate) use heliofs_sdk::internal::mount_options::Scope;
use heliofs_sdk::internal::mount_options::{Given, Settings};

pub(crate) use self::flags::mount_only_flags;
use crate::directories::home;
use crate::show::failure::{Failure, Outcome, While};
use crate::target::buckets::BucketAccess;
use crate::target::connect::Access;
use crate::target::passphrase::PassphraseSource;

/// The options of a mount or a gateway.
#[derive(Clone, Debug, Default)]
pub(crate) struct Serving {
    /// The `-o` lists that [`Serving::take_options`] has yet to add to `given`.
    lists: Vec<String>,
    pub(crate) given: Given,
    /// Set by [`Serving::take_options`], like `passphrase`.
    pub(crate) settings: Settings,
    pub(crate) passphrase: PassphraseSource,
    pub(crate) buckets: BucketAccess,
}

impl Serving {
    /// For a command that takes mount options only with `-o`.
    pub(crate) fn with_options(lists: Vec<String>, buckets: BucketAccess) -> Self {
        Self {
            lists,
            buckets,
            ..Self::default()
        }
    }

    /// Applies the flags, then the `-o` lists, and then the lists of a mount's `upgrades`. The
    /// process trusts the bucket's CA from then on.
    pub(crate) fn take_options(
        &mut self,
        access: &mut Access,
        scope: Scope,
        upgrades: &[String],
    ) -> Outcome {
        for list in std::mem::take(&mut self.lists) {
            self.given.add_list(&list, scope)?;
        }
        for list in upgrades {
            if self.given.upgrade(list)?.contains(&"token-file") {
                access.token = None;
            }
        }
        let settings = self.given.settings()?;
        // Only the last one, because the file of a CA that an upgrade has replaced may be gone.
        if let Some(file) = &settings.bucket_ca {
            heliofs_sdk::trust_bucket_ca(file)?;
        }
        overlay(&mut access.token_file, &settings.token_file);
        overlay(&mut access.tls_ca, &settings.tls_ca);
        overlay(&mut self.buckets.bucket, &settings.bucket);
        overlay(&mut self.buckets.access_key, &settings.access_key);
        overlay(&mut self.buckets.bucket2, &settings.bucket2);
        overlay(&mut self.buckets.access_key2, &settings.access_key2);
        self.passphrase = PassphraseSource {
            passphrase_file: settings.passphrase_file.clone(),
            encrypt_key: settings.encrypt_key.clone(),
        };
        self.settings = settings;
        Ok(())
    }

    /// The options as the plain values that the client takes.
    pub(super) fn setup(&self) -> Setup {
        let mut config = self.settings.config.clone();
        if config.cache_dirs.is_empty() {
            config.cache_dirs.push(default_cache_directory());
        }
        Setup {
            config,
            buckets: self.buckets.resolve(),
            key: self.passphrase.source(),
            deferral: self.settings.deferral,
        }
    }
}

fn overlay<T: Clone>(flag: &mut Option<T>, option: &Option<T>) {
    if option.is_some() {
        flag.clone_from(option);
    }
}

fn default_cache_directory() -> PathBuf {
    if nix::unistd::geteuid().is_root() {
        return PathBuf::from("/var/cache/heliofs");
    }
    home("XDG_CACHE_HOME", ".cache").join("heliofs/blocks")
}

/// Where a background mount logs.
pub(crate) fn default_log_file() -> PathBuf {
    match nix::unistd::geteuid().is_root() {
        true => PathBuf::from("/var/log/heliofs.log"),
        false => home("XDG_STATE_HOME", ".local/state").join("heliofs/mount.log"),
    }
}

/// An existing, empty directory; absolute, without links. A mount whose process died is cleared away.
pub(crate) fn check_mount_point(given: &str) -> Outcome<PathBuf> {
    let path = Path::new(given);
    let missing = || {
        Failure::new(format!("the mount point {given} does not exist"))
            .hint(format!("mkdir -p {given}"))
    };
    let resolved = match crate::target::mounts::resolve(path) {
        Ok(resolved) => resolved,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(missing()),
        Err(error) => return Err(error).while_(format_args!("use {given} as a mount point")),
    };
    // It is detached at the last moment, so that it still covers the directory if this mount fails.
    if fuse_client::mount::is_dead(&resolved) {
        return Ok(std::fs::canonicalize(&resolved).unwrap_or(resolved));
    }
    match std::fs::read_dir(&resolved) {
        Ok(mut entries) => match entries.next() {
            None => std::fs::canonicalize(&resolved)
                .while_(format_args!("use {given} as a mount point")),
            Some(_) => Err(Failure::new(format!("the mount point {given} is not empty"))
                .hint("its files would be hidden: choose an empty directory, or unmount what is there")),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(missing()),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            Err(Failure::new(format!("the mount point {given} is not a directory"))
                .hint("choose an empty directory"))
        }
        Err(error) => Err(error).while_(format_args!("use {given} as a mount point")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_point_must_be_an_empty_directory() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name).to_string_lossy().into_owned();
        assert!(check_mount_point(&at("missing")).is_err());
        std::fs::write(at("file"), "").unwrap();
        assert!(check_mount_point(&at("file")).is_err());
        assert!(check_mount_point(&at("")).is_err());
        std::fs::create_dir(at("empty")).unwrap();
        assert!(check_mount_point(&at("empty")).is_ok());
    }
}
