//! Tries a lookup, a listing, an open or a change in the delegated directories.
//!
//! Each method returns `None` or `false` if the caller has to ask the cluster as usual.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::Session;
use parking_lot::MutexGuard;

use super::requests::Requester;
use super::{Listed, Plan, State};
use crate::cancel;
use crate::context::{Changed, Context};
use crate::deferral::close::Closes;
use crate::deferral::queue::turn::QueueHandle;
use crate::errno::FsResult;
use crate::file::inode::{Content, Inode, Privileges};
use crate::names::Names;
use crate::names::namespace::Looked;
use crate::types::{AttrChange, Caller, Entry, NewNode, SetTime};

/// See the module.
pub(crate) struct LocalNames {
    cx: Arc<Context>,
    queue: QueueHandle,
    closes: Arc<Closes>,
    requester: Requester,
}

impl LocalNames {
    pub(in crate::deferral) fn new(queue: &QueueHandle, closes: &Arc<Closes>) -> Self {
        let (cx, queue) = (queue.cx.clone(), queue.clone());
        Self {
            cx: cx.clone(),
            queue: queue.clone(),
            closes: closes.clone(),
            requester: Requester { cx, queue },
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.cx.coherence.ahead.lock()
    }

    pub(crate) async fn lookup(
        &self,
        names: &Names,
        parent: u64,
        name: &[u8],
    ) -> FsResult<Option<Looked>> {
        let generation = self.cx.generation();
        let entry = match self.queue.try_locally(|it| it.lookup(parent, name)).await? {
            Some((None, _)) => return Ok(Some(Looked::Absent)),
            Some((Some((_, Some(attr))), at)) => self.cx.entry(attr, at, generation),
            Some((Some((ino, None)), _)) => names.get_attr(ino).await?,
            None => return self.queue.settled(&[parent]).await.map(|()| None),
        };
        Ok(Some(Looked::Found(entry)))
    }

    pub(crate) async fn get_attr(&self, ino: u64) -> FsResult<Option<(v1::Attr, Position)>> {
        let known = self.queue.try_locally(|it| it.attr(ino)).await?;
        if known.is_none() {
            self.queue.settled(&[ino]).await?;
        }
        Ok(known)
    }

    /// A program begins to list a directory. A delegation that is on its way brings the listing.
    pub(crate) async fn begin_listing(&self, ino: u64) {
        self.state().policy.tree.listed(ino, Instant::now());
        self.requester.await_request(ino).await;
    }

    /// A page from the listing that came with the directory's delegation.
    pub(crate) fn page(&self, ino: u64, after: u64, plus: bool) -> Option<(v1::DirPage, Position)> {
        let state = self.cx.trusted().then(|| self.state())?;
        let page = state.delegated_page((ino, after), plus, |it| self.requester.cached_attr(it));
        page.inspect(|_| self.cx.metrics.cache_hits.inc())
    }

    /// See [`State::listed`]. The result also has its position.
    pub(crate) fn listed(
        &self,
        parent: u64,
        entry: &v1::DirEntry,
    ) -> Option<((Listed, Option<v1::Attr>), Position)> {
        let state = self.state();
        Some((state.listed(parent, &entry.name, entry.ino)?, state.at()))
    }

    pub(crate) async fn create(
        &self,
        (parent, name): (u64, &Bytes),
        node: &NewNode,
        (exclusive, open): (bool, bool),
        caller: Caller,
    ) -> FsResult<Option<Entry>> {
        self.requester.before_create(&[parent]).await;
        let generation = self.cx.generation();
        let made = self.queue.try_locally(|state| {
            let made = state.create((parent, name), node, exclusive, (caller, self.cx.now()));
            if open && let Plan::Answered(Ok(attr)) = &made {
                // Under the lock, so that the session knows it before the batch has its reply.
                self.cx.session().expect_open(Ino(attr.ino));
            }
            made
        });
        let Some((made, at)) = made.await? else {
            return Ok(None);
        };
        made.map(|attr| {
            Some(Entry {
                attr,
                at,
                generation,
            })
        })
    }

    /// `session` has committed a mkdir. Keeps the delegation that came with it, if the directory is
    /// still known to be empty.
    pub(crate) fn directory_made(&self, session: &Session, attr: &v1::Attr, made: &Changed) {
        let (ino, mut state) = (Ino(attr.ino), self.state());
        if !session.holds_directory(ino) {
            return;
        }
        let is_current = (self.cx.coherence.cache.attr(attr.ino))
            .is_some_and(|(_, at)| at == made.at)
            && self.cx.is_current(made)
            && session.id() == self.cx.session().id();
        if !(is_current && state.granted_on(session.id(), *attr, made.reply.terms, made.at)) {
            session.return_directory(ino);
        }
        self.cx.coherence.ahead.work.notify_one();
        self.cx.coherence.ahead.wake();
    }

    pub(crate) async fn unlink(&self, op: &v1::Unlink, caller: Caller) -> FsResult<bool> {
        self.requester.before_change(&[op.parent]).await;
        if op.directory {
            self.requester.before_rmdir(op.parent, &op.name).await;
        }
        let removed = self.queue.try_locally(|state| {
            self.loses_name(state, op.parent, &op.name);
            state.unlink((op.parent, &op.name), op.directory, (caller, self.cx.now()))
        });
        (removed.await?).map_or(Ok(false), |(removed, _)| removed.map(|_| true))
    }

    /// Remembers an inode that is about to lose this name, because a program may still use it.
    fn loses_name(&self, state: &mut State, parent: u64, name: &[u8]) {
        if let Plan::Answered(Some((ino, known))) = state.lookup(parent, name)
            && let Some(attr) = known.or_else(|| self.requester.cached_attr(ino))
        {
            self.cx.coherence.nameless.remember(attr);
        }
    }

    pub(crate) async fn rename(
        &self,
        names: &Arc<Names>,
        op: &v1::Rename,
        caller: Caller,
    ) -> FsResult<bool> {
        let mut directories = vec![op.parent, op.new_parent];
        directories.dedup();
        self.requester.before_change(&directories).await;
        if Box::pin(self.closes.rename_with_data(names, op, caller)).await? {
            return Ok(true);
        }
        if op.exchange || !self.state().is_leased(op.parent) {
            return Ok(false);
        }
        let (from, to) = ((op.parent, &op.name), (op.new_parent, &op.new_name));
        let queued = match names.to_publish((op.parent, &op.name)).await? {
            Some(file) if self.queue_commit(names, file.ino).await? => Some(file.ino),
            Some(other) => names.commit_published(&other).await.map(|()| None)?,
            None => None,
        };
        // The upload runs to its end, which may be long after the caller was killed.
        cancel::check()?;
        let renamed = self.queue.try_locally(|state| {
            if queued.is_some_and(|ino| state.ledger.get(ino).is_some()) {
                // Its commit may have been rejected already.
                return Plan::Usual;
            }
            self.loses_name(state, op.new_parent, &op.new_name);
            state.rename(from, to, op.no_replace, (caller, self.cx.now()))
        });
        (renamed.await?).map_or(Ok(false), |(renamed, _)| renamed.map(|_| true))
    }

    /// Returns whether all of a file's data is in the queue. A rejection then cancels the deferred
    /// operations behind it, and is in the ledger for later ones.
    async fn queue_commit(&self, names: &Names, ino: u64) -> FsResult<bool> {
        match self.cx.coherence.inodes.get(ino) {
            Some(inode) => self.closes.queue_commit(&names.data, &inode).await,
            None => Ok(false),
        }
    }

    /// Commits the link in a batch, which keeps the delegation. It is not acknowledged earlier,
    /// because programs take locks with `link`, so only one host may succeed even in a partition.
    pub(crate) async fn link(
        &self,
        names: &Names,
        link: &v1::Link,
        caller: Caller,
    ) -> FsResult<Option<Entry>> {
        self.cx.writable()?;
        if self.state().is_made_here(link.ino) {
            self.requester.before_create(&[link.parent]).await;
        }
        let is_accepted = self.state().accepts_link(link.ino, link.parent);
        if !is_accepted
            || !names
                .data
                .inline
                .has_feature_version(Feature::InlineBatches)
        {
            return Ok(None);
        }
        if !self.queue_commit(names, link.ino).await? {
            names.commit_file(link.ino).await?;
        }
        cancel::check()?;
        let generation = self.cx.generation();
        let plan = |state: &mut State| state.link(link, (caller, self.cx.now()));
        let Some(planned) = self.queue.commit_in_batch(plan).await? else {
            return Ok(None);
        };
        let local = self.cx.coherence.local(link.ino);
        let (attr, at) = local.attr.map_or(planned, |it| (it, local.at));
        Ok(Some(self.cx.entry(attr, at, generation)))
    }

    /// `change` leaves the size as it is.
    pub(crate) async fn set_attr(
        &self,
        ino: u64,
        change: &AttrChange,
        caller: Caller,
    ) -> FsResult<Option<Entry>> {
        // A reader's update of the access time must not take a directory from other readers.
        if !change.keep_ctime {
            self.requester.before_set_attr(ino).await;
        }
        let (generation, inode) = (self.cx.generation(), self.cx.coherence.inodes.get(ino));
        // A later commit has to keep the time that is set here.
        let timed = inode.as_ref().filter(|_| change.mtime.is_some());
        if let Some(inode) = timed {
            let state = inode.state();
            let in_future = matches!(change.mtime, Some(SetTime::At(at)) if at > self.cx.now());
            if state.data.health.lost().is_some() || (in_future && !state.data.is_empty()) {
                return Ok(None);
            }
        }
        let changed = self.queue.try_locally(|state| {
            // A commit that is in flight would bring back the former time.
            let Ok(changing) = timed.map(|inode| inode.changing.try_lock()).transpose() else {
                return Plan::Usual;
            };
            if let Some(cached) = self.cx.coherence.cache.attr(ino) {
                state.adopt_attr(cached);
            }
            let changed = state.set_attr(ino, change, (caller, self.cx.now()));
            changed.map(|it| (it, changing))
        });
        let Some(((changed, changing), at)) = changed.await? else {
            return Ok(None);
        };
        let attr = changed?;
        if let Some(inode) = inode.as_ref().filter(|_| change.mode.is_some()) {
            inode.state().privileges = Privileges::Unknown;
        }
        if let Some(inode) = timed {
            inode.state().data.set_mtime(attr.mtime);
        }
        drop(changing);
        Ok(Some(self.cx.entry(attr, at, generation)))
    }

    /// Whether an access ACL has yet to follow a deferred change of the mode.
    pub(crate) fn has_pending_chmod(&self, ino: u64) -> bool {
        self.state().has_pending_chmod(ino)
    }

    /// The scope in which space for a file is reserved. No reply names that of a file which was
    /// created or opened in a delegated directory.
    pub(crate) fn scope_of(&self, ino: u64) -> Option<u64> {
        let state = self.state();
        let attr = state.known(ino).or_else(|| self.requester.cached_attr(ino));
        state.scope_of(&attr?)
    }

    /// A file is about to be opened for writing.
    pub(crate) async fn before_write(&self, ino: u64) {
        if let Some(attr) = self.requester.cached_attr(ino).filter(|it| it.nlink == 1) {
            self.requester.before_change(&[attr.parent]).await;
            self.requester.renew_if_left_out(attr.parent, ino);
        }
    }

    /// Opens a file without asking. The caller pays that back with one [`Session::release`].
    pub(crate) fn open(&self, inode: &Inode, write: bool, truncate: bool) -> Option<v1::Attr> {
        let (ino, session) = (Ino(inode.ino), self.cx.session());
        let is_clean = inode.state().data.is_empty();
        let is_cold = self.state().take_unopened(inode.ino) && !write;
        // A delegation that began over uncommitted writes would get them rejected for what other
        // clients have written beside them.
        if !is_cold && let Some(attr) = self.open_covered(inode, write && is_clean) {
            return Some(attr);
        }
        // rsync opens a dirty file for reading while its create is queued, to set the mode.
        if write || truncate || is_clean || !session.holds_write_lease(ino) {
            return None;
        }
        let attr = self.state().known(inode.ino)?;
        session.reopen_expected(ino).then_some(attr)
    }

    /// No other client can use a file that the delegation of its directory covers.
    fn open_covered(&self, inode: &Inode, write: bool) -> Option<v1::Attr> {
        let (cache, session) = (&self.cx.coherence.cache, self.cx.session());
        let generation = cache.generation();
        let (attr, at) = {
            let state = self.state();
            if !session.lease_valid() || state.session() != Some(session.id()) {
                return None;
            }
            let known = match state.unseen(inode.ino)? {
                Some(attr) => (attr, state.at()),
                None => cache.attr(inode.ino).filter(|(attr, _)| attr.nlink == 1)?,
            };
            // Under the lock, so that whoever returns the directory finds this open.
            session.open_covered(Ino(inode.ino), write);
            known
        };
        self.cx.metrics.cache_hits.inc();
        let mut state = inode.state();
        // The size after a queued commit is not that of committed content.
        if state.data.closes().queued().is_none() {
            state.saw(&attr, at, false);
            if at >= state.content_floor && generation == cache.generation() {
                state.content.get_or_insert_with(|| Content::of(&attr));
            }
        }
        Some(attr)
    }
}
