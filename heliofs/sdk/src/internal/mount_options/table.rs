//! The table of mount options. A new option needs a row here, and a setting for it to change.

use super::Change::{Both, Never, Remount};
use super::definition::{Definition, Group, path, secret, switch, value};
use super::values::{
    add_proxy, address, atime, connections, count, flush_age, inline_max, io_timeout, mirror_read,
    ratio, recall_wait, segment_size, subdir, text, upload_delay,
};
use crate::Proxies;
use crate::internal::units::{parse_duration, parse_large_size as size, parse_positive_duration};

/// All options, in the order of `--help`.
#[rustfmt::skip]
pub static TABLE: &[Group] = &[
    Group { heading: "Mount options", options: MOUNT },
    Group { heading: "Durability options", options: DURABILITY },
    Group { heading: "Cache options", options: CACHE },
    Group { heading: "Transfer options", options: TRANSFER },
    Group { heading: "Access options", options: ACCESS },
    Group { heading: "Mirror options", options: MIRROR },
    Group { heading: "Process options", options: PROCESS },
];

/// The rows of [`TABLE`].
pub fn definitions() -> impl Iterator<Item = &'static Definition> {
    TABLE.iter().flat_map(|group| group.options)
}

fn set<T>(setting: &mut impl From<T>, parsed: Result<T, String>) -> Result<(), String> {
    *setting = parsed?.into();
    Ok(())
}

#[rustfmt::skip]
const MOUNT: &[Definition] = &[
    switch("read-only", |to| to.config.read_only = true)
        .short('r').aliases(&["ro"]).change(Remount).for_pods()
        .help("Mount read-only"),
    value("subdir", "PATH", |to, it| set(&mut to.subdir, subdir(it)))
        .change(Never).mount_only()
        .help("Mount only this directory of the volume. It must exist. This limits what the mount \
               shows, but not what its access token can reach"),
    value("at", "TIME|MARK", |to, it| set(&mut to.at, text(it)))
        .change(Never).mount_only()
        .help("Mount the volume read-only, as its backup has it at this time or mark. Examples: \
               `14:30`, `yesterday 14:30`, `2026-11-22T13:30:05Z`, `20m ago`, `latest`"),
    switch("allow-other", |to| to.allow_other = true)
        .aliases(&["allow_other"]).change(Never).for_pods()
        .help("Allow other users to access the mount. Mounts by root always do"),
    value("atime", "ATIME", |to, it| set(&mut to.config.atime, atime(it)))
        .by_default("noatime").choices(&["noatime", "relatime", "strictatime"])
        .words(&[
            ("noatime", "noatime"), ("relatime", "relatime"),
            ("strictatime", "strictatime"), ("atime", "strictatime"),
        ])
        .change(Both).for_pods()
        .help("When reads update the access time: never, if it is older than the last change or \
               than a day, or always"),
    switch("nosuid", |to| to.no_suid = true)
        .opposite("suid").change(Remount).for_pods()
        .help("Ignore the set-user-ID and set-group-ID bits of programs"),
    switch("nodev", |to| to.no_dev = true)
        .opposite("dev").change(Remount).for_pods()
        .help("Do not allow opening device files"),
    switch("noexec", |to| to.no_exec = true)
        .opposite("exec").change(Remount).for_pods()
        .help("Do not allow running programs"),
    switch("nosymfollow", |to| to.no_symfollow = true)
        .opposite("symfollow").change(Remount).for_pods()
        .help("Do not follow symbolic links"),
];

#[rustfmt::skip]
const DURABILITY: &[Definition] = &[
    switch("deferred", |to| to.deferral.deferred = true)
        .opposite("no-deferred").for_pods()
        .help("Let close, create, mkdir, rename and unlink return before their commit where no \
               other client is working. This is faster for scratch trees, builds and distant \
               mounts. If this host fails or stalls, changes that no fsync has covered can be \
               lost, and other hosts can read outdated files"),
    switch("close-sync", |to| to.deferral.close_sync = true)
        .aliases(&["sync"]).opposite("no-close-sync").for_pods()
        .help("With --deferred or --writeback: keep close as durable as fsync"),
    switch("dir-sync", |to| to.deferral.dir_sync = true)
        .aliases(&["dirsync", "sync"]).opposite("no-dir-sync").for_pods()
        .help("With --deferred or --writeback: still make every namespace operation wait for its \
               commit"),
    switch("write-sync", |to| to.write_sync = true)
        .aliases(&["sync"]).opposite("no-write-sync").for_pods()
        .help("Make every write as durable as fsync, as O_SYNC does"),
    value("flush-age", "TIME", |to, it| set(&mut to.config.flush_age, flush_age(it)))
        .by_default("1s").for_pods()
        .help("Flush buffered writes after this time at the latest"),
    switch("writeback", |to| to.deferral.writeback = true)
        .opposite("no-writeback")
        .help("Let fsync return once the data is staged on local disk, in the first cache \
               directory. It is uploaded in the background, also after a crash if you mount the \
               volume again with the same cache directory. If this mount dies, other clients see \
               the last committed version until then. It implies --deferred"),
    value("upload-delay", "TIME", |to, it| set(&mut to.deferral.upload_delay, upload_delay(it)))
        .by_default("0s")
        .help("With --writeback: how long staged data may wait for its upload unless another \
               client asks for it"),
    value("recall-wait", "TIME", |to, it| set(&mut to.deferral.recall_wait, recall_wait(it)))
        .help("With --writeback: how long other clients wait for a file with staged data while \
               the bucket accepts no uploads. After that they see the last committed version, and \
               a write of theirs causes the staged data to be rejected. By default they never see \
               stale content"),
];

#[rustfmt::skip]
const CACHE: &[Definition] = &[
    path("cache-dir", "DIR", |to, it| to.config.cache_dirs.push(it))
        .several(b':')
        .help("Directory of the disk cache for data that was read or written [default: \
               /var/cache/heliofs, or ~/.cache/heliofs/blocks for other users than root]. To \
               spread the cache over several disks, separate directories with colons or repeat \
               the flag"),
    value("cache-size", "SIZE", |to, it| set(&mut to.config.cache_size, size(it)))
        .by_default("20G").for_pods()
        .help("Maximum size of the disk cache. 0 disables it"),
    value("free-space-ratio", "RATIO", |to, it| set(&mut to.config.free_space_ratio, ratio(it)))
        .by_default("0.1").for_pods()
        .help("Fraction of the cache's file system to keep free, from 0.0 to 1.0"),
    switch("cache-large-writes", |to| to.config.cache_large_writes = true)
        .opposite("no-cache-large-writes").for_pods()
        .help("Cache all data that is written. By default, sequential writes beyond the first 32 \
               MiB of a file bypass the cache"),
    value("proxy-group", "ADDR", |to, it| add_proxy(&mut to.config.proxies, it))
        .several(b',').excludes("no-proxy-group").for_pods()
        .help("Nearby proxies to ask before the bucket, as comma-separated HOST:PORT. HOST:PORT=2 \
               gives a proxy twice the share of the others. All mounts should name the same \
               proxies [default: the nearest of the volume's proxy groups; see `heliofs admin`]"),
    switch("no-proxy-group", |to| to.config.proxies = Proxies::Off)
        .excludes("proxy-group").for_pods()
        .help("Read directly from the bucket, even if the volume has proxy groups"),
];

#[rustfmt::skip]
const TRANSFER: &[Definition] = &[
    value("buffer-size", "SIZE", |to, it| set(&mut to.config.buffer_size, size(it)))
        .by_default("300M").for_pods()
        .help("Memory for buffering reads from and writes to the bucket"),
    value("max-readahead", "SIZE", |to, it| set(&mut to.config.max_readahead, size(it)))
        .by_default("128M").for_pods()
        .help("Largest read-ahead window of one reader. All readers together use at most 60% of \
               --buffer-size. 0 disables read-ahead"),
    value("inline-max", "SIZE", |to, it| set(&mut to.config.inline_max, inline_max(it)))
        .by_default("128K").for_pods()
        .help("A flush of up to this size commits through the metadata cluster if a program waits \
               for it, and moves to the bucket later. At most 256K. With 0, only unencrypted \
               files of up to 4 KiB are stored inline"),
    value("max-uploads", "N", |to, it| set(&mut to.config.max_uploads, connections(it)))
        .by_default("64").for_pods()
        .help("Maximum number of concurrent uploads to the bucket"),
    value("max-downloads", "N", |to, it| set(&mut to.config.max_downloads, connections(it)))
        .by_default("128").for_pods()
        .help("Maximum number of concurrent downloads from the bucket"),
    value("segment-size", "SIZE", |to, it| set(&mut to.config.segment_size, segment_size(it)))
        .for_pods()
        .help("Size of the objects that this mount writes, from 64K to 64M [default: the volume's \
               block size]"),
    value("upload-limit", "SIZE", |to, it| set(&mut to.config.upload_limit, size(it)))
        .by_default("0").for_pods()
        .help("Maximum upload rate in bytes per second. 0 means no limit"),
    value("download-limit", "SIZE", |to, it| set(&mut to.config.download_limit, size(it)))
        .by_default("0").for_pods()
        .help("Maximum download rate in bytes per second, over both buckets of a mirror. 0 means \
               no limit"),
    value("io-timeout", "TIME", |to, it| set(&mut to.config.io_timeout, io_timeout(it)))
        .by_default("30s").for_pods()
        .help("How long requests to the bucket are retried before a read, fsync or close fails \
               with EIO. Unflushed data is kept and retried. At least 1s"),
];

#[rustfmt::skip]
const ACCESS: &[Definition] = &[
    secret("token", "token-file"),
    path("token-file", "FILE", |to, it| to.token_file = Some(it)),
    path("tls-ca", "FILE", |to, it| to.tls_ca = Some(it)),
    path("passphrase-file", "FILE", |to, it| to.passphrase_file = Some(it))
        .excludes("encrypt-key"),
    path("encrypt-key", "FILE", |to, it| to.encrypt_key = Some(it))
        .aliases(&["encrypt-rsa-key"]).excludes("passphrase-file"),
    value("bucket", "BUCKET", |to, it| set(&mut to.bucket, text(it)))
        .change(Never).private(),
    value("access-key", "KEY", |to, it| set(&mut to.access_key, text(it)))
        .change(Never).private(),
    secret("secret-key", "HELIOFS_SECRET_KEY or `heliofs auth`"),
    path("bucket-ca", "FILE", |to, it| to.bucket_ca = Some(it)),
];

#[rustfmt::skip]
const MIRROR: &[Definition] = &[
    switch("follow-promotion", |to| to.config.follow_promotion = true)
        .opposite("no-follow-promotion").for_pods()
        .help("Follow promotions without a remount: become writable when this mirror is promoted, \
               and move to the new source when this cluster hands the volume over. The token must \
               be valid in both clusters"),
    switch("needs-source", |to| to.needs_source = true)
        .opposite("no-needs-source").mount_only()
        .help("With several clusters, fail instead of starting read-only at a mirror, whose state \
               may be older, while another cluster does not respond"),
    value("read-from", "MIRROR", |to, it| {
        to.read_from = (!it.is_empty()).then(|| it.to_owned());
        Ok(())
    })
        .help("Read file data from the replica bucket of this nearby mirror, and fall back to the \
               source bucket. Metadata and writes still go to the source. Give a META-URL, or a \
               name saved with `heliofs auth` if the mirror has its own token or CA. Proxies are \
               then used only with --proxy-group. An empty value turns it off"),
    value("mirror-read", "STATE", |to, it| set(&mut to.config.mirror_read, mirror_read(it)))
        .by_default("latest").choices(&["latest", "complete"]).for_pods()
        .help("At a mirror with a replica bucket: show the latest state, which may need objects \
               from the source bucket, or the latest state that is complete in the replica bucket"),
    value("sync-interval", "TIME", |to, it| set(&mut to.config.sync_interval, parse_duration(it)))
        .by_default("7d").for_pods()
        .help("At a mirror with a replica bucket: the time between checks of both buckets against \
               the metadata, by whichever mount or worker comes first. Missing objects are copied \
               again, or restored at the source if the credentials allow it. 0s leaves the checks \
               to other clients"),
    value("bucket2", "BUCKET", |to, it| set(&mut to.bucket2, text(it)))
        .change(Never).private(),
    value("access-key2", "KEY", |to, it| set(&mut to.access_key2, text(it)))
        .change(Never).private(),
    secret("secret-key2", "HELIOFS_SECRET_KEY2 or `heliofs auth`"),
];

#[rustfmt::skip]
const PROCESS: &[Definition] = &[
    switch("background", |to| to.background = true)
        .short('d').change(Never).mount_only()
        .help("Run in the background, and return once the volume is mounted"),
    path("log-file", "FILE", |to, it| to.log_file = Some(it))
        .change(Never).mount_only()
        .help("Log to this file [default with -d: /var/log/heliofs.log, or \
               ~/.local/state/heliofs/mount.log for other users than root]"),
    value("metrics", "ADDR", |to, it| set(&mut to.metrics, address(it)))
        .help("Serve /metrics and /ready on this address"),
    value("wait-for-cluster", "TIME", |to, it| set(&mut to.wait_for_cluster, parse_duration(it)))
        .by_default("0s")
        .help("How long to wait until every named cluster responds and has a leader. Use it on \
               machines that boot together with the cluster. The default is 60s under mount(8)"),
    value("threads", "N", |to, it| set(&mut to.threads, count(it)))
        .for_pods()
        .help("Number of threads that serve FUSE requests [default: one per core, from 2 to 8]"),
    switch("no-bgjob", |to| to.config.background_jobs = false)
        .opposite("bgjob").for_pods()
        .help("Leave garbage collection, compaction and trash expiry to other clients"),
    value("compact-interval", "TIME", |to, it| {
        set(&mut to.config.compact_interval, parse_positive_duration(it))
    })
        .by_default("60s").for_pods()
        .help("Time between searches for data to compact"),
    switch("auto-upgrade", |to| to.auto_upgrade = true)
        .opposite("no-auto-upgrade").mount_only()
        .help("Upgrade the mount, as `heliofs upgrade` does, whenever its program file is \
               replaced"),
    switch("no-keeper", |to| to.no_keeper = true)
        .opposite("keeper").change(Never).mount_only()
        .help("Serve the mount in a single process. It can then neither be upgraded nor recover \
               from a crash"),
];
