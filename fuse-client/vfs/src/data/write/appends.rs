//! Commits small synced writes inline, and decides when they move to a segment.
//!
//! A log or a database journal syncs a few bytes at a time. Committing them inline costs one round
//! of the cluster instead of an upload and that round. The writer moves them later, many at a time.
//! If it crashes first, the mount that compacts the volume finds them in the cluster's index.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use heliofs_proto::limits::{
    COMMIT_EXTENTS_MAX, INLINE_BYTES_MAX, INLINE_FILE_CHARGE_MAX, inline_charge,
};
use heliofs_proto::v1;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::inline::InlinePolicy;
use super::upload::Uploader;
use crate::buffer::batches::Upload;
use crate::buffer::pieces::SentPiece;
use crate::compact::{CompactError, Compactor};
use crate::context::Context;
use crate::data::storage::Storage;
use crate::inode::{Inode, InodeState};

/// The most that one sync commits inline. This covers a few pages of a database's log. Larger
/// writes would load the Raft log and every mirror's changelog with data.
const SYNC_BYTES_MAX: u64 = 32 << 10;

/// A file's appends move at this charge. The rest of its limit takes the appends that arrive
/// during the upload.
const MOVE_AT_CHARGE: u64 = INLINE_FILE_CHARGE_MAX / 4;

/// Appends move at this age at the latest, so a slow log costs one object in this time.
const MOVE_AT_AGE: Duration = Duration::from_secs(10);

/// How often the ages are checked, and the pause after a move has failed.
const TICK: Duration = Duration::from_secs(1);

/// How long an unmount waits for the last move. The data is durable without it.
const LAST_MOVE_WAIT: Duration = Duration::from_secs(2);

/// The inline appends that this client has committed to one file and has not moved yet.
#[derive(Clone, Copy, Debug)]
struct Pending {
    charge: u64,
    since: Instant,
    /// The cluster has rejected an append, so syncs upload until the next move has succeeded.
    is_full: bool,
}

/// The files with pending appends.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    files: Mutex<BTreeMap<u64, Pending>>,
    changed: Notify,
}

impl Appends {
    /// Notes the inline appends among extents that were committed.
    pub(super) fn committed(&self, ino: u64, extents: &[v1::Extent]) {
        let inline = extents.iter().filter(|extent| extent.segment == 0);
        let charge: u64 = inline.map(|it| inline_charge(it.offset, it.length)).sum();
        if charge > 0 {
            self.update(ino, |pending| pending.charge += charge);
        }
    }

    /// Notes that the file or the volume is at its limit.
    pub(super) fn rejected(&self, ino: u64) {
        self.update(ino, |pending| pending.is_full = true);
    }

    fn update(&self, ino: u64, change: impl FnOnce(&mut Pending)) {
        let mut files = self.files.lock();
        let is_first = files.is_empty();
        let pending = files.entry(ino).or_insert_with(|| Pending {
            charge: 0,
            since: Instant::now(),
            is_full: false,
        });
        change(pending);
        if is_first || pending.is_urgent() {
            self.changed.notify_one();
        }
    }

    fn is_full(&self, ino: u64) -> bool {
        self.files.lock().get(&ino).is_some_and(|it| it.is_full)
    }

    /// The files whose appends are urgent or at least `age` old, with their charges.
    fn due(&self, age: Duration) -> Vec<(u64, u64)> {
        let files = self.files.lock();
        let due = files.iter();
        due.filter(|(_, it)| it.is_urgent() || it.since.elapsed() >= age)
            .map(|(ino, it)| (*ino, it.charge))
            .collect()
    }

    /// Forgets a charge that [`Self::due`] has returned. Later appends stay pending.
    fn moved(&self, ino: u64, charge: u64) {
        let mut files = self.files.lock();
        if let Some(pending) = files.remove(&ino)
            && pending.charge > charge
        {
            let rest = Pending {
                charge: pending.charge - charge,
                since: Instant::now(),
                is_full: false,
            };
            files.insert(ino, rest);
        }
    }
}

impl Pending {
    fn is_urgent(&self) -> bool {
        self.is_full || self.charge >= MOVE_AT_CHARGE
    }
}

/// See the module.
pub(crate) struct Appender {
    cx: Arc<Context>,
    storage: Arc<Storage>,
    inline: Arc<InlinePolicy>,
    uploader: Arc<Uploader>,
    pub(super) appends: Appends,
}

impl Appender {
    pub(crate) fn new(
        cx: &Arc<Context>,
        storage: &Arc<Storage>,
        inline: &Arc<InlinePolicy>,
        uploader: &Arc<Uploader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            storage: storage.clone(),
            inline: inline.clone(),
            uploader: uploader.clone(),
            appends: Appends::default(),
        })
    }

    /// Called before the flush of a sync. If the file looks like a log and little has been written,
    /// this seals the data so that the flush commits it inline.
    pub(crate) fn seal_small_sync(&self, inode: &Inode) {
        let state = &mut *inode.lock();
        if state.pieces.is_empty() {
            return;
        }
        // A file that is written once gains nothing from a detour through the metadata.
        let is_log = inode.was_synced.swap(true, Ordering::Relaxed) || state.extends_content();
        let is_small = state.pieces.bytes() <= SYNC_BYTES_MAX;
        // After a failed upload, the sync must find out whether the bucket works again.
        let is_healthy = state.trouble.is_none() && !self.appends.is_full(inode.ino);
        // Recovery from staged records recognizes its own commits by their segments.
        let is_staged = self.storage.stages() || !state.records.is_empty();
        if is_log && is_small && is_healthy && !is_staged && self.inline.may_append_inline() {
            state.seal_inline();
        }
    }

    /// Moves this client's appends when they are due. Never returns, and retries after an error.
    pub(crate) async fn run_append_mover(self: Arc<Self>) {
        let appends = &self.appends;
        loop {
            if appends.files.lock().is_empty() {
                appends.changed.notified().await;
            }
            if let Err(error) = self.move_appends(MOVE_AT_AGE).await {
                // The store and the session log the cause of an outage themselves.
                tracing::debug!(%error, "cannot move inline appends to the bucket yet");
                tokio::time::sleep(TICK).await;
            }
            tokio::select! {
                () = appends.changed.notified() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
    }

    /// Moves all of this client's appends before it stops, unless that takes long.
    pub(crate) async fn move_last_appends(&self) {
        let moved = tokio::time::timeout(LAST_MOVE_WAIT, self.move_appends(Duration::ZERO)).await;
        if !matches!(moved, Ok(Ok(()))) {
            tracing::info!("the last synced writes stay inline until the next compaction");
        }
    }

    async fn move_appends(&self, age: Duration) -> Result<(), CompactError> {
        let due = self.appends.due(age);
        if due.is_empty() {
            return Ok(());
        }
        let inos: Vec<u64> = due.iter().map(|(ino, _)| *ino).collect();
        let (session, store) = (self.cx.session(), self.storage.store());
        let compactor = Compactor {
            session: &session,
            store: &store,
            ids: &self.uploader.segment_ids,
            segment_bytes: self.cx.options.segment_bytes,
            bytes_per_second: 0,
            leased: Some(&|| Arc::ptr_eq(&store, &self.storage.store())),
        };
        compactor.move_inline(&inos).await?;
        for (ino, charge) in due {
            self.appends.moved(ino, charge);
            // The cached extents contain every byte that was appended while the file has been open.
            if let Some(inode) = self.cx.coherence.inodes.get(ino)
                && let Some(content) = &mut inode.lock().content
            {
                content.extents.clear();
            }
        }
        Ok(())
    }
}

impl InodeState {
    /// Whether the file has committed content, and the uncommitted data makes it longer.
    fn extends_content(&self) -> bool {
        let committed = self.content.as_ref().map_or(self.size_hint, |it| it.size);
        committed > 0 && self.pieces.end() > committed
    }

    /// Seals the unsent data in batches that each fit into an inline extent. The buffer is cut at
    /// the same places, so a commit that has only some of the extents leaves the others buffered.
    fn seal_inline(&mut self) {
        let (bytes_max, pieces) = (INLINE_BYTES_MAX as u64, &mut self.pieces);
        let next_batch = || self.batches.next_number();
        for (number, frames) in pieces.freeze(bytes_max, COMMIT_EXTENTS_MAX, false, next_batch) {
            let extents = SentPiece::of_frames(number, &frames);
            let upload = Upload::Inline(Arc::new(frames));
            self.batches.seal(number, extents, upload);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inline(offset: u64, length: u64) -> [v1::Extent; 1] {
        [v1::Extent {
            offset,
            length,
            ..v1::Extent::default()
        }]
    }

    #[test]
    fn bytes_stay_buffered_until_their_own_extent_is_committed() {
        let mut state = InodeState::default();
        for scattered in 0..95 {
            state.pieces.write(2 * scattered, b"x", 1 << 20);
        }
        state.pieces.write(10_000, &[7; 8192], 1 << 20);
        state.seal_inline();
        let mut left = 95 + 8192;
        for (number, _) in state.batches.begin_commit(u64::MAX) {
            for extent in state.batches.pieces(number) {
                assert!(extent.length <= INLINE_BYTES_MAX as u64);
                state.pieces.commit(number, &[extent]);
                left -= extent.length;
                assert_eq!(state.pieces.bytes(), left);
            }
        }
        assert_eq!(left, 0);
    }

    #[test]
    fn a_small_file_has_nothing_to_move() {
        let appends = Appends::default();
        appends.committed(7, &inline(0, 4096));
        assert_eq!(appends.due(Duration::ZERO), []);
    }

    #[test]
    fn appends_that_arrive_during_a_move_stay_pending() {
        let appends = Appends::default();
        appends.committed(7, &inline(5000, 100));
        assert_eq!(appends.due(Duration::MAX), []);
        let due = appends.due(Duration::ZERO);
        appends.committed(7, &inline(5100, 30));
        appends.moved(7, due[0].1);
        assert_eq!(appends.due(Duration::ZERO), [(7, inline_charge(5100, 30))]);
    }

    #[test]
    fn a_rejected_file_uploads_until_it_has_been_moved() {
        let appends = Appends::default();
        appends.rejected(7);
        assert!(appends.is_full(7));
        assert_eq!(appends.due(Duration::MAX), [(7, 0)]);
        appends.moved(7, 0);
        assert!(!appends.is_full(7));
    }
}
