//! Clients that stall keep no memory from others, and lose no data.

use std::time::Duration;

use axum::http::Method;
use object_store::ObjectStoreExt;
use object_store::signer::Signer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::served::{Gateway, expect};
use super::{VOLUME, gateway_alone, wait};
use crate::support::{Cluster, free_ports, metric, noise, wait_for};

#[test]
fn stalled_transfers_make_way_and_then_go_on() {
    // The transfers get 16 MiB, which hold three segments.
    let (_cluster, gateway) = gateway_alone(&["-o", "buffer-size=32M"]);
    let (store, address) = (gateway.bucket("bucket"), &gateway.url["http://".len()..]);
    let (large, small) = (noise(24 << 20, 1), noise(5 << 20, 2));
    let (start, rest) = small.split_at(200_000);
    wait(async {
        let read = async |key: &str| store.get(&key.into()).await?.bytes().await;
        store
            .put(&"large".into(), large.clone().into())
            .await
            .unwrap();
        let mut downloads = Vec::new();
        for _ in 0..2 {
            downloads.push(store.get(&"large".into()).await.unwrap());
        }
        let mut uploads = Vec::new();
        for key in ["a", "b", "c", "d"] {
            let link = store
                .signed_url(Method::PUT, &key.into(), Duration::from_secs(600))
                .await
                .unwrap();
            let (target, length) = (&link.as_str()[gateway.url.len()..], small.len());
            let head = format!(
                "PUT {target} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {length}\r\n\r\n"
            );
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream
                .write_all(&[head.as_bytes(), start].concat())
                .await
                .unwrap();
            uploads.push((key, stream));
        }
        store
            .put(&"other".into(), small.clone().into())
            .await
            .unwrap();
        assert!(read("other").await.unwrap() == small);
        for download in downloads {
            assert!(download.bytes().await.unwrap() == large);
        }
        for (key, mut stream) in uploads {
            stream.write_all(rest).await.unwrap();
            let mut status = [0; 12];
            stream.read_exact(&mut status).await.unwrap();
            assert_eq!(&status, b"HTTP/1.1 200");
            assert!(read(key).await.unwrap() == small);
        }
    });
}

#[test]
fn a_short_download_that_makes_way_keeps_its_file_open() {
    let metrics = format!("127.0.0.1:{}", free_ports(1)[0]);
    let cluster = Cluster::with_dirs(1, |_, _| None, &["--metrics", &metrics]);
    cluster.format_file(VOLUME, &[]);
    let gateway = Gateway::of(&cluster, VOLUME, &["-o", "buffer-size=32M"]);
    expect(gateway.ask("PUT", "bucket", &[]), 200, &[]);
    let (store, key, content) = (gateway.bucket("bucket"), "file".into(), noise(12 << 20, 1));
    wait(async {
        store.put(&key, content.clone().into()).await.unwrap();
        let mut downloads = Vec::new();
        for _ in 0..3 {
            downloads.push(store.get(&key).await.unwrap());
        }
        wait_for("the file to be open", Duration::from_secs(60), || {
            (metric(&metrics, "heliofs_meta_opens_count") == 1).then_some(())
        });
        store.put(&key, "new".into()).await.unwrap();
        for download in downloads {
            assert!(download.bytes().await.unwrap() == content);
        }
    });
}
