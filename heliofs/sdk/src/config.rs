//! The settings of a client, as plain values.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blockstore::{AgeKey, KeyOpener, Passphrase, RsaKey};
use heliofs_cache::MemberName;
use heliofs_proto::inline::{COMMAND_BYTES_MAX, FLUSH_BYTES_DEFAULT};
use heliofs_proto::input::DURATION_MAX;
use heliofs_vfs::AtimePolicy;
use meta_client::url::parse_list;
use meta_client::{MetaUrl, Token};
use zeroize::Zeroizing;

use crate::error::{Error, ErrorKind, Result};
use crate::internal::buckets::BucketOverride;

/// With a shorter timeout, a bucket that is only slow would look like one that is down.
pub const IO_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// Data that a program believes to be stored should not wait longer than this in memory.
pub const FLUSH_AGE_MAX: Duration = Duration::from_secs(60);

/// The allowed values of [`Config::max_uploads`] and [`Config::max_downloads`]. Each connection
/// takes a file descriptor.
pub const CONNECTIONS: RangeInclusive<usize> = 1..=1024;

/// The allowed values of [`Config::segment_size`], which are those of a volume's block size.
pub const SEGMENT_BYTES: RangeInclusive<u64> = 64 << 10..=64 << 20;

/// How [`Volume::open`](crate::Volume::open) reaches a volume, and how the client behaves.
///
/// The defaults are those of `heliofs mount`, except that there is no disk cache until you name a
/// directory for it. No setting is read from the environment. `Debug` shows no secrets.
///
/// ```
/// # fn main() -> heliofs_sdk::Result<()> {
/// use heliofs_sdk::{Config, Key, Token};
///
/// let mut config = Config::new(Token::new("0123456789abcdef0123")?);
/// config.key = Some(Key::passphrase("correct horse battery staple"));
/// config.cache_dirs.push("/var/cache/my-service".into());
/// config.validate()
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// One access token for all clusters of the URL, or one for each, in their order. A token from
    /// [`Token::from_file`] is read again when the cluster rejects it, so it can be rotated.
    pub tokens: Vec<Token>,
    /// A PEM file with the certificate authorities of all clusters. If it is set, metadata nodes
    /// and proxies are reached with TLS only.
    pub tls_ca: Option<PathBuf>,
    /// Unlocks an encrypted volume. It is ignored for other volumes.
    pub key: Option<Key>,
    /// Rejects every change with [`ErrorKind::ReadOnly`].
    pub read_only: bool,
    /// The user and group ID of new files. The default is the process's effective IDs.
    pub owner: (u32, u32),
    /// The permission bits that are cleared in new files and directories, unless the parent has a
    /// default ACL. The default is `0o022`, whatever the umask of the process is.
    pub umask: u32,
    /// Overrides how the volume's bucket is reached. By default the cluster supplies the address
    /// and the credentials, and the client picks up changes to both within 10 seconds.
    pub bucket: BucketOverride,
    /// The same for the source bucket of a mirror that has a replica bucket.
    pub source_bucket: BucketOverride,
    /// The directories of the disk cache, one for each disk. By default there is no disk cache.
    pub cache_dirs: Vec<PathBuf>,
    /// The size of the disk cache in bytes, over all directories. The default is 20 GiB.
    pub cache_size: u64,
    /// The fraction of a cache disk that stays free, from 0.0 to 1.0. The default is 0.1.
    pub free_space_ratio: f64,
    /// Bytes of memory for unflushed writes, and as many for read-ahead and cached reads together.
    /// The default is 300 MiB.
    pub buffer_size: u64,
    /// The largest read-ahead window of one reader in bytes; 0 disables read-ahead. All readers
    /// together use at most 60% of `buffer_size`. The default is 128 MiB.
    pub max_readahead: u64,
    /// The number of concurrent uploads to the bucket, from 1 to 1024. The default is 64.
    pub max_uploads: usize,
    /// The number of concurrent downloads from the bucket, from 1 to 1024. The default is 128.
    pub max_downloads: usize,
    /// The size in bytes of the objects that this client writes, from 64 KiB to 64 MiB and at most
    /// `buffer_size`. The default is the volume's block size.
    pub segment_size: Option<u64>,
    /// A flush of up to this many bytes commits through the metadata cluster if a caller waits for
    /// it, and moves to the bucket later. At most 256 KiB; the default is 128 KiB. With 0, only
    /// unencrypted files of up to 4 KiB are stored inline.
    pub inline_max: u64,
    /// Whether written data enters the caches at all. The default is `true`.
    pub cache_writes: bool,
    /// Caches all data that is written. By default, sequential writes beyond the first 32 MiB of a
    /// file bypass the caches.
    pub cache_large_writes: bool,
    /// How long requests to the bucket are retried before an operation fails. At least 1 second;
    /// the default is 30 seconds.
    pub io_timeout: Duration,
    /// Buffered writes are flushed after this time. At most 60 seconds; the default is 1 second.
    pub flush_age: Duration,
    /// How long closing the volume waits for operations in flight and retries to flush buffered
    /// writes. Giving them up takes a few seconds more at most. The default is 60 seconds.
    pub close_timeout: Duration,
    /// When reads update access times. By default they never do.
    pub atime: AtimePolicy,
    /// The upload limit in bytes per second. The default, 0, is no limit.
    pub upload_limit: u64,
    /// The download limit in bytes per second, for both buckets together. The default, 0, is no limit.
    pub download_limit: u64,
    /// The proxies that are asked before the bucket.
    pub proxies: Proxies,
    /// Makes a client of a mirror writable when the mirror is promoted. A client that was opened
    /// at the source, or with several clusters in its URL, follows promotions in any case.
    pub follow_promotion: bool,
    /// Which state of a mirror the client reads.
    pub mirror_read: MirrorRead,
    /// A nearby mirror whose replica bucket is read before the volume's own bucket. The client then
    /// uses only proxies that [`Proxies::Members`] names.
    pub read_from: Option<ReadFrom>,
    /// Whether this client takes part in garbage collection, compaction, and copying to a replica
    /// bucket, as mounts do. The default is `true`.
    pub background_jobs: bool,
    /// The time between two searches for objects to compact. The default is 60 seconds.
    pub compact_interval: Duration,
    /// The time between two checks of a mirror's buckets against its metadata. The default is 7
    /// days; zero leaves the checks to other clients.
    pub sync_interval: Duration,
}

impl Default for Config {
    /// The defaults, without an access token.
    fn default() -> Self {
        Self {
            tokens: Vec::new(),
            tls_ca: None,
            key: None,
            read_only: false,
            owner: (
                nix::unistd::geteuid().as_raw(),
                nix::unistd::getegid().as_raw(),
            ),
            umask: 0o022,
            bucket: BucketOverride::default(),
            source_bucket: BucketOverride::default(),
            cache_dirs: Vec::new(),
            cache_size: 20 << 30,
            free_space_ratio: 0.1,
            buffer_size: 300 << 20,
            max_readahead: 128 << 20,
            max_uploads: 64,
            max_downloads: 128,
            segment_size: None,
            inline_max: FLUSH_BYTES_DEFAULT,
            cache_writes: true,
            cache_large_writes: false,
            io_timeout: Duration::from_secs(30),
            flush_age: Duration::from_secs(1),
            close_timeout: Duration::from_secs(60),
            atime: AtimePolicy::Off,
            upload_limit: 0,
            download_limit: 0,
            proxies: Proxies::Nearest,
            follow_promotion: false,
            mirror_read: MirrorRead::Latest,
            read_from: None,
            background_jobs: true,
            compact_interval: Duration::from_secs(60),
            sync_interval: Duration::from_secs(7 * 24 * 3600),
        }
    }
}

impl Config {
    /// The defaults, with one access token for all clusters.
    pub fn new(token: Token) -> Self {
        Self {
            tokens: vec![token],
            ..Self::default()
        }
    }

    /// Checks the values without any I/O. [`Volume::open`](crate::Volume::open) does so too.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Usage`], with a message that names the first invalid field.
    pub fn validate(&self) -> Result<()> {
        if self.tokens.is_empty() {
            return Err(invalid("tokens", "an access token is required"));
        }
        let millisecond = Duration::from_millis(1);
        within("io_timeout", self.io_timeout, IO_TIMEOUT_MIN..=DURATION_MAX)?;
        within("flush_age", self.flush_age, Duration::ZERO..=FLUSH_AGE_MAX)?;
        within(
            "close_timeout",
            self.close_timeout,
            millisecond..=DURATION_MAX,
        )?;
        within(
            "compact_interval",
            self.compact_interval,
            millisecond..=DURATION_MAX,
        )?;
        within(
            "sync_interval",
            self.sync_interval,
            Duration::ZERO..=DURATION_MAX,
        )?;
        within("free_space_ratio", self.free_space_ratio, 0.0..=1.0)?;
        within("max_uploads", self.max_uploads, CONNECTIONS)?;
        within("max_downloads", self.max_downloads, CONNECTIONS)?;
        if let Some(bytes) = self.segment_size {
            within("segment_size", bytes, SEGMENT_BYTES)?;
            if bytes > self.buffer_size {
                return Err(invalid("segment_size", "it is larger than buffer_size"));
            }
        }
        within("inline_max", self.inline_max, 0..=COMMAND_BYTES_MAX as u64)?;
        within("umask", self.umask, 0..=0o777)?;
        let buckets = [
            ("bucket", &self.bucket),
            ("source_bucket", &self.source_bucket),
        ];
        let mut replica = None;
        if let Some(mirror) = &self.read_from {
            mirror
                .parse_url()
                .map_err(|why| invalid("read_from", why))?;
            replica = Some(("read_from", &mirror.bucket));
        }
        for (field, given) in buckets.into_iter().chain(replica) {
            if given.access_key.is_some() != given.secret_key.is_some() {
                return Err(invalid(
                    field,
                    "set both access_key and secret_key, or neither",
                ));
            }
        }
        self.proxies.members().map(drop)
    }

    /// The directories of the disk cache; none if it is turned off.
    pub(crate) fn disk_cache(&self) -> &[PathBuf] {
        match self.cache_size {
            0 => &[],
            _ => &self.cache_dirs,
        }
    }
}

fn within<T: PartialOrd + fmt::Debug>(field: &str, value: T, range: RangeInclusive<T>) -> Result {
    match range.contains(&value) {
        true => Ok(()),
        false => Err(invalid(
            field,
            format_args!("{value:?} is outside {range:?}"),
        )),
    }
}

fn invalid(field: &str, why: impl fmt::Display) -> Error {
    Error::new(format!("invalid Config::{field}: {why}")).with_kind(ErrorKind::Usage)
}

/// The proxies that a client asks before the bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum Proxies {
    /// The nearest of the volume's proxy groups, if it has any.
    #[default]
    Nearest,
    /// None: the client reads from the bucket.
    Off,
    /// These, each as `HOST:PORT` or `HOST:PORT=WEIGHT`. All clients should name the same ones.
    Members(Vec<String>),
}

impl Proxies {
    pub(crate) fn members(&self) -> Result<Vec<MemberName>> {
        let Self::Members(members) = self else {
            return Ok(Vec::new());
        };
        let parsed = members.iter().map(|member| member.parse());
        let parsed: Result<_, String> = parsed.collect();
        parsed.map_err(|why| invalid("proxies", why))
    }
}

/// Which state of a mirror with a replica bucket a client reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum MirrorRead {
    /// The latest state. Objects that are not copied yet are read from the source bucket.
    #[default]
    Latest,
    /// The latest state whose objects are all in the replica bucket.
    Complete,
}

/// A mirror that supplies the address and the credentials of its replica bucket.
///
/// All metadata and all writes still go to the source, so consistency does not change. Data that the
/// replica bucket lacks, has damaged or does not deliver in time is read from the source bucket.
///
/// Opening a volume fails with [`ErrorKind::Usage`] if this is a mirror of another volume, and also
/// if the mirror rejects the token or lacks the volume. It succeeds if the mirror does not respond.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ReadFrom {
    /// `helio://HOST[:PORT][,HOST[:PORT]…][/NAME]`. The default name is that of the opened volume.
    pub url: String,
    /// The mirror's access token, which may be read-only. The default is from [`Config::tokens`].
    pub token: Option<Token>,
    /// A PEM file with the mirror's certificate authorities. The default is [`Config::tls_ca`].
    pub tls_ca: Option<PathBuf>,
    /// Overrides how the replica bucket is reached.
    pub bucket: BucketOverride,
}

impl ReadFrom {
    /// The mirror at `url`, with the defaults.
    pub fn new(url: impl Into<String>) -> Self {
        Self {
            url: url.into(),
            token: None,
            tls_ca: None,
            bucket: BucketOverride::default(),
        }
    }

    pub(crate) fn parse_url(&self) -> Result<MetaUrl, String> {
        match &parse_list(&self.url).map_err(|error| error.to_string())?[..] {
            [url] => Ok(url.clone()),
            _ => Err("it names more than one cluster".to_owned()),
        }
    }
}

/// The passphrase or the private key that unlocks an encrypted volume.
#[derive(Clone)]
pub struct Key(pub(crate) KeyOpener);

impl Key {
    /// A passphrase. A trailing line break is not part of it.
    pub fn passphrase(text: impl Into<String>) -> Self {
        Self(passphrase(text.into()).into())
    }

    /// An age identity (`AGE-SECRET-KEY-1…`).
    ///
    /// # Errors
    ///
    /// The text is not exactly one age key.
    pub fn age(identity: &str) -> Result<Self> {
        Ok(Self(KeyOpener::Age(Arc::new(AgeKey::from_text(identity)?))))
    }

    /// An RSA private key in PEM, with the passphrase of the PEM if it is encrypted.
    ///
    /// # Errors
    ///
    /// The text is not an RSA key, or the passphrase is wrong or missing.
    pub fn rsa(pem: &str, pem_passphrase: Option<&str>) -> Result<Self> {
        let opener = pem_passphrase.map(|text| passphrase(text.to_owned()));
        let key = RsaKey::from_pem(pem, opener.as_ref())?;
        Ok(Self(KeyOpener::Rsa(Arc::new(key))))
    }
}

fn passphrase(text: String) -> Passphrase {
    Passphrase::new(Zeroizing::new(text))
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Key").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        Config::new(Token::new("hidden-token-0123456789").unwrap())
    }

    #[test]
    fn an_invalid_setting_is_named() {
        config().validate().unwrap();
        let check = |field: &str, change: fn(&mut Config)| {
            let mut config = config();
            change(&mut config);
            let error = config.validate().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Usage);
            assert!(error.message().contains(field), "{error}");
        };
        check("tokens", |it| it.tokens.clear());
        check("io_timeout", |it| it.io_timeout = Duration::ZERO);
        check("io_timeout", |it| it.io_timeout = Duration::MAX);
        check("flush_age", |it| it.flush_age = Duration::from_secs(61));
        check("free_space_ratio", |it| it.free_space_ratio = f64::NAN);
        check("max_uploads", |it| it.max_uploads = 0);
        check("max_downloads", |it| it.max_downloads = usize::MAX);
        check("segment_size", |it| it.segment_size = Some(4096));
        check("segment_size", |it| {
            (it.segment_size, it.buffer_size) = (Some(16 << 20), 8 << 20)
        });
        check("inline_max", |it| it.inline_max = 257 << 10);
        check("read_from", |it| it.read_from = Some(ReadFrom::new("east")));
        check("umask", |it| it.umask = 0o1000);
        check("bucket", |it| it.bucket.access_key = Some("half".into()));
        check("proxies", |it| {
            it.proxies = Proxies::Members(vec!["x".into()])
        });
    }

    #[test]
    fn debug_shows_no_secrets() {
        let mut config = config();
        config.key = Some(Key::passphrase("hidden-passphrase"));
        config.bucket.secret_key = Some("hidden-credential".into());
        let shown = format!("{config:?}");
        assert!(!shown.contains("hidden"), "{shown}");
    }
}
