//! A volume with bucket credentials: the dry runs only read, and no page shows a secret.

use super::served::Console;
use crate::gateway::served::Gateway;
use crate::support::Cluster;
use crate::support::mirror::{VOLUME, catch_up, mirror_of};
use crate::support::odd_s3::OddS3;
use crate::support::s3::{ACCESS_KEY, S3, SECRET_KEY};
use crate::support::token::{keep, token};

const CREDENTIALS: [&str; 2] = ["the-access-key", "the-secret-key"];

#[test]
fn dry_runs_write_nothing_to_the_bucket_and_pages_hide_credentials_and_foreign_names() {
    let (s3, source) = (OddS3::start(&[]), Cluster::with_dirs(1, |_, _| None, &[]));
    let (url, bucket) = (source.volume_url(VOLUME), s3.url("data"));
    let [access_key, secret_key] = CREDENTIALS;
    let format = ["format", &url, "--storage", "s3", "--bucket", &bucket];
    let keys = ["--access-key", access_key, "--secret-key", secret_key];
    source.run(&[&format[..], &keys].concat()).success();
    let wanted = ["--mirror-volume", VOLUME, "--mirror-volume", "merger-plans"];
    let mirror = mirror_of(&source, &source.url(), 1, &wanted);
    catch_up(&source, &mirror, VOLUME);
    let clusters = [
        ("paris", &*source.url(), &*source.token_file),
        ("oslo", &*mirror.url(), &*mirror.token_file),
    ];
    let console = Console::start(&clusters, &[]);
    let admin = console.signed_in(0, &source.token_file);

    s3.take_heads();
    let findings = ["is shared with the source", "possible, with caveats"];
    let mut shown = admin.sees("/mirrors/oslo/photos", &findings);
    shown += &admin.sees("/", &["merger-plans is not mirrored in oslo"]);
    for path in ["/mirrors", "/volumes", "/volumes/paris/photos"] {
        shown += &admin.get(path).text;
    }
    assert!(CREDENTIALS.iter().all(|it| !shown.contains(it)));
    let requests = s3.take_heads();
    assert!(!requests.is_empty());
    assert!(
        requests.iter().all(|it| it.starts_with("GET ")),
        "{requests:?}"
    );

    let limited = token(&mirror, "limited", &[VOLUME, "--for", "replication"]);
    let shown = console.signed_in(1, &limited).sees("/", &["1 mirror"]);
    assert!(!shown.contains("merger-plans"));

    let gateway = Gateway::of(&source, VOLUME, &[]);
    assert_eq!(gateway.ask("PUT", "bucket", &[]).0, 200);
    let body = "x".repeat(50_000);
    admin.until("/clients?q=http", |page| {
        assert_eq!(gateway.ask_with("PUT", "bucket/key", &["-d", &body]).0, 200);
        assert_eq!(gateway.ask("GET", "bucket/key", &[]).0, 200);
        page.matches("iB/s").count() == 2
    });
}

#[test]
#[ignore = "needs SeaweedFS"]
fn credentials_that_only_the_operator_has_do_not_block_the_dry_run() {
    let (s3, source) = (OddS3::start(&[]), Cluster::with_dirs(1, |_, _| None, &[]));
    let (url, bucket, fence_store) = (source.volume_url(VOLUME), s3.url("data"), S3::start());
    let fence = fence_store.bucket_url("fence");
    let secret = source.directory.join("reader-secret");
    keep(&secret, "reader-secret");
    let format = format!(
        "format {url} --storage s3 --bucket {bucket} --access-key writer --secret-key secret \
         --read-only-access-key reader --read-only-secret-key-file {} \
         --fence-store {fence} --fence-access-key {ACCESS_KEY} --fence-secret-key {SECRET_KEY}",
        secret.display()
    );
    source.run(&Vec::from_iter(format.split(' '))).success();
    let replication = token(&source, "replication", &["--for", "replication"]);
    let (of, file) = (source.url(), replication.to_str().unwrap());
    let flags = ["--mirror-of", &of, "--mirror-token-file", file];
    let mirror = Cluster::with_dirs(1, |_, _| None, &flags);
    catch_up(&source, &mirror, VOLUME);
    let console = Console::start(&[("oslo", &mirror.url(), &mirror.token_file)], &[]);
    let reminders = [
        "HELIOFS_ACCESS_KEY_FENCE",
        "the promotion needs --access-key",
    ];
    let admin = console.signed_in(0, &mirror.token_file);
    let shown = admin.sees("/mirrors/oslo/photos", &reminders);
    assert!(!shown.contains("would be rejected"), "{shown}");
}
