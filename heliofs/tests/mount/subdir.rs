//! `mount --subdir`: one directory of a volume is the root of a mount.

use crate::support;

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use support::{Cluster, Mount, wait_for};

const VOLUME: &str = "parts";

fn start() -> (Cluster, Mount) {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, &["--trash-days", "1"]);
    let whole = cluster.mount(VOLUME);
    fs::create_dir_all(whole.join("teams/red/tree")).unwrap();
    fs::create_dir(whole.join("tree")).unwrap();
    File::open(whole.join("teams/red"))
        .unwrap()
        .sync_all()
        .unwrap();
    (cluster, whole)
}

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let name = |entry: fs::DirEntry| entry.file_name().into_string().unwrap();
    let mut names: Vec<_> = entries.map(|it| name(it.unwrap())).collect();
    names.sort();
    names
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_subdirectory_stays_the_root_through_renames_upgrades_and_crashes() {
    let (cluster, whole) = start();
    let red = whole.join("teams/red");
    let quota = ["quota", "set", red.to_str().unwrap(), "--capacity", "64M"];
    cluster.run(&quota).success();
    let part = Mount::of(&cluster, VOLUME, &["--subdir", "teams/red/"]);
    assert_eq!(names(&part.path), ["tree"]);
    assert!(!part.join("theirs").exists());
    wait_for("the quota in df", Duration::from_secs(30), || {
        let space = statvfs(&part.path).unwrap();
        (space.blocks() * space.fragment_size() == 64 << 20).then_some(())
    });

    // Both mounts have cached the directory, under different inode numbers.
    fs::write(part.join("ours"), "ours").unwrap();
    fs::write(red.join("theirs"), "theirs").unwrap();
    fs::set_permissions(&red, fs::Permissions::from_mode(0o750)).unwrap();
    assert_eq!(names(&red), ["ours", "theirs", "tree"]);
    assert_eq!(names(&part.path), names(&red));
    assert_eq!(fs::read(part.join("theirs")).unwrap(), b"theirs");
    assert_eq!(fs::metadata(&part.path).unwrap().mode() & 0o777, 0o750);
    fs::rename(part.join("ours"), part.join("tree/ours")).unwrap();
    fs::remove_file(red.join("theirs")).unwrap();
    assert!(!part.join("theirs").exists());

    fs::rename(&red, whole.join("blue")).unwrap();
    fs::create_dir_all(red.join("tree")).unwrap();
    let point = part.path.to_str().unwrap();
    cluster.run(&["upgrade", point]).success();
    part.crash_worker();
    assert_eq!(fs::read(part.join("tree/ours")).unwrap(), b"ours");

    // Commands resolve paths in the mount from its root, wherever that is now.
    cluster.run(&["rmr", &format!("{point}/tree")]).success();
    assert_eq!(names(&whole.join("blue")), [""; 0]);
    assert!(whole.join("tree").exists() && red.join("tree").exists());
    part.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_subdirectory_is_relative_to_the_directory_of_the_token() {
    let (cluster, whole) = start();
    let token = support::token::token(&cluster, "teams", &[VOLUME, "--directory", "/own"]);
    fs::create_dir(whole.join("own/tree")).unwrap();
    let part = Mount::with_token(&cluster, VOLUME, &token, &["-o", "subdir=/tree"]);
    fs::write(part.join("file"), "data").unwrap();
    assert_eq!(fs::read(whole.join("own/tree/file")).unwrap(), b"data");
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_subdirectory_must_be_an_existing_directory() {
    let (cluster, whole) = start();
    symlink("teams", whole.join("link")).unwrap();
    let (url, point) = (cluster.volume_url(VOLUME), cluster.directory.join("mnt"));
    fs::create_dir(&point).unwrap();
    for (path, code, message) in [
        ("teams/green", 1, "/teams/green does not exist in volume"),
        ("link/red", 1, "/link in volume parts is not a directory"),
        ("teams/../tree", 2, "must not contain `..`"),
        ("", 2, "the path is empty"),
    ] {
        let mount = ["mount", &url, point.to_str().unwrap(), "--subdir", path];
        let mount = [&mount[..], &["--cache-size", "0"]].concat();
        let ran = cluster.run(&mount);
        assert!(ran.code == code && ran.err.contains(message), "{ran:?}");
        assert!(!support::mount::is_mounted(&point));
    }
}
