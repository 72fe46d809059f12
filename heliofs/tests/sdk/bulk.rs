//! Operations on whole files and whole directories.

use std::time::{Duration, SystemTime};

use heliofs_sdk::ErrorKind::*;

use super::{cluster, kind, open};
use crate::support::noise;

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_has_exactly_the_content_of_its_source() {
    let cluster = cluster(&[]);
    let (volume, reader) = (open(&cluster).await, open(&cluster).await);
    for length in [(8 << 20) + 5, 0, 1000] {
        let data = noise(length, 1);
        volume.write("from", data.clone()).await.unwrap();
        assert_eq!(volume.copy("from", "to").await.unwrap(), length as u64);
        assert_eq!(kind(volume.copy("to", "./to").await), InvalidInput);
        assert_eq!(kind(volume.copy("absent", "to").await), NotFound);

        let file = reader.open_file("to").await.unwrap();
        assert_eq!(file.metadata().await.unwrap().len(), length as u64);
        let mut buffer = vec![0; length + 1];
        assert_eq!(file.read_into(0, &mut buffer).await.unwrap(), length);
        assert!(buffer[..length] == data[..]);
        file.close().await.unwrap();
        assert!(reader.read("to").await.unwrap() == data);
    }
    reader.close().await.unwrap();
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_tree_does_not_follow_links() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    for directory in ["tree/a/b", "tree/c", "outside"] {
        volume.create_dir_all(directory).await.unwrap();
        volume.write(format!("{directory}/f"), "x").await.unwrap();
    }
    volume.symlink("/outside", "tree/link").await.unwrap();
    for path in ["tree/link", "tree/link/", "outside/f"] {
        assert_eq!(kind(volume.remove_dir_all(path).await), NotADirectory);
    }
    for path in ["/", "tree/.."] {
        assert_eq!(kind(volume.remove_dir_all(path).await), InvalidInput);
    }
    volume.remove_dir_all("tree").await.unwrap();
    assert_eq!(kind(volume.metadata("tree").await), NotFound);
    assert_eq!(volume.read("outside/f").await.unwrap(), "x");
    volume.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_listing_has_sizes_and_the_times_that_were_set() {
    let cluster = cluster(&[]);
    let volume = open(&cluster).await;
    volume.create_dir("d").await.unwrap();
    volume.write("d/f", "four").await.unwrap();
    let early = SystemTime::UNIX_EPOCH - Duration::new(5, 7);
    let late = SystemTime::UNIX_EPOCH + Duration::new(1 << 30, 9);
    volume.set_times("d/f", Some(early), None).await.unwrap();
    volume.set_times("d/f", None, Some(late)).await.unwrap();
    let too_late = Some(late + Duration::from_secs(1 << 40));
    assert_eq!(
        kind(volume.set_times("d/f", None, too_late).await),
        InvalidInput
    );

    let mut listing = volume.read_dir_with_metadata("d").await.unwrap();
    let entry = listing.next_entry().await.unwrap().unwrap();
    let found = entry.metadata().unwrap();
    assert_eq!(
        (found.len(), found.accessed(), found.modified()),
        (4, early, late)
    );
    volume.close().await.unwrap();
}
