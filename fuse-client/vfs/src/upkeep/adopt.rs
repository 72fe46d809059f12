//! A mount goes on after it has lost its session.

use std::collections::HashSet;
use std::sync::Arc;

use heliofs_proto::ids::Ino;
use meta_client::{ClientError, Session};

use super::{RENEW_PAUSE, Upkeep};
use crate::errno::Errno;
use crate::file::buffer::fence::{Fence, Progress};
use crate::file::inode::FileState;
use crate::recovery::cause::Cause;
use crate::recovery::cause::Overtaken;
use crate::recovery::ledger::{Flag, Loss};
use crate::recovery::resume::{Reopened, reopen};

impl Upkeep {
    /// Goes on with a new session: changes of names that were answered are sent, what is open or dirty here is opened there, and
    /// uncommitted data is taken up. Locks ended with the old session, and [`Fence`] says what that costs.
    ///
    /// A planned promotion takes sessions along. One that ended between two epochs was fenced by a forced one: nothing of what was
    /// not committed goes into the later epoch, and who has a file open of which committed data is lost learns it, too.
    ///
    /// Errors: the new session ended meanwhile; nothing is lost by that.
    pub(super) async fn adopt(&self, session: &Session) -> Result<(), ClientError> {
        self.cx.newest.send_replace(session.clone());
        // First, and without a lock: files that are open here may be yet to be made, and calls that hold locks wait for that.
        if let Some(deferral) = &self.outbox.deferral {
            deferral.queue.drain_in(session).await?;
        }
        let fence = self.kernel.fence();
        self.reclaim_early(session, &fence).await;
        // Another mount may be unable to flush a file that is open here. That must not stall this one.
        session.set_reopening(true);
        // Nobody opens or closes meanwhile: each handle is to be counted once.
        let _adoption = self.kernel.adoption.write().await;
        self.data.uploader.segment_ids.discard().await;
        let epoch = self.cx.epoch();
        let files = self.kernel.files.all();
        for file in &files {
            if file.is_stopped_by(&fence) {
                file.lose_lock();
            }
        }
        let writers = files.iter().filter(|it| it.is_writable);
        let written: HashSet<u64> = writers.map(|it| it.inode.ino).collect();
        let mut lost = Vec::new();
        for inode in self.cx.coherence.inodes.all() {
            // Not while a flush is under way under the old session.
            let _changing = inode.changing.lock().await;
            let opens = {
                let mut state = inode.state();
                state.forget();
                state.handles + state.owed_releases
            };
            if opens == 0 {
                continue;
            }
            // Only the answer to the first tells the file's version.
            let found = self.open_again(session, inode.ino).await?;
            for _ in 1..opens {
                self.open_again(session, inode.ino).await?;
            }
            let is_dirty = {
                let mut state = inode.state();
                let inodes = &self.cx.coherence.inodes;
                if found.is_none() {
                    let loss = Loss::new(Cause::Removed, Errno::STALE, &[Flag::Use]);
                    inodes.record_loss(inode.ino, &mut state, loss);
                } else if !session.has(state.changed_at) {
                    // A reader, such as `tail -f`, must not keep the file from being opened again.
                    let flags: &[Flag] = if written.contains(&inode.ino) || !state.data.is_empty() {
                        &[Flag::UseUntilReopened, Flag::List]
                    } else {
                        &[Flag::List]
                    };
                    let loss = Loss::new(Cause::ForcedPromotion, Errno::STALE, flags);
                    inodes.record_loss(inode.ino, &mut state, loss);
                    let committed_only = FileState::default();
                    self.data
                        .loss_log
                        .report_loss(&inode, &committed_only, Cause::ForcedPromotion);
                }
                !state.data.is_empty()
            };
            if is_dirty || written.contains(&inode.ino) {
                session.continue_writing(Ino(inode.ino));
            }
            if !is_dirty {
                continue;
            }
            let progress = inode.state().data.progress();
            let taken = match fence.check(inode.ino, progress) {
                Err(why) if found.is_some() => Err(why),
                _ => match self.data.take_up_written(&inode, epoch, &found) {
                    // The lock's next holder has taken the file over, which needs no operator.
                    Err(Overtaken::Changed)
                        if fence.had_write_lock() && progress == Progress::Staged =>
                    {
                        Err(Overtaken::ChangedBeforeSync)
                    }
                    taken => taken,
                },
            };
            if matches!(
                taken,
                Err(Overtaken::ChangedBeforeSync | Overtaken::Unlocked)
            ) {
                self.kernel.stop_writers(inode.ino);
            }
            lost.extend(taken.err().map(|why| (inode.clone(), why)));
        }
        // Before anybody could commit it in the new session.
        for (inode, why) in &lost {
            self.data.give_over(inode, *why);
        }
        session.set_reopening(false);
        self.kernel.record_next_session(session);
        self.cx.session.store(Arc::new(session.clone()));
        self.cx.renewals.notify_waiters();
        for (inode, _) in &lost {
            self.data.settle(inode);
        }
        if fence.had_write_lock() {
            tracing::error!(
                "a write lock has ended with the session, so all files that its user had open for writing fail until they are closed"
            );
        }
        tracing::info!("resumed with a new session");
        self.data.unprotected.notify_one();
        Ok(())
    }

    /// Protects closed files before the adoption, which may wait for a flush that the bucket stalls.
    async fn reclaim_early(&self, session: &Session, fence: &Fence) {
        let last = self.cx.session();
        if session.seen().epoch == last.seen().epoch {
            let mut inos = self.deferred_files();
            inos.retain(|&ino| {
                let inode = self.cx.coherence.inodes.get(ino);
                inode.is_some_and(|it| fence.check(ino, it.state().data.progress()).is_ok())
            });
            self.reclaim(session, inos).await;
        }
    }

    /// Opens a file once more, for as long as it takes. Its delegation is reclaimed separately.
    async fn open_again(&self, session: &Session, ino: u64) -> Result<Reopened, ClientError> {
        loop {
            match reopen(session, ino, false).await {
                Ok(found) => return Ok(found),
                Err(error @ ClientError::SessionGone(_)) => return Err(error),
                Err(error) if self.cx.stop.is_cancelled() => return Err(error),
                Err(error) => self.cx.log_of(ino, move |path| {
                    tracing::warn!(path, %error, "cannot reopen an open file in the new session yet");
                }),
            }
            tokio::time::sleep(RENEW_PAUSE).await;
        }
    }
}
