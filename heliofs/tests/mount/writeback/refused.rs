//! Data that the bucket does not take in time covers nothing that others have written since, and takes no file's place.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::{SOON, Writeback, content, read_anew, write_synced};
use crate::support::{Mount, wait_for};

fn open(mount: &Mount, name: &str) -> File {
    let mut options = File::options();
    options
        .write(true)
        .create(true)
        .open(mount.join(name))
        .unwrap()
}

fn write_under_lock(file: &File, bytes: &[u8]) -> std::io::Result<()> {
    file.lock().unwrap();
    file.write_all_at(bytes, 0).unwrap();
    file.unlock()
}

#[test]
#[ignore = "needs root and FUSE"]
fn what_was_not_stored_under_its_lock_never_covers_the_next_holders_write() {
    crate::support::always_upload();
    let none: &[&str] = &[];
    for (node_flags, flags) in [
        (none, none),
        (none, &["--writeback"]),
        (&["--pretend-core-level", "7"], none),
    ] {
        let set = Writeback::on_nodes("unlocked", &[], node_flags);
        let (mount, other) = (
            set.mount(&[&["--io-timeout", "1s"], flags].concat()),
            set.other(),
        );
        let [overwritten, left] = ["overwritten", "left"].map(|name| {
            let (ours, theirs) = (open(&mount, name), open(&other, name));
            // The first mount is told of the first of these only.
            for bytes in [b"first", b"again"] {
                write_under_lock(&theirs, bytes).unwrap();
            }
            (ours, theirs)
        });
        let refused = set.uploads_refused();
        for (ours, _) in [&overwritten, &left] {
            write_under_lock(ours, &content(1, 100_000)).expect_err("nothing can be stored");
        }
        let mut expected = b"newer".to_vec();
        if node_flags.is_empty() {
            // The next holder comes after that data.
            let size = fs::metadata(other.join("overwritten")).unwrap().len();
            assert_eq!(size, 100_000, "{flags:?}");
            drop(refused);
            write_under_lock(&overwritten.1, b"newer").unwrap();
            overwritten.0.sync_all().unwrap();
            expected.extend(&content(1, 100_000)[5..]);
        } else {
            // This cluster has no delegations.
            write_under_lock(&overwritten.1, b"newer").unwrap();
            drop(refused);
            let error = overwritten.0.sync_all().expect_err("it is refused");
            assert_eq!(error.raw_os_error(), Some(libc::ESTALE));
        }
        assert!(read_anew(&other.join("overwritten")) == expected);
        left.0.sync_all().unwrap();
        assert!(read_anew(&other.join("left")) == content(1, 100_000));
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_file_whose_staged_data_was_put_aside_replaces_no_other() {
    crate::support::always_upload();
    let set = Writeback::new("saved", &[]);
    let flags = ["--writeback", "--io-timeout", "1s", "--recall-wait", "1s"];
    let (mount, other) = (set.mount(&flags), set.other());
    write_synced(&other.join("file"), b"old");
    let refused = set.uploads_refused();
    write_synced(&mount.join("new"), &content(1, 100_000));
    write_synced(&other.join("new"), b"another's");
    drop(refused);
    wait_for("the data to be put aside", SOON, || {
        (set.staged("conflicts").len() == 1).then_some(())
    });
    let error = fs::rename(mount.join("new"), mount.join("file")).expect_err("it lacks its data");
    assert_eq!(error.raw_os_error(), Some(libc::ESTALE));
    assert_eq!(fs::read(other.join("file")).unwrap(), b"old");
}
