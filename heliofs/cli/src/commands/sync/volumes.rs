//! Opens and closes the volumes that `helio://` addresses of a sync name.

use std::path::PathBuf;

use clap::Args;
use heliofs_admin::sync::{self, split_volume_url};
use heliofs_sdk::internal::{Setup, open_volume};
use heliofs_sdk::{Config, Volume};
use meta_client::url::parse_list;
use nix::sys::stat::{Mode, umask};

use super::{Keys, Options};
use crate::locate::connect::Access;
use crate::locate::passphrase::PassphraseSource;
use crate::locate::regions;
use crate::show::failure::{Failure, Outcome, While};

/// How the volumes are reached and unlocked.
#[derive(Args)]
pub(super) struct VolumeFlags {
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    key: PassphraseSource,
    /// File with the access token of DST's volume, if it differs from SRC's.
    #[arg(long, value_name = "FILE")]
    token_file2: Option<PathBuf>,
    /// File with the CA certificates (PEM) of DST's cluster, if they differ from SRC's.
    #[arg(long, value_name = "FILE")]
    tls_ca2: Option<PathBuf>,
    /// File with the passphrase of DST's volume, if it differs from SRC's.
    #[arg(long, value_name = "FILE")]
    passphrase_file2: Option<PathBuf>,
    /// File with the RSA or age key of DST's volume, if it differs from SRC's.
    #[arg(long, value_name = "FILE", conflicts_with = "passphrase_file2")]
    encrypt_key2: Option<PathBuf>,
}

/// Adds the volumes to `opened`, which the caller must [`close`] after an error too.
pub(super) async fn open(
    options: &Options,
    keys: &(Keys, Keys),
    opened: &mut sync::Access,
) -> Outcome {
    let flags = &options.volumes;
    // The only way to read the umask is to set it. Nothing creates a file meanwhile.
    let mask = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    umask(mask);
    let setup = |keys: &Keys, key: &PassphraseSource, is_changed: bool| {
        let mut config = Config::default();
        config.read_only = options.dry_run || !is_changed;
        config.umask = mask.bits();
        config.background_jobs = false;
        // Only --check-new reads a copy again, and it must read what was stored.
        config.cache_writes = false;
        (config.bucket.access_key, config.bucket.secret_key) = keys.clone().unzip();
        Setup {
            key: key.source(),
            ..Setup::new(config)
        }
    };
    if let Some((url, _)) = split_volume_url(&options.source) {
        let setup = setup(&keys.0, &flags.key, options.delete_src);
        opened.source_volume = Some(
            connect(url, &flags.access, setup)
                .await
                .while_("open SRC")?,
        );
    }
    if let Some((url, _)) = split_volume_url(&options.destination) {
        let mut access = flags.access.with_file(flags.token_file2.clone());
        access.tls_ca = flags.tls_ca2.clone().or(access.tls_ca);
        let own = PassphraseSource {
            passphrase_file: flags.passphrase_file2.clone(),
            encrypt_key: flags.encrypt_key2.clone(),
        };
        let key = if own.is_given() { &own } else { &flags.key };
        let setup = setup(&keys.1, key, true);
        opened.destination_volume = Some(connect(url, &access, setup).await.while_("open DST")?);
    }
    Ok(())
}

async fn connect(url: &str, access: &Access, setup: Setup) -> Outcome<Volume> {
    if parse_list(url)?.iter().any(|it| it.volume.is_none()) {
        return Err(Failure::usage(format!("{url} names no volume"))
            .hint("write helio://HOST[:PORT]/VOLUME[/PATH]"));
    }
    open_volume(setup, regions::locate(access, url, None).await?, "(sync)").await
}

/// Ends the sessions.
pub(super) async fn close(opened: sync::Access) -> Outcome {
    let mut closed = Ok(());
    for volume in [opened.destination_volume, opened.source_volume]
        .into_iter()
        .flatten()
    {
        closed = closed.and(volume.close().await);
    }
    closed
}
