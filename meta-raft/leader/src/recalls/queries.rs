//! Attribute queries: the leader asks a delegation holder for the size and mtime of a file, so
//! that `stat` on another host does not have to wait for the bucket. Pure.

use std::collections::BTreeMap;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, AttrFlag, Grant};
use tokio::sync::oneshot;

use super::Returned;

/// The queries about one delegation. At most one is in flight, however many readers wait.
#[derive(Default)]
struct Queried {
    in_flight: Option<u64>,
    waiters: Vec<oneshot::Sender<()>>,
    latest: Option<(v1::Unflushed, Position)>,
}

/// The queries of one volume.
#[derive(Default)]
pub(crate) struct Queries {
    last_number: u64,
    /// By session, inode and grant.
    queried: BTreeMap<(u64, u64, u64), Queried>,
}

fn key(hold: Grant) -> (u64, u64, u64) {
    (hold.session, hold.ino, hold.number)
}

impl Queries {
    /// Reports to this and later queries reflect every write that has returned by now.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// The holder's report and the position at which it arrived, if it responds to query `since`
    /// or a later one.
    pub(crate) fn report_since(
        &self,
        hold: Grant,
        since: u64,
    ) -> Option<(v1::Unflushed, Position)> {
        let (report, arrived) = self.queried.get(&key(hold))?.latest?;
        (report.query?.number >= since).then_some((report, arrived))
    }

    /// Waits for the next report or the end of the delegation. Also returns the query to send,
    /// unless one is in flight.
    pub(crate) fn wait(&mut self, hold: Grant) -> (Returned, Option<v1::AttrQuery>) {
        let (waiter, woken) = oneshot::channel();
        let queried = self.queried.entry(key(hold)).or_default();
        queried.waiters.retain(|waiter| !waiter.is_closed());
        queried.waiters.push(waiter);
        let query = queried.in_flight.is_none().then(|| {
            self.last_number += 1;
            queried.in_flight = Some(self.last_number);
            v1::AttrQuery {
                ino: hold.ino,
                grant: hold.number,
                number: self.last_number,
            }
        });
        (woken, query)
    }

    /// Accepts a report and wakes its waiters. Reports that nobody asked for are ignored.
    pub(crate) fn reported(&mut self, session: u64, report: v1::Unflushed, at: Position) {
        let v1::AttrQuery { ino, grant, number } = report.query.unwrap_or_default();
        if let Some(queried) = self.queried.get_mut(&(session, ino, grant))
            && queried.in_flight == Some(number)
        {
            *queried = Queried {
                latest: Some((report, at)),
                ..Queried::default()
            };
        }
    }

    fn of(&self, session: u64) -> impl Iterator<Item = (&(u64, u64, u64), &Queried)> {
        let all = (session, 0, 0)..=(session, u64::MAX, u64::MAX);
        self.queried.range(all)
    }

    /// The queries to repeat on a session's new stream.
    pub(crate) fn in_flight(&self, session: u64) -> impl Iterator<Item = v1::AttrQuery> {
        self.of(session).filter_map(|(&(_, ino, grant), queried)| {
            let number = queried.in_flight?;
            Some(v1::AttrQuery { ino, grant, number })
        })
    }

    pub(super) fn is_waited_for(&self, session: u64) -> bool {
        let mut waiters = self.of(session).flat_map(|(_, queried)| &queried.waiters);
        waiters.any(|waiter| !waiter.is_closed())
    }

    /// The delegation has ended. Returns whether it had been queried.
    pub(super) fn end(&mut self, hold: Grant) -> bool {
        self.queried.remove(&key(hold)).is_some()
    }

    pub(super) fn end_session(&mut self, session: u64) {
        self.queried.retain(|(holder, ..), _| *holder != session);
    }
}

/// Shows a holder's unflushed writes in the committed attributes.
pub(crate) fn overlay(attr: &mut v1::Attr, report: &v1::Unflushed) {
    let end = report.end.min(heliofs_proto::limits::FILE_BYTES_MAX);
    attr.flags |= AttrFlag::Unflushed as u32;
    attr.size = attr.size.max(end);
    attr.allocated = attr.allocated.saturating_add(report.bytes.min(end));
    if let Some(mtime) = report.mtime {
        attr.mtime = mtime;
        attr.ctime = attr.ctime.max(mtime);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_serves_only_readers_that_came_before_its_query() {
        let hold = Grant {
            ino: 7,
            session: 1,
            number: 3,
        };
        let mut queries = Queries::default();
        let early = queries.next_number();
        let (_first, query) = queries.wait(hold);
        let late = queries.next_number();
        assert_eq!(queries.wait(hold).1, None);
        let report = v1::Unflushed {
            query,
            ..Default::default()
        };
        queries.reported(2, report, Position::START);
        assert!(queries.is_waited_for(1), "only the holder can report");
        queries.reported(1, report, Position::START);
        assert!(!queries.is_waited_for(1));
        assert_eq!(
            queries.report_since(hold, early),
            Some((report, Position::START))
        );
        assert_eq!(queries.report_since(hold, late), None);
    }
}
