//! Staged records that are damaged on the cache disk.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use nix::sys::signal::Signal;

use super::{HELD, SOON, Writeback, clear_loss, content, flush_and_unmount, write_synced};

#[test]
#[ignore = "needs root and FUSE"]
fn a_damaged_record_is_put_aside_and_the_rest_is_stored() {
    let set = Writeback::new("damaged", &[]);
    let mut mount = set.mount(HELD);
    for number in 0..3 {
        write_synced(&mount.join(format!("f{number}")), &content(number, 100_000));
    }
    mount.process.kill();
    drop(mount);
    let records = set.staged("");
    assert_eq!(records.len(), 3);
    let mut bytes = fs::read(&records[1]).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&records[1], bytes).unwrap();
    let mount = set.mount(HELD);
    assert!(fs::read(mount.join("f0")).unwrap() == content(0, 100_000));
    clear_loss(&set, &mount.join("f1"));
    assert_eq!(fs::read(mount.join("f1")).unwrap(), b"");
    assert!(fs::read(mount.join("f2")).unwrap() == content(2, 100_000));
    assert_eq!(set.staged("conflicts").len(), 1);
    assert!(mount.process.log().contains("it is damaged"));
}

/// Small files share objects: those beside one that can't be read any more are stored.
#[test]
#[ignore = "needs root and FUSE"]
fn a_record_that_rots_keeps_no_other_file_from_the_bucket() {
    let set = Writeback::new("rots", &[]);
    let mut mount = set.mount(HELD);
    for number in 0..3 {
        write_synced(&mount.join(format!("f{number}")), &content(number, 100_000));
    }
    mount.process.kill();
    drop(mount);
    // Taken over, and on disk alone.
    let mut mount = set.mount(HELD);
    let records = set.staged("");
    assert_eq!(records.len(), 3);
    let mut bytes = fs::read(&records[1]).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&records[1], bytes).unwrap();
    mount.process.signal(Signal::SIGTERM);
    mount.process.wait(SOON);
    let other = set.other();
    for number in [0, 2] {
        let read = fs::read(other.join(format!("f{number}"))).unwrap();
        assert!(read == content(number, 100_000), "file {number}");
    }
}

/// Stages the files `lost` and `kept`, kills the mount, and empties the record of `lost`.
fn empty_a_record(set: &Writeback) -> PathBuf {
    let mut mount = set.mount(HELD);
    for name in ["lost", "kept"] {
        write_synced(&mount.join(name), &content(1, 100_000));
    }
    mount.process.kill();
    drop(mount);
    let record = set.staged("").remove(0);
    fs::write(&record, b"").unwrap();
    record
}

fn sync(path: &Path) -> Result<(), Option<i32>> {
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|error| error.raw_os_error())
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_record_without_a_header_still_fails_its_file() {
    let set = Writeback::new("headless", &[]);
    empty_a_record(&set);
    let mount = set.mount(HELD);
    assert_eq!(sync(&mount.join("kept")), Ok(()));
    clear_loss(&set, &mount.join("lost"));
    assert_eq!(sync(&mount.join("lost")), Ok(()));
    flush_and_unmount(mount);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_record_of_an_unknown_file_fails_the_fsync_of_the_root_and_the_unmount() {
    let set = Writeback::new("nameless", &[]);
    let record = empty_a_record(&set);
    rustix::fs::removexattr(&record, "user.heliofs.inode").unwrap();
    let mount = set.mount(HELD);
    assert_eq!(sync(&mount.path), Err(Some(libc::EIO)));
    assert_eq!(sync(&mount.path), Ok(()));
    assert!(fs::read(mount.join("kept")).unwrap() == content(1, 100_000));
    let ran = set.cluster.run(&["umount", mount.path.to_str().unwrap()]);
    assert_eq!(ran.code, 1, "{ran:?}");
}
