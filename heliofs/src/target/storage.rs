//! A bucket as operators name it: its kind, its address and its keys, or its block store.

use std::path::PathBuf;
use std::time::Duration;

use blockstore::StoreOptions;
use clap::{Args, ValueEnum};
use heliofs_proto::v1::admin_object::Is;
use heliofs_proto::v1::{AdminObject, StorageConfig};
use meta_client::{Cluster, ClusterError};

use crate::show::failure::{Failure, Outcome, While};
use crate::target::passphrase::read_private;

/// Where objects can be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Storage {
    /// A directory, which all mounts must reach under the same path.
    File,
    /// Amazon S3 or any server that speaks it.
    S3,
}

impl Storage {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::S3 => "s3",
        }
    }
}

/// The keys of a bucket, never only in argv.
#[derive(Args, Clone, Default)]
pub(crate) struct Keys {
    /// Else HELIOFS_ACCESS_KEY, ACCESS_KEY or AWS_ACCESS_KEY_ID. Without any, each mount uses the AWS_* variables or the role that it
    /// finds where it runs. Profiles and SSO in ~/.aws are not read.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// Everybody on this machine can read it in the process list: better HELIOFS_SECRET_KEY, SECRET_KEY,
    /// AWS_SECRET_ACCESS_KEY or --secret-key-file.
    #[arg(long, value_name = "KEY", conflicts_with = "secret_key_file")]
    secret_key: Option<String>,
    /// File that holds the secret key, readable by its owner only.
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
                "these keys are temporary: they expire, and the cluster would keep them for all mounts",
            )
            .hint("use permanent keys; or none, so that each mount uses the role or the AWS_* variables that it finds where it runs")),
            (Some(access), Some(secret)) => Ok((access, secret)),
            (None, None) => Ok((String::new(), String::new())),
            (Some(_), None) => Err(Failure::usage("an access key without a secret key")
                .hint("give the secret in SECRET_KEY or with --secret-key-file")),
            (None, Some(_)) => Err(Failure::usage("a secret key without an access key")
                .hint("give --access-key or ACCESS_KEY")),
        }
    }
}

/// Whether the key works only with a session token, until that expires: Amazon's begin so, others come beside their token.
fn is_temporary(access_key: &str) -> bool {
    let says = |name: &str| std::env::var(name).unwrap_or_default();
    access_key.starts_with("ASIA")
        || (!says("AWS_SESSION_TOKEN").is_empty() && says("AWS_ACCESS_KEY_ID") == access_key)
}

pub(crate) fn store_options() -> StoreOptions {
    StoreOptions {
        // A person waits; a server that is up answers at once.
        deadline: Duration::from_secs(10),
        attempt_timeout: Duration::from_secs(5),
        memory_cache_bytes: 0,
        ..StoreOptions::default()
    }
}

/// A bucket as it is stored: a directory without regard to where the command runs.
pub(crate) fn place(storage: &str, bucket: &str) -> Outcome<String> {
    if storage != Storage::File.name() {
        return Ok(bucket.to_owned());
    }
    if bucket.contains("://") && !bucket.starts_with("file://") {
        return Err(Failure::usage(format!(
            "{bucket} is no directory, and the storage is `file`"
        ))
        .hint("object stores need --storage s3"));
    }
    let path = std::path::absolute(bucket.strip_prefix("file://").unwrap_or(bucket))
        .while_(format_args!("use {bucket} as a bucket"))?;
    Ok(path.to_string_lossy().into_owned())
}

/// A block store with its keys.
pub(crate) async fn block_store(
    cluster: &Cluster,
    code: &str,
) -> Outcome<(AdminObject, StorageConfig)> {
    let missing = || {
        Failure::new(format!("there is no block-store `{code}`"))
            .hint("`heliofs admin list block-store` shows them, `heliofs admin create` makes one")
    };
    let found = match cluster.block_stores(Some(code)).await {
        Err(ClusterError::NotFound(_)) => return Err(missing()),
        found => found?,
    };
    let object = found.into_iter().next().ok_or_else(missing)?;
    let storage = match &object.is {
        Some(Is::BlockStore(store)) => store.storage.clone().unwrap_or_default(),
        _ => return Err(missing()),
    };
    Ok((object, storage))
}
