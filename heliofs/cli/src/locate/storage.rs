//! The flags that name a bucket's type and its credentials.

use std::path::{Path, PathBuf};

use blockstore::object::backend::service_account;
use clap::{Args, ValueEnum};
use heliofs_admin::volume::storage::{
    Compression, ServerSideEncryption, StorageKind, WriteSettings,
};
pub(crate) use heliofs_admin::volume::storage::{block_store, place};
use heliofs_admin::volume::{Lazy, LazyCredentials};
use heliofs_proto::v1::BucketCredentials;

use crate::locate::buckets;
use crate::locate::passphrase::read_private;
use crate::show::failure::{Failure, Outcome};
use crate::show::output;

/// Where objects can be.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Storage {
    /// A directory, which all mounts must reach under the same path.
    File,
    /// Amazon S3 or a compatible server, such as OCI Object Storage.
    #[value(alias = "oci")]
    S3,
    /// Azure Blob Storage.
    #[value(aliases = ["az", "wasb"])]
    Azure,
    /// Google Cloud Storage.
    #[value(alias = "gs")]
    Gcs,
}

impl Storage {
    pub(crate) fn name(self) -> &'static str {
        StorageKind::from(self).name()
    }

    /// The kind of the bucket at `address`, with `given` as the value of `--storage`. If neither
    /// tells, it is `bare`, the command's default.
    pub(crate) fn infer(given: Option<Self>, address: &str, bare: Self) -> StorageKind {
        match given {
            // Scripts pass `s3` for any object store.
            Some(Self::S3) => StorageKind::of_url(address),
            Some(other) => other.into(),
            None => StorageKind::of_address(address).unwrap_or(bare.into()),
        }
    }

    /// As [`Storage::infer`], for commands that create a directory by default. `s3.example/data` is
    /// a valid new directory, so it only gets a warning, unless credentials show that it is a URL.
    /// `has_keys` says whether flags have given credentials or a region.
    pub(crate) fn infer_new(
        given: Option<Self>,
        address: &str,
        has_keys: bool,
    ) -> Outcome<StorageKind> {
        let first = address.split('/').next().unwrap_or_default();
        let is_bare = given.is_none() && StorageKind::of_address(address).is_none();
        // `place` rejects a host with a port.
        let is_host = first.contains('.') && !first.contains([':', '?']);
        if is_bare && is_host && !Path::new(first).exists() {
            let hint = "begin a URL with `https://`, or a directory of that name with `./`";
            // Unlike the AWS_* variables, this one cannot be meant for another program.
            if has_keys || std::env::var("HELIOFS_ACCESS_KEY").is_ok_and(|it| !it.is_empty()) {
                let why = format!("the bucket at `{first}` has credentials, but no scheme");
                return Err(Failure::usage(why).hint(hint));
            }
            output::note(format_args!(
                "warning: `{first}` is taken for a new local directory; {hint}"
            ));
        }
        if is_bare && has_keys && !address.is_empty() {
            let why = format!(
                "`{address}` would be a local directory, which has no credentials or region"
            );
            return Err(Failure::usage(why).hint(
                "add --storage s3, azure or gcs for a bucket of that name, or --storage file for a directory",
            ));
        }
        Ok(Self::infer(given, address, Self::File))
    }
}

impl From<Storage> for StorageKind {
    fn from(storage: Storage) -> Self {
        match storage {
            Storage::File => Self::File,
            Storage::S3 => Self::S3,
            Storage::Azure => Self::Azure,
            Storage::Gcs => Self::Gcs,
        }
    }
}

/// The region to store for a bucket. AWS_REGION applies to S3 alone.
pub(crate) fn region_of(kind: StorageKind, address: &str, given: &str) -> String {
    match kind {
        StorageKind::S3 => buckets::region(address, given),
        _ => given.to_owned(),
    }
}

/// How the object store encrypts new objects.
#[derive(Args, Clone, Default)]
pub(crate) struct Encrypting {
    /// Server-side encryption of new objects: `aes256` for keys that the object store manages,
    /// `kms` for a KMS key, or `none` for the bucket's default.
    #[arg(long, value_name = "KIND")]
    sse: Option<String>,
    /// The KMS key, which implies --sse kms: a key's ID or ARN on S3, a Cloud KMS key's resource
    /// name on GCS, or an encryption scope on Azure.
    #[arg(long, alias = "sse-kms-key-id", value_name = "KEY")]
    sse_kms_key: Option<String>,
}

impl Encrypting {
    pub(crate) fn kind(&self) -> Outcome<Option<ServerSideEncryption>> {
        ServerSideEncryption::parse(self.sse.as_deref(), self.sse_kms_key.as_deref())
    }
}

/// How the object store keeps new objects.
#[derive(Args, Clone, Default)]
pub(crate) struct Writing {
    #[command(flatten)]
    encrypting: Encrypting,
    /// The storage class or access tier of new data objects, such as STANDARD_IA, NEARLINE or Cool,
    /// or `none` for the bucket's default. Classes that need a restore before a read are rejected.
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
}

impl Writing {
    pub(crate) fn settings(&self) -> Outcome<WriteSettings> {
        if self.storage_class.as_deref() == Some("") {
            return Err(Failure::usage("the storage class is empty")
                .hint("`--storage-class none` selects the bucket's default"));
        }
        Ok(WriteSettings {
            sse: self.encrypting.kind()?,
            storage_class: self.storage_class.clone(),
        })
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
    /// On Azure it is the storage account's name, and GCS needs none. Without credentials, each
    /// mount uses its cloud's variables, an AWS profile or the identity of its host.
    #[arg(long, value_name = "KEY")]
    access_key: Option<String>,
    /// The bucket's secret key. Other users can see it in the process list, so prefer
    /// --secret-key-file, HELIOFS_SECRET_KEY, SECRET_KEY or AWS_SECRET_ACCESS_KEY.
    #[arg(long, value_name = "KEY", conflicts_with = "secret_key_file")]
    secret_key: Option<String>,
    /// File with the secret key: an account key or a SAS token on Azure, and a service account's
    /// JSON key on GCS. Only its owner and group may read it.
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

    /// As if these had been given as flags.
    pub(crate) fn optional(access_key: Option<String>, secret_key: Option<String>) -> Self {
        Self {
            access_key,
            secret_key,
            secret_key_file: None,
        }
    }

    /// As [`Keys::find_for`], for a bucket that only this process uses. Temporary credentials in the
    /// environment are left for the cloud's own lookup.
    pub(crate) fn find_for_own_use(&self, kind: StorageKind) -> Outcome<(String, String)> {
        let ambient = std::env::var("AWS_ACCESS_KEY_ID").unwrap_or_default();
        match self.find_for(kind) {
            Err(_) if !self.given() && is_temporary(&ambient) => Ok(Default::default()),
            found => found,
        }
    }

    /// The JSON key of a service account, which needs no access key.
    pub(crate) fn of_secret(secret_key: &str) -> Self {
        Self {
            secret_key: Some(secret_key.to_owned()),
            ..Self::default()
        }
    }

    /// Whether anything was given on the command line.
    pub(crate) fn given(&self) -> bool {
        self.access_key.is_some() || self.secret_key.is_some() || self.secret_key_file.is_some()
    }

    /// The credentials, which are looked up when an operation needs them.
    pub(crate) fn lazy(&self) -> LazyCredentials {
        let keys = self.clone();
        Lazy::depending(move |kind| keys.find_for(kind).map(credentials))
    }

    /// Access key and secret key, both or neither.
    pub(crate) fn find(&self) -> Outcome<(String, String)> {
        self.find_for(StorageKind::S3)
    }

    /// As [`Keys::find`], for a bucket of this kind. A directory has none.
    pub(crate) fn find_for(&self, kind: StorageKind) -> Outcome<(String, String)> {
        if kind == StorageKind::File {
            return Ok(Default::default());
        }
        let from_environment = |names: [&str; 3]| {
            names
                .into_iter()
                .filter(|name| kind == StorageKind::S3 || !name.starts_with("AWS_"))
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
        // A service account's key names its owner, and a variable may be meant for another bucket.
        let account = secret.as_deref().and_then(service_account);
        let named = self.access_key.clone().filter(|key| !key.is_empty());
        // On S3, an empty access key is a way to ignore the AWS_* variables.
        let is_meant =
            kind != StorageKind::S3 || self.secret_key.is_some() || self.secret_key_file.is_some();
        let needs_access = is_meant && secret.as_ref().is_some_and(|it| !it.is_empty());
        let access = named.or(account).or(access);
        let access = access.filter(|key| !key.is_empty() || !needs_access);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_with_credentials_is_not_taken_for_a_directory() {
        for address in [
            "s3.example/data",
            "data.s3.example",
            "127.0.0.1/data",
            "data",
        ] {
            assert!(Storage::infer_new(None, address, true).is_err());
            assert!(Storage::infer_new(Some(Storage::File), address, true).is_ok());
        }
        for address in [
            "",
            "./data/v1.0",
            "./s3.example/data",
            "https://s3.example/b",
        ] {
            assert!(Storage::infer_new(None, address, true).is_ok(), "{address}");
        }
    }

    #[test]
    fn the_address_decides_unless_it_is_a_bare_name_or_the_flag_is_given() {
        use Storage::{Azure, File, Gcs, S3};
        for (given, address, bare, expected) in [
            (None, "http://127.0.0.1/data", File, S3),
            (None, "gs://data", File, Gcs),
            (None, "az://data@account", File, Azure),
            (None, "./data", S3, File),
            (None, "file:///data", S3, File),
            (None, "data", File, File),
            (None, "data", S3, S3),
            (Some(Azure), "http://127.0.0.1/account/data", File, Azure),
        ] {
            let found = Storage::infer(given, address, bare);
            assert_eq!(found, StorageKind::from(expected), "{address}");
        }
    }
}
