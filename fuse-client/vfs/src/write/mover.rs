//! Moves the data that this client has committed inline to the bucket.
//!
//! The client remembers only which files it has written, and reads the data back from the cluster,
//! so whatever was overwritten or removed meanwhile is never uploaded. If the client crashes first,
//! the mount that compacts the volume finds the data in the cluster's index.

mod schedule;

use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::feature::Feature;
use heliofs_proto::v1;
use parking_lot::Mutex;
use tokio::sync::Notify;

use self::schedule::{MOVE_AT_AGE, Schedule};
use super::inline::InlinePolicy;
use super::upload::Uploader;
use crate::context::Context;
use crate::context::storage::Storage;
use crate::upkeep::compact::inline::Listing;
use crate::upkeep::compact::{CompactError, Compactor};

/// How often the ages are checked, and the first pause after a move has failed.
const TICK: Duration = Duration::from_secs(1);

/// How long the last move may go without a finished upload. The data is durable without it.
const LAST_MOVE_WAIT: Duration = Duration::from_secs(3);

/// See the module.
pub(crate) struct Mover {
    cx: Arc<Context>,
    storage: Arc<Storage>,
    uploader: Arc<Uploader>,
    inline: Arc<InlinePolicy>,
    schedule: Mutex<Schedule>,
    changed: Notify,
    /// Held during a move, so that the last one does not upload the same data again.
    turn: tokio::sync::Mutex<()>,
}

impl Mover {
    pub(crate) fn new(
        cx: &Arc<Context>,
        storage: &Arc<Storage>,
        uploader: &Arc<Uploader>,
        inline: &Arc<InlinePolicy>,
    ) -> Arc<Self> {
        Arc::new(Self {
            cx: cx.clone(),
            storage: storage.clone(),
            uploader: uploader.clone(),
            inline: inline.clone(),
            schedule: Mutex::default(),
            changed: Notify::new(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Notes the extents of a commit that the cluster has applied.
    pub(crate) fn committed(&self, ino: u64, extents: &[v1::Extent]) {
        let mut schedule = self.schedule.lock();
        if self.inline.has_feature_version(Feature::KeptInline) {
            schedule.feature_version = Feature::KeptInline.version();
        }
        if schedule.committed(ino, extents, Instant::now()) {
            self.changed.notify_one();
        }
    }

    /// Notes that the file or the volume is at its limit.
    pub(crate) fn rejected(&self, ino: u64) {
        self.schedule.lock().rejected(ino, Instant::now());
        self.changed.notify_one();
    }

    /// Whether the file's data must be uploaded until a move has succeeded.
    pub(crate) fn is_full(&self, ino: u64) -> bool {
        self.schedule.lock().is_full(ino)
    }

    /// Moves data when it is due. Never returns, and retries after an error.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut pause = TICK;
        loop {
            if self.schedule.lock().is_empty() {
                self.changed.notified().await;
            }
            if let Err(error) = self.move_due(MOVE_AT_AGE).await {
                // The store and the session log the cause of an outage themselves.
                tracing::debug!(%error, "cannot move inline data to the bucket yet");
                // Each attempt reads the data from the leader again.
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MOVE_AT_AGE);
                continue;
            }
            pause = TICK;
            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep(TICK) => {}
            }
        }
    }

    /// Moves all of this client's data before it stops, unless that makes no progress.
    pub(crate) async fn move_last(&self) {
        let all = self.move_due(Duration::ZERO);
        let moved = self.storage.while_data_moves(LAST_MOVE_WAIT, all).await;
        if !matches!(moved, Some(Ok(()))) {
            tracing::info!("the last synced writes stay inline until the next compaction");
        }
    }

    async fn move_due(&self, age: Duration) -> Result<(), CompactError> {
        let _turn = self.turn.lock().await;
        let mut round = self.schedule.lock().begin(age, Instant::now());
        let inos = round.inos();
        if inos.is_empty() {
            return Ok(());
        }
        let (session, store) = (self.cx.session(), self.storage.store());
        let inodes = &self.cx.coherence.inodes;
        let mut listing = Listing::of_files(&session, &inos).await?;
        // The leader is about to delete the others, unless another client has them open.
        let files = &mut listing.files;
        files.retain(|file| !file.unlinked || inodes.get(file.ino).is_some());
        self.schedule.lock().choose(&mut round, files);
        let compactor = Compactor {
            session: &session,
            store: &store,
            ids: &self.uploader.segment_ids,
            segment_bytes: self.cx.options.segment_bytes,
            bytes_per_second: 0,
            leased: Some(&|| Arc::ptr_eq(&store, &self.storage.store())),
        };
        compactor.move_inline(listing).await?;
        self.schedule.lock().finish(&round);
        for ino in round.inos() {
            // The cached extents contain every byte that was committed inline since the open.
            if let Some(inode) = inodes.get(ino)
                && let Some(content) = &mut inode.state().content
            {
                content.extents.clear();
            }
        }
        Ok(())
    }
}
