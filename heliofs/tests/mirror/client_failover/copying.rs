//! Who fills a replica bucket, and what is reported when nobody does.

use std::fs;
use std::path::Path;

use super::deployment::{Deployment, eventually, shows, store, url};
use crate::support::mirror::{VOLUME, catch_up, mirror_status, tree, wait_complete};
use crate::support::token::token;

#[test]
#[ignore = "needs root and FUSE"]
fn read_only_tokens_copy_nothing_and_both_the_log_and_the_status_say_so() {
    crate::support::always_upload();
    let mut site = Deployment::start();
    site.add_replica_bucket();
    let (source, mirror) = (site.mount(&url(&site.a), &[]), url(&site.b));
    let reader = token(&site.b, "reader", &[VOLUME, "--read-only"]);
    let writer = std::mem::replace(&mut site.token, reader.clone());
    let mount = site.mount(&mirror, &[]);
    let nobody_copies = || {
        let status = site.b.run(&["mirror", "status", &mirror]).success();
        status.out.contains("nobody copies")
    };
    store(&source, "file", "data").unwrap();
    eventually("a read", || shows(&mount, "file", "data"));
    mount.process.wait_for_line("nobody copies");
    eventually("a warning", nobody_copies);
    let status = mirror_status(&site.b, VOLUME).unwrap();
    assert_eq!(status["bucket"]["copied_segments"], 0);
    let worker = [
        "mirror",
        "worker",
        &mirror,
        "--token-file",
        reader.to_str().unwrap(),
    ];
    site.b.run(&worker).failure(1, "read-only token");

    site.token = writer;
    let worker = site.worker(&mirror);
    wait_complete(&site.a, &site.b, VOLUME);
    assert_eq!(mirror_status(&site.b, VOLUME).unwrap()["copy_clients"], 1);
    worker.process.signal(nix::sys::signal::Signal::SIGTERM);
    eventually("the worker's end", || {
        mirror_status(&site.b, VOLUME).unwrap()["copy_clients"] == 0
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_running_mount_fills_and_cleans_a_new_replica_bucket_and_spares_the_source_bucket() {
    crate::support::always_upload();
    let site = Deployment::start();
    site.a
        .run(&["backup", "rm", &url(&site.a), "--yes"])
        .success();
    site.a
        .run(&["config", &url(&site.a), "--deletion-grace", "0s"])
        .success();
    let source = site.mount(&url(&site.a), &["--no-bgjob"]);
    let _mount = site.mount(&url(&site.b), &[]);
    let bucket = |name: &str| tree(Path::new(&site.file(name)));
    for name in ["before", "during", "after"] {
        store(&source, name, name).unwrap();
    }
    let untouched = bucket("bucket-a");
    fs::remove_file(source.join("before")).unwrap();
    catch_up(&site.a, &site.b, VOLUME);
    site.add_replica_bucket();
    fs::remove_file(source.join("during")).unwrap();
    wait_complete(&site.a, &site.b, VOLUME);

    let copied = bucket("bucket-b");
    fs::remove_file(source.join("after")).unwrap();
    let replica = site.file("bucket-b");
    eventually("a deletion", || {
        copied
            .keys()
            .any(|name| !Path::new(&replica).join(name).exists())
    });
    assert_eq!(bucket("bucket-a"), untouched);
}
