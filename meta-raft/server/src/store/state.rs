//! The state: what the log has led to. Without a WAL: after a crash the log is applied again from the last flush.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use heliofs_proto::ids::{ClusterId, Position, SegmentId, UnixNanos, VolumeId};
use heliofs_proto::planted::Bug;
use heliofs_proto::task::{LOCK_PATIENCE, long_work};
use heliofs_proto::v1;
use meta_core::{Corruption, Sums, View, query};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use prost::Message;
use rocksdb::checkpoint::Checkpoint;
use rocksdb::properties::LIVE_SST_FILES_SIZE;
use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily,
    ColumnFamilyDescriptor, CompactOptions, DB, DBCompressionType, FlushOptions, IteratorMode,
    Options, WriteBatch, WriteOptions,
};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::deletion_queue::QueueStart;
use super::digests::Digest;
use super::directory::{StateDirectory, sync_tree};
use super::dirty::Dirty;
use super::emptied::Emptied;
use super::halves::{self, Halves};
use super::identity::sync_directory;
use super::local::{self, KeyRange, Place};
use super::objects::{self, Objects};
use super::pins::Pins;
use super::seal::Seal;
use super::view::{LiveView, SnapshotView};
use super::{OpenError, all_closed, bounded, io_error, torn, tuning};
use crate::clock::ClusterClock;
use crate::config::CacheSizes;
use crate::levels;
use crate::raft::types::{LogId, StoredMembership};
use crate::raft::wire;

const REPLICATED: &str = "replicated";
const LOCAL: &str = "local";
const FAMILIES: [&str; 3] = [REPLICATED, LOCAL, rocksdb::DEFAULT_COLUMN_FAMILY_NAME];

/// Key and value.
pub(super) type Record = (Box<[u8]>, Box<[u8]>);

/// One opened `state-<n>`.
pub(super) struct Generation {
    pub db: DB,
    number: u64,
    /// Of the apply task.
    pub emptied: Mutex<Emptied>,
    /// Where the records lie.
    pub halves: Halves,
    /// Declared after `db`, so that it is dropped once the database is closed.
    _open: TaskTrackerToken,
}

impl Generation {
    fn new(db: DB, number: u64, databases: &TaskTracker) -> Result<Self, OpenError> {
        let mut generation = Self {
            db,
            number,
            emptied: Mutex::default(),
            halves: Halves::default(),
            _open: databases.token(),
        };
        let mut upper = BTreeSet::new();
        for item in generation.local_range(local::uppers()) {
            let (key, _) = item.map_err(|error| bad("halves", error))?;
            upper.extend(local::volume_of(&key));
        }
        generation.halves = Halves::new(upper);
        Ok(generation)
    }

    pub(super) fn replicated(&self) -> &ColumnFamily {
        self.db
            .cf_handle(REPLICATED)
            .expect("the column family is created when the state is opened")
    }

    pub(super) fn local(&self) -> &ColumnFamily {
        self.db
            .cf_handle(LOCAL)
            .expect("the column family is created when the state is opened")
    }

    pub(super) fn local_get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, OpenError> {
        self.db.get_cf(self.local(), key).map_err(OpenError::state)
    }

    /// A record of `N` bytes; `what` names it in errors.
    fn local_array<const N: usize>(
        &self,
        key: &[u8],
        what: &str,
    ) -> Result<Option<[u8; N]>, OpenError> {
        let array = self.local_get(key)?.map(|bytes| bytes[..].try_into());
        array.transpose().map_err(|error| bad(what, error))
    }

    fn local_message<M: Message + Default>(
        &self,
        key: &[u8],
        what: &str,
    ) -> Result<Option<M>, OpenError> {
        let message = self.local_get(key)?.map(|bytes| M::decode(&bytes[..]));
        message.transpose().map_err(|error| bad(what, error))
    }

    pub(super) fn local_range(
        &self,
        (from, to): KeyRange,
    ) -> impl Iterator<Item = Result<Record, rocksdb::Error>> {
        self.db
            .iterator_cf_opt(self.local(), bounded(from, to), IteratorMode::Start)
    }

    fn last_place(&self, (from, to): KeyRange) -> Result<Option<Place>, rocksdb::Error> {
        let options = bounded(from, to);
        let mut records = self
            .db
            .iterator_cf_opt(self.local(), options, IteratorMode::End);
        let last = records.next().transpose()?;
        Ok(last.and_then(|(key, value)| Place::decode(&key, &value)))
    }

    pub(super) fn write(&self, batch: WriteBatch) -> Result<(), rocksdb::Error> {
        let mut at_once = without_wal();
        at_once.set_no_slowdown(true);
        match self
            .db
            .write_opt(WriteBatch::from_data(batch.data()), &at_once)
        {
            // RocksDB has written nothing, because it stalls writes until it has flushed or compacted.
            Err(error) if error.kind() == rocksdb::ErrorKind::Incomplete => {
                long_work(|| self.db.write_opt(batch, &without_wal()))
            }
            written => written,
        }
    }

    pub(super) fn flush(&self) -> Result<(), rocksdb::Error> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        let families = [self.replicated(), self.local()];
        self.db.flush_cfs_opt(&families, &options)
    }
}

/// What the apply task keeps in memory beside the records; changed as a group is applied.
#[derive(Default)]
pub(super) struct Memory {
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    pub cluster: Option<ClusterId>,
    pub next_volume: u32,
    /// What a build must know to go on from here.
    pub level: u32,
    pub volumes: BTreeMap<VolumeId, Known>,
    /// Names of mirrors that were destroyed here and that nobody has asked for since.
    pub away: BTreeSet<String>,
    pub objects: Objects,
    pub dirty: BTreeMap<VolumeId, Dirty>,
    /// The last record of the retention clock.
    pub clock: Option<v1::RetentionClock>,
}

impl Memory {
    pub(super) fn named(&self, name: &str) -> Option<&Known> {
        let mut volumes = self.volumes.values();
        volumes.find(|known| known.record.name == name)
    }

    /// Whether some volume's own bucket lacks something.
    pub(super) fn lacks_any(&self) -> bool {
        self.volumes.values().any(Known::lacks_any)
    }

    /// The volumes that are written here and have a fence store.
    fn fenced(&self) -> BTreeSet<VolumeId> {
        let fenced = self.volumes.iter();
        let fenced = fenced
            .filter(|(_, known)| known.record.fence.is_some() && known.record.mirror.is_none());
        fenced.map(|(volume, _)| *volume).collect()
    }
}

impl Known {
    /// Which load of a mirror is served; 0: it is none.
    pub(super) fn load(&self) -> u64 {
        self.record.mirror.as_ref().map_or(0, |mirror| mirror.load)
    }

    /// Whether it is a mirror of which no copy is whole yet.
    pub(super) fn is_loading(&self) -> bool {
        let mirror = self.record.mirror.as_ref();
        mirror.is_some_and(|mirror| mirror.state() == v1::MirrorState::Loading)
    }

    pub(super) fn is_on_demand(&self) -> bool {
        self.record.second.is_some() && self.copies.on_demand
    }

    /// Whether the region's own bucket lacks anything.
    pub(super) fn lacks_any(&self) -> bool {
        let copies = &self.copies;
        self.record.second.is_some()
            && (copies.pending_segments > 0 || copies.quarantined_segments > 0 || copies.walk != 0)
    }
}

/// A volume.
#[derive(Default)]
pub(super) struct Known {
    pub record: v1::Volume,
    /// Kept apart from `record`, which clients receive, because it holds a token.
    pub regions: v1::VolumeRegions,
    /// Kept apart for the same reason.
    pub backup: v1::BackupRecord,
    pub digest: Digest,
    pub waiting: u64,
    pub queue_start: QueueStart,
    /// Entry of the last place written.
    pub placed: Option<u64>,
    /// What is kept for mirrors, by their names.
    pub slots: BTreeMap<String, v1::MirrorSlot>,
    /// How far this region's bucket is.
    pub copies: v1::CopyState,
    /// A copy that is being loaded.
    pub incoming: Option<Incoming>,
    /// See [`State::loaded`].
    pub loaded: u64,
    /// Positions that are pinned on this node; `false`: something of it was removed before it was copied.
    pub watched: BTreeMap<Position, bool>,
    pub changed: super::changed::Changed,
}

/// A copy that is being loaded beside what is served.
pub(super) struct Incoming {
    pub record: v1::MirrorIncoming,
    /// Of what has arrived.
    pub sums: Sums,
}

struct Inner {
    directory: StateDirectory,
    cache: Cache,
    sizes: CacheSizes,
    seal: Seal,
    live: ArcSwap<Generation>,
    /// Counts the open generations, which readers may keep after they have been replaced.
    databases: TaskTracker,
    memory: Mutex<Memory>,
    /// Index after the last flush's entry, so that 0 means nothing.
    flushed: AtomicU64,
    /// Numbers the checkpoints of this process.
    checkpoints: AtomicU64,
    /// Some region's own bucket lacks something: readers of most nodes need not take the lock to learn that none does.
    lacking: AtomicBool,
    /// Volumes that are written here and have a fence store.
    fenced: Arc<ArcSwap<BTreeSet<VolumeId>>>,
    /// What operators have made, for those who wait for changes of it.
    objects: watch::Sender<Arc<Objects>>,
    /// Positions that are held; locked before `memory`, if both are.
    pins: Mutex<Pins>,
    clock: ClusterClock,
}

/// The state of one node; cheap to clone.
#[derive(Clone)]
pub struct State {
    inner: Arc<Inner>,
}

/// Blocks of records, and partitions of indexes and filters, before compression.
const BLOCK_BYTES: usize = 8 << 10;

/// The memtable remembers where it last put a key that began with the same six bytes: volume and tag, and of a sum all. A group's
/// records are sorted and each sum follows its older versions, so the next place is near.
const INSERT_HINTS: &str = "memtable_insert_with_hint_prefix_extractor=rocksdb.CappedPrefix.6";

pub(super) fn options(sizes: &CacheSizes, cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    // Inside the cache's budget: memory must not grow with the number of files.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // In partitions of one block. A whole file's filter is megabytes: more than a shard of the cache may hold, and then every
    // read of a record reads and verifies it from the file.
    table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    table.set_partition_filters(true);
    table.set_metadata_block_size(BLOCK_BYTES);
    table.set_pin_top_level_index_and_filter(true);
    table.set_bloom_filter(10.0, false);
    table.set_whole_key_filtering(true);
    table.set_optimize_filters_for_memory(true);
    table.set_block_size(BLOCK_BYTES);
    // Half as many whole keys as by default: they are much alike. Longer runs save little more.
    table.set_block_restart_interval(32);
    table.set_format_version(5);
    let mut options = Options::default()
        .get_options_from_string(INSERT_HINTS)
        .expect("RocksDB has this option");
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(sizes.write_buffer_bytes);
    options.set_max_write_buffer_number(2);
    options.set_compression_type(DBCompressionType::Lz4);
    // Denser, and still LZ4: nodes send each other these files, and older ones know no other codec.
    options.set_bottommost_compression_type(DBCompressionType::Lz4hc);
    // Level 2: the next one takes 60 % longer for 1 % less.
    options.set_bottommost_compression_options(0, 2, 0, 0, true);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}

fn db_options(create: bool) -> Options {
    let mut options = tuning::options();
    options.create_if_missing(create);
    options.create_missing_column_families(true);
    // A flush takes both families or neither, so that records and applied index always agree.
    options.set_atomic_flush(true);
    options.set_max_open_files(tuning::open_tables());
    options
}

fn families(sizes: &CacheSizes, cache: &Cache) -> [ColumnFamilyDescriptor; 3] {
    FAMILIES.map(|name| ColumnFamilyDescriptor::new(name, options(sizes, cache)))
}

fn open_db(path: &Path, sizes: &CacheSizes, cache: &Cache, create: bool) -> Result<DB, OpenError> {
    DB::open_cf_descriptors(&db_options(create), path, families(sizes, cache))
        .map_err(OpenError::state)
}

impl State {
    /// Opens the live state below `data_dir`, or makes an empty one. Leftovers of a crash are removed.
    pub fn open(data_dir: &Path, sizes: &CacheSizes) -> Result<Self, OpenError> {
        Self::open_sealed(data_dir, sizes, &Seal::default())
    }

    /// As [`State::open`]; its secrets are sealed afterwards, if there is a key.
    pub fn open_sealed(
        data_dir: &Path,
        sizes: &CacheSizes,
        seal: &Seal,
    ) -> Result<Self, OpenError> {
        let directory = StateDirectory::new(data_dir);
        let current = directory.current()?;
        directory
            .clean(current)
            .map_err(OpenError::io("remove leftovers of a crash"))?;
        let cache = Cache::new_lru_cache(sizes.block_cache_bytes);
        let number = current.unwrap_or(1);
        torn::drop_from_manifest(&directory.path(number))?;
        let db = open_db(&directory.path(number), sizes, &cache, current.is_none())?;
        if current.is_none() {
            sync_directory(&directory.path(number))
                .and_then(|()| directory.switch(number))
                .map_err(OpenError::io("create the state"))?;
        }
        let databases = TaskTracker::new();
        let generation = Generation::new(db, number, &databases)?;
        let memory = load(&generation, seal)?;
        let flushed = memory.applied.map_or(0, |applied| applied.index + 1);
        let lacking = memory.lacks_any();
        let fenced = memory.fenced();
        let objects = watch::Sender::new(Arc::new(memory.objects.clone()));
        let clock = ClusterClock::default();
        clock.set(memory.clock);
        let state = Self {
            inner: Arc::new(Inner {
                directory,
                cache,
                sizes: sizes.clone(),
                seal: seal.clone(),
                live: ArcSwap::from_pointee(generation),
                databases,
                memory: Mutex::new(memory),
                flushed: AtomicU64::new(flushed),
                checkpoints: AtomicU64::new(0),
                lacking: AtomicBool::new(lacking),
                fenced: Arc::new(ArcSwap::from_pointee(fenced)),
                objects,
                pins: Mutex::default(),
                clock,
            }),
        };
        state.load_shown();
        Ok(state)
    }

    /// Completes when all clones, views and pins are gone, and their databases are closed.
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + use<> {
        all_closed(self.inner.databases.clone())
    }

    pub(crate) fn clock(&self) -> &ClusterClock {
        &self.inner.clock
    }

    pub(super) fn seal(&self) -> &Seal {
        &self.inner.seal
    }

    pub(super) fn directory(&self) -> &StateDirectory {
        &self.inner.directory
    }

    /// An empty database like this state's, for records of it.
    pub(super) fn create_beside(&self, path: &Path) -> Result<Generation, OpenError> {
        let db = open_db(path, &self.inner.sizes, &self.inner.cache, true)?;
        Generation::new(db, 0, &self.inner.databases)
    }

    /// Such a database to read from, also when its files are removed meanwhile.
    pub(super) fn open_beside(&self, path: &Path) -> Result<Generation, OpenError> {
        let mut whole = db_options(false);
        whole.set_max_open_files(-1);
        let families = families(&self.inner.sizes, &self.inner.cache);
        let db = DB::open_cf_descriptors_read_only(&whole, path, families, false)
            .map_err(OpenError::state)?;
        Generation::new(db, 0, &self.inner.databases)
    }

    /// Whether `data_dir` has a state.
    pub fn exists(data_dir: &Path) -> Result<bool, OpenError> {
        Ok(StateDirectory::new(data_dir).current()?.is_some())
    }

    pub(super) fn generation(&self) -> Arc<Generation> {
        self.inner.live.load_full()
    }

    pub(super) fn memory(&self) -> MutexGuard<'_, Memory> {
        let memory = &self.inner.memory;
        let locked = memory.try_lock_for(LOCK_PATIENCE);
        locked.unwrap_or_else(|| long_work(|| memory.lock()))
    }

    /// A volume; the memory is locked for as long as it is held.
    pub(super) fn lock_volume(&self, volume: VolumeId) -> Option<MappedMutexGuard<'_, Known>> {
        MutexGuard::try_map(self.memory(), |memory| memory.volumes.get_mut(&volume)).ok()
    }

    pub(super) fn pins(&self) -> MutexGuard<'_, Pins> {
        self.inner.pins.lock()
    }

    pub(super) fn is_lacking(&self) -> bool {
        self.inner.lacking.load(Ordering::Acquire)
    }

    pub(super) fn set_lacking(&self, lacking: bool) {
        self.inner.lacking.store(lacking, Ordering::Release);
    }

    /// The volumes that are written here and have a fence store, kept up to date.
    pub(crate) fn fenced(&self) -> Arc<ArcSwap<BTreeSet<VolumeId>>> {
        Arc::clone(&self.inner.fenced)
    }

    /// Volumes have changed: whoever asks which have a fence store must not wait for a group to be applied.
    pub(super) fn set_fenced(&self, memory: &Memory) {
        self.inner.fenced.store(Arc::new(memory.fenced()));
    }

    /// What operators have made, kept up to date.
    pub fn objects(&self) -> watch::Receiver<Arc<Objects>> {
        self.inner.objects.subscribe()
    }

    /// What operators have made, and the last entry that is applied to it.
    pub(crate) fn objects_as_of(&self) -> (Objects, Option<LogId>) {
        let memory = self.memory();
        (memory.objects.clone(), memory.applied)
    }

    pub(super) fn set_objects(&self, memory: &Memory) {
        let objects = Arc::new(memory.objects.clone());
        self.inner.objects.send_replace(objects);
    }

    /// The highest level of the items applied.
    pub fn level(&self) -> u32 {
        self.memory().level
    }

    /// The records as they are at each read: for single reads.
    pub fn view(&self) -> LiveView {
        LiveView {
            generation: self.generation(),
            applies: false,
        }
    }

    /// The records at one moment: for answers made of several reads.
    pub fn snapshot_view<R>(&self, read: impl FnOnce(&SnapshotView<'_>) -> R) -> R {
        let generation = self.generation();
        read(&SnapshotView::new(&generation))
    }

    /// The last applied entry, and the membership.
    pub fn applied(&self) -> (Option<LogId>, StoredMembership) {
        let memory = self.memory();
        (memory.applied, memory.membership.clone())
    }

    /// Index of the last entry whose effects a crash would not lose; `None`: none.
    pub fn flushed_index(&self) -> Option<u64> {
        self.inner.flushed.load(Ordering::Acquire).checked_sub(1)
    }

    /// The cluster's id, once it was formed.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.memory().cluster
    }

    /// All volumes with name and storage (secrets included). Settings, position and usage are in the replicated records.
    pub fn volumes(&self) -> Vec<v1::Volume> {
        let memory = self.memory();
        let volumes = memory.volumes.values();
        volumes.map(|known| known.record.clone()).collect()
    }

    /// One volume.
    pub fn volume(&self, volume: VolumeId) -> Option<v1::Volume> {
        self.lock_volume(volume).map(|known| known.record.clone())
    }

    /// What a volume is called in the log; its number if this node does not know it.
    pub fn name(&self, volume: VolumeId) -> String {
        let known = self.lock_volume(volume);
        known.map_or_else(|| volume.to_string(), |known| known.record.name.clone())
    }

    /// The volume of a name.
    pub fn volume_named(&self, name: &str) -> Option<v1::Volume> {
        let memory = self.memory();
        memory.named(name).map(|known| known.record.clone())
    }

    /// Whether a mirror of this name was destroyed here, so that it is not to be loaded before somebody asks for it.
    pub fn is_away(&self, name: &str) -> bool {
        let memory = self.memory();
        memory.away.contains(name) && memory.named(name).is_none()
    }

    /// Digest sums of a volume, and the position they are of.
    pub fn digest(&self, volume: VolumeId) -> Option<(Position, Sums)> {
        let known = self.lock_volume(volume)?;
        Some((known.digest.position, known.digest.sums.clone()))
    }

    /// A beat for a volume: its position and the sum of its sums as this node has them.
    pub fn beat(&self, volume: VolumeId) -> Option<v1::Beat> {
        let memory = self.memory();
        let digest = &memory.volumes.get(&volume)?.digest;
        Some(v1::Beat {
            log_index: memory.applied.map_or(0, |applied| applied.index),
            volume: volume.0,
            position: Some(digest.position.into()),
            digest: digest.total().to_le_bytes().to_vec().into(),
        })
    }

    /// The first position at which a beat did not agree with this node; `None`: all agreed.
    pub fn diverged(&self, volume: VolumeId) -> Option<Position> {
        self.lock_volume(volume)?.digest.diverged
    }

    /// How many beats agreed with this node since it started.
    pub fn beats_agreed(&self, volume: VolumeId) -> u64 {
        self.lock_volume(volume)
            .map_or(0, |known| known.digest.agreed)
    }

    /// How far a volume is.
    pub(crate) fn position(&self, volume: VolumeId) -> Option<Position> {
        Some(self.lock_volume(volume)?.digest.position)
    }

    /// How far a volume is, and its time.
    pub fn head(&self, volume: VolumeId) -> Option<(Position, UnixNanos)> {
        let digest = &self.lock_volume(volume)?.digest;
        Some((digest.position, digest.time))
    }

    /// The oldest `segments_max` segments of the deletion queue that lost their last reference before `freed_before`, and that no
    /// mirror, backup or held dump, and nobody who is shown the records at `shown`, may still need.
    pub fn deletions(
        &self,
        volume: VolumeId,
        shown: Option<Position>,
        freed_before: UnixNanos,
        segments_max: usize,
    ) -> std::io::Result<Vec<SegmentId>> {
        // Read first, so that a hold that is created during this call cannot be overlooked.
        let applied = self.position(volume);
        let retention = query::retention(&self.view(), volume).map_err(std::io::Error::other)?;
        let horizon = [
            applied,
            retention.oldest(),
            self.mirror_backup(volume).and_then(|it| it.oldest()),
            self.slots_horizon(volume),
            shown,
        ]
        .into_iter()
        .flatten()
        .min()
        .filter(|_| !Bug::EarlyDeletions.is_planted());
        let (_, end) = local::deletions_before(volume, freed_before);
        let due = match self.first_deletion(volume)? {
            Some((first, _)) if first[..] < end[..] => (first.into_vec(), end),
            _ => return Ok(Vec::new()),
        };
        let generation = self.generation();
        let mut segments = Vec::new();
        for item in generation.local_range(due).take(segments_max) {
            let (key, value) = item.map_err(io_error)?;
            // The queue is in the order of positions too. Where a wrong clock has disturbed that
            // order, this only delays the rest.
            if horizon.is_some_and(|horizon| local::decode_freed(&value) > horizon) {
                break;
            }
            segments.extend(local::deletion_segment(&key));
        }
        Ok(segments)
    }

    /// Whether a segment is in the volume's deletion queue.
    pub fn is_waiting_for_deletion(
        &self,
        volume: VolumeId,
        segment: SegmentId,
    ) -> std::io::Result<bool> {
        let generation = self.generation();
        let key = local::deletion_of(volume, segment);
        let found = generation.db.get_pinned_cf(generation.local(), key);
        Ok(found.map_err(io_error)?.is_some())
    }

    /// Length of a volume's deletion queue.
    pub fn deletions_waiting(&self, volume: VolumeId) -> u64 {
        self.lock_volume(volume).map_or(0, |known| known.waiting)
    }

    /// The last known place in the log at or before the command `seq` of a volume; `None` when the log no longer reaches
    /// back to it.
    pub fn place(&self, volume: VolumeId, seq: u64) -> std::io::Result<Option<Place>> {
        let generation = self.generation();
        let (from, _) = local::places(volume);
        let to = local::place(volume, seq.saturating_add(1));
        generation.last_place((from, to)).map_err(io_error)
    }

    /// The position up to which the recorded silence of the volume's sessions does not count.
    pub(crate) fn last_silence_discard(&self, volume: VolumeId) -> Result<Position, Corruption> {
        let key = local::silence_discarded(volume);
        let value = self.snapshot_view(|view| view.local().get(&key))?;
        Ok(value.map_or(Position::START, |it| local::decode_freed(&it)))
    }

    /// The index of the last entry that took back a demotion of the volume.
    pub(crate) fn last_take_back(&self, volume: VolumeId) -> Result<Option<u64>, Corruption> {
        let key = local::taken_back(volume);
        let Some(value) = self.snapshot_view(|view| view.local().get(&key))? else {
            return Ok(None);
        };
        let why = "not a log index";
        let index = value[..]
            .try_into()
            .map_err(|_| Corruption::Record { key, why })?;
        Ok(Some(u64::from_be_bytes(index)))
    }

    /// Forgets the places and outcomes of entries up to `index`, which are purged.
    pub fn forget_places(&self, index: u64) -> std::io::Result<()> {
        let generation = self.generation();
        let volumes: Vec<VolumeId> = self.memory().volumes.keys().copied().collect();
        let mut batch = WriteBatch::default();
        for volume in volumes {
            for item in generation.local_range(local::places(volume)) {
                let (key, value) = item.map_err(io_error)?;
                if Place::decode(&key, &value).is_some_and(|place| place.index > index) {
                    break;
                }
                batch.delete_cf(generation.local(), key);
            }
        }
        super::outcomes::forget(&generation, &mut batch, index).map_err(std::io::Error::other)?;
        generation.write(batch).map_err(io_error)
    }

    /// Makes everything applied so far durable; returns the last index that is. Blocks.
    pub fn flush(&self) -> std::io::Result<Option<u64>> {
        let generation = self.generation();
        let applied = self.memory().applied;
        generation.flush().map_err(io_error)?;
        if let Some(applied) = applied {
            self.inner
                .flushed
                .fetch_max(applied.index + 1, Ordering::AcqRel);
        }
        Ok(self.flushed_index())
    }

    /// Rewrites all records into as few bytes as they take; returns the bytes of the tables afterwards. Reads and writes go on
    /// meanwhile. Blocks, for minutes when the state is large.
    pub fn compact(&self) -> std::io::Result<u64> {
        self.flush()?;
        let generation = self.generation();
        let mut options = CompactOptions::default();
        // The last level, too: nothing else removes what was deleted long ago.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
        options.set_exclusive_manual_compaction(false);
        for family in [generation.replicated(), generation.local()] {
            let all = None::<&[u8]>;
            generation
                .db
                .compact_range_cf_opt(family, all, all, &options);
        }
        self.bytes()
    }

    /// Bytes of the tables on disk.
    pub(super) fn bytes(&self) -> std::io::Result<u64> {
        let generation = self.generation();
        let mut bytes = 0;
        for family in [generation.replicated(), generation.local()] {
            let size = generation
                .db
                .property_int_value_cf(family, LIVE_SST_FILES_SIZE);
            bytes += size.map_err(io_error)?.unwrap_or(0);
        }
        Ok(bytes)
    }

    /// A checkpoint of the state in a new directory below the data directory, and what it contains. Blocks.
    pub fn checkpoint(&self) -> Result<(PathBuf, Option<LogId>, StoredMembership), OpenError> {
        let generation = self.generation();
        let number = self.inner.checkpoints.fetch_add(1, Ordering::Relaxed);
        let path = self.inner.directory.snapshot_path(&number.to_string());
        if path.exists() {
            std::fs::remove_dir_all(&path).map_err(OpenError::io("remove an old snapshot"))?;
        }
        Checkpoint::new(&generation.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint(&path))
            .map_err(OpenError::state)?;
        // Taking it flushed the state. Only the checkpoint itself knows up to which entry.
        let mut options = Options::default();
        // Only two records are read. By default every table is opened, and a large state has more than a process may have open.
        options.set_max_open_files(16);
        let db = DB::open_cf_for_read_only(&options, &path, FAMILIES, false)
            .map_err(OpenError::state)?;
        let checkpoint = Generation::new(db, 0, &self.inner.databases)?;
        let (applied, membership) = load_applied(&checkpoint)?;
        let flushed = applied.map_or(0, |applied| applied.index + 1);
        self.inner.flushed.fetch_max(flushed, Ordering::AcqRel);
        Ok((path, applied, membership))
    }

    /// The directory of a snapshot that has not arrived completely.
    pub(crate) fn incoming_path(&self) -> PathBuf {
        self.inner.directory.incoming_path()
    }

    /// The directory in which a received snapshot is built up; it becomes the state by [`State::install`].
    pub fn receiving(&self) -> std::io::Result<PathBuf> {
        let number = self.inner.directory.next_number()?;
        let path = self.inner.directory.path(number);
        std::fs::create_dir(&path)?;
        Ok(path)
    }

    /// Makes a received state the live one; `path` is from [`State::receiving`], or a checkpoint on the same file system, which
    /// is moved. Blocks.
    pub fn install(&self, path: &Path) -> Result<(), OpenError> {
        let directory = &self.inner.directory;
        let number = match directory.number(path) {
            Some(number) => number,
            None => {
                let target = self.receiving().map_err(OpenError::io("create a state"))?;
                std::fs::rename(path, &target).map_err(OpenError::io("take over a checkpoint"))?;
                directory
                    .number(&target)
                    .expect("a directory for receiving is a state's")
            }
        };
        let path = &directory.path(number);
        // Before it is opened: RocksDB then removes files that are of no use any more, and syncs by itself what it writes.
        sync_tree(path).map_err(OpenError::io("sync the received state"))?;
        let db = open_db(path, &self.inner.sizes, &self.inner.cache, false)?;
        let generation = Generation::new(db, number, &self.inner.databases)?;
        let memory = load(&generation, self.seal())?;
        sync_directory(path)
            .and_then(|()| directory.switch(number))
            .map_err(OpenError::io("switch to the received state"))?;
        let flushed = memory.applied.map_or(0, |applied| applied.index + 1);
        let old = {
            let mut live = self.memory();
            self.set_lacking(memory.lacks_any());
            self.set_fenced(&memory);
            self.set_objects(&memory);
            self.clock().set(memory.clock);
            *live = memory;
            self.inner.flushed.store(flushed, Ordering::Release);
            self.inner.live.swap(Arc::new(generation))
        };
        self.load_shown();
        let old_path = directory.path(old.number);
        drop(old);
        if let Err(error) = std::fs::remove_dir_all(&old_path) {
            // A reader still holds it, and RocksDB writes on: the next start removes what is left.
            tracing::warn!(path = %old_path.display(), %error, "cannot remove the replaced state database yet");
        }
        Ok(())
    }
}

pub(super) fn without_wal() -> WriteOptions {
    let mut options = WriteOptions::default();
    options.disable_wal(true);
    options
}

pub(super) fn bad(what: &str, error: impl std::fmt::Display) -> OpenError {
    OpenError::State(format!("{what}: {error}"))
}

fn load_applied(generation: &Generation) -> Result<(Option<LogId>, StoredMembership), OpenError> {
    let applied = generation.local_message(local::APPLIED, "applied")?;
    let header: Option<v1::SnapshotHeader> =
        generation.local_message(local::MEMBERS, "membership")?;
    let membership = match header {
        None => StoredMembership::default(),
        Some(header) => {
            wire::stored_membership_from_wire(header.membership_log_id, header.membership)
                .map_err(|error| bad("membership", error))?
        }
    };
    Ok((applied.map(wire::log_id_from_wire), membership))
}

/// One of the records of [`local::secrets`].
fn unseal<M: Message + Default>(
    seal: &Seal,
    key: &[u8],
    value: &[u8],
    what: &str,
) -> Result<M, OpenError> {
    let plain = seal.open(key, value).map_err(|why| bad(what, why))?;
    M::decode(&*plain).map_err(|error| bad(what, error))
}

/// Reads what is kept in memory, and finishes what a crash cut off. Before anybody else reads.
fn load(generation: &Generation, seal: &Seal) -> Result<Memory, OpenError> {
    let (applied, membership) = load_applied(generation)?;
    let cluster = generation.local_array(local::CLUSTER, "cluster id")?;
    let next_volume = generation.local_array(local::NEXT_VOLUME, "next volume")?;
    let level = generation.local_array(local::LEVEL, "level")?;
    let level = level.map_or(0, u32::from_be_bytes);
    let known = levels::known();
    if level > known {
        return Err(OpenError::Upgrade { level, known });
    }
    seal.renew(&generation.db, generation.local(), &local::secrets())?;
    let (mut volumes, mut dirty) = (BTreeMap::new(), BTreeMap::new());
    for item in generation.local_range(local::volumes()) {
        let (key, value) = item.map_err(|error| bad("volumes", error))?;
        let record: v1::Volume = unseal(seal, &key, &value, "a volume")?;
        let volume = VolumeId(record.id);
        dirty.insert(volume, Dirty::load(generation, volume)?);
        let mut known = load_volume(generation, seal, record)?;
        // When it was loaded is not known any more: perhaps just now.
        known.loaded = applied.map_or(0, |applied| applied.index);
        volumes.insert(volume, known);
    }
    let mut away = BTreeSet::new();
    for item in generation.local_range(local::all_away()) {
        let (key, _) = item.map_err(|error| bad("mirrors that were destroyed", error))?;
        away.insert(String::from_utf8_lossy(&key[1..]).into_owned());
    }
    let mut made = Objects::default();
    for item in generation.local_range(local::objects()) {
        let (key, value) = item.map_err(|error| bad("objects", error))?;
        let object = unseal(seal, &key, &value, "an object")?;
        let kind = objects::kind(&object).ok_or_else(|| bad("an object", "of no known kind"))?;
        made.put(kind, object);
    }
    halves::empty_unused(generation, &volumes)?;
    super::segment_index::discard_if_stale(generation)?;
    super::outcomes::skip_unrecorded(generation, applied.map_or(0, |it| it.index + 1))?;
    // Release 0.4.0 recorded a clock for each backup.
    let of_backups = volumes.values().filter_map(|known| known.backup.clock);
    let clock = generation.local_message(local::CLOCK, "the retention clock")?;
    let clock = clock.or(of_backups.max_by_key(|it| it.time));
    Ok(Memory {
        clock,
        objects: made,
        dirty,
        applied,
        membership,
        cluster: cluster.map(u32::from_be_bytes).map(ClusterId),
        next_volume: next_volume.map_or(1, u32::from_be_bytes),
        level,
        volumes,
        away,
    })
}

fn load_sums(generation: &Generation, range: KeyRange) -> Result<Sums, OpenError> {
    let mut sums = Sums::default();
    for item in generation.local_range(range) {
        let (key, value) = item.map_err(|error| bad("digest sums", error))?;
        let (Some(bucket), Ok(sum)) = (key.last(), value.as_ref().try_into()) else {
            return Err(bad("digest sums", "a record of the wrong length"));
        };
        sums.set(*bucket, u128::from_le_bytes(sum));
    }
    Ok(sums)
}

fn load_volume(
    generation: &Generation,
    seal: &Seal,
    record: v1::Volume,
) -> Result<Known, OpenError> {
    let volume = VolumeId(record.id);
    let sums = load_sums(generation, local::sums(volume))?;
    let key = local::incoming(volume);
    let incoming = match generation.local_get(&key)? {
        None => None,
        Some(bytes) => Some(Incoming {
            record: unseal(seal, &key, &bytes, "a copy that is being loaded")?,
            sums: load_sums(generation, local::incoming_sums(volume))?,
        }),
    };
    let waiting =
        generation.local_array(&local::waiting(volume), "length of the deletion queue")?;
    let mut slots = BTreeMap::new();
    for item in generation.local_range(local::slots(volume)) {
        let (_, value) = item.map_err(|error| bad("slots", error))?;
        let slot = v1::MirrorSlot::decode(value.as_ref()).map_err(|error| bad("a slot", error))?;
        slots.insert(slot.name.clone(), slot);
    }
    let copies = generation.local_message(&local::copies(volume), "state of the copies")?;
    let place = generation.last_place(local::places(volume));
    let place = place.map_err(|error| bad("places", error))?;
    let head_key = meta_core::keys::head(volume);
    let stored_key = generation.halves.places().of(&head_key);
    let value = generation.db.get_cf(generation.replicated(), stored_key);
    let value = value.map_err(|error| bad("head", error))?;
    let mut records = BTreeMap::new();
    records.extend(value.map(|value| (head_key, value.into())));
    let head = query::head(&records, volume).map_err(|error| bad("head", error))?;
    let (position, time) = head.map_or((Position::START, UnixNanos(0)), |head| {
        (head.position, head.time)
    });
    let key = local::regions(volume);
    let regions = match generation.local_get(&key)? {
        None => v1::VolumeRegions::default(),
        Some(bytes) => unseal(seal, &key, &bytes, "a volume's regions")?,
    };
    let key = local::backup(volume);
    let backup = match generation.local_get(&key)? {
        None => v1::BackupRecord::default(),
        Some(bytes) => unseal(seal, &key, &bytes, "the record of a volume's backup")?,
    };
    Ok(Known {
        record,
        regions,
        backup,
        digest: Digest::new(position, time, sums),
        waiting: waiting.map_or(0, u64::from_be_bytes),
        queue_start: QueueStart::default(),
        placed: place.map(|place| place.index),
        slots,
        copies: copies.unwrap_or_default(),
        incoming,
        loaded: 0,
        watched: BTreeMap::new(),
        changed: Default::default(),
    })
}
