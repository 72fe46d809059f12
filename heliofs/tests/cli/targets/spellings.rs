//! Paths after a META-URL with `.`, `..`, extra slashes and symbolic links.

use std::fs::{self, File};
use std::os::unix::fs::symlink;

use super::{Site, VOLUME, assert_fails, inode};
use crate::support::{Mount, Ran};

/// A site with /project/data, and with another `data` in /project/build.
fn project() -> Site {
    let site = Site::start();
    for directory in ["project/data", "project/build/data"] {
        fs::create_dir_all(site.whole.join(directory)).unwrap();
    }
    site
}

/// `@` in the words stands for the volume's URL.
fn run(site: &Site, words: &str) -> Ran {
    println!("heliofs {words}");
    site.admin(words, site.cluster.volume_url(VOLUME).as_ref())
}

#[test]
#[ignore = "needs root and FUSE"]
fn every_spelling_of_a_path_means_the_same_directory() {
    let site = project();
    let json = |words: &str| run(&site, words).success().json();
    let exists = |path: &str| run(&site, &format!("info @ {path}")).code == 0;
    let spellings = [
        "/project/./build",
        "/././project/build/.",
        "./project//build/",
        "/project/data/../build",
        "/../project/./data/.././build",
    ];
    for (n, path) in spellings.into_iter().enumerate() {
        let data = format!("data{n}");
        let ino = inode(&site.whole.join("project/build"));
        fs::create_dir(site.whole.join("project").join(&data)).unwrap();
        fs::create_dir(site.whole.join("project/build").join(&data)).unwrap();
        let file = File::create(site.whole.join(format!("project/build/{data}/file"))).unwrap();
        file.lock().unwrap();
        let open = json(&format!("lsof @ {path}/{data}"));
        assert_eq!(open[0]["path"], format!("/project/build/{data}/file"));
        drop(file);
        assert_eq!(json(&format!("info @ {path}"))[0]["inode"], ino);

        json(&format!("clone @ {path} /project/./data/copy{n}"));
        assert!(exists(&format!("/project/data/copy{n}/{data}/file")));
        json(&format!("snapshot create @ {path} --name {data}"));
        assert!(exists(&format!("/.snapshots/{data}/{data}/file")));
        assert_eq!(json("snapshot ls @")[n]["source"], "/project/build");
        json(&format!("quota set @ {path} --inodes 10{n}"));
        assert_eq!(json("quota get @ /project/build")["inodes"], 100 + n);

        json(&format!("rmr @ {path}/{data}"));
        assert!(exists(&format!("/project/{data}")));
        assert!(!exists(&format!("/project/build/{data}")));
    }
    json("restore @ /project/.//build/data0/ --put-back");
    assert!(exists("/project/build/data0/file"));
    for path in ["./.snapshots/data0", "/project/../.snapshots/data0"] {
        let nested = run(&site, &format!("snapshot create @ {path}"));
        assert_fails(nested, 2, "snapshot of a snapshot");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_path_through_a_link_or_a_missing_directory_removes_nothing() {
    let site = project();
    symlink("build/data", site.whole.join("project/link")).unwrap();
    symlink("build", site.whole.join("project/alias")).unwrap();
    for (path, code, message) in [
        ("/project/link/../data", 1, "no such file"),
        ("/project/./link/./../data", 1, "no such file"),
        ("/project/./missing/data", 1, "no such file"),
        ("/project/missing/../data", 1, "no such file"),
        ("/project/./alias/data", 1, "directory"),
        ("/project/build/..", 2, "ends in `..`"),
        ("/project/build/../.", 2, "ends in `..`"),
        ("/././", 2, "is the root"),
    ] {
        assert_fails(run(&site, &format!("rmr @ {path}")), code, message);
    }
    let hidden = format!(
        "rmr {0}/. {0}/..",
        site.whole.join("project/build").display()
    );
    assert_fails(run(&site, &hidden), 2, "ends in `..`");
    run(&site, "rmr @ /project/./alias/").success();
    run(&site, "info @ /project/data /project/build/data").success();
}

#[test]
#[ignore = "needs root and FUSE"]
fn nothing_is_removed_through_a_read_only_mount() {
    let site = project();
    let reader = Mount::of(&site.cluster, VOLUME, &["--read-only"]);
    let removal = site.admin("rmr @", &reader.join("project"));
    assert_fails(removal, 1, "is on a read-only mount");
    run(&site, "info @ /project/data").success();
}
