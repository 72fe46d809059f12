//! Keeps applied commands and the responses to reads in one order, so that no cache misses a change.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FsError, command::Op};

use super::covering::files_in;
use super::{Makes, Telling, VolumeState, Wake};
use crate::Pinned;
use crate::grants::Post;
use crate::grants::history::Recent;
use crate::grants::leases::{leased_file, new_directory};
use crate::interest::{Effects, StreamId, Told, What, everything};
use crate::observer::AppliedItem;
use crate::outbox::{Outbox, Outgoing};
use crate::reads;

impl VolumeState {
    /// A command was applied; called in the order of positions, before anybody is sent its reply.
    pub fn applied(&mut self, applied: &AppliedItem<'_>, now: Instant) -> Wake {
        let command: &v1::Command = &applied.command;
        let position = applied.position;
        self.seen = self.seen.max(position);
        self.tick(now);
        // The reply may be delayed, and nobody must get a read lease of a new file meanwhile.
        for ino in Makes::of(command).made(&applied.reply) {
            self.begin_writing(command.session, ino, now);
        }
        let by = self.sessions.stream_of(command.session);
        let keeps_leases = !self.mirror && self.sessions.take_keeping(command);
        let keeps_orphan = self.sessions.take_keeping_orphan(command);
        let post = self.sessions.post(position, now);
        let distant = self.grants.recall_ahead(applied, post);
        let effects = match &command.op {
            // Nothing has changed, but what others know may be outdated at any moment.
            Some(Op::Hold(hold)) if !self.mirror => {
                for ino in &applied.reply.holds {
                    self.grants.delegated(*ino, hold.session, post);
                }
                Effects::held(&applied.reply.holds)
            }
            _ => {
                let mut effects = Effects::of(&applied.touched);
                if !self.mirror {
                    let parents = self.grants.parents_to_show(applied, &effects);
                    for parent in parents.into_iter().flatten() {
                        effects.carry(parent);
                    }
                }
                self.grants
                    .outdate(command.session, &effects, &distant, post);
                effects
            }
        };
        let barrier = self
            .grants
            .outdate_read_leases(applied, &effects, keeps_leases, post);
        if !self.mirror {
            self.grants.delay_reply(position.seq, barrier);
        }
        if matches!(&command.op, Some(Op::Relocate(it)) if !it.moves.is_empty()) {
            self.grants.history.relocated = position;
        }
        let holder = match &command.op {
            Some(Op::Hold(hold)) => self.sessions.stream_of(hold.session),
            Some(Op::Batch(_)) => by,
            _ => None,
        };
        self.grants.history.push(Recent {
            seq: position.seq,
            effects,
            holder,
        });
        if self.mirror {
            return Wake::default();
        }

        let reply = &applied.reply;
        if let Some(made) = new_directory(reply).filter(|_| keeps_leases) {
            self.grant_read_lease(command.session, made, None);
        }
        let refused = reply.error() != FsError::None;
        // The answer to a repeated command is of the position where it first took effect.
        let repeated = !refused
            && reply
                .position
                .is_some_and(|first| first.seq != position.seq);
        if by.is_some() {
            let (session, post) = (command.session, self.sessions.post(position, now));
            for told in reads::told_by_mutation(command, reply) {
                self.grants.grant(session, told, &self.opens, post);
                if repeated {
                    self.grants
                        .invalidate(session, everything(told.ino, told.what), post);
                }
            }
        }
        if command.session != 0 {
            let freed = self
                .opens
                .acknowledge(command.session, command.acknowledged_below);
            let wake = self.freed(&freed);
            if refused {
                return wake;
            }
            if self.knows(command.session) {
                let is_new = !repeated && (reply.created || reply.applied > 0);
                // The files that it made count as open.
                for ino in Makes::of(command).made(reply) {
                    self.opens.pin(command.session, command.sequence, ino);
                    if is_new && !self.grace.may_reap(now) {
                        self.survey.created(ino);
                    }
                }
            }
            let unnamed = !repeated && self.orphans.track_unnamed(command, reply);
            for ino in &reply.orphans {
                self.unlinked(*ino);
            }
            if reply.orphaned {
                match command.op.as_ref().and_then(|op| op.orphan(reply)) {
                    Some(orphan) => {
                        if keeps_orphan && orphan.kind() == v1::FileKind::File {
                            self.opens
                                .pin(command.session, command.sequence, orphan.ino);
                        }
                        self.unlinked(orphan.ino);
                    }
                    None => self.orphans.search_all(),
                }
            }
            let reap = reply.orphaned || !reply.orphans.is_empty() || unnamed || wake.reap;
            let work = !reply.files.is_empty()
                || matches!(
                    command.op,
                    Some(
                        Op::Commit(_)
                            | Op::SetAttr(_)
                            | Op::Fallocate(_)
                            | Op::CopyRange(_)
                            | Op::ShareExtents(_)
                            | Op::RemoveTree(_)
                            | Op::Rename(_)
                            | Op::QuotaSet(_)
                            | Op::QuotaRemove(_)
                    )
                );
            return Wake { reap, work };
        }
        match &command.op {
            // Known from its begin on, so that it expires also if its client never heard of it.
            Some(Op::SessionBegin(_)) if !refused => {
                self.admit(reply.value, now);
                if self.has_claims() {
                    self.claims.indexed(reply.value, Duration::ZERO);
                }
            }
            Some(
                Op::SettingsUpdate(v1::SettingsUpdate { settings })
                | Op::VolumeInit(v1::VolumeInit { settings, .. }),
            ) if !refused => self.saw_settings(*settings),
            Some(Op::SessionEnd(end)) if !refused => return self.end_session(end.session, now),
            Some(Op::Yielded(ended)) => {
                self.delegations.recalls.logged(&ended.grants);
                self.claims.applied(&ended.notes);
            }
            // Whatever it unlinked.
            Some(Op::RemoveTreeStep(_)) => {
                for ino in &reply.orphans {
                    self.unlinked(*ino);
                }
                return Wake::reaper(!reply.orphans.is_empty());
            }
            Some(Op::RemoveTree(_)) if !refused => {
                if let Some(attr) = reply.attr.filter(|_| reply.orphaned) {
                    self.unlinked(attr.ino);
                }
                return Wake {
                    reap: true,
                    work: true,
                };
            }
            _ => {}
        }
        Wake::default()
    }

    /// Leases a directory or a `file` as it was read, unless another session may be writing it.
    pub(super) fn lease_unless_written(
        &mut self,
        session: u64,
        read: (u64, Position),
        file: Option<v1::Attr>,
    ) -> bool {
        let post = self.sessions.post(self.seen, Instant::now());
        self.writers.others(session, read.0).next().is_none()
            && self.grants.lease(session, read, file, &self.opens, post)
    }

    /// A reader's lease is also recalled early when its directory is being emptied.
    fn grant_read_lease(
        &mut self,
        session: u64,
        read: (u64, Position),
        file: Option<v1::Attr>,
    ) -> bool {
        let is_granted = self.lease_unless_written(session, read, file);
        if let Some(file) = file.filter(|_| is_granted && !self.mirror) {
            self.grants
                .removals
                .leased(file.parent, read.0, Instant::now());
        }
        is_granted
    }

    /// The session has returned a recalled lease. If it has the file open, it has said so before.
    pub(crate) fn return_read_lease(&mut self, session: u64, ino: u64) -> Wake {
        self.grants.give_back(session, ino);
        self.freed(&[ino])
    }

    /// Whether the next leader would wait for the session's lease. That of a mirror does not.
    pub(crate) fn honors_lease(&self, session: u64) -> bool {
        !self.mirror
            && self
                .sessions
                .get(session)
                .is_some_and(|it| it.name_lifetime.is_some())
    }

    fn unlinked(&mut self, ino: u64) {
        self.orphans.add(ino);
        self.survey.unlinked(ino);
    }

    /// What streams are shown that asked for what is complete; `None`: nothing is yet.
    pub fn pin(&self) -> Option<Arc<dyn Pinned>> {
        self.pin.clone()
    }

    /// Whether such a stream is attached.
    #[doc(hidden)]
    pub fn has_pinned_stream(&self) -> bool {
        self.sessions.outboxes().any(Outbox::is_pinned)
    }

    /// No position is kept complete any more.
    #[doc(hidden)]
    pub fn unpin(&mut self) {
        self.pin = None;
    }

    /// Such streams are shown a later position from here on.
    pub fn show(&mut self, pin: Arc<dyn Pinned>) {
        for outbox in self.sessions.outboxes() {
            outbox.show(pin.position());
        }
        self.pin = Some(pin);
    }

    /// Queues the response to a read at `position`, with invalidations for what has changed since.
    pub fn tell(
        &mut self,
        stream: StreamId,
        position: Position,
        told: &[Told],
        response: &mut Option<v1::Response>,
    ) -> Telling {
        if self.seen < position {
            return Telling::TooEarly;
        }
        let now = Instant::now();
        self.tick(now);
        let Some(session) = self.sessions.of_stream(stream) else {
            // The stream has ended, so nobody waits for the response.
            *response = None;
            return Telling::Told;
        };
        let seen = self.seen;
        let post = self.sessions.post(seen, now);
        let mut changes = Vec::new();
        let mut changed_at = |seq: u64, message: v1::Invalidation| changes.push((seq, message));
        let forgotten = self.grants.history.has_forgotten(position, seen);
        for told in told {
            self.grants.grant(session, *told, &self.opens, post);
            if forgotten {
                // What changed since is not known any more: everything may have, at once after what a stream is shown.
                changed_at(position.seq + 1, everything(told.ino, told.what));
            }
        }
        if !told.is_empty() && position < seen {
            // The stream has heard of the changes of other inodes when they were applied.
            let inos: HashSet<u64> = told.iter().map(|it| it.ino).collect();
            let body = response.as_ref().and_then(|it| it.body.as_ref());
            let is_grant =
                matches!(body, Some(v1::response::Body::DirPage(it)) if it.covers_attributes);
            for Recent {
                seq,
                effects,
                holder,
            } in self.grants.history.since(position)
            {
                let is_own = *holder == Some(stream);
                // A holder corrects its caches after its batches. It would take an invalidation
                // for another mount's change, and return the subdirectories that it works in.
                if is_own && is_grant {
                    continue;
                }
                self.grants
                    .interest
                    .change_for(session, effects, |message| {
                        if inos.contains(&message.ino) {
                            changed_at(*seq, message);
                        }
                    });
                // `VolumeState::cover` may already have passed over this stream, which had no grant yet.
                let delegated = effects.delegated().filter(|_| !is_own);
                for ino in delegated.flat_map(|directory| files_in(directory, body)) {
                    changed_at(*seq, everything(ino, What::ATTR));
                }
            }
        }
        for (seq, message) in changes {
            // A pinned stream is notified at `seq`, which it cannot see yet, and others at `seen`.
            let is_pinned = self.sessions.outbox(session).is_some_and(Outbox::is_pinned);
            let at = if is_pinned {
                Position { seq, ..seen }
            } else {
                seen
            };
            self.grants
                .invalidate(session, message, Post { at, ..post });
        }
        if let Some(mut response) = response.take() {
            // The inode that a read names is the first in its response.
            let wanted = told.first().filter(|_| response.read_lease);
            response.read_lease = wanted.is_some_and(|it| {
                self.grant_read_lease(session, (it.ino, position), leased_file(&response))
            });
            if let Some(v1::response::Body::Opened(opened)) = &response.body {
                let ino = opened.attr.as_ref().map_or(0, |attr| attr.ino);
                response.registration = self.opens.number(session, ino);
            }
            self.sessions.send(session, Outgoing::Response(response));
        }
        Telling::Told
    }
}
