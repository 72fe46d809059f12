//! Moves a session to another process.
//!
//! To the leader a transfer is an ordinary reconnect. The successor sends nothing but pings until
//! [`Session::confirm_takeover`], so the predecessor can still reconnect as if it had never left.

use std::time::Duration;

use futures::future::BoxFuture;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1;
use tokio_util::sync::CancellationToken;

use super::driver::Driver;
use super::shared::{Shared, wake};
use super::{Handle, Session, SessionOptions};
use crate::error::{AttachError, ClientError};
use crate::regions::Region;

/// How often [`Session::suspend`] looks whether the last responses have arrived.
const QUIET_POLL: Duration = Duration::from_millis(1);

/// More connection attempts than a successor makes before it is given up. The leader rejects a
/// hello whose number is below that of an earlier one.
const ATTEMPTS_OF_SUCCESSOR: u64 = 1 << 20;

/// How a session begins in this process.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    New,
    HandOff,
    AfterCrash,
}

/// What another process needs to resume a session. Later releases read it, so fields are only added.
#[doc(hidden)]
#[derive(Clone, PartialEq, prost::Message)]
pub struct SessionState {
    #[prost(uint64, tag = "1")]
    pub(super) session: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) proof: bytes::Bytes,
    #[prost(uint64, tag = "3")]
    pub(super) directory: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_at_mirror: bool,
    #[prost(uint64, tag = "5")]
    pub(super) passed_over: u64,
    #[prost(uint64, tag = "6")]
    pub(super) mount: u64,
    #[prost(message, optional, tag = "7")]
    pub(super) seen: Option<v1::Position>,
    #[prost(uint64, tag = "8")]
    pub(super) next_attempt: u64,
    #[prost(uint64, tag = "9")]
    pub(super) next_sequence: u64,
    #[prost(message, repeated, tag = "10")]
    pub(super) locks: Vec<v1::Lock>,
    /// Of files. Those of directories are returned first.
    #[prost(message, repeated, tag = "11")]
    pub(super) delegations: Vec<v1::WriteLease>,
}

/// The mount's hand-off and crash recovery use these. They are not a stable API.
#[doc(hidden)]
impl Session {
    /// The clusters that the session knows, the given ones first.
    pub fn regions(&self) -> Vec<Region> {
        self.shared().regions.all()
    }

    /// Whether anything is locked in the inode.
    pub fn has_locks(&self, ino: Ino) -> bool {
        self.shared().state.lock().has_locks(ino.0)
    }

    /// Whether `lock` would turn a part of its owner's write locks into a read lock.
    pub fn would_weaken(&self, lock: &v1::Lock) -> bool {
        self.shared().state.lock().would_weaken(lock)
    }

    /// What names the session for [`Session::recover`].
    pub fn identity(&self) -> SessionState {
        self.shared().state.lock().identity()
    }

    /// Returns all directory delegations, waits until every request that changes anything has its
    /// response, and closes the stream. Requests then wait for [`Session::unsuspend`]. Nothing may
    /// be deferred or unflushed any more.
    ///
    /// Errors: the session has ended, or the leader does not respond.
    pub async fn suspend(&self) -> Result<SessionState, ClientError> {
        let shared = self.shared();
        let had_directories = {
            let mut state = shared.state.lock();
            let had_directories = state.return_directories();
            wake(state);
            had_directories
        };
        if had_directories {
            // Returns have no response, and closing the stream could discard them.
            self.stat_fs(Ino(0)).await?;
        }
        loop {
            {
                let mut state = shared.state.lock();
                if let Some(why) = state.gone() {
                    return Err(ClientError::SessionGone(why.to_owned()));
                }
                if state.is_quiet() {
                    shared.suspended.send_replace(true);
                    state.broke();
                    shared.lease.revoke();
                    shared.reconnect.notify_one();
                    return Ok(state.save(shared.skip_attempts(1) + 1));
                }
            }
            tokio::time::sleep(QUIET_POLL).await;
        }
    }

    /// Reconnects after [`Session::suspend`]. The successor must be dead and unconfirmed.
    pub fn unsuspend(&self) {
        self.shared().skip_attempts(ATTEMPTS_OF_SUCCESSOR);
        self.shared().suspended.send_replace(false);
    }

    /// Resumes a suspended session in this session's cluster, with its options. `opens` has one
    /// element for each open.
    ///
    /// Errors: the leader is unreachable, or does not let this client resume that session.
    pub async fn take_over(
        &self,
        saved: &SessionState,
        opens: &[u64],
    ) -> Result<Self, AttachError> {
        let options = self.shared().options.clone();
        self.beside(options, saved, opens, Start::HandOff).await
    }

    /// Lets a session from [`Session::take_over`] send requests, and one from
    /// [`Session::recover`] act on recalls.
    pub fn confirm_takeover(&self) {
        let mut state = self.shared().state.lock();
        state.is_provisional = false;
        state.record_sequence = None;
        let withheld = state.withheld.take();
        wake(state);
        for demands in withheld.into_iter().flatten() {
            self.shared().meet(demands);
        }
    }

    /// A new session that has `opens` from its first moment, without waiting for any delegation.
    ///
    /// Errors: as of [`Session::attach`].
    pub async fn renew_with_opens(&self, opens: &[u64]) -> Result<Self, AttachError> {
        let options = SessionOptions {
            directory: Some(self.welcome().directory),
            ..self.shared().options.clone()
        };
        let fresh = SessionState {
            mount: self.mount().0,
            ..SessionState::default()
        };
        self.beside(options, &fresh, opens, Start::New).await
    }

    /// Ends the session of a dead process, which releases its locks and delegations.
    ///
    /// Errors: the leader is unreachable, or that session has ended already.
    #[deprecated(note = "use `Session::recover`, which keeps the locks")]
    pub async fn end_abandoned(&self, identity: &SessionState) -> Result<(), AttachError> {
        let options = SessionOptions {
            watcher: None,
            arrival: None,
            ..self.shared().options.clone()
        };
        let latest = SessionState {
            next_attempt: u64::MAX / 2,
            ..identity.clone()
        };
        let abandoned = self.beside(options, &latest, &[], Start::New).await?;
        abandoned.detach().await;
        Ok(())
    }

    pub(super) fn beside(
        &self,
        options: SessionOptions,
        saved: &SessionState,
        opens: &[u64],
        start: Start,
    ) -> BoxFuture<'static, Result<Self, AttachError>> {
        let home = self.shared().home.lock().clone();
        let shared = Shared::new(self.shared().regions.clone(), home, options);
        shared.skip_attempts(saved.next_attempt);
        let inline_max = self.inline_max();
        {
            let mut state = shared.state.lock();
            state.restore(saved, opens, start);
            state.allowance.flush_bytes_max = inline_max;
        }
        Box::pin(async move {
            let stop = CancellationToken::new();
            Driver::start_at_home(&shared, stop.clone()).await?;
            Ok(Self {
                handle: std::sync::Arc::new(Handle { shared, stop }),
            })
        })
    }
}
