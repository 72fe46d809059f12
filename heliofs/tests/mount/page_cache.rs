//! What the kernel's page cache and the disk cache keep of a file that was read.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};

use crate::support::cluster::run;
use crate::support::health::Monitor;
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

#[test]
#[ignore = "needs root and FUSE"]
fn unchanged_files_keep_their_pages_across_a_leader_change_and_later_changes_arrive() {
    let (cluster, monitor) = (Cluster::start(), Monitor::on_free_port());
    cluster.format_file("vol", &[]);
    let writer = cluster.mount("vol");
    let reader = Mount::of(&cluster, "vol", &monitor.flags());
    let (old, new) = (noise(1 << 20, 1), noise(1 << 20, 2));
    for name in ["open", "closed"] {
        fs::write(writer.join(name), &old).unwrap();
    }
    let open = File::open(reader.join("open")).unwrap();
    let read_open = || {
        let mut data = vec![0; old.len()];
        open.read_exact_at(&mut data, 0).unwrap();
        data
    };
    let read_closed = || fs::read(reader.join("closed")).unwrap();
    let bytes_after_reading = || {
        assert!(read_closed() == old && read_open() == old);
        monitor.value("heliofs_fuse_read_bytes_total").unwrap()
    };
    let reconnects = || reader.process.log().matches("reconnected to").count();
    let within = Duration::from_secs(120);
    // A busy machine may keep the mount from its leader for so long that it has to drop the pages.
    wait_for("a leader change without reads", within, || {
        let (bytes, before) = (bytes_after_reading(), reconnects());
        let id = cluster.nodes[cluster.follower()].id.to_string();
        cluster
            .run(&["raft", "transfer", &cluster.url(), &id])
            .success();
        wait_for("a reconnect", within, || {
            (reconnects() > before).then_some(())
        });
        (bytes_after_reading() == bytes).then_some(())
    });

    // The size stays the same, so the kernel drops no page by itself.
    for name in ["open", "closed"] {
        let file = File::options().write(true).open(writer.join(name));
        file.unwrap().write_all(&new).unwrap();
    }
    assert!(read_closed() == new);
    wait_for("the new content", within, || {
        (read_open() == new).then_some(())
    });
}
