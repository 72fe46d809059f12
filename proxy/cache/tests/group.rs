//! Proxies and the stores of mounts in one process, with sockets between them: what the bucket is asked for, and what reads find.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use blockstore::store::warmup::{Action, Tier};
use blockstore::{Bucket, FrameRange, SegmentStore, StoreOptions};
use bytes::Bytes;
use futures::future::BoxFuture;
use heliofs_cache::server::{Gate, Keeper, Quota, Right};
use heliofs_cache::{Credentials, Group, Server, Volume};
use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1::StorageConfig;
use prometheus::Registry;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

const SECRET: &str = "0123456789abcdef";
const VOLUME: VolumeId = VolumeId(7);
const UUID: &str = "000102030405060708090a0b0c0d0e0f";

/// Bytes of a segment's data: an object of the usual size.
const DATA_BYTES: u32 = 4 << 20;

/// A volume in a bucket of its own.
struct Far {
    config: StorageConfig,
    data: Vec<Bytes>,
    frames: Vec<FrameRange>,
}

impl Far {
    async fn new(bucket: &str, segments: u64) -> Self {
        Self::written(bucket, segments, None).await
    }

    /// By a mount that has a group.
    async fn written(bucket: &str, segments: u64, group: Option<&Arc<Group>>) -> Self {
        let config = StorageConfig {
            storage: "memory".to_owned(),
            bucket: bucket.to_owned(),
            uuid: UUID.to_owned(),
            ..StorageConfig::default()
        };
        let options = StoreOptions {
            nearby: group.map(|group| group.of(UUID)),
            ..StoreOptions::default()
        };
        let store = SegmentStore::open(&config, "far", VOLUME, options).unwrap();
        let (mut data, mut frames) = (Vec::new(), Vec::new());
        for segment in (1..=segments).map(SegmentId) {
            let words =
                (0..DATA_BYTES / 4).map(|n| n.wrapping_mul(2_654_435_761) ^ segment.0 as u32);
            let bytes: Vec<u8> = words.flat_map(u32::to_le_bytes).collect();
            let bytes = Bytes::from(bytes);
            let mut builder = store.builder(segment);
            let frame = builder.add_frame(vec![bytes.clone()]).unwrap();
            store.put(builder.finish()).await.unwrap();
            data.push(bytes);
            frames.push(FrameRange {
                segment,
                frame,
                offset: 0,
                length: DATA_BYTES,
            });
        }
        Self {
            config,
            data,
            frames,
        }
    }

    /// What a mount has: no caches, and perhaps a group.
    fn store(&self, group: &Arc<Group>) -> Arc<SegmentStore> {
        let options = StoreOptions {
            memory_cache_bytes: 0,
            nearby: Some(group.of(UUID)),
            ..StoreOptions::default()
        };
        SegmentStore::open(&self.config, "far", VOLUME, options).unwrap()
    }

    async fn check(&self, store: &SegmentStore) {
        for (frame, data) in self.frames.iter().zip(&self.data) {
            assert!(store.read(*frame).await.unwrap() == *data, "{frame:?}");
        }
    }
}

/// Knows the proxy's own token only.
struct Cluster;

impl Keeper for Cluster {
    fn own(&self) -> String {
        SECRET.to_owned()
    }

    fn opens<'a>(&'a self, token: &'a str) -> BoxFuture<'a, Option<Right>> {
        Box::pin(async move {
            Some(if token == SECRET {
                Right::Write
            } else {
                Right::Nothing
            })
        })
    }
}

struct Member {
    address: String,
    volume: Arc<Volume>,
    stop: CancellationToken,
}

impl Member {
    async fn start(far: &Far, folder: &Path) -> Self {
        let options = StoreOptions::default();
        let volume = Arc::new(Volume {
            name: "far".to_owned(),
            id: VOLUME,
            own: Bucket::open(&far.config, "far", &options).unwrap(),
            gate: Gate::new(Arc::new(Cluster)),
            second: None,
        });
        let server = Server::open(folder, Quota::Bytes(1 << 30), Registry::new()).unwrap();
        server.set_volumes([Arc::clone(&volume)]);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stop = CancellationToken::new();
        tokio::spawn(server.serve(listener, stop.clone()));
        Self {
            address,
            volume,
            stop,
        }
    }

    fn fetched_bytes(&self) -> u64 {
        self.volume.own.metrics().get_bytes.get()
    }
}

fn group(addresses: &[&str]) -> (Arc<Group>, Registry) {
    let members = addresses.iter().map(|it| it.parse().unwrap()).collect();
    let registry = Registry::new();
    let credentials = Credentials {
        token: Box::new(|| SECRET.to_owned()),
        ca: None,
    };
    let group = Group::new(members, credentials, "far", &registry).unwrap();
    (group, registry)
}

fn counted(registry: &Registry, name: &str) -> f64 {
    let families = registry.gather();
    let family = families.iter().find(|family| family.name() == name);
    family.unwrap().get_metric()[0].get_counter().get_value()
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => vec![path],
    };
    let found = entries.flat_map(below);
    // What ends in tmp is still being written.
    let whole =
        |path: &PathBuf| !path.ends_with("lock") && path.extension() != Some("tmp".as_ref());
    found.filter(whole).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_ten_mounts_read_at_once_is_fetched_once_and_kept() {
    let far = Arc::new(Far::new("once", 6).await);
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(&far, folder.path()).await;
    let (group, registry) = group(&[&member.address]);
    let stores: Vec<_> = (0..10).map(|_| far.store(&group)).collect();
    let readers = stores.iter().cloned().map(|store| {
        let far = Arc::clone(&far);
        tokio::spawn(async move { far.check(&store).await })
    });
    for reader in readers.collect::<Vec<_>>() {
        reader.await.unwrap();
    }
    far.check(&far.store(&group)).await;
    // What is late comes from the bucket, too; the member asks that once, whatever is late.
    let (fetched, data) = (member.fetched_bytes(), u64::from(DATA_BYTES) * 6);
    assert!(fetched < data + data / 100, "{fetched} of {data}");
    assert!(counted(&registry, "heliofs_group_gets_total") > 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proxy_s_rotten_disk_is_found_out_and_healed() {
    let far = Far::new("rotten", 2).await;
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(&far, folder.path()).await;
    let (group, registry) = group(&[&member.address]);
    far.check(&far.store(&group)).await;
    let kept = async {
        while files(folder.path()).len() != 2 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let minute = Duration::from_secs(60);
    tokio::time::timeout(minute, kept).await.unwrap();
    let rotten = files(folder.path()).remove(0);
    let sound = fs::read(&rotten).unwrap();
    let mut bytes = sound.clone();
    bytes[sound.len() / 2] ^= 1;
    fs::write(&rotten, bytes).unwrap();
    // It is found out when it is not late, told, and asked again a second later.
    let healed = async {
        while fs::read(&rotten).ok().as_ref() != Some(&sound) {
            far.check(&far.store(&group)).await;
        }
    };
    tokio::time::timeout(minute, healed).await.unwrap();
    assert!(counted(&registry, "heliofs_group_wrong_total") > 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_go_on_past_members_that_are_gone_silent_or_break_off() {
    let far = Far::new("gone", 6).await;
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(&far, folder.path()).await;
    // It keeps the port from other tests, and does not listen.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let gone = closed.local_addr().unwrap().to_string();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_at = silent.local_addr().unwrap().to_string();
    let torn = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let torn_at = torn.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut client, _) = torn.accept().await.unwrap();
            let mut request = [0; 4096];
            let _length = client.read(&mut request).await.unwrap();
            let head = "HTTP/1.1 206 Partial Content\r\nContent-Range: bytes 64-4196415/4196496\r\nContent-Length: 4196352\r\n\r\nhP";
            client.write_all(head.as_bytes()).await.unwrap();
        }
    });
    for broken in [gone, silent_at, torn_at] {
        let (group, registry) = group(&[&broken]);
        far.check(&far.store(&group)).await;
        assert!(counted(&registry, "heliofs_group_passed_by_total") >= 6.0);
        // Its ranges are another member's while it is out.
        group.set_members(vec![
            broken.parse().unwrap(),
            member.address.parse().unwrap(),
        ]);
        let store = far.store(&group);
        far.check(&store).await;
        assert!(counted(&registry, "heliofs_group_gets_total") > 0.0);
    }
    member.stop.cancel();
    drop(silent);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_mount_writes_is_near_for_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(&Far::new("written", 0).await, folder.path()).await;
    let (group, registry) = group(&[&member.address]);
    let far = Far::written("written", 3, Some(&group)).await;
    let kept = async {
        while files(folder.path()).len() != 3 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let minute = Duration::from_secs(60);
    tokio::time::timeout(minute, kept).await.unwrap();
    far.check(&far.store(&group)).await;
    assert_eq!(member.fetched_bytes(), 0);
    assert!(counted(&registry, "heliofs_group_given_bytes_total") > f64::from(3 * DATA_BYTES));

    // Nobody takes bytes for a segment's that aren't.
    let url = format!("http://{}/far/0000000000000009", member.address);
    for (range, body, why) in [
        ("bytes 0-3/4", "heli", "not the segment's bytes"),
        ("bytes 0-3/9", "heli", "a whole range"),
        ("bytes 0-3/4", "helio", "does not match Content-Range"),
    ] {
        let put = reqwest::Client::new().put(&url).bearer_auth(SECRET);
        let put = put.header("content-range", range).body(body).send();
        let refused = put.await.unwrap();
        assert_eq!(refused.status(), 400);
        assert!(refused.text().await.unwrap().contains(why));
    }
    assert_eq!(files(folder.path()).len(), 3);
}

#[tokio::test]
async fn a_warm_up_fills_checks_and_empties_the_members_without_sending_data_to_the_client() {
    let mut far = Far::new("warmup", 3).await;
    let folder = tempfile::tempdir().unwrap();
    let one = Member::start(&far, &folder.path().join("1")).await;
    let other = Member::start(&far, &folder.path().join("2")).await;
    // This object has three ranges.
    let alone = far.store(&group(&[]).0);
    let mut builder = alone.builder(SegmentId(9));
    let frame = builder.add_frame(far.data.clone()).unwrap();
    alone.put(builder.finish()).await.unwrap();
    far.frames.push(FrameRange {
        segment: SegmentId(9),
        frame,
        offset: 0,
        length: 3 * DATA_BYTES,
    });
    let all = 6 * u64::from(DATA_BYTES);
    let store = far.store(&group(&[&one.address, &other.address]).0);
    let missing = |action| store.warm(far.frames.clone(), action, Tier::Proxies);
    let fetched = || one.fetched_bytes() + other.fetched_bytes();

    assert_eq!((missing(Action::Check).await.unwrap(), fetched()), (all, 0));
    assert_eq!(missing(Action::Fill).await.unwrap(), 0);
    assert_eq!(missing(Action::Check).await.unwrap(), 0);
    assert_eq!(store.metrics().misses.get(), 0);
    let filled = fetched();
    assert!(filled >= all);
    for frame in &far.frames {
        store.read(*frame).await.unwrap();
    }
    assert_eq!(fetched(), filled);
    missing(Action::Evict).await.unwrap();
    assert_eq!(missing(Action::Check).await.unwrap(), all);

    alone.delete(&[SegmentId(1)]).await;
    let error = missing(Action::Fill).await.unwrap_err().to_string();
    assert!(error.contains("404"), "{error}");
}
