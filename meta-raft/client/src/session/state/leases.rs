//! Asks for read leases and returns them.

use std::time::{Duration, Instant};

use heliofs_proto::v1::{self, command::Op, request::Body};
use tokio::sync::oneshot;

use super::{Out, Outcome, Pending, State, Wish};
use crate::error::ClientError;

/// A file that stays open under a lease is reported after this time. Operators then see who has
/// it open, and its writers get no delegation that would only be recalled.
const REPORT_AFTER: Duration = Duration::from_secs(1);

impl Pending {
    fn op(&self) -> Option<&Op> {
        match &self.body {
            Body::Command(command) => command.op.as_ref(),
            _ => None,
        }
    }
}

impl State {
    /// Lets a command that was just submitted keep the leases of the directories that it changes, or
    /// lease the file that it writes.
    pub(in crate::session) fn keep_leases(&mut self, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id)
            && let Some(op) = pending.op()
            && (op.keeps_names_of_subject()
                || !op.entries().is_empty()
                || op.written_from_start().is_some())
        {
            self.read_leases.editing(op);
            pending.wish = Wish::ReadLease;
        }
    }

    /// Takes in what the response to `answered` says about leased inodes.
    pub(super) fn update_read_leases(&mut self, answered: &Pending, response: &v1::Response) {
        let mut denies_more = answered.wish == Wish::ReadLease
            && (answered.op()).is_some_and(|op| self.read_leases.edited(op, response));
        if response.read_lease {
            self.read_leases.granted(&answered.body, response);
            denies_more |= !matches!(answered.body, Body::Open(_) | Body::GetExtents(_))
                && !matches!(answered.op(), Some(Op::Commit(_)));
        }
        if denies_more {
            // These may take effect at any moment, and the leader will not recall the lease then.
            for op in self.pending.values().filter_map(Pending::op) {
                self.read_leases.editing(op);
            }
        }
    }

    /// As [`State::submit`] for a read.
    pub(in crate::session) fn submit_read(
        &mut self,
        (body, wish): (Body, Wish),
        caller: oneshot::Sender<Outcome>,
        now: Instant,
    ) -> Result<u64, ClientError> {
        let id = self.submit(body, Some(caller), now)?;
        self.pending.entry(id).and_modify(|it| it.wish = wish);
        Ok(id)
    }

    pub(in crate::session) fn read_lease_recalled(&mut self, ino: u64, now: Instant) {
        // First, because the leader may delete the file as soon as it has the lease back.
        self.meet(self.opens.without_lease(ino), ino, now);
        if self.read_leases.recall(ino, now) {
            self.push(Out::ReturnReadLease(ino));
        }
    }

    /// Whether [`Self::tend_read_leases`] may have work soon.
    pub(in crate::session) fn has_timed_read_leases(&self) -> bool {
        self.read_leases.lent_until().is_some() || self.opens.has_leased()
    }

    /// Sends what has become due with time.
    pub(in crate::session) fn tend_read_leases(&mut self, now: Instant) {
        for ino in self.read_leases.due(now) {
            self.push(Out::ReturnReadLease(ino));
        }
        for ino in self.opens.leased_for(REPORT_AFTER, now) {
            self.meet(self.opens.without_lease(ino), ino, now);
        }
    }
}
