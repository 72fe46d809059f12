//! A mount dies after it has published files, or synced their directory.

use heliofs_vfs::FsResult;

use super::{any_directory, content, save, warm_up};
use crate::invariants::{broken, closes, published};
use crate::machine::pause;
use crate::mount::Mount;
use crate::programs::checkpoint::{Checkpoint, Method};

pub(super) async fn after_publishing(a: &Mount, b: &Mount, method: Method) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    warm_up(a, place).await?;
    let checkpoints = [0, 1, 2].map(|number| Checkpoint::new(number, method));
    // Without the bucket, a name that does not wait for its data is sure to overtake it.
    a.bucket.set_down(rand::random_ratio(1, 3));
    let mut is_synced = false;
    let published = async {
        for checkpoint in checkpoints {
            checkpoint.publish(a, place).await?;
        }
        if rand::random_ratio(1, 4) {
            a.sync_directory(place).await?;
            is_synced = true;
        }
        pause(0..300).await;
        FsResult::Ok(())
    };
    tokio::select! {
        published = published => published?,
        () = pause(0..4_000) => {}
    }
    a.kill(rand::random());
    for checkpoint in checkpoints {
        if !checkpoint.verify(b, place).await? && is_synced {
            broken("published", format!("{checkpoint:?} is gone after fsync"));
        }
    }
    Ok(())
}

pub(super) async fn after_remote_rename(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    let mut parent = place;
    for _ in 0..rand::random_range(1..4) {
        parent = a.directory_in(parent, "tmp").await?;
        if rand::random() {
            a.sync_directory(parent).await?;
            b.list(parent).await?;
        }
    }
    warm_up(a, place).await?;
    let written = vec![7; [60, 5_000][rand::random_range(0..2)]];
    save(a, parent, "file", &written).await?;
    b.rename(place, "tmp", "done").await?;
    a.kill(rand::random());
    let found = content(b, parent, "file").await?;
    published::check("file", &written, Some(found));
    Ok(())
}

pub(super) async fn after_sync(a: &Mount, b: &Mount) -> FsResult<()> {
    let place = any_directory(a, b).await?;
    save([a, b][rand::random_range(0..2)], place, "old", b"old").await?;
    warm_up(a, place).await?;
    pause(0..3_000).await;
    let files = [("old", 5_000), ("inline", 60), ("large", 20_000)];
    for (name, length) in files {
        save(a, place, name, &vec![7; length]).await?;
    }
    match rand::random() {
        true => a.sync_directory(place).await?,
        false => a.fs.sync_fs().await?,
    }
    a.kill(rand::random());
    for (name, length) in files {
        closes::check(name, &vec![7; length], content(b, place, name).await);
    }
    Ok(())
}
