//! Adds the existing extents to the segment index, while the volumes are in use.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::tick::Ticks;
use meta_core::keys::{self, Tag};
use meta_core::{Corruption, View};
use rocksdb::WriteBatch;
use tokio_util::sync::CancellationToken;

use super::entry_of;
use crate::room::Room;
use crate::store::local;
use crate::store::state::{Generation, State};
use crate::store::view::{SnapshotView, failed};

/// Extents in one step. If the volume has changed meanwhile, commands wait while they are read
/// again from the cache.
pub(super) const PAGE: usize = 512;

/// How often the node looks for volumes without an index, and tries again after an error.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Runs on every node until `cancel`. Volumes take turns, and together use at most half a core.
pub(crate) async fn run(state: State, room: Room, cancel: CancellationToken) {
    let mut looks = Ticks::new(LOOK_EVERY);
    while cancel.run_until_cancelled(looks.tick()).await.is_some() {
        let (state, room, cancel) = (state.clone(), room.clone(), cancel.clone());
        let built = tokio::task::spawn_blocking(move || {
            let until = Instant::now() + LOOK_EVERY;
            let may_go_on = || !room.is_short() && !cancel.is_cancelled();
            let mut volumes: Vec<VolumeId> = state.memory().volumes.keys().copied().collect();
            while !volumes.is_empty() && Instant::now() < until {
                volumes.retain(|volume| may_go_on() && take_turn(&state, *volume));
            }
        });
        if let Err(error) = built.await {
            tracing::error!(%error, "building the segment index failed");
        }
    }
}

/// Returns whether the volume needs another turn.
fn take_turn(state: &State, volume: VolumeId) -> bool {
    let began = Instant::now();
    let has_worked = advance(state, volume).unwrap_or_else(|error| {
        tracing::warn!(volume = state.name(volume), %error, "cannot build the segment index");
        false
    });
    if has_worked {
        std::thread::sleep(began.elapsed().min(LOOK_EVERY));
    }
    has_worked
}

/// Takes one step, and returns whether there was one to take. Only one task may call this.
pub(super) fn advance(state: &State, volume: VolumeId) -> Result<bool, Corruption> {
    match Step::read(state, volume)? {
        Some(step) => step.write(state).map(|()| true),
        None => Ok(false),
    }
}

/// A page of extents. It is read without a lock, because that may wait for the disk.
pub(super) struct Step {
    volume: VolumeId,
    generation: Arc<Generation>,
    loaded: u64,
    /// Of the volume before the extents were read.
    position: Position,
    extents: Vec<(Bytes, Bytes)>,
}

impl Step {
    pub(super) fn read(state: &State, volume: VolumeId) -> Result<Option<Self>, Corruption> {
        let (generation, loaded, position) = match state.lock_volume(volume) {
            Some(known) => (state.generation(), known.loaded, known.digest.position),
            None => return Ok(None),
        };
        let extents = {
            let view = SnapshotView::new(&generation);
            let (first, end) = keys::tag_range(volume, Tag::Extent);
            let from = view
                .local()
                .get(&local::index_cursor(volume))?
                .unwrap_or(first);
            if from.is_empty() {
                return Ok(None);
            }
            view.scan(&from, &end, PAGE)?
        };
        Ok(Some(Self {
            volume,
            generation,
            loaded,
            position,
            extents,
        }))
    }

    pub(super) fn write(self, state: &State) -> Result<(), Corruption> {
        // Groups are applied, and received states switched to, under this lock.
        let Some(known) = state.lock_volume(self.volume) else {
            return Ok(());
        };
        if known.loaded != self.loaded || !Arc::ptr_eq(&self.generation, &state.generation()) {
            return Ok(());
        }
        let (now, family) = (state.view(), self.generation.local());
        let mut batch = WriteBatch::default();
        let is_unchanged = known.digest.position == self.position;
        for (key, value) in &self.extents {
            // A command that has removed or moved the extent since then has updated the index.
            if let Some(entry) = entry_of(key, value)
                && (is_unchanged
                    || now.get(key)?.and_then(|it| entry_of(key, &it)).as_ref() == Some(&entry))
            {
                batch.put_cf(family, entry, b"");
            }
        }
        let next = self.extents.get(PAGE - 1).map(|(key, _)| keys::after(key));
        batch.put_cf(
            family,
            local::index_cursor(self.volume),
            next.unwrap_or_default(),
        );
        self.generation.write(batch).map_err(failed)
    }
}
