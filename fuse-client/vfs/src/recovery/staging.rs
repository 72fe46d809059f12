//! The staging folder of a mount with writeback: what fsync confirmed and the bucket doesn't have yet.
//!
//! - this file: [`Staging`], the folder: written, read, emptied; one mount at a time
//! - [`record`]: one file's data, as it is staged
//! - [`conflicts`]: rejected data that was only in memory
//! - `leaving`: records that are of no use any more
//! - [`look`]: what is in a folder, for whoever does not mount it
//! - [`notes`]: what an earlier release has left beside its records
//!
//! The file `mount` has the id under which the records are committed, 8 bytes. Who takes them over goes on under it, so that the cluster
//! can tell commits of before a crash from those of other mounts.
//!
//! A record is on disk (file and directory synced) before anybody is told so, and goes once its bytes are committed, or
//! overwritten by bytes that are committed or in a later record. Of one inode records go in the order in which they came: were
//! an earlier one left behind alone, a crash would bring its bytes back over newer ones.

pub mod conflicts;
mod leaving;
pub mod look;
pub mod notes;
pub mod record;

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use blockstore::{EncodedSegment, SegmentStore, StoreError};
use bytes::{Bytes, BytesMut};
use heliofs_proto::ids::{MountId, SegmentId};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;

use notes::Notes;
use record::{Frames, Header};

pub use crate::options::StagingOptions;
pub use record::{RecordFile, StagedRecord};

/// Data per frame of a record: what a small read of staged bytes loads.
pub const FRAME_BYTES: usize = 256 << 10;

/// Data in one record, bytes, but for its last piece: what resuming holds in memory.
pub const RECORD_BYTES_MAX: u64 = 32 << 20;

/// A look at who uses a folder is over by then.
const LOOK_LASTS: Duration = Duration::from_secs(1);

/// Left free on the disk in any case.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Records of a file that can't be read back, or that others have changed since.
const ASIDE: &str = "conflicts";

/// How a record's file is named.
const EXTENSION: &str = "staged";

/// Why a staging folder can't be used.
#[derive(Debug, thiserror::Error)]
pub enum StagingError {
    /// Another mount uses it.
    #[error("the staging folder {} is used by another mount", .0.display())]
    Taken(PathBuf),
    /// The file system says no.
    #[error("the staging folder {} cannot be used: {error}", .directory.display())]
    Io {
        /// Where.
        directory: PathBuf,
        /// What it said.
        error: io::Error,
    },
}

/// A record that is being removed; see [`leaving`].
#[derive(Debug)]
struct Leaving {
    ino: u64,
    path: PathBuf,
    /// Why it is to be kept aside; `None`: it is to be removed.
    aside: Option<String>,
    /// Until the folder is synced, a power failure may still bring it back.
    is_gone: bool,
}

/// A record in the folder.
#[derive(Debug)]
struct Listed {
    /// On disk.
    bytes: u64,
    since: SystemTime,
}

/// See the module.
#[derive(Debug)]
pub struct Staging {
    options: StagingOptions,
    disk: Disk,
    /// Held as long as the folder is in use.
    pub(crate) lock: File,
    next: AtomicU64,
    records: Mutex<BTreeMap<u64, Listed>>,
    /// What they take.
    bytes: AtomicU64,
    mount: MountId,
    notes: HashMap<u64, Notes>,
    /// The last attempt to stage something failed, or found no room.
    refuses: AtomicBool,
    /// By their numbers.
    leaving: Mutex<BTreeMap<u64, Leaving>>,
}

/// Runs work that blocks on a staging folder, without waiting for it.
pub type Disk = fn(Box<dyn FnOnce() + Send>);

const BLOCKING_THREADS: Disk = |work| drop(tokio::task::spawn_blocking(work));

/// A folder that was taken, and the records that were in it.
pub type Opened = (Arc<Staging>, Vec<PathBuf>);

/// Makes a folder if it is missing, and takes its lock. `None`: another mount has that.
fn locked(directory: &Path) -> io::Result<Option<File>> {
    if let Some(above) = directory.parent() {
        fs::create_dir_all(above)?;
    }
    // It holds what was written to the volume's files, whoever may read those.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    // Their names must outlive a power failure as what is in them does.
    let ancestors = directory.ancestors().take(3);
    for above in ancestors.filter(|it| !it.as_os_str().is_empty()) {
        File::open(above)?.sync_all()?;
    }
    let lock = File::create(directory.join("lock"))?;
    // `heliofs staging` holds it for a moment to see whether anybody does.
    let until = Instant::now() + LOOK_LASTS;
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(Some(lock)),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if Instant::now() >= until => return Ok(None),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOOK_LASTS / 20),
        }
    }
}

impl Staging {
    /// Takes the folder, and lists the records that are in it, in the order in which they were staged. `None` when it is not to
    /// be used actively and is missing, empty or in use.
    pub fn open(options: StagingOptions) -> Result<Option<Opened>, StagingError> {
        Self::open_on(options, BLOCKING_THREADS)
    }

    /// Like [`Staging::open`], with the `lock` that the mount's previous process had. The folder is
    /// then never free in between. The lock of another folder is ignored.
    #[doc(hidden)]
    pub fn inherit(options: StagingOptions, lock: File) -> Result<Option<Opened>, StagingError> {
        Self::inherit_on(options, lock, BLOCKING_THREADS)
    }

    /// As [`Staging::inherit`], in a simulation.
    #[doc(hidden)]
    pub fn inherit_on(
        options: StagingOptions,
        lock: File,
        disk: Disk,
    ) -> Result<Option<Opened>, StagingError> {
        let directory = options.directory.clone();
        let id = |found: io::Result<fs::Metadata>| found.ok().map(|it| (it.dev(), it.ino()));
        if id(lock.metadata()) != id(fs::metadata(directory.join("lock"))) {
            return Self::open_on(options, disk);
        }
        let opened = Self::take_over(options, disk, lock, true);
        opened.map_err(|error| StagingError::Io { directory, error })
    }

    /// As [`Staging::open`], where work does not get threads of its own: in a simulation.
    pub fn open_on(options: StagingOptions, disk: Disk) -> Result<Option<Opened>, StagingError> {
        let directory = options.directory.clone();
        if !options.active && !directory.exists() {
            return Ok(None);
        }
        let opened = match locked(&directory) {
            Ok(Some(lock)) => Self::take_over(options, disk, lock, false),
            Ok(None) if options.active => return Err(StagingError::Taken(directory)),
            Ok(None) => Ok(None),
            Err(error) => Err(error),
        };
        opened.map_err(|error| StagingError::Io { directory, error })
    }

    /// An inherited folder keeps its mount id, because the previous process may yet carry on.
    fn take_over(
        options: StagingOptions,
        disk: Disk,
        lock: File,
        is_inherited: bool,
    ) -> io::Result<Option<Opened>> {
        let directory = &options.directory;
        let mut found = BTreeMap::new();
        // Numbers of records that were put aside aren't given again either.
        let mut last = 0;
        for name in names(&directory.join(ASIDE))? {
            last = last.max(number_of(&name).unwrap_or(0));
        }
        for name in names(directory)? {
            if name.ends_with(".part") {
                // A disk that has become read-only must not keep the records from being uploaded.
                if let Err(error) = fs::remove_file(directory.join(&name)) {
                    tracing::warn!(name, %error, "cannot remove an incomplete staged record");
                }
            } else if let Some(number) = number_of(&name) {
                found.insert(number, directory.join(&name));
                last = last.max(number);
            }
        }
        if !options.active && found.is_empty() {
            return Ok(None);
        }
        let mut records = BTreeMap::new();
        for (number, path) in &found {
            let stat = fs::metadata(path)?;
            let since = stat.modified().unwrap_or_else(|_| SystemTime::now());
            let listed = Listed {
                bytes: stat.len(),
                since,
            };
            records.insert(*number, listed);
        }
        let left = |name| left(&directory.join(name), is_inherited || !found.is_empty());
        let notes = notes::read(&left("notes")?);
        let mount = match left("mount")?.try_into() {
            Ok(id) => MountId(u64::from_le_bytes(id)),
            Err(_) => new_mount(directory)?,
        };
        let staging = Self {
            options,
            disk,
            lock,
            next: AtomicU64::new(last + 1),
            bytes: AtomicU64::new(records.values().map(|listed| listed.bytes).sum()),
            records: Mutex::new(records),
            mount,
            notes,
            refuses: AtomicBool::new(false),
            leaving: Mutex::default(),
        };
        Ok(Some((Arc::new(staging), found.into_values().collect())))
    }

    /// Waits for work that blocks. Errors: it has panicked.
    pub(crate) async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (staging, (done, outcome)) = (self.clone(), tokio::sync::oneshot::channel());
        // Perhaps nobody waits any more.
        (self.disk)(Box::new(move || drop(done.send(work(&staging)))));
        let outcome = outcome.await;
        outcome.map_err(|_| io::Error::other("an operation on the staging folder was aborted"))
    }

    /// Whether what is written is to be staged.
    pub fn is_active(&self) -> bool {
        self.options.active
    }

    /// Where it is.
    pub fn directory(&self) -> &Path {
        &self.options.directory
    }

    /// See [`StagingOptions::upload_delay`].
    pub fn upload_delay(&self) -> Duration {
        self.options.upload_delay
    }

    /// Whether the last attempt to stage something failed.
    pub fn refuses(&self) -> bool {
        self.refuses.load(Ordering::Relaxed)
    }

    /// A record to be written.
    pub fn begin(&self, ino: u64) -> Arc<StagedRecord> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.directory().join(format!("{number:016x}.{EXTENSION}"));
        Arc::new(StagedRecord::new(number, ino, path))
    }

    /// Writes a record; durable once it returns `Ok`. Blocks.
    pub fn write(
        &self,
        record: &StagedRecord,
        header: &Header,
        segment: &EncodedSegment,
    ) -> io::Result<()> {
        let written = self.try_write(record, header, segment);
        self.refuses.store(written.is_err(), Ordering::Relaxed);
        written
    }

    fn try_write(
        &self,
        record: &StagedRecord,
        header: &Header,
        segment: &EncodedSegment,
    ) -> io::Result<()> {
        let head = header.encode();
        let bytes = head.len() as u64 + segment.length;
        if !has_room(&self.options, bytes)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let part = record.path().with_extension("part");
        let write = || {
            let mut file = io::BufWriter::with_capacity(1 << 20, File::create(&part)?);
            record::label(file.get_ref(), record.ino());
            file.write_all(&head)?;
            for chunk in &segment.chunks {
                file.write_all(chunk)?;
            }
            file.into_inner()?.sync_all()?;
            fs::rename(&part, record.path())
        };
        if let Err(error) = write() {
            if let Err(left) = unless_missing(fs::remove_file(&part)) {
                tracing::warn!(path = %part.display(), error = %left, "cannot remove a partial staged record");
            }
            return Err(error);
        }
        // The name is to survive a power failure, too.
        self.sync().inspect_err(|_| self.dismiss(record, None))?;
        let listed = Listed {
            bytes,
            since: SystemTime::now(),
        };
        self.records.lock().insert(record.number(), listed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        record.written(Frames {
            base: head.len() as u64,
            entries: segment.frames.clone(),
        });
        Ok(())
    }

    /// Reads a record that an earlier mount has left, and checks every byte of it. Blocks.
    pub fn read(
        &self,
        path: &Path,
        store: &SegmentStore,
    ) -> Result<(Header, Arc<StagedRecord>), String> {
        let (header, record) = read_record(path, store)?;
        Ok((header, Arc::new(record)))
    }

    /// Bytes `[offset, offset + length)` of a record's data, verified. Blocks.
    ///
    /// Errors: `NotFound`, when the record is not needed any more; `Corrupt`, or `Invalid` when the file can't be read.
    pub fn load(
        &self,
        store: &SegmentStore,
        record: &RecordFile,
        offset: u64,
        length: usize,
    ) -> Result<Bytes, StoreError> {
        let loaded = load(store, record, offset, length);
        if loaded.is_err() && record.is_removed() {
            // Stored meanwhile: whoever asks finds the bytes where the file's extents say.
            return Err(StoreError::NotFound {
                key: record.path().display().to_string(),
            });
        }
        if let Err(error) = &loaded
            && record.damage()
        {
            let path = record.path();
            tracing::error!(ino = record.ino(), path = %path.display(), %error, "cannot read staged data");
        }
        loaded
    }

    fn unlist(&self, number: u64) {
        if let Some(listed) = self.records.lock().remove(&number) {
            self.bytes.fetch_sub(listed.bytes, Ordering::Relaxed);
        }
    }

    /// Under which the records are committed.
    pub fn mount(&self) -> MountId {
        self.mount
    }

    /// What a mount of an earlier release has noted of its commits to a file.
    pub fn notes(&self, ino: u64) -> Option<&Notes> {
        self.notes.get(&ino)
    }

    /// See [`StagingOptions::recall_wait`].
    pub fn recall_wait(&self) -> Duration {
        self.options.recall_wait
    }

    /// Bytes on disk, records, and since when the oldest is there.
    pub fn usage(&self) -> (u64, usize, Option<SystemTime>) {
        let records = self.records.lock();
        let oldest = records.values().map(|listed| listed.since).min();
        (self.bytes(), records.len(), oldest)
    }

    /// Bytes on disk.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }
}

fn has_room(options: &StagingOptions, bytes: u64) -> io::Result<bool> {
    let stat = statvfs(&options.directory)?;
    let block = stat.fragment_size();
    let free = stat.blocks_available() * block;
    let reserve = (stat.blocks() * block) as f64 * options.free_ratio;
    Ok(free >= bytes + FREE_BYTES_MIN.max(reserve as u64))
}

/// `None` if there is no such file.
fn unless_missing<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// What an earlier mount has left in a file beside its records. Without any of those it is removed.
fn left(path: &Path, has_records: bool) -> io::Result<Vec<u8>> {
    let left = match has_records {
        true => fs::read(path),
        false => fs::remove_file(path).map(|()| Vec::new()),
    };
    Ok(unless_missing(left)?.unwrap_or_default())
}

fn new_mount(directory: &Path) -> io::Result<MountId> {
    let mount = MountId(rand::random());
    let mut file = File::create(directory.join("mount"))?;
    file.write_all(&mount.0.to_le_bytes())?;
    file.sync_all()?;
    File::open(directory)?.sync_all()?;
    Ok(mount)
}

fn read_record(path: &Path, store: &SegmentStore) -> Result<(Header, StagedRecord), String> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let number = number_of(&name).ok_or("its file name is not a record number")?;
    let unread = |error: io::Error| error.to_string();
    let mut file = File::open(path).map_err(unread)?;
    let header = Header::read(&mut file)?;
    if header.number != number {
        return Err(format!(
            "its header has the record number {}",
            header.number
        ));
    }
    let base = file.stream_position().map_err(unread)?;
    let mut object = Vec::new();
    file.read_to_end(&mut object).map_err(unread)?;
    let entries = store
        .check(&Bytes::from(object), SegmentId(number))
        .map_err(|fault| fault.to_string())?;
    let staged: u64 = header.ranges.iter().map(|(_, length)| length).sum();
    let framed: u64 = entries.iter().map(|it| u64::from(it.decoded_bytes)).sum();
    if staged != framed {
        return Err(format!("{framed} bytes in frames, {staged} in ranges"));
    }
    let record = StagedRecord::new(number, header.ino, path.to_owned());
    record.written(Frames { base, entries });
    Ok((header, record))
}

fn load(
    store: &SegmentStore,
    record: &RecordFile,
    offset: u64,
    length: usize,
) -> Result<Bytes, StoreError> {
    let path = record.path();
    let unread =
        |detail: &str| StoreError::Invalid(format!("staged record {}: {detail}", path.display()));
    let frames = record
        .frames()
        .ok_or_else(|| unread("it has not been written yet"))?;
    let file = File::open(path).map_err(|error| unread(&error.to_string()))?;
    let end = offset + length as u64;
    let mut at = 0;
    let mut data = BytesMut::with_capacity(length);
    for entry in &frames.entries {
        let range = at..at + u64::from(entry.decoded_bytes);
        at = range.end;
        if range.end <= offset || range.start >= end {
            continue;
        }
        let mut stored = vec![0; entry.extent_bytes() as usize];
        file.read_exact_at(&mut stored, frames.base + entry.frame.start())
            .map_err(|error| unread(&error.to_string()))?;
        let decoded = store.decode(entry, &Bytes::from(stored))?;
        let from = (offset.max(range.start) - range.start) as usize;
        let to = (end.min(range.end) - range.start) as usize;
        let part = decoded.get(from..to);
        data.extend_from_slice(part.ok_or_else(|| unread("a frame is too short"))?);
    }
    if data.len() != length {
        return Err(unread("it is truncated"));
    }
    Ok(data.freeze())
}

/// Names in a directory; none when it is missing.
fn names(directory: &Path) -> io::Result<Vec<String>> {
    let Some(entries) = unless_missing(fs::read_dir(directory))? else {
        return Ok(Vec::new());
    };
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

fn number_of(name: &str) -> Option<u64> {
    let (number, extension) = name.split_once('.')?;
    (extension == EXTENSION && number.len() == 16)
        .then(|| u64::from_str_radix(number, 16).ok())
        .flatten()
}

#[cfg(test)]
mod tests;

/// Cuts bytes into frames.
pub(crate) fn frames(parts: impl Iterator<Item = Bytes>) -> Vec<Vec<Bytes>> {
    let mut frames: Vec<Vec<Bytes>> = Vec::new();
    let mut room = 0;
    for mut bytes in parts {
        while !bytes.is_empty() {
            if room == 0 {
                frames.push(Vec::new());
                room = FRAME_BYTES;
            }
            let part = bytes.split_to(bytes.len().min(room));
            room -= part.len();
            if let Some(frame) = frames.last_mut() {
                frame.push(part);
            }
        }
    }
    frames
}
