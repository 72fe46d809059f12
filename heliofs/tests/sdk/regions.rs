//! Mirrors and promotions.

use std::process::Command;

use heliofs_sdk::{ErrorKind, Key};

use super::{VOLUME, config, eventually, kind, open, open_with};
use crate::support::cluster::{HELIOFS, run};
use crate::support::mirror::{Regions, catch_up, give_bucket, mirror_of};
use crate::support::token::keep;
use crate::support::{Cluster, noise, scratch};

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_of_an_encrypted_volume_falls_back_to_the_source_bucket_over_tls() {
    let files = scratch();
    let file = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    let mut certify = Command::new(HELIOFS);
    run(certify.args(["cert", "create", "127.0.0.1", "--dir", &file("")])).success();
    let (ca, certificate, passphrase) = (file("ca.pem"), file("127.0.0.1.pem"), file("passphrase"));
    let tls = [
        "--tls-ca",
        &ca,
        "--tls-cert",
        &certificate,
        "--tls-required",
    ];
    let source = Cluster::with_dirs(1, |_, _| None, &tls);
    keep(passphrase.as_ref(), "open sesame");
    source.format_file(VOLUME, &["--encrypt", "--passphrase-file", &passphrase]);
    let mirror = mirror_of(&source, &source.url(), 1, &tls);
    catch_up(&source, &mirror, VOLUME);
    give_bucket(&mirror, VOLUME, file("replica").as_ref(), &[]).success();
    let settings = |cluster: &Cluster, passphrase: Option<&str>| {
        let mut settings = config(&cluster.token_file);
        settings.tls_ca = Some(ca.clone().into());
        settings.key = passphrase.map(Key::passphrase);
        // Nobody copies objects to the replica bucket.
        settings.background_jobs = false;
        settings
    };
    for wrong in [None, Some("open barley")] {
        let opened = open_with(&source, settings(&source, wrong)).await;
        assert_eq!(kind(opened), ErrorKind::PermissionDenied);
    }

    let data = noise(300_000, 1);
    let writer = open_with(&source, settings(&source, Some("open sesame")));
    let writer = writer.await.unwrap();
    writer.write("file", data.clone()).await.unwrap();
    writer.close().await.unwrap();
    catch_up(&source, &mirror, VOLUME);
    let reader = open_with(&mirror, settings(&mirror, Some("open sesame")));
    let reader = reader.await.unwrap();
    assert!(reader.read("file").await.unwrap() == data);
    assert_eq!(kind(reader.write("file", "").await), ErrorKind::ReadOnly);
    reader.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_a_mirror_becomes_writable_only_if_it_follows_the_promotion() {
    let regions = Regions::start(1);
    let (writer, data) = (open(&regions.source).await, noise(300_000, 1));
    writer.write("before", data.clone()).await.unwrap();
    writer.close().await.unwrap();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    let mut settings = config(&regions.mirror.token_file);
    settings.follow_promotion = true;
    let follower = open_with(&regions.mirror, settings).await.unwrap();
    let reader = open(&regions.mirror).await;
    assert_eq!(kind(follower.write("after", "").await), ErrorKind::ReadOnly);

    let source_token = regions.source.token_file.to_str().unwrap();
    let promote = ["mirror", "promote", &regions.mirror_url()];
    let promoted = regions.mirror.run_with(&promote, |command| {
        command.env("HELIOFS_MIRROR_TOKEN_FILE", source_token);
    });
    promoted.success();
    let write = async || follower.write("after", data.clone()).await.is_ok();
    eventually("a write after the promotion", write).await;
    assert!(follower.read("before").await.unwrap() == data);
    assert!(reader.read("after").await.unwrap() == data);
    assert_eq!(kind(reader.write("after", "").await), ErrorKind::ReadOnly);
    follower.close().await.unwrap();
    reader.close().await.unwrap();
}
