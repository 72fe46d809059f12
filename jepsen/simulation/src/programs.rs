//! What programs do on the mounts, recorded for the same checkers that judge runs of real processes.

pub(crate) mod checkpoint;
mod extract;
mod overwrite;
mod rewrite;
mod tidy;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::rc::Rc;

use heliofs_jepsen::counter::Counting;
use heliofs_jepsen::stream::{self, Growing};
use heliofs_jepsen::{Event, History, Kind, Op, publish};
use heliofs_vfs::{Errno, FsResult};

use crate::invariants::{self, attributes, blocks, covering, listings, locks, refusals};
use crate::machine::{elapsed, pause};
use crate::mount::{File, Mount};

/// Kept in the metadata, in a part of a segment, and in several.
const LENGTHS: [u64; 3] = [60, 5_000, 20_000];

/// What all programs of a schedule have done.
#[derive(Default)]
pub(crate) struct Seen {
    /// Mounts may be partitioned or die, so only an fsync confirms. A bucket outage is not harsh.
    pub(crate) harsh: bool,
    pub(crate) grown: RefCell<History<Growing>>,
    pub(crate) published: RefCell<History<Op>>,
    pub(crate) counted: RefCell<History<Counting>>,
    /// Files that grow, and files that are replaced, so far. Each has one writer.
    streams: Cell<u64>,
    publishers: Cell<u64>,
    /// Of each file that grows: its writer's mount, and how long it was when it was closed last.
    closed: RefCell<BTreeMap<u64, (Rc<Mount>, u64)>>,
    writes: RefCell<Vec<Rc<covering::Write>>>,
    /// So many of `directories` are one directory of the volume.
    sharers: usize,
    directories: RefCell<Vec<listings::Directory>>,
    rewritten: RefCell<Vec<blocks::Rewritten>>,
    checkpoints: RefCell<Vec<checkpoint::Checkpoint>>,
    /// What each file has once its writer has closed it.
    extracted: RefCell<Vec<Option<attributes::Expected>>>,
    holders: locks::Holders,
    moments: Cell<u64>,
}

/// Orders what programs do, also within one instant.
#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd)]
pub(crate) struct Moment(u64);

impl Seen {
    pub(crate) fn new(harsh: bool) -> Self {
        Self {
            harsh,
            sharers: [1, 2, 100][rand::random_range(0..3)],
            ..Self::default()
        }
    }

    fn now(&self) -> Moment {
        self.moments.update(|moments| moments + 1);
        Moment(self.moments.get())
    }
}

/// What a program does again and again.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Work {
    Stream,
    Publish,
    Count,
    Overwrite,
    Tidy,
    Rewrite,
    Checkpoint,
    Extract,
}

/// One program.
pub(crate) struct Program {
    name: String,
    mount: Rc<Mount>,
    seen: Rc<Seen>,
    /// Its file, and the last version of that.
    publishes: Option<(u64, u64)>,
}

/// One of the last few of `count`.
fn recent(count: u64) -> u64 {
    count.saturating_sub(rand::random_range(1..5))
}

impl Program {
    pub(crate) fn new(name: String, mount: Rc<Mount>, seen: Rc<Seen>) -> Self {
        Self {
            name,
            mount,
            seen,
            publishes: None,
        }
    }

    /// Whether others find what an fsync here has confirmed: not what is staged on a mount that may be passed over, or die.
    fn shows_synced(&self) -> bool {
        !self.seen.harsh || self.mount.staging.is_none()
    }

    /// Others find from now on what was written.
    async fn show(&self, open: &File) -> FsResult<()> {
        match self.shows_synced() {
            true => open.sync().await,
            false => open.store().await,
        }
    }

    /// Records an operation. After an error nobody knows what it did.
    async fn attempt<O: Clone + Debug>(
        &self,
        history: &RefCell<History<O>>,
        op: O,
        act: impl AsyncFnOnce(O) -> FsResult<O>,
    ) -> FsResult<()> {
        let record = |kind, op, why: Option<String>| {
            tracing::info!(why, "{} {kind:?} {op:?}", self.name);
            let (at_ms, process) = (elapsed().as_millis() as u64, self.name.clone());
            history.borrow_mut().events.push(Event {
                at_ms,
                process,
                kind,
                op,
                why,
            });
        };
        record(Kind::Invoke, op.clone(), None);
        let done = act(op.clone()).await;
        done.map(|answer| record(Kind::Ok, answer, None))
            .inspect_err(|error| record(Kind::Info, op, Some(format!("{error:?}"))))
    }

    /// One piece of work.
    pub(crate) async fn step(&mut self, work: Work) -> FsResult<()> {
        match (work, rand::random()) {
            (Work::Stream, true) => self.grow().await,
            (Work::Stream, false) if rand::random_ratio(1, 4) => self.list_streams().await,
            (Work::Stream, false) => self
                .read_stream(recent(self.seen.streams.get()))
                .await
                .map(drop),
            (Work::Publish, true) => self.publish().await,
            (Work::Publish, false) => {
                self.read_published(recent(self.seen.publishers.get()))
                    .await
            }
            (Work::Count, _) => self.count().await,
            (Work::Overwrite, true) => self.overwrite().await,
            (Work::Overwrite, false) => self.read_overwritten().await,
            (Work::Tidy, true) => self.tidy().await,
            (Work::Tidy, false) => {
                let made = self.seen.directories.borrow().len();
                self.list(recent(made as u64) as usize, false).await
            }
            (Work::Checkpoint, true) => self.checkpoint().await,
            (Work::Checkpoint, false) => {
                let begun = self.seen.checkpoints.borrow().len();
                self.read_checkpoint(recent(begun as u64)).await
            }
            (Work::Extract, true) => self.extract().await,
            (Work::Extract, false) => {
                let begun = self.seen.extracted.borrow().len();
                self.stat_extracted(recent(begun as u64) as usize).await
            }
            (Work::Rewrite, true) => self.rewrite().await,
            (Work::Rewrite, false) => {
                let made = self.seen.rewritten.borrow().len();
                self.read_rewritten(recent(made as u64) as usize, false)
                    .await
            }
        }
    }

    /// Reads all that there is.
    pub(crate) async fn read_everything(&self) -> FsResult<()> {
        for file in 0..self.seen.streams.get() {
            let length = self.read_stream(file).await?;
            if let Some((mount, closed)) = self.seen.closed.borrow().get(&file) {
                refusals::check(mount, length >= *closed, || {
                    format!("stream {file} has {length} of {closed} bytes")
                });
            }
        }
        for file in 0..self.seen.publishers.get() {
            self.read_published(file).await?;
        }
        let directories = self.seen.directories.borrow().len();
        for number in 0..directories {
            self.list(number, true).await?;
        }
        let rewritten = self.seen.rewritten.borrow().len();
        for number in 0..rewritten {
            self.read_rewritten(number, true).await?;
        }
        let checkpoints = self.seen.checkpoints.borrow().len();
        for number in 0..checkpoints {
            self.read_checkpoint(number as u64).await?;
        }
        let extracted = self.seen.extracted.borrow().len();
        for number in 0..extracted {
            self.stat_extracted(number).await?;
        }
        if !self.seen.writes.borrow().is_empty() {
            self.read_overwritten().await?;
        }
        let last = |found| Counting::Last { file: 0, found };
        self.attempt(&self.seen.counted, last(None), async |_| {
            Ok(last(Some(self.locked().await?.1)))
        })
        .await
    }

    /// Two files share a directory, which is private until a second mount comes.
    async fn place(&self, kind: &str, file: u64) -> FsResult<u64> {
        self.mount.directory(&format!("{kind}-{}", file / 2)).await
    }

    /// `None`: there is no such file.
    async fn content(&self, kind: &str, file: u64) -> FsResult<Option<Vec<u8>>> {
        let open = match self
            .mount
            .open(self.place(kind, file).await?, &file.to_string(), false)
            .await
        {
            Err(Errno::NOENT) => return Ok(None),
            open => open?,
        };
        let session = self.mount.fs.session();
        // It may lose its name meanwhile, and a new leader may have removed what nobody has open.
        pause(0..[2, 2, 2, 2, 2, 2, 800, 7_000][rand::random_range(0..8)]).await;
        let read = open.read_all().await;
        invariants::open_files::check(&self.name, &session, &read);
        open.close().await.and(read.map(Some))
    }

    async fn grow(&self) -> FsResult<()> {
        let (file, history) = (
            self.seen.streams.replace(self.seen.streams.get() + 1),
            &self.seen.grown,
        );
        let mut to = 0;
        for _ in 0..rand::random_range(1..4) {
            let open = self
                .mount
                .open(self.place("stream", file).await?, &file.to_string(), true)
                .await?;
            for _ in 0..rand::random_range(1..3) {
                let from = to;
                to += LENGTHS[rand::random_range(0..3)];
                let append = async |op| {
                    open.write_at(from, stream::text(file, from, to))
                        .await
                        .map(|()| op)
                };
                self.attempt(history, Growing::Append { file, to }, append)
                    .await?;
                if rand::random_ratio(1, 4) {
                    self.attempt(history, Growing::Sync { file, to }, async |op| {
                        self.show(&open).await.map(|()| op)
                    })
                    .await?;
                }
            }
            self.attempt(history, Growing::Close { file, to }, async |op| {
                open.close().await.map(|()| op)
            })
            .await?;
            self.seen
                .closed
                .borrow_mut()
                .insert(file, (Rc::clone(&self.mount), to));
            pause(0..200).await;
        }
        Ok(())
    }

    /// `ls -l` beside writers, which does not depend on their buckets.
    async fn list_streams(&self) -> FsResult<()> {
        let place = self
            .place("stream", recent(self.seen.streams.get()))
            .await?;
        let listed = self.mount.list_sizes(place).await;
        if listed.is_err() && !self.seen.harsh {
            invariants::broken(
                "listings",
                format!("`ls -l` of {place} by {} ends with {listed:?}", self.name),
            );
        }
        listed.map(drop)
    }

    /// Returns its length.
    async fn read_stream(&self, file: u64) -> FsResult<u64> {
        let mut length = 0;
        let read = |found| Growing::Read { file, found };
        self.attempt(&self.seen.grown, read(None), async |_| {
            let bytes = self.content("stream", file).await?.unwrap_or_default();
            length = bytes.len() as u64;
            Ok(read(Some(stream::found(file, &bytes))))
        })
        .await?;
        Ok(length)
    }

    async fn publish(&mut self) -> FsResult<()> {
        let files = &self.seen.publishers;
        let own = self
            .publishes
            .get_or_insert_with(|| (files.replace(files.get() + 1), 0));
        own.1 += 1;
        let (file, version) = *own;
        self.attempt(
            &self.seen.published,
            Op::Write { file, version },
            async |op| {
                let (place, name, new) = (
                    self.place("publish", file).await?,
                    file.to_string(),
                    format!("{file}.{version}"),
                );
                let open = self.mount.open(place, &new, true).await?;
                open.write_at(0, publish::content(file, version, &LENGTHS))
                    .await?;
                // The rename commits the data first, with or without an fsync.
                if rand::random() {
                    open.sync().await?;
                }
                open.close().await?;
                self.mount.rename(place, &new, &name).await?;
                // In a private directory the new name is stored no sooner.
                self.mount
                    .open(place, &name, false)
                    .await?
                    .sync()
                    .await
                    .map(|()| op)
            },
        )
        .await
    }

    async fn read_published(&self, file: u64) -> FsResult<()> {
        let read = |version| Op::Read { file, version };
        self.attempt(&self.seen.published, read(None), async |_| {
            let bytes = self.content("publish", file).await?;
            Ok(read(Some(bytes.map_or(0, |bytes| {
                publish::version_of(file, &bytes, &LENGTHS)
            }))))
        })
        .await
    }

    /// The counter under its lock, and its value.
    async fn locked(&self) -> FsResult<(File, u64)> {
        let open = self
            .mount
            .open(self.place("counter", 0).await?, "0", true)
            .await?;
        open.lock().await?;
        let found = open
            .read_all()
            .await?
            .first_chunk()
            .copied()
            .map_or(0, u64::from_be_bytes);
        Ok((open, found))
    }

    async fn count(&self) -> FsResult<()> {
        let add = |found| Counting::Add { file: 0, found };
        self.attempt(&self.seen.counted, add(None), async |_| {
            let session = self.mount.fs.session();
            let (open, found) = self.locked().await?;
            let held = self.seen.holders.granted(&self.name, session);
            pause(0..50).await;
            // Inline at first, then in segments.
            let copies = if found < 5 { 1 } else { 600 };
            open.write_at(0, (found + 1).to_be_bytes().repeat(copies))
                .await?;
            let unlocks: bool = rand::random();
            if !unlocks || !self.shows_synced() {
                self.show(&open).await?;
            }
            drop(held);
            if unlocks {
                open.unlock().await?;
            }
            open.close().await.map(|()| add(Some(found)))
        })
        .await
    }
}
