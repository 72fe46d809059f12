//! Reserves space for data before a mount's `write`, an early `close` or a staged `fsync`
//! acknowledges it.
//!
//! A commit succeeds or fails as a whole. So once a file has a reservation, every further write
//! needs one too, until the file is clean: otherwise it could get the acknowledged data rejected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::limits::SCOPE_UNLIMITED;
use heliofs_proto::v1::{self, SpaceLimits, command::Op};
use meta_client::Session;

use super::inline::InlinePolicy;
use crate::context::Context;
use crate::errno::{Errno, FsResult};
use crate::file::inode::{FileState, Inode};
use crate::outbox::Outbox;

/// Requested beyond the need, to serve the following files. The cluster grants less near a limit.
const SPARE_BYTES: u64 = 64 << 20;

/// The most that a writer asks for in advance, where the cluster has no spare space to give.
const ADVANCE_BYTES_MAX: u64 = 4 << 20;

/// The cluster grants a session no more reservations than this, however much space is free.
const RESERVATIONS_MAX: usize = 64;

/// Requests for one file, while concurrent writes use up what is granted.
const ATTEMPTS_MAX: usize = 4;

/// How long rejected data waits for idle reservations, which live mounts return sooner than this.
const CONTENDED_WAIT: Duration = Duration::from_secs(3);
const CONTENDED_PAUSE: Duration = Duration::from_millis(200);

/// The outcome of an attempt to reserve space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outcome {
    Reserved,
    /// Other reservations are in the way.
    Contended,
    Denied,
}

/// See the module.
pub(crate) struct Reservations {
    cx: Arc<Context>,
    outbox: Arc<Outbox>,
    inline: Arc<InlinePolicy>,
}

impl Reservations {
    pub(crate) fn new(
        cx: &Arc<Context>,
        outbox: &Arc<Outbox>,
        inline: &Arc<InlinePolicy>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            outbox: outbox.clone(),
            inline: inline.clone(),
        })
    }

    /// The value of `FileCommit.reservation`.
    pub(crate) fn reservation_of(&self, state: &FileState) -> Option<u64> {
        let (session, scope) = state.reservation?;
        (session == self.cx.session.load().id()).then_some(scope)
    }

    /// Accounts for a write of `bytes`. Returns false if space must be reserved first, which a file
    /// without a reservation needs only if the write `must_fit`.
    pub(crate) fn admit_write(
        &self,
        ino: u64,
        state: &mut FileState,
        bytes: u64,
        must_fit: bool,
    ) -> bool {
        let session = self.cx.session.load().id();
        if state.data.pieces().is_empty() {
            let scope = self.cx.space.of(session).scope(ino);
            let scope = scope.filter(|it| must_fit && !self.misses_limit(*it, state));
            state.reservation = scope.map(|scope| (session, scope));
            self.cx.space.activity.notify_one();
        }
        // Spare space that was reserved before a limit was lowered is not for new writes.
        if must_fit && state.data.pieces().bytes() + bytes > state.quota_room {
            return false;
        }
        state.reservation.map_or(!must_fit, |(of, scope)| {
            let mut ledger = self.cx.space.of(session);
            of == session && ledger.scope(ino) == Some(scope) && ledger.take(scope, bytes)
        })
    }

    /// Whether the file has a limit that the ledger does not know: a new one, one of an older
    /// cluster, or a full metadata disk.
    fn misses_limit(&self, scope: u64, state: &FileState) -> bool {
        scope == SCOPE_UNLIMITED
            && (state.quota_room != u64::MAX || self.cx.coherence.budget.refused() > 0)
    }

    /// Whether a write of `bytes` is sure to fit, together with the file's dirty data. The request
    /// grows with that data, so that small writes near a limit do not cost a commit each.
    pub(crate) async fn reserve_write(&self, inode: &Inode, bytes: u64) -> bool {
        let mut wanted = inode.state().data.pieces().bytes().min(ADVANCE_BYTES_MAX);
        while self.try_reserve(inode, wanted.max(bytes)).await != Outcome::Reserved {
            if wanted <= bytes {
                return false;
            }
            wanted /= 8;
        }
        true
    }

    /// Whether the file is known to have no limit at all.
    pub(crate) fn is_unlimited(&self, inode: &Inode) -> bool {
        let (session, state) = (self.cx.session.load().id(), inode.state());
        let scope = self.cx.space.of(session).scope(inode.ino);
        scope.is_some_and(|it| it == SCOPE_UNLIMITED && !self.misses_limit(it, &state))
    }

    /// Fails with ENOSPC or EDQUOT if the file could not grow by `bytes` now.
    pub(crate) async fn check_fit(&self, inode: &Inode, bytes: u64) -> FsResult<()> {
        let session = self.cx.session();
        if bytes == 0 || self.cover(&session, inode, bytes) == Ok(Outcome::Reserved) {
            return Ok(());
        }
        // What this mount knows of the quota may be outdated, so the cluster decides.
        self.outbox.settled(&[inode.ino]).await?;
        let (until, mut denials) = (Instant::now() + CONTENDED_WAIT, 0);
        while let Some((error, outcome)) = self.ask_for_fit(&session, inode, bytes).await? {
            // After the first denial, this mount lets go of its removed files. The leader delays
            // the second one until they are freed.
            denials += 1;
            if outcome == Outcome::Contended && Instant::now() < until {
                tokio::time::sleep(CONTENDED_PAUSE).await;
            } else if denials > 2 {
                return Err(error);
            }
            self.outbox.free_removed().await?;
        }
        Ok(())
    }

    /// Returns the denial and its error, or `None` if `bytes` fit.
    async fn ask_for_fit(
        &self,
        session: &Session,
        inode: &Inode,
        bytes: u64,
    ) -> FsResult<Option<(Errno, Outcome)>> {
        let _reserving = self.cx.space.reserving.lock().await;
        let (volume, keep) = (session.stat_fs(Ino(0)).await?, self.in_use(session));
        let free = volume.capacity_bytes_max.saturating_sub(volume.used_bytes);
        let exceeds_volume = volume.capacity_bytes_max != 0 && bytes > free;
        let error = if exceeds_volume || volume.limits() == SpaceLimits::Capacity {
            Errno::NOSPC
        } else {
            Errno::DQUOT
        };
        if volume.limits() == SpaceLimits::Unspecified || keep.len() >= RESERVATIONS_MAX {
            let is_denied = exceeds_volume || bytes > inode.state().quota_room;
            return Ok(is_denied.then_some((error, Outcome::Denied)));
        }
        let op = v1::Reserve {
            ino: inode.ino,
            bytes,
            spare_bytes: SPARE_BYTES,
            ..v1::Reserve::default()
        };
        Ok(match self.send_reserve(session, keep, op).await? {
            granted if granted.bytes >= bytes || volume.limits() == SpaceLimits::Unlimited => None,
            granted if granted.contended => Some((error, Outcome::Contended)),
            _ => Some((error, Outcome::Denied)),
        })
    }

    /// Whether the file's dirty data is sure to fit.
    pub(crate) async fn reserve(&self, inode: &Inode) -> bool {
        self.try_reserve(inode, 0).await == Outcome::Reserved
    }

    /// Whether data that was rejected for lack of space fits once idle reservations are returned.
    pub(crate) async fn reserve_rejected(&self, inode: &Inode) -> bool {
        let until = Instant::now() + CONTENDED_WAIT;
        loop {
            match self.try_reserve(inode, 0).await {
                Outcome::Contended if Instant::now() < until => {}
                outcome => return outcome == Outcome::Reserved,
            }
            tokio::time::sleep(CONTENDED_PAUSE).await;
        }
    }

    /// Covers the file's dirty data, and sees to it that `more` bytes are spare.
    async fn try_reserve(&self, inode: &Inode, more: u64) -> Outcome {
        let session = self.cx.session();
        if let Some(deferral) = &self.outbox.deferral
            && let Some(scope) = deferral.names.scope_of(inode.ino)
        {
            self.cx.space.saw(inode.ino, scope);
        }
        if let Ok(outcome) = self.cover(&session, inode, more) {
            return outcome;
        }
        self.ask_for_space(&session, inode, more)
            .await
            .unwrap_or_else(|error| {
                // The caller flushes instead, which reports the error if it lasts.
                tracing::debug!(ino = inode.ino, %error, "cannot reserve space");
                Outcome::Denied
            })
    }

    async fn ask_for_space(
        &self,
        session: &Session,
        inode: &Inode,
        more: u64,
    ) -> FsResult<Outcome> {
        self.outbox.settled(&[inode.ino]).await?;
        let _reserving = self.cx.space.reserving.lock().await;
        if !session.lease_valid() {
            // Otherwise each caller in line would wait for a timeout of its own.
            return Ok(Outcome::Denied);
        }
        if self.cx.space.of(session.id()).limits.is_none() {
            self.refresh_limits(session).await?;
        }
        for _ in 0..ATTEMPTS_MAX {
            let bytes = match self.cover(session, inode, more) {
                Ok(outcome) => return Ok(outcome),
                Err(needed) => needed,
            };
            let op = v1::Reserve {
                ino: inode.ino,
                bytes,
                spare_bytes: SPARE_BYTES,
                ..v1::Reserve::default()
            };
            let keep = self.in_use(session);
            let held = keep.values().sum();
            match self.send_reserve(session, keep, op).await? {
                granted if granted.contended => return Ok(Outcome::Contended),
                granted if granted.bytes < bytes => break,
                granted if let Some(deferral) = &self.outbox.deferral => {
                    deferral.backlog.reserved(held, granted.bytes - bytes)
                }
                _ => {}
            }
        }
        Ok(Outcome::Denied)
    }

    /// Does what [`Self::try_reserve`] can do without the cluster. The error is the number of
    /// bytes to ask for.
    fn cover(&self, session: &Session, inode: &Inode, more: u64) -> Result<Outcome, u64> {
        let (session, mut state) = (session.id(), inode.state());
        let is_clean = state.data.pieces().is_empty();
        if is_clean && more == 0 {
            return Ok(Outcome::Reserved);
        }
        let current = state
            .reservation
            .filter(|(of, _)| *of == session && !is_clean);
        if current.is_some() && more == 0 {
            return Ok(Outcome::Reserved);
        }
        let mut ledger = self.cx.space.of(session);
        let (dirty, scope) = (state.data.pieces().bytes(), ledger.scope(inode.ino));
        if ledger.limits == Some(SpaceLimits::Unspecified)
            || scope.is_some_and(|it| self.misses_limit(it, &state))
            || dirty + more > state.quota_room
            // A commit that is under way may name the former scope.
            || current.zip(scope).is_some_and(|((_, former), scope)| former != scope)
        {
            return Ok(Outcome::Denied);
        }
        let uncovered = if current.is_some() { 0 } else { dirty };
        match scope {
            Some(scope) if ledger.has(scope, uncovered + more) && ledger.take(scope, uncovered) => {
                state.reservation = Some((session, scope));
                Ok(Outcome::Reserved)
            }
            _ => Err(uncovered + more),
        }
    }

    /// The bytes that must stay reserved, by scope.
    fn in_use(&self, session: &Session) -> BTreeMap<u64, u64> {
        let session = session.id();
        // Spare bytes come first: what a file takes meanwhile is counted twice rather than never.
        let mut in_use = self.cx.space.of(session).unexpired();
        for inode in self.cx.coherence.inodes.all() {
            let state = inode.state();
            if let Some((of, scope)) = state.reservation
                && of == session
                && scope != SCOPE_UNLIMITED
                && !state.data.pieces().is_empty()
            {
                *in_use.entry(scope).or_default() += state.data.pieces().bytes();
            }
        }
        in_use
    }

    /// The caller has held `Space::reserving` since before it computed `keep`.
    async fn send_reserve(
        &self,
        session: &Session,
        mut keep: BTreeMap<u64, u64>,
        mut op: v1::Reserve,
    ) -> FsResult<v1::Granted> {
        let (space, ino) = (&self.cx.space, op.ino);
        // Only deferred creates need reserved inodes, which a predecessor may have left.
        op.keeps_inodes = self.outbox.deferral.is_some();
        op.keep.extend(keep.iter().map(|(&scope, &bytes)| v1::Kept {
            scope,
            bytes,
            inodes: 0,
        }));
        space.of(session.id()).reserved = None;
        space.activity.notify_one();
        let reply = session
            .mutate(v1::Caller::default(), Op::Reserve(op))
            .await?;
        space.saw(ino, reply.scope);
        let granted = reply.granted.unwrap_or_default();
        let mut ledger = space.of(session.id());
        if granted.bytes > 0 {
            ledger.add(reply.scope, granted.bytes);
            *keep.entry(reply.scope).or_default() += granted.bytes;
        }
        ledger.reserved = Some(keep);
        Ok(granted)
    }

    /// Returns reserved space that is no longer needed. The result is whether any is still held.
    pub(crate) async fn return_unused_space(&self, session: &Session) -> FsResult<bool> {
        let _reserving = self.cx.space.reserving.lock().await;
        let reserved = self.cx.space.of(session.id()).reserved.clone();
        if reserved.as_ref().is_some_and(BTreeMap::is_empty) {
            return Ok(false);
        }
        let keep = self.in_use(session);
        let holds_any = !keep.is_empty();
        if reserved.as_ref() != Some(&keep) {
            self.send_reserve(session, keep, v1::Reserve::default())
                .await?;
        }
        Ok(holds_any)
    }

    /// Asks which kinds of limits the volume has.
    pub(crate) async fn refresh_limits(&self, session: &Session) -> FsResult<()> {
        let volume = session.stat_fs(Ino(0)).await?;
        self.inline.saw_feature_version(volume.core_level);
        let mut ledger = self.cx.space.of(session.id());
        ledger.limits = Some(volume.limits());
        if volume.limits() == SpaceLimits::Unspecified {
            // An older cluster reserves nothing, so only files under no limit are deferred.
            ledger.reserved = Some(BTreeMap::new());
            if volume.capacity_bytes_max == 0 {
                ledger.limits = Some(SpaceLimits::Unlimited);
            }
        }
        Ok(())
    }
}
