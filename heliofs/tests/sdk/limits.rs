//! Tokens, quotas, the trash and damaged data, as error kinds.

use std::fs;
use std::path::Path;
use std::time::Duration;

use heliofs_sdk::ErrorKind::*;

use super::{VOLUME, cluster, config, eventually, kind, names, open, open_with};
use crate::support::noise;
use crate::support::token::token;

#[tokio::test(flavor = "multi_thread")]
async fn tokens_confine_the_library() {
    let cluster = cluster(&[]);
    // The token's directory is created with it.
    let tenant = token(&cluster, "tenant", &[VOLUME, "--directory", "/tenant"]);
    let admin = open(&cluster).await;
    admin.write("outside", "x").await.unwrap();
    admin.symlink("../outside", "tenant/link").await.unwrap();

    let reader = token(&cluster, "reader", &[VOLUME, "--read-only"]);
    let reader = open_with(&cluster, config(&reader)).await.unwrap();
    assert_eq!(reader.read("tenant/link").await.unwrap(), "x");
    assert_eq!(kind(reader.write("outside", "y").await), ReadOnly);
    assert_eq!(kind(reader.create_dir("new").await), ReadOnly);
    assert_eq!(kind(reader.remove_file("outside").await), ReadOnly);
    assert_eq!(kind(reader.hard_link("outside", "new").await), ReadOnly);

    let tenant = open_with(&cluster, config(&tenant)).await.unwrap();
    assert_eq!(names(&tenant, "/..").await, ["link"]);
    assert_eq!(kind(tenant.read("../outside").await), NotFound);
    assert_eq!(kind(tenant.read("link").await), NotFound);
    tenant.write("/../own", "y").await.unwrap();
    assert_eq!(admin.read("tenant/own").await.unwrap(), "y");
    for volume in [admin, reader, tenant] {
        volume.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_write_beyond_a_quota_fails_and_removed_files_go_to_the_trash() {
    let cluster = cluster(&["--trash-days", "1"]);
    let volume = open(&cluster).await;
    volume.write("removed", "kept").await.unwrap();
    volume.remove_file("removed").await.unwrap();
    assert_eq!(kind(volume.metadata("removed").await), NotFound);
    let hour = format!(".trash/{}", names(&volume, ".trash").await[0]);
    let trashed = format!("{hour}/{}", names(&volume, &hour).await[0]);
    assert_eq!(volume.read(trashed).await.unwrap(), "kept");

    volume.create_dir("small").await.unwrap();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&["quota", "set", &url, "--path", "/small", "--capacity", "1M"])
        .success();
    let data = noise(3 << 20, 1);
    eventually("the quota", async || {
        match volume.write("small/file", data.clone()).await {
            Ok(()) => false,
            failed => {
                assert_eq!(kind(failed), QuotaExceeded);
                true
            }
        }
    })
    .await;
    volume.write("small/file", "this fits").await.unwrap();
    volume.close().await.unwrap();
}

/// Changes a byte in the middle of every large object below `directory`.
fn damage(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            damage(&path);
        } else if path.metadata().unwrap().len() > 100_000 {
            let mut bytes = fs::read(&path).unwrap();
            bytes[50_000] ^= 1;
            fs::write(&path, bytes).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_data_is_reported_as_corrupt() {
    let cluster = cluster(&[]);
    let writer = open(&cluster).await;
    writer.write("file", noise(200_000, 1)).await.unwrap();
    writer.close().await.unwrap();
    damage(&cluster.directory.join("bucket"));
    let mut settings = config(&cluster.token_file);
    settings.io_timeout = Duration::from_secs(2);
    let reader = open_with(&cluster, settings).await.unwrap();
    let error = reader.read("file").await.map(drop).unwrap_err();
    assert_eq!((error.kind(), error.errno()), (Corrupt, Some(libc::EIO)));
    reader.close().await.unwrap();
}
