//! What mounts hold back: they have answered programs, and the cluster does not know of it yet. It is asked for before the volume
//! changes hands, and before it is copied.

use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

use heliofs_proto::ids::ALL_HOLDS;
use heliofs_proto::v1::{self, Grant};

use super::{Session, Soft};
use crate::grants::requests::Request;

impl Session {
    pub(super) fn has_flushed(&self, call: u64) -> bool {
        self.stored.call >= call.max(1) && self.stored.files == 0
    }

    fn may_hold_back(&self) -> bool {
        self.may_hold() || self.facts.lacks_versions
    }

    fn unstored(&self, files: u64, why: String) -> v1::Unstored {
        v1::Unstored {
            host: self.facts.host.clone(),
            mount_point: self.facts.mount_point.clone(),
            files,
            why,
        }
    }
}

impl Soft {
    /// Sessions of the records that have yet to attach here hold nothing back.
    pub fn expect_nothing(&mut self) {
        self.sessions.expect_nothing();
    }

    /// Begins to ask for what was held back until now; the number to go on with. `call`: one to go on with, perhaps of an earlier
    /// leader: what was answered to a later one here came after it.
    pub fn begin_call(&mut self, call: u64) -> u64 {
        self.calls = self.calls.max(call) + u64::from(call == 0);
        if call == 0 { self.calls } else { call }
    }

    /// Mounts that have yet to store what they held back when `call` began, or can't. Asks those that were not asked yet; while no
    /// leases are granted, once they have returned theirs, so that nothing is held back behind their answer.
    pub fn unstored(&mut self, call: u64, now: Instant) -> Vec<v1::Unstored> {
        let unstored = self.unstored_among(call, |_| true, now);
        unstored.into_iter().map(|(_, mount)| mount).collect()
    }

    /// The same, of the `wanted` sessions and with their IDs.
    pub(crate) fn unstored_among(
        &mut self,
        call: u64,
        wanted: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<(u64, v1::Unstored)> {
        let mut unstored = Vec::new();
        let requests = &mut self.grants.debts.requests;
        for (id, known) in self.sessions.iter() {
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
            let must_return = self.stops > 0 || !known.facts.stores_when_asked;
            if !must_return || !requests.owes_delegation(*id) {
                if !known.facts.stores_when_asked {
                    continue;
                }
                let answer = &known.stored;
                if requests.number(*id, Request::Flush).unwrap_or(answer.call) < call {
                    drop(requests.ask(&self.sessions, *id, Request::Flush, call));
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

    /// Pauses staging until the view of `keeper` is pinned. Returns whether the pause is new, or
    /// `None` if the session does not have that file open.
    #[doc(hidden)]
    pub fn pause_staging(&mut self, session: u64, keeper: u64) -> Option<bool> {
        let is_open = self.opens.is_open(session, keeper);
        is_open.then(|| self.views.pause(session, keeper))
    }

    /// Like [`Soft::unstored_among`] during the pause of `keeper`. A mount that may stage counts
    /// until it has also returned its delegations, and no other mount counts.
    pub(crate) fn staging_among(
        &mut self,
        (keeper, call): (u64, u64),
        wanted: impl Fn(u64) -> bool,
        now: Instant,
    ) -> Vec<(u64, v1::Unstored)> {
        // Nothing is known about a session that has not come to this leader yet.
        let may_stage = |it: &Session| it.facts.takes_leases || !it.met;
        let sessions = self.sessions.iter();
        let staging = sessions.filter(|(id, it)| may_stage(it) && wanted(**id));
        let staging: BTreeSet<u64> = staging.map(|(id, _)| *id).collect();
        let mut left = self.unstored_among(call, |it| staging.contains(&it), now);
        for session in staging {
            if self.views.begin_recall(keeper, session) {
                let (ino, number) = (ALL_HOLDS, self.begin_call(0));
                drop(self.ask(Grant {
                    ino,
                    session,
                    number,
                }));
            }
            if self.grants.debts.requests.owes_delegation(session)
                && !left.iter().any(|it| it.0 == session)
                && let Some(known) = self.sessions.get(session)
            {
                let why = "it has not returned its delegations".to_owned();
                left.push((session, known.unstored(0, why)));
            }
        }
        left
    }

    /// The sessions that hold nothing back outside the delegations that the records show.
    pub(crate) fn fully_delegated(&self) -> HashSet<u64> {
        let is_delegated = |session: &u64| {
            self.sessions.get(*session).is_some_and(|it| it.has_declared)
                && self.claims.is_indexed(*session)
                // A declaration may have been on its way during the revocation.
                && self.recalls.passed_over(*session) == 0
        };
        self.sessions
            .other_holders(0)
            .filter(is_delegated)
            .collect()
    }

    /// A mount has stored what it held back when it was asked, or can't. With call 0, which is never
    /// made, it declares that its delegations cover all that it holds back.
    pub fn stored(&mut self, session: u64, answer: v1::Stored) {
        if answer.call == 0 {
            if let Some(known) = self.sessions.get_mut(session) {
                known.has_declared = true;
            }
            return;
        }
        let requests = &mut self.grants.debts.requests;
        let asked = requests.number(session, Request::Flush);
        if asked == Some(answer.call) {
            requests.end(session, Request::Flush);
        }
        // One of an earlier release may answer what the leader before has asked.
        if let Some(known) = self.sessions.get_mut(session)
            && (known.stored.call..=asked.unwrap_or(known.stored.call)).contains(&answer.call)
        {
            known.stored = answer;
        }
    }

    /// Until [`Soft::end_stop`] no hold is granted, and all are recalled: programs are answered when the cluster knows.
    pub fn begin_stop(&mut self) {
        self.stops += 1;
        // Nobody waits for these in the way that has a silent session passed over.
        drop(self.recall_all(0, ALL_HOLDS));
        self.stop_call = self.calls + 1;
    }

    /// See [`Soft::begin_stop`].
    pub fn end_stop(&mut self) {
        self.stops = self.stops.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::Frames;
    use crate::soft::ClientFacts;
    use crate::soft::tests::{attach_as, next, soft};

    fn attach(soft: &mut Soft, session: u64, stores_when_asked: bool, now: Instant) -> Frames {
        let facts = ClientFacts {
            host: format!("host-{session}"),
            takes_leases: true,
            stores_when_asked,
            ..ClientFacts::default()
        };
        attach_as(soft, session, facts, now)
    }

    fn holders(unstored: &[v1::Unstored]) -> Vec<&str> {
        unstored.iter().map(|mount| mount.host.as_str()).collect()
    }

    fn answer(call: u64, files: u64) -> v1::Stored {
        v1::Stored {
            call,
            files,
            why: String::new(),
        }
    }

    #[tokio::test]
    async fn every_mount_is_asked_once_a_stream_and_waited_for() {
        let now = Instant::now();
        let mut soft = soft(&[1, 2], now);
        let mut first = attach(&mut soft, 1, true, now);
        // The leader before has asked for this.
        soft.stored(1, answer(50, 0));
        let call = soft.begin_call(0);
        assert_eq!(holders(&soft.unstored(call, now)), ["", "host-1"]);
        assert_eq!(next(&mut first).await.store, call);
        soft.stored(1, answer(call, 0));
        assert_eq!(holders(&soft.unstored(call, now)), [""]);
        // It was away, and may have written meanwhile; nobody knows what its answer was for.
        let mut second = attach(&mut soft, 2, true, now);
        let mut first = attach(&mut soft, 1, true, now);
        assert_eq!(holders(&soft.unstored(call, now)), ["host-1", "host-2"]);
        assert_eq!(next(&mut first).await.store, call);
        assert_eq!(next(&mut second).await.store, call);
        soft.stored(1, answer(call, 0));
        soft.stored(2, answer(call, 3));
        let unstored = soft.unstored(call, now);
        assert_eq!((holders(&unstored), unstored[0].files), (vec!["host-2"], 3));
        // The next call is another question.
        let later = soft.begin_call(0);
        assert!(later > call && soft.begin_call(call) == call);
        assert_eq!(holders(&soft.unstored(later, now)), ["host-1", "host-2"]);
    }

    #[test]
    fn a_mount_that_dies_after_its_flush_does_not_delay_a_promotion() {
        let now = Instant::now();
        let mut soft = soft(&[1, 2], now);
        let _frames = [1, 2].map(|session| attach(&mut soft, session, true, now));
        let call = soft.begin_call(0);
        assert_eq!(soft.unstored(call, now).len(), 2);
        soft.stored(1, answer(call, 0));
        soft.detach(1, 101, now);
        soft.detach(2, 102, now);
        assert_eq!(holders(&soft.unstored(call, now)), ["host-2"]);
    }

    #[tokio::test]
    async fn without_holds_nothing_is_held_back_behind_the_answer() {
        let now = Instant::now();
        let mut soft = soft(&[1], now);
        let mut mount = attach(&mut soft, 1, true, now);
        assert!(soft.may_hold_file(1, 7));
        soft.begin_stop();
        let call = soft.begin_call(0);
        assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
        let frame = next(&mut mount).await;
        assert_eq!((frame.recalls[0].ino, frame.store), (ALL_HOLDS, 0));
        soft.return_lease(1, frame.recalls[0]);
        assert!(!soft.may_hold_file(1, 7));
        assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
        assert_eq!(next(&mut mount).await.store, call);
        soft.stored(1, answer(call, 0));
        assert!(soft.unstored(call, now).is_empty());
        soft.end_stop();
        assert!(soft.may_hold_file(1, 7));
    }

    #[tokio::test]
    async fn a_mount_of_an_earlier_release_returns_the_leases_that_it_had() {
        let now = Instant::now();
        let mut soft = soft(&[1], now);
        soft.knows_holders = false;
        let mut mount = attach(&mut soft, 1, false, now);
        let hello = v1::Hello {
            leases: vec![v1::WriteLease { ino: 7, grant: 3 }],
            ..Default::default()
        };
        soft.bring_along(1, &hello, false);
        let call = soft.begin_call(0);
        assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
        let recalls = next(&mut mount).await.recalls;
        soft.return_lease(1, recalls[0]);
        assert!(soft.unstored(call, now).is_empty());
    }
}
