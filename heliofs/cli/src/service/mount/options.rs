//! Turns the options that a command was given into what its mount or gateway runs with.

mod flags;

use std::path::{Path, PathBuf};

use heliofs_sdk::ReadFrom;
use heliofs_sdk::internal::Setup;
pub(crate) use heliofs_sdk::internal::mount_options::Scope;
use heliofs_sdk::internal::mount_options::{Given, Settings};
use meta_client::MetaUrl;

pub(crate) use self::flags::mount_only_flags;
use crate::directories::home;
use crate::locate::buckets::BucketAccess;
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::saved;
use crate::show::failure::{Failure, Outcome, While};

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
    /// Whether the mount point may have files in it.
    pub(crate) may_hide_files: bool,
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

    /// The options as the plain values that the client takes. A mount that `is_recovering` from a
    /// crash goes on without its mirror if the saved name is gone.
    pub(super) fn setup(&self, is_recovering: bool) -> Outcome<Setup> {
        let mut config = self.settings.config.clone();
        match self.settings.read_from.as_deref().map(resolve_mirror) {
            Some(Err(failure)) if is_recovering => tracing::warn!(%failure, "ignoring --read-from"),
            resolved => config.read_from = resolved.transpose()?,
        }
        if config.cache_dirs.is_empty() {
            config.cache_dirs.push(default_cache_directory());
        }
        Ok(Setup {
            config,
            buckets: self.buckets.resolve(),
            key: self.passphrase.source(),
            deferral: self.settings.deferral,
        })
    }
}

/// What the value of `--read-from` stands for. The token and the bucket options of the command and
/// its environment are the source's, so they do not override those of a saved name.
fn resolve_mirror(word: &str) -> Outcome<ReadFrom> {
    if word.contains("://") {
        return Ok(ReadFrom::new(word));
    }
    let invalid = |why: &str| {
        Failure::usage(format!("--read-from: `{word}` {why}"))
            .hint("name one mirror by its META-URL, or by a name saved with `heliofs auth`")
    };
    let saved = saved::find(word)?.ok_or_else(|| invalid("is not a saved name"))?;
    let targets = Access::default().targets(word, None)?;
    let [target] = &targets[..] else {
        return Err(invalid("names more than one cluster"));
    };
    // The nodes may have changed since the name was saved.
    let url = MetaUrl {
        peers: target.cluster.peers(),
        volume: Some(target.volume.clone()),
    };
    let mut mirror = ReadFrom::new(url.to_string());
    mirror.token = Some(target.cluster.token());
    mirror.tls_ca = saved.tls_ca;
    mirror.bucket = saved.buckets.into_first();
    Ok(mirror)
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

/// An existing directory, which is empty unless the mount `may_hide_files`; absolute, without links.
/// A mount whose process died is cleared away.
pub(crate) fn check_mount_point(given: &str, may_hide_files: bool) -> Outcome<PathBuf> {
    let path = Path::new(given);
    let missing = || {
        Failure::new(format!("the mount point {given} does not exist"))
            .hint(format!("mkdir -p {given}"))
    };
    let resolved = match crate::locate::mounts::resolve(path) {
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
            Some(_) if !may_hide_files => Err(Failure::new(format!(
                "the mount point {given} is not empty"
            ))
            .hint(
                "its files would be hidden: choose an empty directory, or unmount what is there",
            )),
            _ => std::fs::canonicalize(&resolved)
                .while_(format_args!("use {given} as a mount point")),
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Err(missing()),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => Err(Failure::new(
            format!("the mount point {given} is not a directory"),
        )
        .hint("choose an empty directory")),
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
        assert!(check_mount_point(&at("missing"), false).is_err());
        std::fs::write(at("file"), "").unwrap();
        assert!(check_mount_point(&at("file"), false).is_err());
        assert!(check_mount_point(&at(""), false).is_err());
        assert!(check_mount_point(&at(""), true).is_ok());
        std::fs::create_dir(at("empty")).unwrap();
        assert!(check_mount_point(&at("empty"), false).is_ok());
    }
}
