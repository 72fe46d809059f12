//! A distant mount reads many files that another mount has written, and that one changes them.

use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::{Errno, FsResult};

use super::{content, save};
use crate::invariants::broken;
use crate::machine::{elapsed, pause};
use crate::mount::Mount;

const FILES: usize = 50;
const ROUND_TRIP: Duration = Duration::from_millis(100);

/// `b` writes files that need no bucket, and `a` lists them from afar. Returns their directory and
/// their inodes.
async fn listed(a: &Mount, b: &Mount) -> FsResult<(u64, Vec<u64>)> {
    a.link.set_round_trip(ROUND_TRIP);
    b.link.set_round_trip(Duration::from_millis(2));
    let (place, mut inos) = (b.directory("work").await?, Vec::new());
    for file in 0..FILES {
        inos.push(save(b, place, &file.to_string(), b"old").await?);
    }
    b.fs.flush_all().await;
    a.directory("work").await?;
    pause(6_500..6_501).await;
    a.list_sizes(place).await?;
    Ok((place, inos))
}

async fn read(mount: &Mount, place: u64, file: usize, expected: &[u8]) -> FsResult<()> {
    let found = content(mount, place, &file.to_string()).await?;
    if found != expected {
        broken("histories", format!("file {file} has {found:?}"));
    }
    Ok(())
}

async fn check_removed(mount: &Mount, place: u64, name: &str) {
    if mount.find(place, name).await != Err(Errno::NOENT) {
        broken(
            "histories",
            format!("file {name} is found after its removal"),
        );
    }
}

pub(super) async fn distant_tree(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, _) = listed(a, b).await?;
    let began = elapsed();
    for file in 0..FILES {
        read(a, place, file, b"old").await?;
    }
    let took = elapsed() - began;
    if took > 8 * ROUND_TRIP {
        broken("leases", format!("reading the files takes {took:?}"));
    }
    let mut waits = 0;
    for file in 0..FILES {
        let began = elapsed();
        b.unlink(place, &file.to_string()).await?;
        waits += usize::from(elapsed() - began >= ROUND_TRIP);
    }
    // Four wait for the reader, and a few for a slow disk.
    if waits > FILES / 3 {
        broken("leases", format!("{waits} removals take a round trip"));
    }
    for file in (0..FILES).rev() {
        check_removed(a, place, &file.to_string()).await;
    }
    Ok(())
}

pub(super) async fn opened_ahead(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, inos) = listed(a, b).await?;
    let written = b.open(place, "6", true).await?;
    pause(300..301).await;
    let is_delegated = || b.fs.session().holds_write_lease(Ino(inos[6]));
    let was_delegated = is_delegated();
    for file in 0..3 {
        read(a, place, file, b"old").await?;
    }
    // The mount would send this if it had not heard of the delegation yet.
    let crossing = a.fs.session().lease_file(Ino(inos[6]), 1).await;
    pause(200..201).await;
    let lacks_lease = |file: usize| a.fs.session().lacks_read_lease(Ino(inos[file]));
    if [3, 4, 5, 7].into_iter().any(lacks_lease) {
        broken("leases", "the next files are not opened ahead");
    }
    if was_delegated && !is_delegated() {
        broken("leases", "opening ahead recalls a write delegation");
    }
    if was_delegated && (crossing.is_ok() || !lacks_lease(6)) {
        broken("leases", "a delegated file is opened ahead");
    }
    written.close().await?;
    save(b, place, "6", b"new").await?;
    read(a, place, 6, b"new").await?;

    save(b, place, "3", b"new").await?;
    read(a, place, 3, b"new").await?;

    let chmod = AttrChange {
        mode: Some(0o600),
        ..Default::default()
    };
    b.fs.set_attr(inos[4], chmod, Caller::default()).await?;
    read(a, place, 4, b"old").await?;
    if a.fs.get_attr(inos[4]).await?.attr.mode != 0o600 {
        broken(
            "histories",
            "a file that was opened ahead keeps its old mode",
        );
    }

    b.unlink(place, "5").await?;
    check_removed(a, place, "5").await;
    if !lacks_lease(5) || lacks_lease(7) {
        broken("leases", "a removal does not recall just its own file");
    }
    Ok(())
}
