//! Takes a node out of Raft if its leader has another history.
//!
//! Raft assumes that no disk goes back in time, so openraft takes every entry up to the commit index
//! for equal to the leader's, and entries with one ID for equal to each other. Neither holds once a
//! majority was restored from images. The node would then apply the leader's log to a foreign state.

use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use heliofs_proto::task::spawn_boxed;
use openraft::raft::AppendEntriesRequest;
use tokio_util::sync::CancellationToken;

use super::Raft;
use super::types::{Entry, LogId, TypeConfig, Vote};
use crate::store::LogStore;

/// Compares what a leader sends with this node's log, before Raft sees it; cheap to clone.
#[derive(Clone)]
pub(crate) struct Agreement {
    pub(crate) log: LogStore,
    /// The last entry of the state when the node started. The log's commit index may lag behind it.
    pub(crate) applied: Option<LogId>,
    pub(crate) raft: Raft,
    /// Ends the node's tasks and streams.
    pub(crate) cancel: CancellationToken,
    /// Why the node has stopped. Its process stays, so that `status` can show this and systemd does
    /// not restart it in a loop.
    pub(crate) conflict: Arc<OnceLock<String>>,
}

/// Whether no log can have both entries. Terms never fall along a log.
fn contradicts(theirs: LogId, ours: LogId) -> bool {
    let terms = theirs.leader_id.term.cmp(&ours.leader_id.term);
    terms != Ordering::Equal && terms != theirs.index.cmp(&ours.index)
}

/// Whether two nodes have won the same term. Raft would reject the second one for ever.
fn is_rival(theirs: Vote, ours: Vote) -> bool {
    let (a, b) = (theirs.leader_id, ours.leader_id);
    theirs.committed && ours.committed && a.term == b.term && a.voted_for != b.voted_for
}

/// The entry with this ID, if the log has it.
async fn find(log: &LogStore, id: LogId) -> std::io::Result<Option<Entry>> {
    let mut read = log.read(id.index, id.index + 1, 0).await?;
    Ok(read.pop().filter(|entry| entry.log_id == id))
}

/// The checksum of the batch in an entry, if the log has that entry and it is a batch.
pub(super) async fn checksum(log: &LogStore, id: LogId) -> Option<u32> {
    // Raft reports a log that cannot be read, and a concurrent purge is no fault.
    let entry = find(log, id).await.ok()??;
    match &entry.payload {
        openraft::EntryPayload::Normal(data) => Some(crc32fast::hash(data.bytes())),
        _ => None,
    }
}

impl Agreement {
    /// Whether Raft may see the request. Otherwise the node is stopping.
    pub(super) async fn admits(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        prev_checksum: Option<u32>,
    ) -> bool {
        let ids = request.entries.iter().map(|entry| entry.log_id);
        if !self.admits_ids(request.vote, request.prev_log_id.into_iter().chain(ids)) {
            return false;
        }
        match self.first_difference(request, prev_checksum).await {
            Some(index) if self.is_current(request.vote) => self.stop(request.vote, index),
            _ => true,
        }
    }

    /// Like [`Self::admits`], for entries of which only the IDs are known.
    pub(super) fn admits_ids(&self, leader: Vote, mut ids: impl Iterator<Item = LogId>) -> bool {
        if self.conflict.get().is_some() {
            return false;
        }
        if self.log.vote().is_some_and(|ours| is_rival(leader, ours)) {
            return self.stop(leader, self.log.last().map_or(0, |it| it.index));
        }
        let committed = self.log.committed().max(self.log.purged());
        match committed.max(self.applied) {
            Some(ours) if ids.any(|it| contradicts(it, ours)) && self.is_current(leader) => {
                self.stop(leader, ours.index)
            }
            _ => true,
        }
    }

    /// A deposed leader may lack committed entries, and Raft rejects it. The vote must be read after
    /// the commit index, because it is saved before.
    fn is_current(&self, leader: Vote) -> bool {
        let vote = self.log.vote();
        vote.is_none_or(|vote| vote.leader_id.term <= leader.leader_id.term)
    }

    /// The index of an entry that both logs have with one ID and different content.
    async fn first_difference(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        prev_checksum: Option<u32>,
    ) -> Option<u64> {
        if let Some((prev, theirs)) = request.prev_log_id.zip(prev_checksum)
            && checksum(&self.log, prev)
                .await
                .is_some_and(|it| it != theirs)
        {
            return Some(prev.index);
        }
        let last = self.log.last()?;
        let known = |entry: &&Entry| entry.log_id.index <= last.index;
        for theirs in request.entries.iter().take_while(known) {
            if let Ok(Some(ours)) = find(&self.log, theirs.log_id).await
                && ours.payload != theirs.payload
            {
                return Some(ours.log_id.index);
            }
        }
        None
    }

    /// Returns `false`.
    fn stop(&self, leader: Vote, index: u64) -> bool {
        let (own, leader) = (self.log.identity().node, leader.leader_id.voted_for);
        let why = format!(
            "the leader, node {leader}, has another history than this node at log entry {index}, as \
             if nodes were restored from images of different moments. This node's data directory is \
             intact and may have commits that the others lack, so keep a copy. Then replace this \
             node: `heliofs raft remove META {own}`, start it under a new id with an empty data \
             directory, and `heliofs raft add` it. If most nodes have stopped with this error, stop \
             node {leader}, restart the others, and replace node {leader} instead"
        );
        if self.conflict.set(why.clone()).is_ok() {
            tracing::error!("this node has stopped: {why}");
            self.cancel.cancel();
            let raft = self.raft.clone();
            spawn_boxed(async move {
                if let Err(error) = raft.shutdown().await {
                    tracing::error!(%error, "raft did not stop cleanly");
                }
            });
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_winners_of_one_term_are_rivals() {
        let (won, asked) = (Vote::new_committed, Vote::new(2, 3));
        assert!(is_rival(won(2, 1), won(2, 3)));
        for ours in [won(2, 1), won(1, 3), won(3, 3), asked] {
            assert!(!is_rival(won(2, 1), ours), "{ours}");
        }
    }

    #[test]
    fn entries_contradict_each_other_if_terms_would_fall_or_an_index_has_two() {
        let ours = LogId::new(3.into(), 10);
        for (term, index, expected) in [
            (3, 10, false),
            (2, 9, false),
            (3, 9, false),
            (3, 11, false),
            (4, 11, false),
            (2, 10, true),
            (4, 10, true),
            (4, 9, true),
            (2, 11, true),
        ] {
            let theirs = LogId::new(term.into(), index);
            assert_eq!(contradicts(theirs, ours), expected, "{theirs}");
        }
    }
}
