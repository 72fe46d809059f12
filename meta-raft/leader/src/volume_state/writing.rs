//! Makes other sessions wait until the [writers](crate::writers) of a file have flushed it.

use std::time::Instant;

use heliofs_proto::v1::{self, FlushScope};

use super::VolumeState;
use crate::delegations::recalls::Returned;
use crate::grants::requests::Request;

impl VolumeState {
    /// The session may write a file that it has open. Other sessions could open the file under
    /// their read leases without asking, so those are recalled, and responses about it wait for them.
    pub(crate) fn begin_writing(&mut self, session: u64, ino: u64, now: Instant) {
        let flushes = self
            .sessions
            .get(session)
            .is_some_and(|it| it.flushes_files);
        if flushes && !self.mirror && self.writers.add(session, ino) {
            let post = self.sessions.post(self.seen, now);
            self.grants.exclude_readers(ino, session, post);
        }
    }

    /// Like [`VolumeState::begin_writing`], for a file that the session only claims to have open.
    pub(crate) fn begin_writing_if_open(&mut self, session: u64, ino: u64, now: Instant) {
        if self.opens.has(session, ino) {
            self.begin_writing(session, ino, now);
        }
    }

    /// Takes what a hello says about writing. Call it after [`VolumeState::reassert`]. A session stays a
    /// writer of the files that it still has open, because a new worker names them only later.
    pub(crate) fn resume_writing(&mut self, session: u64, hello: &v1::Hello, now: Instant) {
        let flushes = hello.flushes_files;
        if let Some(known) = self.sessions.get_mut(session) {
            known.flushes_files = flushes;
        }
        let opens = &self.opens;
        self.writers
            .retain(session, |ino| flushes && opens.has(session, ino));
        let requests = &mut self.grants.debts.requests;
        if flushes {
            requests.repeat_file_flushes(&self.sessions, session);
        } else {
            requests.end_file_flushes(session);
        }
        for &ino in &hello.written_files {
            self.begin_writing_if_open(session, ino, now);
        }
    }

    /// Asks the file's writers other than `by` to flush it, and returns the waits. A writer that
    /// has been silent for too long is not asked.
    pub(crate) fn ask_writers(
        &mut self,
        by: u64,
        (ino, scope): (u64, FlushScope),
        now: Instant,
    ) -> Vec<Returned> {
        let is_asked = |writer: &u64| {
            // Two clients that set the size or the time would wait for each other. Their calls are
            // concurrent, so either may come first.
            let is_blocked = matches!(scope, FlushScope::Buffered | FlushScope::Finished)
                && self.writers.is_blocked(*writer, ino);
            let known = self.sessions.get(*writer);
            !self.mirror && !is_blocked && known.is_some_and(|it| !it.is_unresponsive(now))
        };
        let writers: Vec<u64> = self.writers.others(by, ino).filter(is_asked).collect();
        let ask = |writer| {
            let request = Request::FlushFile(ino, self.writers.next_request(), scope);
            let requests = &mut self.grants.debts.requests;
            requests.ask(&self.sessions, writer, request, 0)
        };
        writers.into_iter().map(ask).collect()
    }

    /// A writer responds to [`VolumeState::ask_writers`]. Responses that nobody asked for are ignored.
    pub(crate) fn file_flushed(&mut self, session: u64, flushed: v1::Flushed) {
        let asked = flushed.request.unwrap_or_default();
        let request = Request::FlushFile(asked.ino, asked.number, asked.scope());
        if self.grants.debts.requests.end(session, request) {
            self.writers
                .flushed(session, (asked.ino, asked.scope()), flushed.error());
        }
    }
}
