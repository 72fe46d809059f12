//! `sync -f` flushes closed files when the kernel passes it on.

use std::fs;
use std::process::Command;

use crate::support::cluster::run;
use crate::support::{Cluster, Mount, scratch};

/// Turns the mount into a `fuseblk` mount. Those receive FUSE_SYNCFS from Linux 6.18 on, long before
/// plain FUSE mounts can ask for it.
const AS_FUSEBLK: &str = r#"
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>
int mount(const char *source, const char *target, const char *type, unsigned long flags, const void *data) {
    return syscall(SYS_mount, getenv("DEVICE"), target, "fuseblk", flags, data);
}
"#;

struct LoopDevice(String);

impl Drop for LoopDevice {
    fn drop(&mut self) {
        run(Command::new("losetup").args(["--detach", &self.0]));
    }
}

#[test]
#[ignore = "needs Linux 6.18, root and FUSE"]
fn files_that_were_closed_before_syncfs_survive_a_crash() {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version = release
        .split(['.', '-'])
        .map_while(|it| it.parse::<u32>().ok());
    assert!(version.ge([6, 18]), "this kernel never sends FUSE_SYNCFS");
    let scratch = scratch();
    fs::write(scratch.path().join("shim.c"), AS_FUSEBLK).unwrap();
    let prepare =
        "cc -shared -fPIC -o shim.so shim.c && truncate -s 1M disk && losetup --find --show disk";
    let prepared = run(Command::new("sh")
        .args(["-c", prepare])
        .current_dir(&scratch));
    let device = LoopDevice(prepared.success().out.trim().to_owned());
    let preload = format!("LD_PRELOAD={}/shim.so", scratch.path().display());
    let wrapper = ["env", &preload, &format!("DEVICE={}", device.0)];

    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("synced", &[]);
    let mut mount = Mount::wrapped(
        &wrapper,
        &cluster,
        "synced",
        &["--deferred", "--flush-age", "60s"],
    );
    let work = "mkdir -p a/b && seq 9000 > warm && sync warm && seq 9000 > a/b/file && sync -f .";
    run(Command::new("sh")
        .args(["-c", work])
        .current_dir(&mount.path))
    .success();
    mount.process.kill();
    assert_eq!(
        fs::read(cluster.mount("synced").join("a/b/file"))
            .unwrap()
            .len(),
        43_893
    );
}
