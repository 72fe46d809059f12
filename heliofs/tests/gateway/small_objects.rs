//! A small PUT is committed inline, and reaches the bucket later.

use std::time::Duration;

use nix::sys::signal::Signal;
use object_store::ObjectStoreExt;
use serde_json::Value;

use super::served::{Gateway, expect};
use super::{VOLUME, gateway_alone, put_in_parts, wait};
use crate::mount::appends::{encrypted_cluster, places, until_last_move_finishes, without_bucket};
use crate::support::{Cluster, always_upload, noise, scratch};

fn put(gateway: &Gateway, length: usize) {
    let (store, key) = (gateway.bucket("bucket"), length.to_string().into());
    wait(store.put(&key, noise(length, 1).into())).unwrap();
}

fn verify(gateway: &Gateway, length: usize) {
    let (store, key) = (gateway.bucket("bucket"), length.to_string().into());
    let found = wait(async { store.get(&key).await.unwrap().bytes().await.unwrap() });
    assert!(found == noise(length, 1));
}

fn is_uploaded(cluster: &Cluster, length: usize) -> bool {
    let places = places(cluster, VOLUME, &format!("/bucket/{length}"));
    places.iter().all(|(segment, _)| *segment != 0)
}

#[test]
fn small_encrypted_objects_need_no_bucket_and_move_when_the_gateway_stops() {
    until_last_move_finishes(|| {
        let (cluster, key) = encrypted_cluster(VOLUME);
        let option = format!("passphrase-file={key}");
        let mut gateway = Gateway::of(&cluster, VOLUME, &["-o", &option]);
        expect(gateway.ask("PUT", "bucket", &[]), 200, &[]);
        let lengths = [1, 4097, 128 << 10];
        without_bucket(&cluster, || {
            for length in lengths {
                put(&gateway, length);
                verify(&gateway, length);
            }
        });
        let dump = cluster.run(&["dump", &cluster.volume_url(VOLUME)]);
        assert!(!dump.success().out.contains("\"inline\""));
        gateway.process.signal(Signal::SIGTERM);
        assert!(gateway.process.wait(Duration::from_secs(60)).success());
        let has_moved = lengths.iter().all(|length| is_uploaded(&cluster, *length));

        let gateway = Gateway::of(&cluster, VOLUME, &["-o", &option]);
        for length in lengths {
            verify(&gateway, length);
        }
        has_moved
    });
}

#[test]
fn parts_and_objects_above_the_limit_are_uploaded_at_once() {
    let (cluster, gateway) = gateway_alone(&[]);
    let store = gateway.bucket("bucket");
    wait(put_in_parts(&store, "9000", noise(9000, 1)));
    put(&gateway, 200_000);
    for length in [9000, 200_000] {
        assert!(is_uploaded(&cluster, length));
        verify(&gateway, length);
    }
}

#[test]
fn a_gateway_without_allowance_uploads_small_objects() {
    always_upload();
    let (cluster, gateway) = gateway_alone(&[]);
    put(&gateway, 9000);
    assert!(is_uploaded(&cluster, 9000));
    verify(&gateway, 9000);
}

/// The gateway still has allowance when a clone fills the volume, so its inline commit is rejected.
#[test]
fn an_object_is_uploaded_if_a_clone_has_just_exceeded_the_inline_limit() {
    // A heartbeat would withdraw the allowance, and clients send three in each lease.
    let directory = scratch();
    let settings = directory.path().join("meta.toml");
    std::fs::write(
        &settings,
        "[sessions]\nlease = \"10m\"\ntimeout = \"30m\"\n",
    )
    .unwrap();
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--config", settings.to_str().unwrap()]);
    cluster.format_file(VOLUME, &[]);
    let mut writer = Gateway::of(&cluster, VOLUME, &[]);
    expect(writer.ask("PUT", "bucket", &[]), 200, &[]);
    without_bucket(&cluster, || {
        for seed in 0..32 {
            let (store, key) = (writer.bucket("bucket"), format!("half/0/{seed}").into());
            wait(store.put(&key, noise(128 << 10, seed).into())).unwrap();
        }
        writer.process.signal(Signal::SIGTERM);
        assert!(writer.process.wait(Duration::from_secs(60)).success());
    });
    let url = cluster.volume_url(VOLUME);
    for copy in 1..9 {
        let to = format!("bucket/half/{copy}");
        cluster
            .run(&["clone", &url, "bucket/half/0", &to])
            .success();
    }
    let gateway = Gateway::of(&cluster, VOLUME, &["-o", "no-bgjob"]);
    cluster
        .run(&["clone", &url, "bucket/half", "bucket/full"])
        .success();
    put(&gateway, 9000);
    assert!(is_uploaded(&cluster, 9000));
    verify(&gateway, 9000);

    // The changelog includes the rejected command.
    let log = cluster.run(&["changelog", &url, "--json"]).success().out;
    let segments: Vec<usize> = log
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap())
        .filter(|entry| entry["op"] == "put" && entry["fields"]["path"] == "bucket/9000")
        .map(|entry| entry["fields"]["segments"].as_array().unwrap().len())
        .collect();
    assert_eq!(segments, [0, 1]);
}
