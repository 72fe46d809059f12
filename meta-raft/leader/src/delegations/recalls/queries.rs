//! Attribute queries: the leader asks a delegation holder for the size and mtime of a file, so
//! that `stat` on another host does not have to wait for the bucket. Pure.

use std::collections::HashMap;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, AttrFlag, Grant};

use super::Returned;
use crate::grants::requests::{Request, Requests};
use crate::sessions::Sessions;

/// The queries of one volume. At most one is in flight for a delegation, however many readers wait.
#[derive(Default)]
pub(crate) struct Queries {
    last_number: u64,
    pub(super) latest: HashMap<Grant, (v1::Unflushed, Position)>,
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
        let (report, arrived) = *self.latest.get(&hold)?;
        (report.query?.number >= since).then_some((report, arrived))
    }

    /// Waits for the next report or the end of the delegation.
    pub(crate) fn wait(
        &mut self,
        requests: &mut Requests,
        sessions: &Sessions,
        hold: Grant,
    ) -> Returned {
        let request = Request::Report(hold.ino, hold.number);
        let in_flight = requests.number(hold.session, request);
        let number = in_flight.unwrap_or(self.next_number());
        self.last_number = self.last_number.max(number);
        requests.ask(sessions, hold.session, request, number)
    }

    /// Accepts a report and wakes its waiters. Reports that nobody asked for are ignored.
    pub(crate) fn reported(
        &mut self,
        requests: &mut Requests,
        session: u64,
        report: v1::Unflushed,
        at: Position,
    ) {
        let query = report.query.unwrap_or_default();
        let (ino, number) = (query.ino, query.grant);
        if requests.number(session, Request::Report(ino, number)) == Some(query.number) {
            requests.end(session, Request::Report(ino, number));
            let hold = Grant {
                ino,
                session,
                number,
            };
            self.latest.insert(hold, (report, at));
        }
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
        let (mut requests, sessions) = (Requests::default(), Sessions::default());
        let _first = queries.wait(&mut requests, &sessions, hold);
        let late = queries.next_number();
        let _second = queries.wait(&mut requests, &sessions, hold);
        assert_eq!(queries.next_number(), late);
        let query = Some(v1::AttrQuery {
            ino: 7,
            grant: 3,
            number: early,
        });
        let report = v1::Unflushed {
            query,
            ..Default::default()
        };
        queries.reported(&mut requests, 2, report, Position::START);
        assert!(requests.is_waited_for(1), "only the holder can report");
        queries.reported(&mut requests, 1, report, Position::START);
        assert!(!requests.is_waited_for(1));
        assert_eq!(
            queries.report_since(hold, early),
            Some((report, Position::START))
        );
        assert_eq!(queries.report_since(hold, late), None);
    }
}
