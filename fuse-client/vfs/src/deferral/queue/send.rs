//! Sends the deferred operations: one batch at a time, each once, also after the end of a session.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::{self, change};
use meta_client::{ClientError, Session};
use tokio::time::{Instant, sleep, sleep_until};

use crate::cache::meta_cache::position_of;
use crate::context::{Context, paths};
use crate::deferral::queue::Queued;
use crate::deferral::queue::rejection::Rejected;
use crate::deferral::{close::queued, recalls::report_opens};
use crate::errno::{Errno, FsResult};
use crate::file::base::Base;
use crate::file::inode::Privileges;
use crate::outbox::WAIT_MAX;
use crate::write::Data;

/// The most operations in one batch.
pub(super) const BATCH: usize = 64;

/// How long a change waits for others to travel with, unless somebody waits for it. An entry of the log costs a node as much as
/// a dozen changes in it.
const GATHER: Duration = Duration::from_millis(10);

/// Inode numbers reserved at once, and how few are left when more are.
const INOS: u32 = 4096;
const INOS_LOW: u64 = 2048;

/// The pause before a batch is sent again to a volume that is read-only for the moment.
const READ_ONLY_PAUSE: Duration = Duration::from_millis(250);

/// The task that sends batches, and tells the data path what they have done to files.
pub(in crate::deferral) struct Sender {
    pub(in crate::deferral) cx: Arc<Context>,
    pub(in crate::deferral) data: Arc<Data>,
}

impl Sender {
    /// Runs until the mount ends.
    pub(in crate::deferral) async fn run(self) {
        let ahead = &self.cx.coherence.ahead;
        let stop = self.cx.stop.clone();
        loop {
            if ahead.lock().needs_inos(INOS_LOW) {
                self.reserve_inos().await;
            }
            self.update_inodes().await;
            let due = ahead.lock().due(BATCH, GATHER);
            if due != Ok(None) {
                let expiry = ahead.lock().inodes_due().map(|at| sleep_until(at.into()));
                let gathered = due.ok().flatten().map(|at| sleep_until(at.into()));
                tokio::select! {
                    Some(()) = OptionFuture::from(gathered) => {}
                    Some(()) = OptionFuture::from(expiry) => continue,
                    () = ahead.work.notified() => continue,
                    () = stop.cancelled() => return,
                }
            }
            let changes = ahead.lock().take(BATCH);
            self.send_changes(changes).await;
        }
    }

    async fn reserve_inos(&self) {
        let session = self.cx.session();
        let op = Op::InosReserve(v1::InosReserve { count: INOS });
        match session.mutate(v1::Caller::default(), op).await {
            Ok(reply) => {
                let inos = reply.value..reply.value + u64::from(INOS);
                let mut state = self.cx.coherence.ahead.lock();
                state.saw_terms(reply.terms);
                state.reserved(session.id(), inos);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot reserve inode numbers, so namespace operations wait for their commit");
                self.cx.coherence.ahead.lock().forget_inos();
                self.cx.coherence.ahead.suspend();
            }
        }
        self.cx.coherence.ahead.wake();
    }

    /// Sends a batch in one session after the other, until one is answered.
    ///
    /// Errors: it is refused as a whole, or a forced promotion has fenced what was answered before it.
    async fn send_surely(&self, changes: &[Queued]) -> FsResult<(Session, v1::Reply)> {
        let ahead = &self.cx.coherence.ahead;
        let batch = v1::Batch {
            changes: changes.iter().map(|queued| queued.change.clone()).collect(),
            id: ahead.lock().queue.batch_id(changes.len(), rand::random()),
        };
        scopeguard::defer! { ahead.lock().is_read_only = false; }
        let (mut newest, mut rejected_since) = (self.cx.newest.subscribe(), None);
        loop {
            let (session, answered_in) = (newest.borrow_and_update().clone(), self.cx.session());
            if session.seen().epoch > answered_in.seen().epoch && session.id() != answered_in.id() {
                return Err(Errno::IO);
            }
            match session.send_batch(batch.clone()).await {
                Ok(reply) if reply.error() == FsError::None => return Ok((session, reply)),
                Ok(reply) if reply.error() == FsError::ReadOnly => {
                    let since = *rejected_since.get_or_insert_with(|| {
                        tracing::warn!(
                            "the volume is read-only, so deferred operations cannot commit"
                        );
                        Instant::now()
                    });
                    if !self.may_become_writable(&session, since) {
                        return Err(Errno::ROFS);
                    }
                    // A mount that is about to move lets its programs wait instead.
                    ahead.lock().is_read_only = !session.welcome().mirror;
                    ahead.wake();
                    let paused = self.cx.stop.run_until_cancelled(sleep(READ_ONLY_PAUSE));
                    paused.await.ok_or(Errno::ROFS)?;
                    continue;
                }
                Ok(reply) => return Err(reply.error().into()),
                Err(ClientError::SessionGone(_)) => {}
                Err(error) => return Err(error.into()),
            }
            let renewed = self.cx.stop.run_until_cancelled(newest.changed()).await;
            renewed.and_then(Result::ok).ok_or(Errno::IO)?;
        }
    }

    /// A source is read-only only until it renews its fence marker. At a former source, a mount
    /// that follows promotions gets some time to find the new one. A mount that is recovering
    /// from a crash does not even serve reads, so it cannot wait for ever.
    fn may_become_writable(&self, session: &Session, since: Instant) -> bool {
        if since.elapsed() >= WAIT_MAX && self.cx.coherence.ahead.lock().queue.is_recovering() {
            return false;
        }
        let welcome = session.welcome();
        let may_move = self.cx.options.follow_promotion && since.elapsed() < WAIT_MAX;
        !welcome.read_only && (!welcome.mirror || may_move)
    }

    async fn send_changes(&self, changes: Vec<Queued>) {
        if changes.is_empty() {
            return;
        }
        // An open file outlives its name only if the server knows of it.
        let loses_name = |ino: Ino| changes.iter().any(|it| it.unnamed() == Some(ino.0));
        report_opens(&self.cx, |ino, _| loses_name(ino)).await;
        let generation = self.cx.generation();
        let (session, reply) = match self.send_surely(&changes).await {
            Ok(answered) => answered,
            Err(errno) => return self.changes_failed(Rejected::All, errno),
        };
        let at = position_of(reply.position);
        self.cx.metrics.ahead_batches.inc();
        let (done, refused) = changes.split_at((reply.applied as usize).min(changes.len()));
        self.forget_changed(done, at);
        // Before they leave the queue, because a flush takes data that is left then for rejected.
        for commit in done.iter().filter_map(Queued::commit) {
            queued::commit_applied(&self.data, commit, at);
        }
        self.cx.forget_told(&reply);
        let known = {
            let mut state = self.cx.coherence.ahead.lock();
            let (mut known, mut made) = state.took_effect(done, at);
            // They were computed here, and miss what others have changed after a revocation. The
            // end of the lease suspends the delegations, but may not have been noticed yet.
            if !self.cx.trusted() || generation != self.cx.generation() {
                known.clear();
            }
            state.saw_terms(reply.terms);
            // Without a lease of its own it is this mount's only as long as the directory that names it is.
            made.retain(|ino| !session.holds_directory(Ino(*ino)));
            state.give_back(made);
            let surplus = state.surplus();
            state.give_back(surplus);
            known
        };
        let cache = &self.cx.coherence.cache;
        for attr in &known {
            cache.put_attr(generation, attr, at);
            let is_made_here = self.cx.coherence.ahead.lock().is_made_here(attr.ino);
            if attr.kind() == v1::FileKind::File && is_made_here {
                cache.keep_pages(attr.ino, attr.data_seq);
            }
        }
        for queued in done {
            let directory = match &queued.change.op {
                Some(change::Op::Unlink(op)) => op.directory,
                Some(change::Op::Create(op)) => op.kind() == v1::FileKind::Directory,
                _ => false,
            };
            // It is gone, or what was known of it is.
            let is_kept = |ino| {
                session.id() == self.cx.session().id()
                    && self.cx.coherence.ahead.lock().is_known(ino)
            };
            if directory && !is_kept(queued.inos[0]) {
                session.return_directory(Ino(queued.inos[0]));
            }
        }
        if let Some(first) = refused.first() {
            self.cx.coherence.ahead.wake();
            match self.examine(&session, first, reply.refused()).await {
                Some(rejected) => self.changes_failed(rejected, reply.refused().into()),
                None => drop(self.cx.coherence.ahead.lock().queue.revise(|_| true)),
            }
        } else if !reply.deferrable {
            self.cx.coherence.ahead.suspend();
        }
        self.cx.coherence.ahead.wake();
        if !reply.forget.is_empty() {
            let unnamed = done.iter().filter_map(Queued::unnamed);
            let kept = unnamed.filter(|ino| !reply.orphans.contains(ino));
            kept.for_each(|ino| self.data.trashed(ino));
        }
        reply
            .orphans
            .iter()
            .for_each(|ino| self.data.orphaned(*ino));
    }

    /// What the caches know from before these changes is outdated; files that they made have a content now.
    fn forget_changed(&self, changes: &[Queued], at: Position) {
        let cache = &self.cx.coherence.cache;
        let directories: BTreeSet<u64> = changes.iter().flat_map(Queued::parents).collect();
        for ino in directories {
            cache.names_committed(ino, at);
            self.cx.coherence.name_changed(ino, None, at);
        }
        for queued in changes {
            for ino in &queued.inos {
                cache.attr_changed(*ino, at);
            }
            if let Some(change::Op::SetAttr(op)) = &queued.change.op
                && op.mode.is_some()
            {
                // An ACL follows the mode.
                cache.xattrs_changed(op.ino, at);
            }
            let inodes = &self.cx.coherence.inodes;
            match &queued.change.op {
                Some(change::Op::SetAttr(op)) if let Some(inode) = inodes.get(op.ino) => {
                    // A commit's answer may have told of those before.
                    inode.state().privileges = Privileges::Unknown;
                }
                Some(change::Op::Create(op)) if let Some(inode) = inodes.get(op.ino) => {
                    let mut state = inode.state();
                    if let Some(content) = state.content.as_mut().filter(|it| it.data_seq == 0) {
                        content.data_seq = at.seq;
                    }
                    state.data.advance(Base {
                        known_seq: at.seq,
                        data_seq: at.seq,
                    });
                }
                _ => {}
            }
        }
    }

    /// Looks for the directory that a rejected `mkdir` has lost against, if entries wait to go
    /// there. Returns `None` if contact was lost meanwhile: then the operation is sent again.
    async fn examine(
        &self,
        session: &Session,
        queued: &Queued,
        verdict: FsError,
    ) -> Option<Rejected> {
        let (ahead, number) = (&self.cx.coherence.ahead, queued.number);
        // Nothing more is deferred on top of the rejected operation.
        ahead.suspend();
        let is_used = ahead.lock().queue.last_on(&queued.inos) > number;
        let mkdir = match &queued.change.op {
            Some(change::Op::Create(op))
                if op.kind() == v1::FileKind::Directory
                    && verdict == FsError::Exists
                    && is_used =>
            {
                op
            }
            _ => return Some(Rejected::One(number)),
        };
        match session
            .try_lookup(Ino(mkdir.parent), mkdir.name.clone())
            .await
        {
            Ok((Some(winner), _)) => Some(Rejected::Mkdir { number, winner }),
            Ok((None, _)) | Err(ClientError::Verdict(_)) => Some(Rejected::One(number)),
            Err(_) => session.lease_valid().then_some(Rejected::One(number)),
        }
    }

    /// Counts and logs the rejected operations and those that depend on them.
    fn changes_failed(&self, rejected: Rejected, errno: Errno) {
        let lost = {
            let mut state = self.cx.coherence.ahead.lock();
            let (lost, leased) = state.reject(rejected, errno);
            state.give_back(leased);
            lost
        };
        self.cx.metrics.ahead_lost.inc_by(lost.len() as u64);
        for queued in lost {
            let (ino, change) = paths::describe(&queued.change);
            let name = match queued.change.op {
                Some(change::Op::Create(op)) => {
                    self.data.create_rejected(op.ino, op.parent, &op.name);
                    Some(op.name)
                }
                Some(change::Op::Link(op)) => Some(op.name),
                Some(change::Op::Unlink(op)) => Some(op.name),
                Some(change::Op::Rename(op)) => Some(op.name),
                Some(change::Op::SetAttr(_) | change::Op::Commit(_)) | None => None,
            };
            self.cx.log_of(ino, move |path| {
                let path = match name.filter(|_| path.starts_with('/')) {
                    Some(name) => format!("{}/{}", path.trim_end_matches('/'), String::from_utf8_lossy(&name)),
                    None => path.to_owned(),
                };
                tracing::error!(path, change, %errno, "a deferred operation was acknowledged but did not take effect");
            });
        }
        self.cx.coherence.discard_all();
        self.cx.coherence.ahead.wake();
    }
}
