//! Options in `-o` reach a background mount and its upgrades.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use nix::mount::{MntFlags, umount2};

use crate::support::mount::is_mounted;
use crate::support::{Cluster, need_root_and_fuse, noise};

fn stored_bytes(path: &Path) -> u64 {
    if !path.is_dir() {
        return fs::metadata(path).unwrap().len();
    }
    let entries = fs::read_dir(path).unwrap();
    entries.map(|it| stored_bytes(&it.unwrap().path())).sum()
}

/// Ends a background mount that a failed test leaves.
struct Detach<'a>(&'a Path);

impl Drop for Detach<'_> {
    fn drop(&mut self) {
        if is_mounted(self.0) {
            umount2(self.0, MntFlags::MNT_DETACH).unwrap();
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn fsync_reaches_the_bucket_of_the_options_unless_writeback_is_true() {
    need_root_and_fuse();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("tuned", &[]);
    let heliofs = |line: &str| {
        let ran = cluster.run_with(&Vec::from_iter(line.split(' ')), |command| {
            command
                .current_dir(&cluster.directory)
                .env("XDG_CONFIG_HOME", &cluster.directory);
        });
        ran.success();
    };
    let [saved, moved, point] = ["bucket", "moved", "mnt"].map(|it| cluster.directory.join(it));
    let url = cluster.url();
    heliofs(&format!(
        "auth tuned --meta {url} --bucket {}",
        saved.display()
    ));
    fs::rename(&saved, &moved).unwrap();
    fs::create_dir(&point).unwrap();
    let _detach = Detach(&point);
    heliofs(&format!(
        "mount tuned mnt -o background,log-file=mount.log,cache-dir=cache,free-space-ratio=0,\
         writeback=false,upload-delay=1h,bucket={}",
        moved.display()
    ));
    assert!(cluster.directory.join("mount.log").exists());
    let fsync_uploads = |name: &str| {
        let before = stored_bytes(&moved);
        let mut file = File::create(point.join(name)).unwrap();
        file.write_all(&noise(1 << 20, 1)).unwrap();
        file.sync_all().unwrap();
        stored_bytes(&moved) >= before + (1 << 20)
    };
    assert!(fsync_uploads("first"));
    heliofs("upgrade mnt -o writeback=true");
    assert!(!fsync_uploads("staged"));
    heliofs("upgrade mnt -o writeback=off");
    assert!(fsync_uploads("last"));
    heliofs("umount --flush mnt");
}
