//! Mounts that do not follow a promotion lose nothing silently.

use std::fs::File;
use std::io::Write;

use crate::support::mirror::{FORCE, Regions, VOLUME, catch_up, promote};
use crate::support::{Mount, noise, scratch};

#[test]
#[ignore = "needs root and FUSE"]
fn data_that_was_staged_for_the_former_bucket_is_stored_or_listed_as_lost() {
    let (mut regions, cache) = (Regions::start(1), scratch());
    regions.give_bucket(&[]).success();
    let flags = ["--writeback", "--upload-delay", "1h", "--no-keeper"];
    let mut mount = Mount::with_cache(&regions.source, VOLUME, Some(cache.path()), &flags);
    let mut file = File::create(mount.join("staged")).unwrap();
    file.write_all(&noise(300_000, 1)).unwrap();
    file.sync_all().unwrap();
    mount.process.kill();
    catch_up(&regions.source, &regions.mirror, VOLUME);
    regions.source.kill_node(0);
    promote(&regions.mirror, &FORCE).success();
    let mount = Mount::with_cache(&regions.mirror, VOLUME, Some(cache.path()), &flags);
    match std::fs::read(mount.join("staged")) {
        Ok(data) => assert!(data == noise(300_000, 1), "{} bytes", data.len()),
        Err(_) => {
            let losses = regions
                .mirror
                .run(&["losses", mount.path.to_str().unwrap()]);
            assert!(losses.out.contains("staged"), "{}", losses.out);
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn an_upgrade_cannot_make_the_mount_of_a_mirror_follow() {
    let regions = Regions::start(1);
    let mount = regions.mirror.mount(VOLUME);
    let upgrade = [
        "upgrade",
        mount.path.to_str().unwrap(),
        "-o",
        "follow-promotion",
    ];
    regions.mirror.run(&upgrade).failure(1, "mount again");
}
