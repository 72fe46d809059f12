//! A mount goes on after it has lost its session.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::v1;
use meta_client::{ClientError, Session};

use super::{RENEW_PAUSE, Upkeep};
use crate::data::write::conflict::{Base, Overtaken};
use crate::errno::Errno;
use crate::inode::Trouble;

impl Upkeep {
    /// Goes on with a new session: changes of names that were answered are sent, and what is open or dirty here is opened there. Uncommitted data of files that nobody else changed
    /// since is uploaded and committed again, under new segment ids. Leases ended with the old session, so what others have written
    /// since stays, and ours is lost, or kept aside if it was staged: whoever syncs or opens such a file learns it. So did locks: files
    /// that were locked fail until they are closed, and what is uncommitted of them is lost.
    ///
    /// A planned promotion takes sessions along. One that ended between two epochs was fenced by a forced one: nothing of what was
    /// not committed goes into the later epoch, and who has a file open of which committed data is lost learns it, too.
    ///
    /// Errors: the new session ended meanwhile; nothing is lost by that.
    pub(super) async fn adopt(&self, session: &Session) -> Result<(), ClientError> {
        // First, and without a lock: files that are open here may be yet to be made, and calls that hold locks wait for that.
        self.outbox.send_in(session).await?;
        // Nobody opens or closes meanwhile: each handle is to be counted once.
        let _adoption = self.kernel.adoption.write().await;
        self.data.segment_ids.discard().await;
        let superseded = session.seen().epoch > self.cx.session().seen().epoch;
        let locked: HashSet<u64> = self.cx.session().locked().iter().map(|ino| ino.0).collect();
        for file in self.kernel.files.all() {
            if locked.contains(&file.inode.ino) {
                file.lose_lock();
            }
        }
        let mut lost = Vec::new();
        let mut set_back = Vec::new();
        for inode in self.cx.coherence.inodes.all() {
            // Not while a flush is under way under the old session.
            let _changing = inode.changing.lock().await;
            let (opens, base, dirty) = {
                let mut state = inode.lock();
                state.forget();
                let opens = state.handles + state.owed_releases;
                (opens, state.base, !state.pieces.is_empty())
            };
            let (mut now, mut gone) = (None, false);
            for _ in 0..opens {
                match self.open_again(session, inode.ino).await? {
                    // Only the answer to the first tells the file's version.
                    Some(opened) => now = now.or(Some(opened)),
                    None => gone = true,
                }
            }
            if gone {
                inode.lock().trouble = Some(Trouble::Lost(Errno::STALE));
            } else if opens > 0 {
                let mut state = inode.lock();
                if !session.has(state.changed_at) {
                    state.trouble = Some(Trouble::Superseded(Errno::STALE));
                    self.data.has_lost.store(true, Ordering::Relaxed);
                    set_back.push(inode.ino);
                }
            }
            if !dirty {
                continue;
            }
            if gone {
                lost.push((inode.clone(), Overtaken::Gone));
                continue;
            }
            if locked.contains(&inode.ino) {
                lost.push((inode.clone(), Overtaken::Unlocked));
                continue;
            }
            if superseded {
                lost.push((inode.clone(), Overtaken::Superseded));
                continue;
            }
            if now
                .as_ref()
                .is_some_and(|(opened, _)| !base.stands(opened, session.mount()))
            {
                lost.push((inode.clone(), Overtaken::Changed));
                continue;
            }
            let mut state = inode.lock();
            let bytes = state.pieces.bytes();
            self.cx.log_of(inode.ino, move |path| {
                tracing::info!(path, bytes, "what was written to a file is uploaded again");
            });
            state.batches.clear();
            state.pieces.unsend_all();
            state.retry = None;
            state.set_failure(None);
            state.base = now
                .and_then(|(opened, at)| Some(Base::of(&opened.attr?, at)))
                .unwrap_or(base);
            state.is_late = true;
        }
        // Before anybody could commit it in the new session.
        for (inode, why) in &lost {
            self.data.give_over(inode, *why);
        }
        self.cx.session.store(Arc::new(session.clone()));
        self.cx.renewals.notify_waiters();
        for (inode, _) in &lost {
            self.data.settle(inode);
        }
        tracing::info!("a new session goes on");
        for ino in set_back {
            self.cx.log_of(ino, move |path| {
                tracing::error!(
                    ino,
                    path,
                    "what was stored of this open file is lost: the volume goes on without it"
                );
            });
        }
        Ok(())
    }

    /// Opens a file once more, for as long as it takes. `None`: it is gone.
    ///
    /// Without its write lease: a recall would be answered in the old session, and two mounts that adopt at the same time could
    /// wait for each other. What is dirty is stored at once, staged data only over what it was staged over.
    async fn open_again(
        &self,
        session: &Session,
        ino: u64,
    ) -> Result<Option<(v1::Opened, Position)>, ClientError> {
        loop {
            match session.open(Ino(ino), 0, false).await {
                Ok(opened) => return Ok(Some(opened)),
                Err(ClientError::Verdict(FsError::Stale | FsError::NotFound)) => return Ok(None),
                Err(error @ ClientError::SessionGone(_)) => return Err(error),
                Err(error) if self.cx.stop.is_cancelled() => return Err(error),
                Err(error) => self.cx.log_of(ino, move |path| {
                    tracing::warn!(path, %error, "an open file could not be opened again yet");
                }),
            }
            tokio::time::sleep(RENEW_PAUSE).await;
        }
    }
}
