//! The state of the backups that this node writes, for status calls and metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::{Epoch, Position, VolumeId};
use heliofs_proto::v1;
use meta_leader::clock::now;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::sessions::attach::Delay;
use crate::store::State;

/// Counting reads the whole deletion queue. A result is reused for this many times as long as that
/// took, so that frequent status calls use at most a hundredth of a core.
const COUNT_REUSE: u32 = 100;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Board {
    /// Each writer's progress, and the epoch that it backs up.
    progress: Arc<Mutex<BTreeMap<VolumeId, (Epoch, v1::BackupProgress)>>>,
    /// Retained bytes, and until when that count is reused.
    retained: Arc<Mutex<BTreeMap<VolumeId, (u64, Instant)>>>,
    requests: watch::Sender<()>,
    /// Held while a verification is compared with the recorded one and replaces it.
    pub(crate) recording: Arc<tokio::sync::Mutex<()>>,
    pub(crate) delay: Delay,
}

impl Board {
    pub(crate) fn publish(&self, volume: VolumeId, progress: Option<(Epoch, v1::BackupProgress)>) {
        match progress {
            Some(progress) => drop(self.progress.lock().insert(volume, progress)),
            None => {
                self.progress.lock().remove(&volume);
                self.retained.lock().remove(&volume);
            }
        }
    }

    /// The progress in the volume's current epoch. After a recovery in place, the writer of the
    /// former epoch runs until it is replaced, and neither its failures nor its uploads count.
    pub(crate) fn progress(&self, state: &State, volume: VolumeId) -> Option<v1::BackupProgress> {
        let (epoch, mut progress) = self.progress.lock().get(&volume).cloned()?;
        let asked = now();
        let head = state.position(volume).filter(|head| head.epoch == epoch)?;
        // The backup of an idle volume is current without writing anything. A mirror may be behind.
        if progress.uploaded.map(Position::from) == Some(head) && state.open_set(volume).is_none() {
            progress.recovery_point = asked;
        }
        Some(progress)
    }

    pub(crate) fn request(&self) {
        self.requests.send_replace(());
    }

    pub(crate) fn requests(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    /// The last result of [`Board::count_retained`].
    pub(crate) fn retained(&self, volume: VolumeId) -> u64 {
        self.retained.lock().get(&volume).map_or(0, |it| it.0)
    }

    pub(crate) async fn count_retained(
        &self,
        state: &State,
        volume: VolumeId,
    ) -> std::io::Result<u64> {
        let began = Instant::now();
        let known = self.retained.lock().get(&volume).copied();
        if let Some((bytes, _)) = known.filter(|(_, until)| began < *until) {
            return Ok(bytes);
        }
        let state = state.clone();
        let count = move || {
            let began = Instant::now();
            let bytes = state.retained_bytes(volume)?;
            std::io::Result::Ok((bytes, began + COUNT_REUSE * began.elapsed()))
        };
        let counted = tokio::task::spawn_blocking(count).await??;
        self.retained.lock().insert(volume, counted);
        Ok(counted.0)
    }
}
