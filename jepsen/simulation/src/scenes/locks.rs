//! No write takes effect under a later lock than its own.

use heliofs_proto::v1::LockKind;
use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::lock::LockRange;
use heliofs_vfs::{Errno, FsResult};

use super::content;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::{File, Mount};

/// Too long to lie in the metadata.
const LENGTH: usize = 5_000;

/// One file, as both mounts have it open: neither holds it.
async fn both(a: &Mount, b: &Mount) -> FsResult<(u64, File, File)> {
    let place = b.directory("shared").await?;
    let (at_a, at_b) = (
        a.open(place, "file", true).await?,
        b.open(place, "file", true).await?,
    );
    // The first mount is told of the first of these, and no longer knows the content.
    for _ in 0..rand::random_range(0..3) {
        at_b.write_at(0, vec![0; LENGTH]).await?;
        at_b.sync().await?;
    }
    Ok((place, at_a, at_b))
}

async fn write_under_lock(open: &File) -> FsResult<()> {
    open.lock().await?;
    open.write_at(0, vec![b'b'; LENGTH]).await?;
    open.sync().await
}

async fn check(a: &Mount, b: &Mount, place: u64, last: u8) -> FsResult<()> {
    let unstored = a.fs.flush_all().await;
    if content(b, place, "file").await? != [last; LENGTH] {
        broken(
            "locks",
            format!("the last write under the lock is not found; not stored: {unstored:?}"),
        );
    }
    Ok(())
}

pub(super) async fn lost_lock(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, at_a, at_b) = both(a, b).await?;
    at_a.lock().await?;
    if rand::random() {
        at_a.write_at(0, vec![b'a'; LENGTH]).await?;
    }
    a.link.set(false, false);
    write_under_lock(&at_b).await?;
    a.link.set(true, true);
    pause(0..5_000).await;
    let written = at_a.write_at(0, vec![b'a'; LENGTH]).await;
    if written.and(at_a.sync().await).is_ok() {
        broken("locks", "a program goes on without its lock");
    }
    check(a, b, place, b'b').await
}

pub(super) async fn unstored_unlock(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, at_a, at_b) = both(a, b).await?;
    at_a.lock().await?;
    at_a.write_at(0, vec![b'a'; LENGTH]).await?;
    a.bucket.deny_puts(u64::MAX);
    let given_up = match rand::random() {
        true => at_a.unlock().await,
        false => at_a.close().await,
    };
    if given_up.is_ok() {
        broken(
            "locks",
            "the program is not told that its write is not stored",
        );
    }
    let last = if rand::random() { b'a' } else { b'b' };
    // The next holder may have to wait for the data, so the outage ends before it times out.
    let next_holder = async {
        match last {
            b'b' => write_under_lock(&at_b).await,
            _ => Ok(()),
        }
    };
    let outage = async {
        pause(0..10_000).await;
        a.bucket.deny_puts(0);
    };
    tokio::join!(next_holder, outage).0?;
    check(a, b, place, last).await
}

#[expect(deprecated, reason = "the scene tests the deprecated method")]
pub(super) async fn released_by_owner(a: &Mount, b: &Mount) -> FsResult<()> {
    const OWNER: u64 = 7;
    let (place, at_a, at_b) = both(a, b).await?;
    let (ino, flock) = (at_a.ino, rand::random());
    let lock = LockRange {
        owner: OWNER,
        kind: LockKind::Write,
        start: 0,
        end: u64::MAX,
        flock,
        pid: 0,
    };
    let try_lock = async |mount: &Mount, file: &File, lock: LockRange| {
        mount
            .fs
            .lock((file.handle, ino), lock, false, Caller::default())
            .await
    };
    let expect_locked = async |why: &str| {
        if try_lock(b, &at_b, lock).await.map_err(Errno::number) != Err(libc::EAGAIN) {
            broken("locks", why);
        }
    };

    try_lock(a, &at_a, lock).await?;
    a.fs.release_locks(ino, OWNER + 1, flock).await?;
    expect_locked("another owner's lock was released").await;
    a.fs.release_locks(ino, OWNER, !flock).await?;
    expect_locked("a lock of the other kind was released").await;

    a.fs.release_locks(ino, OWNER, flock).await?;
    try_lock(b, &at_b, lock).await?;
    try_lock(
        b,
        &at_b,
        LockRange {
            kind: LockKind::Unlock,
            ..lock
        },
    )
    .await?;

    // The kernel reuses owner numbers, so the old handle must not take a later lock with it.
    let again = a.open(place, "file", true).await?;
    try_lock(a, &again, lock).await?;
    a.fs.release(at_a.handle).await?;
    expect_locked("closing an unlocked file released a later lock").await;
    Ok(())
}
