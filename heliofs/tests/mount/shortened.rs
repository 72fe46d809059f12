//! Reads of a file that another host shortens at the same time.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::support::Cluster;

#[test]
#[ignore = "needs root and FUSE"]
fn a_read_that_overlaps_a_truncation_on_another_mount_returns_no_zeros() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file("vol", &[]);
    let (here, there) = (cluster.mount("vol"), cluster.mount("vol"));
    fs::write(here.join("file"), "x").unwrap();
    let (file, path) = (File::open(here.join("file")).unwrap(), there.join("file"));
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 0..200 {
                let mut file = File::create(&path).unwrap();
                file.write_all(&vec![b'x'; 3000 - round % 7 * 400]).unwrap();
                file.sync_all().unwrap();
            }
        });
        let (mut bytes, mut lengths) = ([0; 4096], BTreeSet::new());
        while !writer.is_finished() {
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED).unwrap();
            let length = file.read_at(&mut bytes, 0).unwrap();
            assert!(!bytes[..length].contains(&0), "zeros in {length} bytes");
            lengths.insert(length);
        }
        assert!(lengths.len() > 2, "the reads saw no rewrites: {lengths:?}");
    });
}
