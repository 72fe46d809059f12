//! The store over an S3 server that we did not write: conditions of puts, refused keys, ranges beyond the end, a server that dies.

use std::time::Duration;

use blockstore::object::create_bucket;
use blockstore::{
    Bucket, FrameRange, Kind, SegmentBuilder, SegmentStore, StoreError, StoreOptions,
};
use bytes::Bytes;
use heliofs_proto::ids::{SegmentId, VolumeId};
use heliofs_proto::v1::StorageConfig;

use crate::support::s3::{ACCESS_KEY, SECRET_KEY};
use crate::support::{S3, noise};

fn config(s3: &S3, access_key: &str, secret_key: &str) -> StorageConfig {
    StorageConfig {
        storage: "s3".to_owned(),
        bucket: s3.bucket_url("bucket"),
        access_key: access_key.to_owned(),
        secret_key: secret_key.to_owned(),
        ..Default::default()
    }
}

fn options(deadline: Duration) -> StoreOptions {
    StoreOptions {
        deadline,
        memory_cache_bytes: 0,
        cache_uploads: false,
        ..Default::default()
    }
}

/// The pauses between attempts leave room for seven within the short deadline, and for twelve or
/// more within the default one. A slow machine only makes fewer.
fn assert_kept_the_short_deadline(error: &StoreError) {
    let is_kept = matches!(error, StoreError::Unavailable { attempts, .. } if *attempts <= 8);
    assert!(is_kept, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs SeaweedFS"]
async fn everything_works_over_a_real_s3_server() {
    let s3 = S3::start();
    let options = options(Duration::from_secs(20));
    let config = config(&s3, ACCESS_KEY, SECRET_KEY);
    let volume = VolumeId(1);

    let early = Bucket::open(&config, "vol", &options).unwrap();
    let error = early.claim_marker("u").await.unwrap_err();
    assert_eq!(error.kind(), Kind::Denied, "{error}");
    assert!(error.to_string().contains("heliofs format"), "{error}");

    create_bucket(&config, &options).await.unwrap();
    create_bucket(&config, &options).await.unwrap();
    let store = SegmentStore::open(&config, "vol", volume, options.clone()).unwrap();
    store.bucket().claim_marker("u").await.unwrap();
    store.bucket().claim_marker("u").await.unwrap();
    store.bucket().check_marker("u").await.unwrap();
    assert_eq!(
        store.bucket().claim_marker("v").await.unwrap_err().kind(),
        Kind::AlreadyExists
    );

    let frames = [noise(3_000_000, 1), noise(10, 2), noise(65_536, 3)];
    let build = |last: &Bytes| {
        let mut builder = SegmentBuilder::new(volume, SegmentId(0x1ab));
        let numbers: Vec<_> = frames[..2]
            .iter()
            .chain([last])
            .map(|data| {
                builder
                    .add_frame(vec![data.slice(..5), data.slice(5..)])
                    .unwrap()
            })
            .collect();
        (builder.finish(), numbers)
    };
    let (segment, numbers) = build(&frames[2]);
    store.put(segment.clone()).await.unwrap();
    store.put(segment).await.unwrap();
    let error = store.put(build(&noise(65_536, 4)).0).await.unwrap_err();
    assert_eq!(
        error.kind(),
        Kind::AlreadyExists,
        "conditional puts hold: {error}"
    );
    for (frame, data) in numbers.iter().zip(&frames) {
        for (from, to) in [
            (0, data.len()),
            (data.len() / 2, data.len()),
            (0, 1),
            (data.len() - 1, data.len()),
        ] {
            let at = FrameRange {
                segment: SegmentId(0x1ab),
                frame: *frame,
                offset: from as u32,
                length: (to - from) as u32,
            };
            assert_eq!(store.read(at).await.unwrap(), data.slice(from..to));
        }
    }
    let beyond = FrameRange {
        segment: SegmentId(0x1ab),
        frame: blockstore::FrameNumber(1 << 30),
        offset: 0,
        length: 1,
    };
    assert_eq!(
        store.read(beyond).await.unwrap_err().kind(),
        Kind::Corrupt,
        "416"
    );

    let mut listed = store.bucket().list("").await.unwrap();
    listed.sort();
    let names: Vec<_> = listed.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, [".heliofs-volume", "ab/00000000000001ab"]);
    for _ in 0..2 {
        let deleted = store.delete(&[SegmentId(0x1ab), SegmentId(7)]).await;
        assert!(
            deleted.iter().all(|(_, result)| result.is_ok()),
            "{deleted:?}"
        );
    }
    let gone = FrameRange {
        frame: numbers[0],
        ..beyond
    };
    assert_eq!(store.read(gone).await.unwrap_err().kind(), Kind::NotFound);

    for (access_key, secret_key) in [(ACCESS_KEY, "wrong"), ("nobody", SECRET_KEY)] {
        let wrong = self::config(&s3, access_key, secret_key);
        // Good keys may have no right to look at the bucket either.
        create_bucket(&wrong, &options).await.unwrap();
        let bucket = Bucket::open(&wrong, "vol", &options).unwrap();
        let error = bucket.check_marker("u").await.unwrap_err();
        assert_eq!(error.kind(), Kind::Denied, "{error}");
        assert!(error.to_string().contains("secret key"), "{error}");
        assert_eq!(bucket.metrics().retries.get(), 0, "a rejection is final");
    }

    // The server is killed under a put: an error within the bound, never a hang.
    drop(s3);
    let short = self::options(Duration::from_secs(3));
    let store = SegmentStore::open(&config, "vol", volume, short.clone()).unwrap();
    let error = store.put(build(&frames[2]).0).await.unwrap_err();
    assert_kept_the_short_deadline(&error);
    let error = create_bucket(&config, &short).await.unwrap_err();
    assert_kept_the_short_deadline(&error);
}
