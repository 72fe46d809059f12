//! What a volume's retention record means for its objects.

use crate::ids::{Epoch, Position, SegmentId, UnixNanos};
use crate::v1::{self, MirrorSlot, Moment, Retention};

impl MirrorSlot {
    /// What the slot of `dump --hold` reports as applied. It retains objects and needs no log.
    pub const HAS_ALL_LOG: v1::Position = v1::Position {
        epoch: 65_535,
        seq: u64::MAX,
    };

    /// Whether it is the slot of `dump --hold`.
    #[doc(hidden)]
    pub fn is_hold(&self) -> bool {
        self.applied == Some(Self::HAS_ALL_LOG)
    }

    /// Whether it is a hold from before a load, which has emptied the deletion queue.
    #[doc(hidden)]
    pub fn needs_unqueued(&self) -> bool {
        let [began, oldest] = [self.began, self.oldest].map(|it| it.map(Position::from));
        self.is_hold() && began > oldest
    }
}

impl Moment {
    /// A moment without a name.
    pub fn new(position: Position, time: UnixNanos) -> Self {
        Self {
            position: Some(position.into()),
            time: time.0,
            ..Self::default()
        }
    }

    /// Its position.
    pub fn at(&self) -> Position {
        self.position.map(Position::from).unwrap_or_default()
    }
}

impl v1::Command {
    /// Whether it sets the volume's time to its stamp, even if that is earlier.
    #[doc(hidden)]
    pub fn corrects_clock(&self) -> bool {
        let Some(v1::command::Op::Retain(retain)) = &self.op else {
            return false;
        };
        self.session == 0 && matches!(retain.change, Some(v1::retain::Change::CorrectClock(_)))
    }

    /// The volume's time after this command, as far as stamps tell. `before` is that of the
    /// previous command.
    #[doc(hidden)]
    pub fn time_after(&self, before: i64, stamp: i64) -> i64 {
        if self.corrects_clock() {
            stamp
        } else {
            before.max(stamp)
        }
    }
}

impl v1::ClockCorrection {
    /// Its position.
    #[doc(hidden)]
    pub fn at(&self) -> Position {
        self.position.map(Position::from).unwrap_or_default()
    }
}

impl Retention {
    /// The latest time at which the command at `position` can have happened, if it is stamped with
    /// `time`. Unlike the stamps, these times never fall from one position to the next.
    #[doc(hidden)]
    pub fn corrected_time(&self, position: Position, time: i64) -> i64 {
        let corrections = self.clock_corrections.iter();
        let later = corrections.filter(|it| it.at() > position);
        later.map(|it| it.time).fold(time, i64::min)
    }

    /// Objects that lose their last reference after this position must be kept.
    pub fn oldest(&self) -> Option<Position> {
        let moments = self.horizon.iter().chain(&self.holds);
        moments.map(Moment::at).min()
    }

    /// Whether an object must be kept that has no reference and is not in the deletion queue.
    ///
    /// The queue is local to a cluster. One that began to write in `epoch` does not know when the
    /// objects of earlier epochs were freed, only that it was before.
    pub fn may_need(&self, segment: SegmentId, epoch: Epoch) -> bool {
        segment.epoch() < epoch && self.oldest().is_some_and(|oldest| oldest.epoch < epoch)
    }

    /// Whether an id that the records do not know was given out in a history that a recovery has
    /// discarded.
    pub fn has_abandoned(&self, segment: SegmentId) -> bool {
        segment.epoch().0 < self.recovered_epoch
    }
}

impl v1::MirrorBackup {
    /// The set that is being written.
    #[doc(hidden)]
    pub fn open_set(&self) -> Option<&v1::BackupSet> {
        self.sets.last().filter(|set| set.ended == 0)
    }

    /// Whether the backup has a set open whenever the volume follows a source.
    #[doc(hidden)]
    pub fn is_on(&self) -> bool {
        !self.is_inherited && !self.is_removing
    }

    /// Objects that lose their last reference after this position must be kept.
    #[doc(hidden)]
    pub fn oldest(&self) -> Option<Position> {
        let horizon =
            |set: &v1::BackupSet| set.horizon.as_ref().map_or(Position::START, Moment::at);
        self.sets.iter().map(horizon).min()
    }

    /// Whether an object must be kept that has no reference and is not in the deletion queue.
    #[doc(hidden)]
    pub fn needs_unqueued(&self) -> bool {
        self.sets.iter().any(|set| set.horizon.is_none())
    }

    /// The backup in the form of an ordinary one, with the horizon of its open set.
    #[doc(hidden)]
    pub fn retention(&self) -> Retention {
        Retention {
            backup: self.settings.clone().filter(|_| !self.is_removing),
            horizon: self.open_set().and_then(|set| set.horizon.clone()),
            removing: self.is_removing,
            ..Retention::default()
        }
    }

    /// The volume's encryption, with every wrapped key that is kept.
    #[doc(hidden)]
    pub fn kept_encryption(&self) -> Option<v1::Encryption> {
        let keys = self.keys.iter().filter_map(|it| it.key.clone());
        Some(v1::Encryption {
            keys: keys.collect(),
            ..self.encryption.clone()?
        })
    }
}
