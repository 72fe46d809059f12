//! Builds the library's configuration from the settings that `_settings.py` has collected.

use std::path::PathBuf;
use std::time::Duration;

use heliofs_sdk::{BucketOverride, Config, Key, MirrorRead, Proxies, Result, Token};
use pyo3::prelude::*;

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub(crate) struct Settings {
    token: Option<String>,
    token_file: Option<PathBuf>,
    tls_ca: Option<PathBuf>,
    bucket_ca: Option<PathBuf>,
    passphrase: Option<String>,
    private_key: Option<String>,
    key_passphrase: Option<String>,
    bucket: Bucket,
    source_bucket: Bucket,
    proxies: Option<Vec<String>>,
    read_only: bool,
    reads_complete: bool,
    background_jobs: bool,
    buffer_size: u64,
    io_timeout: Duration,
    /// `None`: that of the process at the time of each call.
    pub(crate) umask: Option<u32>,
}

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct Bucket {
    bucket: Option<String>,
    access_key: Option<String>,
    secret_key: Option<String>,
}

impl From<Bucket> for BucketOverride {
    fn from(given: Bucket) -> Self {
        let mut bucket = Self::default();
        bucket.url = given.bucket;
        bucket.access_key = given.access_key;
        bucket.secret_key = given.secret_key;
        bucket
    }
}

impl Settings {
    /// Also makes the whole process trust `bucket_ca`.
    pub(crate) fn into_config(self) -> Result<Config> {
        if let Some(file) = self.bucket_ca {
            heliofs_sdk::trust_bucket_ca(file)?;
        }
        let mut config = Config::default();
        config.tokens = match (self.token, self.token_file) {
            (Some(text), _) => Token::list(&text)?,
            (None, Some(file)) => Token::list_from_file(&file)?,
            (None, None) => Vec::new(),
        };
        config.key = match self.private_key {
            Some(pem) if pem.contains("-----BEGIN") => {
                Some(Key::rsa(&pem, self.key_passphrase.as_deref())?)
            }
            Some(identity) => Some(Key::age(&identity)?),
            None => self.passphrase.map(Key::passphrase),
        };
        config.proxies = match self.proxies {
            None => Proxies::Nearest,
            Some(members) if members.is_empty() => Proxies::Off,
            Some(members) => Proxies::Members(members),
        };
        if self.reads_complete {
            config.mirror_read = MirrorRead::Complete;
        }
        config.tls_ca = self.tls_ca;
        config.bucket = self.bucket.into();
        config.source_bucket = self.source_bucket.into();
        config.read_only = self.read_only;
        config.background_jobs = self.background_jobs;
        config.buffer_size = self.buffer_size;
        config.io_timeout = self.io_timeout;
        config.umask = self.umask.unwrap_or(config.umask);
        Ok(config)
    }
}
