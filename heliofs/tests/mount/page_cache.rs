//! A file that is read from the bucket reaches the disk cache, and outlasts its pages in the kernel.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::support::cluster::run;
use crate::support::token::keep;
use crate::support::{Cluster, Mount, noise, wait_for};

// The queue of the disk cache has room for all of it, so nothing is skipped on a busy machine.
const SIZE: usize = 24 << 20;

/// The bytes of the files below `cache`.
fn stored_bytes(cache: &Path) -> usize {
    let mut find = Command::new("find");
    find.arg(cache).args(["-type", "f", "!", "-name", "*.tmp"]);
    find.args(["-printf", r"%s\n"]);
    run(&mut find)
        .out
        .lines()
        .map(|size| size.parse::<usize>().unwrap())
        .sum()
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_disk_cache_keeps_a_streamed_file() {
    let place = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let passphrase = place.path().join("passphrase");
    keep(&passphrase, "a long passphrase");
    let unlock = ["--passphrase-file", passphrase.to_str().unwrap()];
    let data = noise(SIZE, 1);
    for (volume, encrypt, flags) in [
        ("plain", &[][..], &[][..]),
        ("secret", &["--encrypt"], &unlock),
    ] {
        cluster.format_file(volume, &[encrypt, flags].concat());
        let (writer, cache) = (
            Mount::of(&cluster, volume, flags),
            place.path().join(volume),
        );
        let reader = Mount::with_cache(&cluster, volume, Some(&cache), flags);
        let mut file = File::create(writer.join("file")).unwrap();
        file.write_all(&data).unwrap();
        file.sync_all().unwrap();
        drop(file);

        let path = reader.join("file");
        assert!(fs::read(&path).unwrap() == data);
        wait_for("a cache that is on disk", Duration::from_secs(120), || {
            (stored_bytes(&cache) >= SIZE).then_some(())
        });

        let file = File::open(&path).unwrap();
        posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
        assert!(fs::read(&path).unwrap() == data);
    }
}
