//! Records the session and its locks in shared memory, and continues them after a crash.
//!
//! Later releases read these messages, so fields are only ever added.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::sync::Arc;

use heliofs_proto::v1;
use meta_client::{Recorder, Session, SessionState};
use prost::Message;

use super::{Slot, Slots, Snapshot};
use crate::buffer::fence::Fence;
use crate::coherence::Coherence;
use crate::journal::{self, Kind};

/// The content of a slot. One of the fields is set. The counter is the last sequence.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(message, optional, tag = "1")]
    identity: Option<SessionState>,
    #[prost(message, optional, tag = "2")]
    lock: Option<v1::Lock>,
    #[prost(message, optional, tag = "3")]
    owner: Option<LockOwner>,
}

/// An owner whose locks end with an open file at the latest.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LockOwner {
    #[prost(uint64, tag = "1")]
    pub(crate) handle: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) owner: u64,
    #[prost(bool, tag = "3")]
    pub(crate) flock: bool,
    /// The open file has had a write lock.
    #[prost(bool, tag = "4")]
    pub(crate) was_exclusive: bool,
}

impl LockOwner {
    pub(crate) fn record_in(self, slots: &Arc<Slots>) -> Slot {
        let record = Record {
            owner: Some(self),
            ..Record::default()
        };
        slots.add(&record.encode_to_vec())
    }
}

/// The records of one session. New records are added before those that they replace are erased, so
/// a crash in between leaves both. The leader has the stronger of the two at that moment.
struct SessionRecorder {
    slots: Arc<Slots>,
    /// It is erased first, so that no session is ever resumed with a part of its locks.
    identity: Option<Slot>,
    locks: HashMap<(u64, u64, bool), Vec<(v1::Lock, Slot)>>,
}

/// Records `session` until its recorder is taken away.
pub(crate) fn record_session(session: &Session, slots: &Arc<Slots>) {
    session.record_in(Some(Box::new(SessionRecorder {
        slots: slots.clone(),
        identity: None,
        locks: HashMap::new(),
    })));
}

impl Recorder for SessionRecorder {
    fn identity(&mut self, identity: SessionState) {
        let record = Record {
            identity: Some(identity),
            ..Record::default()
        };
        self.identity = Some(self.slots.add(&record.encode_to_vec()));
    }

    fn sequence(&mut self, last: u64) {
        self.slots.set_counter(last);
    }

    fn locks(&mut self, of: &v1::Lock, locks: Vec<v1::Lock>) {
        let add = |&lock: &v1::Lock| {
            let record = Record {
                lock: Some(lock),
                ..Record::default()
            };
            (lock, self.slots.add(&record.encode_to_vec()))
        };
        let owner = (of.ino, of.owner, of.flock);
        let mut recorded = self.locks.remove(&owner).unwrap_or_default();
        // An owner may have thousands of ranges. They are in order, and a call changes few of them.
        let pairs = recorded.iter().zip(&locks);
        let head = pairs.take_while(|(old, new)| old.0 == **new).count();
        let pairs = recorded[head..]
            .iter()
            .rev()
            .zip(locks[head..].iter().rev());
        let tail = pairs.take_while(|(old, new)| old.0 == **new).count();
        let added: Vec<_> = locks[head..locks.len() - tail].iter().map(add).collect();
        let replaced = head..recorded.len() - tail;
        recorded.splice(replaced, added);
        if !recorded.is_empty() {
            self.locks.insert(owner, recorded);
        }
    }
}

impl Snapshot {
    /// Continues the session that a crashed worker has left in `records`, in the cluster of
    /// `template`, and gives the open files their locks back. Returns `None` if it has ended.
    ///
    /// Errors: the records cannot be trusted, or the leader is unreachable.
    pub async fn continue_session(
        &mut self,
        (template, coherence): (&Session, &Coherence),
        records: File,
        generation: u64,
    ) -> io::Result<Option<Session>> {
        let (mut identity, mut locks) = (None, Vec::new());
        let mut owners: HashMap<u64, Vec<LockOwner>> = HashMap::new();
        let (slots, last_sequence) = Slots::read(&records)?;
        for bytes in slots {
            let record = Record::decode(&bytes[..]).map_err(io::Error::other)?;
            identity = identity.or(record.identity);
            locks.extend(record.lock);
            if let Some(owner) = record.owner {
                owners.entry(owner.handle).or_default().push(owner);
            }
        }
        let Some(identity) = identity else {
            return Ok(None);
        };
        let mut owned = HashSet::new();
        for file in &mut self.files {
            for owner in owners.remove(&file.handle).unwrap_or_default() {
                owned.insert((file.ino, owner.owner, owner.flock));
                file.was_locked_exclusively |= owner.was_exclusive;
                if owner.flock {
                    file.flock_owners.push(owner.owner);
                } else {
                    file.fcntl_owners.push(owner.owner);
                }
            }
        }
        // No program has been told of the others, and no close would release them.
        locks.retain(|lock| owned.contains(&(lock.ino, lock.owner, lock.flock)));
        // A later lock replaces an earlier one where they overlap.
        locks.sort_by_key(|lock| lock.kind() == v1::LockKind::Write);
        let has_write_lock = locks.iter().any(|it| it.kind() == v1::LockKind::Write);
        let opens = self.opens();
        let resumed = template
            .recover(&identity, last_sequence, locks, &opens, generation)
            .await;
        let Some(session) = resumed.map_err(io::Error::other)? else {
            self.lost_no_write_lock = !has_write_lock;
            return Ok(None);
        };
        let record_sequence = move |last| {
            Slots::set_counter_in(&records, last).expect("the page exists, and is in memory");
        };
        let fenced = session.fence_predecessor(Box::new(record_sequence)).await;
        fenced.map_err(io::Error::other)?;
        self.has_reservations = true;
        coherence.continue_inherited(&session);
        Ok(Some(session))
    }

    /// Applies the [`Fence`] to the handles and to the data that `coherence` has inherited, because
    /// the locks have ended with their session.
    ///
    /// Errors: the journal cannot be trusted.
    pub fn lose_locks(&mut self, journal: &File, coherence: &Coherence) -> io::Result<()> {
        let mut facts = journal::read(journal)?;
        facts.retain(|fact| fact.kind == Kind::Locked);
        let fence = Fence {
            locked: facts.iter().map(|fact| fact.ino).collect(),
            had_write_lock: !facts.is_empty() && !self.lost_no_write_lock,
        };
        for file in &mut self.files {
            file.is_broken |= fence.stops(file.ino, file.is_writable);
        }
        coherence.fence_inherited(&fence);
        Ok(())
    }
}
