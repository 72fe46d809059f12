//! One attempt at copying a tree.
//!
//! A view and a backup never change. Below feature version 17 the source is *live* instead, and the
//! copy passes over what vanishes from it.

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, FileKind, FsError};
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::ClientError;
use meta_core::limits::{EXTENTS_PER_COPY, INODES_PER_COMMAND};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Cloned;
use super::cloner::Kind;
use super::source::{Source, unexpected};
use super::target::Target;
use super::walk::{Job, Outcome, Pair, Walk};
use crate::progress::Stage;
use crate::volume::snapshot::access::Top;

/// How often one name of a live source may be replaced while it is being copied.
const REPLACED_MAX: usize = 100;

/// Entries copied at once. Each command may share many extents, which delays other clients.
const AT_ONCE: usize = 32;

/// So many files of one command count as one of those entries.
const FILES_PER_TURN: usize = 16;

/// Entries restored at once. They wait for the bucket, and share segments and Raft entries.
const RESTORED_AT_ONCE: usize = 256;

/// Directories filled at once. Most have too few entries to keep the copy busy by themselves.
const DIRECTORIES_AT_ONCE: usize = 64;

/// The inline data in one command.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// See the module.
pub(super) struct TreeCopy<'a> {
    source: &'a Source<'a>,
    target: &'a Target<'a>,
    /// Whether the cluster can copy many files with one command.
    in_bulk: bool,
    /// Whether that command takes directories too.
    with_directories: bool,
    /// The copies of files with several names, and how many of those names are still to come.
    linked: Mutex<HashMap<u64, (u64, u32)>>,
    /// The names of one file are copied one at a time, because the second must find the copy of the
    /// first. The inode number selects the lock.
    linking: Vec<tokio::sync::Mutex<()>>,
    at_once: usize,
    /// Has `at_once` permits for the entries of all directories.
    turns: Semaphore,
    bar: &'a dyn Stage,
    entries: AtomicU64,
    bytes: AtomicU64,
    /// The volume's time when the first inode of the copy was created.
    began: OnceLock<i64>,
    source_changed: AtomicBool,
}

/// What became of one name.
enum Copied {
    /// Nothing is left to do for it.
    Whole,
    /// A directory, which is still empty.
    Directory(Box<Pair>),
    /// It was removed from a live source, and nothing was made.
    Gone,
}

/// What remains to do after a bulk copy.
#[derive(Default)]
struct Remains {
    /// The directories that it has made, which are empty.
    directories: Vec<Pair>,
    /// The entries that must be copied one by one, each with its [`Pair::base`].
    singly: Vec<(v1::DirEntry, u64)>,
}

impl<'a> TreeCopy<'a> {
    pub(super) fn new(
        source: &'a Source<'a>,
        target: &'a Target<'a>,
        feature_version: u32,
        bar: &'a dyn Stage,
    ) -> Self {
        let is_restore = matches!(target.kind, Kind::Restore(_));
        let at_once = if is_restore {
            RESTORED_AT_ONCE
        } else {
            AT_ONCE
        };
        Self {
            source,
            target,
            in_bulk: feature_version >= Feature::BulkOperations.version() && !is_restore,
            with_directories: feature_version >= Feature::SharedFiles.version()
                && source.seq().is_some(),
            linked: Mutex::default(),
            linking: (0..at_once)
                .map(|_| tokio::sync::Mutex::default())
                .collect(),
            at_once,
            turns: Semaphore::new(at_once),
            bar,
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            began: OnceLock::new(),
            source_changed: AtomicBool::new(false),
        }
    }

    pub(super) fn is_live(&self) -> bool {
        self.source.seq().is_none() && !matches!(self.target.kind, Kind::Restore(_))
    }

    pub(super) fn outcome(&self) -> Cloned {
        Cloned {
            entries: self.entries.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
            source_changed: self.source_changed.load(Ordering::Relaxed),
        }
    }

    /// Copies `top` and all below it as `name` of `parent`. Returns the copy if it is a directory.
    pub(super) async fn run(&self, top: &Top, parent: u64, name: &Bytes) -> Result<Option<u64>> {
        let pair = match self.entry(&top.attr, parent, name).await? {
            Copied::Directory(pair) => Pair {
                base: self.target.kind.base(),
                ..*pair
            },
            Copied::Whole => return Ok(None),
            Copied::Gone => return Err(source_removed()),
        };
        let (mut walk, mut running) = (Walk::new(pair), FuturesUnordered::new());
        loop {
            while running.len() < DIRECTORIES_AT_ONCE
                && let Some(job) = walk.next_job()
            {
                running.push(self.job(job, pair.target));
            }
            match running.try_next().await? {
                Some(outcome) => walk.record(outcome),
                None => break,
            }
        }
        // The entries of a removed directory look as if they had been deleted one by one. The trash
        // gives it another parent.
        if self.is_live() {
            let now = self.source.attr(top.attr.ino).await?;
            if now.is_none_or(|now| now.parent != top.attr.parent) {
                return Err(source_removed());
            }
        }
        // The top is last, because its mode opens the copy to others.
        let acl = top.instead_of_acl.as_ref();
        (self
            .target
            .dress(self.source, &pair.source, pair.target, acl))
        .await?;
        Ok(Some(pair.target))
    }

    /// `None` if a live source has lost the inode meanwhile.
    fn unless_gone<T>(&self, outcome: Result<T, ClientError>) -> Result<Option<T>> {
        match outcome {
            Err(ClientError::Verdict(FsError::Stale)) if self.is_live() => {
                self.source_changed.store(true, Ordering::Relaxed);
                Ok(None)
            }
            other => Ok(Some(other?)),
        }
    }

    async fn job(&self, job: Job, hidden: u64) -> Result<Outcome> {
        match job {
            Job::Fill { pair, after } => self.fill(&pair, after, hidden).await,
            Job::Finish { pair, parent } if pair.is_dressed => Ok(Outcome::of(parent)),
            Job::Finish { pair, parent } => {
                let _turn = self.turns.acquire().await.expect("it is never closed");
                let dress = self
                    .target
                    .dress(self.source, &pair.source, pair.target, None);
                // The copy of a removed directory stays private.
                self.unless_gone(Box::pin(dress).await)?;
                Ok(Outcome::of(parent))
            }
        }
    }

    /// Copies one page of a directory's entries. It leaves out `hidden`, the top of the copy, which
    /// may be inside a live source.
    async fn fill(&self, pair: &Pair, after: u64, hidden: u64) -> Result<Outcome> {
        let (mut outcome, is_live) = (Outcome::of(pair.target), self.is_live());
        // The attributes of a live source would recall its delegations, and soon be outdated.
        let plus = !is_live || !self.in_bulk;
        let listed = self.source.read_dir(pair.source.ino, after, plus).await;
        let Some(page) = self.unless_gone(listed)? else {
            return Ok(outcome);
        };
        // A name that was removed before this listing has left no other trace.
        let has_changed = |it: Attr| it.nlink == 0 || Some(&it.ctime) > self.began.get();
        if is_live && page.dir.is_some_and(has_changed) {
            self.source_changed.store(true, Ordering::Relaxed);
        }
        let last = page.entries.last().filter(|_| !page.end);
        outcome.next = last.map(|it| it.cookie);
        let has_trash = self.source.session.settings().trash_days > 0;
        let is_left_out = |it: &v1::DirEntry| {
            is_live && it.ino == hidden
                || self.target.kind.leaves_out(pair.source.ino, it, has_trash)
        };
        let is_plain = |it: &v1::DirEntry| match it.kind() {
            FileKind::Directory => self.with_directories,
            _ => it.attr.is_none_or(|attr| attr.nlink == 1),
        };
        let (plain, others): (Vec<_>, Vec<_>) = (page.entries.into_iter())
            .filter(|it| !is_left_out(it))
            .partition(|it| self.in_bulk && is_plain(it));
        self.bar.extend((plain.len() + others.len()) as u64);
        let mut singly = Vec::from_iter(others.into_iter().map(|it| (it, 0)));
        let mut commands = FuturesUnordered::new();
        for chunk in plain.chunks(INODES_PER_COMMAND) {
            commands.push(self.in_bulk(chunk, pair));
        }
        while let Some(remains) = commands.try_next().await? {
            singly.extend(remains.singly);
            outcome.directories.extend(remains.directories);
        }
        outcome.changes_mtime = !singly.is_empty();
        let made: Vec<(Copied, u64)> = stream::iter(singly)
            .map(|(entry, base)| async move {
                let _turn = self.turns.acquire().await.expect("it is never closed");
                // An entry that only waits for its turn stays small.
                Ok::<_, Error>((Box::pin(self.listed(entry, pair)).await?, base))
            })
            .buffer_unordered(self.at_once)
            .try_collect()
            .await?;
        for (copied, base) in made {
            if let Copied::Directory(below) = copied {
                outcome.directories.push(Pair { base, ..*below });
            }
        }
        Ok(outcome)
    }

    /// Lets the cluster copy those entries of a directory that are still as the source shows them.
    async fn in_bulk(&self, mut entries: &[v1::DirEntry], pair: &Pair) -> Result<Remains> {
        let turns = entries.len().div_ceil(FILES_PER_TURN) as u32;
        let _turns = self
            .turns
            .acquire_many(turns)
            .await
            .expect("it is never closed");
        let mut remains = Remains::default();
        while !entries.is_empty() {
            let file = |it: &v1::DirEntry| v1::ClonedFile {
                source: it.ino,
                name: it.name.clone(),
            };
            let files = entries.iter().map(file).collect();
            let op = Op::CloneFiles(v1::CloneFiles {
                parent: pair.target,
                files,
                unchanged_since: self.source.seq(),
                with_directories: self.with_directories,
                base: pair.base,
            });
            let reply = match self.target.change(op).await {
                Ok(reply) if (1..=entries.len()).contains(&reply.files.len()) => reply,
                Ok(_) => return Err(unexpected().into()),
                // A lasting reason, such as a full quota, is reported for the file that meets it.
                Err(ClientError::Verdict(_)) => break,
                Err(error) => return Err(error.into()),
            };
            self.bytes.fetch_add(reply.value, Ordering::Relaxed);
            for (entry, outcome) in entries.iter().zip(&reply.files) {
                if outcome.error != FsError::None as i32 {
                    remains.singly.push((entry.clone(), outcome.base));
                    continue;
                }
                self.count(0);
                if outcome.copy != 0 {
                    remains.directories.push(Pair {
                        source: entry.attr.ok_or_else(unexpected)?,
                        target: outcome.copy,
                        base: outcome.base,
                        is_dressed: true,
                    });
                }
            }
            entries = &entries[reply.files.len()..];
        }
        remains
            .singly
            .extend(entries.iter().map(|it| (it.clone(), 0)));
        Ok(remains)
    }

    async fn listed(&self, entry: v1::DirEntry, pair: &Pair) -> Result<Copied> {
        if let Some(attr) = entry.attr.filter(|_| !self.is_live()) {
            return self.entry(&attr, pair.target, &entry.name).await;
        }
        let mut attr = match entry.attr {
            // If a mount has unflushed data of it, this request makes it flush.
            None => self.source.attr(entry.ino).await?,
            attr => attr,
        };
        // The name may stand for another inode by now.
        for _ in 0..REPLACED_MAX {
            if let Some(attr) = &attr {
                match self.entry(attr, pair.target, &entry.name).await {
                    Ok(Copied::Gone) => {}
                    // A name that was removed and created again is listed twice.
                    Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                        return Ok(Copied::Whole);
                    }
                    copied => return copied,
                }
            }
            self.source_changed.store(true, Ordering::Relaxed);
            let (session, directory) = (self.source.session, Ino(pair.source.ino));
            match session.lookup(directory, entry.name.clone()).await {
                Ok((now, _)) => attr = Some(now),
                Err(ClientError::Verdict(FsError::NotFound | FsError::Stale)) => {
                    return Ok(Copied::Gone);
                }
                Err(error) => return Err(error.into()),
            }
        }
        let name = String::from_utf8_lossy(&entry.name);
        Err(Error::new(format!(
            "`{name}` keeps being replaced while it is copied"
        )))
    }

    /// Copies one inode but not what is below it.
    async fn entry(&self, original: &Attr, parent: u64, name: &Bytes) -> Result<Copied> {
        let kind = original.kind();
        let _turn = if original.nlink > 1 && kind != FileKind::Directory {
            Some(
                self.linking[original.ino as usize % self.at_once]
                    .lock()
                    .await,
            )
        } else {
            None
        };
        let known = self.linked.lock().get(&original.ino).copied();
        if let Some((copy, names_left)) = known {
            self.target.link(original, copy, parent, name).await?;
            self.expect_names(original.ino, copy, names_left - 1);
            self.count(0);
            return Ok(Copied::Whole);
        }
        if kind == FileKind::File && self.is_live() {
            return self.live_file(original.ino, parent, name).await;
        }
        let mut link = Bytes::new();
        if kind == FileKind::Symlink {
            match self.unless_gone(self.source.read_link(original.ino).await)? {
                Some(found) => link = found,
                None => return Ok(Copied::Gone),
            }
        }
        let made = self.target.create(original, parent, name, link).await?;
        self.began.get_or_init(|| made.ctime);
        match (kind, &self.target.kind) {
            (FileKind::Directory, _) => {
                self.count(0);
                return Ok(Copied::Directory(Box::new(Pair {
                    source: *original,
                    target: made.ino,
                    ..Pair::default()
                })));
            }
            (FileKind::File, Kind::Restore(copier)) => copier.copy(original, made.ino).await?,
            (FileKind::File, _) => self.share_viewed(original, made.ino).await?,
            _ => return self.finish(original, made.ino, 0).await,
        }
        self.finish(original, made.ino, original.size).await
    }

    async fn finish(&self, original: &Attr, copy: u64, size: u64) -> Result<Copied> {
        self.unless_gone(self.target.dress(self.source, original, copy, None).await)?;
        self.expect_names(original.ino, copy, original.nlink.saturating_sub(1));
        self.count(size);
        Ok(Copied::Whole)
    }

    /// Remembers a copy for as long as its original has further names.
    fn expect_names(&self, source: u64, target: u64, names_left: u32) {
        let mut linked = self.linked.lock();
        if names_left == 0 {
            linked.remove(&source);
        } else {
            linked.insert(source, (target, names_left));
        }
    }

    fn count(&self, bytes: u64) {
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bar.advance(1);
    }

    /// Gives `copy` the extents that `original` has in the view.
    async fn share_viewed(&self, original: &Attr, copy: u64) -> Result<(), ClientError> {
        let mut offset = 0;
        while offset < original.size {
            let page = self.source.extents(original.ino, offset).await?;
            let mut extents = &page.extents[..];
            // Even a file without extents needs its size.
            loop {
                let (first, rest) = extents.split_at(fitting(extents));
                let share = Op::ShareExtents(v1::ShareExtents {
                    ino: copy,
                    extents: first.to_vec(),
                    size_min: original.size,
                    // The copy of a file with hard links has some too.
                    original: if original.nlink == 1 { original.ino } else { 0 },
                    unchanged_since: self.source.seq().unwrap_or_default(),
                });
                let shared = self.target.change(share).await;
                if matches!(shared, Err(ClientError::Verdict(FsError::SegmentFenced))) {
                    self.source.note_lost();
                }
                shared?;
                if rest.is_empty() {
                    break;
                }
                extents = rest;
            }
            offset = page.complete_to;
        }
        Ok(())
    }

    /// Copies a file of a live source. It is open meanwhile, so that a mount flushes it first, and so
    /// that it exists until it is copied.
    async fn live_file(&self, ino: u64, parent: u64, name: &Bytes) -> Result<Copied> {
        let session = self.source.session;
        let Some((opened, _)) = self.unless_gone(session.open(Ino(ino), 0, false).await)? else {
            return Ok(Copied::Gone);
        };
        let original = opened.attr.unwrap_or_default();
        let copied = async {
            let made = self.target.create(&original, parent, name, Bytes::new());
            let (copy, mut at) = (made.await?.ino, 0);
            loop {
                let range = Op::CopyRange(v1::CopyRange {
                    source: ino,
                    source_offset: at,
                    target: copy,
                    target_offset: at,
                    length: u64::MAX >> 2,
                    kill_suidgid: false,
                });
                match self.target.change(range).await?.value {
                    0 => return self.finish(&original, copy, at).await,
                    copied => at += copied,
                }
            }
        };
        let copied = copied.await;
        session.release(Ino(ino));
        copied
    }
}

/// How many of the leading extents fit into one command.
fn fitting(extents: &[v1::Extent]) -> usize {
    let mut bytes = 0;
    let fits = |extent: &&v1::Extent| {
        bytes += extent.inline_bytes.len();
        bytes <= INLINE_BYTES_MAX
    };
    extents
        .iter()
        .take(EXTENTS_PER_COPY)
        .take_while(fits)
        .count()
}

fn source_removed() -> Error {
    Error::new("the source was removed or moved during the copy")
        .with_kind(ErrorKind::Stale)
        .hint("nothing was copied; keep the source in place until the command has finished")
}
