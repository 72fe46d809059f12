//! Applies a record of the retention clock.

use heliofs_proto::ids::{UnixNanos, VolumeId};
use heliofs_proto::v1;
use prost::Message;

use super::{Answer, ApplyError, Group};
use crate::clock::STEP_MAX;
use crate::replies::LocalReply;
use crate::store::local;

/// Bounds the work of one record. The next ones do the rest.
const REDATED_MAX: usize = 10_000;

impl Group<'_, '_> {
    /// Also gives the time `now` to queued deletions that a wrong clock has dated in the future.
    pub(super) fn record_clock(&mut self, now: UnixNanos, clock: v1::RetentionClock) -> Answer {
        self.put_local(local::CLOCK, &clock.encode_to_vec());
        if self.memory.clock.replace(clock).is_none() {
            tracing::info!("started the retention clock");
        }
        self.clock_changed = true;
        let volumes: Vec<VolumeId> = self.memory.volumes.keys().copied().collect();
        let mut left = REDATED_MAX;
        for volume in volumes {
            // The database does not show what this group has changed.
            if !self.queues_changed.contains(&volume) && !self.swapped.contains(&volume) {
                left -= self.redate_deletions(volume, now, left)?;
            }
        }
        Ok(LocalReply::Done)
    }

    /// Returns the number of entries, which is at most `count_max`.
    fn redate_deletions(
        &mut self,
        volume: VolumeId,
        now: UnixNanos,
        count_max: usize,
    ) -> Result<usize, ApplyError> {
        let (_, from) = local::deletions_before(volume, UnixNanos(now.0.saturating_add(STEP_MAX)));
        let (_, to) = local::all_deletions(volume);
        let (generation, mut count) = (self.generation, 0);
        for item in generation.local_range((from, to)).take(count_max) {
            let (former, freed) = item.map_err(ApplyError::Write)?;
            if let Some(segment) = local::deletion_segment(&former) {
                self.delete_local(&former);
                self.put_deletion(volume, segment, now, &freed);
            }
            count += 1;
        }
        Ok(count)
    }
}
