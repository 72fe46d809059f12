//! Others want what this mount holds, or it has no more use for it: what it has answered is stored, then the holds are returned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use heliofs_proto::ids::Ino;
use meta_client::Recalled;
use tokio::task::JoinHandle;

use super::Upkeep;
use crate::data::write::flusher::{RECALL_WAIT, RETRY_MIN};
use crate::errno::{Errno, FsResult};
use crate::inode::{Inode, InodeState, Trouble};

/// Recalls answered together.
const RECALLS_MAX: usize = 256;

/// Longest that somebody waits for a lease while the volume can't be changed. For data that is staged and that the bucket does not
/// take, see `--recall-wait`. Who waits gets an error before, and may try again.
const DRAIN_WAIT: Duration = Duration::from_secs(60);

impl InodeState {
    /// Sync has confirmed data that is staged only, and nothing says that the bucket will not take it.
    fn waits_for_the_bucket(&self) -> bool {
        !self.records.is_empty() && !self.pieces.is_empty() && self.failure().is_none()
    }

    /// The cluster took no change when its data was to be committed: a volume whose marker in a fence store can't be renewed is
    /// read-only until it can.
    fn waits_to_be_writable(&self) -> bool {
        !self.pieces.is_empty() && self.failure() == Some(Errno::ROFS)
    }

    /// What others should see can't be stored now, and may be soon.
    fn is_worth_waiting(&self) -> bool {
        self.waits_for_the_bucket() || self.waits_to_be_writable()
    }
}

impl Upkeep {
    /// Hands what the leader recalls to [`Self::run_returns`] or [`Self::return_files`].
    pub(super) async fn run_recalls(self: Arc<Self>) {
        let ahead = &self.cx.coherence.ahead;
        let Some(mut recalls) = self.cx.coherence.recalls() else {
            tracing::error!("somebody else took the recalls: leases are not returned");
            return;
        };
        loop {
            let mut recalled = Vec::new();
            if recalls.recv_many(&mut recalled, RECALLS_MAX).await == 0 {
                return;
            }
            let (session, mut state) = (self.outbox.newest(), ahead.lock());
            let (directories, files): (Vec<_>, _) = recalled
                .into_iter()
                .partition(|it| state.is_leased(it.ino) || session.owes_directory(Ino(it.ino)));
            directories.into_iter().for_each(|it| state.recalled(it));
            ahead.wake();
            self.cx.spawn_until_stop(self.clone().return_files(files));
        }
    }

    /// Returns directories, whoever wants that; never ends. Nothing is answered ahead meanwhile, so that all that was gets stored.
    pub(super) async fn run_returns(self: Arc<Self>) {
        let (ahead, outbox) = (&self.cx.coherence.ahead, &self.outbox);
        loop {
            let wanted = ahead.until(|state| {
                let wanted = state.returning();
                (!wanted.is_empty()).then(|| (wanted.clone(), state.mark()))
            });
            let (wanted, mark) = wanted.await;
            join(outbox.settle_up_to(mark), outbox.tell_opens(|_, _| true)).await;
            let directories: Vec<u64> = wanted.iter().map(|it| it.ino).collect();
            // Most files have holds of their own by now. The others keep other mounts from the directories, and nobody here.
            let covered = self.cx.session().recall_covered();
            {
                let mut state = ahead.lock();
                state.wishes.proposing(&directories);
                wanted.iter().for_each(|recall| state.returned(*recall));
            }
            ahead.wake();
            let upkeep = self.clone();
            self.cx.spawn_until_stop(async move {
                upkeep.clone().return_files(covered).await;
                let session = upkeep.outbox.newest();
                for recall in wanted {
                    session.return_directory(Ino(recall.ino));
                    session.return_lease(recall);
                }
                // Not before: the next grant would go back with them.
                let ahead = &upkeep.cx.coherence.ahead;
                ahead.lock().wishes.proposed(&directories);
            });
        }
    }

    /// Stores files and returns their holds, each as soon as it can; gives up waiting, not storing, when the bucket takes nothing.
    async fn return_files(self: Arc<Self>, recalled: Vec<Recalled>) {
        // A file may have been closed and opened again in between, so that two grants of it are wanted back.
        let mut recalls: BTreeMap<u64, Vec<Recalled>> = BTreeMap::new();
        for recall in recalled {
            recalls.entry(recall.ino).or_default().push(recall);
        }
        let session = self.outbox.newest();
        let give_back = |ino| {
            for recall in &recalls[&ino] {
                session.return_lease(*recall);
            }
        };
        let mut dirty = Vec::new();
        for ino in recalls.keys() {
            match self.to_be_stored(*ino) {
                Some(sized) => dirty.push(sized),
                None => give_back(*ino),
            }
        }
        let store = async |inodes: Vec<Arc<Inode>>| {
            let flush = self.flush_apart(inodes.clone());
            let flushed = self.data.while_data_moves(RECALL_WAIT, flush).await;
            let flushed = flushed.and_then(Result::ok);
            let flushed = flushed.unwrap_or_else(|| vec![Err(Errno::IO); inodes.len()]);
            let outcomes = inodes.into_iter().zip(flushed);
            join_all(outcomes.map(async |(inode, flushed)| {
                if let Err(error) = flushed {
                    self.give_up(&inode, error).await;
                }
                give_back(inode.ino);
            }))
            .await;
        };
        let groups = self.data.groups(dirty);
        join_all(groups.into_iter().map(store)).await;
    }

    /// A recalled file and its bytes, if these can be stored. Otherwise that is known here, and who waits sees what was stored before.
    fn to_be_stored(&self, ino: u64) -> Option<(Arc<Inode>, u64)> {
        let inode = self.cx.coherence.inodes.get(ino)?;
        let mut state = inode.lock();
        let has_failed = state.failure().is_some() && !state.waits_to_be_writable();
        if state.pieces.is_empty() || has_failed {
            state.let_others_in();
            return None;
        }
        Some((inode.clone(), state.pieces.bytes()))
    }

    /// It goes on when nobody waits any more: broken off, a commit would have no answer here.
    fn flush_apart(&self, inodes: Vec<Arc<Inode>>) -> JoinHandle<Vec<FsResult<()>>> {
        let data = self.data.clone();
        let flush = async move { data.flush_many(&inodes).await };
        self.cx.runtime.spawn(flush)
    }

    /// A recalled file is not stored. Tries on while that is worth it; what is left then is late.
    async fn give_up(&self, inode: &Arc<Inode>, error: Errno) {
        let is_worth_waiting = inode.lock().is_worth_waiting();
        if is_worth_waiting && self.drain(inode).await {
            return;
        }
        let mut state = inode.lock();
        if state.pieces.is_empty() {
            return;
        }
        self.cx.log_of(inode.ino, move |path| {
            tracing::warn!(path, %error, "a write lease is returned without its data: others see what was stored before");
        });
        if !is_worth_waiting {
            // As after a close that failed: here every later sync and open tries again, and says so if it fails.
            state.trouble.get_or_insert(Trouble::Failed(Errno::IO));
        }
        state.let_others_in();
    }

    /// Stores a file of which sync has confirmed more than the bucket has, for as long as the bucket takes anything of this mount, or
    /// one whose volume can't be changed now. Whether it has.
    async fn drain(&self, inode: &Arc<Inode>) -> bool {
        let stored = async {
            while inode.lock().is_worth_waiting() {
                if let Ok([Ok(())]) = self.flush_apart(vec![inode.clone()]).await.as_deref() {
                    return true;
                }
                tokio::time::sleep(RETRY_MIN).await;
            }
            false
        };
        // What is uploaded gets nobody further while nothing can be committed.
        let is_read_only = inode.lock().waits_to_be_writable();
        let data = &self.data;
        let stored = match data.staging.as_ref().filter(|_| !is_read_only) {
            Some(staging) => data.while_data_moves(staging.recall_wait(), stored).await,
            None => tokio::time::timeout(DRAIN_WAIT, stored).await.ok(),
        };
        stored == Some(true)
    }
}
