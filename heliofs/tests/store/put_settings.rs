//! The conditions, the server-side encryption and the storage class of puts to S3.

use blockstore::object::PlainBucket;
use blockstore::{Bucket, Kind, StoreError, StoreOptions};
use bytes::Bytes;
use heliofs_proto::ids::SegmentId;
use heliofs_proto::v1::StorageConfig;

use crate::support::odd_s3::{Habit, OddS3, with_key};

const ENCRYPTION: &str = "x-amz-server-side-encryption";
const CLASS: &str = "x-amz-storage-class";

fn config(s3: &OddS3, [sse, key, class]: [&str; 3]) -> StorageConfig {
    StorageConfig {
        storage: "s3".to_owned(),
        bucket: s3.url("b"),
        access_key: "key".to_owned(),
        secret_key: "secret".to_owned(),
        sse: sse.to_owned(),
        sse_kms_key: key.to_owned(),
        storage_class: class.to_owned(),
        ..StorageConfig::default()
    }
}

async fn put_segment(config: &StorageConfig, id: u64) -> Result<(), StoreError> {
    let bucket = Bucket::open(config, "photos", &StoreOptions::default())?;
    let (name, checksum) = (SegmentId(id).object_name(), crc32fast::hash(b"data"));
    bucket.put_new(&name, "data".into(), checksum).await
}

/// The encryption, the KMS key and the class of the only request since the last call.
fn sent(s3: &OddS3) -> [String; 3] {
    let [head] = &s3.take_heads()[..] else {
        panic!("expected one request");
    };
    settings_of(head)
}

fn settings_of(head: &str) -> [String; 3] {
    [ENCRYPTION, &format!("{ENCRYPTION}-aws-kms-key-id"), CLASS].map(|name| {
        let prefix = format!("{name}: ");
        let value = head.lines().find_map(|line| line.strip_prefix(&prefix));
        value.unwrap_or_default().to_owned()
    })
}

#[tokio::test]
async fn every_put_is_encrypted_and_only_segments_get_the_storage_class() {
    for settings in [
        ["", "", ""],
        ["AES256", "", "STANDARD_IA"],
        ["aws:kms", "", ""],
        ["aws:kms", "alias/photos", "GLACIER_IR"],
    ] {
        let s3 = OddS3::start(&[]);
        let (config, options) = (config(&s3, settings), StoreOptions::default());
        put_segment(&config, 0x1234).await.unwrap();
        assert_eq!(sent(&s3), settings);
        // Repairs and mirrors overwrite segments.
        let bucket = Bucket::open(&config, "photos", &options).unwrap();
        let name = SegmentId(0x1234).object_name();
        bucket.put(&name, Bytes::new()).await.unwrap();
        assert_eq!(sent(&s3), settings);
        // S3 rejects a read that names an encryption.
        bucket.get(&name).await.unwrap();
        assert_eq!(sent(&s3), ["", "", ""]);
        bucket.put(".heliofs-epoch", Bytes::new()).await.unwrap();
        assert_eq!(sent(&s3), [settings[0], settings[1], ""]);
        let plain = PlainBucket::open(&config, &options).unwrap();
        plain.put("object", Bytes::new()).await.unwrap();
        assert_eq!(sent(&s3)[..2], settings[..2]);
    }
}

#[test]
fn sync_gives_the_storage_class_to_whole_and_to_multipart_objects() {
    let (s3, source) = (OddS3::start(&[]), crate::support::scratch());
    std::fs::write(source.path().join("small"), "x").unwrap();
    std::fs::write(source.path().join("large"), vec![1; (8 << 20) + 1]).unwrap();
    let (from, to) = (format!("{}/", source.path().display()), s3.url("b/"));
    with_key(
        "key",
        &["sync", &from, &to, "--storage-class", "standard_ia"],
    )
    .success();
    let heads = s3.take_heads();
    for request in ["PUT /b/small", "POST /b/large?uploads"] {
        let head = heads.iter().find(|it| it.starts_with(request)).unwrap();
        assert_eq!(settings_of(head), ["", "", "STANDARD_IA"], "{head}");
    }
}

#[test]
fn objbench_stores_its_objects_with_the_requested_encryption_and_storage_class() {
    let s3 = OddS3::start(&[]);
    let line = format!(
        "objbench {} --objects 2 --small-objects 2 --block-size 64K --json \
         --sse aes256 --storage-class standard_ia",
        s3.url("b")
    );
    let words: Vec<_> = line.split(' ').collect();
    let report = with_key("key", &words).success().json();
    assert_eq!(report["conditional_put"], true, "{report}");
    let mut puts = s3.take_heads();
    puts.retain(|head| head.starts_with("PUT "));
    assert!(puts.len() >= 4, "{puts:?}");
    for put in puts {
        assert_eq!(settings_of(&put), ["AES256", "", "STANDARD_IA"], "{put}");
    }
    assert_eq!(s3.keys(""), [""; 0]);
}

#[tokio::test]
async fn contradictory_encryption_settings_send_nothing() {
    let s3 = OddS3::start(&[]);
    for settings in [["AES256", "k", ""], ["", "k", ""], ["rot13", "", ""]] {
        let error = put_segment(&config(&s3, settings), 1).await.unwrap_err();
        assert_eq!(error.kind(), Kind::Invalid, "{error}");
    }
    assert_eq!(s3.take_heads(), [""; 0]);
}

#[tokio::test]
async fn a_server_that_rejects_conditions_with_status_400_gets_puts_without_them() {
    for (code, message) in [
        ("NotImplemented", "A header is not implemented."),
        ("InvalidArgument", "If-None-Match is not supported."),
    ] {
        let s3 = OddS3::start(&[Habit::RejectsHeader("if-none-match", code, message)]);
        put_segment(&config(&s3, [""; 3]), 1).await.unwrap();
        assert_eq!(s3.keys("b/photos/").len(), 1);
    }
}

#[tokio::test]
async fn a_rejected_setting_is_named_and_not_mistaken_for_a_rejected_condition() {
    let no_kms = "Server side encryption specified but KMS is not configured";
    for (habit, advice) in [
        (
            Habit::RejectsHeader(ENCRYPTION, "NotImplemented", no_kms),
            "the volume's server-side encryption",
        ),
        (
            Habit::RejectsHeader(CLASS, "InvalidStorageClass", "Not valid."),
            "the volume's storage class",
        ),
    ] {
        let s3 = OddS3::start(&[habit]);
        let config = config(&s3, ["AES256", "", "STANDARD_IA"]);
        let error = put_segment(&config, 1).await.unwrap_err();
        assert!(error.to_string().contains(advice), "{error}");
        assert_eq!((error.kind(), s3.take_heads().len()), (Kind::Denied, 1));
    }
}
