//! Directories in which several mounts work at once, so that none of them has a delegation.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use super::{names, volume};
use crate::support::{Mount, wait_for};

fn attributes(path: &Path) -> (u64, u32, i64, i64) {
    let attr = fs::metadata(path).unwrap();
    (attr.size(), attr.mode(), attr.ctime(), attr.ctime_nsec())
}

#[test]
#[ignore = "needs root and FUSE"]
fn mounts_that_create_in_one_directory_agree_on_its_attributes() {
    let cluster = volume("shared", 1);
    let first = cluster.mount("shared");
    fs::create_dir(first.join("d")).unwrap();
    let second = Mount::of(&cluster, "shared", &["--subdir", "/d"]);
    let directories = [first.join("d"), second.path.clone()];
    let agree = || {
        wait_for("equal attributes", Duration::from_secs(10), || {
            (attributes(&directories[0]) == attributes(&directories[1])).then_some(())
        });
    };
    for round in 0..4 {
        std::thread::scope(|scope| {
            for (mount, directory) in directories.iter().enumerate() {
                scope.spawn(move || {
                    for file in 0..20 {
                        File::create_new(directory.join(format!("{mount}-{round}-{file}")))
                            .unwrap();
                    }
                });
            }
        });
        let changed = &directories[round % 2];
        let [part, done, linked] = ["part", "done", "linked"].map(|name| changed.join(name));
        fs::write(&part, "result").unwrap();
        fs::rename(&part, &done).unwrap();
        agree();
        fs::hard_link(&done, &linked).unwrap();
        agree();
        fs::remove_file(&linked).unwrap();
        fs::rename(&done, changed.join(format!("0-{round}-0"))).unwrap();
        agree();
        fs::remove_file(changed.join(format!("0-{round}-0"))).unwrap();
        agree();
        fs::set_permissions(changed, Permissions::from_mode(0o700 + round as u32)).unwrap();
        agree();
    }
    assert_eq!(names(&directories[1]).len(), 4 * 39);
}
