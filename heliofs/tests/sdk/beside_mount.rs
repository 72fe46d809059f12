//! The library and a mount use the same files.

use std::fs;

use heliofs_sdk::ErrorKind;

use super::{VOLUME, cluster, kind, names, open};
use crate::support::noise;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and FUSE"]
async fn each_sees_what_the_other_has_closed_or_renamed() {
    let cluster = cluster(&[]);
    let (mount, volume) = (cluster.mount_deferred(VOLUME), open(&cluster).await);
    // The mount gets the delegation of this directory, and acknowledges changes in it early.
    fs::create_dir(mount.join("shared")).unwrap();
    let (file, part) = (mount.join("shared/file"), mount.join("shared/part"));
    for round in 0..30 {
        let data = |step: u64| noise(1 + (round * 7919 + step as usize * 30_011) % 90_000, step);
        fs::write(&file, data(0)).unwrap();
        assert!(
            volume.read("shared/file").await.unwrap() == data(0),
            "{round}"
        );

        volume.write("shared/file", data(1)).await.unwrap();
        assert!(fs::read(&file).unwrap() == data(1), "{round}");

        fs::write(&part, data(2)).unwrap();
        fs::rename(&part, &file).unwrap();
        assert!(
            volume.read("shared/file").await.unwrap() == data(2),
            "{round}"
        );
        assert_eq!(names(&volume, "shared").await, ["file"]);

        volume.write("shared/part", data(3)).await.unwrap();
        volume.rename("shared/part", "shared/file").await.unwrap();
        assert!(fs::read(&file).unwrap() == data(3), "{round}");

        fs::remove_file(&file).unwrap();
        assert_eq!(kind(volume.read("shared/file").await), ErrorKind::NotFound);
    }
    volume.close().await.unwrap();
    mount.unmount();
}
