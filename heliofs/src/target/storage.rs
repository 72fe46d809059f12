//! The flags that name a bucket's type and its credentials.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use heliofs_admin::volume::Lazy;
use heliofs_admin::volume::storage::{Compression, StorageKind};
pub(crate) use heliofs_admin::volume::storage::{block_store, place, store_options};
use heliofs_proto::v1::BucketCredentials;

use crate::show::failure::{Failure, Outcome};
use crate::target::passphrase::read_private;

/// Where objects can be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Storage {
    /// A directory, which all mounts must reach under the same path.
    File,
    /// Amazon S3 or a compatible server.
    S3,
}

impl Storage {
    pub(crate) fn name(self) -> &'static str {
        StorageKind::from(self).name()
    }
}

impl From<Storage> for StorageKind {
    fn from(storage: Storage) -> Self {
        match storage {
            Storage::File => Self::File,
            Storage::S3 => Self::S3,
        }
    }
}

/// How objects are compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Compress {
    /// No compression.
    None,
    /// Faster.
    Lz4,
    /// Smaller objects.
    Zstd,
}

impl From<Compress> for Compression {
    fn from(compress: Compress) -> Self {
        match compress {
            Compress::None => Self::None,
            Compress::Lz4 => Self::Lz4,
            Compress::Zstd => Self::Zstd,
        }
    }
}

/// The keys of a bucket, never only in argv.
#[derive(Args, Clone, Default)]
pub(crate) struct Keys {
    /// The bucket's access key [default: HELIOFS_ACCESS_KEY, ACCESS_KEY or AWS_ACCESS_KEY_ID].
    /// Without credentials, each mount uses the AWS_* variables or the IAM role of its host.
    /// Profiles and SSO settings in ~/.aws are not read.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// The bucket's secret key. Other users can see it in the process list, so prefer
    /// --secret-key-file, HELIOFS_SECRET_KEY, SECRET_KEY or AWS_SECRET_ACCESS_KEY.
    #[arg(long, value_name = "KEY", conflicts_with = "secret_key_file")]
    secret_key: Option<String>,
    /// File with the secret key. It must be readable only by its owner.
    #[arg(long, value_name = "FILE")]
    secret_key_file: Option<PathBuf>,
}

impl Keys {
    /// These, from wherever they were read.
    pub(crate) fn of(access_key: &str, secret_key: &str) -> Self {
        Self {
            access_key: Some(access_key.to_owned()),
            secret_key: Some(secret_key.to_owned()),
            secret_key_file: None,
        }
    }

    /// Whether anything was given on the command line.
    pub(crate) fn given(&self) -> bool {
        self.access_key.is_some() || self.secret_key.is_some() || self.secret_key_file.is_some()
    }

    /// The credentials, which are looked up when an operation needs them.
    pub(crate) fn lazy(&self) -> Lazy<BucketCredentials> {
        let keys = self.clone();
        Lazy::with(move || keys.find().map(credentials))
    }

    /// Access key and secret key, both or neither.
    pub(crate) fn find(&self) -> Outcome<(String, String)> {
        let from_environment = |names: [&str; 3]| {
            names
                .into_iter()
                .filter_map(|name| std::env::var(name).ok())
                .map(|value| value.trim().to_owned())
                .find(|value| !value.is_empty())
        };
        let access = self.access_key.clone().or_else(|| {
            from_environment(["HELIOFS_ACCESS_KEY", "ACCESS_KEY", "AWS_ACCESS_KEY_ID"])
        });
        let secret = match (&self.secret_key, &self.secret_key_file) {
            (Some(secret), _) => Some(secret.clone()),
            (None, Some(file)) => Some(read_private(file, "secret key")?.trim().to_owned()),
            (None, None) => {
                from_environment(["HELIOFS_SECRET_KEY", "SECRET_KEY", "AWS_SECRET_ACCESS_KEY"])
            }
        };
        match (access, secret) {
            (Some(access), Some(_)) if is_temporary(&access) => Err(Failure::new(
                "these credentials are temporary: they expire, but the cluster would store them for all mounts",
            )
            .hint("use permanent credentials, or pass none so that each mount uses the IAM role or the AWS_* variables of its host")),
            (Some(access), Some(secret)) => Ok((access, secret)),
            (None, None) => Ok((String::new(), String::new())),
            (Some(_), None) => Err(Failure::usage("an access key without a secret key")
                .hint("pass the secret key in SECRET_KEY or with --secret-key-file")),
            (None, Some(_)) => Err(Failure::usage("a secret key without an access key")
                .hint("pass --access-key or set ACCESS_KEY")),
        }
    }
}

/// Names the parts of a pair that [`Keys::find`] returned.
pub(crate) fn credentials((access_key, secret_key): (String, String)) -> BucketCredentials {
    BucketCredentials {
        access_key,
        secret_key,
    }
}

/// Whether the key works only with a session token, until that expires: Amazon's begin so, others come beside their token.
fn is_temporary(access_key: &str) -> bool {
    let says = |name: &str| std::env::var(name).unwrap_or_default();
    access_key.starts_with("ASIA")
        || (!says("AWS_SESSION_TOKEN").is_empty() && says("AWS_ACCESS_KEY_ID") == access_key)
}
