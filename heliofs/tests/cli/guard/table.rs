//! Every destructive command, with every insufficient token and with an unreachable cluster.

use std::fs;

use heliofs_proto::ids::SegmentId;

use super::{Production, run};
use crate::support::mirror::{catch_up, mirror_of};
use crate::support::odd_s3::OddS3;
use crate::support::token::{keep, token};

/// The name of each kind of token, and the arguments that create it.
const TOKENS: &[(&str, &[&str])] = &[
    ("writer", &["vol"]),
    ("reader", &["vol", "--read-only"]),
    ("directory", &["vol", "--directory", "/team"]),
    ("other-writer", &["other"]),
    ("other-reader", &["other", "--read-only"]),
    ("metrics", &["--for", "metrics"]),
    ("proxy", &["--for", "proxy"]),
    ("replication", &["--for", "replication"]),
    ("replication-of-one", &["vol", "--for", "replication"]),
];

#[test]
#[ignore = "needs root and FUSE"]
fn no_destructive_command_changes_a_bucket_without_authority() {
    let mut production = Production::start();
    let Production {
        cluster,
        url,
        bucket,
        dump,
    } = &production;
    cluster.format_file("other", &[]);
    // A leaked object, so that `gc --delete` has work to do.
    let names = production.objects().into_keys();
    let ids = names.filter_map(|path| u64::from_str_radix(path.file_name()?.to_str()?, 16).ok());
    let leak = SegmentId(ids.max().unwrap() + 1).object_name();
    let leak = cluster.directory.join("bucket/vol").join(leak);
    fs::create_dir_all(leak.parent().unwrap()).unwrap();
    fs::write(&leak, "leak").unwrap();

    let mut mirror = mirror_of(cluster, &cluster.url(), 1, &[]);
    for (name, arguments) in TOKENS {
        token(cluster, name, arguments);
    }
    catch_up(cluster, &mirror, "vol");
    catch_up(cluster, &mirror, "other");
    for (name, arguments) in TOKENS {
        token(&mirror, name, arguments);
    }
    token(cluster, "revoked", &["--for", "admin"]);
    token(&mirror, "revoked", &["--for", "admin"]);
    for at in [cluster, &mirror] {
        at.admin("delete token revoked").success();
        keep(&at.directory.join("unknown.token"), &"x".repeat(32));
    }

    let fence_store = OddS3::start(&[]);
    let (fence, copy, meta) = (
        fence_store.url("fence"),
        mirror.volume_url("vol"),
        cluster.url(),
    );
    let (here, there) = (cluster.directory.display(), mirror.directory.display());
    let (source_token, mirror_token) = (
        format!("--token-file {here}"),
        format!("--token-file {there}"),
    );
    let as_source = format!("--source-token-file {here}");
    let forced = "--force --i-know-the-source-is-dead";
    // The command, the flag and directory of the token, and whether a read-write token suffices.
    let commands = [
        (
            format!("format {url} --bucket {bucket} --force"),
            &source_token,
            false,
        ),
        (
            format!("format {meta}/new --bucket {bucket}/new"),
            &source_token,
            false,
        ),
        (
            format!("load {meta}/loaded {dump} --force"),
            &source_token,
            false,
        ),
        (
            format!("backup create {url} --bucket {bucket}/backups"),
            &source_token,
            false,
        ),
        (
            format!("backup recover {meta} {bucket} --force"),
            &source_token,
            false,
        ),
        (format!("destroy {url} --yes --force"), &source_token, false),
        (format!("gc {url} --delete"), &source_token, true),
        (
            format!("fsck {url} --repair --bucket2 {bucket}"),
            &source_token,
            true,
        ),
        (format!("fsck {url} --give-up-dirty"), &source_token, true),
        (
            format!("config {url} --bucket {bucket}/moved"),
            &source_token,
            false,
        ),
        (
            format!("config {url} --fence-store {fence}"),
            &source_token,
            false,
        ),
        (
            format!("config {url} --fence-store none"),
            &source_token,
            false,
        ),
        (
            format!("mirror rejoin {url} --of {copy} --force"),
            &source_token,
            false,
        ),
        (
            format!("destroy {copy} --yes --force"),
            &mirror_token,
            false,
        ),
        (
            format!("mirror bucket {copy} --storage file --bucket {bucket}/replica --force"),
            &mirror_token,
            false,
        ),
        (format!("mirror promote {copy}"), &mirror_token, false),
        (
            format!("mirror promote {copy} {forced}"),
            &mirror_token,
            false,
        ),
        (format!("mirror promote {copy}"), &as_source, false),
        (format!("mirror promote {copy} {forced}"), &as_source, false),
        (
            format!("load {copy} {dump} --i-know-the-source-is-dead"),
            &as_source,
            false,
        ),
    ];

    let before = production.objects();
    for name in TOKENS
        .iter()
        .map(|(name, _)| *name)
        .chain(["revoked", "unknown"])
    {
        for (command, flag, writer_may) in &commands {
            if name == "writer" && *writer_may {
                continue;
            }
            let line = format!("{command} {flag}/{name}.token");
            let ran = run(cluster, &line);
            assert_eq!(ran.code, 1, "{line}: {ran:?}");
            assert!(production.objects() == before, "{line} changed the bucket");
        }
    }
    assert_eq!(fence_store.keys(""), [""; 0]);

    let writer = format!("gc {url} --delete {source_token}/writer.token");
    production.cluster.kill_node(0);
    mirror.kill_node(0);
    std::thread::scope(|scope| {
        for (command, ..) in &commands {
            let cluster = &production.cluster;
            scope.spawn(move || run(cluster, command).failure(1, "no metadata node"));
        }
    });
    assert!(production.objects() == before);
    assert_eq!(fence_store.keys(""), [""; 0]);

    production.cluster.start_node(0);
    run(&production.cluster, writer).success();
    assert!(!leak.exists());
}
