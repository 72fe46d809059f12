//! Keeps the session and its locks in the log.

use std::collections::HashMap;

use heliofs_proto::v1;
use meta_client::{Recorder, Session, SessionState};

use crate::recovery::log::{Entry, Record, RecoveryLog};

/// The records of one session. New records are added before those that they replace are erased, so
/// a crash in between leaves both. The leader has the stronger of the two at that moment.
struct SessionRecorder {
    /// It is erased first, so that no session is ever resumed with a part of its locks.
    identity: Entry,
    locks: HashMap<(u64, u64, bool), Vec<(v1::Lock, Entry)>>,
}

/// Records `session` until its recorder is taken away.
pub(crate) fn record_session(session: &Session, log: &RecoveryLog) {
    if log.is_kept() {
        session.record_in(Some(Box::new(SessionRecorder {
            identity: log.entry(),
            locks: HashMap::new(),
        })));
    }
}

impl Recorder for SessionRecorder {
    fn identity(&mut self, identity: SessionState) {
        self.identity.set(Record::Session(identity));
    }

    fn sequence(&mut self, last: u64) {
        self.identity.log().set_sequence(last);
    }

    fn locks(&mut self, of: &v1::Lock, locks: Vec<v1::Lock>) {
        let add = |&lock: &v1::Lock| (lock, self.identity.log().add(Record::Lock(lock)));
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
