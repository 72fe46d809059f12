//! A mirror whose replica bucket is in another cloud than the source's, with and without shards.

use std::fs;
use std::path::Path;

use blockstore::{Bucket, StoreOptions};
use heliofs_proto::v1::StorageConfig;

use crate::store::emulators::Emulator;
use crate::support::mirror::{VOLUME, catch_up, mirror_of, tree, wait_complete};
use crate::support::{Cluster, Mount, Proxy, S3, noise, scratch};

/// Each file fills several segments, so that every shard gets some.
fn write_files(root: &Path, seeds: std::ops::Range<u64>) {
    for seed in seeds {
        fs::write(root.join(seed.to_string()), noise(400_000, seed)).unwrap();
    }
}

fn segments_per_shard(replica: &StorageConfig) -> Vec<usize> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let bucket = Bucket::open(replica, VOLUME, &StoreOptions::default()).unwrap();
    let count = |shard: Bucket| {
        let listed = runtime.block_on(shard.list("")).unwrap();
        listed.iter().filter(|(name, _)| name.contains('/')).count()
    };
    bucket.shards().into_iter().map(count).collect()
}

/// `bucket` is the name in both clouds, and `storage` is the type that the replica should get.
fn survives_the_loss_of_s3(bucket: &str, format_flags: &[&str], storage: &str) {
    let (s3, azure) = (S3::spawn(), Emulator::azure());
    let s3 = s3.ready();
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    let (near, address) = (source.volume_url(VOLUME), s3.bucket_url(bucket));
    let format = ["format", &near, "--storage", "s3", "--bucket", &address];
    let format = [&format[..], &["--block-size", "64K"], format_flags].concat();
    source.run_with(&format, |it| s3.keys(it)).success();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    let written = source.mount(VOLUME);
    write_files(&written.path, 0..5);
    let expected = tree(&written.path);
    written.unmount();
    catch_up(&source, &mirror, VOLUME);
    let replica = StorageConfig {
        storage: storage.to_owned(),
        ..azure.config(bucket)
    };
    let far = mirror.volume_url(VOLUME);
    let give = ["mirror", "bucket", &far, "--bucket", &replica.bucket];
    let give = [&give[..], &["--storage-class", "cool"]].concat();
    mirror.run_with(&give, |it| azure.keys(it)).success();

    // Nothing copies yet, so every read falls back to the source bucket.
    let idle = Mount::of(&mirror, VOLUME, &["--no-bgjob"]);
    assert_eq!(tree(&idle.path), expected);
    idle.unmount();
    assert_eq!(segments_per_shard(&replica).iter().sum::<usize>(), 0);

    mirror.run(&["mirror", "worker", &far, "--once"]).success();
    wait_complete(&source, &mirror, VOLUME);
    let copied = segments_per_shard(&replica);
    assert!(copied.iter().all(|count| *count > 0), "{copied:?}");
    source.run(&["fsck", &near, "--level", "data"]).success();

    drop((source, s3));
    let force = ["--force", "--i-know-the-source-is-dead"];
    let promote = [&["mirror", "promote", &far], &force[..]].concat();
    mirror.run(&promote).success();
    let promoted = mirror.mount(VOLUME);
    assert_eq!(tree(&promoted.path), expected);
    write_files(&promoted.path, 5..7);
    let expected = tree(&promoted.path);
    promoted.unmount();
    mirror.run(&["fsck", &far, "--level", "data"]).success();
    let config = mirror.run(&["config", &far, "--json"]).success().json();
    assert_eq!(config["storage_class"], "Cool", "{config}");

    let cache = scratch();
    let proxy = Proxy::of(&mirror, VOLUME, &cache.path().join("proxy"), &[]);
    let behind = Mount::of(&mirror, VOLUME, &["--proxy-group", &proxy.address]);
    assert_eq!(tree(&behind.path), expected);
    behind.unmount();
    assert!(proxy.metric("heliofs_blockstore_get_bytes_total") > 0);
}

#[test]
#[ignore = "needs root, FUSE, SeaweedFS and the cloud emulators"]
fn a_mirror_on_azure_survives_the_loss_of_its_source_on_s3() {
    survives_the_loss_of_s3("data", &[], "azure");
}

#[test]
#[ignore = "needs root, FUSE, SeaweedFS and the cloud emulators"]
fn so_does_a_sharded_volume_whose_replica_is_sharded_alike() {
    survives_the_loss_of_s3("data-%d", &["--shards", "3"], "azure+shards=3");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_volume_is_repaired_from_a_replica_with_another_number_of_shards() {
    let (source, scratch) = (Cluster::with_dirs(1, |_, _| None, &[]), scratch());
    let [own, replica] = ["own", "replica%d"].map(|it| scratch.path().join(it));
    let (near, replica) = (source.volume_url(VOLUME), replica.to_str().unwrap());
    let format = ["format", &near, "--bucket", own.to_str().unwrap()];
    source.run(&format).success();
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    let written = source.mount(VOLUME);
    write_files(&written.path, 0..2);
    written.unmount();
    catch_up(&source, &mirror, VOLUME);
    let far = mirror.volume_url(VOLUME);
    let give = ["mirror", "bucket", &far, "--storage", "file"];
    let give = [&give[..], &["--bucket", replica, "--shards", "2"]].concat();
    mirror.run(&give).success();
    mirror.run(&["mirror", "worker", &far, "--once"]).success();

    for entry in fs::read_dir(own.join(VOLUME)).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            fs::remove_dir_all(path).unwrap();
        }
    }
    let fsck = ["fsck", &near, "--level", "data"];
    assert_eq!(source.run(&fsck).code, 4);
    let repaired = source.run(&[&fsck[..], &["--repair", "--bucket2", replica]].concat());
    assert_eq!(source.run(&fsck).code, 0, "{repaired:?}");
}
