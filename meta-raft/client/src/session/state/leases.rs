//! Asks for read leases and returns them.

use std::time::{Duration, Instant};

use heliofs_proto::v1::request::Body;
use tokio::sync::oneshot;

use super::{Out, Outcome, State, Wish};
use crate::error::ClientError;

/// A file that stays open under a lease is reported after this time. Operators then see who has
/// it open, and its writers get no delegation that would only be recalled.
const REPORT_AFTER: Duration = Duration::from_secs(1);

impl State {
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
