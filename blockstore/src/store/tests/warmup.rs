//! What a warm-up reports is what the disk tier can serve.

use std::path::Path;

use super::codec::{encoders, prose};
use super::*;
use crate::DiskCacheOptions;
use crate::segment::codec::FrameEncoder;
use crate::store::warmup::{Action, Tier};

const MIB: usize = 1 << 20;

fn open(rig: &Rig, cache: &Path, mib: u64, encoder: &FrameEncoder) -> Arc<SegmentStore> {
    let options = StoreOptions {
        disk_cache: Some(DiskCacheOptions {
            free_space_ratio: 0.0,
            ..DiskCacheOptions::new(cache, mib << 20)
        }),
        cache_uploads: false,
        ..StoreOptions::default()
    };
    let bucket = Bucket::over_store(Arc::clone(&rig.failing) as _, "vol", &options).unwrap();
    SegmentStore::encoding(bucket, VOLUME, encoder.clone(), options).unwrap()
}

async fn write(store: &SegmentStore, id: u64, data: &Bytes) -> FrameRange {
    let mut builder = store.builder(SegmentId(id));
    let frame = builder.add_frame(vec![data.clone()]).unwrap();
    store.put(builder.finish()).await.unwrap();
    range(id, frame, 0, data.len())
}

async fn missing(store: &SegmentStore, ranges: &[FrameRange], action: Action) -> usize {
    store
        .warm(ranges.to_vec(), action, Tier::Local)
        .await
        .unwrap() as usize
}

#[tokio::test]
async fn filled_data_needs_no_bucket_after_a_restart_until_it_is_evicted() {
    let data = prose(MIB, 1);
    for encoder in encoders() {
        let (rig, cache) = (Rig::new(1, Rates::default()), tempfile::tempdir().unwrap());
        let store = open(&rig, cache.path(), 64, &encoder);
        let whole = write(&store, 1, &data).await;
        let middle = range(1, whole.frame, 300_000, 200_000);
        assert_eq!(missing(&store, &[middle], Action::Check).await, 200_000);
        assert_eq!(rig.failing.gets().0, 0);
        assert_eq!(missing(&store, &[middle], Action::Fill).await, 0);
        drop(store);

        let (store, gets) = (open(&rig, cache.path(), 64, &encoder), rig.failing.gets());
        assert_eq!(missing(&store, &[middle], Action::Check).await, 0);
        assert!((1..=MIB - 200_000).contains(&missing(&store, &[whole], Action::Check).await));
        assert!(store.read(middle).await.unwrap() == data[300_000..500_000]);
        assert_eq!(rig.failing.gets(), gets);

        assert_eq!(missing(&store, &[whole], Action::Fill).await, 0);
        assert_eq!(missing(&store, &[whole], Action::Evict).await, MIB);
        let gets = rig.failing.gets();
        store.read(middle).await.unwrap();
        assert!(rig.failing.gets() > gets);
    }
}

#[tokio::test]
async fn a_fill_displaces_older_data_and_reports_what_does_not_fit_or_was_removed() {
    let (rig, cache) = (Rig::new(1, Rates::default()), tempfile::tempdir().unwrap());
    let store = open(&rig, cache.path(), 32, &FrameEncoder::default());
    let (data, mut all) = (noise(MIB, 1), Vec::new());
    for id in 1..=48 {
        all.push(write(&store, id, &data).await);
    }
    let (old, new) = all.split_at(24);
    for ranges in [old, old, new] {
        assert_eq!(missing(&store, ranges, Action::Fill).await, 0);
    }
    assert!(missing(&store, &all, Action::Fill).await >= 16 * MIB);

    std::fs::remove_dir_all(cache.path()).unwrap();
    assert_eq!(missing(&store, &all, Action::Check).await, 48 * MIB);
    assert_eq!(missing(&store, &all[47..], Action::Fill).await, 0);
}
