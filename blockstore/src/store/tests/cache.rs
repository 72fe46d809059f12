//! The disk tier: kept over a restart, verified, bounded.

use std::fs::File;
use std::path::{Path as FsPath, PathBuf};
use std::time::Duration;

use super::*;
use crate::DiskCacheOptions;
use crate::segment::layout::PAGE_BYTES;

pub(super) fn options(directory: &FsPath, bytes_max: u64) -> StoreOptions {
    StoreOptions {
        memory_cache_bytes: 0,
        cache_uploads: false,
        disk_cache: Some(DiskCacheOptions {
            free_space_ratio: 0.0,
            ..DiskCacheOptions::new(directory, bytes_max)
        }),
        ..Default::default()
    }
}

pub(super) fn files(directory: &FsPath) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            found.extend(files(&entry.path()));
        } else if entry.file_name() != "lock" {
            found.push(entry.path());
        }
    }
    found
}

#[tokio::test]
async fn it_survives_a_restart_and_serves_while_the_bucket_is_down() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let frames = [noise(3 * PAGE_BYTES + 5, 1), noise(200, 2)];
    let (built, numbers) = segment(1, &frames);
    let store = rig.store(options(directory.path(), 1 << 30));
    store.put(built).await.unwrap();
    for (number, data) in numbers.iter().zip(&frames) {
        assert_eq!(
            store.read(range(1, *number, 0, data.len())).await.unwrap(),
            data
        );
    }
    store.flush_cache().await;
    drop(store);
    rig.failing.set_down(true);
    let store = rig.store(options(directory.path(), 1 << 30));
    store.flush_cache().await;
    for (number, data) in numbers.iter().zip(&frames) {
        assert_eq!(
            store.read(range(1, *number, 0, data.len())).await.unwrap(),
            data
        );
        assert_eq!(
            store.read(range(1, *number, 100, 50)).await.unwrap(),
            data.slice(100..150)
        );
    }
    assert_eq!(store.metrics().disk_hits.get(), 4 + 1 + 1 + 1);
}

#[tokio::test]
async fn small_files_read_in_another_order_than_written_come_with_a_few_gets_and_stay() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    // Every tenth one has several pages.
    let length = |n: usize| 3000 + n + usize::from(n % 10 == 3) * 3 * PAGE_BYTES;
    let frames: Vec<Bytes> = (0..101).map(|n| noise(length(n), n as u64 + 1)).collect();
    let (built, numbers) = segment(1, &frames);
    let with_memory = || StoreOptions {
        memory_cache_bytes: 64 << 20,
        ..options(directory.path(), 1 << 30)
    };
    let store = rig.store(with_memory());
    store.put(built).await.unwrap();
    let read_all = async |store: &SegmentStore| {
        for n in (0..frames.len()).map(|n| n * 37 % frames.len()) {
            let whole = range(1, numbers[n], 0, frames[n].len());
            assert_eq!(store.read(whole).await.unwrap(), frames[n], "{n}");
        }
    };
    read_all(&store).await;
    let (gets, bytes) = rig.failing.gets();
    let stored: usize = frames.iter().map(Bytes::len).sum();
    assert!(gets <= 3, "{gets} GETs");
    assert!(bytes < stored as u64 * 3 / 2, "{bytes} of {stored} bytes");
    store.flush_cache().await;
    drop(store);
    rig.failing.set_down(true);
    let store = rig.store(with_memory());
    store.flush_cache().await;
    read_all(&store).await;
}

#[tokio::test]
async fn small_files_that_compaction_moved_come_along_with_others() {
    let rig = Rig::new(1, Rates::default());
    let store = rig.store(StoreOptions {
        memory_cache_bytes: 64 << 20,
        cache_uploads: false,
        ..Default::default()
    });
    let old: Vec<Bytes> = (0..20).map(|n| noise(40_000, n + 1)).collect();
    store.put(segment(1, &old).0).await.unwrap();
    let table = store.frame_table(SegmentId(1)).await.unwrap();
    let encoded = store.encoded_frames(SegmentId(1), &table).await;
    let (mut builder, new) = (store.builder(SegmentId(2)), noise(PAGE_BYTES, 99));
    let (mut written, mut moved) = (Vec::new(), Vec::new());
    for (entry, encoded) in table.iter().zip(encoded) {
        written.push(builder.add_frame(vec![new.clone()]).unwrap());
        moved.push(builder.add_relocated(entry, encoded.unwrap()).unwrap());
    }
    store.put(builder.finish()).await.unwrap();
    for frame in written.into_iter().rev() {
        assert_eq!(
            store.read(range(2, frame, 0, new.len())).await.unwrap(),
            new
        );
    }
    rig.failing.set_down(true);
    for (frame, data) in moved.into_iter().zip(old) {
        assert_eq!(
            store.read(range(2, frame, 0, data.len())).await.unwrap(),
            data
        );
    }
}

#[tokio::test]
async fn an_upload_is_read_back_from_the_cache() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let frames = [noise(70 * PAGE_BYTES + 5, 1), noise(200, 2)];
    let (built, numbers) = segment(1, &frames);
    let with_uploads = StoreOptions {
        cache_uploads: true,
        ..options(directory.path(), 1 << 30)
    };
    let store = rig.store(with_uploads);
    store.put(built).await.unwrap();
    store.flush_cache().await;
    rig.failing.set_down(true);
    for (number, data) in numbers.iter().zip(&frames) {
        assert_eq!(
            store.read(range(1, *number, 0, data.len())).await.unwrap(),
            data
        );
    }
    assert_eq!(files(directory.path()).len(), 3);
}

#[tokio::test]
async fn a_damaged_file_is_removed_and_fetched_again() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let data = noise(2 * PAGE_BYTES + 5, 1);
    let (built, numbers) = segment(1, std::slice::from_ref(&data));
    rig.store(bare()).put(built).await.unwrap();
    let store = rig.store(options(directory.path(), 1 << 30));
    let read = || store.read(range(1, numbers[0], 0, data.len()));
    assert_eq!(read().await.unwrap(), data);
    store.flush_cache().await;
    let [file] = &files(directory.path())[..] else {
        panic!("one run, one file")
    };
    let whole = std::fs::read(file).unwrap();
    let mut gets = rig.failing.gets().0;
    for at in [0, 9, 29, 40, 70, 70_000, whole.len() - 1] {
        let mut bad = whole.clone();
        bad[at] ^= 1;
        for bad in [&bad[..], &whole[..at]] {
            std::fs::write(file, bad).unwrap();
            assert_eq!(read().await.unwrap(), data, "byte {at}");
            gets += 1;
            assert_eq!(rig.failing.gets().0, gets, "from the bucket, byte {at}");
            store.flush_cache().await;
            assert_eq!(std::fs::read(file).unwrap(), whole, "written anew");
            assert_eq!(read().await.unwrap(), data);
            assert_eq!(rig.failing.gets().0, gets, "from the cache again");
        }
    }
    assert_eq!(store.metrics().corrupt_cache_files.get(), 14);
    // Removed by a person: a miss, nothing else.
    std::fs::remove_file(file).unwrap();
    assert_eq!(read().await.unwrap(), data);
}

/// The store turns non-blocking reads off when the kernel rejects one.
pub(super) fn assert_reads_without_blocking(store: &SegmentStore) {
    let disk = store.shared.disk_for_direct_reads(SegmentId(1));
    assert!(disk.is_some(), "a read with RWF_NOWAIT was rejected");
}

/// A store that has cached `data` in one file and has read all of it from there.
async fn verified_once(
    rig: &Rig,
    directory: &FsPath,
    data: &Bytes,
) -> (Arc<SegmentStore>, FrameNumber) {
    let (built, numbers) = segment(1, std::slice::from_ref(data));
    rig.store(bare()).put(built).await.unwrap();
    let store = rig.store(options(directory, 1 << 30));
    for _ in 0..2 {
        let read = store.read(range(1, numbers[0], 0, data.len())).await;
        assert!(read.unwrap() == data);
        store.flush_cache().await;
    }
    assert_reads_without_blocking(&store);
    (store, numbers[0])
}

/// Beside the build output, because the temporary directory is often a tmpfs.
pub(super) fn directory_on_disk() -> tempfile::TempDir {
    tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap()
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn small_reads_verify_their_own_part_of_a_page_that_was_verified_before() {
    let (directory, rig) = (directory_on_disk(), Rig::new(1, Rates::default()));
    let data = noise(20 * PAGE_BYTES + 5000, 1);
    let (store, frame) = verified_once(&rig, directory.path(), &data).await;
    let gets = rig.failing.gets().0;
    let check = async |page: usize, start: usize, length: usize| {
        let at = page * PAGE_BYTES + start;
        let read = store.read(range(1, frame, at, length)).await.unwrap();
        assert!(read == data[at..at + length], "{length} bytes at {at}");
        rig.failing.gets().0 - gets
    };
    let parts = [(0, 1), (0, 4096), (4095, 2), (12_345, 30_000), (65_535, 1)];
    for (page, (start, length)) in parts.into_iter().enumerate() {
        assert_eq!(check(page, start, length).await, 0);
    }
    assert_eq!(check(5, 65_000, 1000).await, 0, "across two pages");
    assert_eq!(check(20, 4096, 904).await, 0, "in the short last page");

    let [file] = &files(directory.path())[..] else {
        panic!("one run, one file")
    };
    let mut damaged = std::fs::read(file).unwrap();
    for page in [10, 11] {
        let piece = &data[page * PAGE_BYTES + 10_000..][..32];
        let at = damaged.windows(32).position(|it| it == piece).unwrap();
        damaged[at] ^= 1;
    }
    std::fs::write(file, damaged).unwrap();
    assert_eq!(check(10, 0, 4096).await, 0, "beside the damage");
    assert_eq!(check(11, 8192, 4096).await, 1, "in the damage");
    assert_eq!(store.metrics().corrupt_cache_files.get(), 1);
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn an_open_file_that_is_truncated_is_fetched_again_and_ends_the_guessing() {
    let (directory, rig) = (directory_on_disk(), Rig::new(1, Rates::default()));
    let data = noise(20 * PAGE_BYTES, 1);
    let (store, frame) = verified_once(&rig, directory.path(), &data).await;
    let disk = store.shared.disk.as_ref().unwrap();
    let is_cached = |pages| disk.is_cached(SegmentId(1), frame, pages);
    assert!(is_cached(0..20));
    let file = files(directory.path()).remove(0);
    let whole = std::fs::read(&file).unwrap();
    let at = 10 * PAGE_BYTES;
    std::fs::write(&file, &whole[..at + 2048]).unwrap();
    assert!(is_cached(0..10) && !is_cached(0..20));
    assert!(disk.read_cached(SegmentId(1), frame, 10..11).is_none());
    assert!(!is_cached(0..10));
    let read = store.read(range(1, frame, at, 4096)).await.unwrap();
    assert!(read == data[at..at + 4096]);
    assert_eq!(store.metrics().corrupt_cache_files.get(), 1);
}

#[tokio::test]
#[ignore = "needs a file system with RWF_NOWAIT"]
async fn a_file_is_closed_when_it_is_evicted_or_removed_by_hand() {
    for is_by_hand in [false, true] {
        let (directory, rig) = (directory_on_disk(), Rig::new(1, Rates::default()));
        let data = noise(20 * PAGE_BYTES, 1);
        let (store, _) = verified_once(&rig, directory.path(), &data).await;
        let file = files(directory.path()).remove(0);
        let is_open = || {
            let name = file.file_name().unwrap().to_str().unwrap();
            let descriptors = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
            let mut targets = descriptors.flat_map(|it| std::fs::read_link(it.path()));
            targets
                .any(|it| it.starts_with(directory.path()) && it.to_str().unwrap().contains(name))
        };
        assert!(is_open());
        match is_by_hand {
            true => std::fs::remove_file(&file).unwrap(),
            false => store.shared.forget(SegmentId(1)),
        }
        let closed = async {
            while is_open() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let deadline = Duration::from_secs(60);
        tokio::time::timeout(deadline, closed).await.unwrap();
    }
}

#[tokio::test]
async fn a_file_under_anothers_name_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let frames = [noise(5000, 1), noise(5000, 2)];
    for (id, data) in (1..).zip(&frames) {
        let (built, _) = segment(id, std::slice::from_ref(data));
        rig.store(bare()).put(built).await.unwrap();
    }
    let store = rig.store(options(directory.path(), 1 << 30));
    let frame = FrameNumber(4);
    for id in [1, 2] {
        store.read(range(id, frame, 0, 5000)).await.unwrap();
    }
    store.flush_cache().await;
    let found = files(directory.path());
    assert_eq!(found.len(), 2);
    std::fs::copy(&found[0], &found[1]).unwrap();
    for (id, data) in (1..).zip(&frames) {
        assert_eq!(store.read(range(id, frame, 0, 5000)).await.unwrap(), data);
    }
    assert_eq!(store.metrics().corrupt_cache_files.get(), 1);
}

#[tokio::test]
async fn it_keeps_to_its_budget_and_keeps_what_was_used_last() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let budget = 10 * PAGE_BYTES as u64;
    let store = rig.store(options(directory.path(), budget));
    let frame = FrameNumber(4);
    for id in 1..=30 {
        let (built, _) = segment(id, &[noise(PAGE_BYTES, id)]);
        store.put(built).await.unwrap();
        store.read(range(id, frame, 0, PAGE_BYTES)).await.unwrap();
        store.flush_cache().await;
        store.read(range(1, frame, 0, PAGE_BYTES)).await.unwrap();
    }
    store.flush_cache().await;
    let found = files(directory.path());
    let bytes: u64 = found
        .iter()
        .map(|file| file.metadata().unwrap().len())
        .sum();
    assert!(bytes <= budget && bytes > budget / 2, "{bytes}");
    assert_eq!(store.metrics().disk_bytes.get() as u64, bytes);
    rig.failing.set_down(true);
    for id in [1, 30, 29, 25] {
        assert_eq!(
            store.read(range(id, frame, 0, PAGE_BYTES)).await.unwrap(),
            noise(PAGE_BYTES, id)
        );
    }
    rig.failing.set_down(false);
    drop(store);
    // A smaller budget holds at once after a restart.
    let store = rig.store(options(directory.path(), budget / 2));
    store.flush_cache().await;
    let bytes: u64 = files(directory.path())
        .iter()
        .map(|file| file.metadata().unwrap().len())
        .sum();
    assert!(bytes <= budget / 2);
    let gone: Vec<SegmentId> = (1..=30).map(SegmentId).collect();
    store.delete(&gone).await;
    store.flush_cache().await;
    assert_eq!(
        files(directory.path()).len(),
        0,
        "deleted segments leave the cache"
    );
}

#[tokio::test]
async fn one_scan_does_not_drive_out_what_is_used_often() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let uncached = |options: StoreOptions| StoreOptions {
        memory_cache_bytes: 0,
        cache_uploads: false,
        ..options
    };
    let store = rig.store(uncached(options(directory.path(), 10 * PAGE_BYTES as u64)));
    let frame = FrameNumber(4);
    for id in 1..=40 {
        let (built, _) = segment(id, &[noise(PAGE_BYTES, id)]);
        store.put(built).await.unwrap();
    }
    let read = async |id| {
        let read = store.read(range(id, frame, 0, PAGE_BYTES)).await.unwrap();
        assert_eq!(read, noise(PAGE_BYTES, id));
        store.flush_cache().await;
    };
    for id in [1, 2, 3, 1, 2, 3] {
        read(id).await;
    }
    for id in 4..=40 {
        read(id).await;
    }
    let (before, _) = rig.failing.gets();
    for id in [1, 2, 3] {
        read(id).await;
    }
    assert_eq!(rig.failing.gets().0, before, "they are still on the disk");
}

#[tokio::test]
async fn several_directories_share_the_segments_and_the_budget() {
    let directories = [
        tempfile::tempdir().unwrap(),
        tempfile::tempdir().unwrap(),
        tempfile::tempdir().unwrap(),
    ];
    let rig = Rig::new(1, Rates::default());
    let several = |budget: u64| {
        let mut options = options(directories[0].path(), budget);
        let more = directories[1..].iter().map(|it| it.path().to_owned());
        options.disk_cache.as_mut().unwrap().more_directories = more.collect();
        options
    };
    let store = rig.store(several(1 << 30));
    for id in 1..=60 {
        let (built, _) = segment(id, &[noise(5000, id)]);
        store.put(built).await.unwrap();
        store
            .read(range(id, FrameNumber(4), 0, 5000))
            .await
            .unwrap();
    }
    store.flush_cache().await;
    let counts = directories.each_ref().map(|it| files(it.path()).len());
    assert_eq!(
        counts.iter().sum::<usize>(),
        60,
        "each on one disk: {counts:?}"
    );
    assert!(counts.iter().all(|count| *count > 8), "{counts:?}");
    let bytes = store.metrics().disk_bytes.get();
    assert!(bytes >= 60 * 5000, "all disks count: {bytes}");
    drop(store);
    rig.failing.set_down(true);
    let store = rig.store(several(1 << 30));
    store.flush_cache().await;
    for id in 1..=60 {
        let read = store.read(range(id, FrameNumber(4), 0, 5000)).await;
        assert_eq!(read.unwrap(), noise(5000, id));
    }
    drop(store);
    // A third of the budget each.
    let store = rig.store(several(3 * 5 * 5100));
    store.flush_cache().await;
    assert!(directories.iter().all(|it| files(it.path()).len() <= 5));
}

#[tokio::test]
async fn a_full_disk_turns_the_cache_off_and_nothing_else() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let mut options = options(directory.path(), 1 << 30);
    // No file system is this empty.
    options.disk_cache.as_mut().unwrap().free_space_ratio = 1.0;
    let store = rig.store(options);
    let (built, numbers) = segment(1, &[noise(5000, 1)]);
    store.put(built).await.unwrap();
    for _ in 0..3 {
        assert_eq!(
            store.read(range(1, numbers[0], 0, 5000)).await.unwrap(),
            noise(5000, 1)
        );
        store.flush_cache().await;
    }
    assert_eq!(files(directory.path()).len(), 0);
    assert_eq!(store.metrics().disk_writes_skipped.get(), 3);
    assert_eq!(store.metrics().disk_caches_full.get(), 1, "said once");
}

#[tokio::test]
async fn two_mounts_share_a_directory_without_sharing_files() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let stores = [
        rig.store(options(directory.path(), 1 << 30)),
        rig.store(options(directory.path(), 1 << 30)),
    ];
    let (built, numbers) = segment(1, &[noise(5000, 1)]);
    stores[0].put(built).await.unwrap();
    for store in &stores {
        assert_eq!(
            store.read(range(1, numbers[0], 0, 5000)).await.unwrap(),
            noise(5000, 1)
        );
        store.flush_cache().await;
    }
    assert_eq!(files(directory.path()).len(), 2);
}

#[tokio::test]
async fn reads_go_to_the_bucket_for_as_long_as_the_disk_hangs() {
    let directory = tempfile::tempdir().unwrap();
    let rig = Rig::new(1, Rates::default());
    let data = noise(1000, 1);
    let store = rig.store(options(directory.path(), 1 << 30));
    let (mut cached, mut hung) = (Vec::new(), Vec::new());
    for id in [1, 2] {
        let (built, numbers) = segment(id, std::slice::from_ref(&data));
        store.put(built).await.unwrap();
        cached.push(range(id, numbers[0], 0, data.len()));
        store.read(cached[id as usize - 1]).await.unwrap();
        store.flush_cache().await;
        if id == 1 {
            hung = files(directory.path());
        }
    }
    drop(store);
    let store = rig.store(options(directory.path(), 1 << 30));
    store.flush_cache().await;
    // The first read of a frame then skips the non-blocking path, which a FIFO would block too.
    store.shared.expect_codecs();
    std::fs::remove_file(&hung[0]).unwrap();
    nix::unistd::mkfifo(&hung[0], nix::sys::stat::Mode::S_IRWXU).unwrap();
    let before = rig.failing.gets().0;
    let read = async |at| tokio::time::timeout(Duration::from_secs(60), store.read(at)).await;
    let reads = [read(cached[0]).await, read(cached[1]).await];
    let gets = rig.failing.gets().0;
    // This ends the wait for the FIFO, without which the runtime could not shut down.
    let _writer = File::options().read(true).write(true).open(&hung[0]);
    for read in reads {
        assert_eq!(read.expect("the read waits for the disk").unwrap(), data);
    }
    assert_eq!(gets, before + 2);

    let disk = store.shared.disk.as_ref().unwrap();
    while !disk.may_have(SegmentId(2), cached[1].frame, 0..1) {
        tokio::task::yield_now().await;
    }
    assert_eq!(store.read(cached[1]).await.unwrap(), data);
    assert_eq!(rig.failing.gets().0, gets, "from the cache again");
}
