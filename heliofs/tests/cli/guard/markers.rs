//! Missing, damaged and foreign markers prove no ownership.

use std::fs;

use blockstore::{Bucket, StoreOptions};
use heliofs_proto::v1::StorageConfig;
use serde_json::Value;

use super::{Production, contents, one_node, run};
use crate::support::scratch;

fn open(directory: &std::path::Path, uuid: &str) -> Bucket {
    let storage = StorageConfig {
        storage: "file".to_owned(),
        bucket: directory.display().to_string(),
        uuid: uuid.to_owned(),
        ..StorageConfig::default()
    };
    Bucket::open(&storage, "vol", &StoreOptions::default()).unwrap()
}

#[tokio::test]
async fn no_flipped_bit_changes_an_epoch_and_markers_without_a_checksum_are_valid() {
    let directory = scratch();
    let bucket = open(directory.path(), "one");
    bucket.claim_marker("one").await.unwrap();
    bucket.raise_epoch(7).await.unwrap();
    let path = directory.path().join("vol/.heliofs-epoch");
    let sound = fs::read(&path).unwrap();
    let members: Value = serde_json::from_slice(&sound).unwrap();
    assert!(members["format"] == 1 && members["epoch"] == 7, "{members}");
    for bit in 0..sound.len() * 8 {
        let mut damaged = sound.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, damaged).unwrap();
        assert!(matches!(bucket.epoch().await, Ok(7) | Err(_)), "bit {bit}");
    }
    fs::write(&path, r#"{"format":1,"epoch":9}"#).unwrap();
    assert_eq!(bucket.epoch().await.unwrap(), 9);
}

#[tokio::test]
async fn reclaim_gets_no_permission_in_the_prefix_of_another_volume() {
    let directory = scratch();
    open(directory.path(), "new")
        .claim_marker("new")
        .await
        .unwrap();
    let before = contents(directory.path());
    let former = open(directory.path(), "old");
    former.check_epoch(0).await.unwrap_err();
    former.raise_epoch(3).await.unwrap_err();
    assert_eq!(contents(directory.path()), before);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_prefix_without_a_sound_marker_is_neither_adopted_nor_emptied() {
    let production = Production::start();
    let Production {
        cluster,
        url,
        bucket,
        ..
    } = &production;
    let other = one_node();
    let format = format!("format {}/vol --bucket {bucket}", other.url());
    let hint = run(&other, &format).failure(1, "another volume").err;
    assert!(
        hint.contains("raft recover") && hint.contains("heliofs load"),
        "{hint}"
    );

    let marker = format!("{bucket}/vol/.heliofs-volume");
    let sound = fs::read_to_string(&marker).unwrap();
    fs::write(&marker, sound.replace("\"format\":1", "\"format\":3")).unwrap();
    let before = production.objects();
    run(&other, format!("{format} --force")).failure(1, "checksum");
    run(cluster, format!("destroy {url} --yes")).failure(1, "checksum");
    run(cluster, format!("config {url} --bucket {bucket}/moved")).failure(1, "checksum");
    assert!(production.objects() == before);

    fs::remove_file(marker).unwrap();
    run(&other, &format).failure(1, "another volume");
    fs::write(format!("{bucket}/vol/holiday.jpg"), "not ours").unwrap();
    let before = production.objects();
    run(&other, format!("{format} --force")).failure(1, "holiday.jpg");
    run(cluster, format!("destroy {url} --yes")).success();
    assert!(production.objects() == before);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_bucket_that_cannot_be_read_is_abandoned_only_on_request() {
    let Production {
        cluster,
        url,
        bucket,
        ..
    } = &Production::start();
    fs::rename(bucket, format!("{bucket}-unmounted")).unwrap();
    let config = format!("config {url} --bucket {bucket}-new");
    run(cluster, &config).failure(1, "cannot copy");
    assert!(!fs::exists(format!("{bucket}-new")).unwrap());
    run(cluster, config + " --abandon-bucket").success();
}
