//! Continues the session of a process that has crashed.
//!
//! To the leader this is an ordinary reconnect, whose hello names the recorded locks. Delegations
//! need no record: the volume has them, and a client returns one that it does not know when the
//! leader recalls it.

use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;

use super::calls::mutated;
use super::transfer::Start;
use super::{Session, SessionState};
use crate::error::{AttachError, ClientError, ClusterError};

/// The leader rejects a hello whose number is below an earlier one. No generation uses 2^32 numbers.
const GENERATION_SHIFT: u32 = 32;

/// Keeps what [`Session::recover`] needs where it outlives the process. It is called under the
/// session's mutex, so it must neither block nor call the session.
#[doc(hidden)]
pub trait Recorder: Send {
    /// The session has this identity from now on.
    fn identity(&mut self, identity: SessionState);

    /// No command has a higher sequence than this one, which may be sent next.
    fn sequence(&mut self, last: u64);

    /// The owner of `of` has exactly `locks` in that inode and name space, whatever becomes of its
    /// unanswered requests. A lock is added before its caller hears of the grant, and is removed
    /// before the leader hears of the unlock.
    fn locks(&mut self, of: &v1::Lock, locks: Vec<v1::Lock>);
}

/// Keeps the state of one command where it outlives the process, so that [`Session::probe`] is
/// needed only while the cluster still has the reply. Like a [`Recorder`], it is called under the
/// session's mutex.
#[doc(hidden)]
pub trait CommandRecorder: Send + Sync {
    /// The command is about to be sent under this sequence. An earlier one has had no effect.
    fn sending(&self, session: u64, sequence: u64);

    /// The command has this reply, which no other command has acknowledged yet. It is also called
    /// after the caller's deadline.
    fn replied(&self, reply: &v1::Reply);

    /// Whether a commit must not be sent on a further stream. Unless it has taken effect, its reply
    /// then names no file.
    fn is_outdated(&self) -> bool {
        false
    }
}

/// A command that changes nothing, and that every token with write access may send.
pub(super) fn nothing() -> Op {
    Op::SegmentsAllocate(v1::SegmentsAllocate::default())
}

/// The mount's crash recovery uses these. They are not a stable API.
#[doc(hidden)]
impl Session {
    /// Tells `recorder` of the current state and of all changes, in place of the previous recorder.
    pub fn record_in(&self, recorder: Option<Box<dyn Recorder>>) {
        self.shared().state.lock().record_in(recorder);
    }

    /// Resumes the session of a dead process in this session's cluster, with its options.
    /// `generation` is higher than in every earlier call for that session. Recalls wait for
    /// [`Session::confirm_takeover`], so that the caller can find its unflushed data first.
    ///
    /// Returns `None` if that session has ended. Errors: the leader is unreachable.
    pub async fn recover(
        &self,
        identity: &SessionState,
        last_sequence: u64,
        locks: Vec<v1::Lock>,
        opens: &[u64],
        generation: u64,
    ) -> Result<Option<Self>, AttachError> {
        let saved = SessionState {
            next_attempt: generation << GENERATION_SHIFT,
            // A jump would leave cached replies behind in the volume.
            next_sequence: last_sequence + 1,
            locks,
            ..identity.clone()
        };
        let options = self.shared().options.clone();
        match self.beside(options, &saved, opens, Start::AfterCrash).await {
            Err(AttachError::Cluster(ClusterError::NotFound(_))) => Ok(None),
            resumed => resumed.map(Some),
        }
    }

    /// Sends an empty command under a `sequence` of the dead process. If the original has taken
    /// effect and is not acknowledged, the result is its reply. Otherwise it is `None` or a
    /// rejection, and the original cannot take effect any more.
    ///
    /// It must come before any other command of this process, which would acknowledge that reply.
    ///
    /// Errors: the session has ended, or the leader does not respond.
    pub async fn probe(&self, sequence: u64) -> Result<Option<v1::Reply>, ClientError> {
        let (_, answer) = self.shared().submit(Body::Command(v1::Command {
            caller: Some(v1::Caller::default()),
            op: Some(nothing()),
            sequence,
            ..Default::default()
        }))?;
        let response = self.shared().wait(answer).await?;
        if response.leased.is_empty() {
            mutated(response).map(Some)
        } else {
            // Another client's delegation was in the way of the original.
            Ok(None)
        }
    }

    /// Returns once each command of the dead process has taken effect or never will. Until
    /// [`Session::confirm_takeover`], another crash would recover from the same records, so
    /// `record_sequence` has to add each new sequence to them.
    ///
    /// Errors: the session has ended, or the leader does not respond.
    pub async fn fence_predecessor(
        &self,
        record_sequence: Box<dyn Fn(u64) + Send>,
    ) -> Result<(), ClientError> {
        self.shared().state.lock().record_sequence = Some(record_sequence);
        // Every command acknowledges the sequences before it, which the state machine rejects from
        // then on.
        let reply = self.mutate_raw(v1::Caller::default(), nothing()).await;
        reply.map(drop)
    }
}
