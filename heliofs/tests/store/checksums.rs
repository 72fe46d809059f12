//! Over plain HTTP, every upload has a hash or a CRC that the store is known to verify.

use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use blockstore::object::create_bucket;
use blockstore::{Bucket, StoreOptions};
use heliofs_proto::v1::StorageConfig;

use crate::support::faults::read_request;
use crate::support::odd_s3::{CRC, Habit, OddS3};
use crate::support::s3::{ACCESS_KEY, SECRET_KEY};
use crate::support::{S3, noise};

const LARGE: usize = 1 << 20;

fn config(bucket: String) -> StorageConfig {
    StorageConfig {
        storage: "s3".to_owned(),
        bucket,
        access_key: ACCESS_KEY.to_owned(),
        secret_key: SECRET_KEY.to_owned(),
        ..StorageConfig::default()
    }
}

fn open(config: &StorageConfig) -> Bucket {
    Bucket::open(config, "photos", &StoreOptions::default()).unwrap()
}

/// Uploads an object, and returns what protected each of the requests.
async fn put(s3: &OddS3, bucket: &Bucket, length: usize) -> Vec<&'static str> {
    let data = noise(length, 1);
    bucket.put("object", data.clone()).await.unwrap();
    assert!(s3.get("b/photos/object").unwrap() == data);
    let protection = |head: &String| match (head.contains("UNSIGNED-PAYLOAD"), head.contains(CRC)) {
        (false, false) => "hash",
        (false, true) => "both",
        (true, true) => "crc",
        (true, false) => "nothing",
    };
    s3.take_heads().iter().map(protection).collect()
}

#[tokio::test]
async fn the_crc_replaces_the_hash_only_while_the_store_returns_it() {
    let s3 = OddS3::start(&[Habit::ReturnsCrc]);
    let bucket = open(&config(s3.url("b")));
    assert_eq!(put(&s3, &bucket, 100).await, ["hash"]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["both"]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["crc"]);
    // The store is replaced by one that ignores the header.
    s3.set(&[]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["crc", "hash"]);
    s3.set(&[Habit::ReturnsCrc]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["hash"]);
}

#[tokio::test]
async fn a_store_that_ignores_the_crc_gets_it_once() {
    let s3 = OddS3::start(&[]);
    let bucket = open(&config(s3.url("b")));
    assert_eq!(put(&s3, &bucket, LARGE).await, ["both"]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["hash"]);
}

#[tokio::test]
async fn an_upload_whose_crc_is_rejected_succeeds_without_it() {
    let rejects = [Habit::RejectsHeader(
        CRC,
        "NotImplemented",
        "unknown checksum",
    )];
    let s3 = OddS3::start(&rejects);
    let bucket = open(&config(s3.url("b")));
    assert_eq!(put(&s3, &bucket, LARGE).await, ["both", "hash"]);
    s3.set(&[Habit::ReturnsCrc]);
    assert_eq!(put(&s3, &bucket, LARGE).await, ["both"]);
    s3.set(&rejects);
    for _ in 0..3 {
        assert_eq!(put(&s3, &bucket, LARGE).await, ["crc", "hash"]);
    }
    assert_eq!(put(&s3, &bucket, LARGE).await, ["hash"]);
}

/// Forwards requests to `server`, and flips a bit in the next large body once `damages` is set.
fn damaging_relay(server: String, damages: Arc<AtomicBool>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let relay = move |mut client: TcpStream| -> io::Result<()> {
        let mut server = TcpStream::connect(&server)?;
        let (mut from, mut to) = (server.try_clone()?, client.try_clone()?);
        std::thread::spawn(move || io::copy(&mut from, &mut to));
        while let Some(mut request) = read_request(&mut client)? {
            if request.body.len() == LARGE && damages.swap(false, Ordering::SeqCst) {
                request.body[LARGE / 2] ^= 1;
            }
            server.write_all(format!("{}\r\n\r\n", request.head.trim_end()).as_bytes())?;
            server.write_all(&request.body)?;
        }
        Ok(())
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let relay = relay.clone();
            std::thread::spawn(move || relay(client));
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs SeaweedFS"]
async fn an_upload_that_is_damaged_in_transit_is_sent_again() {
    let s3 = S3::start();
    let direct = config(s3.bucket_url("bucket"));
    create_bucket(&direct, &StoreOptions::default())
        .await
        .unwrap();
    let server = direct.bucket.split('/').nth(2).unwrap().to_owned();
    let damages = Arc::new(AtomicBool::new(false));
    let port = damaging_relay(server, damages.clone());
    let bucket = open(&config(format!("http://127.0.0.1:{port}/bucket")));
    let data = noise(LARGE, 1);
    for (name, is_damaged) in [("first", false), ("second", true)] {
        damages.store(is_damaged, Ordering::SeqCst);
        let put = bucket.put_new(name, data.clone().into(), crc32fast::hash(&data));
        put.await.unwrap();
        assert!(!damages.load(Ordering::SeqCst));
        assert!(open(&direct).get(name).await.unwrap() == data, "{name}");
    }
}
