//! Decides whether a cluster has a volume's newest history, and which history a moment belongs to.
//!
//! A [`Lineage`] is what buckets, backups and a fence store say about a volume. Every fact in it
//! stays true, so evidence can be merged in any order, and missing evidence never makes a cluster
//! look outdated. This module is pure, and [`evidence`] does its I/O. `docs/design/lineage.md`
//! explains the design.

mod adoption;
pub mod evidence;
mod moments;
mod standing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use heliofs_proto::ids::{Epoch, Position};
use heliofs_proto::v1;
use serde::{Deserialize, Serialize};

#[doc(hidden)]
pub use self::adoption::{Adoption, Candidate};
pub use self::moments::Holding;
pub use self::standing::{Claim, Dropped, Standing};
use crate::index::Point;

/// A bucket that an epoch's backup is written to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The uuid in the bucket's marker.
    pub uuid: String,
    /// Its address, for people.
    pub bucket: String,
    /// The volume had reached this sequence number when it chose the bucket. Of two places, the one
    /// with the higher number is current.
    #[serde(default)]
    seq: u64,
}

impl Place {
    fn new(uuid: &str, address: &str, seq: u64) -> Self {
        Self {
            uuid: uuid.to_owned(),
            // The query of an Azure address may be a SAS token.
            bucket: address.split('?').next().unwrap_or_default().to_owned(),
            seq,
        }
    }
}

/// The cluster that writes an epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Its id.
    pub cluster: u32,
    /// Its META-URL. Any mount can write to the bucket, so this address is never sent a token.
    pub url: String,
}

/// What is known about one epoch. Earlier releases recorded only its number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    owner: Option<Owner>,
    /// The epoch and the sequence number of the last commit that it inherited.
    fork: Option<(u32, u64)>,
    /// A time at which it had begun, in nanoseconds since 1970.
    began: Option<i64>,
    backup: Option<Place>,
}

impl Record {
    fn cluster(&self) -> Option<u32> {
        self.owner.as_ref().map(|owner| owner.cluster)
    }

    fn merge(&mut self, other: Self) {
        if matches!((self.cluster(), other.cluster()), (Some(a), Some(b)) if a != b) {
            // Two promotions that could not see each other. Every reader must choose the same one.
            if (other.began, other.cluster()) > (self.began, self.cluster()) {
                *self = other;
            }
            return;
        }
        self.owner = self.owner.take().or(other.owner);
        self.fork = self.fork.or(other.fork);
        self.began = self.began.into_iter().chain(other.began).min();
        let places = other.backup.into_iter().chain(self.backup.take());
        self.backup = places.max_by_key(|place| place.seq);
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    epochs: BTreeMap<u32, Record>,
    /// The newest commit of any backup.
    newest: Option<Point>,
    /// The volume has left its own bucket for this one.
    moved_to: Option<String>,
}

impl Lineage {
    /// What `owner` knows at `time` about the volume that it writes. `epochs` has the first position
    /// of each epoch, and `backup` is the bucket for the backup of the last one.
    pub fn of_writer(
        owner: Owner,
        epochs: &[v1::Position],
        time: i64,
        backup: &v1::StorageConfig,
    ) -> Self {
        let (mut lineage, mut parent) = (Self::default(), 0);
        for first in epochs.iter().filter(|first| first.epoch > 0) {
            lineage.record(first.epoch).fork = Some((parent, first.seq.saturating_sub(1)));
            parent = first.epoch;
        }
        let seq = epochs.last().map_or(0, |first| first.seq);
        let own = lineage.record(parent);
        own.owner = Some(owner);
        own.began = Some(time);
        own.backup = Some(Place::new(&backup.uuid, &backup.bucket, seq));
        lineage
    }

    fn record(&mut self, epoch: u32) -> &mut Record {
        self.epochs.entry(epoch).or_default()
    }

    /// Notes that an epoch has begun, and its owner unless one is known.
    pub fn saw_epoch(&mut self, epoch: u32, owner: Option<Owner>) {
        let record = self.record(epoch);
        record.owner = record.owner.take().or(owner);
    }

    /// Adds what another bucket or cluster knows. A move of that bucket is not one of this.
    pub fn merge(&mut self, other: Self) {
        for (epoch, record) in other.epochs {
            self.record(epoch).merge(record);
        }
        self.newest = self.newest.max(other.newest);
    }

    /// As [`Lineage::merge`], but `other` wins where two buckets have a backup of one epoch and no
    /// marker says which of them is current.
    pub fn prefer(&mut self, mut other: Self) {
        std::mem::swap(&mut self.epochs, &mut other.epochs);
        self.merge(other);
    }

    /// The latest epoch that is known to have begun. A new one must be higher.
    pub fn latest_epoch(&self) -> u32 {
        self.epochs.keys().next_back().copied().unwrap_or_default()
    }

    /// Whether the owner of this epoch has recorded it.
    pub(crate) fn describes(&self, epoch: u32) -> bool {
        self.epochs.get(&epoch).is_some_and(|it| it.began.is_some())
    }

    /// The newest commit of the backups that were read.
    pub fn newest(&self) -> Option<Point> {
        self.newest
    }

    /// Where the backup has continued, unless that is a bucket with one of these uuids.
    pub fn backup_outside(&self, uuids: &[&str]) -> Option<&Place> {
        let mut records = self.epochs.values().rev();
        let place = records.find_map(|record| record.backup.as_ref());
        place.filter(|place| !uuids.contains(&place.uuid.as_str()))
    }

    /// Whether the backup's newest history has grown from `position`.
    pub fn continues(&self, position: Position) -> bool {
        let mut ancestors = self.newest.iter().flat_map(|it| self.ancestry(it.position));
        ancestors.any(|it| it.epoch == position.epoch && it.seq >= position.seq)
    }

    /// `position` and the fork points that lead to it, the newest first.
    fn ancestry(&self, position: Position) -> impl Iterator<Item = Position> {
        std::iter::successors(Some(position), |child| {
            let (epoch, seq) = self.epochs.get(&child.epoch.0)?.fork?;
            let epoch = Epoch(epoch);
            (epoch < child.epoch).then_some(Position { epoch, seq })
        })
    }
}
