//! Attributes: getattr and setattr.

use std::sync::Arc;

use futures::future::BoxFuture;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use meta_client::{ClientError, Session};

use super::Names;
use super::owner::needs_owner;
use super::xattr::{CAPABILITY, is_outsider};
use crate::cancel;
use crate::context::Changed;
use crate::errno::{Errno, FsResult};
use crate::file::inode::Inode;
use crate::types::{Caller, Entry};

pub use crate::types::{AttrChange, SetTime};

/// What a change of the size or time does to a file whose unflushed data was lost.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLoss {
    Fail,
    /// The file is being replaced. Other handles report the loss until that has succeeded.
    Forget,
}

impl Names {
    pub(crate) async fn get_attr(&self, ino: u64) -> FsResult<Entry> {
        let generation = self.cx.generation();
        if let Some(removed) = self.cx.coherence.nameless.changed(ino) {
            return Ok(Entry {
                attr: removed.attr,
                at: Position::START,
                generation,
            });
        }
        if let Some(deferral) = &self.outbox.deferral
            && let Some((attr, at)) = deferral.names.get_attr(ino).await?
        {
            return Ok(self.cx.entry(attr, at, generation));
        }
        if self.cx.trusted()
            && let Some((attr, at)) = self.cx.coherence.cache.attr(ino)
        {
            self.cx.metrics.cache_hits.inc();
            return Ok(self.cx.entry(attr, at, generation));
        }
        self.cx.metrics.cache_misses.inc();
        let question = |session: Session| async move { session.get_attr(Ino(ino)).await };
        let (attr, at) = match self.cx.ask(question).await {
            Err(ClientError::Verdict(FsError::Stale)) => {
                let attr = self.nameless(ino).ok_or(Errno::STALE)?;
                return Ok(Entry {
                    attr,
                    at: Position::START,
                    generation,
                });
            }
            asked => asked?,
        };
        self.cx.saw(generation, &attr, at);
        Ok(self.cx.entry(attr, at, generation))
    }

    /// The last attributes of what the server does not know any more, if a program here may hold it. `None` as well for what another
    /// mount has just removed: who came by a path has to look it up again.
    pub(super) fn nameless(&self, ino: u64) -> Option<v1::Attr> {
        let coherence = &self.cx.coherence;
        let told = coherence.dentries.lock().attr(ino);
        let known = told.into_iter().chain(coherence.nameless.attr(ino));
        let attr = known.max_by_key(|attr| attr.ctime)?;
        let must_retry = matches!(attr.kind(), v1::FileKind::File | v1::FileKind::Symlink)
            && coherence.lost_name(ino)
            && !coherence.dentries.pins.has(ino);
        (!must_retry).then_some(v1::Attr { nlink: 0, ..attr })
    }

    pub(crate) fn set_attr(
        self: &Arc<Self>,
        ino: u64,
        change: AttrChange,
        caller: Caller,
    ) -> impl Future<Output = FsResult<Entry>> {
        self.set_attr_with(ino, change, caller, OnLoss::Fail)
    }

    #[inline(never)]
    pub(crate) fn set_attr_with(
        self: &Arc<Self>,
        ino: u64,
        change: AttrChange,
        caller: Caller,
        on_loss: OnLoss,
    ) -> BoxFuture<'_, FsResult<Entry>> {
        Box::pin(async move {
            self.cx.writable()?;
            let as_owner = needs_owner(&change) && self.check_owner(ino, caller).await?;
            let (change, caller) = if as_owner {
                Box::pin(self.check_group(ino, change, caller)).await?
            } else {
                (change, caller)
            };
            let op = v1::SetAttr {
                as_owner,
                ..change.to_wire(ino)
            };
            if self.keeps_changes(ino) {
                return self.set_removed_attr(ino, &change);
            }
            if let Some(entry) = self.set_attr_buffered(ino, |_| change, caller).await? {
                return Ok(entry);
            }
            self.data.settle_attributes(ino).await?;
            if change.kill_suidgid && change.size.is_some() {
                self.drop_foreign_setgid(ino, caller).await?;
            }
            if let Some(deferral) = &self.outbox.deferral
                && change.size.is_none()
                && let Some(entry) = deferral.names.set_attr(ino, &change, caller).await?
            {
                return Ok(entry);
            }
            let inode = self.cx.coherence.inodes.get(ino);
            let concerns_data = change.size.is_some() || change.mtime.is_some();
            let Some(inode) = inode.as_ref().filter(|_| concerns_data) else {
                let changed = match self.propose_attr(op, caller).await {
                    // An update of the access time runs in the background, perhaps after the FORGET.
                    Err(Errno::STALE) if !change.keep_ctime => {
                        return self.set_removed_attr(ino, &change);
                    }
                    changed => changed?,
                };
                self.forget_opened(&changed, &change, None);
                if change.size == Some(0) {
                    self.cx.coherence.ledger.emptied(ino);
                }
                return changed.entry(&self.cx);
            };
            // A commit under way would bring back a time or a length that this replaces.
            let changing = inode.changing.lock().await;
            // Nothing is staged while it is cut: the record would be of what was before.
            let _staging = match change.size {
                Some(_) => Some(inode.staging.lock().await),
                None => None,
            };
            if let (Some(lost), OnLoss::Fail) = (inode.lost(), on_loss) {
                return Err(lost);
            }
            let (is_dirty, is_at_risk) = {
                let state = inode.state();
                let is_dirty = !state.data.is_empty();
                let may_be_overtaken =
                    state.data.condition(false).is_some() || state.content.is_none();
                let is_staged = state.data.staged().has_records();
                (is_dirty, is_staged || is_dirty && may_be_overtaken)
            };
            // Of data that goes nothing needs to be stored, and perhaps it can't be.
            let stays = change.size != Some(0);
            if is_at_risk && stays && change.size.is_some() {
                // A crash must not bring back what is cut off; and after this change nothing tells any more whether others have written
                // since.
                self.data.flush_locked(inode).await?;
            }
            if let (true, Some(SetTime::At(time))) = (is_dirty && stays, change.mtime)
                && time > self.cx.now()
            {
                // The server limits a commit's time to its own: a time in the future must be set after the data is there.
                self.data.flush_locked(inode).await?;
            }
            inode.state().data.truncating(change.size);
            let truncating = scopeguard::guard((), |()| inode.state().data.truncating(None));
            let changed = self.propose_attr(op, caller).await?;
            self.forget_opened(&changed, &change, Some(inode));
            let attr = changed.reply.attr.ok_or(Errno::IO)?;
            {
                let mut state = inode.state();
                if on_loss == OnLoss::Forget {
                    state.data.health.forget_loss();
                }
                if change.size == Some(0) && state.data.health.lost().is_none() {
                    self.cx.coherence.ledger.emptied(ino);
                }
                if let Some(size) = change.size {
                    state.data.truncate(size);
                    let current = self.cx.is_current(&changed);
                    let before = state.moved(&attr, changed.at, current, |content| {
                        content.extents.truncate(content.size.min(size));
                    });
                    if let Some(before) = before {
                        let cache = &self.cx.coherence.cache;
                        cache.pages_moved(ino, before, attr.data_seq);
                    }
                }
                state.data.set_mtime(attr.mtime);
                // Before anything new is written: records of what was cut off must not outlive it.
                self.data.storage.remove_loose_records(&mut state);
            }
            drop((truncating, changing));
            self.data.settle(inode);
            self.data.storage.sync_removed(ino).await?;
            changed.entry(&self.cx)
        })
    }

    /// Lets a change of a new file commit with its data. `None`: it needs a commit of its own.
    pub(super) async fn set_attr_buffered(
        &self,
        ino: u64,
        change_of: impl FnOnce(&v1::Attr) -> AttrChange,
        caller: Caller,
    ) -> FsResult<Option<Entry>> {
        let inode = self.cx.coherence.inodes.get(ino);
        let Some(inode) = inode.filter(|it| it.state().data.is_new()) else {
            return Ok(None);
        };
        let attr = self.get_attr(ino).await?.attr;
        if !self
            .data
            .buffer_attributes(&inode, &change_of(&attr), &attr, caller)
        {
            return Ok(None);
        }
        self.get_attr(ino).await.map(Some)
    }

    /// The file may have been opened anew while its length was changed; what that open was told may be from before.
    fn forget_opened(&self, changed: &Changed, change: &AttrChange, known: Option<&Inode>) {
        let ino = changed.reply.attr.map_or(0, |attr| attr.ino);
        if change.size.is_some()
            && let Some(opened) = self.cx.coherence.inodes.get(ino)
            && !known.is_some_and(|known| known.is(&opened))
        {
            opened.state().invalidate_content(changed.at);
        }
    }

    async fn propose_attr(&self, change: v1::SetAttr, caller: Caller) -> FsResult<Changed> {
        let ino = change.ino;
        if change.size.is_some() {
            self.data.storage.sync_removed(ino).await?;
            // The caller may have been killed while its open waited for another host's data.
            cancel::check()?;
        }
        let changed = self.outbox.mutate(caller, Op::SetAttr(change)).await?;
        if change.mode.is_some() {
            // An ACL follows the mode.
            self.cx.coherence.cache.xattrs_changed(ino, changed.at);
        }
        Ok(changed)
    }

    /// Clears what a write by `caller` must clear, before the write is answered, so that the next stat shows it.
    pub(crate) async fn drop_privileges(
        &self,
        inode: &Inode,
        kill_suidgid: bool,
        caller: Caller,
    ) -> FsResult<()> {
        let attr = self.get_attr(inode.ino).await?.attr;
        // Setgid without group execution marks mandatory locking, not a privilege. Source: setattr_should_drop_suidgid.
        let suidgid = attr.mode & 0o4000 != 0 || attr.mode & 0o2010 == 0o2010;
        if kill_suidgid && suidgid {
            let change = AttrChange {
                kill_suidgid: true,
                ..AttrChange::default()
            };
            self.propose_attr(change.to_wire(inode.ino), caller).await?;
            self.cx.coherence.tell_attr(inode.ino);
        }
        if kill_suidgid {
            self.drop_foreign_setgid(inode.ino, caller).await?;
        }
        if attr.flags & v1::AttrFlag::Capability as u32 != 0 {
            match self.remove_xattr(inode.ino, CAPABILITY, caller).await {
                Ok(()) | Err(Errno::NODATA) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Clears setgid without group execution before a user outside the group changes the content.
    /// The cluster leaves that bit, because it does not know the user's groups.
    /// Source: setattr_should_drop_sgid.
    pub(crate) async fn drop_foreign_setgid(&self, ino: u64, caller: Caller) -> FsResult<()> {
        let applies = |attr: &v1::Attr| attr.mode & 0o2010 == 0o2000 && is_outsider(caller, attr);
        if caller.uid == 0 || !applies(&Box::pin(self.get_attr(ino)).await?.attr) {
            return Ok(());
        }
        // A cached mode could undo a chmod that has returned on another host.
        self.outbox.settled(&[ino]).await?;
        let (attr, _) = self.cx.session().get_attr(Ino(ino)).await?;
        if applies(&attr) {
            let change = AttrChange {
                mode: Some(attr.mode & 0o1777),
                ..AttrChange::default()
            };
            Box::pin(self.propose_attr(change.to_wire(ino), caller)).await?;
            self.cx.coherence.tell_attr(ino);
        }
        Ok(())
    }
}
