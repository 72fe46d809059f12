//! Asks mounts to commit all that they have acknowledged, before a promotion or a copy of the volume.

use std::time::Instant;

use heliofs_proto::v1;

use crate::grants::requests::{Request, Requests};
use crate::sessions::{Session, Sessions};

impl Session {
    fn has_flushed(&self, call: u64) -> bool {
        self.stored.call >= call.max(1) && self.stored.files == 0
    }

    fn may_hold_back(&self) -> bool {
        self.may_hold() || self.facts.lacks_versions
    }

    pub(crate) fn unstored(&self, files: u64, why: String) -> v1::Unstored {
        v1::Unstored {
            host: self.facts.host.clone(),
            mount_point: self.facts.mount_point.clone(),
            files,
            why,
        }
    }
}

/// The numbered requests that go to all mounts.
#[derive(Default)]
pub(crate) struct FlushCalls {
    /// The number of the last call to flush everything, or to return all delegations.
    last: u64,
    /// How many callers keep delegations from being granted.
    stops: usize,
    /// The first call that was made after the last of them began.
    first_after_stop: u64,
}

impl FlushCalls {
    /// Returns the number of a new call, or continues `call` unless that is 0.
    pub(crate) fn begin(&mut self, call: u64) -> u64 {
        self.last = self.last.max(call) + u64::from(call == 0);
        if call == 0 { self.last } else { call }
    }

    pub(crate) fn stops_grants(&self) -> bool {
        self.stops > 0
    }

    pub(crate) fn has_flushed_since_stop(&self, session: &Session) -> bool {
        session.has_flushed(self.first_after_stop)
    }

    pub(crate) fn begin_stop(&mut self) {
        self.stops += 1;
        self.first_after_stop = self.last + 1;
    }

    pub(crate) fn end_stops(&mut self, count: usize) {
        self.stops = self.stops.saturating_sub(count);
    }

    /// The `wanted` sessions that have not flushed since `call` began. Asks those that were not asked yet.
    pub(crate) fn unflushed(
        &self,
        (sessions, requests): (&Sessions, &mut Requests),
        call: u64,
        wanted: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<(u64, v1::Unstored)> {
        let mut unstored = Vec::new();
        for (id, known) in sessions.iter() {
            // A mount that fails after it has flushed costs nothing. A new stream is asked again.
            if known.has_flushed(call) || !known.may_hold_back() || !wanted(*id) {
                continue;
            }
            if known.stream.is_none() {
                let silent = known.silence(now).as_secs();
                unstored.push((*id, known.unstored(0, format!("no contact for {silent} s"))));
                continue;
            }
            // What one of an earlier release has is known to be stored only as far as it has returned its leases.
            let must_return = self.stops_grants() || !known.facts.stores_when_asked;
            if !must_return || !requests.owes_delegation(*id) {
                if !known.facts.stores_when_asked {
                    continue;
                }
                let answer = &known.stored;
                if requests.number(*id, Request::Flush).unwrap_or(answer.call) < call {
                    drop(requests.ask(sessions, *id, Request::Flush, call));
                }
                if answer.call >= call {
                    if answer.files > 0 {
                        unstored.push((*id, known.unstored(answer.files, answer.why.clone())));
                    }
                    continue;
                }
            }
            unstored.push((*id, known.unstored(0, "it is still flushing".to_owned())));
        }
        unstored
            .sort_by(|(_, a), (_, b)| (&a.host, &a.mount_point).cmp(&(&b.host, &b.mount_point)));
        unstored
    }
}

/// Takes a session's response to a call.
pub(crate) fn flushed(
    sessions: &mut Sessions,
    requests: &mut Requests,
    session: u64,
    answer: v1::Stored,
) {
    if answer.call == 0 {
        if let Some(known) = sessions.get_mut(session) {
            known.has_declared = true;
        }
        return;
    }
    let asked = requests.number(session, Request::Flush);
    if asked == Some(answer.call) {
        requests.end(session, Request::Flush);
    }
    // One of an earlier release may answer what the leader before has asked.
    if let Some(known) = sessions.get_mut(session)
        && (known.stored.call..=asked.unwrap_or(known.stored.call)).contains(&answer.call)
    {
        known.stored = answer;
    }
}
