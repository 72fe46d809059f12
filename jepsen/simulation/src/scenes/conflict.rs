//! A partitioned mount loses only what conflicts with another mount's changes, and reports that.

use std::cell::Cell;

use heliofs_vfs::{Errno, FsResult};

use super::{any_directory, content, save, warm_up};
use crate::invariants::{broken, closes, losses};
use crate::machine::pause;
use crate::mount::Mount;

pub(super) async fn rejected_name(a: &Mount, b: &Mount) -> FsResult<()> {
    let (place, other) = (a.directory("work").await?, a.directory("other").await?);
    warm_up(a, place).await?;
    let unrelated = [
        (place, "before", 5_000),
        (place, "inline", 60),
        (place, "large", 5_000),
        (other, "elsewhere", 60),
    ];
    let (is_directory, is_acknowledged) = (rand::random(), Cell::new(false));
    let take_name = async |mount: &Mount, text: &[u8]| match is_directory {
        true => mount.directory_in(place, "contested").await,
        false => save(mount, place, "contested", text).await,
    };
    let first = async {
        for (parent, name, length) in unrelated {
            save(a, parent, name, &vec![7; length]).await?;
            if name == "before" {
                a.link.set(false, false);
                take_name(a, b"first").await?;
                is_acknowledged.set(true);
            }
        }
        FsResult::Ok(())
    };
    let later = async {
        pause(3_000..3_500).await;
        // With some options the first mount waits for the cluster, and nothing conflicts.
        let conflicts = is_acknowledged.get();
        if conflicts {
            take_name(b, b"later").await?;
        }
        a.link.set(true, true);
        Ok(conflicts)
    };
    let ((), conflicts) = tokio::try_join!(first, later)?;
    pause(8_000..9_000).await;
    for (parent, name, length) in unrelated {
        closes::check(name, &vec![7; length], content(b, parent, name).await);
    }
    if conflicts && !is_directory {
        closes::check("contested", b"later", content(b, place, "contested").await);
        losses::check_reported(a, "/work", "contested");
    }
    check_usable(a, place).await;
    a.sync_directory(other).await
}

/// A directory works after a conflict. One fsync may report the loss, with an error of fsync(2).
async fn check_usable(mount: &Mount, place: u64) {
    let created = save(mount, place, "next", b"next").await;
    let first = mount.sync_directory(place).await;
    let second = mount.sync_directory(place).await;
    if created.and(second).is_err() || !matches!(first, Ok(()) | Err(Errno::IO)) {
        let how = format!("a create returns {created:?}, and fsync {first:?} and {second:?}");
        broken("errors", how);
    }
}

pub(super) async fn rejected_data(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    let ino = save(a, place, "contested", b"old").await?;
    warm_up(a, place).await?;
    let written = vec![7; [60, 5_000][rand::random_range(0..2)]];
    for name in ["unrelated", "contested"] {
        save(a, place, name, &written).await?;
    }
    a.link.set(false, false);
    let open = b.open(place, "contested", true).await?;
    let conflicts = open.read_all().await? != written;
    b.truncate(ino, 0).await?;
    open.write_at(0, b"later".into()).await?;
    open.close().await?;
    // The first mount may also lose its session.
    pause(0..[2, 40_000][rand::random_range(0..2)]).await;
    a.link.set(true, true);
    pause(10_000..11_000).await;
    closes::check("unrelated", &written, content(b, place, "unrelated").await);
    closes::check("contested", b"later", content(b, place, "contested").await);
    if conflicts {
        losses::check_reported(a, "/work", "contested");
    }
    Ok(())
}
