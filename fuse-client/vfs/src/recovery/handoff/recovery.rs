//! Takes over the session, the deferred operations and the write buffer of a crashed worker.
//!
//! A new worker first only enters them into its own log. It commits nothing before the keeper
//! has that, so a crash during the recovery is like any other.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::try_join_all;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, MountId};
use heliofs_proto::v1::{FileKind, change::Op};
use meta_client::{ClientError, Session};

use super::{Replay, SharedState, Snapshot};
use crate::cache::coherence::Coherence;
use crate::file::buffer::shared::SharedBuffer;
use crate::file::buffer::shared::commits::Commit;
use crate::file::buffer::shared::index::{Found, InFlight};
use crate::fs::Fs;
use crate::recovery::log::{self, Record};

/// The inodes whose changes are lost already, or may be if no worker recovers `log`, in order.
///
/// Errors: the log cannot be trusted.
pub fn inodes_at_risk(log: &File) -> io::Result<Vec<u64>> {
    Ok(replay_of_abandoned(log)?.snapshot.at_risk())
}

/// What is left of `log` without its operations and its write buffer.
pub(super) fn replay_of_abandoned(log: &File) -> io::Result<Replay> {
    let mut replay = Replay::of(log::read(log)?);
    replay.lose_operations();
    for mut file in std::mem::take(&mut replay.dirty) {
        file.lose_bytes();
        replay.lose_data(file.is_lost().then_some(file.facts.ino));
    }
    Ok(replay)
}

impl Coherence {
    /// Like [`Self::share_state`], with the write buffer of a crashed worker.
    ///
    /// Errors: its log cannot be trusted, so the mount must not continue.
    #[doc(hidden)]
    pub fn inherit_state(
        self: &Arc<Self>,
        previous: SharedState,
    ) -> io::Result<(Crashed, SharedState)> {
        let log = self.keep_log()?;
        let (crashed, heap) = self.inherit_heap(previous.log, previous.heap)?;
        Ok((crashed, SharedState { log, heap }))
    }

    /// Takes over the `heap` that the previous worker's `log` describes.
    pub(super) fn inherit_heap(
        self: &Arc<Self>,
        log: File,
        heap: File,
    ) -> io::Result<(Crashed, File)> {
        let mut replay = Replay::of(log::read(&log)?);
        let dirty = std::mem::take(&mut replay.dirty);
        let in_flight = dirty.iter().map(Found::in_flight).collect();
        let (buffer, heap, lost) =
            SharedBuffer::inherit(self.budget.bytes_max(), &self.log(), heap, dirty)?;
        self.inodes.shared.get_or_init(|| Arc::new(buffer));
        let crashed = Crashed {
            coherence: self.clone(),
            log,
            replay,
            lost,
            in_flight,
        };
        Ok((crashed, heap))
    }
}

/// What a crashed worker has left beside its write buffer.
pub struct Crashed {
    coherence: Arc<Coherence>,
    log: File,
    replay: Replay,
    /// The files whose buffered data has died with it.
    lost: Vec<u64>,
    in_flight: Vec<InFlight>,
}

impl Crashed {
    pub(super) fn without_heap(coherence: Arc<Coherence>, log: File) -> io::Result<Self> {
        Ok(Self {
            coherence,
            replay: replay_of_abandoned(&log)?,
            log,
            lost: Vec::new(),
            in_flight: Vec::new(),
        })
    }

    /// Continues its session in the cluster of `template`. If that has ended, the caller begins one
    /// from `template` with the snapshot's opens. A [`Recovery`] must follow.
    ///
    /// Errors: the leader is unreachable.
    pub async fn resume(
        mut self,
        template: &Session,
        is_same_epoch: bool,
        generation: u64,
    ) -> io::Result<(Option<Session>, Snapshot)> {
        let needed = Feature::MountIds.version();
        if !is_same_epoch {
            return Ok((None, self.leave_epoch()));
        }
        template.act_as(MountId(self.replay.backlog.mount));
        if self.replay.backlog.batch.is_some() && !template.settings().has(Feature::MountIds) {
            tracing::error!(
                "cannot recover the deferred operations, because a batch could take effect twice below feature version {needed}; see `heliofs losses`"
            );
            self.replay.lose_operations();
        }
        self.plan_recovery();
        let session = self.continue_session(template, generation).await?;
        if let Some(buffer) = self.coherence.inodes.shared.get() {
            buffer.drop_committed(&self.in_flight, &self.replay.commits);
        }
        if session.is_none() {
            self.fence();
        }
        Ok((session, self.replay.snapshot))
    }

    /// A forced promotion may have lost commits, and nobody remembers which were whose. The session's
    /// ID could be another client's by now.
    pub(super) fn leave_epoch(mut self) -> Snapshot {
        self.replay.lose_operations();
        for file in &mut self.replay.snapshot.files {
            file.is_broken |= file.is_writable;
        }
        self.plan_recovery();
        self.fence();
        self.replay.snapshot
    }

    /// Stops the files that the locks of the ended session may have protected.
    fn fence(&mut self) {
        let fence = self.replay.fence();
        for file in &mut self.replay.snapshot.files {
            let opener = file.opener.map(|it| it.uid);
            file.is_broken |= fence.stops(file.ino, file.is_writable, opener, &file.other_writers);
        }
        self.coherence.fence_inherited(&fence);
    }

    fn plan_recovery(&mut self) {
        self.replay.lose_data(std::mem::take(&mut self.lost));
        let backlog = std::mem::take(&mut self.replay.backlog);
        let inherits = &self.coherence.inherits_operations;
        inherits.store(!backlog.operations.is_empty(), Ordering::Relaxed);
        let snapshot = &mut self.replay.snapshot;
        for operation in &backlog.operations {
            if let Some(Op::Create(create)) = &operation.change.op
                && create.kind() == FileKind::File
            {
                // It may have staged data.
                snapshot.kept_open.push(create.ino);
            }
        }
        snapshot.kept_open.extend(self.coherence.inherited_files());
        (snapshot.backlog, snapshot.needs_recovery) = (Some(backlog), true);
    }

    /// Returns `None` if the session has ended.
    async fn continue_session(
        &mut self,
        template: &Session,
        generation: u64,
    ) -> io::Result<Option<Session>> {
        let replay = &mut self.replay;
        let Some(identity) = &replay.session else {
            return Ok(None);
        };
        let (locks, opens) = (replay.locks.clone(), replay.snapshot.opens());
        let resumed = template.recover(identity, replay.last_sequence, locks, &opens, generation);
        let Some(session) = resumed.await.map_err(io::Error::other)? else {
            return Ok(None);
        };
        probe_commits(&session, &mut replay.commits, &self.log).await?;
        let log = self.log.try_clone()?;
        let record_sequence = move |last| {
            log::set_sequence_in(&log, last).expect("the page exists, and is in memory");
        };
        let fenced = session.fence_predecessor(Box::new(record_sequence)).await;
        fenced.map_err(io::Error::other)?;
        replay.snapshot.has_reservations = true;
        self.coherence.continue_inherited(&session);
        Ok(Some(session))
    }
}

/// Learns the outcome of the `commits` that had no reply in `session`, and adds it to the crashed
/// worker's `log`. The next command erases the replies in the cluster, and this worker may crash
/// before the keeper has its own log.
async fn probe_commits(
    session: &Session,
    commits: &mut BTreeMap<u64, Commit>,
    log: &File,
) -> io::Result<()> {
    let id = session.welcome().session;
    let unanswered = commits
        .iter_mut()
        .filter(|(_, it)| !it.has_outcome() && it.session == id);
    let probes = unanswered.map(|(&entry, commit)| async move {
        let reply = session.probe(commit.sequence).await;
        *commit = Commit::with_reply(&reply.map_err(io::Error::other)?.unwrap_or_default());
        log::replace_in(log, entry, Record::Commit(commit.clone()))
    });
    try_join_all(probes).await.map(drop)
}

/// What is left to do once the keeper has this worker's log.
pub struct Recovery {
    /// It has these files open, so that they get or keep their delegations.
    session: Session,
    kept_open: Vec<u64>,
    /// The recovered work may need them, so they are returned last.
    has_reservations: bool,
}

impl Recovery {
    /// Returns `None` unless `snapshot` is from [`Crashed::resume`]. `session` has its opens.
    pub fn of(snapshot: &Snapshot, session: &Session) -> Option<Self> {
        snapshot.needs_recovery.then(|| Self {
            session: session.clone(),
            kept_open: snapshot.kept_open.clone(),
            has_reservations: snapshot.has_reservations,
        })
    }

    /// Commits the operations, and then takes over the write buffer and the `staged` records, whose
    /// files they may create. The ledger gets whatever the cluster rejects.
    ///
    /// Errors: the cluster does not respond, or the session has ended. The next worker continues.
    pub async fn finish(self, fs: &Fs, staged: Vec<PathBuf>) -> Result<(), ClientError> {
        if let Some(deferral) = &fs.outbox.deferral {
            deferral.queue.drain_inherited().await?;
        }
        fs.resume(staged).await?;
        for ino in self.kept_open {
            self.session.release(Ino(ino));
        }
        if self.has_reservations {
            fs.hand_off().return_reservations();
        }
        Ok(())
    }
}
