//! Keeps a mutation whose program has stopped waiting from taking effect much later. That program
//! may have been started again on another host meanwhile.

use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;

use super::{Pending, Reliance, State};
use crate::error::ClientError;
use crate::session::recovery::nothing;

const DETAIL: &str = "its program has stopped waiting";

impl Pending {
    /// Tells the caller that the mutation is not sent (again).
    pub(super) fn fail_withdrawn(&mut self) {
        let (waited, detail) = (self.submitted.elapsed(), DETAIL.to_owned());
        let error = match self.sequence() {
            Some(_) => ClientError::Unknown { waited, detail },
            None => ClientError::Unavailable { waited, detail },
        };
        if let Some(caller) = self.caller.take() {
            // A caller that is gone needs no answer.
            caller.send(Err(error)).ok();
        }
    }
}

impl State {
    /// The mutation `id` is wanted only while its program waits.
    pub(in crate::session) fn rely_while_awaited(&mut self, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.reliance = Reliance::WhileAwaited;
        }
    }

    /// The program of a mutation has stopped waiting. `id` is the one that it was submitted under.
    pub(in crate::session) fn withdraw(&mut self, id: u64) {
        let found = self.pending.iter_mut().find(|(_, it)| it.first_id == id);
        let Some((&id, pending)) = found else {
            return;
        };
        pending.reliance = Reliance::Withdrawn;
        if pending.sequence().is_none() {
            pending.fail_withdrawn();
            self.pending.remove(&id);
        }
    }

    /// A new stream only uses up the sequences of the mutations that are no longer wanted, so each
    /// has taken effect by then or never will.
    pub(super) fn void_unwanted(&mut self) {
        for pending in self.pending.values_mut() {
            if pending.reliance == Reliance::Withdrawn {
                pending.fail_withdrawn();
                pending.given_up = true;
            }
            let Body::Command(command) = &mut pending.body else {
                continue;
            };
            let is_void = match command.op {
                Some(Op::Commit(_)) => pending.recorder.as_ref().is_some_and(|it| it.is_outdated()),
                Some(Op::Put(_)) => pending.given_up,
                _ => pending.given_up && pending.reliance != Reliance::Lasting,
            };
            if is_void {
                command.op = Some(nothing());
            }
        }
    }
}
