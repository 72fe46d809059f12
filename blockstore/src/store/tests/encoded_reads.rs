//! What a read of a compressed or encrypted frame waits for.

use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use object_store::throttle::{ThrottleConfig, ThrottledStore};

use super::cache::{assert_reads_without_blocking, directory_on_disk, files, options};
use super::codec::{encoders, key, over, prose};
use super::*;
use crate::segment::codec::FrameEncoder;
use crate::segment::layout::PAGE_BYTES;
use crate::segment::page::Compression;
use crate::store::nearby::{Dirty, Near, Nearby, Part};

const ROUND_TRIP: Duration = Duration::from_millis(100);

fn encrypting(compression: Compression) -> FrameEncoder {
    let key = Some(key());
    FrameEncoder { compression, key }
}

async fn put(rig: &Rig, encoder: &FrameEncoder, id: u64, data: &Bytes) -> FrameNumber {
    let writer = over(rig, encoder, bare());
    let built = writer.build(SegmentId(id), vec![vec![data.clone()]]).await;
    let (built, numbers) = built.unwrap();
    writer.put(built).await.unwrap();
    numbers[0]
}

#[tokio::test(start_paused = true)]
async fn first_reads_in_the_segments_of_a_file_do_not_wait_for_each_other() {
    let data = prose(8 * PAGE_BYTES + 99, 1);
    for (compression, round_trips) in [(Compression::None, 1), (Compression::Lz4, 2)] {
        let (rig, encoder) = (Rig::new(1, Rates::default()), encrypting(compression));
        let mut reads = Vec::new();
        for id in 1..=8 {
            let frame = put(&rig, &encoder, id, &data).await;
            reads.push(range(id, frame, id as usize * PAGE_BYTES, 99));
        }
        let link = ThrottleConfig {
            wait_get_per_call: ROUND_TRIP,
            ..Default::default()
        };
        let slow = Arc::new(ThrottledStore::new(Arc::clone(&rig.failing), link));
        let bucket = Bucket::over_store(slow, "vol", &bare()).unwrap();
        let store = SegmentStore::encoding(bucket, VOLUME, encoder, bare()).unwrap();
        let begun = tokio::time::Instant::now();
        let found = join_all(reads.iter().map(|at| store.read(*at))).await;
        let took = begun.elapsed().as_millis() / ROUND_TRIP.as_millis();
        assert_eq!(took, round_trips, "{compression:?}");
        for (at, found) in reads.iter().zip(found) {
            assert_eq!(found.unwrap(), data[at.offset as usize..][..99]);
        }
    }
}

#[tokio::test]
async fn frames_that_are_not_where_they_were_predicted_count_as_sound() {
    let (rig, data) = (Rig::new(1, Rates::default()), prose(9 * PAGE_BYTES, 1));
    // The volume was compressed once, and an earlier release wrote longer pages.
    for (id, compression, coarse) in [(1, Compression::Zstd, false), (2, Compression::None, true)] {
        let writer = over(&rig, &encrypting(compression), bare());
        let mut builder = writer.builder(SegmentId(id));
        builder.coarse = coarse;
        let frames = [(); 2].map(|()| builder.add_frame(vec![data.clone()]).unwrap());
        writer.put(builder.finish()).await.unwrap();
        for (frame, page) in frames
            .into_iter()
            .flat_map(|it| (1..9).map(move |n| (it, n)))
        {
            let reader = over(&rig, &encrypting(Compression::None), bare());
            let at = page * PAGE_BYTES;
            let found = reader.read(range(id, frame, at, 4096)).await.unwrap();
            assert!(found == data[at..at + 4096], "page {page} of segment {id}");
            assert_eq!(reader.metrics().corrupt_pages.get(), 0);
        }
    }
}

#[tokio::test]
async fn a_cached_head_and_predicted_pages_are_read_after_a_restart_without_the_bucket() {
    let (rig, encoder) = (Rig::new(1, Rates::default()), encrypting(Compression::None));
    let (directory, data) = (directory_on_disk(), noise(8 * PAGE_BYTES, 1));
    let frame = put(&rig, &encoder, 1, &data).await;
    for is_down in [false, true] {
        rig.failing.set_down(is_down);
        let store = over(&rig, &encoder, options(directory.path(), 1 << 30));
        store.flush_cache().await;
        for at in [5 * PAGE_BYTES, 0] {
            let found = store.read(range(1, frame, at, 4096)).await.unwrap();
            assert!(found == data[at..at + 4096]);
        }
        store.flush_cache().await;
    }
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn cached_frames_are_read_without_a_task_and_damage_is_fetched_again() {
    // Noise is stored as it is on a volume that only compresses.
    let contents = [prose(9 * PAGE_BYTES + 7, 1), noise(9 * PAGE_BYTES + 7, 2)];
    for (encoder, data) in encoders()
        .iter()
        .flat_map(|it| contents.iter().map(move |data| (it, data)))
    {
        let (directory, rig) = (directory_on_disk(), Rig::new(1, Rates::default()));
        let frame = put(&rig, encoder, 1, data).await;
        let store = over(&rig, encoder, options(directory.path(), 1 << 30));
        let read = |at, length| store.read(range(1, frame, at, length));
        assert!(read(0, data.len()).await.unwrap() == data);
        store.flush_cache().await;
        for page in 0..9 {
            let (at, length) = (page * PAGE_BYTES + 7, PAGE_BYTES);
            let found = read(at, length).now_or_never();
            assert_reads_without_blocking(&store);
            let found = found.unwrap_or_else(|| panic!("page {page} of {encoder:?} waits"));
            assert!(found.unwrap() == data[at..at + length]);
        }
        let file = files(directory.path()).remove(0);
        let mut damaged = std::fs::read(&file).unwrap();
        let middle = damaged.len() / 2;
        damaged[middle] ^= 1;
        std::fs::write(file, damaged).unwrap();
        for at in (0..data.len()).step_by(PAGE_BYTES) {
            let length = PAGE_BYTES.min(data.len() - at);
            assert!(read(at, length).await.unwrap() == data[at..at + length]);
        }
        assert_eq!(store.metrics().corrupt_cache_files.get(), 1, "{encoder:?}");
    }
}

#[tokio::test]
async fn hot_data_of_an_encoded_frame_is_decoded_twice_at_most() {
    let data = prose(9 * PAGE_BYTES, 1);
    for encoder in [Compression::None, Compression::Zstd].map(encrypting) {
        let (directory, rig) = (directory_on_disk(), Rig::new(1, Rates::default()));
        let frame = put(&rig, &encoder, 1, &data).await;
        let with_memory = StoreOptions {
            memory_cache_bytes: 64 << 20,
            ..options(directory.path(), 1 << 30)
        };
        let store = over(&rig, &encoder, with_memory);
        // A large download is left to the disk tier.
        store.read(range(1, frame, 0, data.len())).await.unwrap();
        store.flush_cache().await;
        let mut hits = Vec::new();
        for _ in 0..3 {
            let found = store.read(range(1, frame, 0, 3 * PAGE_BYTES)).await;
            assert!(found.unwrap() == data[..3 * PAGE_BYTES]);
            hits.push(store.metrics().disk_hits.get());
        }
        assert!(hits[0] > 0 && hits[1] == hits[2], "{hits:?}");
    }
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn encrypted_blocks_are_read_across_cache_files_and_verified_by_their_tags() {
    let (rig, encoder) = (Rig::new(1, Rates::default()), encrypting(Compression::None));
    let (directory, data) = (directory_on_disk(), noise(40 * PAGE_BYTES + 7, 1));
    let with_uploads = StoreOptions {
        cache_uploads: true,
        ..options(directory.path(), 1 << 30)
    };
    let store = over(&rig, &encoder, with_uploads);
    let (built, frames) = store
        .build(SegmentId(1), vec![vec![data.clone()]])
        .await
        .unwrap();
    store.put(built).await.unwrap();
    store.flush_cache().await;
    store.read(range(1, frames[0], 0, 1)).await.unwrap();
    let cached = files(directory.path());
    assert_eq!(cached.len(), 2);
    for file in cached {
        // This is the checksum of the file's first page.
        let mut content = std::fs::read(&file).unwrap();
        content[60] ^= 1;
        std::fs::write(file, content).unwrap();
    }
    let at = 26 * PAGE_BYTES + 5;
    let found = store
        .read(range(1, frames[0], at, data.len() - at))
        .now_or_never();
    assert_reads_without_blocking(&store);
    assert!(found.expect("the read needs no task").unwrap() == data[at..]);
}

#[tokio::test]
async fn the_small_files_of_a_segment_take_a_few_gets_in_any_order() {
    const FILES: usize = 101;
    let length = |n: usize| 5000 + n + usize::from(n % 5 == 3) * 100_000;
    let contents: Vec<Bytes> = (0..FILES).map(|n| noise(length(n), n as u64 + 1)).collect();
    for encoder in [FrameEncoder::default(), encrypting(Compression::None)] {
        let rig = Rig::new(1, Rates::default());
        let writer = over(&rig, &encoder, bare());
        let frames = contents.iter().map(|data| vec![data.clone()]).collect();
        let (built, frames) = writer.build(SegmentId(1), frames).await.unwrap();
        writer.put(built).await.unwrap();
        // In order, shuffled and backwards.
        for step in [1, 37, FILES - 1] {
            let reader = over(&rig, &encoder, StoreOptions::default());
            let before = rig.failing.gets().0;
            for n in (0..FILES).map(|n| n * step % FILES) {
                let found = reader.read(range(1, frames[n], 0, length(n))).await;
                assert!(found.unwrap() == contents[n], "file {n}");
            }
            let gets = rig.failing.gets().0 - before;
            assert!(gets <= 10, "{gets} GETs in steps of {step}, {encoder:?}");
        }
    }
}

/// A proxy that has all objects, and rejects a range that begins beyond the end.
#[derive(Debug)]
struct Proxy(Bucket);

impl Nearby for Proxy {
    fn is_there(&self) -> bool {
        true
    }

    fn get<'a>(
        &'a self,
        segment: SegmentId,
        part: &'a Part,
        bucket: BoxFuture<'a, bool>,
    ) -> BoxFuture<'a, Option<Near>> {
        Box::pin(async move {
            let bytes = part.get(&self.0, &segment.object_name()).await.unwrap();
            if bytes.is_empty() {
                bucket.await;
                return None;
            }
            // The head must not arrive before the prediction has been sent.
            tokio::time::sleep(ROUND_TRIP).await;
            Some(Near { bytes, givers: 1 })
        })
    }

    fn accuse(&self, _: SegmentId, _: u64) {
        panic!("its data is sound");
    }

    fn keep(&self, _: SegmentId, _: &[Bytes]) {}

    fn hand_over<'a>(&'a self, _: SegmentId, _: &'a [Bytes]) -> BoxFuture<'a, bool> {
        Box::pin(async { false })
    }

    fn find_dirty<'a>(&'a self, _: SegmentId, _: &'a Part, _: u32) -> BoxFuture<'a, Dirty> {
        Box::pin(async { Dirty::Never })
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_prediction_is_neither_awaited_nor_repeated() {
    let (rig, data) = (
        Rig::new(1, Rates::default()),
        Bytes::from(vec![7; 9 * PAGE_BYTES]),
    );
    let mut reads = Vec::new();
    for id in 1..=2 {
        let frame = put(&rig, &encrypting(Compression::Zstd), id, &data).await;
        reads.push(range(id, frame, 8 * PAGE_BYTES, 99));
    }
    let copy = Bucket::over_store(Arc::clone(&rig.memory) as _, "vol", &bare()).unwrap();
    let nearby = Some(Arc::new(Proxy(copy)) as _);
    let store = over(
        &rig,
        &encrypting(Compression::None),
        StoreOptions { nearby, ..bare() },
    );
    rig.failing.set_down(true);
    assert_eq!(store.read(reads[0]).await.unwrap(), data[..99]);
    rig.failing.set_down(false);
    let before = rig.failing.gets().0;
    assert_eq!(store.read(reads[1]).await.unwrap(), data[..99]);
    assert_eq!(rig.failing.gets().0, before);
}
