//! Decides which reads and commands wait until other sessions have flushed a file.

use std::time::Instant;

use heliofs_proto::v1::{
    self, FileKind, FlushScope, Grant, command::Op, request::Body, response, set_time,
};
use meta_core::Corruption;

use super::SessionStream;
use super::postponed::{Flushes, Moved};
use super::round::Read;
use super::subtree::RECALL_WAIT;
use crate::Failed;
use crate::delegations::recalls::{Returned, at_once};
use crate::reads::{Answer, refusal};

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const CAPABILITY: &[u8] = b"security.capability";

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
            if let Some(error) = soft.writers.rejection(self.session, (ino, FlushScope::All)) {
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

    /// Waits until the other writers have committed what `command` would publish, or what would undo
    /// it later. Returns a reply if the command must not be proposed. That is so if it would publish
    /// data that cannot be committed, or if the session should ask again.
    pub(super) async fn flush_before(
        &self,
        id: u64,
        command: &v1::Command,
    ) -> Result<Option<v1::Reply>, Failed> {
        let mut moved = self.moved_beside_writers(command)?;
        loop {
            if let Some(reply) = self.flush_files(id, command, &moved).await? {
                return Ok(Some(reply));
            }
            // A name can get another file during the wait.
            let flushed = std::mem::replace(&mut moved, self.moved_beside_writers(command)?);
            if moved == flushed {
                return Ok(None);
            }
        }
    }

    /// One wait of [`Self::flush_before`].
    async fn flush_files(
        &self,
        id: u64,
        command: &v1::Command,
        moved: &[Moved],
    ) -> Result<Option<v1::Reply>, Failed> {
        let (files, scope) = match &command.op {
            Some(Op::Rename(_)) => (self.written_below(moved).await?, FlushScope::Finished),
            op => match op.as_ref().and_then(endangered) {
                Some((ino, scope)) => (vec![ino], scope),
                None => return Ok(None),
            },
        };
        // The client does not flush a file while it sets its size or its time.
        let blocked = match &command.op {
            Some(Op::SetAttr(op)) if scope != FlushScope::Attributes => Some(op.ino),
            _ => None,
        };
        let (session, now) = (self.session, Instant::now());
        let Some(&ino) = files.first() else {
            return Ok(None);
        };
        let mut waits = {
            let mut soft = self.volume.soft();
            let ask = |ino: &u64| soft.ask_writers(session, (*ino, scope), now);
            let waits = match self.postponed.take(id) {
                Some(earlier) if earlier.moved == moved => earlier.waits,
                _ => files.iter().flat_map(ask).collect(),
            };
            if waits.is_empty() {
                return Ok(None);
            }
            soft.writers.count_blocked(session, blocked, 1);
            waits
        };
        let flushed = async {
            while let Some(returned) = waits.last_mut() {
                // An error is how the wait ends, too.
                returned.await.ok();
                waits.pop();
            }
        };
        let outcome = tokio::select! {
            biased;
            () = flushed => Ok(self.reject_incomplete(command, &files)),
            () = self.outbox.closed() => Err(Failed::MOVED),
            () = tokio::time::sleep(RECALL_WAIT), if self.asks_again => {
                self.postponed.keep(id, Flushes { moved: moved.to_vec(), waits });
                let held = vec![Grant { ino, ..Grant::default() }];
                Ok(Some(v1::Reply { held, ..v1::Reply::default() }))
            }
        };
        let mut soft = self.volume.soft();
        soft.writers.count_blocked(session, blocked, -1);
        outcome
    }

    /// The reply to a command that would publish one of `files`, if a writer could not flush it.
    fn reject_incomplete(&self, command: &v1::Command, files: &[u64]) -> Option<v1::Reply> {
        if !matches!(command.op, Some(Op::Rename(_) | Op::Link(_))) {
            return None;
        }
        let soft = self.volume.soft();
        let rejection = |ino: &u64| {
            soft.writers
                .rejection(self.session, (*ino, FlushScope::Finished))
        };
        Some(v1::Reply {
            error: files.iter().find_map(rejection)?.into(),
            ..v1::Reply::default()
        })
    }

    /// What `command` renames, if another session writes any file.
    fn moved_beside_writers(&self, command: &v1::Command) -> Result<Vec<Moved>, Corruption> {
        let Some(Op::Rename(rename)) = &command.op else {
            return Ok(Vec::new());
        };
        if !self.volume.soft().writers.has_others(self.session) {
            return Ok(Vec::new());
        }
        let records = self.leader.records();
        let moved = records.snapshot_view(|view| self.moved(view, rename))?;
        let describe = |it: &v1::Attr| Moved {
            ino: it.ino,
            is_directory: it.kind() == FileKind::Directory,
        };
        Ok(moved.iter().map(describe).collect())
    }

    /// The files that a rename publishes and that other sessions may write.
    async fn written_below(&self, moved: &[Moved]) -> Result<Vec<u64>, Corruption> {
        let mut files = Vec::new();
        for moved in moved {
            if moved.is_directory {
                let below = self.volume.writers_below(moved.ino).await?.into_iter();
                // One file with hard links would otherwise delay or fail every rename of a directory.
                let others = below.filter(|it| it.session != self.session && it.has_parent_inside);
                files.extend(others.map(|it| it.ino));
            } else {
                files.push(moved.ino);
            }
        }
        files.dedup();
        Ok(files)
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

/// The file that `op` publishes, or in which a writer's later commit could undo it, and what that
/// writer has to flush. The current time is in no danger, because a commit never replaces a newer one.
fn endangered(op: &Op) -> Option<(u64, FlushScope)> {
    let is_given = |time: Option<v1::SetTime>| {
        matches!(time.and_then(|it| it.to), Some(set_time::To::Nanos(_)))
    };
    match op {
        Op::SetAttr(op) if op.keep_ctime => None,
        Op::SetAttr(op) if is_given(op.mtime) => Some((op.ino, FlushScope::Buffered)),
        Op::SetAttr(op) => {
            let sets_attributes = op.mode.or(op.uid).or(op.gid).is_some() || is_given(op.atime);
            let scope = match (op.size.is_some(), sets_attributes) {
                (true, true) => FlushScope::Buffered,
                (true, false) => FlushScope::Finished,
                (false, true) => FlushScope::Attributes,
                (false, false) => return None,
            };
            Some((op.ino, scope))
        }
        Op::Link(op) => Some((op.ino, FlushScope::Finished)),
        Op::SetXattr(op) if op.name == ACCESS_ACL => Some((op.ino, FlushScope::Attributes)),
        Op::SetXattr(op) if op.name == CAPABILITY => Some((op.ino, FlushScope::Finished)),
        _ => None,
    }
}
