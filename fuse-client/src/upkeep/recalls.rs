//! Others want what this mount holds: what it has answered is stored, then the holds are returned.

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use meta_client::{Recalled, Session};

use super::Upkeep;
use crate::data::write::flusher::{RECALL_WAIT, RETRY_MIN, groups};
use crate::errno::Errno;
use crate::inode::{Inode, InodeState, Trouble};
use crate::outbox::Frozen;
use crate::outbox::ahead::State;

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
    /// Leases of directories that are wanted back, or (without a grant's number) are not to be used any more, for which
    /// everything is frozen already. Inode 0: all of them.
    fn return_directories(self: &Arc<Self>, recalled: Vec<Recalled>) {
        if recalled.is_empty() {
            return;
        }
        let frozen = recalled.iter().filter(|recall| recall.grant == 0).count();
        let mark = {
            let mut state = self.cx.coherence.ahead.lock();
            state.freeze();
            state.mark()
        };
        let upkeep = self.clone();
        self.cx.runtime.spawn(async move {
            let _frozen = Frozen(&upkeep.outbox);
            let _before: Vec<_> = (0..frozen).map(|_| Frozen(&upkeep.outbox)).collect();
            let stop = upkeep.cx.stop.clone();
            let told = upkeep.outbox.tell_opens_surely(State::untold);
            let settled = futures::future::join(upkeep.outbox.settle_up_to(mark), told);
            if stop.run_until_cancelled(settled).await.is_none() {
                return;
            }
            let directories: Vec<u64> = match recalled.iter().any(|recall| recall.ino == 0) {
                true => upkeep.cx.coherence.ahead.lock().leased(),
                false => recalled.iter().map(|recall| recall.ino).collect(),
            };
            upkeep.data.store_unleased(&directories).await;
            {
                let mut state = upkeep.cx.coherence.ahead.lock();
                directories.iter().for_each(|ino| state.dropped(*ino));
            }
            let session = upkeep.outbox.newest();
            for ino in directories {
                session.return_directory(Ino(ino));
            }
            for recall in recalled.iter().filter(|recall| recall.grant != 0) {
                session.return_lease(*recall);
            }
        });
    }

    /// Others want to see what this mount has written under write leases: commits it, and returns the leases.
    pub(super) async fn run_recalls(self: Arc<Self>) {
        let stop = self.cx.stop.clone();
        let Some(mut recalls) = self.cx.coherence.recalls() else {
            tracing::error!("somebody else took the recalls: leases are not returned");
            return;
        };
        loop {
            let mut recalled = Vec::new();
            tokio::select! {
                () = stop.cancelled() => return,
                count = recalls.recv_many(&mut recalled, RECALLS_MAX) => if count == 0 {
                    return;
                }
            }
            recalled.sort_unstable();
            // Those without a number are of this mount's own making, and each of them counts.
            recalled.dedup_by(|again, recall| again == recall && recall.grant != 0);
            let directory = {
                let state = self.cx.coherence.ahead.lock();
                let session = self.outbox.newest();
                move |recall: &Recalled| {
                    recall.grant == 0
                        || state.is_leased(recall.ino)
                        || session.owes_directory(Ino(recall.ino))
                }
            };
            let (directories, files) = recalled.into_iter().partition(directory);
            self.return_directories(directories);
            self.answer_recalls(files);
        }
    }

    fn answer_recalls(self: &Arc<Self>, recalled: Vec<Recalled>) {
        let session = self.outbox.newest();
        // A file may have been closed and opened again in between, so that two grants of it are wanted back.
        let mut dirty: Vec<(Arc<Inode>, u64, Vec<Recalled>)> = Vec::new();
        for recall in recalled {
            if let Some((inode, _, recalls)) = dirty.last_mut()
                && inode.ino == recall.ino
            {
                recalls.push(recall);
                continue;
            }
            let held = self.cx.coherence.inodes.get(recall.ino).and_then(|inode| {
                let mut state = inode.lock();
                // What can't be stored now is known as such here; who waits sees what was stored before.
                let holds = !state.pieces.is_empty()
                    && (state.failure().is_none() || state.waits_to_be_writable());
                let bytes = state.pieces.bytes();
                let holds = holds || state.resuming;
                if !holds {
                    state.let_others_in();
                }
                drop(state);
                holds.then_some((inode, bytes))
            });
            match held {
                Some((inode, bytes)) => dirty.push((inode, bytes, vec![recall])),
                None => session.return_lease(recall),
            }
        }
        dirty.sort_by_key(|(inode, ..)| inode.lock().needs_the_bucket());
        let sized = dirty
            .iter()
            .map(|(inode, bytes, _)| (inode.clone(), *bytes));
        let groups = groups(sized.collect(), self.cx.options.segment_bytes);
        let mut recalls = dirty.into_iter().map(|(_, _, recalls)| recalls);
        for inodes in groups {
            let recalls: Vec<_> = recalls.by_ref().take(inodes.len()).collect();
            let (upkeep, session) = (self.clone(), session.clone());
            self.cx.runtime.spawn(async move {
                upkeep.give_up(&session, inodes, recalls).await;
            });
        }
    }

    /// Stores files that somebody waits for, and returns their leases; gives up waiting, not storing, when the bucket takes nothing.
    async fn give_up(
        self: &Arc<Self>,
        session: &Session,
        inodes: Vec<Arc<Inode>>,
        recalls: Vec<Vec<Recalled>>,
    ) {
        let give_back = |session: &Session, recalls: Vec<Recalled>| {
            for recall in recalls {
                session.return_lease(recall);
            }
        };
        let (upkeep, wanted) = (self.clone(), inodes.clone());
        let flush = self
            .cx
            .runtime
            .spawn(async move { upkeep.data.flush_many(&wanted).await });
        let flushed = match self.data.while_data_moves(RECALL_WAIT, flush).await {
            Some(Ok(flushed)) => flushed
                .into_iter()
                .map(|flushed| flushed.map_err(|error| error.to_string()))
                .collect(),
            Some(Err(error)) => vec![Err(error.to_string()); inodes.len()],
            None => vec![Err("the bucket takes nothing".to_owned()); inodes.len()],
        };
        for ((inode, recalls), flushed) in inodes.into_iter().zip(recalls).zip(flushed) {
            let Err(why) = flushed else {
                give_back(session, recalls);
                continue;
            };
            let mut state = inode.lock();
            if state.is_worth_waiting() {
                drop(state);
                let (upkeep, session) = (self.clone(), session.clone());
                self.cx.runtime.spawn(async move {
                    upkeep.drain(&inode).await;
                    {
                        let mut state = inode.lock();
                        if state.failure().is_some() || state.is_worth_waiting() {
                            state.let_others_in();
                        }
                    }
                    give_back(&session, recalls);
                });
                continue;
            }
            if !state.pieces.is_empty() {
                self.cx.log_of(inode.ino, move |path| {
                    tracing::warn!(
                        path,
                        why,
                        "a write lease is returned without its data: others see what was stored before"
                    );
                });
                // As after a close that failed: here every later sync and open tries again, and says so if it fails.
                state.trouble.get_or_insert(Trouble::Failed(Errno::IO));
            }
            state.let_others_in();
            drop(state);
            give_back(session, recalls);
        }
    }

    /// Stores a file of which sync has confirmed more than the bucket has, for as long as the bucket takes anything of this
    /// mount, or one whose volume can't be changed now: meanwhile the lease is kept, and whoever wants to see the file waits. What
    /// is left then stays here, and is stored if nobody has changed the file by then.
    pub(crate) async fn drain(self: &Arc<Self>, inode: &Arc<Inode>) {
        let staged_longest = self
            .data
            .staging
            .as_ref()
            .map_or(DRAIN_WAIT, |staging| staging.recall_wait());
        let (stop, mut taken, mut since) = (
            self.cx.stop.clone(),
            self.data.taken_bytes(),
            Instant::now(),
        );
        loop {
            let (upkeep, wanted) = (self.clone(), inode.clone());
            let mut flush = self
                .cx
                .runtime
                .spawn(async move { upkeep.data.flush(&wanted).await });
            let mut failed = false;
            loop {
                tokio::select! {
                    () = stop.cancelled() => return,
                    _ = &mut flush, if !failed => failed = true,
                    () = tokio::time::sleep(RETRY_MIN) => {}
                }
                if !inode.lock().is_worth_waiting() {
                    return;
                }
                // What is uploaded gets nobody further while nothing can be committed.
                let read_only = inode.lock().waits_to_be_writable();
                let now = self.data.taken_bytes();
                if now > taken && !read_only {
                    (taken, since) = (now, Instant::now());
                }
                let longest = match read_only {
                    true => DRAIN_WAIT,
                    false => staged_longest,
                };
                if since.elapsed() >= longest {
                    let bytes = inode.lock().pieces.bytes();
                    self.cx.log_of(inode.ino, move |path| {
                        tracing::warn!(path, bytes, "a write lease is returned although its data could not be stored: others see what was stored before");
                    });
                    return;
                }
                if failed {
                    break;
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(RETRY_MIN) => {}
            }
        }
    }
}
