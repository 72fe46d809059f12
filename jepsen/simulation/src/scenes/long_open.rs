//! Mounts keep files open through bursts of work and silences, in which the directory goes from one to the other. Each writes to its
//! own part of a file, so that nothing may be lost or refused.

use std::cell::Cell;
use std::sync::Arc;

use futures::future::try_join_all;
use heliofs_vfs::FsResult;

use super::{elect, mount, save};
use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::invariants::broken;
use crate::machine::pause;
use crate::mount::{File, Mount};

const NAMES: [&str; 2] = ["0", "1"];

/// What one mount has written to one file: versions count from 1.
#[derive(Default)]
struct Part {
    written: Cell<u8>,
    /// Or synced.
    closed: Cell<u8>,
}

struct Files {
    cluster: Arc<Cluster>,
    place: u64,
    part_bytes: usize,
    /// By file, then by mount.
    parts: [[Part; 2]; NAMES.len()],
}

pub(super) async fn long_open(cluster: &Arc<Cluster>, a: &Mount, b: &Mount) -> FsResult<()> {
    let staging = Mount::start(cluster, "c".to_owned(), Some(Folder::new())).await;
    let staging = staging.expect("there is a leader in time");
    let mounts = [a, if rand::random() { b } else { &staging }];
    let maker = mounts[rand::random_range(0..2)];
    let files = Files {
        cluster: Arc::clone(cluster),
        place: maker.directory("own").await?,
        part_bytes: [20, 3_000, 20_000][rand::random_range(0..3)],
        parts: Default::default(),
    };
    for name in NAMES {
        save(maker, files.place, name, b"").await?;
    }
    try_join_all((0..2).map(|me| files.work(me, mounts[me]))).await?;
    let last = mount(cluster, "last").await;
    for file in 0..NAMES.len() {
        files.open_and_check(&last, file, false).await?;
    }
    Ok(())
}

impl Files {
    async fn work(&self, me: usize, mount: &Mount) -> FsResult<()> {
        mount.directory("own").await?;
        let mut opens = Vec::new();
        for _ in 0..4 {
            pause(0..[300, 12_000][rand::random_range(0..2)]).await;
            for _ in 0..rand::random_range(1..25) {
                self.step(me, mount, &mut opens).await?;
                pause(0..[2, 100][rand::random_range(0..2)]).await;
            }
        }
        for (file, open) in opens {
            self.close(me, file, open).await?;
        }
        Ok(())
    }

    async fn step(&self, me: usize, mount: &Mount, opens: &mut Vec<(usize, File)>) -> FsResult<()> {
        let what = rand::random_range(0..24);
        if opens.is_empty() || what < 6 {
            let file = rand::random_range(0..NAMES.len());
            tracing::info!(me, file, "opens");
            opens.push((file, self.open_and_check(mount, file, true).await?));
            return Ok(());
        }
        let at = rand::random_range(0..opens.len());
        let (file, open) = (opens[at].0, &opens[at].1);
        let part = &self.parts[file][me];
        tracing::info!(me, file, what, written = part.written.get(), "goes on");
        match what {
            ..13 => {
                part.written.update(|version| version + 1);
                let data = vec![part.written.get(); self.part_bytes];
                open.write_at((me * self.part_bytes) as u64, data).await?;
            }
            13..16 => self.close(me, file, opens.swap_remove(at).1).await?,
            16 => {
                open.sync().await?;
                part.closed.set(part.written.get());
            }
            17 => self.check(file, me, part.written.get(), &open.read_all().await?),
            18 => mount.truncate(open.ino, 2 * self.part_bytes as u64).await?,
            19 => drop(mount.list(self.place).await?),
            20 => drop(mount.fs.get_attr(self.place).await?),
            21 | 22 => {
                let name = format!("scratch-{me}");
                save(mount, self.place, &name, b"scratch").await?;
                mount.unlink(self.place, &name).await?;
            }
            _ if rand::random() => mount.link.reset(),
            _ if rand::random_ratio(1, 4) => elect(&self.cluster),
            _ => drop(self.open_and_check(mount, file, false).await?),
        }
        Ok(())
    }

    async fn close(&self, me: usize, file: usize, open: File) -> FsResult<()> {
        open.close().await?;
        let part = &self.parts[file][me];
        part.closed.set(part.written.get());
        Ok(())
    }

    async fn open_and_check(&self, mount: &Mount, file: usize, write: bool) -> FsResult<File> {
        let closed = self.parts[file].each_ref().map(|part| part.closed.get());
        let open = mount.open(self.place, NAMES[file], write).await?;
        let content = open.read_all().await?;
        for (writer, closed) in closed.into_iter().enumerate() {
            self.check(file, writer, closed, &content);
        }
        Ok(open)
    }

    /// Each byte of a writer's part is of version `least`, or of a later one.
    fn check(&self, file: usize, writer: usize, least: u8, content: &[u8]) {
        let allowed = least..=self.parts[file][writer].written.get();
        let mut found = (writer * self.part_bytes..)
            .take(self.part_bytes)
            .map(|at| content.get(at).copied().unwrap_or(0));
        if let Some(found) = found.find(|found| !allowed.contains(found)) {
            let what = format!("file {file} has {found} of mount {writer}, not {allowed:?}");
            broken("refusals", what);
        }
    }
}
