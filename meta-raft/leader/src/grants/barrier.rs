//! A set of recalls that must end before something is acknowledged or shown.
//!
//! A change inherits the barriers of the changes before it, so a list of recalls would grow with
//! each command of a large removal. A barrier keeps only a range of recall numbers for each reader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::requests::{Pending, Request, Unanswered};

/// Why a client was asked. A barrier merges the spans of one session that have the same cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Cause {
    /// Its leases are recalled.
    Change,
    /// The same, for changes that it made itself, so its kernel knows of them.
    OwnChange,
    /// This request for a confirmation. Its kernel may be busy with others, so they stay apart.
    Confirmation(u64),
}

/// Some recalls of one reader.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub session: u64,
    pub cause: Cause,
    pub first: Request,
    pub last: Request,
    /// When the reader stops using the leases even if no recall reaches it.
    pub expires: Instant,
    pub unanswered: Unanswered,
}

impl Span {
    fn is_answered(&self, unanswered: &BTreeMap<Request, Pending>) -> bool {
        unanswered.range(self.first..=self.last).next().is_none()
    }

    fn is_pending(&self, now: Instant) -> bool {
        now < self.expires && !self.is_answered(&self.unanswered.borrow())
    }
}

/// See the module. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub(crate) struct Barrier(Option<Arc<BTreeMap<(u64, Cause), Span>>>);

impl Barrier {
    /// One that lasts until grants expire that cannot be recalled, if there are any.
    pub(super) fn until(expires: Option<Instant>) -> Self {
        let (session, cause) = (super::NOBODY, Cause::Confirmation(0));
        Self(expires.map(|expires| {
            let never = Request::Confirm(0);
            let unanswered = Unanswered::new([(never, Pending::default())].into());
            let span = Span {
                session,
                cause,
                first: never,
                last: never,
                expires,
                unanswered,
            };
            Arc::new(BTreeMap::from([((session, cause), span)]))
        }))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.spans().next().is_none()
    }

    pub(super) fn spans(&self) -> impl Iterator<Item = &Span> {
        self.0.iter().flat_map(|spans| spans.values())
    }

    /// Adds those of `spans` that are still pending.
    pub(super) fn add<'a>(&mut self, spans: impl IntoIterator<Item = &'a Span>, now: Instant) {
        for span in spans.into_iter().filter(|span| span.is_pending(now)) {
            let known = Arc::make_mut(self.0.get_or_insert_default());
            let key = (span.session, span.cause);
            let known = known.entry(key).or_insert_with(|| span.clone());
            // A reader that has answered everything may get a new set for its next recall.
            known.unanswered.clone_from(&span.unanswered);
            known.first = known.first.min(span.first);
            known.last = known.last.max(span.last);
            known.expires = known.expires.max(span.expires);
        }
    }

    pub(super) fn is_pending(&self, now: Instant) -> bool {
        self.spans().any(|span| span.is_pending(now))
    }

    /// Leaves out what `session` has caused itself. The recall reaches it before any response.
    pub(super) fn seen_by(mut self, session: u64) -> Self {
        let own = (session, Cause::OwnChange);
        if let Some(spans) = self.0.as_mut().filter(|it| it.contains_key(&own)) {
            Arc::make_mut(spans).remove(&own);
        }
        self
    }

    /// Waits until every recall has been answered or has expired.
    pub(crate) async fn passed(self) {
        for span in self.spans() {
            let mut unanswered = span.unanswered.subscribe();
            let answered = unanswered.wait_for(|it| span.is_answered(it));
            // Expiry ends the wait just as well.
            drop(tokio::time::timeout_at(span.expires.into(), answered).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_recall_is_awaited_although_the_readers_earlier_set_is_answered() {
        let (mut barrier, now) = (Barrier::default(), Instant::now());
        for number in [1, 2].map(Request::Lease) {
            let span = Span {
                session: 1,
                cause: Cause::Change,
                first: number,
                last: number,
                expires: now + Duration::from_secs(1),
                unanswered: Unanswered::new([(number, Pending::default())].into()),
            };
            barrier.add([&span], now);
            assert!(barrier.is_pending(now));
            span.unanswered.send_modify(BTreeMap::clear);
            assert!(!barrier.is_pending(now));
        }
    }
}
