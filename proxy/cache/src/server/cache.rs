//! Ranges of objects on disk: a file each, with the object's bytes and nothing else. What a file is, its name says, so that a start
//! needs to read none.
//!
//! `<folder>/<uuid of the bucket>/<2 hex>/<segment>-<range>-<bytes of the object>`, in 16, 4 and 12 hex digits.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use heliofs_proto::ids::SegmentId;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_128;

use super::metrics::Metrics;
use super::shares::Shares;
use crate::ranges::length_of;

/// Most that a cache may take of its disk.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Quota {
    /// Until this part of the disk is full, whoever filled it.
    Percent(u8),
    /// Bytes.
    Bytes(u64),
}

/// A range that is read in pieces is used once: only later reads protect it.
const ONE_USE: Duration = Duration::from_secs(60);

/// Files that give way at most for a new one.
const EVICTIONS_MAX: usize = 8;

/// Ranges of an object: of the longest, 64 MiB and headers.
const RANGES_MAX: u32 = 32;

/// Names a range.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub(super) struct Key {
    /// Of the bucket: its uuid, which is 32 hex digits.
    pub(super) bucket: u128,
    pub(super) segment: SegmentId,
    pub(super) range: u32,
}

/// The number of a bucket.
pub(super) fn bucket_number(uuid: &str) -> u128 {
    match u128::from_str_radix(uuid, 16) {
        Ok(number) if uuid.len() == 32 => number,
        _ => xxh3_128(uuid.as_bytes()),
    }
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    file_bytes: u64,
    object_bytes: u64,
    since: Instant,
}

/// See the module.
pub(super) struct Cache {
    directory: PathBuf,
    bytes_max: u64,
    /// Part of the disk that stays free.
    free_ratio: f64,
    index: Mutex<Shares<Entry>>,
    full: AtomicBool,
    /// Bytes of the quota that dirty segments take.
    lent: AtomicU64,
    metrics: Metrics,
    _lock: File,
}

/// Folders whose names are numbers of so many hex digits.
fn folders(directory: &Path, digits: usize) -> io::Result<Vec<(u128, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_str().filter(|name| name.len() == digits);
        let number = name.and_then(|name| u128::from_str_radix(name, 16).ok());
        if let Some(number) = number
            && entry.file_type()?.is_dir()
        {
            found.push((number, entry.path()));
        }
    }
    Ok(found)
}

impl Key {
    fn path(&self, directory: &Path, object_bytes: u64) -> PathBuf {
        let segment = self.segment.0;
        directory
            .join(format!("{:032x}", self.bucket))
            .join(format!("{:02x}", segment & 0xff))
            .join(format!(
                "{segment:016x}-{:04x}-{object_bytes:012x}",
                self.range
            ))
    }

    fn parse(bucket: u128, name: &str) -> Option<(Self, u64)> {
        let mut parts = name.split('-').map(|part| u64::from_str_radix(part, 16));
        let mut next = || parts.next()?.ok();
        let key = Self {
            bucket,
            segment: SegmentId(next()?),
            range: u32::try_from(next()?).ok()?,
        };
        let object_bytes = next()?;
        (parts.next().is_none() && name.len() == 34).then_some((key, object_bytes))
    }
}

impl Cache {
    /// Opens or creates the cache in `directory` and finds what an earlier process left there.
    pub(super) fn open(directory: &Path, quota: Quota, metrics: Metrics) -> io::Result<Self> {
        // It holds what is in the volumes' files, whoever may read those.
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
        let lock = File::create(directory.join("lock"))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::other("another proxy uses it"));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        let disk = statvfs(directory)?;
        let capacity = disk.blocks().saturating_mul(disk.fragment_size());
        let (bytes_max, free_ratio) = match quota {
            Quota::Bytes(bytes) => (bytes, 0.01),
            Quota::Percent(percent) => (
                (capacity / 100).saturating_mul(percent.into()),
                f64::from(100 - percent.min(100)) / 100.0,
            ),
        };
        let cache = Self {
            directory: directory.to_owned(),
            bytes_max,
            free_ratio,
            index: Mutex::new(Shares::new(bytes_max, |entry| entry.file_bytes)),
            full: AtomicBool::new(false),
            lent: AtomicU64::new(0),
            metrics,
            _lock: lock,
        };
        cache.scan()?;
        while cache.index.lock().bytes() > bytes_max && cache.evict() {}
        cache.show();
        Ok(cache)
    }

    /// What is there, oldest first. What was left half written goes; files of others stay.
    fn scan(&self) -> io::Result<()> {
        let mut found: Vec<(SystemTime, Key, Entry)> = Vec::new();
        for (bucket, path) in folders(&self.directory, 32)? {
            // Earlier releases left these readable by everybody.
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o700))?;
            for (_, path) in folders(&path, 2)? {
                for file in std::fs::read_dir(path)? {
                    let file = file?;
                    let name = file.file_name();
                    let Some(name) = name.to_str() else { continue };
                    let whole = name.trim_end_matches(".tmp");
                    let Some((key, object_bytes)) = Key::parse(bucket, whole) else {
                        continue;
                    };
                    let stat = file.metadata()?;
                    if whole != name || stat.len() != length_of(key.range, object_bytes) {
                        std::fs::remove_file(file.path())?;
                        continue;
                    }
                    let entry = Entry {
                        file_bytes: stat.len(),
                        object_bytes,
                        since: Instant::now(),
                    };
                    let modified = stat.modified().unwrap_or(SystemTime::UNIX_EPOCH);
                    found.push((modified, key, entry));
                }
            }
        }
        found.sort_unstable_by_key(|(modified, key, _)| (*modified, *key));
        let mut index = self.index.lock();
        for (_, key, entry) in found {
            index.of(&key).insert(key, entry);
        }
        Ok(())
    }

    /// See [`Shares::set_weights`].
    pub(super) fn set_weights(&self, weights: &BTreeMap<u128, u32>) {
        self.index.lock().set_weights(weights);
    }

    /// Ranges and bytes that are here.
    pub(super) fn bytes(&self) -> u64 {
        self.index.lock().bytes()
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.index.lock().of(key).contains(key)
    }

    /// Counts as a repeated use of a range.
    pub(super) fn protect(&self, key: &Key) {
        self.index.lock().of(key).get(key);
    }

    /// The file of a range, and the length of its object. Blocks on the disk.
    pub(super) fn find(&self, key: &Key) -> Option<(File, u64)> {
        let entry = {
            let mut index = self.index.lock();
            let entry = *index.of(key).peek(key)?;
            if entry.since.elapsed() > ONE_USE {
                index.of(key).get(key);
            }
            entry
        };
        let opened = File::open(key.path(&self.directory, entry.object_bytes)).and_then(|file| {
            match file.metadata()?.len() == entry.file_bytes {
                true => Ok(file),
                false => Err(io::Error::other("it has an unexpected length")),
            }
        });
        match opened {
            Ok(file) => Some((file, entry.object_bytes)),
            Err(error) => {
                tracing::warn!(?key, %error, "cannot read a cached file; fetching it again");
                self.remove(key);
                None
            }
        }
    }

    /// Keeps a range if there is room, or can be made. Blocks on the disk.
    pub(super) fn keep(&self, key: Key, object_bytes: u64, bytes: &[u8]) {
        let kept = match self.make_room(bytes.len() as u64) {
            true => self.write(&key, object_bytes, bytes),
            false => Err(io::ErrorKind::StorageFull.into()),
        };
        let full = kept.is_err();
        if let Err(error) = kept
            && !self.full.swap(full, Ordering::Relaxed)
        {
            tracing::warn!(directory = %self.directory.display(), %error, "the cache disk accepts no more data; requests are served without caching");
        } else if !full && self.full.swap(false, Ordering::Relaxed) {
            tracing::info!(directory = %self.directory.display(), "the cache disk accepts data again");
        }
        self.metrics.disk_full.set(i64::from(full));
        self.show();
    }

    fn write(&self, key: &Key, object_bytes: u64, bytes: &[u8]) -> io::Result<()> {
        let path = key.path(&self.directory, object_bytes);
        let beside = path.with_extension("tmp");
        if let Some(parent) = path.parent() {
            // The operator may have created the cache directory readable by everybody.
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(parent)?;
        }
        let written = File::create(&beside)
            .and_then(|mut file| file.write_all(bytes))
            // Never synced: after a power cut readers find out what is wrong, and it is fetched anew.
            .and_then(|()| std::fs::rename(&beside, &path));
        if written.is_err() {
            // What is left of it would only make a full disk fuller. It may not be there.
            std::fs::remove_file(&beside).ok();
        }
        written?;
        let entry = Entry {
            file_bytes: bytes.len() as u64,
            object_bytes,
            since: Instant::now(),
        };
        self.index.lock().of(key).insert(*key, entry);
        Ok(())
    }

    /// Dirty segments take `dirty_bytes`. Whether there is room for `more` now: they may have half of the quota. Blocks on the disk.
    pub(super) fn lend(&self, dirty_bytes: u64, more: u64) -> bool {
        self.lent.store(dirty_bytes, Ordering::Relaxed);
        more == 0 || (dirty_bytes + more <= self.bytes_max / 2 && self.make_room(more))
    }

    fn make_room(&self, bytes: u64) -> bool {
        if bytes > self.bytes_max {
            return false;
        }
        for _ in 0..EVICTIONS_MAX {
            if self.has_room(bytes) {
                return true;
            }
            if !self.evict() {
                break;
            }
        }
        self.has_room(bytes)
    }

    fn has_room(&self, bytes: u64) -> bool {
        let Ok(disk) = statvfs(&self.directory) else {
            return false;
        };
        let left = disk.blocks_available().saturating_mul(disk.fragment_size());
        let all = disk.blocks().saturating_mul(disk.fragment_size());
        left.saturating_sub(bytes) as f64 >= all as f64 * self.free_ratio
            && self.index.lock().bytes() + self.lent.load(Ordering::Relaxed) + bytes
                <= self.bytes_max
    }

    /// Whether there was anything to remove.
    fn evict(&self) -> bool {
        let Some(key) = self.index.lock().first_out() else {
            return false;
        };
        self.metrics.evictions.inc();
        self.remove(&key);
        true
    }

    fn remove(&self, key: &Key) {
        let Some(entry) = self.index.lock().of(key).remove(key) else {
            return;
        };
        let path = key.path(&self.directory, entry.object_bytes);
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "a cached file can't be removed");
        }
    }

    /// Removes what is here of a segment. Blocks on the disk.
    pub(super) fn forget(&self, bucket: u128, segment: SegmentId) {
        for range in 0..RANGES_MAX {
            self.remove(&Key {
                bucket,
                segment,
                range,
            });
        }
        self.show();
    }

    fn show(&self) {
        self.metrics.disk_bytes.set(self.bytes() as i64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ranges::RANGE_BYTES;

    fn open(directory: &Path, quota: Quota) -> io::Result<Cache> {
        let metrics = Metrics::new(&prometheus::Registry::new()).unwrap();
        Cache::open(directory, quota, metrics)
    }

    fn key(segment: u64, range: u32) -> Key {
        Key {
            bucket: bucket_number("00112233445566778899aabbccddeeff"),
            segment: SegmentId(segment),
            range,
        }
    }

    #[test]
    fn what_was_kept_is_there_after_a_restart_and_what_is_torn_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let cache = open(directory.path(), Quota::Bytes(1 << 20)).unwrap();
        assert!(open(directory.path(), Quota::Bytes(1 << 20)).is_err());
        cache.keep(key(1, 0), 5, b"hello");
        cache.keep(key(1, 1), RANGE_BYTES + 3, b"end");
        cache.keep(key(2, 0), 4, b"torn");
        let torn = key(2, 0).path(directory.path(), 4);
        std::fs::write(&torn, "t").unwrap();
        drop(cache);
        let cache = open(directory.path(), Quota::Bytes(1 << 20)).unwrap();
        let read = |key: Key| {
            let (file, object_bytes) = cache.find(&key)?;
            Some((io::read_to_string(file).unwrap(), object_bytes))
        };
        assert_eq!(read(key(1, 0)), Some(("hello".to_owned(), 5)));
        assert_eq!(read(key(1, 1)), Some(("end".to_owned(), RANGE_BYTES + 3)));
        assert_eq!(read(key(2, 0)), None);
        assert!(!torn.exists());
        cache.forget(key(1, 0).bucket, SegmentId(1));
        assert_eq!((read(key(1, 0)), cache.bytes()), (None, 0));
    }

    #[test]
    fn busy_volumes_share_the_cache_by_weight_and_an_idle_one_reserves_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let cache = open(directory.path(), Quota::Bytes(400)).unwrap();
        let of = |bucket, segment| Key {
            bucket,
            ..key(segment, 0)
        };
        let fill = |bucket, segments: std::ops::Range<u64>| {
            segments.for_each(|segment| cache.keep(of(bucket, segment), 10, &[0; 10]));
        };
        let count = |bucket| (0..200).filter(|n| cache.contains(&of(bucket, *n))).count();
        // The volume of bucket 9 is no longer served.
        fill(9, 0..10);
        fill(2, 0..10);
        cache.set_weights(&BTreeMap::from([(1, 3), (2, 1)]));
        assert_eq!([9, 2].map(count), [10, 10]);
        fill(2, 10..50);
        assert_eq!([9, 1, 2].map(count), [0, 0, 40]);
        fill(1, 0..100);
        fill(2, 50..200);
        assert_eq!([1, 2].map(count), [30, 10]);
        assert!(cache.contains(&of(1, 99)) && cache.contains(&of(2, 199)));
    }

    #[test]
    fn the_oldest_gives_way_within_the_quota() {
        let directory = tempfile::tempdir().unwrap();
        let cache = open(directory.path(), Quota::Bytes(100)).unwrap();
        for segment in 0..10 {
            cache.keep(key(segment, 0), 30, &[0; 30]);
        }
        let here = (0..10).filter(|segment| cache.contains(&key(*segment, 0)));
        assert_eq!(here.collect::<Vec<_>>(), [7, 8, 9]);
        cache.keep(key(10, 0), 101, &[0; 101]);
        assert!(!cache.contains(&key(10, 0)));
    }
}
