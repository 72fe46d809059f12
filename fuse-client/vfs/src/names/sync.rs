//! Flushes the files of a directory, a tree or the whole mount, and reports what was lost there.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::future::BoxFuture;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;

use super::Names;
use crate::cancel;
use crate::deferral::Stage;
use crate::errno::{Errno, FsResult};
use crate::file::inode::Inode;
use crate::recovery::ledger::Flag;

/// Files that are staged at once, and groups of files that are flushed at once.
const PARALLEL: usize = 8;

/// The part of the namespace that a call covers.
#[derive(Clone, Copy)]
pub(crate) enum Scope {
    /// The entries of a directory.
    Directory(u64),
    /// Everything below a directory.
    Tree(u64),
    Mount,
}

/// Finds out which inodes are in a scope, and looks at each directory only once.
struct Search<'a> {
    names: &'a Names,
    scope: Scope,
    directories: HashMap<u64, bool>,
}

impl Search<'_> {
    /// An inode's parent and link count, or `None` if it has been removed.
    async fn place(&self, ino: u64) -> FsResult<Option<(u64, u32)>> {
        let local = self.names.cx.coherence.local(ino);
        if let Some(parent) = local.parent {
            let file = local.attr.filter(|it| it.kind() == FileKind::File);
            return Ok(Some((parent, file.map_or(1, |it| it.nlink.max(1)))));
        }
        match self.names.get_attr(ino).await {
            Ok(entry) => {
                Ok((entry.attr.nlink > 0).then_some((entry.attr.parent, entry.attr.nlink)))
            }
            Err(Errno::STALE | Errno::NOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    async fn has_file(&mut self, ino: u64) -> FsResult<bool> {
        if let Scope::Mount = self.scope {
            return Ok(true);
        }
        let Some((recorded, links)) = self.place(ino).await? else {
            return Ok(false);
        };
        // An inode records only one of its parents. The kernel knows those that programs here used.
        let coherence = &self.names.cx.coherence;
        let used = coherence.dentries.lock().parents(ino);
        for parent in [recorded].into_iter().chain(used) {
            if self.has_entries_of(parent).await? {
                return Ok(true);
            }
        }
        // Other links may be anywhere, which matters once the data has been acknowledged.
        let is_acknowledged = |inode: Arc<Inode>| {
            let state = inode.state();
            state.data.closes().is_held_back() || state.data.staged().has_records()
        };
        Ok(links > 1 && coherence.inodes.get(ino).is_some_and(is_acknowledged))
    }

    /// Like `has_file`, for a file that no kernel has looked up. A doubt counts as yes.
    async fn may_have_file(&mut self, inode: &Inode, opened_in: u64) -> FsResult<bool> {
        let Some((recorded, links)) = self.place(inode.ino).await? else {
            return Ok(false);
        };
        // Other links may be anywhere, and the recorded parent is wrong once its link is removed.
        Ok(links > 1
            || inode.is_linked.load(Ordering::Relaxed)
            || self.has_entries_of(recorded).await?
            || self.has_entries_of(opened_in).await?)
    }

    async fn has_entries_of(&mut self, mut directory: u64) -> FsResult<bool> {
        let top = match self.scope {
            Scope::Mount => return Ok(true),
            Scope::Directory(ino) => return Ok(ino == directory),
            Scope::Tree(top) => top,
        };
        let mut path = Vec::new();
        let is_below = loop {
            if let Some(known) = self.directories.get(&directory) {
                break *known;
            }
            // Parents that were read during a rename can form a cycle. Flushing too much is safe.
            if directory == top || path.contains(&directory) {
                break true;
            }
            if directory == Ino::ROOT.0 {
                break false;
            }
            path.push(directory);
            match self.place(directory).await? {
                Some((parent, _)) => directory = parent,
                None => break false,
            }
        };
        self.directories
            .extend(path.into_iter().map(|ino| (ino, is_below)));
        Ok(is_below)
    }
}

impl Names {
    fn search(&self, scope: Scope) -> Search<'_> {
        Search {
            names: self,
            scope,
            directories: HashMap::new(),
        }
    }

    pub(crate) async fn sync_dir(&self, ino: u64) -> FsResult<()> {
        self.outbox.settled_all(None).await?;
        let scope = Scope::Directory(ino);
        let mut closed = self.dirty_files(scope).await?;
        closed.retain(|inode| {
            let state = inode.state();
            state.handles == 0
                || state.data.closes().is_held_back()
                || state.has_closed_mapped_data()
        });
        let synced = self.sync_files(closed).await;
        let lost = self.report_losses(scope, Flag::FsyncParent).await;
        cancel::check()?;
        let ledger = &self.cx.coherence.ledger;
        ledger.lift(ino, &[Flag::RemoveSource]);
        let crashed = ledger.report(ino, &[Flag::Fsync]);
        ledger
            .report_operations(ino)
            .and(crashed)
            .and(lost)
            .and(synced)
    }

    pub(crate) async fn sync_fs(&self) -> FsResult<()> {
        self.outbox.settled_all(None).await?;
        let synced = self.sync_files(self.dirty_files(Scope::Mount).await?).await;
        self.report_losses(Scope::Mount, Flag::Syncfs)
            .await
            .and(synced)
    }

    pub(crate) async fn commit_below(&self, top: u64, files: &BTreeMap<u64, u64>) -> FsResult<()> {
        let (mut search, mut below) = (self.search(Scope::Tree(top)), Vec::new());
        for (ino, opened_in) in files {
            let dirty = self.data.dirty.lock().get(ino).cloned();
            if let Some(inode) = dirty
                && search.may_have_file(&inode, *opened_in).await?
            {
                below.push(inode);
            }
        }
        self.commit_files(below).await
    }

    /// The files in a scope that have uncommitted data, ordered by inode number.
    pub(super) async fn dirty_files(&self, scope: Scope) -> FsResult<Vec<Arc<Inode>>> {
        let mut dirty: Vec<_> = self.data.dirty.lock().values().cloned().collect();
        dirty.sort_unstable_by_key(|inode| inode.ino);
        let (mut search, mut found) = (self.search(scope), Vec::new());
        for inode in dirty {
            if search.has_file(inode.ino).await? {
                found.push(inode);
            }
        }
        Ok(found)
    }

    /// Makes files as durable as `fsync` does: with writeback, the local disk is enough.
    #[inline(never)]
    pub(crate) fn sync_files(&self, mut files: Vec<Arc<Inode>>) -> BoxFuture<'_, FsResult<()>> {
        Box::pin(async move {
            // Their `close` has reported that there is no space.
            files.retain(|inode| !inode.state().is_abandoned());
            let unstaged = futures::stream::iter(files).map(|inode| async move {
                (!self.data.stage(&inode, Stage::Synced).await).then_some(inode)
            });
            let unstaged: Vec<_> = unstaged.buffered(PARALLEL).collect().await;
            self.commit_files(unstaged.into_iter().flatten().collect())
                .await
        })
    }

    /// Uploads and commits all of these files, and returns the first error.
    pub(super) async fn commit_files(&self, files: Vec<Arc<Inode>>) -> FsResult<()> {
        self.data.seal_all_awaited(&files);
        let sized = files.into_iter().map(|inode| {
            let bytes = inode.state().data.pieces().bytes();
            (inode, bytes)
        });
        let groups = futures::stream::iter(self.data.groups(sized.collect()));
        let flushed = groups.map(|group| async move {
            loop {
                let session = self.cx.session();
                let flushed: FsResult<()> =
                    self.data.flush_many(&group).await.into_iter().collect();
                // If the session has ended, the next one stores the data.
                if flushed.is_ok() || !self.cx.renewed(&session).await {
                    return flushed;
                }
            }
        });
        let flushed: Vec<_> = flushed.buffer_unordered(PARALLEL).collect().await;
        match flushed.into_iter().collect() {
            // The directory is not stale, and the kernel would silently repeat a rename.
            Err(Errno::STALE) => Err(Errno::IO),
            flushed => flushed,
        }
    }

    /// Those of these inodes of the ledger that are in the scope. A tree includes its top.
    pub(crate) async fn select(&self, scope: Scope, inos: Vec<u64>) -> FsResult<Vec<u64>> {
        let (mut search, mut selected) = (self.search(scope), Vec::new());
        for ino in inos {
            if matches!(scope, Scope::Tree(top) if top == ino) || search.has_file(ino).await? {
                selected.push(ino);
            } else if self.cx.coherence.inodes.get(ino).is_none()
                && search.place(ino).await?.is_none()
            {
                // It is in no directory, so later calls need not ask the cluster again.
                let flags = [Flag::FsyncParent, Flag::RenameTree, Flag::Publish];
                self.cx.coherence.ledger.lift(ino, &flags);
            }
        }
        Ok(selected)
    }

    /// Fails if something in the scope has a loss with this flag.
    pub(super) async fn report_losses(&self, scope: Scope, flag: Flag) -> FsResult<()> {
        let ledger = &self.cx.coherence.ledger;
        let lost = self.select(scope, ledger.with(flag)).await?;
        if !lost.is_empty() {
            // Nobody may get the result of an interrupted call, so the next one reports these.
            cancel::check()?;
        }
        let mut outcome = Ok(());
        for ino in lost {
            outcome = outcome.and(ledger.report(ino, &[flag]));
        }
        outcome
    }
}
