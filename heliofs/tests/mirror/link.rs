//! Bytes that are damaged between the source's bucket and a mirror are fetched again: the object is sound.

use crate::support;

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use support::mirror::{catch_up, give_bucket, mirror_of, mirror_status, wait_complete};
use support::{Cluster, Fault, FaultyS3, Mount, S3, noise, wait_for};

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn an_object_that_arrives_damaged_again_and_again_is_not_given_up() {
    support::always_upload();
    let (s3, source) = (S3::start(), Cluster::with_dirs(1, |_, _| None, &[]));
    let link = FaultyS3::start(&s3.url, 1);
    source.format_s3("photos", &s3, &[]);
    let mirror = mirror_of(&source, &source.url(), 1, &[]);
    catch_up(&source, &mirror, "photos");
    give_bucket(&mirror, "photos", &mirror.directory.join("own"), &[]).success();
    let copier = Mount::of(
        &mirror,
        "photos",
        &["--bucket2", &format!("{}/photos", link.url())],
    );
    let written = source.mount("photos");
    link.set(Some((Fault::WrongBytes, 0.8)));
    for seed in 0..20 {
        let mut file = File::create(written.join(seed.to_string())).unwrap();
        file.write_all(&noise(50_000, seed)).unwrap();
        file.sync_all().unwrap();
    }
    wait_for(
        "three damaged reads in a row",
        Duration::from_secs(60),
        || {
            copier
                .process
                .log()
                .contains("bytes with checksum")
                .then_some(())
        },
    );
    link.set(None);
    wait_complete(&source, &mirror, "photos");
    let status = mirror_status(&mirror, "photos").unwrap();
    assert_eq!(status["bucket"]["quarantined_segments"], 0, "{status}");
    copier.unmount();
    written.unmount();
}
