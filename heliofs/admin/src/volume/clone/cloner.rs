//! [`Cloner`]: copies a tree within a volume by sharing its data, or from a backup by copying it.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, Attr, AttrFlag, FileKind, FsError, set_time};
use heliofs_sdk::internal::units;
use heliofs_sdk::{Error, ErrorKind, Result};
use meta_client::{ClientError, Session};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::backup::restore::{Copier, until_cancelled};
use crate::progress::{Progress, Stage, Unit};
use crate::volume::snapshot::access::{self, ACCESS_ACL, Top, Xattrs};
use crate::volume::snapshot::layout;
use crate::volume::{paths, unstored};

/// Entries of a directory per question.
const ENTRIES: u32 = 1024;

/// How often one name may be replaced while it is being copied.
const REPLACED_MAX: usize = 100;

/// Entries copied at once. Each command may share many extents, which delays other clients.
const AT_ONCE: usize = 32;

/// Entries restored at once. They wait for the bucket, and share segments and Raft entries.
const RESTORED_AT_ONCE: usize = 256;

/// Directories filled at once. Most have too few entries to keep the copy busy by themselves.
const DIRECTORIES_AT_ONCE: usize = 64;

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

/// Copies trees within a volume.
pub(crate) struct Cloner<'a> {
    session: &'a Session,
    /// Where the originals are read.
    source: &'a Session,
    kind: Kind<'a>,
    /// Copies of files with several names.
    linked: Mutex<HashMap<u64, u64>>,
    /// The names of one file are copied one at a time, because the second must find the copy of the
    /// first. The inode number selects the lock.
    linking: Vec<tokio::sync::Mutex<()>>,
    at_once: usize,
    /// Has `at_once` permits for the entries of all directories.
    turns: Semaphore,
    bar: Box<dyn Stage>,
    copied: AtomicU64,
    bytes: AtomicU64,
}

/// What became of one name.
enum Copied {
    /// Nothing is left to do for it.
    Whole,
    /// A directory, to be filled.
    Directory(Pair),
    /// It was removed or replaced meanwhile; nothing was made.
    Gone,
}

/// A directory that is being filled.
#[derive(Clone, Copy)]
struct Pair {
    source: Attr,
    target: u64,
}

impl<'a> Cloner<'a> {
    /// Copies for `kind`, through a session that may write.
    pub(crate) fn new(session: &'a Session, kind: Kind<'a>, progress: &dyn Progress) -> Self {
        let (what, source, at_once) = match kind {
            Kind::Clone => ("clone", session, AT_ONCE),
            Kind::Snapshot { .. } => ("snapshot", session, AT_ONCE),
            Kind::Restore(copier) => ("restore", &copier.source, RESTORED_AT_ONCE),
        };
        Self {
            session,
            source,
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
            unstored::store_all(self.session, |what| self.bar.waiting(&what)).await?;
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
            Copied::Directory(top) => top,
            Copied::Whole => return Ok(None),
            Copied::Gone => return Err(source_removed()),
        };
        let (mut directories, mut begun) = (vec![top], 0);
        let mut filling = FuturesUnordered::new();
        loop {
            while begun < directories.len() && filling.len() < DIRECTORIES_AT_ONCE {
                filling.push(self.fill(directories[begun], top.target));
                begun += 1;
            }
            match filling.try_next().await? {
                Some(below) => directories.extend(below),
                None => break,
            }
        }
        self.check_in_place(&source.attr).await?;
        // Directories get their own times when nothing is added to them any more. The top is last,
        // because its mode opens the copy to others.
        stream::iter(directories)
            .skip(1)
            .map(|pair| async move { self.dress(&pair.source, pair.target, None).await })
            .buffer_unordered(self.at_once)
            .try_collect::<()>()
            .await?;
        self.dress(&top.source, top.target, source.instead_of_acl.as_ref())
            .await?;
        Ok(Some(top.target))
    }

    /// Fails if the top directory was removed, because its entries then looked as if they had been
    /// deleted one by one. `rmr` detaches a directory before it removes anything below it, and the
    /// trash gives it another parent.
    async fn check_in_place(&self, top: &Attr) -> Result<()> {
        match self.source.get_attr(Ino(top.ino)).await {
            Ok((now, _)) if now.nlink > 0 && now.parent == top.parent => Ok(()),
            Ok(_) | Err(ClientError::Verdict(FsError::Stale)) => Err(source_removed()),
            Err(error) => Err(error.into()),
        }
    }

    /// Copies the entries of a directory, and returns the directories among them. It leaves out
    /// `hidden`, the top of the copy, which may be inside the source.
    async fn fill(&self, pair: Pair, hidden: u64) -> Result<Vec<Pair>> {
        let (mut directories, mut after) = (Vec::new(), 0);
        loop {
            let (mut page, _) = self
                .source
                .read_dir(Ino(pair.source.ino), after, ENTRIES, true)
                .await?;
            let last = page.entries.last().map(|entry| entry.cookie);
            // The past has inode numbers of its own.
            let is_copy = |ino| ino == hidden && !matches!(self.kind, Kind::Restore(_));
            page.entries
                .retain(|it| !is_copy(it.ino) && !self.left_out(pair.source.ino, &it.name));
            self.bar.extend(page.entries.len() as u64);
            let made: Vec<Option<Pair>> = stream::iter(page.entries)
                .map(|entry| async move {
                    let _turn = self.turns.acquire().await.expect("it is never closed");
                    // An entry that only waits for its turn stays small.
                    Box::pin(self.listed(entry, pair)).await
                })
                .buffer_unordered(self.at_once)
                .try_collect()
                .await?;
            directories.extend(made.into_iter().flatten());
            match last {
                Some(last) if !page.end => after = last,
                _ => return Ok(directories),
            }
        }
    }

    async fn listed(&self, entry: v1::DirEntry, pair: Pair) -> Result<Option<Pair>> {
        let attr = match entry.attr {
            Some(attr) => attr,
            // A mount has unflushed data of it, and this request makes it flush.
            None => match self.source.get_attr(Ino(entry.ino)).await {
                Ok((attr, _)) => attr,
                Err(ClientError::Verdict(FsError::Stale)) => return Ok(None),
                Err(error) => return Err(error.into()),
            },
        };
        self.named(attr, pair, &entry.name).await
    }

    /// A snapshot or a restore of the root holds neither the snapshots nor the trash.
    fn left_out(&self, parent: u64, name: &[u8]) -> bool {
        !matches!(self.kind, Kind::Clone)
            && parent == Ino::ROOT.0
            && [layout::DIRECTORY.as_bytes(), meta_core::trash::NAME].contains(&name)
    }

    /// Copies what a name of a directory means, as [`Cloner::entry`] does: what has been put in its place since it was listed,
    /// if it was replaced. What is gone is passed over.
    async fn named(&self, mut attr: Attr, pair: Pair, name: &Bytes) -> Result<Option<Pair>> {
        for _ in 0..REPLACED_MAX {
            match self.entry(&attr, pair.target, name).await? {
                Copied::Directory(pair) => return Ok(Some(pair)),
                Copied::Whole => return Ok(None),
                Copied::Gone => {}
            }
            match self.source.lookup(Ino(pair.source.ino), name.clone()).await {
                Ok((now, _)) => attr = now,
                Err(ClientError::Verdict(
                    FsError::NotFound | FsError::Stale | FsError::NotDirectory,
                )) => return Ok(None),
                Err(error) => return Err(error.into()),
            }
        }
        let name = String::from_utf8_lossy(name);
        Err(Error::new(format!(
            "`{name}` keeps being replaced while it is copied"
        )))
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
        if let Some(ino) = known {
            let link = Op::Link(v1::Link {
                ino,
                parent,
                name: name.clone(),
            });
            self.change(self.caller(source), link).await?;
            self.count(0);
            return Ok(Copied::Whole);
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
            return Ok(Copied::Directory(Pair {
                source: *source,
                target,
            }));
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
        self.disinherit(source, &made).await?;
        Ok(made.ino)
    }

    /// Removes the ACLs, group and setgid bit that a new inode inherited from its directory. They
    /// would give the source's group permissions to other people. Only the top of a copy inherits
    /// anything, because copied directories get their attributes after their entries.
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
        if source.nlink > 1 {
            self.linked.lock().insert(source.ino, target);
        }
        self.count(size);
        Ok(Copied::Whole)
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

fn source_removed() -> Error {
    Error::new("the source was removed or moved during the copy").with_kind(ErrorKind::Stale)
}
