//! What heliofs needs from an object store, checked in the same way against every backend.

use std::time::Duration;

use blockstore::object::backend::layout::Layout;
use blockstore::object::{From, PlainBucket, Register, Written, create_bucket};
use blockstore::{Bucket, Kind, StoreError, StoreOptions};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::join_all;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::StorageConfig;

use crate::store::emulators::Emulator;
use crate::support::s3::{ACCESS_KEY, SECRET_KEY};
use crate::support::{S3, noise, scratch};

fn options() -> StoreOptions {
    StoreOptions::default()
}

fn kind<T: std::fmt::Debug>(result: Result<T, StoreError>) -> Kind {
    result.unwrap_err().kind()
}

async fn put_new(bucket: &Bucket, name: &str, bytes: &Bytes) -> Result<(), StoreError> {
    let checksum = crc32fast::hash(bytes);
    bucket.put_new(name, bytes.clone().into(), checksum).await
}

/// `config` names a bucket that does not exist yet, and ends in its name.
async fn conforms(config: StorageConfig) {
    let is_remote = !["file", "memory"].contains(&&*config.storage);
    let sharded = StorageConfig {
        storage: Layout::new(&config.storage, 3).unwrap().name(),
        bucket: format!("{}-%d/some/prefix", config.bucket),
        ..config.clone()
    };
    for config in [&config, &sharded] {
        if is_remote {
            a_missing_bucket_is_not_a_missing_object(config).await;
        }
        create_bucket(config, &options()).await.unwrap();
        create_bucket(config, &options()).await.unwrap();
        let open = |name| Bucket::open(config, name, &options()).unwrap();
        one_of_several_writers_wins(&open("race")).await;
        ranges_end_with_the_object(&open("ranges")).await;
        a_volume_lists_and_deletes_only_its_own(&open("vol"), &open("vol-2")).await;
    }
    if config.storage != "file" {
        a_register_changes_only_from_its_last_version(&config).await;
    }
    if is_remote {
        plain_objects_are_listed_in_order_and_stored_in_parts(&config).await;
        wrong_credentials_are_rejected(config).await;
    }
}

async fn a_missing_bucket_is_not_a_missing_object(config: &StorageConfig) {
    let bucket = Bucket::open(config, "vol", &options()).unwrap();
    assert_eq!(kind(bucket.claim_marker("u").await), Kind::Denied);
    assert_eq!(kind(bucket.get_tail("a/b", 1).await), Kind::Denied);
    assert_eq!(kind(bucket.delete("a/b").await), Kind::Denied);
}

async fn one_of_several_writers_wins(bucket: &Bucket) {
    let name = SegmentId(1).object_name();
    let objects: Vec<_> = (0..4).map(|seed| noise(1000, seed)).collect();
    let puts = join_all(objects.iter().map(|it| put_new(bucket, &name, it))).await;
    let stored = bucket.get(&name).await.unwrap();
    for (object, put) in objects.iter().zip(puts) {
        let expected = (*object != stored).then_some(Kind::AlreadyExists);
        assert_eq!(put.err().map(|error| error.kind()), expected);
    }
    // A retry after a lost response succeeds.
    put_new(bucket, &name, &stored).await.unwrap();
    bucket.put(&name, "other".into()).await.unwrap();
    assert_eq!(bucket.get(&name).await.unwrap(), "other");

    assert_eq!(kind(bucket.check_marker("u").await), Kind::NotFound);
    bucket.claim_marker("u").await.unwrap();
    bucket.claim_marker("u").await.unwrap();
    assert_eq!(kind(bucket.claim_marker("v").await), Kind::AlreadyExists);
    bucket.raise_epoch(3).await.unwrap();
    assert_eq!(kind(bucket.check_epoch(2).await), Kind::Invalid);
}

async fn ranges_end_with_the_object(bucket: &Bucket) {
    let (name, object) = (SegmentId(2).object_name(), noise(200_000, 1));
    assert_eq!(kind(bucket.get(&name).await), Kind::NotFound);
    assert_eq!(kind(bucket.get_tail(&name, 10).await), Kind::NotFound);
    put_new(bucket, &name, &object).await.unwrap();
    for (from, to) in [(0, 1), (5, 70_000), (199_999, 200_001), (200_001, 200_010)] {
        let read = bucket.get_range(&name, from as u64..to as u64).await;
        let expected = object.slice(from.min(200_000)..to.min(200_000));
        assert!(read.unwrap() == expected, "{from}..{to}");
    }
    for length in [1, 4096, 200_000, 300_000] {
        let read = bucket.get_tail(&name, length as u64).await.unwrap();
        assert!(
            read == object.slice(200_000 - length.min(200_000)..),
            "{length}"
        );
    }
}

async fn a_volume_lists_and_deletes_only_its_own(bucket: &Bucket, neighbour: &Bucket) {
    let mut expected: Vec<_> = (1..=25)
        .map(|id| (SegmentId(id).object_name(), id))
        .collect();
    for (name, length) in &expected {
        let object = noise(*length as usize, 1);
        put_new(bucket, name, &object).await.unwrap();
    }
    put_new(neighbour, &expected[0].0, &noise(7, 1))
        .await
        .unwrap();
    assert_eq!(bucket.list("02").await.unwrap(), expected[1..2]);
    let (deleted, _) = expected.remove(0);
    bucket.delete(&deleted).await.unwrap();
    bucket.delete(&deleted).await.unwrap();
    assert_eq!(kind(bucket.get(&deleted).await), Kind::NotFound);
    let mut listed = bucket.list("").await.unwrap();
    listed.sort();
    assert_eq!(listed, expected);
    for shard in bucket.shards() {
        assert_ne!(shard.list("").await.unwrap(), []);
    }
    assert_eq!(bucket.delete_all().await.unwrap(), 24);
    assert_eq!(bucket.list("").await.unwrap(), []);
    assert_eq!(neighbour.list("").await.unwrap(), [(deleted, 7)]);
}

async fn a_register_changes_only_from_its_last_version(config: &StorageConfig) {
    let register = Register::open(config, "vol", "fence", Duration::from_secs(30)).unwrap();
    let write = async |text: &'static str, over| match register.write(text.into(), over).await {
        Ok(Written::Done(version)) => Some(version),
        Ok(Written::Conflict) => None,
        Err(error) => panic!("{error}"),
    };
    assert!(register.read().await.unwrap().is_none());
    let first = write("one", None).await.unwrap();
    assert_eq!(write("again", None).await, None);
    let second = write("two", Some(&first)).await.unwrap();
    assert_eq!(write("late", Some(&first)).await, None);
    register.check_conditions(&"never".into()).await.unwrap();
    let (text, read) = register.read().await.unwrap().unwrap();
    assert_eq!((text, &read), ("two".into(), &second));
    register.remove().await.unwrap();
    assert_eq!(write("revived", Some(&second)).await, None);
}

async fn plain_objects_are_listed_in_order_and_stored_in_parts(config: &StorageConfig) {
    let bucket = PlainBucket::open(config, &options()).unwrap().at("plain");
    let keys = ["d-x", "d.txt", "d/a", "e +%41&ü", "z"];
    for key in keys {
        bucket.put(key, key.into()).await.unwrap();
        assert_eq!(bucket.get(key, None).await.unwrap().bytes, key);
    }
    let list = async |from| -> Vec<String> {
        let listing = bucket.list(from, |key| panic!("{key} was left out"));
        listing.map_ok(|it| it.key).try_collect().await.unwrap()
    };
    assert_eq!(list(None).await, keys);
    let from = From {
        key: keys[1].to_owned(),
        inclusive: false,
    };
    assert_eq!(list(Some(from)).await, keys[2..]);
    bucket.delete(keys[3]).await.unwrap();
    assert_eq!(bucket.head(keys[3]).await.unwrap(), None);

    let (upload, mut parts) = (bucket.begin("large").await.unwrap(), Vec::new());
    for (index, part) in [vec![1; 5 << 20], vec![2; 3]].into_iter().enumerate() {
        parts.push(bucket.put_part(&upload, index, part.into()).await.unwrap());
    }
    bucket.finish(&upload, parts).await.unwrap();
    let end = bucket.get("large", Some((5 << 20) - 1..6 << 20)).await;
    assert_eq!(end.unwrap().bytes, [1, 2, 2, 2][..]);
}

async fn wrong_credentials_are_rejected(config: StorageConfig) {
    let wrong = StorageConfig {
        secret_key: "d3Jvbmc=".to_owned(),
        ..config
    };
    let open = || Bucket::open(&wrong, "race", &options());
    let name = SegmentId(1).object_name();
    assert_eq!(kind(async { open()?.get(&name).await }.await), Kind::Denied);
    assert_eq!(kind(async { open()?.list("").await }.await), Kind::Denied);
    assert_eq!(
        kind(async { open()?.delete(&name).await }.await),
        Kind::Denied
    );
}

fn config(storage: &str, bucket: String) -> StorageConfig {
    StorageConfig {
        storage: storage.to_owned(),
        bucket,
        access_key: ACCESS_KEY.to_owned(),
        secret_key: SECRET_KEY.to_owned(),
        ..StorageConfig::default()
    }
}

#[tokio::test]
async fn memory_conforms() {
    conforms(config("memory", "conformance".to_owned())).await;
}

#[tokio::test]
async fn a_directory_conforms() {
    let scratch = scratch();
    conforms(config("file", format!("{}/data", scratch.path().display()))).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS"]
async fn s3_conforms() {
    let s3 = S3::start();
    conforms(config("s3", s3.bucket_url("data"))).await;
}

#[tokio::test]
#[ignore = "needs the cloud emulators"]
async fn azure_conforms() {
    let azure = Emulator::azure();
    conforms(azure.config("data")).await;
}

#[tokio::test]
#[ignore = "needs the cloud emulators"]
async fn gcs_conforms() {
    let gcs = Emulator::gcs();
    conforms(gcs.config("data")).await;
}
