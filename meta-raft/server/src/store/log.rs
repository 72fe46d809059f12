//! The log: entries, vote, commit index, identity. Recent entries are in memory, so that replication and apply read no disk.

use std::collections::VecDeque;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;

use bytes::Bytes;
use heliofs_proto::ids::NodeId;
use heliofs_proto::v1;
use openraft::storage::IOFlushed;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use rocksdb::{
    DB, DBCompressionType, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, Direction, IteratorMode,
    Options, ReadOptions, WriteBatch, WriteOptions,
};
use tokio::sync::oneshot;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::identity::{FORMAT, Identity, sync_directory};
use super::log_sizes::LogSizes;
use super::seal::Seal;
use super::writer::{self, Job, put_entry};
use super::{OpenError, all_closed, io_error, torn, tuning};
use crate::raft::types::{Entry, LogId, TypeConfig, Vote, batch_bytes};
use crate::raft::wire::{
    entry_from_wire, log_id_from_wire, log_id_to_wire, vote_from_wire, vote_to_wire,
};

pub(super) const VOTE: &[u8] = b"vote";
pub(super) const COMMITTED: &[u8] = b"committed";
pub(super) const PURGED: &[u8] = b"purged";
/// Index of the first entry ever, unless it is 0.
pub(super) const START: &[u8] = b"start";
const IDENTITY: &[u8] = b"identity";
/// Entries are `e` and the index, big endian.
const ENTRY: u8 = b'e';
const ENTRIES_END: &[u8] = b"f";

/// This exceeds the vote and the identity, which would keep their blob files forever.
const BLOB_BYTES_MIN: u64 = 512;
/// Less purged data than this is left to RocksDB's own compactions.
const RECLAIM_BYTES_MIN: u64 = 16 << 20;

pub(super) fn entry_key(index: u64) -> [u8; 9] {
    let mut key = [ENTRY; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

/// The end of the log, in memory. `entries` is consecutive and ends at `last`; what is not on disk yet is never dropped.
pub(super) struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
    bytes_max: usize,
    /// Covers the whole log, including the entries that are only on disk.
    sizes: LogSizes,
    /// Entries up to here are on disk.
    persisted: Option<u64>,
    /// Index of the first entry ever: 0, except in logs that openraft's suite makes.
    start: u64,
    last: Option<LogId>,
    purged: Option<LogId>,
    vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    /// The writer will look at `committed` soon without being told.
    pub(super) is_committed_watched: bool,
}

fn entry_bytes(entry: &Entry) -> usize {
    // An entry's own fields and allocations come on top of its encoded data; nobody here asks for the decoded form.
    const OVERHEAD: usize = 256;
    OVERHEAD + batch_bytes(entry)
}

/// About what an entry takes on disk.
fn stored_bytes(entry: &Entry) -> u64 {
    const OVERHEAD: u64 = 48;
    OVERHEAD + batch_bytes(entry) as u64
}

impl Tail {
    pub(super) fn persisted(&mut self, index: u64) {
        self.persisted = self.persisted.max(Some(index));
    }

    pub(super) fn persisted_truncated(&mut self, keep: Option<u64>) {
        self.persisted = self.persisted.min(keep);
    }

    pub(super) fn evict(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(first) = self.entries.front()
            && Some(first.log_id.index) <= self.persisted
        {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(entry) = self.entries.pop_front() {
            self.bytes -= entry_bytes(&entry);
        }
    }

    fn push(&mut self, entry: Entry) {
        debug_assert!(
            self.last
                .is_none_or(|last| last.index + 1 == entry.log_id.index),
            "a gap after {:?}",
            self.last
        );
        self.last = Some(entry.log_id);
        self.bytes += entry_bytes(&entry);
        self.sizes.push(entry.log_id.index, stored_bytes(&entry));
        self.entries.push_back(entry);
    }

    fn truncate(&mut self, keep: Option<LogId>) {
        while let Some(entry) = self.entries.back()
            && Some(entry.log_id.index) > keep.map(|keep| keep.index)
        {
            self.bytes -= entry_bytes(entry);
            self.entries.pop_back();
        }
        // A truncation beyond the end changes nothing.
        self.last = self.last.min(keep);
        self.sizes.retain(0..keep.map_or(0, |keep| keep.index + 1));
    }

    /// Index of the first entry, if there is one.
    fn first(&self) -> u64 {
        self.purged.map_or(self.start, |purged| purged.index + 1)
    }

    /// Index behind the last entry.
    fn end(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    fn first_in_memory(&self) -> u64 {
        let first = self.entries.front();
        first.map_or_else(|| self.end(), |entry| entry.log_id.index)
    }

    fn slice(&self, from: u64, to: u64) -> impl Iterator<Item = &Entry> {
        let first = self.first_in_memory();
        let begin = usize::try_from(from.saturating_sub(first)).unwrap_or(usize::MAX);
        let count = usize::try_from(to.saturating_sub(from.max(first))).unwrap_or(usize::MAX);
        self.entries.iter().skip(begin).take(count)
    }
}

pub(super) struct Shared {
    pub db: DB,
    pub tail: Mutex<Tail>,
    pub seal: Seal,
    /// A purge has been written since the last [`LogStore::reclaim`].
    pub has_purged: AtomicBool,
    /// Declared after `db`, so that it is dropped once the database is closed.
    open: TaskTrackerToken,
}

struct Inner {
    shared: Arc<Shared>,
    /// Taken when the log is dropped, which ends the writer.
    jobs: Option<Sender<Job>>,
    identity: Identity,
    thread: Mutex<Option<std::thread::JoinHandle<()>>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.get_mut().take()
            && thread.join().is_err()
        {
            tracing::error!("the log's writer panicked");
        }
    }
}

/// The log of one node; cheap to clone.
#[derive(Clone)]
pub struct LogStore {
    inner: Arc<Inner>,
}

const WRITE_BUFFER_BYTES: u64 = 16 << 20;

fn options(create: bool) -> Options {
    let mut options = tuning::options();
    options.create_if_missing(create);
    // `torn` has dropped an unfinished last record. Anything else is damage and must not be skipped.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // Small: recent entries are read from `Tail`.
    options.set_write_buffer_size(WRITE_BUFFER_BYTES as usize);
    options.set_max_write_buffer_number(2);
    options.set_max_total_wal_size(128 << 20);
    options.set_compression_type(DBCompressionType::Lz4);
    // Every table has the commit index, so all tables overlap and a compaction rewrites all of
    // them. Entries in blob files are written once. Those files need no garbage collection, because
    // entries are purged in the order of their arrival. Earlier releases read them, too.
    options.set_enable_blob_files(true);
    options.set_min_blob_size(BLOB_BYTES_MIN);
    options.set_blob_compression_type(DBCompressionType::Lz4);
    options.set_max_open_files(64);
    options
}

fn synced() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.set_sync(true);
    options
}

fn read_all() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_verify_checksums(true);
    options.set_iterate_upper_bound(ENTRIES_END);
    options
}

fn decode_entry(seal: &Seal, key: &[u8], value: &[u8]) -> Result<Entry, String> {
    let value = seal.open(key, value)?;
    let (crc, message) = value
        .split_first_chunk()
        .ok_or("shorter than its checksum")?;
    if crc32fast::hash(message) != u32::from_le_bytes(*crc) {
        return Err("checksum mismatch".to_owned());
    }
    let message = v1::RaftEntry::decode(Bytes::copy_from_slice(message))
        .map_err(|error| error.to_string())?;
    entry_from_wire(message).map_err(|error| error.to_string())
}

impl LogStore {
    /// Opens the log below `data_dir`, or makes one if the directory never had any, and checks every entry.
    ///
    /// `state_exists`: the directory holds a state, so there must be a log.
    pub fn open(
        data_dir: &Path,
        node: NodeId,
        cache_bytes: usize,
        state_exists: bool,
    ) -> Result<Self, OpenError> {
        Self::open_sealed(data_dir, node, cache_bytes, state_exists, &Seal::default())
    }

    /// As [`LogStore::open`]; all entries are sealed afterwards, if there is a key.
    pub fn open_sealed(
        data_dir: &Path,
        node: NodeId,
        cache_bytes: usize,
        state_exists: bool,
        seal: &Seal,
    ) -> Result<Self, OpenError> {
        std::fs::create_dir_all(data_dir).map_err(OpenError::io("create the data directory"))?;
        let known = Identity::read(data_dir)?;
        if let Some(known) = known {
            known.check(node)?;
        }
        let path = data_dir.join("log");
        let must_exist = known.is_some() || state_exists;
        if must_exist && !path.join("CURRENT").exists() {
            return Err(damaged("it is missing"));
        }
        // RocksDB always leaves one, but would open without it and its entries.
        if must_exist
            && (torn::logs(&path).map_err(OpenError::io("list the log's files"))?).is_empty()
        {
            return Err(damaged("its file `*.log` is missing"));
        }
        torn::drop_from_logs(&path)?;
        torn::drop_from_manifest(&path)?;
        let families = [(DEFAULT_COLUMN_FAMILY_NAME, options(!must_exist))];
        let db = DB::open_cf_with_opts(&options(!must_exist), &path, families);
        let db = db.map_err(|error| match error.kind() {
            rocksdb::ErrorKind::Corruption => damaged(error),
            _ if must_exist && is_missing(&error) => damaged(error),
            _ if is_locked(&error) => OpenError::InUse(data_dir.to_owned()),
            _ => OpenError::io("open the log")(io_error(error)),
        })?;
        let identity = match db.get(IDENTITY).map_err(damaged)? {
            Some(bytes) => Identity::decode(&bytes)?,
            None if must_exist => return Err(damaged("its identity is missing")),
            None => {
                let identity = Identity::fresh(node);
                db.put_opt(IDENTITY, identity.encode(), &synced())
                    .map_err(|error| OpenError::io("write the identity")(io_error(error)))?;
                sync_directory(data_dir).map_err(OpenError::io("sync the data directory"))?;
                identity
            }
        };
        identity.check(node)?;
        match known {
            None => identity.write(data_dir)?,
            // A recovery was cut off behind its one write.
            Some(known) if identity.recovered == Some(known.store) => identity.write(data_dir)?,
            Some(known) if known.store != identity.store => {
                return Err(damaged("it belongs to another disk"));
            }
            Some(_) => {}
        }
        if seal.is_on() && known.is_none_or(|known| known.format < FORMAT) {
            // Earlier releases would take sealed entries for damage.
            Identity {
                format: FORMAT,
                ..identity
            }
            .write(data_dir)?;
        }
        let family = db
            .cf_handle(DEFAULT_COLUMN_FAMILY_NAME)
            .expect("it was opened above");
        seal.renew(&db, family, &[(vec![ENTRY], ENTRIES_END.to_vec())])?;
        let tail = load(&db, seal, cache_bytes)?;
        let shared = Arc::new(Shared {
            db,
            tail: Mutex::new(tail),
            seal: seal.clone(),
            has_purged: AtomicBool::new(true),
            open: TaskTracker::new().token(),
        });
        let (jobs, receiver) = std::sync::mpsc::channel();
        let written = shared.clone();
        let thread = std::thread::Builder::new()
            .name(format!("log-{}", identity.node))
            .spawn(move || writer::run(receiver, written))
            .map_err(OpenError::io("start the log's writer"))?;
        Ok(Self {
            inner: Arc::new(Inner {
                shared,
                jobs: Some(jobs),
                identity,
                thread: Mutex::new(Some(thread)),
            }),
        })
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.inner.shared.tail.lock()
    }

    /// Which node and disk this is.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// The last entry that was removed from the front.
    pub fn purged(&self) -> Option<LogId> {
        self.tail().purged
    }

    /// The last entry, or the last that was removed if there is none.
    pub fn last(&self) -> Option<LogId> {
        self.tail().last
    }

    /// The last vote given.
    pub fn vote(&self) -> Option<Vote> {
        self.tail().vote
    }

    /// The commit index as last saved; lags a little behind.
    pub fn committed(&self) -> Option<LogId> {
        self.tail().committed
    }

    /// Bytes of all entries, about.
    pub fn bytes(&self) -> u64 {
        self.bytes_from(0)
    }

    /// The approximate size of the entries from `index` on.
    pub(crate) fn bytes_from(&self, index: u64) -> u64 {
        self.tail().sizes.bytes_from(index)
    }

    fn job(&self, job: Job) -> std::io::Result<()> {
        let stopped = || std::io::Error::other("the log's writer has stopped");
        let jobs = self.inner.jobs.as_ref().ok_or_else(stopped)?;
        jobs.send(job).map_err(|_| stopped())
    }

    async fn done(
        &self,
        job: impl FnOnce(oneshot::Sender<std::io::Result<()>>) -> Job,
    ) -> std::io::Result<()> {
        let (done, wait) = oneshot::channel();
        self.job(job(done))?;
        wait.await
            .map_err(|_| std::io::Error::other("the log's writer has stopped"))?
    }

    /// Appends consecutive entries: readable at once, `flushed` is called when they are on disk.
    pub fn append(
        &self,
        entries: Vec<Entry>,
        flushed: IOFlushed<TypeConfig>,
    ) -> std::io::Result<()> {
        let start = {
            let mut tail = self.tail();
            let first = entries.first().map(|entry| entry.log_id.index);
            let start = first.filter(|first| tail.last.is_none() && *first != tail.start);
            tail.start = start.unwrap_or(tail.start);
            for entry in &entries {
                tail.push(entry.clone());
            }
            start
        };
        self.job(Job::Append {
            entries,
            start,
            flushed,
        })
    }

    /// Gives a vote; durable on return.
    pub async fn save_vote(&self, vote: Vote) -> std::io::Result<()> {
        self.done(|done| Job::Vote(vote, done)).await?;
        self.tail().vote = Some(vote);
        Ok(())
    }

    /// Remembers the commit index, at the next append or soon.
    pub fn save_committed(&self, committed: Option<LogId>) -> std::io::Result<()> {
        let mut tail = self.tail();
        tail.committed = committed;
        if std::mem::replace(&mut tail.is_committed_watched, true) {
            return Ok(());
        }
        self.job(Job::Committed)
    }

    /// Removes all entries after `keep`; durable on return.
    pub async fn truncate_after(&self, keep: Option<LogId>) -> std::io::Result<()> {
        let last = {
            let mut tail = self.tail();
            let last = tail.last;
            tail.truncate(keep);
            last
        };
        let Some(last) = last else {
            return Ok(());
        };
        self.done(|done| Job::Truncate {
            keep: keep.map(|keep| keep.index),
            last: last.index,
            done,
        })
        .await
    }

    /// Removes all entries up to `upto`; durable on return. `upto` may lie beyond the last entry (after a snapshot).
    pub async fn purge(&self, upto: LogId) -> std::io::Result<()> {
        {
            let mut tail = self.tail();
            tail.sizes.retain(upto.index + 1..u64::MAX);
            while let Some(entry) = tail.entries.front()
                && entry.log_id.index <= upto.index
            {
                tail.pop_front();
            }
            tail.purged = tail.purged.max(Some(upto));
            tail.last = tail.last.max(Some(upto));
            tail.persisted = tail.persisted.max(Some(upto.index));
        }
        self.done(|done| Job::Purge { upto, done }).await?;
        self.inner.shared.has_purged.store(true, Ordering::Release);
        Ok(())
    }

    /// Keeps the write buffer within the size that the log may have. Its flush needs that much free
    /// space at once, which the reserve of a small disk does not cover otherwise.
    pub(crate) fn fit_write_buffer(&self, log_bytes_max: u64) -> Result<(), rocksdb::Error> {
        if log_bytes_max >= WRITE_BUFFER_BYTES {
            return Ok(());
        }
        let bytes = log_bytes_max.max(1 << 20).to_string();
        self.inner
            .shared
            .db
            .set_options(&[("write_buffer_size", &bytes)])
    }

    /// Frees the disk space of purged entries, also if nothing more is appended. Blocks.
    pub(crate) fn reclaim(&self) -> std::io::Result<()> {
        let Shared { db, has_purged, .. } = &*self.inner.shared;
        if !has_purged.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let mut stored = 0;
        for name in ["rocksdb.live-sst-files-size", "rocksdb.live-blob-file-size"] {
            stored += db.property_int_value(name).map_err(io_error)?.unwrap_or(0);
        }
        if stored > self.bytes() + RECLAIM_BYTES_MIN {
            db.compact_range(None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }

    /// Consecutive entries with `from <= index < to`, as many as fit into `bytes_max` and at least one if `from` exists.
    /// Entries that are purged or not yet appended are left out.
    pub async fn read(&self, from: u64, to: u64, bytes_max: usize) -> std::io::Result<Vec<Entry>> {
        let (from, disk_to) = {
            let tail = self.tail();
            let from = from.max(tail.first());
            let to = to.min(tail.end());
            if from >= to {
                return Ok(Vec::new());
            }
            let first = tail.first_in_memory();
            if from >= first {
                let mut bytes = 0;
                let entries = tail.slice(from, to).take_while(|entry| {
                    let before = bytes;
                    bytes += entry_bytes(entry);
                    before == 0 || bytes <= bytes_max
                });
                return Ok(entries.cloned().collect());
            }
            (from, to.min(first))
        };
        let shared = self.inner.shared.clone();
        tokio::task::spawn_blocking(move || read_disk(&shared, from, disk_to, bytes_max))
            .await
            .map_err(std::io::Error::other)?
    }

    /// All entries with `from <= index < to` that exist.
    pub async fn read_all(&self, from: u64, to: u64) -> std::io::Result<Vec<Entry>> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut next = from;
        while next < to {
            let page = self.read(next, to, usize::MAX).await?;
            let Some(last) = page.last() else {
                break;
            };
            next = last.log_id.index + 1;
            entries.extend(page);
        }
        Ok(entries)
    }

    /// Goes on as the log of another cluster: `identity`, a vote, and entries that follow the last one, in one synced write. To be
    /// opened anew before anything else is done with it.
    pub(crate) fn go_on_as(
        &self,
        identity: &Identity,
        vote: &Vote,
        after: LogId,
        entries: &[Entry],
    ) -> std::io::Result<()> {
        let mut batch = WriteBatch::default();
        // The state is ahead of the log, which must not have a gap.
        if self.last() != Some(after) {
            batch.put(PURGED, log_id_to_wire(after).encode_to_vec());
            batch.delete_range(entry_key(0), entry_key(after.index + 1));
        }
        batch.put(IDENTITY, identity.encode());
        batch.put(VOTE, vote_to_wire(vote).encode_to_vec());
        let Shared { db, seal, .. } = &*self.inner.shared;
        for entry in entries {
            put_entry(&mut batch, seal, entry, &mut Vec::new());
        }
        db.write_opt(batch, &synced()).map_err(io_error)
    }

    /// Completes when all clones and reads are gone, and the database is closed.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + use<> {
        all_closed(self.inner.shared.open.task_tracker().clone())
    }

    /// Writes what waits and ends the writer; later writes fail.
    pub async fn stop(&self) -> std::io::Result<()> {
        let Some(thread) = self.inner.thread.lock().take() else {
            return Ok(());
        };
        let result = self.done(Job::Stop).await;
        tokio::task::spawn_blocking(move || thread.join())
            .await
            .map_err(std::io::Error::other)?
            .map_err(|_| std::io::Error::other("the log's writer panicked"))?;
        result
    }
}

/// A file of the log is gone. Whatever else is said (no space, no permission, too many open files) is not the files' fault.
fn is_missing(error: &rocksdb::Error) -> bool {
    error.to_string().contains("No such file or directory")
}

/// Another process has the log open.
fn is_locked(error: &rocksdb::Error) -> bool {
    error.to_string().contains("While lock file")
}

fn damaged(why: impl ToString) -> OpenError {
    OpenError::Damaged(why.to_string())
}

fn log_id(db: &DB, key: &[u8]) -> Result<Option<LogId>, OpenError> {
    let bytes = db.get(key).map_err(damaged)?;
    let id = bytes.map(|bytes| v1::RaftLogId::decode(bytes.as_slice()));
    Ok(id.transpose().map_err(damaged)?.map(log_id_from_wire))
}

/// Reads and checks the whole log; keeps its end in memory.
fn load(db: &DB, seal: &Seal, cache_bytes: usize) -> Result<Tail, OpenError> {
    let vote = match db.get(VOTE).map_err(damaged)? {
        None => None,
        Some(bytes) => {
            let bad = |error: &dyn Display| damaged(format!("the vote: {error}"));
            let vote = v1::RaftVote::decode(bytes.as_slice()).map_err(|error| bad(&error))?;
            Some(vote_from_wire(Some(vote)).map_err(|error| bad(&error))?)
        }
    };
    let purged = log_id(db, PURGED)?;
    let committed = log_id(db, COMMITTED)?;
    let start = match db.get(START).map_err(damaged)? {
        None => 0,
        Some(bytes) => {
            let bytes = bytes.as_slice().try_into();
            let bad = |error| damaged(format!("the first index: {error}"));
            u64::from_be_bytes(bytes.map_err(bad)?)
        }
    };
    let mut tail = Tail {
        entries: VecDeque::new(),
        bytes: 0,
        bytes_max: cache_bytes,
        sizes: LogSizes::default(),
        persisted: purged.map(|purged| purged.index),
        start,
        last: purged,
        purged,
        vote,
        committed,
        is_committed_watched: false,
    };
    let mut expected = tail.first();
    let first = entry_key(expected);
    let mode = IteratorMode::From(&first, Direction::Forward);
    for item in db.iterator_opt(mode, read_all()) {
        let (key, value) = item.map_err(damaged)?;
        let index = key
            .get(1..)
            .and_then(|index| index.try_into().ok())
            .map(u64::from_be_bytes)
            .ok_or_else(|| damaged(format!("a key of {} bytes", key.len())))?;
        if index != expected {
            return Err(damaged(format!(
                "entry {expected} is missing, the next is {index}"
            )));
        }
        let entry = decode_entry(seal, &key, &value)
            .map_err(|why| damaged(format!("entry {index}: {why}")))?;
        if entry.log_id.index != index || tail.last.is_some_and(|last| last > entry.log_id) {
            return Err(damaged(format!(
                "entry {index} has the id {} after {:?}",
                entry.log_id, tail.last
            )));
        }
        tail.push(entry);
        tail.persisted(index);
        tail.evict();
        expected = index + 1;
    }
    Ok(tail)
}

fn read_disk(shared: &Shared, from: u64, to: u64, bytes_max: usize) -> std::io::Result<Vec<Entry>> {
    let Shared { db, seal, .. } = shared;
    let mut entries = Vec::new();
    let mut bytes = 0;
    let key = entry_key(from);
    let mode = IteratorMode::From(&key, Direction::Forward);
    for (expected, item) in (from..to).zip(db.iterator_opt(mode, read_all())) {
        let (key, value) = item.map_err(io_error)?;
        if *key != entry_key(expected) {
            return Err(std::io::Error::other(format!(
                "log entry {expected} is missing"
            )));
        }
        let entry = decode_entry(seal, &key, &value)
            .map_err(|why| std::io::Error::other(format!("log entry {expected}: {why}")))?;
        bytes += entry_bytes(&entry);
        if !entries.is_empty() && bytes > bytes_max {
            break;
        }
        entries.push(entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::PathBuf;

    use super::*;

    fn blob_files(path: &Path) -> BTreeSet<PathBuf> {
        let files = std::fs::read_dir(path)
            .unwrap()
            .map(|it| it.unwrap().path());
        files
            .filter(|it| it.extension().is_some_and(|it| it == "blob"))
            .collect()
    }

    #[tokio::test]
    async fn large_entries_are_written_once_and_freed_after_a_purge() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let log = LogStore::open(dir.path(), NodeId(1), 1 << 20, false).unwrap();
        let mut value = vec![0; 6 << 20];
        aws_lc_rs::rand::fill(&mut value).unwrap();
        let db = &log.inner.shared.db;
        for index in 0..3 {
            db.put(entry_key(index), &value).unwrap();
            db.put(COMMITTED, b"").unwrap();
            db.flush().unwrap();
        }
        let mut written = blob_files(&path);
        assert_eq!(written.len(), 3);
        let upto = LogId {
            leader_id: 1.into(),
            index: 0,
        };
        log.purge(upto).await.unwrap();
        log.reclaim().unwrap();
        drop(log);

        // Earlier releases open the log without the options for blob files.
        let db = DB::open(&Options::default(), &path).unwrap();
        assert!(db.get(entry_key(1)).unwrap() == Some(value));
        written.pop_first();
        assert_eq!(blob_files(&path), written);
    }
}
