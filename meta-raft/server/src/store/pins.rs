//! Records of a volume held as they were at one position, for readers that want what the region's own bucket has all of.
//!
//! All nodes of a cluster hold the same positions, those at which an entry of the log says so: which of them is complete follows
//! from the log, too. So whoever leads next shows nothing older than what was shown before.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::{Position, UnixNanos, VolumeId};
use meta_core::{Corruption, View, query};
use meta_leader::Pinned;
use self_cell::self_cell;

use super::copy_state::wants_target;
use super::state::{Generation, State};
use super::view::SnapshotView;

self_cell!(
    /// A snapshot, and the database that it is of.
    struct Held {
        owner: Arc<Generation>,
        #[covariant]
        dependent: SnapshotView,
    }
);

/// The records of one volume at one position.
pub struct Pin {
    held: Held,
    /// Of the volume.
    pub position: Position,
    /// Which load of a mirror it is of; 0: it is none.
    pub(super) load: u64,
    /// When it was held, or found complete.
    since: Instant,
}

impl std::fmt::Debug for Pin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Pin({})", self.position)
    }
}

impl Pin {
    /// The records of a state as they are now.
    pub(super) fn new(generation: Arc<Generation>, position: Position, load: u64) -> Self {
        let held = Held::new(generation, |generation| SnapshotView::new(generation));
        Self {
            held,
            position,
            load,
            since: Instant::now(),
        }
    }

    /// As found complete, or read, at this position.
    pub(super) fn at(self, position: Position) -> Self {
        Self {
            position,
            since: Instant::now(),
            ..self
        }
    }

    /// The records.
    pub fn view(&self) -> &SnapshotView<'_> {
        self.held.borrow_dependent()
    }
}

impl Pinned for Pin {
    fn position(&self) -> Position {
        self.position
    }

    fn view(&self) -> &dyn View {
        Self::view(self)
    }
}

/// Positions of one volume that wait to be complete. When copying is far behind, the newest is as old as the oldest took to be
/// copied.
const WAITING_MAX: usize = 8;

/// What is held of one volume.
#[derive(Default)]
pub(super) struct Line {
    /// In order of their positions.
    waiting: VecDeque<Pin>,
    /// The newest that was found complete.
    pub complete: Option<Arc<Pin>>,
    /// The position of which the records are kept on disk, too.
    pub kept: Option<Position>,
    /// That is not tried again before.
    pub rests_until: Option<Instant>,
}

impl Line {
    fn newest(&self) -> Option<Position> {
        let newest = self.waiting.back().or(self.complete.as_deref());
        newest.map(|pin| pin.position)
    }

    /// What was kept on disk.
    pub(super) fn of(kept: Pin) -> Self {
        Self {
            kept: Some(kept.position),
            complete: Some(Arc::new(kept)),
            ..Self::default()
        }
    }

    /// What is complete, if nothing later has become so for this long, though it waits to be.
    pub(super) fn standing(&self, least: Duration) -> Option<&Arc<Pin>> {
        let stands = |pin: &&Arc<Pin>| !self.waiting.is_empty() && pin.since.elapsed() >= least;
        self.complete.as_ref().filter(stands)
    }
}

/// What is held of all volumes.
pub(super) type Pins = BTreeMap<VolumeId, Line>;

/// Whether the region's bucket has everything that a pinned position refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Completeness {
    /// It has.
    Complete,
    /// Something is to be copied.
    Lacking,
    /// Something was removed before it was copied, or nobody watches the position any more.
    Never,
}

impl State {
    /// Holds the records as they are now, for a copy. `None`: the volume is gone.
    pub(crate) fn pin_view(&self, volume: VolumeId) -> Result<Option<Pin>, Corruption> {
        let pin = Pin::new(self.generation(), Position::START, 0);
        let head = query::head(pin.view(), volume)?;
        Ok(head.map(|head| pin.at(head.position)))
    }

    /// Holds the records as they are now, and watches from now on whether all that they refer to is copied. `None`: the volume
    /// has one bucket, is being loaded, or is at `known`.
    fn pin(&self, volume: VolumeId, known: Option<Position>) -> Option<Pin> {
        // Groups are applied, and received states switched to, under this lock.
        let mut of = self.lock_volume(volume)?;
        let position = of.digest.position;
        of.record.second.as_ref()?;
        if of.is_loading() || of.is_on_demand() || known >= Some(position) {
            return None;
        }
        of.watched.insert(position, true);
        Some(Pin::new(self.generation(), position, of.load()))
    }

    /// Whether all that a pinned position refers to is in the region's bucket.
    fn completeness(&self, volume: VolumeId, position: Position) -> std::io::Result<Completeness> {
        // The oldest first: what is freed afterwards is noted with the position.
        let oldest = self.pending(volume, 1)?.first().map(|(since, _)| *since);
        let Some(known) = self.lock_volume(volume) else {
            return Ok(Completeness::Never);
        };
        let copies = &known.copies;
        Ok(match known.watched.get(&position) {
            None | Some(false) => Completeness::Never,
            Some(true) if copies.walk != 0 && copies.first_walk => Completeness::Lacking,
            Some(true) if oldest.is_some_and(|since| since <= position) => Completeness::Lacking,
            Some(true) => Completeness::Complete,
        })
    }

    /// Nobody asks for this position any more.
    fn unwatch(&self, volume: VolumeId, position: Position) {
        if let Some(mut known) = self.lock_volume(volume) {
            known.watched.remove(&position);
        }
    }

    /// Holds the records as they are now: the log says so. For the apply task, between two groups.
    pub fn hold_pin(&self, volume: VolumeId) -> std::io::Result<()> {
        let is_full = |line: &Line| line.waiting.len() >= WAITING_MAX;
        if self.pins().get(&volume).is_some_and(is_full) {
            self.advance_pins(volume)?;
        }
        let newest = self.pins().get(&volume).and_then(Line::newest);
        let Some(pin) = self.pin(volume, newest) else {
            return Ok(());
        };
        let target = self.copy_state(volume).and_then(|state| state.target);
        let target = target.map(Position::from);
        let mut pins = self.pins();
        let waiting = &mut pins.entry(volume).or_default().waiting;
        let mut given_up = None;
        if waiting.len() >= WAITING_MAX {
            let newest = waiting.iter().rposition(|pin| Some(pin.position) != target);
            given_up = newest.and_then(|newest| waiting.remove(newest));
        }
        waiting.push_back(pin);
        drop(pins);
        if let Some(pin) = given_up {
            self.unwatch(volume, pin.position);
        }
        Ok(())
    }

    /// Whether a leader should have another position held: there is a newer one, and not too many wait; or one is to be named that
    /// is complete next.
    pub fn wants_pin(&self, volume: VolumeId, now: UnixNanos) -> bool {
        let (head, wants_target) = {
            let Some(known) = self.lock_volume(volume) else {
                return false;
            };
            let head = known.digest.position;
            (head, wants_target(&known.copies, head, now))
        };
        let pins = self.pins();
        let Some(line) = pins.get(&volume) else {
            return true;
        };
        wants_target || (line.waiting.len() < WAITING_MAX && line.newest() < Some(head))
    }

    /// Lets go of what is not needed any more; the newest position that is complete.
    pub fn advance_pins(&self, volume: VolumeId) -> std::io::Result<Option<Arc<Pin>>> {
        // The load of the records, and the oldest one whose positions are of the same history; what readers were shown last.
        let (loads, shown) = {
            let known = self.lock_volume(volume);
            let of = known
                .as_ref()
                .filter(|of| of.record.second.is_some() && !of.is_on_demand());
            let loads = of.map(|of| {
                let mirror = of.record.mirror.as_ref();
                mirror.map_or((0, 0), |mirror| (mirror.load, mirror.history_since))
            });
            (loads, of.and_then(|of| of.copies.shown).map(Position::from))
        };
        let mut gone = Vec::new();
        let mut pins = self.pins();
        let Some(line) = pins.get_mut(&volume) else {
            return Ok(None);
        };
        let load = loads.map(|(load, _)| load);
        // Of another history, or of a volume that has one bucket.
        line.complete.take_if(|pin| {
            !loads.is_some_and(|(load, since)| since <= pin.load && pin.load <= load)
        });
        while let Some(oldest) = line.waiting.front() {
            let found = match Some(oldest.load) == load {
                true => self.completeness(volume, oldest.position)?,
                false => Completeness::Never,
            };
            if found == Completeness::Lacking {
                break;
            }
            let Some(pin) = line.waiting.pop_front() else {
                break;
            };
            gone.push(pin.position);
            if found == Completeness::Complete {
                let position = pin.position;
                line.complete = Some(Arc::new(pin.at(position)));
            }
        }
        // This node was away when that became complete.
        line.complete.take_if(|pin| Some(pin.position) < shown);
        let complete = line.complete.clone();
        drop(pins);
        for position in gone {
            self.unwatch(volume, position);
        }
        Ok(complete)
    }

    /// The volumes of which something is held.
    pub(crate) fn pinned_volumes(&self) -> Vec<VolumeId> {
        self.pins().keys().copied().collect()
    }
}
