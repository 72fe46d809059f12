//! Sends commands to the cluster in order, and keeps what their replies say.
//!
//! - `order`: makes a command wait for earlier commits of its files
//! - `freeing`: repeats a command that lacks space or inodes which are about to become free

mod freeing;
pub(crate) mod order;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::Either;
use heliofs_proto::ids::Position;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use meta_client::{ClientError, OverdueReply, Session};

use self::order::{CommitOrder, EarlierCommits};
use crate::cache::meta_cache::{Generation, position_of};
use crate::cancel;
use crate::context::{Changed, Context};
use crate::deferral::Deferral;
use crate::errno::{Errno, FsResult};
use crate::file::buffer::shared::commits::CommitEntry;
use crate::types::Caller;

/// A command waits no longer for earlier ones than for its own reply.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Outbox {
    pub(crate) cx: Arc<Context>,
    /// `None` with the default options. Otherwise its queue orders the commands.
    pub(crate) deferral: Option<Arc<Deferral>>,
    order: CommitOrder,
}

impl Outbox {
    pub(crate) fn new(cx: &Arc<Context>, deferral: Option<Arc<Deferral>>) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            deferral,
            order: CommitOrder::default(),
        })
    }

    /// Waits for the deferred operations on these inodes and on names in them, so that a read from
    /// the cluster observes them.
    pub(crate) async fn settled(&self, inos: &[u64]) -> FsResult<()> {
        match &self.deferral {
            Some(deferral) => deferral.queue.settled(inos).await,
            None => Ok(()),
        }
    }

    /// Waits for all deferred operations. Reports those on `ino`, or in it, that were lost.
    pub(crate) async fn settled_all(&self, ino: Option<u64>) -> FsResult<()> {
        self.settled_up_to(self.last_pending()).await?;
        // Nobody gets the result of an interrupted call, so the next one has to report the loss.
        let ino = ino.filter(|_| cancel::check().is_ok());
        ino.map_or(Ok(()), |ino| {
            self.cx.coherence.ledger.report_operations(ino)
        })
    }

    /// The number of the newest deferred operation, unless all have an outcome.
    fn last_pending(&self) -> Option<u64> {
        self.deferral.as_ref()?.queue.last_pending()
    }

    async fn settled_up_to(&self, last: Option<u64>) -> FsResult<()> {
        match self.deferral.as_ref().zip(last) {
            Some((deferral, last)) => deferral.queue.settled_up_to(last).await,
            None => Ok(()),
        }
    }

    /// Waits until `op` may be sent. Keep the result until it has its reply.
    async fn admit(&self, op: &Op) -> FsResult<impl Sized + use<'_>> {
        match &self.deferral {
            Some(deferral) => deferral.queue.admit(op).await.map(Some),
            None => wait_for(self.order.earlier(&subjects(op)))
                .await
                .map(|()| None),
        }
    }

    /// The same for a commit of these files.
    async fn admit_commit(&self, inos: &[u64]) -> FsResult<impl Sized + use<'_>> {
        if let Some(deferral) = &self.deferral {
            return deferral.queue.admit_commit(inos).await.map(Either::Left);
        }
        let (earlier, commit) = self.order.begin(inos);
        wait_for(earlier).await.map(|()| Either::Right(commit))
    }

    /// Keeps every attribute in the reply to a command that was sent at `begun`.
    async fn replied(
        &self,
        (generation, begun): (Generation, Instant),
        reply: v1::Reply,
        own_content: bool,
    ) -> Changed {
        // What it made has the server's time.
        if let Some(made) = reply.attr.as_ref().filter(|_| reply.created) {
            self.cx.clock.saw_now(made.ctime, begun.elapsed());
        }
        let parents = reply.parent.iter().chain(&reply.new_parent);
        let attrs = reply.attr.iter().chain(parents).chain(&reply.replaced);
        if let Some(deferral) = &self.deferral {
            let inos = attrs.clone().map(|attr| attr.ino).collect();
            deferral.queue.changed_directly(inos, reply.terms).await;
        }
        let at = position_of(reply.position);
        for attr in attrs {
            self.cx.saw_as(generation, attr, at, own_content);
        }
        if let Some(delegated) = self.cx.coherence.delegated() {
            delegated.lock().saw(at);
        }
        self.cx.forget_told(&reply);
        self.cx.space.saw_reply(&reply);
        Changed {
            reply,
            at,
            generation,
        }
    }

    /// Proposes a change and keeps every attribute that the reply tells.
    pub(crate) async fn mutate(&self, caller: Caller, op: Op) -> FsResult<Changed> {
        self.mutate_if(caller.into(), op, async { Ok(()) }).await
    }

    /// Like [`Self::mutate`], if `check` succeeds. It runs when all earlier deferred operations have
    /// their outcome.
    pub(crate) async fn mutate_if(
        &self,
        caller: v1::Caller,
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
        // If the caller has given up meanwhile, its successor may have changed these files by now.
        cancel::check()?;
        let begun = Instant::now();
        let (session, retry) = (self.cx.session(), self.prepare_retry(&op, None));
        let send = |op| session.mutate_while_awaited(caller, op, cancel::requested());
        let mut answer = send(op).await;
        if let Some(op) = self.free_for_retry(retry, &answer).await {
            answer = send(op).await;
        }
        if let Err(ClientError::Unavailable { .. }) = &answer {
            cancel::check()?;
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
        let retry = self.prepare_retry(&create, None);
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
        let overtaken = self.last_pending();
        let _turn = self.admit_commit(inos).await.map_err(unsettled)?;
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

async fn wait_for(earlier: EarlierCommits) -> FsResult<()> {
    if earlier.have_ended() {
        return Ok(());
    }
    let ended = tokio::time::timeout(WAIT_MAX, earlier.ended());
    ended.await.map_err(|_| Errno::IO)
}

/// The inodes that a command names, besides the directories of its entries.
pub(crate) fn subjects(op: &Op) -> Vec<u64> {
    match op {
        Op::Link(v1::Link { ino, .. })
        | Op::SetAttr(v1::SetAttr { ino, .. })
        | Op::SetXattr(v1::SetXattr { ino, .. })
        | Op::RemoveXattr(v1::RemoveXattr { ino, .. })
        | Op::Fallocate(v1::Fallocate { ino, .. }) => vec![*ino],
        Op::CopyRange(op) => vec![op.source, op.target],
        _ => Vec::new(),
    }
}

/// Why a commit is not proposed; the next flush tries again.
fn unsettled(errno: Errno) -> ClientError {
    ClientError::Unavailable {
        waited: WAIT_MAX,
        detail: format!("earlier changes were not committed: {errno}"),
    }
}
