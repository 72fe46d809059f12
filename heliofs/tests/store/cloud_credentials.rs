//! Credentials for Azure and GCS. Mocks on loopback play the metadata service and a proxy.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::support::cluster::{HELIOFS, run};
use crate::support::odd_s3::serve;
use crate::support::{Cluster, scratch};

/// The address of a metadata service that closes its first two connections without a response.
fn flaky_metadata_service() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let token = r#"{"access_token":"word","expires_in":3600,"expires_on":"4000000000"}"#;
    std::thread::spawn(move || {
        for stream in listener.incoming().skip(2) {
            let mut stream = stream.unwrap();
            let mut lines = BufReader::new(&stream).lines();
            while !lines.next().unwrap().unwrap().is_empty() {}
            let head = format!("connection: close\r\ncontent-length: {}", token.len());
            write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\n\r\n{token}").unwrap();
        }
    });
    address
}

#[test]
fn the_metadata_service_is_asked_without_the_proxy_and_again_after_a_lost_connection() {
    for bucket in ["az+http://HOST/account/data/", "gs+http://HOST/data/"] {
        let (home, service) = (scratch(), flaky_metadata_service());
        let heads = Arc::<Mutex<Vec<String>>>::default();
        let record = Arc::clone(&heads);
        let port = serve(move |request| {
            record.lock().push(request.head.to_lowercase());
            (403, String::new())
        });
        let proxy = format!("127.0.0.1:{port}");
        let mut command = Command::new(HELIOFS);
        command
            .env_clear()
            .env("HOME", home.path())
            .env("HTTP_PROXY", format!("http://{proxy}"))
            .env("IDENTITY_ENDPOINT", format!("http://{service}/token"))
            .env("IDENTITY_HEADER", "hidden")
            .env("GCE_METADATA_HOST", &service)
            .env("GCE_METADATA_IP", &service)
            .args(["sync", &bucket.replace("HOST", &proxy)])
            .arg(home.path().join("copy"));
        let ran = run(&mut command);
        let heads = heads.lock();
        let is_for_bucket = |it: &String| it.contains("bearer word") && !it.contains("hidden");
        assert!(
            !heads.is_empty() && heads.iter().all(is_for_bucket),
            "{heads:?} {ran:?}"
        );
    }
}

#[test]
fn a_rejected_token_is_replaced_and_a_valid_one_outlasts_the_metadata_service() {
    for (bucket, listing) in [
        (
            "az+http://HOST/account/data/",
            "<EnumerationResults><Blobs/></EnumerationResults>",
        ),
        ("gs+http://HOST/data/", "<ListBucketResult/>"),
    ] {
        let (home, tokens, requests) = (scratch(), AtomicU32::new(0), AtomicU32::new(0));
        let service = serve(move |_| {
            let number = tokens.fetch_add(1, Relaxed);
            let expiry = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 200;
            let token = serde_json::json!({"access_token": format!("word{number}"),
                "expires_in": 200, "expires_on": expiry.to_string()});
            (if number < 2 { 200 } else { 410 }, token.to_string())
        });
        let port = serve(move |request| {
            if !request.head.contains("Bearer word1") {
                (401, String::new())
            } else if requests.fetch_add(1, Relaxed) < 2 {
                // The retries need the token after the service has gone down.
                (503, String::new())
            } else {
                (200, listing.to_owned())
            }
        });
        let service = format!("127.0.0.1:{service}");
        let mut command = Command::new(HELIOFS);
        command
            .env_clear()
            .env("HOME", home.path())
            .env("IDENTITY_ENDPOINT", format!("http://{service}/token"))
            .env("GCE_METADATA_HOST", &service)
            .env("GCE_METADATA_IP", &service)
            .args([
                "sync",
                &bucket.replace("HOST", &format!("127.0.0.1:{port}")),
            ])
            .arg(home.path().join("copy"));
        run(&mut command).success();
    }
}

#[test]
fn format_neither_ignores_a_secret_key_nor_gives_it_to_readers() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let port = serve(|_| (403, String::new()));
    let (url, bucket) = (
        cluster.volume_url("vol"),
        format!("http://127.0.0.1:{port}/account/data"),
    );
    let format = |flags: &[&str]| {
        let common = [
            "format",
            &url,
            "--storage",
            "azure",
            "--bucket",
            &bucket,
            "--secret-key",
            "a2V5",
        ];
        cluster.run_with(&[&common[..], flags].concat(), |command| {
            command.env("HELIOFS_READ_ONLY_SECRET_KEY", "a2V5");
        })
    };
    format(&["--access-key", ""]).failure(2, "a secret key without an access key");
    format(&[
        "--access-key",
        "account",
        "--read-only-access-key",
        "reader",
    ])
    .failure(2, "must differ from the one that writes");
}
