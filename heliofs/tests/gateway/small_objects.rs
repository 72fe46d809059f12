//! A small PUT is committed inline, and reaches the bucket later.

use std::time::Duration;

use nix::sys::signal::Signal;
use object_store::ObjectStoreExt;

use super::served::{Gateway, expect};
use super::{VOLUME, gateway_alone, put_in_parts, wait};
use crate::mount::appends::{encrypted_cluster, places, without_bucket};
use crate::support::{Cluster, always_upload, noise};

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

    let gateway = Gateway::of(&cluster, VOLUME, &["-o", &option]);
    for length in lengths {
        assert!(is_uploaded(&cluster, length));
        verify(&gateway, length);
    }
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
