//! Unlocks a range of a delegated file without waiting for the leader.
//!
//! No other session has such a file open. Its open waits for the return of the delegation, which
//! follows the unlock on the stream. If the stream breaks first, the next hello omits the range.

use std::time::Instant;

use heliofs_proto::v1;

use super::{State, lock_owner};

impl State {
    /// Queues `lock` and returns true, if it is an unlock whose caller need not wait.
    pub(in crate::session) fn unlock_early(&mut self, lock: &v1::Lock, now: Instant) -> bool {
        let is_delegated = self.holds.get(lock.ino).is_some_and(|it| !it.is_recalled);
        if lock.kind() != v1::LockKind::Unlock || !is_delegated || self.line().is_none() {
            return false;
        }
        // The response to an earlier request would be recorded after this unlock.
        let is_contended = self.pending.values().any(|pending| {
            !pending.restores && lock_owner(&pending.body).is_some_and(|it| it.ino == lock.ino)
        });
        // An owner's last unlock waits, so a program that has finished leaves no lock behind.
        let mut left = self.locks.of_owner(lock);
        left.granted(lock);
        if is_contended || !left.has(lock.ino) {
            return false;
        }
        self.locks.granted(lock);
        self.restore_lock(*lock, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::clock::BootInstant;
    use heliofs_proto::v1::LockKind::{Unlock, Write};
    use heliofs_proto::v1::request::Body;

    use super::*;
    use crate::session::holds::Hold;

    const FILE: u64 = 7;

    fn byte(offset: u64, kind: v1::LockKind) -> v1::Lock {
        v1::Lock {
            ino: FILE,
            kind: kind.into(),
            start: offset,
            end: offset,
            ..v1::Lock::default()
        }
    }

    /// The file is delegated, and its bytes 1 to 3 are locked.
    fn locked() -> State {
        let mut state = State::new(BootInstant::now());
        state.attach(1, v1::Welcome::default(), &[], BootInstant::now());
        let hold = Hold {
            grant: 5,
            ..Hold::COVERED
        };
        state.holds.grant(FILE, hold);
        for offset in 1..=3 {
            state.locks.granted(&byte(offset, Write));
        }
        state
    }

    fn unlock(state: &mut State, offset: u64) -> bool {
        state.unlock_early(&byte(offset, Unlock), Instant::now())
    }

    #[test]
    fn early_unlocks_precede_the_return_of_the_delegation_and_survive_the_stream() {
        let mut state = locked();
        let early = [1, 2, 3].map(|offset| unlock(&mut state, offset));
        assert_eq!(early, [true, true, false]);
        state.return_hold(FILE);
        let requests = state.frame(BootInstant::now()).unwrap().requests;
        let sent: Vec<_> = requests.into_iter().filter_map(|it| it.body).collect();
        assert!(matches!(
            sent[..],
            [Body::Lock(_), Body::Lock(_), Body::ReturnLease(_)]
        ));
        state.broke();
        let lock = Some(byte(3, Write));
        assert_eq!(state.surely_locked().held(), [v1::HeldLock { lock }]);
    }

    #[test]
    fn an_unlock_waits_if_another_client_or_request_could_overtake_it() {
        let causes: [fn(&mut State); 4] = [
            |state| state.return_hold(FILE),
            |state| state.holds.reclaimed(FILE, 6),
            State::broke,
            |state| {
                let lock = Body::Lock(byte(1, Write));
                state.submit(lock, None, Instant::now()).unwrap();
            },
        ];
        for cause in causes {
            let mut state = locked();
            cause(&mut state);
            assert!(!unlock(&mut state, 1));
            assert_eq!(state.locks.held().len(), 3);
        }
        assert!(!locked().unlock_early(&byte(4, Write), Instant::now()));
    }
}
