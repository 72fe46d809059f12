//! Read-ahead over a bucket with latency and a limit for each connection, in simulated time.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{join_all, poll_immediate};
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use parking_lot::Mutex;

use super::*;
use crate::{DiskCacheOptions, ReadAhead, ReadAheadOptions};

const MIB: u64 = 1 << 20;

/// Milliseconds to the first byte, and nanoseconds for each byte, of a near, a usual and a far bucket.
const LINKS: [(u64, u64); 3] = [(2, 2), (25, 11), (100, 33)];

/// One file, which is stored in segments of equal size and content.
struct File {
    rig: Rig,
    data: Bytes,
    frame: FrameNumber,
    size: u64,
    first_segment: u64,
}

impl File {
    async fn new(size: u64, segment_bytes: u64) -> Self {
        let rig = Rig::new(1, Rates::default());
        let (writer, data) = (rig.store(bare()), noise(segment_bytes as usize, 1));
        let mut frame = FrameNumber(0);
        for id in 1..=size / segment_bytes {
            let (built, numbers) = segment(id, std::slice::from_ref(&data));
            writer.put(built).await.unwrap();
            frame = numbers[0];
        }
        Self {
            rig,
            data,
            frame,
            size,
            first_segment: 1,
        }
    }

    /// A store with empty caches and `memory` bytes, divided as in a mount.
    fn store(&self, link: (u64, u64), memory: u64) -> Arc<SegmentStore> {
        self.store_with(link, memory, None)
    }

    fn store_with(
        &self,
        (millis, nanos): (u64, u64),
        memory: u64,
        disk_cache: Option<DiskCacheOptions>,
    ) -> Arc<SegmentStore> {
        let link = ThrottleConfig {
            wait_get_per_call: Duration::from_millis(millis),
            wait_get_per_byte: Duration::from_nanos(nanos),
            ..Default::default()
        };
        let options = StoreOptions {
            memory_cache_bytes: memory,
            prefetch_bytes_max: memory / 3 * 2,
            downloads_max: 128,
            disk_cache,
            ..Default::default()
        };
        let slow = ThrottledStore::new(Arc::clone(&self.rig.failing), link);
        let bucket = Bucket::over_store(Arc::new(slow), "vol", &options).unwrap();
        SegmentStore::over(bucket, VOLUME, options).unwrap()
    }

    fn locate(&self, bytes: Range<u64>) -> Vec<FrameRange> {
        let each = self.data.len() as u64;
        let part = |n: u64| {
            let (from, to) = (bytes.start.max(n * each), bytes.end.min((n + 1) * each));
            range(
                self.first_segment + n,
                self.frame,
                (from % each) as usize,
                (to - from) as usize,
            )
        };
        (bytes.start / each..bytes.end.div_ceil(each))
            .map(part)
            .collect()
    }

    /// Reads as the file system client does, and checks the bytes.
    async fn read(&self, store: &SegmentStore, window: &Mutex<ReadAhead>, bytes: Range<u64>) {
        let locate = |ahead| Ok(self.locate(ahead));
        store.read_ahead(
            &mut window.lock(),
            (bytes.clone(), self.size),
            128 * MIB,
            locate,
        );
        for part in self.locate(bytes.clone()) {
            let mut read = std::pin::pin!(store.read(part));
            let read = match poll_immediate(&mut read).await {
                Some(read) => read,
                None => {
                    store.note_wait(&mut window.lock(), bytes.start, &part);
                    read.await
                }
            };
            assert!(read.unwrap() == self.data[part.offset as usize..][..part.length as usize]);
        }
    }

    /// Reads `bytes` in order. Returns how many requests of 1 MiB would have taken as long.
    async fn scan(
        &self,
        (store, link): (&SegmentStore, (u64, u64)),
        window: &Mutex<ReadAhead>,
        bytes: Range<u64>,
    ) -> u64 {
        let begun = tokio::time::Instant::now();
        for at in bytes.step_by(MIB as usize) {
            self.read(store, window, at..at + MIB).await;
            // Releases run in tasks of their own.
            tokio::task::yield_now().await;
        }
        // Each of the two timers is rounded up to a millisecond.
        let round_trip = Duration::from_millis(2 + link.0 + (link.1 * MIB).div_ceil(1_000_000));
        begun.elapsed().as_millis().div_ceil(round_trip.as_millis()) as u64
    }
}

fn window() -> Mutex<ReadAhead> {
    Mutex::new(ReadAhead::new(ReadAheadOptions::default()))
}

#[tokio::test(start_paused = true)]
async fn a_sequential_read_fills_any_link_and_fetches_nothing_twice() {
    let file = File::new(192 * MIB, 4 * MIB).await;
    for link in LINKS {
        let (store, before) = (file.store(link, 300 * MIB), file.rig.failing.gets().1);
        let round_trips = file.scan((&store, link), &window(), 0..file.size).await;
        assert!(round_trips <= 10, "{round_trips} on {link:?}");
        let fetched = file.rig.failing.gets().1 - before;
        assert!(
            fetched < file.size + file.size / 500,
            "{fetched} on {link:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn files_that_are_read_whole_take_one_round_trip_and_headers_soon_waste_nothing() {
    let (mut file, link) = (File::new(120 * MIB, 4 * MIB).await, LINKS[1]);
    let store = file.store(link, 300 * MIB);
    file.size = 12 * MIB;
    for n in 0..4 {
        file.first_segment = 1 + 3 * n;
        let round_trips = file.scan((&store, link), &window(), 0..file.size).await;
        assert_eq!(round_trips == 1, n > 0, "{round_trips} for file {n}");
    }
    let mut wasted = 0;
    for n in 4..10 {
        file.first_segment = 1 + 3 * n;
        let before = store.metrics().prefetched_bytes.get();
        file.read(&store, &window(), 0..4096).await;
        wasted = store.metrics().prefetched_bytes.get() - before;
    }
    assert!(wasted <= 192 << 10, "{wasted}");
}

#[tokio::test]
async fn a_shuffled_read_of_a_region_that_fits_the_disk_cache_finds_later_runs_there() {
    const RUN: u64 = 5 * MIB;
    let file = File::new(32 * RUN, 4 * MIB).await;
    let starts = Vec::from_iter((0..32).map(|n| n * 13 % 32 * RUN));
    let mut counts = Vec::new();
    for cache_bytes in [2 * file.size, 8 * file.size] {
        let directory = tempfile::tempdir().unwrap();
        let disk = DiskCacheOptions {
            free_space_ratio: 0.0,
            ..DiskCacheOptions::new(directory.path(), cache_bytes)
        };
        let store = file.store_with((0, 0), 300 * MIB, Some(disk));
        let (window, before) = (window(), file.rig.failing.gets().1);
        let mut cached_runs = 0;
        for &start in &starts {
            let disk = store.shared.disk.as_ref().unwrap();
            let parts = file.locate(start..start + RUN);
            let is_cached = |at: &FrameRange| disk.has_all(at.segment, at.frame, at.pages());
            cached_runs += usize::from(parts.iter().all(is_cached));
            for at in (start..start + RUN).step_by(MIB as usize) {
                file.read(&store, &window, at..at + MIB).await;
                store.flush_cache().await;
            }
        }
        counts.push(cached_runs);
        let fetched = file.rig.failing.gets().1 - before;
        assert!(fetched < file.size + file.size / 8, "{fetched}");
    }
    // Ordinary read-ahead reaches into some runs, too.
    assert!(counts[1] >= counts[0] + 3, "cached runs: {counts:?}");
}

#[tokio::test(start_paused = true)]
async fn sixty_four_readers_stay_within_the_memory_budget() {
    const READERS: u64 = 64;
    const STEP: u64 = 128 << 10;
    let (file, memory) = (File::new(READERS * 4 * MIB, 2 * MIB).await, 32 * MIB);
    let (store, peak) = (file.store(LINKS[1], memory), AtomicU64::new(0));
    let (file, store, peak) = (&file, &store, &peak);
    let reader = |n: u64| async move {
        let window = window();
        for at in (n * 4 * MIB..(n + 1) * 4 * MIB).step_by(STEP as usize) {
            file.read(store, &window, at..at + STEP).await;
            let cached = store.metrics().memory_bytes.get() as u64;
            peak.fetch_max(cached + file.rig.failing.live_bytes(), Ordering::Relaxed);
            // Some readers are slow, and leave their read-ahead unread for long.
            tokio::time::sleep(Duration::from_millis(n % 4 * 100)).await;
        }
    };
    join_all((0..READERS).map(reader)).await;
    let peak = peak.load(Ordering::Relaxed);
    // The response to each read in progress comes on top.
    assert!(peak <= memory + READERS * STEP, "{peak}");
    assert!(peak > memory / 2, "{peak}");
    assert!(store.metrics().prefetched_bytes.get() > file.size / 2);
    let fetched = file.rig.failing.gets().1;
    assert!(fetched < file.size * 3 / 2, "{fetched}");
}

#[tokio::test(start_paused = true)]
async fn the_responses_to_many_large_reads_stay_within_the_memory_budget() {
    let (file, memory) = (File::new(128 * MIB, 4 * MIB).await, 48 * MIB);
    let (store, peak) = (file.store(LINKS[1], memory), AtomicU64::new(0));
    let (file, store, peak) = (&file, &store, &peak);
    let reader = |n: u64| async move {
        let at = file.locate(n * MIB..(n + 1) * MIB)[0];
        let read = store.read(at).await.unwrap();
        assert!(read == file.data[at.offset as usize..][..MIB as usize]);
        let cached = store.metrics().memory_bytes.get() as u64;
        peak.fetch_max(cached + file.rig.failing.live_bytes(), Ordering::Relaxed);
    };
    join_all((0..128).map(reader)).await;
    let peak = peak.load(Ordering::Relaxed);
    assert!((memory / 2..=memory).contains(&peak), "{peak}");
}

#[tokio::test(start_paused = true)]
async fn read_ahead_that_nobody_reads_frees_its_budget_and_stays_cached() {
    let file = File::new(16 * MIB, 4 * MIB).await;
    let store = file.store(LINKS[1], 18 * MIB);
    let budget = store.read_ahead_bytes();
    store.prefetch(file.locate(0..12 * MIB));
    // The last segment fits only when the connections of the others need no memory any more.
    assert_ne!(store.read_ahead_bytes(), 0);
    tokio::time::sleep(Duration::from_secs(1)).await;
    store.prefetch(file.locate(0..12 * MIB));
    assert_eq!(store.read_ahead_bytes(), 0);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(store.read_ahead_bytes(), budget);
    assert_eq!(file.rig.failing.live_bytes(), 0);
    file.rig.failing.set_down(true);
    for part in file.locate(0..12 * MIB) {
        assert!(store.read(part).await.unwrap() == file.data);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_prefetch_does_not_fail_a_later_read() {
    let file = File::new(MIB, MIB).await;
    let store = file.store(LINKS[0], 16 * MIB);
    file.rig.failing.set_down(true);
    store.prefetch(file.locate(0..MIB));
    let whole = file.locate(0..MIB)[0];
    store.read(whole).await.unwrap_err();
    file.rig.failing.set_down(false);
    assert!(store.read(whole).await.unwrap() == file.data);
}

#[tokio::test(start_paused = true)]
async fn a_read_behind_queued_read_ahead_fails_in_time_when_the_bucket_is_down() {
    let file = File::new(12 * MIB, MIB).await;
    let options = StoreOptions {
        downloads_max: 1,
        ..Default::default()
    };
    let (deadline, store) = (options.deadline, file.rig.store(options));
    file.rig.failing.set_down(true);
    let parts = file.locate(0..file.size);
    store.prefetch(parts.clone());
    let read = tokio::time::timeout(deadline * 3, store.read(parts[11])).await;
    assert_eq!(read.unwrap().unwrap_err().kind(), crate::Kind::Unavailable);
}

#[tokio::test]
async fn a_small_file_is_left_to_its_first_read_and_unknown_extents_are_reported_once() {
    let file = File::new(50_000, 50_000).await;
    let store = file.store((0, 0), 16 * MIB);
    file.read(&store, &window(), 0..8192).await;
    assert_eq!(store.metrics().prefetched_bytes.get(), 0);
    let window = window();
    let unknown = |read| {
        store.read_ahead(&mut window.lock(), (read, 100 * MIB), 8 * MIB, |range| {
            assert!(range.start < range.end);
            Err(10)
        })
    };
    assert_eq!([0..MIB, 0..MIB].map(unknown), [Some(MIB), None]);
}

#[tokio::test]
async fn only_the_start_of_a_large_file_is_cached_when_it_is_written() {
    let rig = Rig::new(1, Rates::default());
    let (store, data) = (rig.store(StoreOptions::default()), noise(200_000, 1));
    for (id, offset, gets) in [(1, 0, 0), (2, 1 << 30, 1), (3, 1 << 30, 1)] {
        if id == 3 {
            store.cache_large_writes();
        }
        let (built, numbers) = segment(id, std::slice::from_ref(&data));
        store.put_for_file(built, offset).await.unwrap();
        let read = store.read(range(id, numbers[0], 0, data.len())).await;
        assert!(read.unwrap() == data);
        assert_eq!(rig.failing.gets().0, gets, "segment {id}");
    }
}
