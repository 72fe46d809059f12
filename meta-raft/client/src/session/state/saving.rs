//! Saves a quiet session's state for another process, and restores it there.

use std::sync::Arc;

use heliofs_proto::ids::MountId;
use heliofs_proto::limits::IN_FLIGHT_MAX;
use heliofs_proto::v1;

use super::{Phase, State};
use crate::session::holds::{COVERED, Hold};
use crate::session::transfer::SessionState;
use crate::session::window::Window;

impl State {
    pub(in crate::session) fn has_locks(&self, ino: u64) -> bool {
        self.locks.has(ino)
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
            mount: self.mount.0,
            seen: Some(self.seen.into()),
            next_attempt,
            next_sequence: self.window.acknowledged_below(),
            locks: locks.collect(),
            delegations: delegations.collect(),
            ..self.identity()
        }
    }

    /// Before the first hello, which then resumes that session, or begins one if its id is 0.
    pub(in crate::session) fn restore(&mut self, saved: &SessionState, opens: &[u64]) {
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
            self.opens.restore(*ino, saved.session == 0);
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
        new.restore(&old.save(5), &[7, 7]);
        new.is_provisional = true;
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
