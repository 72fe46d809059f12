//! Commits data before the rename or link that publishes it, and keeps the source of a lost copy.

use std::sync::Arc;

use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::{self, FileKind};

use super::Names;
use super::namespace::Looked;
use super::sync::Scope;
use crate::cancel;
use crate::errno::{Errno, FsResult};
use crate::recovery::ledger::Flag;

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
    pub(crate) async fn commit_file(&self, ino: u64) -> FsResult<()> {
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

    /// What a rename of this name would publish, if that may have uncommitted or lost data.
    pub(crate) async fn to_publish(
        self: &Arc<Self>,
        (parent, name): (u64, &[u8]),
    ) -> FsResult<Option<v1::Attr>> {
        let is_clean = self.data.dirty.lock().is_empty();
        if is_clean && self.cx.coherence.ledger.is_empty() {
            return Ok(None);
        }
        Ok(match self.lookup(parent, name).await? {
            Looked::Found(found) => Some(found.attr),
            Looked::Absent => None,
        })
    }

    /// Commits a file, or the files below a directory. The leader does the same for files that other
    /// mounts have written there.
    pub(crate) async fn commit_published(self: &Arc<Self>, attr: &v1::Attr) -> FsResult<()> {
        if attr.kind() != FileKind::Directory {
            return self.commit_file(attr.ino).await;
        }
        let tree = Scope::Tree(attr.ino);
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
            Ok(())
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
