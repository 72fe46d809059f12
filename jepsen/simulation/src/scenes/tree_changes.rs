//! A mount runs `chmod -R` and `rm -r` on a tree while another mount reads it.

use std::cell::Cell;
use std::sync::Arc;

use heliofs_vfs::fs::Caller;
use heliofs_vfs::fs::attr::AttrChange;
use heliofs_vfs::{Errno, FsResult};

use super::{content, elect, save};
use crate::cluster::Cluster;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::Mount;

const DIRECTORIES: usize = 6;
const FILES_EACH: usize = 8;
const NEW_MODE: u32 = 0o700;

/// How far the changing program has got with a file.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Stage {
    Old,
    Changed,
    Removing,
    Removed,
}

#[derive(Debug)]
struct File {
    parent: u64,
    name: String,
    ino: u64,
    stage: Cell<Stage>,
}

pub(super) async fn changed_tree(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let top = b.directory("tree").await?;
    let files = fill(b, top).await?;
    a.directory("tree").await?;
    for mount in [a, b] {
        mount.list_sizes(top).await?;
        for file in &files {
            check(mount, file).await?;
        }
    }
    pause(0..8_000).await;
    let is_done = Cell::new(false);
    let changes = async {
        chmod_all(a, top, &files).await?;
        // The last change is the most likely one to be still queued.
        check(b, &files[files.len() - 1]).await?;
        remove_all(a, top, &files).await?;
        is_done.set(true);
        FsResult::Ok(())
    };
    let reads = async {
        // A busy reader prevents most grants, and a slow one recalls them.
        let gap_max = [20, 200, 2_000][rand::random_range(0..3)];
        while !is_done.get() {
            pause(1..gap_max).await;
            check(b, &files[rand::random_range(0..files.len())]).await?;
        }
        FsResult::Ok(())
    };
    let work = async { tokio::try_join!(changes, reads) };
    tokio::join!(work, fault(cluster, [a, b])).0?;
    for file in files.iter().rev() {
        check(b, file).await?;
    }
    let (settled, left) = (a.fs.settled_all(Some(top)).await, b.list(top).await?);
    if settled.is_err() || !left.is_empty() {
        broken("refusals", format!("{settled:?} has left {left:?}"));
    }
    Ok(())
}

async fn fill(mount: &Mount, top: u64) -> FsResult<Vec<File>> {
    let mut files = Vec::new();
    for directory in 0..DIRECTORIES {
        let parent = mount.directory_in(top, &directory.to_string()).await?;
        for name in (0..FILES_EACH).map(|it| it.to_string()) {
            let ino = save(mount, parent, &name, b"old").await?;
            let stage = Cell::new(Stage::Old);
            files.push(File {
                parent,
                name,
                ino,
                stage,
            });
        }
    }
    mount.fs.flush_all().await;
    Ok(files)
}

async fn chmod(mount: &Mount, ino: u64) -> FsResult<()> {
    let change = AttrChange {
        mode: Some(NEW_MODE),
        ..Default::default()
    };
    mount.fs.set_attr(ino, change, Caller::default()).await?;
    Ok(())
}

async fn chmod_all(mount: &Mount, top: u64, files: &[File]) -> FsResult<()> {
    expect_entries(mount, top, DIRECTORIES).await?;
    for files in files.chunks(FILES_EACH) {
        chmod(mount, files[0].parent).await?;
        expect_entries(mount, files[0].parent, FILES_EACH).await?;
        for file in files {
            chmod(mount, mount.find(file.parent, &file.name).await?).await?;
            file.stage.set(Stage::Changed);
            pause(0..3).await;
        }
    }
    Ok(())
}

async fn remove_all(mount: &Mount, top: u64, files: &[File]) -> FsResult<()> {
    for (directory, files) in files.chunks(FILES_EACH).enumerate() {
        expect_entries(mount, top, DIRECTORIES - directory).await?;
        expect_entries(mount, files[0].parent, FILES_EACH).await?;
        for file in files {
            file.stage.set(Stage::Removing);
            mount.unlink(file.parent, &file.name).await?;
            file.stage.set(Stage::Removed);
            pause(0..3).await;
        }
        let (name, caller) = (directory.to_string(), Caller::default());
        mount.find(top, &name).await?;
        mount.fs.unlink(top, name.as_bytes(), true, caller).await?;
    }
    Ok(())
}

async fn expect_entries(mount: &Mount, directory: u64, count: usize) -> FsResult<()> {
    let names = mount.list(directory).await?;
    if names.len() != count {
        broken("listings", format!("{count} names are listed as {names:?}"));
    }
    Ok(())
}

/// Stats, lists or reads the file, which must show every change that was acknowledged before.
async fn check(mount: &Mount, file: &File) -> FsResult<()> {
    let before = file.stage.get();
    let may_be_gone = || file.stage.get() >= Stage::Removing;
    let (call, is_current) = match rand::random_range(0..3) {
        0 => {
            // No lookup comes first that would recall the directory.
            let mode = mount.fs.get_attr(file.ino).await.map(|it| it.attr.mode);
            let may_be_old = before == Stage::Old || may_be_gone();
            ("stat", mode.map(|it| may_be_old || it == NEW_MODE))
        }
        1 => {
            let names = mount.list(file.parent).await;
            let is_current = names.map(|it| match it.contains(&file.name) {
                true => before != Stage::Removed,
                false => may_be_gone(),
            });
            ("listing", is_current)
        }
        _ => {
            let found = content(mount, file.parent, &file.name).await;
            (
                "read",
                found.map(|it| it == b"old" && before != Stage::Removed),
            )
        }
    };
    if matches!(is_current, Err(Errno::NOENT | Errno::STALE)) && may_be_gone() {
        return Ok(());
    }
    if !is_current? {
        broken(
            "histories",
            format!("a {call} misses {before:?} of {file:?}"),
        );
    }
    Ok(())
}

/// A partition may outlast the session lease, but is too short to revoke a delegation.
async fn fault(cluster: &Arc<Cluster>, mounts: [&Mount; 2]) {
    pause(0..600).await;
    let link = &mounts[rand::random_range(0..2)].link;
    match rand::random_range(0..5) {
        0 => {}
        1 => elect(cluster),
        2 => link.reset(),
        _ => {
            link.set(rand::random(), false);
            pause(500..3_000).await;
            link.set(true, true);
        }
    }
}
