//! A rename does not publish a directory with a file whose rejected writes nobody has been told of.

use heliofs_sdk::{ErrorKind, Volume};

use super::lifetime::with_quota;
use super::{kind, names, open};
use crate::support::{Cluster, noise};

/// A volume with the directories `small/new/sub` and `small/other` under a quota.
async fn with_directories() -> (Cluster, Volume) {
    let cluster = with_quota().await;
    let volume = open(&cluster).await;
    volume.create_dir_all("small/new/sub").await.unwrap();
    volume.create_dir("small/other").await.unwrap();
    (cluster, volume)
}

/// Drops a file after the quota has rejected its writes, without a close that would report that.
async fn drop_rejected(volume: &Volume, path: &str) {
    let file = volume.create(path).await.unwrap();
    file.write_at(0, noise(2 << 20, 1)).await.unwrap();
    assert_eq!(kind(file.sync().await), ErrorKind::QuotaExceeded);
}

async fn assert_not_published(volume: &Volume, from: &str) {
    let renamed = volume.rename(from, "small/done").await;
    assert_eq!(kind(renamed), ErrorKind::QuotaExceeded, "{from}");
    assert!(!names(volume, "small").await.contains(&"done".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_rejected_file_is_found_whichever_path_opened_it() {
    let (_cluster, volume) = with_directories().await;
    volume.symlink("small/new/sub", "directory").await.unwrap();
    volume.symlink("small/new/sub/large", "file").await.unwrap();
    for path in ["directory/large", "file", "small/other/../new/sub/large"] {
        drop_rejected(&volume, path).await;
        assert_not_published(&volume, "small/new").await;
        volume.remove_file("small/new/sub/large").await.unwrap();
    }
    volume.rename("small/new", "small/done").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_rejected_file_is_found_whichever_path_is_renamed() {
    let (_cluster, volume) = with_directories().await;
    volume.symlink("small", "link").await.unwrap();
    drop_rejected(&volume, "small/new/sub/large").await;
    for from in ["link/new", "small/other/../new", "link/new/sub"] {
        assert_not_published(&volume, from).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_rejected_file_is_found_after_its_ancestor_was_renamed() {
    let (_cluster, volume) = with_directories().await;
    let file = volume.create("small/new/sub/large").await.unwrap();
    volume.rename("small/new", "small/moved").await.unwrap();
    file.write_at(0, noise(2 << 20, 1)).await.unwrap();
    assert_eq!(kind(file.sync().await), ErrorKind::QuotaExceeded);
    drop(file);
    assert_not_published(&volume, "small/moved").await;

    // Another directory under the earlier name has nothing to do with the file.
    volume.create_dir("small/new").await.unwrap();
    volume.rename("small/new", "small/done").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_rejected_file_is_found_through_any_of_its_hard_links() {
    let (_cluster, volume) = with_directories().await;
    volume.write("small/new/first", "").await.unwrap();
    let linked = volume.hard_link("small/new/first", "small/other/second");
    linked.await.unwrap();
    drop_rejected(&volume, "small/other/second").await;
    assert_not_published(&volume, "small/new").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_rejected_file_is_found_after_its_newest_link_was_removed() {
    let (_cluster, volume) = with_directories().await;
    volume.write("small/new/first", "").await.unwrap();
    let linked = volume.hard_link("small/new/first", "small/other/second");
    linked.await.unwrap();
    // The inode still records the directory of this link as its parent.
    volume.remove_file("small/other/second").await.unwrap();
    drop_rejected(&volume, "small/other/../new/first").await;
    assert_not_published(&volume, "small/new").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn other_renames_succeed_beside_a_rejected_file() {
    let (_cluster, volume) = with_directories().await;
    volume.symlink("new", "small/link").await.unwrap();
    drop_rejected(&volume, "small/other/../link/large").await;
    volume.rename("small/other", "small/another").await.unwrap();
    volume.rename("small/link", "small/shortcut").await.unwrap();

    // A caller that has received the error decides for itself whether to publish.
    let written = volume.write("small/another/told", noise(2 << 20, 1)).await;
    assert_eq!(kind(written), ErrorKind::QuotaExceeded);
    volume.rename("small/another", "small/done").await.unwrap();
}
