//! Decides which reads and commands wait until other sessions have flushed a file.

use std::time::Instant;

use heliofs_proto::v1::{
    self, FileKind, FlushScope, Grant, command::Op, request::Body, response, set_time,
};

use super::SessionStream;
use super::round::Read;
use super::subtree::RECALL_WAIT;
use crate::Failed;
use crate::delegations::recalls::{Returned, at_once};
use crate::reads::{Answer, refusal};

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";

impl SessionStream {
    pub(super) fn begin_writing(&self, ino: u64) {
        if let Some(mut soft) = self.soft() {
            soft.begin_writing_if_open(self.session, ino, Instant::now());
        }
    }

    /// What an open has to wait for before it is read again. It waits once, because later writes
    /// need not be visible to it, and it fails if a writer could not flush. `removals` is
    /// [`crate::writers::Writers::removals`] from before `answer` was read.
    ///
    /// Call it only when no delegation is in the way, since a holder reports its opens late.
    pub(super) fn await_writers(
        &self,
        read: &mut Read,
        answer: &mut Answer,
        removals: u64,
    ) -> Vec<Returned> {
        let Some(ino) = opened_file(read, answer) else {
            return Vec::new();
        };
        let mut soft = self.volume.soft();
        if std::mem::replace(&mut read.has_awaited_writers, true) {
            if let Some(error) = soft.writers.rejection(self.session, ino) {
                answer.response = v1::Response {
                    position: answer.response.position,
                    ..refusal(error)
                };
                answer.told.clear();
            }
            return Vec::new();
        }
        let mut waits = soft.ask_writers(self.session, (ino, FlushScope::All), Instant::now());
        if waits.is_empty() && soft.writers.removals() != removals {
            waits.push(at_once());
        }
        waits
    }

    /// Waits until the other writers have committed what would undo `command` later. Returns the
    /// file if it has stopped waiting, which it does only if the session asks again.
    pub(super) async fn flush_before(
        &self,
        command: &v1::Command,
    ) -> Result<Option<Grant>, Failed> {
        let Some((ino, scope)) = command.op.as_ref().and_then(endangered) else {
            return Ok(None);
        };
        let (session, counted) = (self.session, i32::from(scope == FlushScope::Buffered));
        let waits = {
            let mut soft = self.volume.soft();
            let waits = soft.ask_writers(session, (ino, scope), Instant::now());
            if waits.is_empty() {
                return Ok(None);
            }
            soft.writers.count_time_change(session, ino, counted);
            waits
        };
        let outcome = tokio::select! {
            biased;
            flushed = super::all_returned(waits, &self.outbox) => flushed.map(|()| None),
            () = tokio::time::sleep(RECALL_WAIT), if self.asks_again => {
                Ok(Some(Grant { ino, ..Grant::default() }))
            }
        };
        let mut soft = self.volume.soft();
        soft.writers.count_time_change(session, ino, -counted);
        outcome
    }
}

/// The regular file whose content `answer` gives to a program that opens it.
fn opened_file(read: &Read, answer: &Answer) -> Option<u64> {
    let attr = match (&read.body, answer.response.body.as_ref()?) {
        _ if read.wishes.accepts_unflushed => return None,
        (Body::Open(ask), response::Body::Opened(it)) if ask.extents_max > 0 => it.attr?,
        (Body::GetExtents(ask), response::Body::Extents(it)) if ask.opens => it.attr?,
        (Body::Find(ask), response::Body::Found(it)) if ask.extents_max > 0 => *it.attrs.last()?,
        _ => return None,
    };
    (attr.kind() == FileKind::File).then_some(attr.ino)
}

/// The file in which a writer's later commit could undo `op`, and what that writer has to flush.
/// The current time is in no danger, because a commit never replaces a newer one.
fn endangered(op: &Op) -> Option<(u64, FlushScope)> {
    let is_given = |time: Option<v1::SetTime>| {
        matches!(time.and_then(|it| it.to), Some(set_time::To::Nanos(_)))
    };
    match op {
        Op::SetAttr(op) if op.keep_ctime => None,
        Op::SetAttr(op) if is_given(op.mtime) => Some((op.ino, FlushScope::Buffered)),
        Op::SetAttr(op) if op.mode.or(op.uid).or(op.gid).is_some() || is_given(op.atime) => {
            Some((op.ino, FlushScope::Attributes))
        }
        Op::SetXattr(op) if op.name == ACCESS_ACL => Some((op.ino, FlushScope::Attributes)),
        _ => None,
    }
}
