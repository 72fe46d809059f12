//! What is left behind when futures, files and volumes are dropped or closed.

use std::time::Duration;

use futures::FutureExt;
use heliofs_sdk::{ErrorKind, Volume};

use super::{VOLUME, cluster, config, eventually, kind, open, open_with};
use crate::mount::appends::{places, until_last_move_finishes, without_bucket};
use crate::support::odd_s3::{Habit, OddS3};
use crate::support::{Cluster, Outage, Relay, noise};

#[tokio::test(flavor = "multi_thread")]
async fn dropping_everything_flushes_and_leaves_no_task() {
    let cluster = cluster(&[]);
    let mut settings = config(&cluster.token_file);
    settings.flush_age = Duration::from_secs(60);
    let data = noise(3 << 20, 1);
    // Each of these futures is polled once and then dropped.
    assert!(
        open_with(&cluster, settings.clone())
            .now_or_never()
            .is_none()
    );
    let volume = open_with(&cluster, settings).await.unwrap();
    let file = volume.create("dropped").await.unwrap();
    file.append(data.clone()).now_or_never();
    volume.write("cancelled", data.clone()).now_or_never();
    volume.create("empty").now_or_never();
    volume.read_dir("/").now_or_never();
    drop((volume, file));

    let runtime = tokio::runtime::Handle::current().metrics();
    eventually("the end of all tasks", async || {
        runtime.num_alive_tasks() == 0
    })
    .await;
    let status = cluster.run(&["status", &cluster.volume_url(VOLUME), "--json"]);
    let status = status.success().out;
    assert!(!status.contains("(library)"), "{status}");
    let reader = open(&cluster).await;
    assert!(reader.read("dropped").await.unwrap() == data);
    assert!(reader.read("cancelled").await.unwrap() == data);
    let status = cluster.run(&["status", &cluster.volume_url(VOLUME), "--json"]);
    assert!(status.success().out.contains("(library)"));
    reader.close().await.unwrap();
}

#[tokio::test]
async fn closing_a_volume_flushes_its_open_files() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    let (clone, file) = (volume.clone(), volume.create("open").await.unwrap());
    file.append("buffered").await.unwrap();
    volume.close().await.unwrap();
    assert_eq!(kind(file.append("late").await), ErrorKind::Closed);
    assert_eq!(kind(clone.metadata("open").await), ErrorKind::Closed);
    clone.close().await.unwrap();
    let reader = open(&cluster).await;
    assert_eq!(reader.read("open").await.unwrap(), "buffered");
    reader.close().await.unwrap();
}

#[test]
fn closing_a_volume_moves_its_inline_data() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    until_last_move_finishes(|| {
        let (cluster, data) = (cluster(&[]), noise(9000, 1));
        let volume = runtime.block_on(open(&cluster));
        without_bucket(&cluster, || {
            runtime.block_on(async { volume.write("small", data).await.unwrap() });
        });
        runtime.block_on(async move { volume.close().await.unwrap() });
        let places = places(&cluster, VOLUME, "/small");
        places.iter().all(|(segment, _)| *segment != 0)
    });
}

/// A cluster whose volume has the directory `small`, with a quota of 256 KiB.
pub(super) async fn with_quota() -> Cluster {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    volume.create_dir("small").await.unwrap();
    let url = cluster.volume_url(VOLUME);
    cluster
        .run(&[
            "quota",
            "set",
            &url,
            "--path",
            "/small",
            "--capacity",
            "256K",
        ])
        .success();
    let is_enforced = async || {
        volume
            .write("small/probe", noise(1 << 20, 1))
            .await
            .is_err()
    };
    eventually("the quota", is_enforced).await;
    volume.write("small/probe", "").await.unwrap();
    volume.close().await.unwrap();
    cluster
}

async fn assert_close_reports(volume: Volume, path: &str) {
    let lost = volume.close().await.unwrap_err();
    assert_eq!(lost.kind(), ErrorKind::DataLost, "{lost}");
    assert!(lost.message().contains(path), "{lost}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn closing_a_volume_reports_a_dropped_file_that_did_not_fit() {
    let cluster = with_quota().await;
    let volume = open(&cluster).await;
    let file = volume.create("small/dropped").await.unwrap();
    file.write_at(0, noise(2 << 20, 1)).await.unwrap();
    drop(file);
    assert_close_reports(volume, "small/dropped").await;

    // A failure that the caller has received is not reported again.
    let volume = open(&cluster).await;
    let written = volume.write("small/told", noise(2 << 20, 1)).await;
    assert_eq!(kind(written), ErrorKind::QuotaExceeded);
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn writes_that_were_given_up_are_reported_as_lost_until_the_file_is_truncated() {
    let cluster = with_quota().await;
    let mut settings = config(&cluster.token_file);
    // Rejected data is given up when there is more of it than the buffer holds.
    (settings.buffer_size, settings.flush_age) = (64 << 10, Duration::from_secs(60));
    let volume = open_with(&cluster, settings).await.unwrap();
    let lose = async |path: &str| {
        let file = volume.create(path).await.unwrap();
        file.write_at(0, noise(1 << 20, 1)).await.unwrap();
        let is_lost = async || kind(file.sync().await) == ErrorKind::DataLost;
        eventually("the loss", is_lost).await;
        file
    };
    let file = lose("small/rewritten").await;
    assert_eq!(kind(file.close().await), ErrorKind::DataLost);
    assert_eq!(
        kind(volume.read("small/rewritten").await),
        ErrorKind::DataLost
    );
    volume.write("small/rewritten", "fits").await.unwrap();
    assert_eq!(volume.read("small/rewritten").await.unwrap(), "fits");

    let _open = lose("small/open").await;
    assert_close_reports(volume.clone(), "small/open").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_directory_is_not_published_with_a_dropped_file_that_did_not_fit() {
    let cluster = with_quota().await;
    let volume = open(&cluster).await;
    volume.create_dir("small/new").await.unwrap();
    let file = volume.create("small/new/large").await.unwrap();
    file.write_at(0, noise(2 << 20, 1)).await.unwrap();
    drop(file);
    // The first attempt may be the one that flushes the file. The others find it rejected.
    for from in ["small/new", "/small/new/", "./small/new"] {
        let renamed = volume.rename(from, "small/done").await;
        assert_eq!(kind(renamed), ErrorKind::QuotaExceeded);
    }
    volume.rename("small/probe", "small/other").await.unwrap();
    volume.remove_file("small/new/large").await.unwrap();
    let is_renamed = async || volume.rename("small/new", "small/done").await.is_ok();
    eventually("the rename", is_renamed).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_loss_is_reported_until_the_truncation_has_committed() {
    let cluster = with_quota().await;
    let link = Relay::start(&cluster.nodes[0].address(), Duration::from_millis(100));
    let mut settings = config(&cluster.token_file);
    (settings.buffer_size, settings.flush_age) = (64 << 10, Duration::from_secs(60));
    let url = format!("helio://{}/{VOLUME}", link.address());
    let volume = Volume::open(&url, settings).await.unwrap();
    let file = volume.create("small/lost").await.unwrap();
    file.write_at(0, noise(1 << 20, 1)).await.unwrap();
    let is_lost = async || kind(file.sync().await) == ErrorKind::DataLost;
    eventually("the loss", is_lost).await;
    // Once the old handle stops reporting the loss, the truncation needs the cluster no more.
    let cut = async {
        eventually("the end of the loss", async || file.sync().await.is_ok()).await;
        link.cut();
    };
    let (replaced, ()) = tokio::join!(volume.create("small/lost"), cut);
    replaced.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_close_timeout_also_limits_the_wait_for_operations_in_flight() {
    crate::support::always_upload();
    let cluster = cluster(&[]);
    let mut settings = config(&cluster.token_file);
    // A close that waited for the upload would outlast the test.
    settings.io_timeout = Duration::from_secs(3600);
    settings.close_timeout = Duration::from_secs(1);
    let volume = open_with(&cluster, settings).await.unwrap();
    let file = volume.create("stuck").await.unwrap();
    let _outage = Outage::begin(&cluster.directory.join("bucket").join(VOLUME));
    file.append(noise(100_000, 1)).await.unwrap();
    assert!(file.sync().now_or_never().is_none());
    assert_close_reports(volume, "stuck").await;
}

/// A cluster whose volume is in a bucket that accepts the access key `first`.
fn over_s3() -> (Cluster, OddS3) {
    crate::support::always_upload();
    let s3 = OddS3::start(&[Habit::Keys("first".to_owned())]);
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let (url, bucket) = (cluster.volume_url(VOLUME), s3.url("b"));
    let format = ["format", &url, "--storage", "s3", "--bucket", &bucket];
    let keys = ["--access-key", "first", "--secret-key", "secret"];
    cluster.run(&[&format[..], &keys].concat()).success();
    (cluster, s3)
}

#[test]
fn writes_that_the_bucket_rejects_are_never_reported_as_durable() {
    let (cluster, s3) = over_s3();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut settings = config(&cluster.token_file);
        (settings.io_timeout, settings.close_timeout) =
            (Duration::from_secs(1), Duration::from_secs(1));
        let volume = open_with(&cluster, settings).await.unwrap();
        s3.set(&[Habit::Keys("another".to_owned())]);
        let written = volume.write("unlucky", noise(100_000, 1)).await;
        assert_eq!(kind(written), ErrorKind::UnknownOutcome);
        let lost = volume.close().await.unwrap_err();
        assert_eq!(lost.kind(), ErrorKind::DataLost);
        assert!(lost.message().contains("unlucky"), "{lost}");
    });
}

#[test]
fn an_open_volume_picks_up_rotated_bucket_credentials() {
    let (cluster, s3) = over_s3();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (volume, data) = (open(&cluster).await, noise(100_000, 1));
        volume.write("before", data.clone()).await.unwrap();
        s3.set(&[Habit::Keys("second".to_owned())]);
        let url = cluster.volume_url(VOLUME);
        let rotate = [
            "config",
            &url,
            "--access-key",
            "second",
            "--secret-key",
            "secret",
        ];
        cluster.run(&rotate).success();
        let write = async || volume.write("after", data.clone()).await.is_ok();
        eventually("a write with the new credentials", write).await;
        volume.close().await.unwrap();
        let reader = open(&cluster).await;
        assert!(reader.read("after").await.unwrap() == data);
        reader.close().await.unwrap();
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_append_that_does_not_fit_blocks_nobody_and_is_not_stored_later() {
    let cluster = with_quota().await;
    let (volume, other) = (open(&cluster).await, open(&cluster).await);
    volume
        .write("small/filler", noise(200_000, 1))
        .await
        .unwrap();
    let file = volume.create("small/log").await.unwrap();
    file.append("first").await.unwrap();
    let appended = file.append(noise(100_000, 2)).await;
    assert_eq!(kind(appended), ErrorKind::QuotaExceeded);
    assert_eq!(other.read("small/log").await.unwrap(), "first");
    volume.write("small/filler", "").await.unwrap();
    file.append(noise(100_000, 2)).await.unwrap();
    file.close().await.unwrap();
    assert_eq!(other.read("small/log").await.unwrap().len(), 100_005);
}
