//! Commits data before the rename or link that publishes it, and keeps the source of a lost copy.

use std::sync::Arc;

use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, FileKind, change};

use super::Names;
use super::namespace::Looked;
use super::sync::Scope;
use crate::cache::meta_cache::Found;
use crate::cancel;
use crate::context::Changed;
use crate::errno::{Errno, FsResult};
use crate::file::inode::Inode;
use crate::recovery::ledger::Flag;
use crate::types::Caller;

impl Names {
    /// Runs a flush in its own task, so that an interrupt cancels only the rename or link. That
    /// must not take effect after an outage, long after its caller has died.
    async fn wait_for(
        &self,
        flush: impl Future<Output = FsResult<()>> + Send + 'static,
    ) -> FsResult<FsResult<()>> {
        let flushed = cancel::point(self.cx.runtime.spawn_boxed(flush)).await?;
        flushed.map_err(|_| Errno::IO)
    }

    /// Commits a file's data. Fails if that is impossible now, or if the data has been lost.
    pub(super) async fn commit_file(&self, ino: u64) -> FsResult<()> {
        let inodes = &self.cx.coherence.inodes;
        self.cx.coherence.ledger.check(ino, Flag::Publish)?;
        match inodes.get(ino) {
            Some(inode) if inode.state().data.is_empty() => self.data.flush(&inode).await,
            Some(inode) => {
                let data = self.data.clone();
                self.wait_for(async move { data.flush(&inode).await })
                    .await?
            }
            None => inodes.lost(ino).map_or(Ok(()), Err),
        }
    }

    /// Like [`Self::commit_file`], but only queues the commit if it can, and then returns true. A
    /// rejection cancels the deferred operations behind it, and is in the ledger for later ones.
    pub(super) async fn queue_or_commit_file(&self, ino: u64) -> FsResult<bool> {
        if let Some(inode) = self.cx.coherence.inodes.get(ino)
            && self.data.queue_commit(&inode).await?
        {
            return Ok(true);
        }
        self.commit_file(ino).await.map(|()| false)
    }

    /// The dirty new file to which `rename` gives an unused name in the same directory, if that is
    /// not delegated. The cache may be wrong, so the cluster checks both names again.
    pub(super) fn published_by(&self, rename: &v1::Rename) -> Option<Arc<Inode>> {
        if self.data.dirty.lock().is_empty() {
            return None;
        }
        let (coherence, parent) = (&self.cx.coherence, rename.parent);
        let is_plain = !rename.exchange && rename.new_parent == parent;
        let is_delegated = coherence.ahead.lock().is_known(parent);
        if !is_plain || is_delegated || !self.cx.options.defer_names || !self.cx.trusted() {
            return None;
        }
        let Found::Attr(attr, _) = coherence.cache.lookup(parent, &rename.name) else {
            return None;
        };
        let inode = self.data.dirty.lock().get(&attr.ino).cloned()?;
        let target = coherence.cache.lookup(parent, &rename.new_name);
        (attr.size == 0 && attr.nlink == 1 && matches!(target, Found::Absent(_))).then_some(inode)
    }

    /// Commits the file and renames it with one command. Returns `None` if it was not renamed.
    pub(super) async fn rename_with_data(
        &self,
        rename: &v1::Rename,
        inode: &Arc<Inode>,
        caller: Caller,
    ) -> FsResult<Option<Changed>> {
        let (coherence, op) = (&self.cx.coherence, Op::Rename(rename.clone()));
        let _turn = self.outbox.admit(&op).await?;
        if coherence.ledger.get(inode.ino).is_some() {
            return Ok(None);
        }
        let change = v1::Change {
            caller: Some(caller.into()),
            op: Some(change::Op::Rename(rename.clone())),
            ino: inode.ino,
            replaces: Some(0),
            accepts_terms: true,
            ..v1::Change::default()
        };
        let renamed = self.data.commit_with(inode, change).await?;
        if let Some(changed) = &renamed {
            // The kernel asks for the directory's attributes on its next path walk.
            match &changed.reply.parent {
                Some(parent) => self.cx.saw(changed.generation, parent, changed.at),
                None => coherence.cache.attr_changed(rename.parent, changed.at),
            }
            coherence.ahead.lock().saw(changed.at);
            self.cx.forget_told(&changed.reply);
        }
        Ok(renamed)
    }

    /// Commits what a rename of this name would publish: a file, or the files below a directory.
    /// The leader does the same for files that other mounts have written there. Returns the file
    /// if its commit is only queued; see [`Self::queue_or_commit_file`].
    pub(super) async fn commit_named(
        self: &Arc<Self>,
        (parent, name): (u64, &[u8]),
    ) -> FsResult<Option<u64>> {
        let is_clean = self.data.dirty.lock().is_empty();
        if is_clean && self.cx.coherence.ledger.is_empty() {
            return Ok(None);
        }
        let Looked::Found(found) = self.lookup(parent, name).await? else {
            return Ok(None);
        };
        if found.attr.kind() != FileKind::Directory {
            let is_queued = self.queue_or_commit_file(found.attr.ino).await?;
            return Ok(is_queued.then_some(found.attr.ino));
        }
        let tree = Scope::Tree(found.attr.ino);
        let (names, mut files) = (self.clone(), self.dirty_files(tree).await?);
        // No close has acknowledged this data. It would block renames until there is free space.
        files.retain(|inode| !inode.state().data.is_rejected());
        let committed = self
            .wait_for(async move { names.commit_files(files).await })
            .await?;
        self.report_losses(tree, Flag::RenameTree)
            .await
            .and(committed)?;
        // A program that tries again must not publish what is left of a damaged file.
        let damaged = self.cx.coherence.ledger.with(Flag::Publish);
        if self.select(tree, damaged).await?.is_empty() {
            Ok(None)
        } else {
            Err(Errno::IO)
        }
    }

    /// Fails once if the name stands for a directory below which something was lost.
    pub(super) async fn check_complete(
        self: &Arc<Self>,
        (parent, name): (u64, &[u8]),
    ) -> FsResult<()> {
        if self.cx.coherence.ledger.with(Flag::RenameTree).is_empty() {
            return Ok(());
        }
        match self.lookup(parent, name).await? {
            Looked::Found(found) if found.attr.kind() == FileKind::Directory => {
                self.report_losses(Scope::Tree(found.attr.ino), Flag::RenameTree)
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Fails once if the name stands for a file whose copy may have been lost.
    pub(super) async fn check_removable(
        self: &Arc<Self>,
        parent: u64,
        name: &[u8],
    ) -> FsResult<()> {
        let ledger = &self.cx.coherence.ledger;
        if ledger.with(Flag::RemoveSource).is_empty() {
            return Ok(());
        }
        let Looked::Found(found) = self.lookup(parent, name).await? else {
            return Ok(());
        };
        let ino = found.attr.ino;
        if !ledger.report_source(ino) {
            return Ok(());
        }
        self.cx.log_of(ino, |path| {
            tracing::warn!(path, "this file is not removed, because a file that may be its copy was lost; check the copy and try again");
        });
        Err(Errno::IO)
    }
}
