//! What the writer of a volume's backup needs from the leader. The crate `heliofs-backup` is that
//! writer, because a node knows nothing about buckets.

mod board;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1::mirror_backup_change::Change as MirrorChange;
use heliofs_proto::v1::{self, FsError, local_command::Op, log_item::Item, retain::Change};
use meta_core::{Corruption, query};
use meta_leader::clock::now;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

pub(crate) use self::board::Board;
pub use crate::changelog::cursor::{Batch, Cursor, CursorError};
use crate::proposer::{ProposeError, Proposed, Proposer};
use crate::sessions::hub::Hub;
use crate::store::State;
use crate::{Node, NodeContext};

/// How long a new leader waits before it tries again to confirm its leadership.
const CONFIRM_AGAIN: Duration = Duration::from_millis(50);

/// Why a change of a volume's retention did not take effect, or may not have.
#[derive(Debug, thiserror::Error)]
pub enum RetainError {
    /// It could not be committed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The state machine rejected it.
    #[error("the change of the volume's retention was rejected: {0:?}")]
    Rejected(FsError),
}

/// Commits a change of a volume's retention, and returns its position.
pub(crate) async fn retain(
    proposer: &Proposer,
    volume: VolumeId,
    change: Change,
) -> Result<Position, RetainError> {
    let change = Some(change);
    let command = v1::Command {
        volume: volume.0,
        op: Some(v1::command::Op::Retain(v1::Retain { change })),
        ..v1::Command::default()
    };
    match proposer.propose(Item::Command(command)).await? {
        Proposed::Reply(reply) if reply.error() == FsError::None => {
            Ok(reply.position.map(Position::from).unwrap_or_default())
        }
        Proposed::Reply(reply) => Err(RetainError::Rejected(reply.error())),
        Proposed::Local(_) => Err(RetainError::Rejected(FsError::Invalid)),
    }
}

/// The command for a change of a mirror's backup. `set` is the `began` of the set that it is for.
pub(crate) fn mirror_put(volume: VolumeId, set: i64, change: MirrorChange) -> Op {
    let change = Some(change);
    Op::BackupPut(v1::BackupPut {
        volume: volume.0,
        mirror: Some(v1::MirrorBackupChange { set, change }),
        ..v1::BackupPut::default()
    })
}

/// Whether `new` may replace the recorded verification. Only another replay supersedes damage that a
/// replay has found. Not even a weaker failure does, because a weaker success could then clear it.
pub(crate) fn may_replace(state: &State, volume: VolumeId, new: &v1::BackupVerification) -> bool {
    let recorded = state.backup(volume).verification;
    new.replayed || recorded.is_none_or(|it| it.error.is_empty() || !it.replayed)
}

/// A node as the source of backups. It is cheap to clone.
#[derive(Clone)]
pub struct Source {
    node: Arc<NodeContext>,
    hub: Hub,
    board: Board,
}

impl Source {
    /// The source for the volumes of `node`.
    pub fn of(node: &Node) -> Self {
        Self {
            node: Arc::clone(node.context()),
            hub: node.shown().hub.clone(),
            board: node.shown().metrics.backups().clone(),
        }
    }

    /// The node's state, members and settings.
    pub fn node(&self) -> &NodeContext {
        &self.node
    }

    /// Waits until this node leads and has applied all earlier entries, and returns the term.
    pub async fn lead(&self) -> u64 {
        let mut leadership = self.node.leadership.clone();
        loop {
            let leading = leadership.wait_for(|now| now.leading().is_some()).await;
            let Some(term) = leading.ok().and_then(|now| now.leading()) else {
                // The node has stopped.
                return std::future::pending().await;
            };
            if self.leads(term).await {
                return term;
            }
            tokio::time::sleep(CONFIRM_AGAIN).await;
        }
    }

    /// Whether a quorum confirms that this node still leads in `term`.
    pub async fn leads(&self, term: u64) -> bool {
        self.leads_boxed(term).await
    }

    #[inline(never)]
    fn leads_boxed(&self, term: u64) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let confirmed = self.node.reads.linearizable().await.is_ok();
            confirmed && self.node.leadership.borrow().leading() == Some(term)
        })
    }

    /// Completes when this node knows that its `term` is over.
    pub async fn deposed(&self, term: u64) {
        let mut leadership = self.node.leadership.clone();
        // An error means that the node has stopped, which ends the term too.
        drop(leadership.wait_for(|now| now.leading() != Some(term)).await);
    }

    /// Completes when another node leads.
    pub async fn follow(&self) {
        let mut leadership = self.node.leadership.clone();
        // An error means that the node has stopped.
        drop(
            leadership
                .wait_for(|now| now.other_leader().is_some())
                .await,
        );
    }

    /// Makes sessions wait before they attach, until the guard is dropped or for a few seconds.
    pub fn delay_sessions(&self) -> DropGuard {
        self.board.delay.begin()
    }

    /// Makes the volume read-only for `reason`. `successor` is empty unless clients may trust it.
    pub async fn demote(
        &self,
        volume: VolumeId,
        successor: String,
        reason: String,
    ) -> Result<(), ProposeError> {
        let demote = Op::VolumeDemote(v1::VolumeDemote {
            volume: volume.0,
            successor,
            reason,
            ..v1::VolumeDemote::default()
        });
        self.node.proposer.propose_local(demote).await.map(drop)
    }

    /// Deletes the access token of this name, if it exists.
    pub async fn revoke(&self, name: &str) -> Result<(), ProposeError> {
        let delete = Op::ObjectDelete(v1::ObjectDelete {
            kind: crate::store::objects::TOKEN.to_owned(),
            name: name.to_owned(),
        });
        self.node.proposer.propose_local(delete).await.map(drop)
    }

    /// Changes whenever an operator waits for a backup, so that its writer does not wait for its
    /// next round.
    pub fn requests(&self) -> watch::Receiver<()> {
        self.board.requests()
    }

    /// What the volume retains.
    pub fn retention(&self, volume: VolumeId) -> Result<v1::Retention, Corruption> {
        query::retention(&self.node.state.view(), volume)
    }

    /// Changes what the volume retains.
    pub async fn retain(&self, volume: VolumeId, change: Change) -> Result<(), RetainError> {
        retain(&self.node.proposer, volume, change).await.map(drop)
    }

    /// Changes a mirror's backup. It has no effect unless the set is still as the change expects.
    #[doc(hidden)]
    pub async fn change_set(
        &self,
        volume: VolumeId,
        set: i64,
        change: MirrorChange,
    ) -> Result<(), ProposeError> {
        let put = mirror_put(volume, set, change);
        self.node.proposer.propose_local(put).await.map(drop)
    }

    /// This cluster has everything that was committed before this time.
    #[doc(hidden)]
    pub fn current_until(&self, volume: VolumeId) -> i64 {
        let (state, now) = (&self.node.state, now());
        if state.open_set(volume).is_none() {
            return now;
        }
        let lag = self.node.mirrors.status(volume).and_then(|it| it.lag());
        let heard = lag.and_then(|it| i64::try_from(it.as_nanos()).ok());
        let applied = state.head(volume).map_or(0, |(_, time)| time.0.min(now));
        heard.map_or(applied, |lag| applied.max(now - lag))
    }

    /// Records the result of a verification, so that later leaders know it too. Damage that a
    /// stronger verification has found stays recorded instead.
    pub async fn verified(
        &self,
        volume: VolumeId,
        verification: v1::BackupVerification,
    ) -> Result<(), ProposeError> {
        let _turn = self.board.recording.lock().await;
        if !may_replace(&self.node.state, volume, &verification) {
            return Ok(());
        }
        let put = v1::BackupPut {
            volume: volume.0,
            verification: Some(verification),
            ..v1::BackupPut::default()
        };
        let proposed = self.node.proposer.propose_local(Op::BackupPut(put));
        proposed.await.map(drop)
    }

    /// Moments before this time have expired, if they are retained for `period`.
    #[doc(hidden)]
    pub fn expiry(&self, period: Duration) -> i64 {
        self.node.state.clock().expiry(period).0
    }

    /// Makes the retention clock take the time since `known` for a jump.
    #[doc(hidden)]
    pub async fn doubt_time_since(&self, known: i64) -> Result<(), ProposeError> {
        let clock = self.node.state.clock();
        clock.doubt_since(&self.node.proposer, known).await
    }

    /// Reads the volume's changelog from `after` on, or from now on without it.
    pub fn cursor(&self, volume: VolumeId, after: Option<Position>) -> Result<Cursor, CursorError> {
        Cursor::open(&self.node, volume, after)
    }

    /// Whether the bucket has every object that the volume referred to up to `position`. With proxy
    /// writeback, a commit precedes its upload, and at a mirror it precedes its copy.
    pub fn is_in_bucket(&self, volume: VolumeId, position: Position) -> bool {
        let unstored = self.node.state.unstored_since(volume);
        // The cursor reports an unreadable index.
        unstored.is_ok_and(|since| since.is_none_or(|since| since > position))
    }

    /// The host and mount point of a session, if it is known.
    pub fn client(&self, volume: VolumeId, session: u64) -> Option<v1::SessionEnd> {
        let facts = self.hub.volume(volume).ok()??.soft().facts(session);
        (!facts.host.is_empty()).then_some(v1::SessionEnd {
            session,
            host: facts.host,
            mount_point: facts.mount_point,
        })
    }

    /// Tells operators how far the backup of `epoch` is, for as long as the volume is in that epoch.
    pub fn publish_in(&self, volume: VolumeId, epoch: Epoch, progress: v1::BackupProgress) {
        self.board.publish(volume, Some((epoch, progress)));
    }

    /// As [`Source::publish_in`], for the current epoch. `None` means that this node no longer
    /// writes the backup.
    pub fn publish(&self, volume: VolumeId, progress: Option<v1::BackupProgress>) {
        let epoch = self.node.state.position(volume).map(|head| head.epoch);
        self.board.publish(volume, epoch.zip(progress));
    }

    /// Updates the metric of retained bytes, unless that was done recently.
    pub async fn count_retained(&self, volume: VolumeId) -> std::io::Result<()> {
        let counted = self.board.count_retained(&self.node.state, volume);
        counted.await.map(drop)
    }
}
