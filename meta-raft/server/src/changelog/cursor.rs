//! Reads a volume's changelog inside the node, in batches and only when asked.
//!
//! A backup uploads about once a second. Unlike a stream, a cursor costs nothing in between, and it
//! needs no replication slot: if the log is trimmed under it, the backup takes a checkpoint.

use heliofs_proto::ids::{Position, VolumeId};
use heliofs_proto::v1;
use prost::Message;

use super::READ_BYTES;
use super::projection::{Found, Projection};
use crate::context::NodeContext;
use crate::raft::purge::LogHold;
use crate::store::local::Place;
use crate::store::{LogStore, State};

/// Why a cursor cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum CursorError {
    /// The entries are gone, so there is a gap.
    #[error("the log no longer reaches back to position {0}")]
    Trimmed(Position),
    /// The volume was destroyed or reloaded, or the log cannot be read.
    #[error("cannot read the changelog: {0}")]
    Failed(String),
}

fn failed(why: impl ToString) -> CursorError {
    CursorError::Failed(why.to_string())
}

/// Consecutive entries whose objects are all in the bucket.
#[derive(Debug, Default)]
pub struct Batch {
    /// It may be empty.
    pub entries: Vec<v1::ChangelogEntry>,
    /// The digest after these entries, if they are all that was applied when the read began.
    pub digest: Option<v1::Beat>,
}

/// See the module.
pub struct Cursor {
    state: State,
    log: LogStore,
    hold: LogHold,
    next_index: u64,
    projection: Projection,
    /// The last position that was returned.
    position: Position,
    /// Entries that were read and wait for their objects.
    found: Found,
    found_bytes: usize,
}

impl Cursor {
    pub(crate) fn open(
        node: &NodeContext,
        volume: VolumeId,
        after: Option<Position>,
    ) -> Result<Self, CursorError> {
        let state = &node.state;
        let next = state.next_place(volume);
        let next = next.ok_or_else(|| failed("the volume does not exist"))?;
        let position = after.unwrap_or(before(next));
        let place = match position == before(next) {
            true => Some(next),
            false => state.place(volume, position.seq + 1).map_err(failed)?,
        };
        let purged = node.log.purged().map(|purged| purged.index);
        let place = place.filter(|place| purged.is_none_or(|purged| place.index > purged));
        let place = place.ok_or(CursorError::Trimmed(position))?;
        Ok(Self {
            state: state.clone(),
            log: node.log.clone(),
            hold: node.log_holds.hold(place.index),
            next_index: place.index,
            projection: Projection::new(volume, state.name(volume), place, position),
            position,
            found: Found::default(),
            found_bytes: 0,
        })
    }

    /// The position of the last entry that was returned, or the one that the cursor began after.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the next entries, up to about `bytes_max` of them.
    pub async fn read(&mut self, bytes_max: usize) -> Result<Batch, CursorError> {
        let volume = self.projection.volume;
        let tip = self.state.tip(volume);
        let (next, beat) = tip.ok_or_else(|| failed("the volume does not exist"))?;
        if before(next) == self.projection.last() {
            // The entries in between are those of other volumes.
            let name = self.state.name(volume);
            self.projection = Projection::new(volume, name, next, before(next));
            self.next_index = next.index;
        }
        while self.next_index < next.index && self.found_bytes < bytes_max {
            self.read_log(next.index).await?;
        }
        self.hold.advance(self.next_index);
        let dirty = self.state.unstored_since(volume).map_err(failed)?;
        let at = |entry: &v1::ChangelogEntry| entry.position.map(Position::from);
        let waiting = &mut self.found.entries;
        let ready = waiting.partition_point(|entry| dirty.is_none() || at(entry) < dirty);
        let rest = waiting.split_off(ready);
        let entries = std::mem::replace(waiting, rest);
        self.found_bytes = waiting.iter().map(Message::encoded_len).sum();
        self.position = entries.last().and_then(at).unwrap_or(self.position);
        Ok(Batch {
            entries,
            digest: (self.position == before(next)).then_some(beat),
        })
    }

    async fn read_log(&mut self, end: u64) -> Result<(), CursorError> {
        let entries = self.log.read(self.next_index, end, READ_BYTES).await;
        let entries = entries.map_err(failed)?;
        if entries.first().map(|entry| entry.log_id.index) != Some(self.next_index) {
            return Err(CursorError::Trimmed(self.projection.last()));
        }
        let known = self.found.entries.len();
        self.projection.loaded = self.state.loaded(self.projection.volume);
        for entry in entries {
            let projected = self.projection.entry(&entry, &mut self.found);
            projected.map_err(|status| failed(status.message()))?;
            self.next_index = entry.log_id.index + 1;
        }
        self.found.digests.clear();
        let new = self.found.entries[known..].iter();
        self.found_bytes += new.map(Message::encoded_len).sum::<usize>();
        match self.projection.destroyed || self.projection.reloaded {
            true => Err(failed("the volume was destroyed or loaded again")),
            false => Ok(()),
        }
    }
}

/// The position of the command before the one at `place`.
fn before(place: Place) -> Position {
    Position {
        epoch: place.epoch,
        seq: place.seq - 1,
    }
}
