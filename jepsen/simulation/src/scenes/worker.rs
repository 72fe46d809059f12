//! A mount's worker crashes at one transition of a random program, which must lose nothing.

use std::sync::Arc;

use heliofs_proto::v1::LockKind;
use heliofs_vfs::{Errno, FsResult};

use super::any_directory;
use crate::cluster::Cluster;
use crate::disk::Folder;
use crate::invariants::attributes::{Expected, any_change};
use crate::invariants::broken;
use crate::keeper::Keeper;
use crate::machine::pause;
use crate::mount::{File, Mount};
use crate::options::{Options, keeps_defaults};

const STEPS: u8 = 24;

/// Writes that stay inline, that commit inline or share a segment, and that fill a segment.
const LENGTHS: [usize; 3] = [60, 5_000, 20_000];

/// What a program knows about one file.
#[derive(Clone)]
struct Known {
    name: String,
    content: Vec<u8>,
    attributes: Expected,
}

/// A file, and what the calls that have returned have made of it.
struct Model {
    open: Option<File>,
    is_locked: bool,
    known: Known,
    /// The result of the call that is running, which a crash may or may not leave.
    wanted: Option<Known>,
}

#[derive(Default)]
struct Program {
    /// The first step creates this directory.
    place: u64,
    files: Vec<Model>,
}

pub(super) async fn crash(cluster: &Arc<Cluster>, other: &Mount) -> FsResult<()> {
    let (options, folder) = if keeps_defaults() {
        (Options::default(), None)
    } else {
        let stages: bool = rand::random();
        (Options::deferred(), stages.then(Folder::patient))
    };
    let keeper = Keeper::start(cluster, options, folder).await;
    let mut keeper = keeper.expect("there is a leader in time");
    let mut program = Program::default();
    for number in 1..=STEPS {
        let Some(returned) = keeper.reply(program.step(&keeper, other, number)).await else {
            break;
        };
        returned?;
        program.returned();
        // This one makes the transitions of a recovery part of the schedule.
        if number == STEPS / 2 {
            program.recover(&mut keeper).await;
        }
    }
    program.recover(&mut keeper).await;
    loop {
        match keeper.reply(program.check(&keeper.worker, other)).await {
            Some(checked) => return checked,
            None => program.recover(&mut keeper).await,
        }
    }
}

impl Program {
    async fn recover(&mut self, keeper: &mut Keeper) {
        keeper
            .replace_worker()
            .await
            .expect("a successor takes over");
        for open in self.files.iter_mut().filter_map(|it| it.open.as_mut()) {
            open.move_to(&keeper.worker);
        }
    }

    fn returned(&mut self) {
        for file in &mut self.files {
            if let Some(wanted) = file.wanted.take() {
                file.known = wanted;
            }
        }
    }

    /// Makes one call. Its `number` is also the value of the bytes that it writes.
    async fn step(&mut self, keeper: &Keeper, other: &Mount, number: u8) -> FsResult<()> {
        let mount = &keeper.worker;
        if number == 1 {
            self.place = any_directory(mount, other).await?;
            return Ok(());
        }
        let (place, chosen) = (self.place, rand::random_range(0..3));
        let Some(file) = self.files.get_mut(chosen) else {
            let name = format!("new-{number}");
            let opened = keeper.reply(mount.open(place, &name, true)).await;
            self.files.extend(opened.transpose()?.map(|open| Model {
                open: Some(open),
                is_locked: false,
                known: Known {
                    name,
                    content: Vec::new(),
                    attributes: Expected::default(),
                },
                wanted: None,
            }));
            return Ok(());
        };
        let Some(open) = &file.open else {
            let opened = keeper.reply(mount.open(place, &file.known.name, true));
            file.open = opened.await.transpose()?;
            return Ok(());
        };
        let (wanted, size) = (
            file.wanted.insert(file.known.clone()),
            file.known.content.len(),
        );
        let bytes = vec![number; LENGTHS[rand::random_range(0..LENGTHS.len())]];
        let (call, offset) = (rand::random_range(0..20), rand::random_range(0..=size));
        tracing::info!(
            number,
            chosen,
            call,
            offset,
            length = bytes.len(),
            "calling"
        );
        if call <= 8 {
            wanted.attributes.written();
        }
        match call {
            0..=3 => {
                let replaced = offset..size.min(offset + bytes.len());
                wanted.content.splice(replaced, bytes.clone());
                open.write_at(offset as u64, bytes).await?;
            }
            4..=7 => {
                wanted.content.extend(&bytes);
                open.append(size as u64, bytes).await?;
            }
            8 => {
                let size = [0, offset][rand::random_range(0..2)];
                wanted.content.truncate(size);
                mount.truncate(open.ino, size as u64).await?;
            }
            9 => {
                wanted.name = format!("renamed-{number}");
                mount.rename(place, &file.known.name, &wanted.name).await?;
            }
            10 => file.is_locked |= keeper.reply(open.lock()).await.transpose()?.is_some(),
            11 | 12 => open.sync().await?,
            13 => {
                file.is_locked = false;
                let handle = open.handle;
                file.open.take().expect("it is open").close().await?;
                // Nothing here would send a release again after a crash, as the kernel does.
                mount.fs.release(handle).await?;
            }
            // This recalls a delegation.
            14 => drop(other.open(place, &file.known.name, false).await?),
            15 => pause(0..2_500).await,
            _ => {
                let change = any_change();
                wanted.attributes.set(change);
                mount.set_attr(open.ino, change).await?;
            }
        }
        Ok(())
    }

    /// The descriptors and locks still work, and both mounts find every acknowledged change.
    async fn check(&self, mount: &Mount, other: &Mount) -> FsResult<()> {
        for file in &self.files {
            let name = &file.known.name;
            if let Some(open) = &file.open {
                file.check_content(&open.read_all().await?);
                open.store().await?;
            }
            let found = match (other.open(self.place, name, false).await, &file.wanted) {
                (Err(Errno::NOENT), Some(it)) => other.open(self.place, &it.name, false).await?,
                (found, _) => found?,
            };
            if file.open.is_none() {
                // Its close may have been under way.
                mount.fs.sync_fs().await?;
            }
            file.check_content(&other.open_found(found.ino).await?.read_all().await?);
            let attr = other.fs.get_attr(found.ino).await?.attr;
            if !file
                .wanted
                .as_ref()
                .is_some_and(|it| it.attributes.admits(&attr))
            {
                file.known.attributes.check("the other mount", &attr);
            }
            if file.is_locked && !found.conflicts(LockKind::Write).await? {
                broken("locks", format!("{name} has lost its lock"));
            }
        }
        let losses = mount.fs.losses().list(None, false).await?;
        if !losses.is_empty() {
            broken("writes", format!("the mount reports {losses:?}"));
        }
        Ok(())
    }
}

impl Model {
    /// A write that had no reply may have left some of its bytes.
    fn check_content(&self, found: &[u8]) {
        let known = &self.known.content;
        let wanted = self.wanted.as_ref().map_or(known, |it| &it.content);
        let is_right = |(at, byte)| [known.get(at), wanted.get(at)].contains(&Some(byte));
        let has_size = [known.len(), wanted.len()].contains(&found.len());
        if !has_size || !found.iter().enumerate().all(is_right) {
            let (name, found, known) = (&self.known.name, runs(found), runs(known));
            broken(
                "writes",
                format!("{name} has {found:?} instead of {known:?}"),
            );
        }
    }
}

/// The value and the length of each run of equal bytes.
pub(super) fn runs(content: &[u8]) -> Vec<(u8, usize)> {
    let runs = content.chunk_by(|one, next| one == next);
    runs.map(|run| (run[0], run.len())).collect()
}
