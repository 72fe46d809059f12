//! A member of a proxy group: serves objects of volumes as they lie in their buckets, from its disk if they are there.
//!
//! - `answer`: requests; `gate`: who may make them
//! - `reading`: the bytes of an answer; `buffers`: memory for them; `cache`: ranges on disk; `shares`: their eviction order; `flight`: ranges on their way; `volume`: where they come from
//! - `writeback`: segments that it takes instead of the bucket; `spool`: those on disk; `uploader`: their way into the bucket

mod answer;
mod buffers;
mod cache;
mod flight;
mod gate;
mod metrics;
mod reading;
mod shares;
mod spool;
mod uploader;
mod volume;
mod warmup;
mod writeback;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::io;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::Router;
use axum::serve::Listener;
use blockstore::StoreError;
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::task::spawn_boxed;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use self::buffers::Buffers;
pub use self::cache::Quota;
use self::cache::{Cache, Key};
use self::flight::Flight;
pub use self::gate::{Gate, Keeper, Right};
use self::metrics::Metrics;
use self::reading::{Held, ReadError};
pub use self::spool::Backlog;
use self::spool::Spool;
pub use self::uploader::Uploader;
pub use self::volume::Volume;
use self::writeback::Uploads;
use crate::ranges::{length_of, start_of};
use crate::readiness::Readiness;

/// Ranges on their way at once: so much memory they may take, and a link that is full is no faster with more.
const FLIGHTS_MAX: usize = 64;

/// More is on its way than there may be.
#[derive(Debug, thiserror::Error)]
#[error("busy")]
struct Busy;

/// See the module.
pub struct Server {
    /// By each of their names; a volume and its mirror share one.
    volumes: ArcSwap<HashMap<String, Vec<Arc<Volume>>>>,
    cache: Cache,
    /// See [`Server::set_cache_weights`].
    weights: Mutex<HashMap<String, NonZeroU32>>,
    spool: Spool,
    /// By the numbers of buckets.
    uploads: Mutex<HashMap<u128, Uploads>>,
    draining: CancellationToken,
    /// See [`crate::dirty::HOLDER`].
    holder: u64,
    buffers: Arc<Buffers>,
    flights: Mutex<HashMap<Key, Arc<Flight>>>,
    metrics: Metrics,
    registry: Registry,
    readiness: Mutex<Option<Arc<dyn Readiness>>>,
}

/// What became of a range that is wanted.
enum Begun {
    /// It is on disk.
    Here,
    /// Somebody else brings it.
    Before(Arc<Flight>),
    /// Whoever is told this brings it.
    Now(Landing),
}

/// Takes a range off the list of those on their way, also when the task that brings it panics.
struct Landing {
    server: Arc<Server>,
    key: Key,
    flight: Arc<Flight>,
}

impl Drop for Landing {
    fn drop(&mut self) {
        self.flight.end(Ok(()));
        self.server.flights.lock().remove(&self.key);
        self.flight.land();
    }
}

impl Server {
    /// Opens the cache in `directory`, with what is left there. Blocks on the disk. `registry`: also of the buckets.
    pub fn open(directory: &Path, quota: Quota, registry: Registry) -> io::Result<Arc<Self>> {
        let metrics = Metrics::new(&registry).map_err(io::Error::other)?;
        Ok(Arc::new(Self {
            volumes: ArcSwap::default(),
            cache: Cache::open(directory, quota, metrics.clone())?,
            weights: Mutex::default(),
            spool: Spool::open(directory)?,
            uploads: Mutex::default(),
            draining: CancellationToken::new(),
            holder: rand::random(),
            buffers: Arc::default(),
            flights: Mutex::default(),
            metrics,
            registry,
            readiness: Mutex::default(),
        }))
    }

    /// From now on it serves these volumes.
    pub fn set_volumes(&self, volumes: impl IntoIterator<Item = Arc<Volume>>) {
        self.volumes.store(Arc::new(by_name(volumes)));
        self.apply_weights();
    }

    /// Divides a full cache between the volumes in proportion to their weights, by volume name. A
    /// volume that is not named has the weight 1. Without any weights, the least recently used data
    /// of any volume is evicted first.
    pub fn set_cache_weights(&self, weights: HashMap<String, NonZeroU32>) {
        *self.weights.lock() = weights;
        self.apply_weights();
    }

    /// The cache knows volumes by their buckets, which change with a promotion.
    fn apply_weights(&self) {
        let weights = self.weights.lock();
        let mut by_bucket = BTreeMap::new();
        if !weights.is_empty() {
            for volume in self.volumes.load().values().flatten() {
                let weight = weights.get(&volume.name).map_or(1, |weight| weight.get());
                by_bucket.insert(volume.bucket_number(), weight);
            }
        }
        self.cache.set_weights(&by_bucket);
    }

    /// Serves `new` in place of `old`, and leaves the other volumes as they are.
    pub fn replace_volume(&self, old: &Arc<Volume>, new: &Arc<Volume>) {
        self.volumes.rcu(|volumes| {
            let mut next = by_name([Arc::clone(new)]);
            for (name, known) in volumes.iter() {
                for kept in known.iter().filter(|known| !Arc::ptr_eq(known, old)) {
                    next.entry(name.clone()).or_default().push(Arc::clone(kept));
                }
            }
            next
        });
        self.apply_weights();
    }

    /// Sets what `/ready` reports. Until then the server is always ready.
    pub fn set_readiness(&self, readiness: Arc<dyn Readiness>) {
        *self.readiness.lock() = Some(readiness);
    }

    fn unready(&self) -> Option<&'static str> {
        match self.draining.is_cancelled() {
            true => Some("the proxy is stopping"),
            false => self.readiness.lock().as_ref()?.unready(),
        }
    }

    /// Bytes that are on disk.
    pub fn cached_bytes(&self) -> u64 {
        self.cache.bytes()
    }

    /// Serves until `stop`. The only place where connections are accepted.
    pub async fn serve<L: Listener<Addr: fmt::Debug>>(
        self: Arc<Self>,
        listener: L,
        stop: CancellationToken,
    ) -> io::Result<()> {
        let router = Router::new().fallback(answer::answer).with_state(self);
        axum::serve(listener, router)
            .with_graceful_shutdown(stop.cancelled_owned())
            .await
    }

    /// Everything that is counted, in Prometheus' text format.
    fn shown_metrics(&self) -> String {
        let backlog = self.backlog();
        self.metrics.dirty_bytes.set(backlog.bytes as i64);
        self.metrics.dirty_seconds.set(backlog.age.as_secs() as i64);
        prometheus::TextEncoder::new()
            .encode_to_string(&self.registry.gather())
            .unwrap_or_else(|error| format!("# {error}\n"))
    }

    /// Finds a range on disk or on its way, or begins to fetch it: one fetch is for all who want it.
    async fn hold(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        segment: SegmentId,
        range: u32,
    ) -> Result<Held, ReadError> {
        let key = Key {
            bucket: volume.bucket_number(),
            segment,
            range,
        };
        loop {
            if let Some(flight) = self.find_flight(volume, key)? {
                return Ok(Held::Arriving(flight));
            }
            let server = Arc::clone(self);
            let found = tokio::task::spawn_blocking(move || server.cache.find(&key)).await;
            // One that can't be read is no longer listed, and is fetched.
            if let Some((file, object_bytes)) = found.map_err(io::Error::other)? {
                return Ok(Held::Disk {
                    file: Arc::new(file),
                    object_bytes,
                });
            }
        }
    }

    /// `None`: the range is on disk. A range leaves the list of those on their way after it came onto the disk's.
    fn find_flight(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        key: Key,
    ) -> Result<Option<Arc<Flight>>, Busy> {
        Ok(match self.take_off(key)? {
            Begun::Here => None,
            Begun::Before(flight) => Some(flight),
            Begun::Now(landing) => {
                let flight = Arc::clone(&landing.flight);
                // A task of its own: a reader that goes away leaves the others their bytes.
                spawn_boxed(bring(landing, Arc::clone(volume)));
                Some(flight)
            }
        })
    }

    fn take_off(self: &Arc<Self>, key: Key) -> Result<Begun, Busy> {
        let mut flights = self.flights.lock();
        if let Some(flight) = flights.get(&key) {
            return Ok(Begun::Before(Arc::clone(flight)));
        }
        if self.cache.contains(&key) {
            return Ok(Begun::Here);
        }
        if flights.len() >= FLIGHTS_MAX {
            return Err(Busy);
        }
        let flight = Arc::new(Flight::new());
        flights.insert(key, Arc::clone(&flight));
        Ok(Begun::Now(Landing {
            server: Arc::clone(self),
            key,
            flight,
        }))
    }

    /// Keeps a range that a mount has just stored in the bucket. Whether its bytes are what they say.
    async fn take(
        self: &Arc<Self>,
        volume: Arc<Volume>,
        (segment, range): (SegmentId, u32),
        bytes: Bytes,
        object_bytes: u64,
    ) -> Result<bool, ReadError> {
        let key = Key {
            bucket: volume.bucket_number(),
            segment,
            range,
        };
        let server = Arc::clone(self);
        let taken = tokio::task::spawn_blocking(move || {
            if !volume.is_sound(segment, range, &bytes, object_bytes) {
                return Ok(false);
            }
            server.keep(key, bytes, object_bytes)?;
            Ok(true)
        });
        taken.await.map_err(io::Error::other)?
    }

    /// Puts a sound range into the cache, unless it is there or on its way. Blocks on the disk.
    fn keep(self: &Arc<Self>, key: Key, bytes: Bytes, object_bytes: u64) -> Result<(), Busy> {
        if let Begun::Now(landing) = self.take_off(key)? {
            landing.flight.take(object_bytes, bytes.clone());
            landing.flight.end(Ok(()));
            self.cache.keep(key, object_bytes, &bytes);
        }
        Ok(())
    }

    /// Brings a range from the spool, or else from the bucket.
    async fn fetch(
        self: &Arc<Self>,
        volume: &Arc<Volume>,
        key: &Key,
        flight: &Flight,
    ) -> Result<(), StoreError> {
        match self.read_dirty(volume, key.segment).await {
            Ok(Some(object)) => {
                let (start, object_bytes) = (start_of(key.range), object.len() as u64);
                let end = start + length_of(key.range, object_bytes);
                if start < end {
                    flight.take(object_bytes, object.slice(start as usize..end as usize));
                }
                return Ok(());
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(segment = key.segment.0, %error, "a dirty segment can't be read")
            }
        }
        let _timer = self.metrics.fetch_seconds.start_timer();
        self.metrics.fetches.inc();
        volume.fetch(key.segment, key.range, flight).await
    }

    /// Drops what is here of a segment: somebody found it to be wrong.
    async fn forget(self: &Arc<Self>, volume: &Volume, segment: SegmentId) {
        tracing::warn!(
            volume = volume.name,
            segment = segment.0,
            "a client reported corrupt data in this segment; it will be fetched again"
        );
        let (server, bucket) = (Arc::clone(self), volume.bucket_number());
        let forgotten =
            tokio::task::spawn_blocking(move || server.cache.forget(bucket, segment)).await;
        if let Err(error) = forgotten {
            tracing::error!(%error, "cannot remove a segment from the cache");
        }
    }
}

fn by_name(volumes: impl IntoIterator<Item = Arc<Volume>>) -> HashMap<String, Vec<Arc<Volume>>> {
    let mut by_name: HashMap<String, Vec<_>> = HashMap::new();
    for volume in volumes {
        for name in volume.names() {
            let known = by_name.entry(name.to_owned()).or_default();
            if !known.iter().any(|known| Arc::ptr_eq(known, &volume)) {
                known.push(Arc::clone(&volume));
            }
        }
    }
    by_name
}

/// Fetches a range, passes it on, and keeps it if it is sound.
async fn bring(landing: Landing, volume: Arc<Volume>) {
    let Landing {
        server,
        key,
        flight,
    } = &landing;
    let fetched = server.fetch(&volume, key, flight).await;
    let complete = fetched.is_ok();
    flight.end(fetched);
    let Some((bytes, object_bytes)) = flight.whole().filter(|_| complete) else {
        return;
    };
    let kept = tokio::task::spawn_blocking(move || {
        let Landing { server, key, .. } = &landing;
        match volume.is_sound(key.segment, key.range, &bytes, object_bytes) {
            true => server.cache.keep(*key, object_bytes, &bytes),
            false => server.metrics.unsound.inc(),
        }
    });
    if let Err(error) = kept.await {
        tracing::error!(%error, "cannot cache a range");
    }
}
