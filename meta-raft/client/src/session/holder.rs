//! The calls by which a delegation holder protects data that it cannot flush yet.

use std::collections::BTreeSet;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, request::Body};

use super::shared::wake;
use super::state::Wish;
use super::{Recalled, Session};
use crate::error::ClientError;

/// What a delegation holder is told besides recalls. See [`super::Watcher::notified`].
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub enum HolderNotice {
    /// Another client waits for a file's attributes. Call [`Session::report_unflushed`], or return
    /// the delegation through [`Session::recall`].
    AttrQuery(v1::AttrQuery),
    /// The leader may have revoked this session's delegations. Call [`Session::reclaim`] for files
    /// with unflushed data.
    Revoked,
    /// Another client waits until a file is flushed.
    #[doc(hidden)]
    Flush(super::FlushRequest),
}

impl From<v1::AttrQuery> for Recalled {
    fn from(v1::AttrQuery { ino, grant, .. }: v1::AttrQuery) -> Self {
        Self { ino, grant }
    }
}

/// A frame's recalls, without the one that accompanies each query for the sake of older clients.
pub(super) fn real_recalls(
    recalls: Vec<v1::WriteLease>,
    queries: &[v1::AttrQuery],
) -> impl Iterator<Item = Recalled> + use<> {
    let mut queried: BTreeSet<Recalled> = queries.iter().copied().map(Recalled::from).collect();
    let recalls = recalls.into_iter().map(Recalled::from);
    recalls.filter(move |recall| !queried.remove(recall))
}

impl Session {
    /// Promises that a delegation covers every acknowledged change until it has committed. The copy
    /// of a tree then ignores this session unless it has a delegation there. A revocation ends the
    /// promise, so `passed_over` must be read from the welcome before checking that it holds.
    #[doc(hidden)]
    pub fn declare_delegated(&self, passed_over: u64) {
        let shared = self.shared();
        if shared.options.takes_leases || shared.options.takes_directories {
            let mut state = shared.state.lock();
            state.declare_delegated(passed_over);
            wake(state);
        }
    }

    /// Responds to an attribute query and keeps the delegation. The leader repeats the query if
    /// the report is lost with the stream.
    pub fn report_unflushed(&self, report: v1::Unflushed) {
        self.shared().report_unflushed(report);
    }

    /// Acts as if the leader had recalled this delegation.
    pub fn recall(&self, recall: Recalled) {
        self.shared().recall(recall);
    }

    /// Takes a file's delegation for data that was written when the volume was at `known_seq`. The
    /// delegation is recalled at once, so it lasts until the watcher has flushed the file. Returns
    /// `false` if it cannot be granted yet. Do not drop the future, or the watcher is not told.
    ///
    /// Errors: `Verdict` if the file has changed or is gone, or if the leader does not support
    /// this; otherwise as [`Session::call`].
    pub async fn reclaim(&self, ino: Ino, known_seq: u64) -> Result<bool, ClientError> {
        Ok(self.reclaim_grant(ino, known_seq).await?.is_some())
    }

    /// Like [`Session::reclaim`], but returns the position from which the delegation has kept
    /// other clients out.
    #[doc(hidden)]
    pub async fn reclaim_grant(
        &self,
        Ino(ino): Ino,
        known_seq: u64,
    ) -> Result<Option<u64>, ClientError> {
        let mount = self.mount().0;
        let ask = v1::Reclaim {
            ino,
            known_seq,
            mount,
        };
        let grant = self.read(Body::Reclaim(ask)).await?.write_lease;
        if grant != 0 {
            self.recall(Recalled { ino, grant });
        }
        Ok((grant != 0).then_some(grant))
    }

    /// Asks for the delegation of a file that is open for writing. If it is granted, returns a
    /// position since which no other client has changed the file.
    #[doc(hidden)]
    pub async fn ask_for_delegation(&self, ino: Ino) -> Result<Option<u64>, ClientError> {
        let (_, at) = self.open_with(ino, 0, true, Wish::Delegation).await?;
        self.release(ino);
        Ok(self.owes_write_lease(ino).then_some(at.seq))
    }

    /// While this is set, opens do not wait for other clients' unflushed data, so their extents
    /// must not be used. It lets a new session register the files that its predecessor had open.
    pub fn set_reopening(&self, is_reopening: bool) {
        self.shared().state.lock().is_reopening = is_reopening;
    }
}
