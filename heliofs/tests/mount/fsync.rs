//! fsync and close tell the truth about the bucket.

use crate::support;

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::IntoRawFd;
use std::time::Duration;

use support::{Cluster, Outage, wait_for};

#[test]
#[ignore = "needs root and FUSE"]
fn without_a_bucket_fsync_fails_again_and_again_until_the_data_is_stored() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("truth", &[]);
    let mount = support::Mount::of(&cluster, "truth", &["--io-timeout", "2s"]);
    cluster.format_file("patient", &[]);
    let patient = support::Mount::of(&cluster, "patient", &["--io-timeout", "1h"]);
    let mut waiting = File::create_new(patient.join("file")).unwrap();
    let path = mount.join("file");
    let mut file = File::create_new(&path).unwrap();
    file.write_all(&vec![1u8; 100_000]).unwrap();
    file.sync_all().unwrap();

    let outage = Outage::begin(&cluster.directory.join("bucket"));
    waiting.write_all(&vec![3u8; 100_000]).unwrap();
    let waiting = std::thread::spawn(move || waiting.sync_all());
    file.write_all(&vec![2u8; 100_000]).unwrap();
    for attempt in 0..2 {
        let error = file.sync_all().expect_err("an fsync that stored nothing");
        assert_eq!(error.raw_os_error(), Some(5), "attempt {attempt}");
    }
    // If mounts ignored the option, the fsync that began first would have failed first.
    assert!(!waiting.is_finished(), "--io-timeout has no effect");
    drop(patient);
    // close(2) of another descriptor says it, too. Only the number is given away: nothing else closes it.
    let other = file.try_clone().unwrap().into_raw_fd();
    let closed = nix::unistd::close(other);
    assert_eq!(closed, Err(nix::errno::Errno::EIO));
    assert_eq!(
        fs::read(&path)
            .expect_err("an open that hides lost data")
            .raw_os_error(),
        Some(5)
    );
    // What is only in the metadata goes on.
    fs::create_dir(mount.join("dir")).unwrap();
    fs::write(mount.join("small"), b"inline").unwrap();
    assert_eq!(fs::read(mount.join("small")).unwrap(), b"inline");

    outage.end();
    file.sync_all().expect("the bucket is back");
    drop(file);
    mount.unmount();
    let mount = cluster.mount("truth");
    let found = fs::read(mount.join("file")).unwrap();
    assert_eq!(found.len(), 200_000);
    assert!(
        found[..100_000].iter().all(|byte| *byte == 1)
            && found[100_000..].iter().all(|byte| *byte == 2)
    );
}

/// The kernel writes a mapped page back once, whatever it is answered.
#[test]
#[ignore = "needs root and FUSE"]
fn a_mapped_page_that_is_changed_while_the_bucket_fails_is_stored_later() {
    support::always_upload();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("mapped", &[]);
    let mount = support::Mount::of(&cluster, "mapped", &["--io-timeout", "1s"]);
    let script = "
import ctypes, mmap, os, sys
path, bucket = sys.argv[1:]
file = os.open(path, os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 3 * 4096)
mapped = mmap.mmap(file, 0)
def is_synced():
    try: mapped.flush()
    except OSError: return False
    return True
def exchange():
    # AT_FDCWD and RENAME_EXCHANGE. Between two steps, an upload could create the directory.
    names = os.fsencode(bucket), os.fsencode(bucket + '-away')
    assert ctypes.CDLL(None).renameat2(-100, names[0], -100, names[1], 2) == 0
open(bucket + '-away', 'w').close()
exchange()
for page in range(3):
    mapped[page * 4096] = 1
    assert not is_synced()
exchange()
assert is_synced() or is_synced()
";
    let mut python = std::process::Command::new("python3");
    python.args(["-c", script]).arg(mount.join("file"));
    python.arg(cluster.directory.join("bucket"));
    assert!(python.status().unwrap().success());
    let found = fs::read(cluster.mount("mapped").join("file")).unwrap();
    assert_eq!([found[0], found[4096], found[8192]], [1; 3]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_full_volume_says_so_and_takes_data_again_after_a_removal() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("full", &["--capacity", "16M", "--deletion-grace", "0s"]);
    let mount = cluster.mount("full");
    fs::write(mount.join("first"), vec![1u8; 12 << 20]).unwrap();
    let mut second = File::create_new(mount.join("second")).unwrap();
    let content = vec![2u8; 8 << 20];
    let refused = second.write_all(&content);
    assert_eq!(
        refused
            .expect_err("more than the volume holds")
            .raw_os_error(),
        Some(28)
    );
    fs::remove_file(mount.join("first")).unwrap();
    wait_for("free space", Duration::from_secs(30), || {
        let written = second.metadata().unwrap().len() as usize;
        second
            .write_all(&content[written..])
            .inspect_err(|error| assert_eq!(error.raw_os_error(), Some(28)))
            .ok()
    });
    drop(second);
    let found = fs::read(mount.join("second")).unwrap();
    assert!(found == content);
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_large_file_is_stored_while_it_is_written() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("large", &[]);
    // A buffer far smaller than the file: the writer waits for uploads instead of failing.
    let mount = support::Mount::of(
        &cluster,
        "large",
        &["--buffer-size", "16M", "--cache-size", "0"],
    );
    let mut file = File::create_new(mount.join("large")).unwrap();
    for part in 0..100u32 {
        file.write_all(&part.to_le_bytes().repeat(256 << 10))
            .unwrap();
    }
    drop(file);
    let found = fs::read(mount.join("large")).unwrap();
    assert_eq!(found.len(), 100 << 20);
    for (part, bytes) in (0u32..).zip(found.chunks(1 << 20)) {
        assert!(bytes == part.to_le_bytes().repeat(256 << 10), "MiB {part}");
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_saved_file_is_stored_before_it_changes_places_with_another() {
    use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("exchanged", &[]);
    let mut mount = support::Mount::deferred(&cluster, "exchanged", &["--flush-age", "60s"]);
    let (current, saved) = (mount.join("current"), mount.join("saved"));
    fs::write(&current, b"old").unwrap();
    fs::write(&saved, b"new").unwrap();
    renameat2(
        AT_FDCWD,
        &current,
        AT_FDCWD,
        &saved,
        RenameFlags::RENAME_EXCHANGE,
    )
    .unwrap();
    mount.process.kill();
    let found = fs::read(cluster.mount("exchanged").join("current")).unwrap();
    assert_eq!(found, b"new");
}
