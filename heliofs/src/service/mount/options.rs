//! How a mount behaves: flags, and the same by name in `-o`, as fstab has it.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};
use fuse_client::AtimePolicy;
use heliofs_proxy::MemberName;
use heliofs_sdk::internal::{
    CONNECTIONS, Deferral, FLUSH_AGE_MAX, IO_TIMEOUT_MIN, SEGMENT_BYTES, Setup,
};
use heliofs_sdk::{Config, Proxies};

use crate::directories::home;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::units;
use crate::target::buckets::BucketAccess;
use crate::target::connect::Access;
use crate::target::passphrase::PassphraseSource;

/// When reading a file changes its access time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Atime {
    /// Never.
    Noatime,
    /// If the access time is older than the last change, or than a day.
    Relatime,
    /// Always.
    Strictatime,
}

/// What a mount of a mirror shows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum MirrorRead {
    /// The latest state that the mirror has applied.
    Latest,
    /// The latest state whose objects are all in the replica bucket.
    Complete,
}

/// Settings of a mount.
#[derive(Args, Clone, Debug)]
pub(crate) struct Serving {
    /// Comma-separated mount options, as in fstab: ro, noatime, cache-size=2G, …
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Mount read-only.
    #[arg(short, long)]
    pub(crate) read_only: bool,
    /// Directory of the disk cache for data that was read or written [default: /var/cache/heliofs,
    /// or ~/.cache/heliofs/blocks for other users than root]. To spread the cache over several
    /// disks, separate directories with colons or repeat the flag.
    #[arg(long, value_name = "DIR", value_delimiter = ':')]
    pub(crate) cache_dir: Vec<PathBuf>,
    /// Maximum size of the disk cache. 0 disables it.
    #[arg(long, value_parser = units::parse_large_size, default_value = "20G", value_name = "SIZE")]
    pub(crate) cache_size: u64,
    /// Memory for buffering reads from and writes to the bucket.
    #[arg(long, value_parser = units::parse_large_size, default_value = "300M", value_name = "SIZE")]
    pub(crate) buffer_size: u64,
    /// Largest read-ahead window of one reader. All readers together use at most 60% of
    /// --buffer-size. 0 disables read-ahead.
    #[arg(long, value_parser = units::parse_large_size, default_value = "128M", value_name = "SIZE")]
    pub(crate) max_readahead: u64,
    /// Maximum number of concurrent uploads to the bucket.
    #[arg(long, value_parser = parse_connections, default_value = "64", value_name = "N")]
    pub(crate) max_uploads: usize,
    /// Maximum number of concurrent downloads from the bucket.
    #[arg(long, value_parser = parse_connections, default_value = "128", value_name = "N")]
    pub(crate) max_downloads: usize,
    /// Size of the objects that this mount writes, from 64K to 64M [default: the volume's block
    /// size].
    #[arg(long, value_parser = parse_segment_size, value_name = "SIZE")]
    pub(crate) segment_size: Option<u64>,
    /// Cache all data that is written. By default, sequential writes beyond the first 32 MiB of a
    /// file bypass the cache.
    #[arg(long)]
    pub(crate) cache_large_writes: bool,
    /// How long requests to the bucket are retried before a read, fsync or close fails with EIO.
    /// Unflushed data is kept and retried. At least 1s.
    #[arg(long, value_parser = parse_io_timeout, default_value = "30s", value_name = "TIME")]
    pub(crate) io_timeout: Duration,
    /// close waits until the file's data is in the bucket and committed. By default it may return
    /// earlier if no other mount has the file open, space is reserved, and the mount's backlog can
    /// be uploaded in about a second.
    #[arg(long)]
    pub(crate) close_sync: bool,
    /// Make every create, mkdir, rename and unlink wait until a majority of the nodes has it on
    /// disk. By default, such operations are acknowledged before they commit in directories that
    /// this mount created or is the only busy user of. They commit in order within milliseconds. An
    /// fsync of any file or directory waits for them, and so does access from another client.
    #[arg(long)]
    pub(crate) dir_sync: bool,
    /// Let fsync return once the data is staged on local disk, in the first cache directory. It is
    /// uploaded in the background, also after a crash if you mount the volume again with the same
    /// cache directory. If this mount dies, other clients see the last committed version until
    /// then.
    #[arg(long)]
    pub(crate) writeback: bool,
    /// With --writeback: how long staged data may wait for its upload unless another client asks
    /// for it.
    #[arg(long, value_parser = parse_upload_delay, default_value = "0s", value_name = "TIME")]
    pub(crate) upload_delay: Duration,
    /// With --writeback: how long other clients wait for a file with staged data while the bucket
    /// accepts no uploads. After that they see the last committed version, and a write of theirs
    /// causes the staged data to be rejected. By default they never see stale content.
    #[arg(long, value_parser = parse_recall_wait, value_name = "TIME")]
    pub(crate) recall_wait: Option<Duration>,
    /// Flush buffered writes after this time at the latest.
    #[arg(long, value_parser = parse_flush_age, default_value = "1s", value_name = "TIME")]
    pub(crate) flush_age: Duration,
    /// When reads update access times.
    #[arg(long, value_enum, default_value = "noatime")]
    pub(crate) atime: Atime,
    /// Ignore the set-user-ID and set-group-ID bits of programs.
    #[arg(long = "nosuid")]
    pub(crate) no_suid: bool,
    /// Do not allow opening device files.
    #[arg(long = "nodev")]
    pub(crate) no_dev: bool,
    /// Do not allow running programs.
    #[arg(long = "noexec")]
    pub(crate) no_exec: bool,
    /// Do not follow symbolic links.
    #[arg(long = "nosymfollow")]
    pub(crate) no_symfollow: bool,
    /// Number of threads that serve FUSE requests [default: one per core, from 2 to 8].
    #[arg(long, value_name = "N")]
    pub(crate) threads: Option<usize>,
    /// Allow other users to access the mount. Mounts by root always do.
    #[arg(long)]
    pub(crate) allow_other: bool,
    /// Maximum upload rate in bytes per second. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    pub(crate) upload_limit: u64,
    /// Maximum download rate in bytes per second, over both buckets of a mirror. 0 means no limit.
    #[arg(long, value_parser = units::parse_large_size, default_value = "0", value_name = "SIZE")]
    pub(crate) download_limit: u64,
    /// Nearby proxies to ask before the bucket, as comma-separated HOST:PORT. HOST:PORT=2 gives a
    /// proxy twice the share of the others. All mounts should name the same proxies [default: the
    /// nearest of the volume's proxy groups; see `heliofs admin`].
    #[arg(long, value_name = "ADDR", value_delimiter = ',')]
    pub(crate) proxy_group: Vec<MemberName>,
    /// Read directly from the bucket, even if the volume has proxy groups.
    #[arg(long, conflicts_with = "proxy_group")]
    pub(crate) no_proxy_group: bool,
    /// Follow promotions without a remount: become writable when this mirror is promoted, and move to the new source when this
    /// cluster hands the volume over. The token must be valid in both clusters.
    #[arg(long)]
    pub(crate) follow_promotion: bool,
    /// At a mirror with a replica bucket: the time between checks of both buckets against the
    /// metadata, by whichever mount or worker comes first. Missing objects are copied again, or
    /// restored at the source if the credentials allow it. 0s leaves the checks to other clients.
    #[arg(long, value_parser = units::parse_duration, default_value = "7d", value_name = "TIME")]
    pub(crate) sync_interval: Duration,
    /// How long to wait until every named cluster responds and has a leader. Use it on machines
    /// that boot together with the cluster. The default is 60s under mount(8).
    #[arg(long, value_parser = units::parse_duration, default_value = "0s", value_name = "TIME")]
    pub(crate) wait_for_cluster: Duration,
    /// Fraction of the cache's file system to keep free, from 0.0 to 1.0.
    #[arg(long, default_value_t = 0.1, value_name = "RATIO", value_parser = parse_ratio)]
    pub(crate) free_space_ratio: f64,
    /// Leave garbage collection, compaction and trash expiry to other clients.
    #[arg(long)]
    pub(crate) no_bgjob: bool,
    /// Time between searches for sparse objects to compact.
    #[arg(long, value_parser = units::parse_positive_duration, default_value = "60s", value_name = "TIME")]
    pub(crate) compact_interval: Duration,
    /// At a mirror with a replica bucket: show the latest state, which may need objects from the
    /// source bucket, or the latest state that is complete in the replica bucket.
    #[arg(long, value_enum, default_value = "latest", value_name = "STATE")]
    pub(crate) mirror_read: MirrorRead,
    #[command(flatten)]
    pub(crate) buckets: BucketAccess,
    #[command(flatten)]
    pub(crate) passphrase: PassphraseSource,
    /// Serve /metrics and /ready on this address.
    #[arg(long, value_name = "ADDR")]
    pub(crate) metrics: Option<SocketAddr>,
    /// The file of `-o bucket-ca`. The flag belongs to all commands.
    #[arg(skip)]
    bucket_ca_option: Option<PathBuf>,
}

/// Options that mount(8), systemd and fstab use among themselves, or that mean nothing to a volume. mount(8) hands most of them to its
/// helpers; the others are typed by people who know them from there.
///
/// Source: libmount's maps of options (`libmount/src/optmap.c`).
#[rustfmt::skip]
const IGNORED: &[&str] = &[
    "defaults", "rw", "async",
    // Who may mount it, and when.
    "auto", "noauto", "user", "nouser", "users", "nousers", "owner", "noowner", "group", "nogroup",
    "_netdev", "_rnetdev", "nofail", "comment", "helper", "uhelper",
    // Of the kernel's own file systems.
    "diratime", "nodiratime", "norelatime", "nostrictatime", "lazytime", "nolazytime", "iversion", "noiversion",
    "mand", "nomand", "silent", "loud", "sub", "nosub",
];

/// The options whose values are paths.
pub(crate) const FILE_OPTIONS: [&str; 6] = [
    "cache-dir",
    "token-file",
    "tls-ca",
    "bucket-ca",
    "passphrase-file",
    "encrypt-key",
];

/// Whether an upgrade cannot change this option, because the kernel or the keeper goes by it.
pub(crate) fn is_fixed(option: &str) -> bool {
    let name = option.split('=').next().unwrap_or_default();
    let positive = name.strip_prefix("no").unwrap_or(name);
    ["suid", "dev", "exec", "symfollow"].contains(&positive)
        || [
            "ro",
            "read-only",
            "rw",
            "allow_other",
            "allow-other",
            "subdir",
            "no-keeper",
        ]
        .contains(&name)
}

/// Takes an option that only one command has, by name and value. `None`: it has no such option.
pub(crate) type Extra<'a> = &'a mut dyn FnMut(&str, Option<&str>) -> Option<Result<(), String>>;

impl Serving {
    /// The defaults, with `-o` lists that [`Serving::take_options`] has yet to apply.
    pub(crate) fn with_options(options: Vec<String>) -> Self {
        let config = Config::default();
        Self {
            options,
            read_only: config.read_only,
            cache_dir: Vec::new(),
            cache_size: config.cache_size,
            buffer_size: config.buffer_size,
            max_readahead: config.max_readahead,
            max_uploads: config.max_uploads,
            max_downloads: config.max_downloads,
            segment_size: config.segment_size,
            cache_large_writes: config.cache_large_writes,
            io_timeout: config.io_timeout,
            close_sync: false,
            dir_sync: false,
            writeback: false,
            upload_delay: Duration::ZERO,
            recall_wait: None,
            flush_age: config.flush_age,
            atime: Atime::Noatime,
            no_suid: false,
            no_dev: false,
            no_exec: false,
            no_symfollow: false,
            threads: None,
            allow_other: false,
            upload_limit: config.upload_limit,
            download_limit: config.download_limit,
            proxy_group: Vec::new(),
            no_proxy_group: false,
            follow_promotion: config.follow_promotion,
            sync_interval: config.sync_interval,
            wait_for_cluster: Duration::ZERO,
            free_space_ratio: config.free_space_ratio,
            no_bgjob: !config.background_jobs,
            compact_interval: config.compact_interval,
            mirror_read: MirrorRead::Latest,
            buckets: BucketAccess::default(),
            passphrase: PassphraseSource::default(),
            metrics: None,
            bucket_ca_option: None,
        }
    }

    /// Takes the `-o` options apart. `token-file` and `tls-ca` belong to the access.
    pub(crate) fn take_options(&mut self, access: &mut Access) -> Outcome {
        self.take_options_with(access, &mut |_, _| None)
    }

    /// Adds the `-o` list of an upgrade, whose values replace the earlier ones.
    pub(crate) fn change(&mut self, list: &str, access: &mut Access) {
        let has = |start: &str| list.split(',').any(|option| option.starts_with(start));
        if has("proxy-group=") {
            (self.proxy_group, self.no_proxy_group) = (Vec::new(), false);
        }
        if has("token-file=") {
            access.token = None;
        }
        self.options.push(list.to_owned());
    }

    /// Like [`Serving::take_options`], for a command with options of its own.
    pub(crate) fn take_options_with(&mut self, access: &mut Access, extra: Extra<'_>) -> Outcome {
        let options = std::mem::take(&mut self.options);
        for option in options
            .iter()
            // systemd hands on the carriage return of a line that Windows ended.
            .flat_map(|list| list.trim_end_matches('\r').split(','))
            .filter(|option| !option.is_empty())
        {
            let (name, value) = match option.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (option, None),
            };
            let wrong = |why: String| Failure::usage(format!("-o {option}: {why}"));
            if let Some(taken) = extra(name, value) {
                taken.map_err(wrong)?;
                continue;
            }
            let needed = || value.ok_or_else(|| wrong("it needs a value".to_owned()));
            match name {
                "ro" | "read-only" => self.read_only = true,
                "nosuid" | "suid" => self.no_suid = name == "nosuid",
                "nodev" | "dev" => self.no_dev = name == "nodev",
                "noexec" | "exec" => self.no_exec = name == "noexec",
                "nosymfollow" | "symfollow" => self.no_symfollow = name == "nosymfollow",
                "noatime" => self.atime = Atime::Noatime,
                "relatime" => self.atime = Atime::Relatime,
                "strictatime" | "atime" => self.atime = Atime::Strictatime,
                "allow_other" | "allow-other" => self.allow_other = true,
                "mirror-read" => {
                    self.mirror_read = MirrorRead::from_str(needed()?, false).map_err(wrong)?;
                }
                "cache-dir" => self.cache_dir = needed()?.split(':').map(Into::into).collect(),
                "cache-size" => {
                    self.cache_size = units::parse_large_size(needed()?).map_err(wrong)?
                }
                "buffer-size" => {
                    self.buffer_size = units::parse_large_size(needed()?).map_err(wrong)?
                }
                "max-readahead" => {
                    self.max_readahead = units::parse_large_size(needed()?).map_err(wrong)?
                }
                "max-uploads" => self.max_uploads = parse_connections(needed()?).map_err(wrong)?,
                "max-downloads" => {
                    self.max_downloads = parse_connections(needed()?).map_err(wrong)?
                }
                "segment-size" => {
                    self.segment_size = Some(parse_segment_size(needed()?).map_err(wrong)?)
                }
                "cache-large-writes" | "no-cache-large-writes" => {
                    self.cache_large_writes = name == "cache-large-writes"
                }
                "io-timeout" => self.io_timeout = parse_io_timeout(needed()?).map_err(wrong)?,
                "close-sync" | "no-close-sync" => self.close_sync = name == "close-sync",
                // As mount(8) calls it.
                "dirsync" | "dir-sync" => self.dir_sync = true,
                "no-dir-sync" => self.dir_sync = false,
                // Nothing that returned is on its way.
                "sync" => (self.close_sync, self.dir_sync) = (true, true),
                "writeback" | "no-writeback" => self.writeback = name == "writeback",
                "upload-delay" => {
                    self.upload_delay = parse_upload_delay(needed()?).map_err(wrong)?;
                }
                "recall-wait" => {
                    self.recall_wait = Some(parse_recall_wait(needed()?).map_err(wrong)?)
                }
                "flush-age" => self.flush_age = parse_flush_age(needed()?).map_err(wrong)?,
                "threads" => {
                    self.threads = Some(
                        needed()?
                            .parse()
                            .map_err(|_| wrong("not a number".to_owned()))?,
                    );
                }
                "metrics" => {
                    self.metrics = Some(
                        needed()?
                            .parse()
                            .map_err(|_| wrong("not an address".to_owned()))?,
                    );
                }
                "no-bgjob" | "bgjob" => self.no_bgjob = name == "no-bgjob",
                "no-proxy-group" => self.no_proxy_group = true,
                "upload-limit" => {
                    self.upload_limit = units::parse_large_size(needed()?).map_err(wrong)?
                }
                "download-limit" => {
                    self.download_limit = units::parse_large_size(needed()?).map_err(wrong)?;
                }
                // Once for each: a comma ends an option.
                "proxy-group" => self.proxy_group.push(needed()?.parse().map_err(wrong)?),
                "follow-promotion" => self.follow_promotion = true,
                "wait-for-cluster" => {
                    self.wait_for_cluster = units::parse_duration(needed()?).map_err(wrong)?;
                }
                "sync-interval" => {
                    self.sync_interval = units::parse_duration(needed()?).map_err(wrong)?;
                }
                "free-space-ratio" => {
                    self.free_space_ratio = parse_ratio(needed()?).map_err(wrong)?;
                }
                "passphrase-file" => self.passphrase.passphrase_file = Some(needed()?.into()),
                "encrypt-key" => self.passphrase.encrypt_key = Some(needed()?.into()),
                "token-file" => access.token_file = Some(needed()?.into()),
                "tls-ca" => access.tls_ca = Some(needed()?.into()),
                "bucket-ca" => {
                    heliofs_sdk::trust_bucket_ca(needed()?)?;
                    self.bucket_ca_option = Some(needed()?.into());
                }
                name if IGNORED.contains(&name)
                    || name.starts_with("x-")
                    || name.starts_with("X-") => {}
                _ => {
                    return Err(wrong("unknown option".to_owned()).hint(
                        "known: ro, rw, nosuid, nodev, noexec, nosymfollow, sync, noatime, relatime, strictatime, allow_other, cache-dir=, cache-size=, buffer-size=, \
                         max-readahead=, max-uploads=, max-downloads=, segment-size=, cache-large-writes, \
                         io-timeout=, close-sync, dirsync, flush-age=, writeback, upload-delay=, threads=, no-bgjob, upload-limit=, download-limit=, sync-interval=, wait-for-cluster=, follow-promotion, proxy-group=, no-proxy-group, mirror-read=, free-space-ratio=, metrics=, passphrase-file=, encrypt-key=, token-file=, tls-ca=, bucket-ca=; for `heliofs mount` also subdir=, auto-upgrade, no-keeper",
                    ));
                }
            }
        }
        if self.segment_size.is_some_and(|it| it > self.buffer_size) {
            return Err(
                Failure::usage("the segment size is larger than the buffer size")
                    .hint("raise --buffer-size, or lower --segment-size"),
            );
        }
        Ok(())
    }

    /// As flags, for the background process. Paths are made absolute.
    pub(crate) fn to_arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = Vec::new();
        let mut flag = |name: &str, value: Option<OsString>| {
            if let Some(value) = value {
                arguments.extend([name.into(), value]);
            }
        };
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        for path in &self.cache_dir {
            flag("--cache-dir", Some(absolute(path).into()));
        }
        let bucket_ca = self.bucket_ca_option.as_ref();
        flag("--bucket-ca", bucket_ca.map(|path| absolute(path).into()));
        for member in &self.proxy_group {
            flag("--proxy-group", Some(member.to_string().into()));
        }
        flag("--cache-size", Some(format!("{}B", self.cache_size).into()));
        flag(
            "--buffer-size",
            Some(format!("{}B", self.buffer_size).into()),
        );
        let segment_size = self.segment_size.map(|bytes| format!("{bytes}B").into());
        flag("--segment-size", segment_size);
        let io_timeout = format!("{}ms", self.io_timeout.as_millis());
        flag("--io-timeout", Some(io_timeout.into()));
        let flush_age = format!("{}ms", self.flush_age.as_millis());
        flag("--flush-age", Some(flush_age.into()));
        let atime = self
            .atime
            .to_possible_value()
            .expect("no variant is skipped");
        flag("--atime", Some(atime.get_name().into()));
        flag(
            "--threads",
            self.threads.map(|threads| threads.to_string().into()),
        );
        flag(
            "--metrics",
            self.metrics.map(|address| address.to_string().into()),
        );
        arguments.extend(self.passphrase.to_arguments());
        let mirror_read = self.mirror_read.to_possible_value();
        let mirror_read = mirror_read.expect("no variant is skipped");
        arguments.extend(["--mirror-read".into(), mirror_read.get_name().into()]);
        for (name, value) in [
            ("--max-readahead", format!("{}B", self.max_readahead)),
            ("--max-uploads", self.max_uploads.to_string()),
            ("--max-downloads", self.max_downloads.to_string()),
            ("--upload-limit", format!("{}B", self.upload_limit)),
            ("--download-limit", format!("{}B", self.download_limit)),
            (
                "--sync-interval",
                format!("{}ms", self.sync_interval.as_millis()),
            ),
            (
                "--wait-for-cluster",
                format!("{}ms", self.wait_for_cluster.as_millis()),
            ),
            ("--free-space-ratio", self.free_space_ratio.to_string()),
        ] {
            arguments.extend([name.into(), value.into()]);
        }
        if self.writeback {
            arguments.push("--writeback".into());
        }
        let upload_delay = format!("{}ms", self.upload_delay.as_millis());
        arguments.extend(["--upload-delay".into(), upload_delay.into()]);
        if let Some(wait) = self.recall_wait {
            let recall_wait = format!("{}ms", wait.as_millis());
            arguments.extend(["--recall-wait".into(), recall_wait.into()]);
        }
        let compact_interval = format!("{}ms", self.compact_interval.as_millis());
        arguments.extend(["--compact-interval".into(), compact_interval.into()]);
        let set = [
            ("--cache-large-writes", self.cache_large_writes),
            ("--no-bgjob", self.no_bgjob),
            ("--no-proxy-group", self.no_proxy_group),
            ("--follow-promotion", self.follow_promotion),
            ("--read-only", self.read_only),
            ("--close-sync", self.close_sync),
            ("--dir-sync", self.dir_sync),
            ("--allow-other", self.allow_other),
            ("--nosuid", self.no_suid),
            ("--nodev", self.no_dev),
            ("--noexec", self.no_exec),
            ("--nosymfollow", self.no_symfollow),
        ];
        arguments.extend(
            set.iter()
                .filter(|(_, is_set)| *is_set)
                .map(|(name, _)| (*name).into()),
        );
        arguments
    }

    /// The flags as the plain values that the client takes.
    pub(super) fn setup(&self) -> Setup {
        let mut config = Config::default();
        config.read_only = self.read_only;
        config.cache_dirs = self.cache_directories();
        config.cache_size = self.cache_size;
        config.free_space_ratio = self.free_space_ratio;
        config.buffer_size = self.buffer_size;
        config.max_readahead = self.max_readahead;
        config.max_uploads = self.max_uploads;
        config.max_downloads = self.max_downloads;
        config.segment_size = self.segment_size;
        config.cache_large_writes = self.cache_large_writes;
        config.io_timeout = self.io_timeout;
        config.flush_age = self.flush_age;
        config.atime = self.atime.into();
        config.upload_limit = self.upload_limit;
        config.download_limit = self.download_limit;
        config.proxies = match (self.no_proxy_group, &self.proxy_group[..]) {
            (true, _) => Proxies::Off,
            (false, []) => Proxies::Nearest,
            (false, members) => Proxies::Members(members.iter().map(ToString::to_string).collect()),
        };
        config.follow_promotion = self.follow_promotion;
        config.mirror_read = match self.mirror_read {
            MirrorRead::Latest => heliofs_sdk::MirrorRead::Latest,
            MirrorRead::Complete => heliofs_sdk::MirrorRead::Complete,
        };
        config.background_jobs = !self.no_bgjob;
        config.compact_interval = self.compact_interval;
        config.sync_interval = self.sync_interval;
        Setup {
            config,
            buckets: self.buckets.resolve(),
            key: self.passphrase.source(),
            deferral: Deferral {
                close_sync: self.close_sync,
                dir_sync: self.dir_sync,
                writeback: self.writeback,
                upload_delay: self.upload_delay,
                recall_wait: self.recall_wait,
            },
        }
    }

    /// Where the disk cache is; at least one directory.
    pub(crate) fn cache_directories(&self) -> Vec<PathBuf> {
        if !self.cache_dir.is_empty() {
            return self.cache_dir.clone();
        }
        vec![match nix::unistd::geteuid().is_root() {
            true => PathBuf::from("/var/cache/heliofs"),
            false => home("XDG_CACHE_HOME", ".cache").join("heliofs/blocks"),
        }]
    }
}

fn parse_connections(text: &str) -> Result<usize, String> {
    let count = text.parse().ok().filter(|n| CONNECTIONS.contains(n));
    let (least, most) = CONNECTIONS.into_inner();
    count.ok_or_else(|| format!("expected a number from {least} to {most}"))
}

fn parse_segment_size(text: &str) -> Result<u64, String> {
    let bytes = Some(units::parse_large_size(text)?).filter(|it| SEGMENT_BYTES.contains(it));
    bytes.ok_or_else(|| "expected a size from 64K to 64M".to_owned())
}

fn parse_io_timeout(text: &str) -> Result<Duration, String> {
    let timeout = units::parse_duration(text)?;
    if timeout < IO_TIMEOUT_MIN {
        return Err("less than 1s: a slow bucket would be mistaken for an outage".to_owned());
    }
    Ok(timeout)
}

fn parse_flush_age(text: &str) -> Result<Duration, String> {
    let age = units::parse_duration(text)?;
    if age > FLUSH_AGE_MAX {
        return Err("more than 60s: too much unflushed data would be lost in a crash".to_owned());
    }
    Ok(age)
}

/// Longest upload delay: other regions and a lost disk should not wait longer.
const UPLOAD_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

fn parse_upload_delay(text: &str) -> Result<Duration, String> {
    let delay = units::parse_duration(text)?;
    if delay > UPLOAD_DELAY_MAX {
        return Err(
            "more than 24h: the data would exist only on this machine's disk for too long"
                .to_owned(),
        );
    }
    Ok(delay)
}

/// Longest recall wait: those who wait may be many.
const RECALL_WAIT_MAX: Duration = Duration::from_secs(3600);

fn parse_recall_wait(text: &str) -> Result<Duration, String> {
    let wait = units::parse_duration(text)?;
    if wait > RECALL_WAIT_MAX {
        return Err(
            "more than 1h: other clients would wait for a bucket that may not come back".to_owned(),
        );
    }
    Ok(wait)
}

/// A part of a whole.
fn parse_ratio(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err("expected a number from 0.0 to 1.0".to_owned()),
    }
}

impl From<Atime> for AtimePolicy {
    fn from(atime: Atime) -> Self {
        match atime {
            Atime::Noatime => Self::Off,
            Atime::Relatime => Self::Relative,
            Atime::Strictatime => Self::Strict,
        }
    }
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
    let mut entries = std::fs::read_dir(&resolved);
    if let Err(error) = &entries
        // The second is for a call that was waiting when the last process of the mount died.
        && matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED))
    {
        tracing::warn!(mount_point = %resolved.display(), "detaching a mount whose process has died");
        nix::mount::umount2(&resolved, nix::mount::MntFlags::MNT_DETACH)
            .while_(format_args!("detach the dead mount at {given}"))?;
        entries = std::fs::read_dir(&resolved);
    }
    match entries {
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

    fn serving(options: &str) -> Serving {
        Serving::with_options(vec![options.to_owned()])
    }

    #[test]
    fn the_flags_have_the_library_s_defaults() {
        #[derive(clap::Parser)]
        struct Alone {
            #[command(flatten)]
            serving: Serving,
        }
        let parsed = <Alone as clap::Parser>::parse_from(["heliofs"]).serving;
        let built = Serving::with_options(Vec::new());
        assert_eq!(format!("{parsed:?}"), format!("{built:?}"));
        let mut config = parsed.setup().config;
        config.cache_dirs.clear();
        assert_eq!(format!("{config:?}"), format!("{:?}", Config::default()));
    }

    #[test]
    fn transfer_options_reach_the_client_of_a_background_mount() {
        #[derive(clap::Parser)]
        struct Alone {
            #[command(flatten)]
            serving: Serving,
        }
        let mut taken = serving(
            "max-readahead=0,max-uploads=3,max-downloads=5,segment-size=16M,cache-large-writes",
        );
        taken.take_options(&mut Access::default()).unwrap();
        let arguments = ["heliofs".into()].into_iter().chain(taken.to_arguments());
        let parsed = <Alone as clap::Parser>::parse_from(arguments).serving;
        let config = parsed.setup().config;
        assert_eq!((config.max_uploads, config.max_downloads), (3, 5));
        assert_eq!(
            (config.max_readahead, config.segment_size),
            (0, Some(16 << 20))
        );
        assert!(config.cache_large_writes);
    }

    #[test]
    fn a_windows_line_end_is_no_part_of_the_last_option() {
        let mut access = Access::default();
        let mut taken = serving("token-file=/t,ro\r");
        taken.take_options(&mut access).unwrap();
        assert!(taken.read_only);
        serving("ro,token-file=/t\r")
            .take_options(&mut access)
            .unwrap();
        assert_eq!(access.token_file, Some("/t".into()));
    }

    #[test]
    fn fstab_options_are_the_flags_by_name() {
        let mut access = Access::default();
        let mut taken = serving(
            "ro,_netdev,relatime,suid,nosuid,nodev,noexec,exec,cache-size=2G,io-timeout=2500ms,writeback,upload-delay=1m,token-file=/t,x-systemd.automount,proxy-group=a:1,proxy-group=b:1=2",
        );
        taken.take_options(&mut access).unwrap();
        assert!(taken.read_only);
        assert_eq!((taken.atime, taken.cache_size), (Atime::Relatime, 2 << 30));
        assert_eq!(taken.io_timeout, Duration::from_millis(2500));
        // The background process is given the same.
        let arguments = taken.to_arguments();
        let at = arguments
            .iter()
            .position(|argument| argument == "--io-timeout");
        assert_eq!(arguments[at.unwrap() + 1], "2500ms");
        for (name, given) in [
            ("--writeback", true),
            ("--nosuid", true),
            ("--nodev", true),
            ("--noexec", false),
        ] {
            assert_eq!(arguments.contains(&name.into()), given, "{name}");
        }
        assert!(arguments.contains(&"60000ms".into()));
        assert!(arguments.contains(&"a:1".into()) && arguments.contains(&"b:1=2".into()));
        assert_eq!(access.token_file, Some("/t".into()));
        for wrong in [
            "cache-size",
            "cache-size=much",
            "io-timeout=10ms",
            "threads=x",
            "max-readahead=64",
            "max-uploads=0",
            "max-downloads=2000",
            "segment-size=1K",
            "segment-size=16M,buffer-size=8M",
            "proxy-group=a",
            "colour=red",
        ] {
            assert!(serving(wrong).take_options(&mut access).is_err(), "{wrong}");
        }
    }

    /// What mount(8) hands to its helpers, as util-linux 2.38 does.
    #[test]
    fn all_that_mount_passes_on_is_taken() {
        let passed = "rw,ro,nosuid,nodev,noexec,suid,dev,exec,sync,dirsync,remount,mand,silent,iversion,lazytime,noatime,nodiratime,relatime,\
                      strictatime,nosymfollow,user,user=joe,users,_netdev,_rnetdev,nofail,helper=heliofs,uhelper=udisks2,sub,nosub";
        let typed = "defaults,async,auto,noauto,atime,diratime,norelatime,nostrictatime,nolazytime,noiversion,nomand,loud,symfollow,nouser,\
                     nousers,owner,noowner,group,nogroup,comment=x,x-systemd.automount,X-mount.mkdir";
        for option in passed.split(',').chain(typed.split(',')) {
            // A remount never comes here.
            if option != "remount" {
                let taken = serving(option).take_options(&mut Access::default());
                assert!(taken.is_ok(), "{option}");
            }
        }
    }

    #[test]
    fn sync_waits_for_data_and_for_names() {
        let mut taken = serving("rw,sync,nosymfollow");
        taken.take_options(&mut Access::default()).unwrap();
        let arguments = taken.to_arguments();
        for flag in ["--close-sync", "--dir-sync", "--nosymfollow"] {
            assert!(arguments.contains(&flag.into()), "{flag}");
        }
    }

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
