//! Where the bytes of objects come from, how long they stay, and how many move at once.

use std::fs;
use std::time::Duration;

use object_store::{Error, ObjectStoreExt};
use serde_json::Value;

use super::{Gateway, VOLUME, etag, put_in_parts, volume, wait};
use crate::support::mirror::{self, Regions};
use crate::support::{Cluster, Edge, edge, free_ports, metric, noise, scratch, wait_for};

const UNCACHED: [&str; 2] = ["-o", "cache-size=0"];

fn wait_for_objects(cluster: &Cluster, count: u64) {
    wait_for("the bucket's objects", Duration::from_secs(60), || {
        let found = cluster.run(&["gc", &cluster.volume_url(VOLUME), "--json"]);
        (found.success().json()["objects"] == count).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_data_of_a_deleted_upload_leaves_the_bucket_while_the_gateway_runs() {
    let (cluster, mount) = volume();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let store = gateway.bucket("bucket");
    wait(async {
        put_in_parts(&store, "joined", noise(8 << 20, 1)).await;
        wait_for_objects(&cluster, 2);
        store.delete(&"joined".into()).await.unwrap();
    });
    wait_for_objects(&cluster, 0);
    assert_eq!(fs::read_dir(mount.join("bucket")).unwrap().count(), 0);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_slow_download_gets_all_of_an_object_that_is_deleted_and_others_are_told_to_wait() {
    let (cluster, mount) = volume();
    let (log, metrics) = (
        cluster.directory.join("access.log"),
        format!("127.0.0.1:{}", free_ports(1)[0]),
    );
    let flags = [
        "--max-transfers",
        "1",
        "--access-log",
        log.to_str().unwrap(),
        "-o",
        &format!("metrics={metrics}"),
    ];
    let gateway = Gateway::of(&cluster, VOLUME, &[&flags[..], &UNCACHED].concat());
    let store = gateway.bucket("bucket");
    // More than sockets and read-ahead hold.
    let data = noise(96 << 20, 1);
    wait(async {
        // Not through the mount, where the number of segments depends on the machine's speed.
        let uploader = Gateway::of(&cluster, VOLUME, &UNCACHED);
        for (key, data) in [("large", data.clone()), ("other", noise(4 << 20, 2))] {
            let store = uploader.bucket("bucket");
            store.put(&key.into(), data.into()).await.unwrap();
        }
        let paused = store.get(&"large".into()).await.unwrap();
        store.delete(&"large".into()).await.unwrap();
        let (status, answer) = gateway.ask("GET", "bucket/other", &[]);
        assert!(status == 503 && answer.contains("SlowDown"), "{answer}");
        store.get_range(&"other".into(), 0..1000).await.unwrap();
        // Deleted later, and gone from the bucket.
        store.delete(&"other".into()).await.unwrap();
        wait_for_objects(&cluster, 24);
        assert!(paused.bytes().await.unwrap() == data);
    });
    wait_for_objects(&cluster, 0);
    let lines = fs::read_to_string(log).unwrap();
    let refused: Value = serde_json::from_str(lines.lines().nth(2).unwrap()).unwrap();
    let said = ["client", "key", "operation", "path"].map(|field| refused[field].as_str().unwrap());
    assert_eq!(said, ["127.0.0.1", "heliofs", "GetObject", "/bucket/other"]);
    // The first of the operations is DeleteObject.
    assert_eq!(metric(&metrics, "heliofs_gateway_request_seconds_count"), 2);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_serves_the_same_etags_from_its_own_bucket_and_changes_nothing() {
    crate::support::always_upload();
    let regions = Regions::start(1);
    regions.give_bucket(&[]).success();
    let mount = regions.source.mount(mirror::VOLUME);
    let data = noise(100_000, 1);
    fs::create_dir(mount.join("bucket")).unwrap();
    fs::write(mount.join("bucket/written"), &data).unwrap();
    mount.unmount();
    let source = Gateway::of(&regions.source, mirror::VOLUME, &[]);
    let there = source.bucket("bucket");
    wait(async {
        there.put(&"put".into(), data.clone().into()).await.unwrap();
        put_in_parts(&there, "parts", data.clone()).await;
        mirror::catch_up(&regions.source, &regions.mirror, mirror::VOLUME);
        regions.worker(&[]).success();
        regions.complete();
        let near = Gateway::of(&regions.mirror, mirror::VOLUME, &UNCACHED);
        let here = near.bucket("bucket");
        fs::remove_dir_all(regions.bucket("source")).unwrap();
        for key in ["written", "put", "parts"].map(Into::into) {
            assert_eq!(etag(&here, &key).await, etag(&there, &key).await);
            assert!(here.get(&key).await.unwrap().bytes().await.unwrap() == data);
            assert!(matches!(
                here.put(&key, "x".into()).await,
                Err(Error::PermissionDenied { .. })
            ));
        }
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_gateway_reads_through_its_proxy_group() {
    let edge = Edge::start(Duration::from_millis(20));
    let data = edge.write(&["file"], 4).remove(0);
    let folder = scratch();
    let proxy = edge.proxy(folder.path());
    let group = format!("proxy-group={}", proxy.address);
    let gateway = Gateway::of(
        &edge.cluster,
        edge::VOLUME,
        &["--read-only", "--share", "all=/", "-o", &group],
    );
    let store = gateway.bucket("all");
    wait(async {
        assert!(
            store
                .get(&"file".into())
                .await
                .unwrap()
                .bytes()
                .await
                .unwrap()
                == data
        )
    });
    assert!(proxy.metric("heliofs_proxy_fetches_total") > 0);
    assert_eq!(gateway.ask("DELETE", "all/file", &[]).0, 403);
}
