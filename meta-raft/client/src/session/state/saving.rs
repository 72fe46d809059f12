//! Saves a session's state for another process, and restores it there.

use std::sync::Arc;

use heliofs_proto::ids::MountId;
use heliofs_proto::limits::IN_FLIGHT_MAX;
use heliofs_proto::v1;

use super::{Pending, Phase, State, same_owner};
use crate::session::holds::{COVERED, Hold};
use crate::session::transfer::{SessionState, Start};
use crate::session::window::Window;
use crate::session::{CommandRecorder, Recorder};

impl State {
    pub(in crate::session) fn has_locks(&self, ino: u64) -> bool {
        self.locks.has(ino)
    }

    pub(in crate::session) fn would_weaken(&self, lock: &v1::Lock) -> bool {
        self.locks.would_weaken(lock)
    }

    pub(in crate::session) fn record_in(&mut self, recorder: Option<Box<dyn Recorder>>) {
        self.recorder = recorder;
        if let Some(recorder) = &mut self.recorder {
            recorder.sequence(self.window.last());
        }
        let held = self.locks.held().into_iter();
        let mut owners: Vec<_> = held.filter_map(|held| held.lock).collect();
        owners.dedup_by(|one, other| same_owner(one, other));
        for owner in owners {
            self.record_locks(&owner);
        }
        self.record_identity();
    }

    /// Tells `recorder` what becomes of the mutation `id`, which has not been sent yet.
    pub(in crate::session) fn record_command(
        &mut self,
        id: u64,
        recorder: Option<Arc<dyn CommandRecorder>>,
    ) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.recorder = recorder;
        }
    }

    /// Whether the request asks for the outcome of a crashed process's command.
    pub(super) fn is_probe(&self, pending: &Pending) -> bool {
        let sequence = pending.sequence();
        sequence.is_some_and(|it| it < self.window.acknowledged_below())
    }

    pub(super) fn record_identity(&mut self) {
        let identity = self.identity();
        if let Some(recorder) = &mut self.recorder {
            recorder.identity(identity);
        }
    }

    /// Records what a hello would name for the owner of `lock`.
    pub(super) fn record_locks(&mut self, lock: &v1::Lock) {
        if let Some(mut recorder) = self.recorder.take() {
            let held = self.without_doubtful(self.locks.of_owner(lock)).held();
            recorder.locks(lock, held.into_iter().filter_map(|it| it.lock).collect());
            self.recorder = Some(recorder);
        }
    }

    /// Returns the delegations of all directories, and of the files that only those cover. The
    /// result says whether there were any.
    pub(in crate::session) fn return_directories(&mut self) -> bool {
        let mut held = self.holds.all();
        held.retain(|(_, hold)| hold.is_directory || hold.grant == COVERED);
        for (ino, _) in &held {
            self.return_hold(*ino);
        }
        !held.is_empty()
    }

    /// Whether the leader and this client agree on sequences, locks and delegations. Plain reads may
    /// still be under way.
    pub(in crate::session) fn is_quiet(&self) -> bool {
        let mut pending = self.pending.values();
        matches!(self.phase, Phase::Attached(_))
            && self.outbox.is_empty()
            && !pending.any(|it| it.matters_to_session() || it.may_be_granted())
    }

    pub(in crate::session) fn identity(&self) -> SessionState {
        SessionState {
            session: self.welcome.session,
            proof: self.welcome.proof.clone(),
            directory: self.welcome.directory,
            is_at_mirror: self.welcome.mirror,
            mount: self.mount.0,
            ..SessionState::default()
        }
    }

    /// The session must be quiet.
    pub(in crate::session) fn save(&self, next_attempt: u64) -> SessionState {
        // The leader repeats its recalls, and a client returns a delegation that it does not know.
        let delegations = self.holds.all().into_iter().filter_map(|(ino, hold)| {
            let grant = hold.grant;
            (!hold.is_directory && !hold.is_recalled && grant != COVERED)
                .then_some(v1::WriteLease { ino, grant })
        });
        let locks = self.locks.held().into_iter().filter_map(|held| held.lock);
        SessionState {
            passed_over: self.welcome.passed_over,
            seen: Some(self.seen.max(self.began).into()),
            next_attempt,
            next_sequence: self.window.acknowledged_below(),
            locks: locks.collect(),
            delegations: delegations.collect(),
            ..self.identity()
        }
    }

    /// Before the first hello, which then resumes that session, or begins one if its id is 0.
    pub(in crate::session) fn restore(
        &mut self,
        saved: &SessionState,
        opens: &[u64],
        start: Start,
    ) {
        self.is_provisional = start == Start::HandOff;
        self.withheld = (start == Start::AfterCrash).then(Vec::new);
        self.welcome = Arc::new(v1::Welcome {
            session: saved.session,
            proof: saved.proof.clone(),
            directory: saved.directory,
            mirror: saved.is_at_mirror,
            passed_over: saved.passed_over,
            ..v1::Welcome::default()
        });
        self.mount = MountId(saved.mount);
        self.saw(saved.seen);
        self.window = Window::starting_at(saved.next_sequence.max(1), IN_FLIGHT_MAX);
        for ino in opens {
            self.opens.restore(*ino, start != Start::HandOff);
        }
        for lock in &saved.locks {
            self.locks.granted(lock);
        }
        for &v1::WriteLease { ino, grant } in &saved.delegations {
            let hold = Hold {
                grant,
                is_directory: false,
                is_recalled: false,
            };
            self.holds.grant(ino, hold);
            if !self.opens.has(ino) {
                self.return_hold(ino);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use heliofs_proto::clock::BootInstant;
    use heliofs_proto::v1::request::Body;
    use tokio::sync::oneshot;

    use super::*;
    use crate::SessionOptions;

    fn attach(state: &mut State, opens: &[u64]) {
        let welcome = v1::Welcome {
            session: 9,
            ..v1::Welcome::default()
        };
        state.attach(1, welcome, opens, BootInstant::now());
    }

    fn sent(state: &mut State) -> Vec<v1::Request> {
        let frame = state.frame(BootInstant::now());
        frame.unwrap_or_default().requests
    }

    impl Recorder for Arc<parking_lot::Mutex<Vec<v1::Lock>>> {
        fn identity(&mut self, _: SessionState) {}

        fn sequence(&mut self, _: u64) {}

        fn locks(&mut self, _: &v1::Lock, locks: Vec<v1::Lock>) {
            *self.lock() = locks;
        }
    }

    #[test]
    fn a_lock_is_recorded_with_its_grant_and_erased_before_its_unlock_is_sent() {
        let mut state = State::new(BootInstant::now());
        attach(&mut state, &[]);
        let recorded = Arc::<parking_lot::Mutex<Vec<v1::Lock>>>::default();
        state.record_in(Some(Box::new(recorded.clone())));
        let lock = |kind: v1::LockKind, start, end| v1::Lock {
            kind: kind.into(),
            start,
            end,
            ..v1::Lock::default()
        };
        let (write, now) = (lock(v1::LockKind::Write, 0, 9), Instant::now());
        let response = v1::Response {
            id: state.submit(Body::Lock(write), None, now).unwrap(),
            ..v1::Response::default()
        };
        assert_eq!(*recorded.lock(), []);
        state.answered(response, now, &mut Vec::new());
        assert_eq!(*recorded.lock(), [write]);
        let unlock = lock(v1::LockKind::Unlock, 0, 4);
        state.submit(Body::Lock(unlock), None, now).unwrap();
        assert_eq!(*recorded.lock(), [lock(v1::LockKind::Write, 5, 9)]);
    }

    #[test]
    fn a_successor_continues_the_sequence_and_sends_nothing_until_it_is_confirmed() {
        let mut old = State::new(BootInstant::now());
        attach(&mut old, &[]);
        let lock = v1::Lock {
            ino: 7,
            kind: v1::LockKind::Write.into(),
            ..v1::Lock::default()
        };
        let command = || Body::Command(v1::Command::default());
        for body in [command(), Body::Lock(lock)] {
            let (caller, _waits) = oneshot::channel();
            let id = old.submit(body, Some(caller), Instant::now()).unwrap();
            assert_eq!(sent(&mut old).len(), 1);
            assert!(!old.is_quiet());
            let response = v1::Response {
                id,
                ..v1::Response::default()
            };
            old.answered(response, Instant::now(), &mut Vec::new());
            assert!(old.is_quiet());
        }

        let mut new = State::new(BootInstant::now());
        new.restore(&old.save(5), &[7, 7], Start::HandOff);
        let hello = new.hello(&SessionOptions::default(), String::new(), 5);
        assert_eq!((hello.session, &hello.opens), (9, &vec![7]));
        assert_eq!(hello.locks, [v1::HeldLock { lock: Some(lock) }]);
        attach(&mut new, &hello.opens);
        let (caller, _waits) = oneshot::channel();
        new.submit(command(), Some(caller), Instant::now()).unwrap();
        assert_eq!(sent(&mut new), []);
        assert!(
            !new.leave(),
            "a farewell would end the predecessor's session"
        );
        new.is_provisional = false;
        let Some(Body::Command(first)) = sent(&mut new).remove(0).body else {
            panic!("the command was not sent");
        };
        assert_eq!((first.sequence, first.mount), (2, old.mount.0));
    }
}
