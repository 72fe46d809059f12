//! Commits a small file in one batch with the rename that publishes it, outside delegated
//! directories. Nothing is deferred: the caller waits for one round of the cluster instead of two.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::inline::COMMAND_BYTES_MAX;
use heliofs_proto::limits::COMMIT_EXTENTS_MAX;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, change};
use meta_client::ClientError;

use super::Closes;
use crate::cache::meta_cache::Found;
use crate::cancel;
use crate::context::Changed;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::batches::Upload;
use crate::file::inode::Inode;
use crate::file::unflushed::Sealed;
use crate::names::Names;
use crate::types::Caller;
use crate::write::Data;
use crate::write::flush::{FilePart, Group, Placed};

/// All of a file's dirty data, in one inline commit.
struct Whole<'a> {
    part: FilePart<'a>,
    sealed: Sealed,
}

impl Closes {
    /// Commits a new file and renames it with one command. Returns whether it was renamed.
    pub(in crate::deferral) async fn rename_with_data(
        &self,
        names: &Names,
        rename: &v1::Rename,
        caller: Caller,
    ) -> FsResult<bool> {
        let Some(inode) = self.published_by(&names.data, rename) else {
            return Ok(false);
        };
        let (coherence, op) = (&self.cx.coherence, Op::Rename(rename.clone()));
        let _turn = self.queue.admit(&op).await?;
        if coherence.ledger.get(inode.ino).is_some() {
            return Ok(false);
        }
        let change = v1::Change {
            caller: Some(caller.into()),
            op: Some(change::Op::Rename(rename.clone())),
            ino: inode.ino,
            replaces: Some(0),
            accepts_terms: true,
            ..v1::Change::default()
        };
        let Some(changed) = self.commit_with(&names.data, &inode, change).await? else {
            return Ok(false);
        };
        // The kernel asks for the directory's attributes on its next path walk.
        match &changed.reply.parent {
            Some(parent) => self.cx.saw(changed.generation, parent, changed.at),
            None => coherence.cache.attr_changed(rename.parent, changed.at),
        }
        coherence.ahead.lock().saw(changed.at);
        self.cx.forget_told(&changed.reply);
        names.named(&changed, rename.parent, &rename.name, 0);
        names.named(&changed, rename.parent, &rename.new_name, inode.ino);
        Ok(true)
    }

    /// The dirty new file to which `rename` gives an unused name in the same directory, if that is
    /// not delegated. The cache may be wrong, so the cluster checks both names again.
    fn published_by(&self, data: &Data, rename: &v1::Rename) -> Option<Arc<Inode>> {
        if data.dirty.lock().is_empty() {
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
        let inode = data.dirty.lock().get(&attr.ino).cloned()?;
        let target = coherence.cache.lookup(parent, &rename.new_name);
        (attr.size == 0 && attr.nlink == 1 && matches!(target, Found::Absent(_))).then_some(inode)
    }

    /// Returns `None` if `rename` has certainly not taken effect. The caller then flushes and
    /// renames separately, which also handles every verdict.
    async fn commit_with(
        &self,
        data: &Arc<Data>,
        inode: &Arc<Inode>,
        rename: v1::Change,
    ) -> FsResult<Option<Changed>> {
        if !data.inline.has_feature_version(Feature::InlineBatches) || !self.may_defer(inode) {
            return Ok(None);
        }
        // Whoever has this lock may be waiting for an upload.
        let Ok(changing) = inode.changing.try_lock() else {
            return Ok(None);
        };
        data.storage.sync_removed(inode.ino).await?;
        cancel::check()?;
        let Some(whole) = self.seal_whole(data, inode)? else {
            return Ok(None);
        };
        let renamed = self.propose_with(data, whole, rename).await;
        drop(changing);
        data.settle(inode);
        renamed
    }

    fn seal_whole<'a>(
        &self,
        data: &Arc<Data>,
        inode: &'a Arc<Inode>,
    ) -> FsResult<Option<Whole<'a>>> {
        if !self.seal_for_queue(data, inode) {
            return Ok(None);
        }
        let mut state = inode.state();
        if !state.data.may_queue()
            || !state.data.is_sealed_inline()
            || state.data.closes().queued().is_some()
        {
            return Ok(None);
        }
        let sealed = state.data.sealed();
        let mut group = Group::default();
        for (number, upload) in state.data.begin_commit(sealed) {
            let Upload::Inline(frames) = upload else {
                return Ok(None);
            };
            let (placed, pieces) = (Placed::Inline(frames), state.data.batches().pieces(number));
            let extents = data.extents_of(&placed, &pieces)?;
            group.add(inode, number, &placed, &pieces, extents);
        }
        if group.extents > COMMIT_EXTENTS_MAX || group.inline_bytes > COMMAND_BYTES_MAX {
            return Ok(None);
        }
        Ok(group.files.pop().map(|part| Whole { part, sealed }))
    }

    async fn propose_with(
        &self,
        data: &Data,
        mut whole: Whole<'_>,
        rename: v1::Change,
    ) -> FsResult<Option<Changed>> {
        let (inode, generation) = (whole.part.inode, self.cx.generation());
        let build = |entry: &_| {
            let commit = v1::Change {
                op: Some(change::Op::Commit(data.file_commit(&mut whole.part, entry))),
                accepts_terms: true,
                ..v1::Change::default()
            };
            let rename = v1::Change {
                undeferred: true,
                ..rename
            };
            // The cluster remembers one ID for each mount, which belongs to its deferred operations.
            let changes = vec![commit, rename];
            Op::Batch(v1::Batch { changes, id: 0 })
        };
        let answer = data.outbox.commit_as(&[inode.ino], build).await;
        let (reply, at) = match answer {
            Ok((reply, at)) if reply.error() == FsError::None && reply.applied > 0 => (reply, at),
            Ok(_) | Err(ClientError::Verdict(_)) => {
                inode.state().data.not_committed();
                return Ok(None);
            }
            Err(error) => {
                data.refused(inode, None, &error);
                self.cx.metrics.flush_failures.inc();
                inode.state().data.health.retry_soon(Instant::now());
                return Err(error.into());
            }
        };
        let file = reply.files.first().ok_or(Errno::IO)?;
        let attr = file.attr.ok_or(Errno::IO)?;
        data.committed(&whole.part, &attr, (at, generation));
        let mut state = inode.state();
        state.quota_room = file.quota_room.unwrap_or(u64::MAX);
        state.data.stored(whole.sealed);
        let is_renamed = reply.applied > 1;
        Ok(is_renamed.then_some(Changed {
            reply,
            at,
            generation,
        }))
    }
}
