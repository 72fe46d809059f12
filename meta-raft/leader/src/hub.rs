//! All volumes' soft state on this node. It exists while the node leads: it is made when a term begins and dropped when the
//! lead is lost; on other nodes there is nothing.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use heliofs_proto::ids::{ClusterId, Position, SessionId, VolumeId};
use heliofs_proto::task::{LOCK_PATIENCE, long_work};
use heliofs_proto::v1;
use meta_core::{Corruption, query};
use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::{Notify, watch};

use crate::Records;
use crate::allowance::Allowances;
use crate::delegations::trees::entries::Bookmarks;
use crate::grace::Grace;
use crate::interest::StreamId;
use crate::newcomers::Newcomers;
use crate::observer::{AppliedItem, ApplyObserver};
use crate::reads::{self, Answer};
use crate::volume_state::confirming::Outdates;
use crate::volume_state::{Telling, VolumeState, Wake};

/// Inodes per volume of which it is remembered who caches them. Each takes about 200 bytes, and up
/// to a byte more for each client.
pub const INODES_TOLD_MAX: NonZeroUsize = NonZeroUsize::new(1 << 20).expect("the number is not 0");

/// Sessions read from the records at once.
const SESSIONS_PAGE: usize = 1000;

/// Leases and expiry of client sessions.
#[derive(Clone, Debug)]
pub struct SessionTimings {
    /// A mount trusts its caches this long after it sent a ping that was answered.
    pub lease: Duration,
    /// A session that is silent for this long is ended.
    pub timeout: Duration,
}

impl Default for SessionTimings {
    fn default() -> Self {
        Self {
            lease: Duration::from_millis(1000),
            timeout: Duration::from_secs(30),
        }
    }
}

/// One volume's soft state, and what waits for it.
pub struct VolumeSessions {
    /// The volume.
    pub id: VolumeId,
    /// Which load of a mirror this is the soft state of; 0: the volume is no mirror.
    load: u64,
    soft: Mutex<VolumeState>,
    /// Seq up to which effects are known to `soft`.
    seen: watch::Sender<u64>,
    /// No cache is live that this leader does not know of. Once true, true for the whole term.
    caches_known: AtomicBool,
    /// A session came back.
    returned: Notify,
    /// A command with notes about sessions has ended.
    pub(crate) noted: Notify,
    pub(crate) records: Arc<dyn Records>,
    pub(crate) lease: Duration,
    /// There may be an orphan to reap.
    pub(crate) reap_wanted: AtomicBool,
    /// The reaper has ended a turn.
    pub(crate) reaped: Notify,
    /// There may be erasures or tree removals to go on with.
    pub(crate) work_wanted: AtomicBool,
    pub(crate) bookmarks: Bookmarks,
    /// Seq at the last beat.
    pub beaten: AtomicU64,
    /// Sessions that this leader began, of a mirror.
    admitted: AtomicU64,
    /// Sessions that cannot read encrypted inline data, or have not told this leader that they can.
    pub(crate) older_sessions: Mutex<BTreeSet<u64>>,
    pub(crate) newcomers: Newcomers,
}

impl VolumeSessions {
    /// Whether this is of the volume as it is now: a mirror's that was promoted or loaded anew, and a source's that was demoted, is
    /// about to be made anew.
    pub fn is_of(&self, volume: &v1::Volume) -> bool {
        self.load == volume.mirror.as_ref().map_or(0, |mirror| mirror.load)
    }

    /// The soft state. Held for moments only, never over a wait.
    pub fn soft(&self) -> MutexGuard<'_, VolumeState> {
        let locked = self.soft.try_lock_for(LOCK_PATIENCE);
        locked.unwrap_or_else(|| long_work(|| self.soft.lock()))
    }

    /// A session of a mirror, which is soft state alone: nothing of it may be in the records, which are the source's. `session`
    /// is 0 for a new one.
    pub fn admit_to_mirror(&self, cluster: ClusterId, term: u64, session: u64) -> u64 {
        let mut soft = self.soft();
        let mut id = session;
        while id == 0 {
            // Terms differ, so that no two leaders give the same id, unless one gives more than 65,536.
            let number = self.admitted.fetch_add(1, Ordering::Relaxed) as u32;
            let candidate = SessionId::new(cluster, (term as u32) << 16 ^ number).0;
            if !soft.knows(candidate) {
                id = candidate;
            }
        }
        soft.admit(id, Instant::now());
        id
    }

    /// Waits until no session except `by` uses what a command has outdated.
    pub(crate) async fn caches_dropped(&self, by: u64, outdates: Outdates) {
        let outdated = match &outdates {
            Outdates::Nothing => return,
            Outdates::Known(outdated) => Some(&outdated[..]),
            Outdates::ByPath | Outdates::IfReplacing => None,
        };
        let confirmed = self.soft().ask_to_confirm(by, outdated, Instant::now());
        confirmed.passed().await;
    }

    /// Waits until no read under a lease can miss the commands up to `position`.
    pub async fn read_leases_current(&self, position: Position) {
        self.until_seen(position).await;
        let (barrier, began) = {
            let soft = self.soft();
            (soft.grants.before_all(Instant::now()), soft.began())
        };
        // A mirror's records name no sessions, so those of an earlier leader are not known.
        tokio::time::sleep_until((began + self.lease).into()).await;
        barrier.passed().await;
    }

    /// A session came back, with everything that it holds. This locks the soft state.
    pub fn returned(&self) {
        // Waking the requests of all earlier sessions for each one would take quadratic time.
        let until = self.soft().caches_until(self.lease, Instant::now());
        if until.is_none() {
            self.returned.notify_waiters();
        }
    }

    /// Waits until a change can't be hidden from anybody by a cache that an earlier leader filled: until every session of the
    /// records came back (and dropped what it had cached), or their leases have run out.
    pub async fn caches_known(&self) {
        while !self.caches_known.load(Ordering::Acquire) {
            let returned = self.returned.notified();
            tokio::pin!(returned);
            // Before looking, so that nobody's return is missed.
            returned.as_mut().enable();
            let until = self.soft().caches_until(self.lease, Instant::now());
            match until {
                None => self.caches_known.store(true, Ordering::Release),
                Some(until) => {
                    // Either is a reason to look again.
                    tokio::time::timeout_at(until.into(), returned).await.ok();
                }
            }
        }
    }

    /// Queues the answers of reads that were made at `position`, each behind the invalidations of what the view showed.
    pub async fn tell(&self, stream: StreamId, position: Position, answers: Vec<(u64, Answer)>) {
        let mut answers: VecDeque<_> = answers
            .into_iter()
            .map(|(id, answer)| {
                let response = v1::Response {
                    id,
                    ..answer.response
                };
                (Some(response), answer.told)
            })
            .collect();
        loop {
            {
                let mut soft = self.soft();
                while let Some((response, told)) = answers.front_mut()
                    && soft.tell(stream, position, told, response) == Telling::Told
                {
                    answers.pop_front();
                }
            }
            if answers.is_empty() {
                return;
            }
            // The group is written and visible, and its effects are on their way to us.
            let mut seen = self.seen.subscribe();
            if seen.wait_for(|seen| *seen >= position.seq).await.is_err() {
                return;
            }
        }
    }

    /// Waits until the removed files that nobody has open by now no longer count toward any limit.
    /// Files that are removed later do not prolong the wait.
    pub(crate) async fn removed_files_freed(&self) {
        let mut awaited = None;
        loop {
            // Before looking, so that no turn is missed.
            let reaped = self.reaped.notified();
            {
                let (soft, now) = (self.soft(), Instant::now());
                awaited = awaited.or_else(|| soft.awaiting_reap(now));
                if let Some(inos) = &mut awaited {
                    while inos.pop_if(|ino| !soft.awaits_reap(*ino, now)).is_some() {}
                    if inos.is_empty() {
                        return;
                    }
                }
            }
            reaped.await;
        }
    }

    /// Waits until the soft state reflects all commands up to `position`.
    pub(crate) async fn until_seen(&self, position: Position) {
        let mut seen = self.seen.subscribe();
        // The sender lives as long as `self`.
        let _ = seen.wait_for(|seen| *seen >= position.seq).await;
    }
}

struct Shared {
    records: Arc<dyn Records>,
    timings: SessionTimings,
    volumes: RwLock<HashMap<VolumeId, Arc<VolumeSessions>>>,
    /// The term this node leads with its soft state in place.
    reign: watch::Sender<Option<u64>>,
    streams: AtomicU64,
    tracked_max: Mutex<NonZeroUsize>,
    allowances: Allowances,
    reap: Notify,
    work: Notify,
    volumes_changed: Notify,
}

/// The soft state of all volumes; cheap to clone.
#[derive(Clone)]
pub struct Hub {
    shared: Arc<Shared>,
}

impl Hub {
    /// Empty, until a term begins.
    pub fn new(records: impl Records, timings: SessionTimings) -> Self {
        Self {
            shared: Arc::new(Shared {
                records: Arc::new(records),
                timings,
                volumes: RwLock::default(),
                reign: watch::Sender::new(None),
                streams: AtomicU64::new(1),
                tracked_max: Mutex::new(INODES_TOLD_MAX),
                allowances: Allowances::new(),
                reap: Notify::new(),
                work: Notify::new(),
                volumes_changed: Notify::new(),
            }),
        }
    }

    /// Replaces [`INODES_TOLD_MAX`] in later terms, for simulations. A third of it must hold
    /// the inodes of all responses that are on their way.
    pub fn set_tracked_inodes_max(&self, max: NonZeroUsize) {
        *self.shared.tracked_max.lock() = max;
    }

    /// What it was made over.
    pub fn records(&self) -> &Arc<dyn Records> {
        &self.shared.records
    }

    pub(crate) fn allowances(&self) -> &Allowances {
        &self.shared.allowances
    }

    /// What the apply task calls.
    pub fn observer(&self) -> Arc<dyn ApplyObserver> {
        self.shared.clone()
    }

    /// Leases and expiry.
    pub fn timings(&self) -> &SessionTimings {
        &self.shared.timings
    }

    /// The term that this node leads with its soft state in place; `None`: it does not lead, or not yet.
    pub fn reign(&self) -> watch::Receiver<Option<u64>> {
        self.shared.reign.subscribe()
    }

    /// Makes the soft state of all volumes for a term that began at `began`. Call after a linearizable read: the records
    /// must hold every session of earlier terms.
    pub fn begin(&self, term: u64, began: Instant) -> Result<(), Corruption> {
        for volume in self.shared.records.volumes() {
            let volume = self.make(VolumeId(volume.id), began, true)?;
            // Whatever earlier leaders left.
            let wake = Wake {
                reap: true,
                work: true,
            };
            self.wake(&volume, wake);
        }
        self.shared.reign.send_replace(Some(term));
        Ok(())
    }

    /// Drops all soft state: the lead is lost or the node stops. Streams are sent to `leader`, or away if it is empty.
    pub fn end(&self, leader: &str) {
        self.shared.end(leader);
    }

    /// The volume's soft state; made for a volume that was created in this term. `None`: no such volume, or no reign.
    pub fn volume(&self, id: VolumeId) -> Result<Option<Arc<VolumeSessions>>, Corruption> {
        if let Some(found) = self.shared.volumes.read().get(&id) {
            return Ok(Some(Arc::clone(found)));
        }
        if self.shared.reign.borrow().is_none() || self.shared.records.volume(id).is_none() {
            return Ok(None);
        }
        let made = self.make(id, Instant::now(), false)?;
        // It was created, or came here from another region, where everything was stored before.
        made.soft().expect_nothing();
        if self.shared.reign.borrow().is_none() {
            // The lead was lost meanwhile, and all soft state with it.
            self.shared.volumes.write().remove(&id);
            return Ok(None);
        }
        Ok(Some(made))
    }

    fn make(
        &self,
        id: VolumeId,
        began: Instant,
        was_led_here: bool,
    ) -> Result<Arc<VolumeSessions>, Corruption> {
        let records = &self.shared.records;
        let mirror = records.mirror(id);
        let known = match &mirror {
            // Those of the records are the source's, unless this was the source.
            Some(mirror) if !mirror.was_handed_over() => Vec::new(),
            _ => records.snapshot_view(|view| known_sessions(view, id))?,
        };
        let grace = Grace::new(known.iter().copied(), began, self.shared.timings.timeout);
        let mut soft = VolumeState::new(&known, grace, *self.shared.tracked_max.lock());
        soft.of_mirror(mirror.is_some());
        // No lock may be granted before it is known whether it needs a claim.
        soft.saw_settings(records.snapshot_view(|view| query::settings(view, id))?);
        if mirror.is_none() {
            soft.claims.take_back_mark = records.taken_back(id)?.map(|index| u64::MAX - index);
            soft.claims.silence_discarded = records.silence_discarded(id)?;
            let timings = &self.shared.timings;
            records.snapshot_view(|view| soft.inherit(view, id, timings, was_led_here))?;
        }
        let made = Arc::new(VolumeSessions {
            id,
            load: mirror.map_or(0, |mirror| mirror.load),
            soft: Mutex::new(soft),
            seen: watch::Sender::new(0),
            caches_known: AtomicBool::new(false),
            returned: Notify::new(),
            noted: Notify::new(),
            records: Arc::clone(records),
            lease: self.shared.timings.lease,
            reap_wanted: AtomicBool::new(false),
            reaped: Notify::new(),
            work_wanted: AtomicBool::new(false),
            bookmarks: Bookmarks::default(),
            beaten: AtomicU64::new(0),
            admitted: AtomicU64::new(1),
            older_sessions: Mutex::new(known.into_iter().collect()),
            newcomers: Newcomers::default(),
        });
        let made = Arc::clone(self.shared.volumes.write().entry(id).or_insert(made));
        // From here on every command is seen. What was applied before is in the records, so that reads of up to this
        // position need not wait for its effects.
        let position = records.snapshot_view(|view| reads::position(view, id))?;
        let settings = records.snapshot_view(|view| query::settings(view, id))?;
        made.soft().saw_settings(settings);
        if let Some(position) = position {
            made.soft().start_at(position);
            made.seen.send_if_modified(|seen| {
                let later = *seen < position.seq;
                *seen = position.seq.max(*seen);
                later
            });
        }
        Ok(made)
    }

    /// All volumes with soft state.
    pub fn volumes(&self) -> Vec<Arc<VolumeSessions>> {
        self.shared.volumes.read().values().cloned().collect()
    }

    /// Makes what is missing and drops volumes that were destroyed, with their sessions.
    pub fn follow_volumes(&self) -> Result<(), Corruption> {
        // Of mirrors those that are complete, with the number of their load.
        let records = &self.shared.records;
        let now: HashMap<VolumeId, u64> = records
            .volumes()
            .iter()
            .filter_map(|volume| match &volume.mirror {
                Some(mirror) if mirror.state() == v1::MirrorState::Loading => None,
                Some(mirror) => Some((VolumeId(volume.id), mirror.load)),
                None => Some((VolumeId(volume.id), 0)),
            })
            .collect();
        let is_gone =
            |id: &VolumeId, volume: &mut Arc<VolumeSessions>| now.get(id) != Some(&volume.load);
        let gone: Vec<_> = self.shared.volumes.write().extract_if(is_gone).collect();
        for id in now.keys() {
            self.volume(*id)?;
        }
        for (id, volume) in gone {
            if volume.load == 0 && records.volume(id).is_none() {
                volume.soft().end_all();
            } else {
                // It comes back with other records, in which these sessions have nothing.
                volume.soft().move_all("");
            }
        }
        Ok(())
    }

    /// Waits until a volume was created, changed or destroyed.
    pub async fn volumes_changed(&self) {
        self.shared.volumes_changed.notified().await;
    }

    /// Waits until some volume may have an orphan to reap.
    pub async fn reap_wanted(&self) {
        self.shared.reap.notified().await;
    }

    /// Waits until some volume may have erasures or tree removals.
    pub async fn work_wanted(&self) {
        self.shared.work.notified().await;
    }

    /// Passes on what a change of a volume's soft state makes worth doing.
    pub fn wake(&self, volume: &VolumeSessions, wake: Wake) {
        self.shared.wake(volume, wake);
    }

    /// An id for a new stream.
    pub fn next_stream(&self) -> StreamId {
        self.shared.streams.fetch_add(1, Ordering::Relaxed)
    }

    /// As [`Hub::status`], of a node that was just elected: the sessions of the records, of which nothing else is known yet.
    pub fn awaited(&self) -> Vec<v1::SessionStatus> {
        let records = &self.shared.records;
        let of_volume = |record: v1::Volume| {
            let volume = record.id;
            // Damage is reported when the term begins.
            let known = records.snapshot_view(|view| known_sessions(view, VolumeId(volume)));
            let known = known
                .into_iter()
                .flatten()
                .filter(move |_| record.mirror.is_none());
            known.map(move |session| v1::SessionStatus {
                session,
                volume,
                ..Default::default()
            })
        };
        records.volumes().into_iter().flat_map(of_volume).collect()
    }

    /// What `heliofs status` shows of sessions.
    pub fn status(&self) -> Vec<v1::SessionStatus> {
        let now = Instant::now();
        let mut all: Vec<_> = self
            .volumes()
            .iter()
            .flat_map(|volume| volume.soft().status(volume.id.0, now))
            .collect();
        all.sort_unstable_by_key(|status| (status.volume, status.session));
        all
    }
}

/// The sessions of the records.
fn known_sessions(view: &impl meta_core::View, volume: VolumeId) -> Result<Vec<u64>, Corruption> {
    let mut known = Vec::new();
    let mut after = SessionId::SYSTEM;
    loop {
        let page = query::sessions(view, volume, after, SESSIONS_PAGE)?;
        known.extend(page.iter().map(|(id, _)| id.0));
        match page.last() {
            Some((last, _)) if page.len() == SESSIONS_PAGE => after = *last,
            _ => return Ok(known),
        }
    }
}

impl Shared {
    fn wake(&self, volume: &VolumeSessions, wake: Wake) {
        if wake.reap && !volume.reap_wanted.swap(true, Ordering::AcqRel) {
            self.reap.notify_one();
        }
        if wake.work && !volume.work_wanted.swap(true, Ordering::AcqRel) {
            self.work.notify_one();
        }
    }

    fn end(&self, leader: &str) {
        self.reign.send_replace(None);
        let volumes = std::mem::take(&mut *self.volumes.write());
        for volume in volumes.into_values() {
            volume.soft().move_all(leader);
        }
    }
}

impl ApplyObserver for Shared {
    fn applied(&self, items: &[AppliedItem<'_>]) {
        let now = Instant::now();
        for run in items.chunk_by(|a, b| a.volume == b.volume) {
            let Some(volume) = self.volumes.read().get(&run[0].volume).cloned() else {
                continue;
            };
            let mut wake = Wake::default();
            let seen = {
                let mut soft = volume.soft();
                for item in run {
                    wake = wake.and(soft.applied(item, now));
                }
                soft.seen().seq
            };
            volume.seen.send_replace(seen);
            self.wake(&volume, wake);
        }
    }

    fn reset(&self) {
        // A leader never installs a snapshot; whoever does has no streams worth keeping.
        self.end("");
    }

    fn volumes_changed(&self) {
        self.volumes_changed.notify_one();
    }
}
