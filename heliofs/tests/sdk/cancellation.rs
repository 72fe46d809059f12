//! A call whose future was dropped does not interfere with the calls that follow it.

use futures::FutureExt;
use heliofs_sdk::ErrorKind;

use super::{cluster, config, kind, names, open, open_with};
use crate::support::noise;

/// On a runtime with one thread, the operation cannot have begun when this returns.
#[track_caller]
fn cancel(call: impl Future) {
    assert!(call.now_or_never().is_none());
}

#[tokio::test]
async fn a_cancelled_write_does_not_reach_the_next_version_of_the_file() {
    let cluster = cluster(&[]);
    let mut settings = config(&cluster.token_file);
    // The cancelled writes have to wait for several uploads.
    settings.buffer_size = 1 << 20;
    let volume = open_with(&cluster, settings).await.unwrap();
    volume.symlink("part", "alias").await.unwrap();
    cancel(volume.write("alias", noise(6 << 20, 1)));
    volume.write("part", "retried").await.unwrap();
    volume.rename("part", "whole").await.unwrap();

    let file = volume.create("part").await.unwrap();
    cancel(file.write_at(0, noise(6 << 20, 2)));
    drop(file);
    volume.write("part", "retried").await.unwrap();
    volume.close().await.unwrap();

    let reader = open(&cluster).await;
    for path in ["whole", "part"] {
        assert!(reader.read(path).await.unwrap() == "retried", "{path}");
    }
    reader.close().await.unwrap();
}

#[tokio::test]
async fn cancelled_changes_take_effect_in_order_before_the_next_call() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    cancel(volume.create_dir_all("a/b"));
    cancel(volume.write("a/b/part", "data"));
    cancel(volume.rename("a/b/part", "done"));
    cancel(volume.remove_dir_all("a"));
    assert_eq!(volume.read("done").await.unwrap(), "data");
    assert_eq!(kind(volume.metadata("a").await), ErrorKind::NotFound);

    // A change that fails does not block later ones.
    cancel(volume.remove_file("absent"));
    volume.write("absent", "kept").await.unwrap();
    assert_eq!(volume.read("absent").await.unwrap(), "kept");
    volume.close().await.unwrap();
}

#[tokio::test]
async fn a_replacement_is_published_completely_or_not_at_all() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    volume.create_dir("d").await.unwrap();
    assert_eq!(kind(volume.replace("d").await), ErrorKind::IsADirectory);
    let mut first = volume.replace("d/file").await.unwrap();
    first.write("old").await.unwrap();
    assert!(names(&volume, "d").await.is_empty());
    first.commit().await.unwrap();
    volume.set_permissions("d/file", 0o600).await.unwrap();

    let mut dropped = volume.replace("d/file").await.unwrap();
    dropped.write("dropped").await.unwrap();
    drop(dropped);
    let mut interrupted = volume.replace("d/file").await.unwrap();
    cancel(interrupted.write(noise(300_000, 2)));
    assert_eq!(kind(interrupted.commit().await), ErrorKind::InvalidInput);

    let data = noise(300_000, 1);
    let mut last = volume.replace("d/file").await.unwrap();
    last.write(data.slice(..1000)).await.unwrap();
    last.write(data.slice(1000..)).await.unwrap();
    assert_eq!(volume.read("d/file").await.unwrap(), "old");
    cancel(last.commit());
    volume.close().await.unwrap();

    let reader = open(&cluster).await;
    assert!(reader.read("d/file").await.unwrap() == data);
    assert_eq!(reader.metadata("d/file").await.unwrap().mode(), 0o600);
    assert_eq!(names(&reader, "d").await, ["file"]);
    reader.close().await.unwrap();
}
