//! An unmount during an upload leaves no object that nothing refers to.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use crate::support::cluster::{HELIOFS, run};
use crate::support::faults::{FaultyS3, Held};
use crate::support::{Cluster, Mount, S3, noise, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

struct Site {
    cluster: Cluster,
    relay: FaultyS3,
    _s3: S3,
}

impl Site {
    fn new() -> Self {
        crate::support::always_upload();
        let (cluster, s3) = (Cluster::with_dirs(1, |_, _| None, &[]), S3::start());
        let relay = FaultyS3::start(&s3.url, 1);
        let (url, bucket) = (cluster.url(), format!("{}/data", relay.url()));
        let format = [
            "format",
            &url,
            "vol",
            "--storage",
            "s3",
            "--bucket",
            &bucket,
        ];
        let format = [&format[..], &["--no-backup"]].concat();
        let formatted = cluster.run_with(&format, |command| s3.keys(command));
        formatted.success();
        Self {
            cluster,
            relay,
            _s3: s3,
        }
    }

    fn hold_next_upload(&self) -> Receiver<Held> {
        self.relay.hold_answer(|_, request| request.method == "PUT")
    }

    /// The upload ends only once the mount waits for it, or has ended without it.
    fn expect_no_leak(&self, mut mount: Mount, upload: Held) {
        let mut umount = Command::new(HELIOFS);
        umount.arg("umount").arg(&mount.path);
        let umount = std::thread::spawn(move || run(&mut umount));
        wait_for("the mount's last step", WITHIN, || {
            let waits = mount.process.log().contains("unfinished uploads");
            (waits || mount.process.ended().is_some()).then_some(())
        });
        drop(upload);
        umount.join().unwrap().success();
        assert!(mount.process.wait(WITHIN).success());
        let url = self.cluster.volume_url("vol");
        let found = self.cluster.run(&["gc", &url, "--json"]).success().json();
        assert_eq!(found["leaked_bytes"], 0, "{found}");
        assert_eq!(found["open"], 0, "{found}");
    }
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn an_unmount_during_a_compaction_leaks_nothing() {
    let site = Site::new();
    let mount = Mount::of(&site.cluster, "vol", &["--compact-interval", "1s"]);
    let mut file = File::create(mount.join("file")).unwrap();
    file.write_all(&noise(1 << 20, 1)).unwrap();
    file.sync_all().unwrap();
    let upload = site.hold_next_upload();
    file.set_len(100_000).unwrap();
    drop(file);
    site.expect_no_leak(mount, upload.recv_timeout(WITHIN).unwrap());
}

#[test]
#[ignore = "needs root, FUSE and SeaweedFS"]
fn an_unmount_during_the_upload_of_a_removed_file_leaks_nothing() {
    let site = Site::new();
    let mount = Mount::of(&site.cluster, "vol", &[]);
    let upload = site.hold_next_upload();
    let mut file = File::create(mount.join("file")).unwrap();
    file.write_all(&noise(5 << 20, 1)).unwrap();
    let upload = upload.recv_timeout(WITHIN).unwrap();
    file.set_len(0).unwrap();
    fs::remove_file(mount.join("file")).unwrap();
    drop(file);
    site.expect_no_leak(mount, upload);
}
