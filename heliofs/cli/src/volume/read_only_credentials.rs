//! The flags that give a volume separate bucket credentials for read-only tokens and mirrors.

use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_admin::volume::{Lazy, ReadOnlyCredentials};

use crate::locate::passphrase::read_private;
use crate::locate::storage::Keys;
use crate::show::failure::{Failure, Outcome};

const SECRET_VARIABLE: &str = "HELIOFS_READ_ONLY_SECRET_KEY";

/// Bucket credentials that can only read.
#[derive(Args)]
pub(crate) struct ReadOnlyKeys {
    /// An access key that can only read and list the bucket. Read-only tokens and mirrors get it
    /// instead of the one that writes. `none` removes it.
    #[arg(long, value_name = "KEY")]
    read_only_access_key: Option<String>,
    /// File with the secret key for --read-only-access-key [default: the value of
    /// HELIOFS_READ_ONLY_SECRET_KEY].
    #[arg(long, value_name = "FILE", requires = "read_only_access_key")]
    read_only_secret_key_file: Option<PathBuf>,
}

impl ReadOnlyKeys {
    /// The change that the flags ask for, if any.
    pub(crate) fn change(&self) -> Option<ReadOnlyCredentials> {
        let access_key = self.read_only_access_key.as_deref()?.trim().to_owned();
        if access_key == "none" {
            return Some(ReadOnlyCredentials::Remove);
        }
        let file = self.read_only_secret_key_file.clone();
        Some(ReadOnlyCredentials::Set {
            access_key: access_key.clone(),
            secret_key: Lazy::with(move || secret_key(&access_key, file.as_deref())),
        })
    }
}

fn secret_key(access_key: &str, file: Option<&Path>) -> Outcome<String> {
    let secret = match file {
        Some(file) => read_private(file, "read-only secret key")?,
        None => std::env::var(SECRET_VARIABLE).unwrap_or_default().into(),
    };
    if access_key.is_empty() || secret.trim().is_empty() {
        return Err(
            Failure::usage("read-only credentials need an access key and a secret key").hint(
                format!("pass the secret with --read-only-secret-key-file or in {SECRET_VARIABLE}"),
            ),
        );
    }
    // This rejects temporary credentials.
    Ok(Keys::of(access_key, secret.trim()).find()?.1)
}
