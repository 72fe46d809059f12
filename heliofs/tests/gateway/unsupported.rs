//! Unsupported operations and unsigned headers are rejected, and change nothing.

use std::fs;
use std::process::Command;
use std::time::Duration;

use axum::http::Method;
use object_store::signer::Signer;

use super::served::{Gateway, secret_key};
use super::{VOLUME, volume, wait};
use crate::support::cluster::run;

/// Sends a request without signing it. Returns the status and the whole response.
fn send(method: &str, url: &str, headers: &[&str]) -> (u16, String) {
    let mut curl = Command::new("curl");
    curl.args(["-s", "-i", "-d", "", "-X", method, url]);
    curl.args(headers.iter().flat_map(|header| ["-H", header]));
    let response = run(&mut curl).success().out;
    (
        response.split(' ').nth(1).unwrap().parse().unwrap(),
        response,
    )
}

#[test]
#[ignore = "needs root and FUSE"]
fn unknown_s3_operations_get_501() {
    let (cluster, mount) = volume();
    fs::write(mount.join("bucket/file"), "precious").unwrap();
    fs::create_dir(mount.join("empty")).unwrap();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    for (method, path, header) in [
        ("PUT", "bucket/file?renameObject=", None),
        ("PUT", "bucket/file?encryption=", None),
        ("PUT", "bucket/file?future=1", None),
        ("PUT", "bucket/file?partNumber=1", None),
        ("PUT", "bucket/file?uploadId=1", None),
        ("PUT", "bucket/file?x-id=RenameObject", None),
        ("PUT", "bucket/file?x-amz-copy-source=other", None),
        (
            "PUT",
            "bucket/file",
            Some("x-amz-rename-source: bucket/other"),
        ),
        (
            "PUT",
            "bucket/file",
            Some("x-amz-object-lock-event-hold: ON"),
        ),
        ("PUT", "bucket/file", Some("content-range: bytes */8")),
        ("DELETE", "bucket/file?annotation=&annotationName=a", None),
        ("DELETE", "bucket/file?acl=", None),
        (
            "DELETE",
            "bucket/file",
            Some("if-unmodified-since: Mon, 01 Jan 2001 00:00:00 GMT"),
        ),
        ("PUT", "bucket/file?x-amz-acl=public-read", None),
        ("PUT", "bucket/file?x-amz-website-redirect-location=a", None),
        (
            "PUT",
            "bucket/file",
            Some("x-amz-server-side-encryption-aws-kms-key-id: a"),
        ),
        (
            "PUT",
            "bucket/file",
            Some("x-amz-copy-source-range: bytes=0-1"),
        ),
        ("GET", "bucket/file?annotation=", None),
        ("GET", "bucket?abac=", None),
        ("GET", "bucket?events=all", None),
        ("PUT", "absent?abac=", None),
        ("DELETE", "empty?metadataConfiguration=", None),
    ] {
        let (status, response) = gateway.ask(method, path, header.as_slice());
        assert_eq!(status, 501, "{method} {path} {header:?}: {response}");
    }
    assert_eq!(
        gateway
            .ask("DELETE", "bucket/file?tagging=&versionId=7", &[])
            .0,
        404
    );
    assert_eq!(gateway.ask("GET", "empty?delimiter=&prefix=", &[]).0, 200);
    for query in [
        "Cache-Control=no-cache&Content-MD5=1B2M2Y8AsgTpgAmY7PhCfg%3D%3D&Content-Type=text",
        "x-amz-acl=private&x-amz-checksum-crc32=AAAAAA%3D%3D",
    ] {
        let (status, response) = gateway.ask(
            "PUT",
            &format!("bucket/new?{query}"),
            &["content-length: 0"],
        );
        assert_eq!(status, 200, "{response}");
    }
    assert_eq!(gateway.ask("GET", "bucket/file?1712345678=", &[]).0, 200);
    assert_eq!(gateway.ask("GET", "absent", &[]).0, 404);
    let (_, response) = gateway.ask("GET", "bucket/file?nocache=1&x-id=GetObject", &[]);
    assert!(response.ends_with("precious"), "{response}");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_presigned_upload_accepts_no_unsigned_amz_header() {
    let (cluster, mount) = volume();
    fs::write(mount.join("bucket/private"), "private").unwrap();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let (bucket, key) = (gateway.bucket("bucket"), "upload".into());
    let link = wait(bucket.signed_url(Method::PUT, &key, Duration::from_secs(600))).unwrap();
    let copy = "x-amz-copy-source: bucket/private";
    let unverified = "authorization: AWS4-HMAC-SHA256 SignedHeaders=x-amz-copy-source, Signature=0";
    for headers in [
        &[copy][..],
        &[copy, unverified],
        &["x-amz-meta-a: b"],
        &["x-amz-tagging: a=b"],
    ] {
        let (status, response) = send("PUT", link.as_str(), headers);
        assert!(
            status == 403 && response.contains("not signed"),
            "{response}"
        );
    }
    assert_eq!(gateway.ask("GET", "bucket/upload", &[]).0, 404);
    assert_eq!(send("PUT", link.as_str(), &[]).0, 200);
    assert_eq!(gateway.ask("PUT", "bucket/upload", &[copy]).0, 200);
}

#[test]
#[ignore = "needs root and FUSE"]
fn unknown_swift_features_are_rejected() {
    let (cluster, mount) = volume();
    fs::write(mount.join("bucket/file"), "precious").unwrap();
    fs::write(mount.join("bucket/other"), "other").unwrap();
    fs::create_dir(mount.join("empty")).unwrap();
    let gateway = Gateway::of(&cluster, VOLUME, &[]);
    let key = format!("x-auth-key: {}", secret_key(&cluster.token_file));
    let (_, login) = send(
        "GET",
        &format!("{}/auth/v1.0", gateway.url),
        &["x-auth-user: heliofs", &key],
    );
    let token = login
        .lines()
        .find(|line| line.starts_with("x-auth-token:"))
        .unwrap();
    let ask = |method, path: &str, headers: &[&str]| {
        let url = format!("{}/v1/AUTH_{VOLUME}/{path}", gateway.url);
        send(method, &url, &[&[token], headers].concat())
    };
    for (method, path, headers, expected) in [
        ("DELETE", "bucket/file?version-id=7", &[][..], 501),
        ("DELETE", "bucket/file?version-id=%FF", &[], 501),
        ("DELETE", "bucket/file", &["x-if-delete-at: 1"], 501),
        ("DELETE", "empty?bulk-delete", &[], 501),
        ("POST", "?bulk-delete", &[], 501),
        ("GET", "bucket/file?version-id=7", &[], 501),
        ("PUT", "bucket/file?extract-archive=tar", &[], 501),
        ("PUT", "bucket/file?multipart-manifest=append", &[], 501),
        ("PUT", "bucket/file", &["if-match: other"], 501),
        (
            "PUT",
            "bucket/file",
            &["x-copy-from: bucket/other", "x-copy-from-account: AUTH_b"],
            403,
        ),
        (
            "COPY",
            "bucket/other",
            &["destination: bucket/file", "destination-account: AUTH_b"],
            403,
        ),
        ("DELETE", "bucket/other?multipart-manifest=delete", &[], 204),
        ("DELETE", "empty", &[], 204),
    ] {
        let (status, response) = ask(method, path, headers);
        assert_eq!(status, expected, "{method} {path} {headers:?}: {response}");
    }
    assert!(ask("GET", "bucket/file", &[]).1.ends_with("precious"));
}

#[test]
fn mount_options_that_a_gateway_would_ignore_are_rejected() {
    for option in ["segment-size=8M", "max-readahead=1G"] {
        let mut gateway = Command::new(crate::support::cluster::HELIOFS);
        gateway.args(["gateway", "helio://127.0.0.1:1/vol", "-o", option]);
        run(&mut gateway).failure(2, "leave the option out");
    }
}
