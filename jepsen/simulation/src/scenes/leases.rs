//! Reads under a read lease need no leader, and still miss nothing that anybody else has seen.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use heliofs_vfs::{Errno, FsResult};
use tokio::time::timeout;

use super::{content, elect, mount, save};
use crate::cluster::Cluster;
use crate::invariants::{broken, open_files};
use crate::machine::{elapsed, pause};
use crate::mount::Mount;

/// Longer than an inode stays contended, and than a directory must be left alone to be delegated.
const QUIET_MS: u64 = 6_500;

/// One lease with its slack, and the round trips of a save on the slowest link.
const DELAY_MAX: Duration = Duration::from_millis(1_250 + 1_000);

/// What a mount finds in the directory.
#[derive(Debug, PartialEq)]
struct Seen {
    file: Vec<u8>,
    has_new: bool,
    lists_new: bool,
}

async fn exists(mount: &Mount, place: u64, name: &str) -> FsResult<bool> {
    match mount.find(place, name).await {
        Err(Errno::NOENT) => Ok(false),
        found => found.map(|_| true),
    }
}

async fn look(mount: &Mount, place: u64) -> FsResult<Seen> {
    Ok(Seen {
        lists_new: mount.list(place).await?.contains("new"),
        file: content(mount, place, "file").await?,
        has_new: exists(mount, place, "new").await?,
    })
}

/// `b` writes a file that needs no bucket, and `a` gets the leases of it and of its directory.
async fn lease(a: &Mount, b: &Mount) -> FsResult<u64> {
    let place = b.directory("work").await?;
    save(b, place, "file", b"old").await?;
    b.fs.flush_all().await;
    a.directory("work").await?;
    pause(QUIET_MS..QUIET_MS + 1).await;
    look(a, place).await?;
    // The file is released in the background.
    pause(1..2).await;
    Ok(place)
}

/// Keeps recalls from reaching `a`, or its returns from reaching the leader, or neither.
fn disturb(cluster: &Arc<Cluster>, a: &Mount) {
    a.link.set(rand::random(), rand::random_ratio(1, 3));
    if rand::random_ratio(1, 5) {
        elect(cluster);
    }
}

pub(super) async fn leased_reads(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let c = mount(cluster, "c").await;
    let place = lease(a, b).await?;
    let began = elapsed();
    let unchanged = look(a, place).await?;
    if elapsed() - began >= Duration::from_millis(1) {
        broken(
            "leases",
            format!("it takes a round trip to see {unchanged:?}"),
        );
    }
    if rand::random() {
        // `b` may get the directory, which lets it write the file without asking.
        pause(QUIET_MS..QUIET_MS + 1).await;
        for name in ["1", "2", "3", "4"] {
            save(b, place, name, b"").await?;
        }
    }
    disturb(cluster, a);
    let (is_file, is_done) = (rand::random(), Cell::new(false));
    let change = async {
        match (is_file, rand::random()) {
            (true, true) => save(b, place, "file", b"new").await.map(drop)?,
            (true, false) => {
                save(b, place, "part", b"new").await?;
                b.rename(place, "part", "file").await?;
            }
            (false, true) => save(b, place, "new", b"").await.map(drop)?,
            (false, false) => b.directory_in(place, "new").await.map(drop)?,
        }
        is_done.set(true);
        Ok(())
    };
    let shows_it = async |mount: &Mount, by_listing: bool| match (is_file, by_listing) {
        (true, _) => Ok(content(mount, place, "file").await? == b"new"),
        (false, true) => Ok(mount.list(place).await?.contains("new")),
        (false, false) => exists(mount, place, "new").await,
    };
    let has_witness = rand::random();
    let check = async {
        // The change counts from when it is acknowledged, or when a third mount has seen it.
        while !(is_done.get() || has_witness && shows_it(&c, rand::random()).await?) {
            pause(1..20).await;
        }
        let back = async {
            pause(0..300).await;
            a.link.set(true, true);
        };
        if !tokio::join!(shows_it(a, rand::random()), back).0? {
            broken("histories", "a read under a lease misses a change");
        }
        Ok(())
    };
    tokio::try_join!(change, check).map(drop)
}

pub(super) async fn dead_reader(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = lease(a, b).await?;
    a.kill(rand::random());
    let saves = async {
        save(b, place, "file", b"new").await?;
        save(b, place, "new", b"").await
    };
    let Ok(saved) = timeout(DELAY_MAX, saves).await else {
        broken("leases", "a dead reader delays a writer for too long");
        return Ok(());
    };
    saved.map(drop)
}

pub(super) async fn cut_off_writer(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = a.directory("own").await?;
    save(a, place, "file", b"old").await?;
    a.fs.flush_all().await;
    content(a, place, "file").await?;
    a.link.set(false, false);
    save(b, place, "file", b"new").await?;
    let back = async {
        pause(100..300).await;
        a.link.set(true, true);
    };
    if tokio::join!(content(a, place, "file"), back).0? != b"new" {
        broken("histories", "a mount without a lease misses a change");
    }
    Ok(())
}

pub(super) async fn leased_open(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let place = lease(a, b).await?;
    let (session, open) = (a.fs.session(), a.open(place, "file", false).await?);
    pause(0..[2, 1_500][rand::random_range(0..2)]).await;
    disturb(cluster, a);
    b.unlink(place, "file").await?;
    pause(3_000..10_000).await;
    a.link.set(true, true);
    pause(0..5_000).await;
    // What the open has fetched is no proof that the file is still there.
    a.fs.file(open.handle)?.inode.discard_content();
    let read = open.read_all().await;
    open_files::check("a", &session, &read);
    if read? != b"old" {
        broken("open files", "the file has another content");
    }
    Ok(())
}
