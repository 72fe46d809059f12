//! Multipart uploads: their completion, their attributes, and what they and replacements cost.

use futures::future::join_all;
use object_store::ObjectStoreExt;
use object_store::multipart::MultipartStore;

use super::served::{Gateway, expect};
use super::{VOLUME, gateway_alone, put_in_parts, wait};
use crate::support::{Cluster, noise};

#[test]
fn concurrent_completions_at_two_gateways_agree() {
    let (cluster, first) = gateway_alone(&[]);
    let second = Gateway::of(&cluster, VOLUME, &[]);
    let stores = [&first, &second].map(|it| it.bucket("bucket"));
    wait(async {
        for round in 0..10 {
            let key = format!("race-{round}").into();
            let id = stores[0].create_multipart(&key).await.unwrap();
            let part = stores[1].put_part(&key, &id, 0, noise(10_000, round).into());
            let parts = vec![part.await.unwrap()];
            let completions =
                (0..6).map(|n| stores[n % 2].complete_multipart(&key, &id, parts.clone()));
            let results = join_all(completions).await;
            let stored = stores[0].get(&key).await.unwrap();
            for result in results {
                assert_eq!(result.unwrap().e_tag, stored.meta.e_tag);
            }
            assert!(stored.bytes().await.unwrap() == noise(10_000, round));
        }
    });
    assert!(
        !first
            .ask("GET", "bucket?uploads=", &[])
            .1
            .contains("<Upload>")
    );
}

#[test]
fn an_upload_and_its_replacements_need_space_for_one_object() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--capacity", "1M"]);
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    expect(gateway.ask("PUT", "bucket", &[]), 200, &[]);
    let store = gateway.bucket("bucket");
    wait(async {
        put_in_parts(&store, "object", noise(700_000, 0)).await;
        for seed in 1..4 {
            store
                .put(&"object".into(), noise(700_000, seed).into())
                .await
                .unwrap();
        }
        let second = store.put(&"second".into(), noise(700_000, 4).into()).await;
        assert!(second.unwrap_err().to_string().contains("507"));
    });
}

#[test]
fn the_parts_in_a_deleted_bucket_do_not_go_to_the_trash() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--capacity", "1M", "--trash-days", "1"]);
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let (store, key) = (gateway.bucket("bucket"), "object".into());
    for seed in 0..2 {
        expect(gateway.ask("PUT", "bucket", &[]), 200, &[]);
        let id = wait(store.create_multipart(&key)).unwrap();
        wait(store.put_part(&key, &id, 0, noise(700_000, seed).into())).unwrap();
        expect(gateway.ask("DELETE", "bucket", &[]), 204, &[]);
    }
}

#[test]
fn an_object_tells_its_parts_and_the_type_of_its_checksum() {
    let (_cluster, gateway) = gateway_alone(&[]);
    let composite = "<ChecksumType>COMPOSITE<";
    let (_, begun) = gateway.ask(
        "POST",
        "bucket/a?uploads=",
        &["x-amz-checksum-algorithm: CRC32"],
    );
    assert!(begun.contains("x-amz-checksum-type: COMPOSITE"), "{begun}");
    let id = begun
        .split("UploadId>")
        .nth(1)
        .unwrap()
        .trim_end_matches("</");
    let part = ["-d", "hello", "-H", "x-amz-checksum-crc32: NhCmhg=="];
    expect(
        gateway.ask_with(
            "PUT",
            &format!("bucket/a?partNumber=1&uploadId={id}"),
            &part,
        ),
        200,
        &[],
    );
    let upload = format!("bucket/a?uploadId={id}");
    expect(gateway.ask("GET", &upload, &[]), 200, &[composite]);
    let parts = "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber>\
        <ETag>5d41402abc4b2a76b9719d911017c592</ETag></Part></CompleteMultipartUpload>";
    expect(
        gateway.ask_with("POST", &upload, &["-d", parts]),
        200,
        &[composite],
    );
    expect(gateway.ask("GET", "bucket", &[]), 200, &[composite]);
    expect(
        gateway.ask(
            "GET",
            "bucket/a?attributes=",
            &["x-amz-object-attributes: ObjectParts,Checksum,ETag"],
        ),
        200,
        &[
            composite,
            "<PartsCount>1<",
            "<Size>5<",
            "<ChecksumCRC32>NhCmhg==<",
            "-1</ETag>",
        ],
    );
    let enabled = "x-amz-checksum-mode: ENABLED";
    expect(
        gateway.ask("GET", "bucket/a?partNumber=1", &[enabled]),
        206,
        &["x-amz-checksum-crc32: NhCmhg=="],
    );
    let (_, range) = gateway.ask("GET", "bucket/a", &[enabled, "range: bytes=0-1"]);
    assert!(!range.contains("x-amz-checksum-crc32"), "{range}");
}
