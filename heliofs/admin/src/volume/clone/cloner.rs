//! [`Cloner`]: copies a tree within a volume by sharing its data, or from a backup by copying it.

mod missed;

use std::collections::HashMap;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::limits::NAME_BYTES_MAX;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, AttrFlag, FileKind, FsError, set_time};
use heliofs_sdk::internal::units;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};
use meta_core::limits::{CORE_LEVEL_SMALL_DATA, INODES_PER_COMMAND};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::audit::Manifest;
use super::walk::{Job, Outcome, Pair, Walk};
use crate::backup::restore::{Copier, until_cancelled};
use crate::progress::{Progress, Stage, Unit};
use crate::volume::snapshot::access::{self, ACCESS_ACL, Top, Xattrs};
use crate::volume::snapshot::layout;
use crate::volume::{paths, unstored};

/// Entries of a directory per question.
pub(super) const ENTRIES: u32 = 1024;

/// How often one name may be replaced while it is being copied.
const REPLACED_MAX: usize = 100;

/// Entries copied at once. Each command may share many extents, which delays other clients.
const AT_ONCE: usize = 32;

/// So many files of one command count as one of those entries.
const FILES_PER_TURN: usize = 16;

/// Entries restored at once. They wait for the bucket, and share segments and Raft entries.
const RESTORED_AT_ONCE: usize = 256;

/// Directories filled at once. Most have too few entries to keep the copy busy by themselves.
pub(super) const DIRECTORIES_AT_ONCE: usize = 64;

/// A copy is closed to others until it is complete. It gets its own mode at the end.
const UNFINISHED_MODE: u32 = 0o700;

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// What a copy is for.
pub(crate) enum Kind<'a> {
    /// Somebody's own from then on.
    Clone,
    /// A snapshot; `source` is told by it.
    Snapshot {
        /// The path inside the volume.
        source: String,
    },
    /// The originals are in an earlier state of the volume, whose objects cannot be shared.
    Restore(&'a Copier),
}

impl Kind<'_> {
    /// A snapshot or a restore of the root holds neither the snapshots nor the trash.
    pub(super) fn leaves_out(&self, parent: u64, name: &[u8]) -> bool {
        !matches!(self, Self::Clone)
            && parent == Ino::ROOT.0
            && [layout::DIRECTORY.as_bytes(), meta_core::trash::NAME].contains(&name)
    }
}

/// Copies trees within a volume.
pub(crate) struct Cloner<'a> {
    session: &'a Session,
    /// Where the originals are read.
    source: &'a Session,
    kind: Kind<'a>,
    /// Whether the cluster can copy many files with one command.
    in_bulk: bool,
    /// The copies of files with several names, and how many of those names are still to come.
    linked: Mutex<HashMap<u64, (u64, u32)>>,
    /// The names of one file are copied one at a time, because the second must find the copy of the
    /// first. The inode number selects the lock.
    linking: Vec<tokio::sync::Mutex<()>>,
    at_once: usize,
    /// Has `at_once` permits for the entries of all directories.
    turns: Semaphore,
    bar: Box<dyn Stage>,
    copied: AtomicU64,
    bytes: AtomicU64,
    /// The volume's time when the first inode of the copy was created.
    began: OnceLock<i64>,
    source_changed: AtomicBool,
    manifest: Mutex<Manifest>,
}

/// What became of one name.
enum Copied {
    /// Nothing is left to do for it.
    Whole,
    /// A directory, to be filled.
    Directory(Box<Pair>),
    /// It was removed or replaced meanwhile; nothing was made.
    Gone,
}

impl<'a> Cloner<'a> {
    /// Copies for `kind`, through a session that may write.
    pub(crate) fn new(session: &'a Session, kind: Kind<'a>, progress: &dyn Progress) -> Self {
        let (what, source, at_once) = match kind {
            Kind::Clone => ("clone", session, AT_ONCE),
            Kind::Snapshot { .. } => ("snapshot", session, AT_ONCE),
            Kind::Restore(copier) => ("restore", &copier.source, RESTORED_AT_ONCE),
        };
        let core_level = session.welcome().settings.unwrap_or_default().core_level;
        Self {
            session,
            source,
            in_bulk: core_level >= CORE_LEVEL_SMALL_DATA && !matches!(kind, Kind::Restore(_)),
            kind,
            linked: Mutex::default(),
            linking: (0..at_once)
                .map(|_| tokio::sync::Mutex::default())
                .collect(),
            at_once,
            turns: Semaphore::new(at_once),
            bar: progress.stage(what, 0, Unit::Items),
            copied: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            began: OnceLock::new(),
            source_changed: AtomicBool::new(false),
            manifest: Mutex::default(),
        }
    }

    /// Entries and bytes that were copied.
    pub(crate) fn copied(&self) -> (u64, u64) {
        (
            self.copied.load(Ordering::Relaxed),
            self.bytes.load(Ordering::Relaxed),
        )
    }

    /// Whoever owns the original.
    fn caller(&self, attr: &Attr) -> v1::Caller {
        v1::Caller {
            uid: attr.uid,
            gid: attr.gid,
            ..self.root()
        }
    }

    /// Whether a directory changed after the copy had begun and before its entries were copied.
    pub(crate) fn source_changed(&self) -> bool {
        self.source_changed.load(Ordering::Relaxed)
    }

    fn root(&self) -> v1::Caller {
        v1::Caller {
            uid: 0,
            gid: 0,
            pid: std::process::id(),
            snapshot: matches!(self.kind, Kind::Snapshot { .. }),
        }
    }

    /// Copies what is at `from` as `to`; paths inside the volume.
    pub(crate) async fn run(&self, from: &Path, to: &Path) -> Result<()> {
        // What was closed anywhere is whole in the copy.
        if !matches!(self.kind, Kind::Restore(_)) {
            unstored::store_below(self.session, from, |what| self.bar.waiting(&what)).await?;
        }
        let missing = |path: &Path| Error::no_file(format_args!("/{}", path.display()));
        let path = Bytes::copy_from_slice(from.as_os_str().as_encoded_bytes());
        let (walked, _) = self.source.walk(path).await?;
        let depth = from.components().count();
        let source = walked.get(depth).ok_or_else(|| missing(from))?;
        let top = match self.kind {
            Kind::Clone => access::original(self.source, source).await?,
            // A snapshot must come back as restricted as it was.
            Kind::Restore(_) => Top {
                attr: *source,
                instead_of_acl: None,
            },
            Kind::Snapshot { .. } => {
                // The root protects the snapshot as it protects the source.
                let ancestors = walked.get(1..depth).unwrap_or_default();
                access::restricted(self.session, source, ancestors).await?
            }
        };
        let (Some(parent), Some(name)) = (to.parent(), to.file_name()) else {
            return Err(Error::usage("the root of the volume cannot be the target"));
        };
        let parent = paths::walk(self.session, parent)
            .await?
            .ok_or_else(|| missing(parent))?;
        let name = Bytes::copy_from_slice(name.as_encoded_bytes());
        let exists = || {
            Error::new(format!("/{} exists already", to.display()))
                .with_kind(ErrorKind::AlreadyExists)
                .hint("choose another name, or remove the existing one")
        };
        if paths::walk(self.session, to).await?.is_some() {
            return Err(exists());
        }
        match self.publish(&top, parent.ino, name).await? {
            true => Ok(()),
            false => Err(exists()),
        }
    }

    /// As [`Cloner::run`] to the same path, after creating the missing directories above it as the
    /// source has them.
    pub(crate) async fn run_with_parents(&self, path: &Path) -> Result<()> {
        let above = path.parent().unwrap_or(path);
        let bytes = || Bytes::copy_from_slice(above.as_os_str().as_encoded_bytes());
        let (originals, _) = self.source.walk(bytes()).await?;
        let (existing, _) = self.session.walk(bytes()).await?;
        let mut parent = existing.last().map_or(Ino::ROOT.0, |attr| attr.ino);
        let missing = originals.iter().skip(1).zip(above).skip(existing.len() - 1);
        let mut created = Vec::new();
        let copied = async {
            for (original, name) in missing {
                let name = Bytes::copy_from_slice(name.as_encoded_bytes());
                parent = self.create(original, parent, &name, Bytes::new()).await?;
                created.push((original, parent));
            }
            self.run(path, path).await
        };
        let copied = copied.await;
        for (original, directory) in created {
            self.dress(original, directory, None).await?;
        }
        copied
    }

    /// Copies an inode and all below it as `name` of directory `parent`, where it appears when it is whole. False: there is something
    /// of that name, and nothing was copied.
    pub(crate) async fn copy_as(&self, source: &Attr, parent: u64, name: Bytes) -> Result<bool> {
        let top = access::original(self.session, source).await?;
        self.publish(&top, parent, name).await
    }

    async fn publish(&self, source: &Top, parent: u64, name: Bytes) -> Result<bool> {
        let hidden = Bytes::from(format!(".heliofs-clone-{}", units::random_hex()));
        let outcome = async {
            let copied = self.one(source, parent, &hidden);
            let top = match self.kind {
                Kind::Restore(copier) => until_cancelled(&copier.cancel, copied).await?,
                _ => copied.await?,
            };
            if let (Some(top), Kind::Snapshot { source }) = (top, &self.kind) {
                self.change(self.root(), layout::mark(top, source)).await?;
            }
            let rename = Op::Rename(v1::Rename {
                parent,
                name: hidden.clone(),
                new_parent: parent,
                new_name: name,
                no_replace: true,
                exchange: false,
            });
            match self.change(self.root(), rename).await {
                Err(ClientError::Verdict(FsError::Exists)) => Ok(false),
                other => Ok(other.map(|_| true)?),
            }
        }
        .await;
        if !matches!(outcome, Ok(true)) {
            match self.remove(parent, &hidden).await {
                Ok(()) | Err(ClientError::Verdict(FsError::NotFound)) => {}
                Err(error) => {
                    let hidden = String::from_utf8_lossy(&hidden);
                    tracing::warn!(%error, %hidden, "cannot remove the partial clone");
                }
            }
        }
        outcome
    }

    /// Removes a tree that nobody is to find in the trash.
    async fn remove(&self, parent: u64, name: &Bytes) -> Result<(), ClientError> {
        let remove = |parent, name| Op::RemoveTree(v1::RemoveTree { parent, name });
        let reply = self
            .change(self.root(), remove(parent, name.clone()))
            .await?;
        // A tree that was put into the trash has another parent there, and this name.
        let kept = reply
            .attr
            .filter(|attr| attr.nlink > 0 && attr.parent != parent);
        if let Some(attr) = kept {
            let mut kept = format!("{parent}-{}-", attr.ino).into_bytes();
            kept.extend_from_slice(name);
            kept.truncate(NAME_BYTES_MAX);
            self.change(self.root(), remove(attr.parent, kept.into()))
                .await?;
        }
        Ok(())
    }

    async fn change(&self, caller: v1::Caller, op: Op) -> Result<v1::Reply, ClientError> {
        self.session.mutate(caller, op).await
    }

    /// Copies one inode, and all below it, as `name` of `parent`; the copy, if it is a directory.
    async fn one(&self, source: &Top, parent: u64, name: &Bytes) -> Result<Option<u64>> {
        let top = match self.entry(&source.attr, parent, name).await? {
            Copied::Directory(top) => *top,
            Copied::Whole => return Ok(None),
            Copied::Gone => return Err(source_removed()),
        };
        self.note(|it| *it = Manifest::default());
        let (mut walk, mut running) = (Walk::new(top.clone()), FuturesUnordered::new());
        loop {
            while running.len() < DIRECTORIES_AT_ONCE
                && let Some(job) = walk.next_job()
            {
                running.push(self.job(job, top.target));
            }
            match running.try_next().await? {
                Some(outcome) => {
                    self.source_changed
                        .fetch_or(outcome.vanished, Ordering::Relaxed);
                    walk.record(outcome);
                }
                None => break,
            }
        }
        let audited = Box::pin(self.copy_missed(top.source.ino, top.target)).await;
        // The entries of a removed directory look as if they had been deleted one by one. The trash
        // gives it another parent.
        let now = self.unless_removed(source.attr.ino).await?;
        if now.is_none_or(|now| now.parent != source.attr.parent) {
            return Err(source_removed());
        }
        audited?;
        // The top is last, because its mode opens the copy to others.
        self.dress(&top.source, top.target, source.instead_of_acl.as_ref())
            .await?;
        Ok(Some(top.target))
    }

    /// A restore's source cannot change, so it leaves nothing to audit.
    fn note(&self, change: impl FnOnce(&mut Manifest)) {
        if !matches!(self.kind, Kind::Restore(_)) {
            change(&mut self.manifest.lock());
        }
    }

    /// The attributes of an original that still has a name. `rmr` takes a directory's name before it
    /// removes anything below it.
    async fn unless_removed(&self, ino: u64) -> Result<Option<Attr>> {
        match self.source.get_attr(Ino(ino)).await {
            Ok((now, _)) => Ok((now.nlink > 0).then_some(now)),
            Err(ClientError::Verdict(FsError::Stale)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn job(&self, job: Job, hidden: u64) -> Result<Outcome> {
        match job {
            Job::Fill { pair, after } => self.fill(&pair, after, hidden).await,
            Job::Finish {
                pair,
                parent,
                vanished,
            } => {
                let _turn = self.turns.acquire().await.expect("it is never closed");
                Box::pin(self.finish_directory(&pair, &parent, vanished)).await
            }
        }
    }

    /// Gives a subdirectory its own attributes, now that nothing more is added to it. If its removal
    /// has cut the copy short, the copy gives way to whatever has that name now.
    async fn finish_directory(
        &self,
        pair: &Pair,
        parent: &Pair,
        vanished: bool,
    ) -> Result<Outcome> {
        let dressed = self.dress(&pair.source, pair.target, None).await;
        let mut outcome = Outcome {
            target: parent.target,
            vanished: vanished || dressed.is_err(),
            ..Outcome::default()
        };
        if !outcome.vanished || self.unless_removed(pair.source.ino).await?.is_some() {
            return dressed.map(|()| outcome);
        }
        if pair.replaced == REPLACED_MAX {
            return Err(keeps_changing(&pair.name));
        }
        self.remove(parent.target, &pair.name).await?;
        self.note(|it| it.discarded(pair.target));
        if let Copied::Directory(mut next) = self.named(None, parent, &pair.name).await? {
            next.replaced = pair.replaced + 1;
            outcome.directories.push(*next);
        }
        Ok(outcome)
    }

    /// Copies one page of a directory's entries. It leaves out `hidden`, the top of the copy, which
    /// may be inside the source.
    async fn fill(&self, pair: &Pair, after: u64, hidden: u64) -> Result<Outcome> {
        let mut outcome = Outcome {
            target: pair.target,
            ..Outcome::default()
        };
        let listing = self
            .source
            .read_dir(Ino(pair.source.ino), after, ENTRIES, !self.in_bulk);
        let page = match listing.await {
            Ok((page, _)) if page.dir.is_none_or(|it| it.nlink > 0) => page,
            Ok(_) | Err(ClientError::Verdict(FsError::Stale)) => {
                outcome.vanished = true;
                return Ok(outcome);
            }
            Err(error) => return Err(error.into()),
        };
        self.note(|it| it.listed(pair.target, pair.source.ino));
        // A name that was removed before this listing has left no other trace.
        if page.dir.map(|it| it.ctime) > self.began.get().copied() {
            self.source_changed.store(true, Ordering::Relaxed);
        }
        outcome.next = page
            .entries
            .last()
            .filter(|_| !page.end)
            .map(|it| it.cookie);
        // The past has inode numbers of its own.
        let is_copy = |ino| ino == hidden && !matches!(self.kind, Kind::Restore(_));
        let (files, mut singly): (Vec<_>, Vec<_>) = page
            .entries
            .into_iter()
            .filter(|it| !is_copy(it.ino) && !self.kind.leaves_out(pair.source.ino, &it.name))
            .partition(|it| self.in_bulk && it.kind() != FileKind::Directory);
        self.bar.extend((files.len() + singly.len()) as u64);
        let mut commands = FuturesUnordered::new();
        for chunk in files.chunks(INODES_PER_COMMAND) {
            commands.push(self.files(chunk, pair.target));
        }
        while let Some(left) = commands.try_next().await? {
            singly.extend(left);
        }
        let made: Vec<Copied> = stream::iter(singly)
            .map(|entry| async move {
                let _turn = self.turns.acquire().await.expect("it is never closed");
                // An entry that only waits for its turn stays small.
                Box::pin(self.listed(entry, pair)).await
            })
            .buffer_unordered(self.at_once)
            .try_collect()
            .await?;
        for copied in made {
            match copied {
                Copied::Directory(below) => outcome.directories.push(*below),
                Copied::Gone => outcome.vanished = true,
                Copied::Whole => {}
            }
        }
        Ok(outcome)
    }

    /// Lets the cluster copy files into `parent`, and returns those that must be copied one by one.
    async fn files(&self, mut entries: &[v1::DirEntry], parent: u64) -> Result<Vec<v1::DirEntry>> {
        let turns = entries.len().div_ceil(FILES_PER_TURN) as u32;
        let _turns = self
            .turns
            .acquire_many(turns)
            .await
            .expect("it is never closed");
        let mut left = Vec::new();
        while !entries.is_empty() {
            let file = |it: &v1::DirEntry| v1::ClonedFile {
                source: it.ino,
                name: it.name.clone(),
            };
            let files = entries.iter().map(file).collect();
            let op = Op::CloneFiles(v1::CloneFiles { parent, files });
            let reply = match self.change(self.root(), op).await {
                Ok(reply) if (1..=entries.len()).contains(&reply.files.len()) => reply,
                Ok(_) => return Err(Error::new("the cluster sent an unexpected response")),
                // A lasting reason, such as a full quota, is reported for the file that meets it.
                Err(ClientError::Verdict(_)) => break,
                Err(error) => return Err(error.into()),
            };
            self.bytes.fetch_add(reply.value, Ordering::Relaxed);
            for (entry, outcome) in entries.iter().zip(&reply.files) {
                if outcome.error == FsError::None as i32 {
                    self.note(|it| it.copied(parent, entry.ino));
                    self.count(0);
                } else {
                    left.push(entry.clone());
                }
            }
            entries = &entries[reply.files.len()..];
        }
        left.extend_from_slice(entries);
        Ok(left)
    }

    async fn listed(&self, entry: v1::DirEntry, pair: &Pair) -> Result<Copied> {
        let attr = match entry.attr {
            // If a mount has unflushed data of it, this request makes it flush.
            None => self.unless_removed(entry.ino).await?,
            attr => attr,
        };
        self.named(attr, pair, &entry.name).await
    }

    /// Copies what a name of a directory means, as [`Cloner::entry`] does: what has been put in its place since it was listed,
    /// if it was replaced. What is gone is passed over.
    async fn named(&self, mut attr: Option<Attr>, pair: &Pair, name: &Bytes) -> Result<Copied> {
        let is_live = !matches!(self.kind, Kind::Restore(_));
        for _ in 0..REPLACED_MAX {
            if let Some(attr) = &attr {
                match self.entry(attr, pair.target, name).await {
                    Ok(Copied::Gone) => {}
                    // A name that was removed and created again is listed twice.
                    Err(error) if is_live && error.kind() == ErrorKind::AlreadyExists => {
                        return Ok(Copied::Whole);
                    }
                    Err(error) => return Err(error),
                    Ok(copied) => {
                        if let Copied::Directory(below) = &copied {
                            self.note(|it| it.created(below.target, pair.target));
                        } else {
                            self.note(|it| it.copied(pair.target, attr.ino));
                        }
                        return Ok(copied);
                    }
                }
            }
            match self.source.lookup(Ino(pair.source.ino), name.clone()).await {
                Ok((now, _)) => attr = Some(now),
                Err(ClientError::Verdict(
                    FsError::NotFound | FsError::Stale | FsError::NotDirectory,
                )) => return Ok(Copied::Gone),
                Err(error) => return Err(error.into()),
            }
        }
        Err(keeps_changing(name))
    }

    /// Copies one inode but not what is below it.
    async fn entry(&self, source: &Attr, parent: u64, name: &Bytes) -> Result<Copied> {
        let several = source.nlink > 1 && source.kind() != FileKind::Directory;
        let _turn = match several {
            true => Some(
                self.linking[source.ino as usize % self.at_once]
                    .lock()
                    .await,
            ),
            false => None,
        };
        let known = self.linked.lock().get(&source.ino).copied();
        if let Some((ino, names_left)) = known {
            let link = Op::Link(v1::Link {
                ino,
                parent,
                name: name.clone(),
            });
            match self.change(self.caller(source), link).await {
                Ok(_) => {
                    self.expect_names(source.ino, ino, names_left - 1);
                    self.count(0);
                    return Ok(Copied::Whole);
                }
                // The first copy was in a directory that has been removed.
                Err(ClientError::Verdict(FsError::NotFound | FsError::Stale)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let kind = source.kind();
        if kind == FileKind::File {
            return self.file(source, parent, name).await;
        }
        let symlink_target = match kind {
            FileKind::Symlink => match self.source.read_link(Ino(source.ino)).await {
                Ok(target) => target,
                Err(ClientError::Verdict(FsError::Stale)) => return Ok(Copied::Gone),
                Err(error) => return Err(error.into()),
            },
            _ => Bytes::new(),
        };
        let target = self.create(source, parent, name, symlink_target).await?;
        if kind == FileKind::Directory {
            self.count(0);
            return Ok(Copied::Directory(Box::new(Pair {
                source: *source,
                target,
                name: name.clone(),
                replaced: 0,
            })));
        }
        self.finish(source, target, 0).await
    }

    async fn create(
        &self,
        source: &Attr,
        parent: u64,
        name: &Bytes,
        symlink_target: Bytes,
    ) -> Result<u64> {
        let create = Op::Create(v1::Create {
            parent,
            name: name.clone(),
            kind: source.kind() as i32,
            mode: UNFINISHED_MODE,
            umask: 0,
            rdev: source.rdev,
            symlink_target,
            exclusive: true,
            ..v1::Create::default()
        });
        let made = self.change(self.caller(source), create).await?.attr;
        let made = made.unwrap_or_default();
        self.began.get_or_init(|| made.ctime);
        self.disinherit(source, &made).await?;
        Ok(made.ino)
    }

    /// Removes the ACLs, group and setgid bit that a new inode inherited from its directory. They
    /// would give the source's group permissions to other people. Only the top of a copy and what
    /// the walk has missed inherit anything, because directories get their attributes last.
    async fn disinherit(&self, source: &Attr, made: &Attr) -> Result<()> {
        if made.flags & AttrFlag::Acl as u32 != 0 {
            for name in [ACCESS_ACL, DEFAULT_ACL] {
                let remove = Op::RemoveXattr(v1::RemoveXattr {
                    ino: made.ino,
                    name: Bytes::from_static(name),
                });
                match self.change(self.root(), remove).await {
                    Ok(_) | Err(ClientError::Verdict(FsError::NoAttribute)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let is_setgid = made.mode & libc::S_ISGID != 0;
        if is_setgid || made.gid != source.gid {
            let set = Op::SetAttr(v1::SetAttr {
                ino: made.ino,
                gid: Some(source.gid),
                mode: is_setgid.then_some(UNFINISHED_MODE),
                ..v1::SetAttr::default()
            });
            self.change(self.root(), set).await?;
        }
        Ok(())
    }

    async fn finish(&self, source: &Attr, target: u64, size: u64) -> Result<Copied> {
        self.dress(source, target, None).await?;
        self.expect_names(source.ino, target, source.nlink.saturating_sub(1));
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
        self.copied.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bar.advance(1);
    }

    /// Copies a file. It is opened meanwhile, so that a mount that holds data of it back stores them first, and so that it lives
    /// until it is copied.
    async fn file(&self, source: &Attr, parent: u64, name: &Bytes) -> Result<Copied> {
        if let Kind::Restore(copier) = self.kind {
            let target = self.create(source, parent, name, Bytes::new()).await?;
            copier.copy(source, target).await?;
            return self.finish(source, target, source.size).await;
        }
        let opened = match self.session.open(Ino(source.ino), 0, false).await {
            Ok((opened, _)) => opened.attr.unwrap_or(*source),
            Err(ClientError::Verdict(FsError::Stale)) => return Ok(Copied::Gone),
            Err(error) => return Err(error.into()),
        };
        let copy = async {
            let target = self.create(&opened, parent, name, Bytes::new()).await?;
            let size = self.share_open(source.ino, target).await?;
            self.finish(&opened, target, size).await
        };
        let outcome = copy.await;
        self.session.release(Ino(source.ino));
        outcome
    }

    async fn share_open(&self, source: u64, target: u64) -> Result<u64, ClientError> {
        let mut at = 0;
        loop {
            let copy = Op::CopyRange(v1::CopyRange {
                source,
                source_offset: at,
                target,
                target_offset: at,
                length: u64::MAX >> 2,
                kill_suidgid: false,
            });
            let copied = self.change(self.root(), copy).await?.value;
            if copied == 0 {
                return Ok(at);
            }
            at += copied;
        }
    }

    /// Extended attributes, ACLs, mode and times. The owner is whom it was created for: to set it again would clear setuid.
    async fn dress(
        &self,
        source: &Attr,
        target: u64,
        instead_of_acl: Option<&Xattrs>,
    ) -> Result<()> {
        let mut xattrs = instead_of_acl.cloned().unwrap_or_default();
        if source.flags != 0 {
            let (names, _) = self.source.list_xattr(Ino(source.ino)).await?;
            for name in names {
                let is_dropped = access::is_saved(&name) && !matches!(self.kind, Kind::Restore(_));
                if is_dropped || (instead_of_acl.is_some() && name == ACCESS_ACL) {
                    continue;
                }
                let (value, _) = self
                    .source
                    .try_get_xattr(Ino(source.ino), name.clone())
                    .await?;
                xattrs.extend(value.map(|value| (name, value)));
            }
        }
        for (name, value) in xattrs {
            let set = Op::SetXattr(v1::SetXattr {
                ino: target,
                name,
                value,
                ..v1::SetXattr::default()
            });
            self.change(self.root(), set).await?;
        }
        let at = |nanos| {
            Some(v1::SetTime {
                to: Some(set_time::To::Nanos(nanos)),
            })
        };
        let set = Op::SetAttr(v1::SetAttr {
            ino: target,
            mode: (source.kind() != FileKind::Symlink).then_some(source.mode),
            atime: at(source.atime),
            mtime: at(source.mtime),
            ..v1::SetAttr::default()
        });
        self.change(self.root(), set).await?;
        Ok(())
    }
}

fn keeps_changing(name: &[u8]) -> Error {
    let name = String::from_utf8_lossy(name);
    Error::new(format!("`{name}` keeps being replaced while it is copied"))
}

fn source_removed() -> Error {
    Error::new("the source was removed or moved during the copy")
        .with_kind(ErrorKind::Stale)
        .hint("nothing was copied; keep the source in place until the command has finished")
}
