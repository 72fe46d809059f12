//! The way of every change to the cluster. Changes in held directories are answered first and sent later, in order; all others wait
//! until those have taken effect.
//!
//! - `turn`: waits for a place in the queue of [`crate::deferral`]
//! - `send`: sends deferred operations, in one session after the other; `holding`: asks for directories where that pays
//! - `inodes`: reserves inodes for deferred creates
//! - `freeing`: repeats a command that lacks the space of removed files

mod freeing;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use meta_client::{ClientError, OverdueReply, Session};
use parking_lot::Mutex;
use scopeguard::guard;

use crate::cache::meta_cache::pinned::Pins;
use crate::cache::meta_cache::{Found, Generation, position_of};
use crate::cancel;
use crate::context::{Changed, Context};
use crate::deferral::directories::{Plan, State};
use crate::deferral::queue::Request;
pub(crate) use crate::deferral::queue::send::Fate;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::shared::commits::CommitEntry;
use crate::types::Caller;

/// Changes that travel together.
pub(crate) const BATCH: usize = 64;

/// An operation waits no longer than this for changes to take effect: as long as for an answer.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Outbox {
    pub(crate) cx: Arc<Context>,
    /// The session in use, or the next one while that takes over.
    pub(crate) newest: tokio::sync::watch::Sender<Session>,
    /// Directories that are held while nothing is deferred in them, and whether each was of use lately.
    pub(crate) undeferred: Mutex<HashMap<u64, bool>>,
}

impl Outbox {
    pub(crate) fn new(cx: &Arc<Context>) -> Arc<Self> {
        cx.coherence.ahead.lock().pins = Pins::of(&cx.coherence.cache);
        Arc::new(Self {
            cx: cx.clone(),
            newest: tokio::sync::watch::Sender::new(cx.session()),
            undeferred: Mutex::default(),
        })
    }

    /// Tries an operation on what is known ahead, as often as it has to wait. The answer comes with the position that it reflects;
    /// `None`: it goes the usual way.
    pub(crate) async fn ahead<T>(
        &self,
        mut plan: impl FnMut(&mut State) -> Plan<T>,
    ) -> FsResult<Option<(T, Position)>> {
        let ahead = &self.cx.coherence.ahead;
        let give_up = tokio::time::Instant::now() + WAIT_MAX;
        loop {
            let (planned, queued, answered, at) = {
                let mut state = ahead.lock();
                let before = state.queued();
                let planned = match state.is_idle() || !self.cx.trusted() {
                    true => Plan::Usual,
                    false => {
                        state.is_fenced = state.is_read_only || !self.cx.session.load().may_defer();
                        plan(&mut state)
                    }
                };
                (planned, state.queued(), state.queued() - before, state.at())
            };
            if answered > 0 {
                self.cx.metrics.ahead_changes.inc_by(answered as u64);
            }
            let mut moved = match planned {
                Plan::Answered(answer) => {
                    // Who sends knows of those in between.
                    if answered > 0 && (queued == 1 || queued == BATCH) {
                        ahead.work.notify_one();
                    }
                    return Ok(Some((answer, at)));
                }
                Plan::Usual => return Ok(None),
                Plan::Wait => ahead.watch(),
            };
            ahead.work.notify_one();
            // What moved since the look is seen by another one soon.
            let again = tokio::time::timeout(Duration::from_millis(5), moved.changed());
            if again.await.is_err() && tokio::time::Instant::now() > give_up {
                return Err(Errno::IO);
            }
        }
    }

    /// Like [`Self::ahead`] for a plan that queues one operation if it succeeds, but returns only
    /// when that has committed. After a timeout it may still commit, like any other request.
    pub(crate) async fn commit_in_batch<T>(
        &self,
        mut plan: impl FnMut(&mut State) -> Plan<FsResult<T>>,
    ) -> FsResult<Option<(T, Position)>> {
        let queued = self.ahead(|state| match plan(state) {
            Plan::Answered(answer) => {
                Plan::Answered(answer.map(|it| (it, state.queue.watch_last())))
            }
            Plan::Wait => Plan::Wait,
            Plan::Usual => Plan::Usual,
        });
        let Some((queued, at)) = queued.await? else {
            return Ok(None);
        };
        let (answer, outcome) = queued?;
        self.cx.coherence.ahead.work.notify_one();
        match tokio::time::timeout(WAIT_MAX, outcome).await {
            Ok(Ok(verdict)) => verdict.map(|()| Some((answer, at))),
            Ok(Err(_)) | Err(_) => Err(Errno::IO),
        }
    }

    /// Queues an operation that is not deferred, returns the delegations of the directories that it
    /// changes, and waits for its turn. They are not requested again while the result lives.
    pub(crate) async fn admit(&self, op: &Op) -> FsResult<impl Sized + use<'_>> {
        let ahead = &self.cx.coherence.ahead;
        if ahead.lock().is_read_only {
            return Err(Errno::ROFS);
        }
        let (mut directories, inos) = named(op);
        let turn = self.enqueue(Request::Operation {
            inos: inos.clone(),
            names: taken_names(op),
        });
        if let Op::Link(op) = op {
            // It is to have more than one name, and then the directory of the first covers it no longer.
            let cached = self.cx.coherence.cache.attr(op.ino);
            let held = ahead.lock().parent_of(op.ino);
            directories.extend(held.or(cached.map(|(attr, _)| attr.parent)));
        }
        ahead.lock().policy.proposing(&directories);
        let proposing = guard(directories.clone(), |it| ahead.lock().policy.proposed(&it));
        if !ahead.lock().is_idle() {
            directories.extend(self.moved_directories(op));
            self.give_back(&directories).await?;
        }
        turn.wait().await?;
        ahead.lock().ask_about(&inos);
        Ok((turn, proposing))
    }

    /// Inodes that the names of a rename or a rmdir stand for, as far as known.
    fn moved_directories(&self, op: &Op) -> Vec<u64> {
        let names = match op {
            Op::Unlink(op) if op.directory => vec![(op.parent, &op.name)],
            Op::Rename(op) => vec![(op.parent, &op.name), (op.new_parent, &op.new_name)],
            _ => Vec::new(),
        };
        let cache = &self.cx.coherence.cache;
        let known = |(parent, name): (u64, &Bytes)| match cache.lookup(parent, name) {
            Found::Attr(attr, _) => Some(attr.ino),
            _ => None,
        };
        names.into_iter().filter_map(known).collect()
    }

    /// Keeps every attribute that a reply tells. Its change was asked for at `begun`, in the usual way.
    pub(crate) async fn replied(
        &self,
        (generation, begun): (Generation, Instant),
        reply: v1::Reply,
        own_content: bool,
    ) -> Changed {
        // What it made has the server's time.
        if let Some(made) = reply.attr.as_ref().filter(|_| reply.created) {
            self.cx.clock.saw_now(made.ctime, begun.elapsed());
        }
        if reply.terms.is_some() {
            self.cx.coherence.ahead.lock().saw_terms(reply.terms);
            self.cx.coherence.ahead.wake();
        }
        let parents = reply.parent.iter().chain(&reply.new_parent);
        let attrs = reply.attr.iter().chain(parents).chain(&reply.replaced);
        let inos: Vec<u64> = attrs.clone().map(|attr| attr.ino).collect();
        // What it changed of leased directories is not known ahead.
        if let Err(error) = self.give_back(&inos).await {
            tracing::warn!(%error, "cannot return the delegation of a changed directory");
        }
        let at = position_of(reply.position);
        for attr in attrs {
            self.cx.saw_as(generation, attr, at, own_content);
        }
        self.cx.coherence.ahead.lock().saw(at);
        self.cx.forget_told(&reply);
        self.cx.space.saw_reply(&reply);
        Changed {
            reply,
            at,
            generation,
        }
    }

    /// Waits until those of these directories that are leased are given back (`Upkeep::run_returns`).
    async fn give_back(&self, directories: &[u64]) -> FsResult<()> {
        let ahead = &self.cx.coherence.ahead;
        {
            let mut state = ahead.lock();
            let leased = state.in_the_way(directories);
            if leased.is_empty() {
                return Ok(());
            }
            state.give_back(leased);
        }
        ahead.wake();
        let given = ahead.until(|state| match state.in_the_way(directories).is_empty() {
            true => Some(Ok(())),
            false => state.is_read_only.then_some(Err(Errno::ROFS)),
        });
        let given = tokio::time::timeout(WAIT_MAX, given);
        given.await.map_err(|_| Errno::IO)?
    }

    /// Tells the server of files that were opened under a hold of their directory, for as long as it takes.
    pub(crate) async fn tell_opens(&self, which: impl Fn(Ino, Instant) -> bool) {
        while let Err(error) = self.cx.session().tell_opens(&which).await {
            tracing::warn!(%error, "cannot report open files to the cluster yet");
        }
    }

    /// The session that recalls are answered in: also the next one, while that takes over.
    pub(crate) fn newest(&self) -> Session {
        self.newest.borrow().clone()
    }

    /// Proposes a change and keeps every attribute that the reply tells.
    pub(crate) async fn mutate(&self, caller: Caller, op: Op) -> FsResult<Changed> {
        self.mutate_if(caller, op, async { Ok(()) }).await
    }

    /// Like [`Self::mutate`], if `check` succeeds. It runs when all earlier deferred operations have
    /// their outcome.
    pub(crate) async fn mutate_if(
        &self,
        caller: Caller,
        op: Op,
        check: impl Future<Output = FsResult<()>>,
    ) -> FsResult<Changed> {
        self.cx.writable()?;
        let generation = self.cx.generation();
        let own_content = match &op {
            Op::Fallocate(change) => Some(change.ino),
            Op::CopyRange(change) => Some(change.target),
            Op::SetAttr(change) => change.size.map(|_| change.ino),
            _ => None,
        };
        let _turn = self.admit(&op).await?;
        check.await?;
        if matches!(op, Op::Rename(_) | Op::Link(_) | Op::Unlink(_)) {
            // If the caller has given up meanwhile, the names may belong to newer files by now.
            cancel::check()?;
        }
        let begun = Instant::now();
        let (session, retry) = (self.cx.session(), self.prepare_retry(&op, 0));
        let mut answer = session.mutate(caller.into(), op).await;
        if let Some(op) = self.free_for_retry(retry, &answer).await {
            answer = session.mutate(caller.into(), op).await;
        }
        if let Err(ClientError::Unknown { .. } | ClientError::SessionGone(_)) = &answer
            && let Some(inode) = own_content.and_then(|ino| self.cx.coherence.inodes.get(ino))
        {
            inode.state().forget();
        }
        let asked = (generation, begun);
        Ok(self.replied(asked, answer?, own_content.is_some()).await)
    }

    /// Like [`Self::mutate`] for a create that also opens its file, in `session` or else in the one
    /// that is current when its turn has come.
    pub(crate) async fn create_open(
        &self,
        session: Option<&Session>,
        caller: Caller,
        create: v1::Create,
    ) -> FsResult<Changed> {
        let _turn = self.admit(&Op::Create(create.clone())).await?;
        let asked = (self.cx.generation(), Instant::now());
        let session = session.cloned().unwrap_or_else(|| self.cx.session());
        let retry = self.prepare_retry(&create, 0);
        let mut answer = session.create_open(caller.into(), create).await;
        if let Some(create) = self.free_for_retry(retry, &answer).await {
            answer = session.create_open(caller.into(), create).await;
        }
        Ok(self.replied(asked, answer?, false).await)
    }

    /// Queues a commit of these files. `build` runs when its turn has come, because a file has its
    /// delegation and version only once it has been created. It gets the commit's entry in the log.
    /// The reply has a verdict for each file, unless the commit is rejected as a whole. A timeout
    /// sets `overdue`.
    pub(crate) async fn commit(
        &self,
        inos: &[u64],
        build: impl FnOnce(&Arc<CommitEntry>) -> v1::Commit,
        overdue: &mut Option<OverdueReply>,
    ) -> Result<(v1::Reply, Position), ClientError> {
        self.send_commit(inos, |entry| Op::Commit(build(entry)), overdue)
            .await
    }

    /// Like [`Self::commit`], for any command that commits these files.
    pub(crate) async fn commit_as(
        &self,
        inos: &[u64],
        build: impl FnOnce(&Arc<CommitEntry>) -> Op,
    ) -> Result<(v1::Reply, Position), ClientError> {
        self.send_commit(inos, build, &mut None).await
    }

    async fn send_commit(
        &self,
        inos: &[u64],
        build: impl FnOnce(&Arc<CommitEntry>) -> Op,
        overdue: &mut Option<OverdueReply>,
    ) -> Result<(v1::Reply, Position), ClientError> {
        let overtaken = self.cx.coherence.ahead.lock().queue.last_deferred();
        let turn = self.enqueue(Request::Commit(inos.to_vec()));
        turn.wait().await.map_err(unsettled)?;
        self.cx.coherence.ahead.lock().ask_about(inos);
        let generation = self.cx.generation();
        let entry = CommitEntry::new(&self.cx.coherence.log());
        let (caller, op) = (Caller::default().into(), build(&entry));
        let (session, retry) = (self.cx.session(), self.prepare_retry(&op, overtaken));
        let sent = session.mutate_recorded(caller, op, Some(entry.clone()), overdue);
        let mut answer = sent.await;
        if let Some(op) = self.free_for_retry(retry, &answer).await {
            let caller = Caller::default().into();
            let sent = session.mutate_recorded(caller, op, Some(entry), overdue);
            answer = sent.await;
        }
        let reply = answer?;
        let at = position_of(reply.position);
        for attr in reply.files.iter().filter_map(|file| file.attr.as_ref()) {
            self.cx.saw_as(generation, attr, at, true);
        }
        Ok((reply, at))
    }
}

/// The directories whose names, or which, a command changes; and whatever else it is about.
fn named(op: &Op) -> (Vec<u64>, Vec<u64>) {
    match op {
        Op::Create(op) => (vec![op.parent], vec![]),
        Op::Link(op) => (vec![op.parent], vec![op.ino]),
        Op::Unlink(op) => (vec![op.parent], vec![]),
        Op::Rename(op) => (vec![op.parent, op.new_parent], vec![]),
        Op::SetAttr(op) => (vec![op.ino], vec![op.ino]),
        Op::SetXattr(op) => (vec![op.ino], vec![op.ino]),
        Op::RemoveXattr(op) => (vec![op.ino], vec![op.ino]),
        Op::Fallocate(op) => (vec![], vec![op.ino]),
        Op::CopyRange(op) => (vec![], vec![op.source, op.target]),
        _ => (vec![], vec![]),
    }
}

/// The names whose inodes a command moves or removes.
fn taken_names(op: &Op) -> Vec<(u64, Bytes)> {
    match op {
        Op::Unlink(op) => vec![(op.parent, op.name.clone())],
        Op::Rename(op) if op.exchange => vec![
            (op.parent, op.name.clone()),
            (op.new_parent, op.new_name.clone()),
        ],
        Op::Rename(op) => vec![(op.parent, op.name.clone())],
        _ => Vec::new(),
    }
}

/// Why a commit is not proposed; the next flush tries again.
fn unsettled(errno: Errno) -> ClientError {
    ClientError::Unavailable {
        waited: WAIT_MAX,
        detail: format!("earlier deferred operations were not committed: {errno}"),
    }
}
