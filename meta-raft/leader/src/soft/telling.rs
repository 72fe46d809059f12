//! What clients were told, what changed, and how the two are kept in one order.

use std::sync::Arc;
use std::time::Instant;

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FsError};

use super::{RECENT_MAX, Session, Soft, Telling, Wake};
use crate::Pinned;
use crate::interest::{Effects, StreamId, Told, everything};
use crate::observer::AppliedItem;
use crate::outbox::{Outbox, Outgoing};
use crate::reads;

impl Soft {
    /// A command was applied; called in the order of positions, before anybody is sent its reply.
    pub fn applied(&mut self, applied: &AppliedItem<'_>, now: Instant) -> Wake {
        use v1::command::Op;
        let command: &v1::Command = &applied.command;
        let position = applied.position;
        self.seen = self.seen.max(position);
        let effects = Effects::of(&applied.touched);
        let attached = |session: u64| {
            self.sessions
                .get(&session)
                .and_then(|known| known.attached.as_ref())
        };
        let by = attached(command.session).map(|attached| attached.stream);
        let streams = &self.streams;
        let wire_position = Some(v1::Position::from(position));
        // Whoever changes something in a leased directory has recalled the lease; what the system does has not.
        let mut outdated: Vec<u64> = Vec::new();
        if !self.leases.no_directories_against(command.session) {
            let held = |ino: &u64| self.leases.is_directory_held_against(command.session, *ino);
            outdated.extend(effects.inos().filter(held));
        }
        let mut send = |stream: StreamId, message: v1::Invalidation| {
            if let Some((_, outbox)) = streams.get(&stream) {
                let message = v1::Invalidation {
                    position: wire_position,
                    ..message
                };
                outbox.send(Outgoing::Invalidation(message));
            }
        };
        let crowded = |stream| {
            streams
                .get(&stream)
                .is_some_and(|(_, outbox)| outbox.is_crowded())
        };
        self.interest.change(by, &effects, now, crowded, &mut send);
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((position.seq, effects));
        if self.mirror {
            return Wake::default();
        }

        let reply = &applied.reply;
        let refused = reply.error() != FsError::None;
        // The answer to a repeated command is of the position where it first took effect.
        let repeated = !refused
            && reply
                .position
                .is_some_and(|first| first.seq != position.seq);
        if let Some(stream) = by {
            for told in reads::told_by_mutation(command, reply) {
                self.interest.tell(stream, told, &mut send);
                if repeated {
                    send(stream, everything(told.ino, told.what));
                }
                if self.leases.is_held_against(command.session, told.ino) {
                    outdated.push(told.ino);
                }
            }
        }
        for ino in outdated {
            // What the reply tells of this file lacks what its writer holds back: that is to come forth, and corrects it. Nobody
            // has to wait for it.
            drop(self.recall(command.session, ino));
        }
        if command.session != 0 {
            let freed = self
                .opens
                .acknowledge(command.session, command.acknowledged_below);
            let wake = self.freed(&freed);
            if refused {
                return wake;
            }
            if self.sessions.contains_key(&command.session) {
                self.made(command, reply, repeated);
            }
            for ino in &reply.orphans {
                self.orphans.add(*ino);
            }
            if reply.orphaned {
                match orphaned_by(command, reply) {
                    Some(ino) => self.orphans.add(ino),
                    None => self.orphans.search_all(),
                }
            }
            let reap = reply.orphaned || !reply.orphans.is_empty() || wake.reap;
            let work = matches!(
                command.op,
                Some(
                    Op::Commit(_)
                        | Op::SetAttr(_)
                        | Op::Fallocate(_)
                        | Op::CopyRange(_)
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
                self.sessions
                    .entry(reply.value)
                    .or_insert_with(|| Session::silent_since(now));
                Wake::default()
            }
            Some(
                Op::SettingsUpdate(v1::SettingsUpdate { settings })
                | Op::VolumeInit(v1::VolumeInit { settings, .. }),
            ) if !refused => {
                self.saw_settings(*settings);
                Wake::default()
            }
            Some(Op::SessionEnd(end)) if !refused => self.end_session(end.session, now),
            // Whatever it unlinked.
            Some(Op::RemoveTreeStep(_)) => {
                self.orphans.search_all();
                Wake {
                    reap: true,
                    work: false,
                }
            }
            _ => Wake::default(),
        }
    }

    /// Sends the answer to a create on its stream: the file counts as open from here on.
    pub fn answer_create(
        &mut self,
        session: u64,
        ino: u64,
        outbox: &Outbox,
        mut response: v1::Response,
    ) {
        response.registration = self.opens.made(session, [ino]);
        response.write_lease = self.leases.holds(session, ino);
        outbox.send(Outgoing::Response(response));
    }

    /// As [`Soft::answer_create`], of a batch: `made` are the files and directories that took effect.
    pub fn answer_batch(
        &mut self,
        session: u64,
        made: &[v1::Create],
        outbox: &Outbox,
        mut response: v1::Response,
    ) {
        let files = made.iter().filter(|made| made.kind() == v1::FileKind::File);
        response.registration = self.opens.made(session, files.map(|made| made.ino));
        for made in made {
            let grant = self.leases.holds(session, made.ino);
            if grant != 0 {
                response.write_leases.push(v1::WriteLease {
                    ino: made.ino,
                    grant,
                });
            }
        }
        outbox.send(Outgoing::Response(response));
    }

    /// As [`Soft::answer_create`], of a directory.
    pub fn answer_mkdir(
        &mut self,
        session: u64,
        ino: u64,
        outbox: &Outbox,
        mut response: v1::Response,
    ) {
        response.write_lease = self.leases.holds(session, ino);
        outbox.send(Outgoing::Response(response));
    }

    /// What streams are shown that asked for what is complete; `None`: nothing is yet.
    pub fn pin(&self) -> Option<Arc<dyn Pinned>> {
        self.pin.clone()
    }

    /// Such streams are shown a later position from here on.
    pub fn show(&mut self, pin: Arc<dyn Pinned>) {
        for (_, outbox) in self.streams.values() {
            outbox.show(pin.position());
        }
        self.pin = Some(pin);
    }

    /// Queues the answer of a read at `position`, with what changed since for what it tells.
    ///
    /// A leased directory is never told of. With `patient` no leased file is either; else its writer is asked to come forth with what
    /// corrects the answer.
    pub fn tell(
        &mut self,
        stream: StreamId,
        position: Position,
        (told, patient): (&[Told], bool),
        response: &mut Option<v1::Response>,
    ) -> Telling {
        if self.seen < position {
            return Telling::TooEarly;
        }
        let (Some((session, own)), streams) = (self.streams.get(&stream), &self.streams) else {
            // The stream is gone: there is nobody to tell.
            *response = None;
            return Telling::Told;
        };
        let page = match response
            .as_mut()
            .and_then(|response| response.body.as_mut())
        {
            Some(v1::response::Body::DirPage(page)) => Some(page),
            _ => None,
        };
        // Of a page, what is told besides the directory is left out.
        let asked_for = if page.is_some() { 1 } else { told.len() };
        if !self.leases.is_empty() {
            let leases = &self.leases;
            let in_the_way = |told: &Told| match patient {
                true => leases.is_held_against(*session, told.ino),
                false => leases.is_directory_held_against(*session, told.ino),
            };
            if told.iter().take(asked_for).any(in_the_way) {
                return Telling::Leased;
            }
            let entries = page.into_iter().flat_map(|page| &mut page.entries);
            for entry in entries.filter(|entry| leases.is_held_against(*session, entry.ino)) {
                entry.attr = None;
            }
        }
        let seen = Some(v1::Position::from(self.seen));
        let send = |stream: StreamId, message: v1::Invalidation| {
            if let Some((_, outbox)) = streams.get(&stream) {
                let message = v1::Invalidation {
                    position: seen,
                    ..message
                };
                outbox.send(Outgoing::Invalidation(message));
            }
        };
        let forgotten = self
            .recent
            .front()
            .is_none_or(|(seq, _)| *seq > position.seq + 1);
        for told in told {
            self.interest.tell(stream, *told, send);
            if forgotten && self.seen > position {
                // What changed since is not known any more: everything may have, at once after what a stream is shown.
                let at = match own.is_pinned() {
                    true => Position {
                        seq: position.seq + 1,
                        ..self.seen
                    },
                    false => self.seen,
                };
                own.send(Outgoing::Invalidation(v1::Invalidation {
                    position: Some(at.into()),
                    ..everything(told.ino, told.what)
                }));
            }
        }
        if !told.is_empty() {
            for (seq, effects) in self.recent.iter().rev() {
                if *seq <= position.seq {
                    break;
                }
                // Told at its own position to those who are not shown it yet.
                let at = match own.is_pinned() {
                    true => Position {
                        seq: *seq,
                        ..self.seen
                    },
                    false => self.seen,
                };
                self.interest.change_for(stream, effects, |message| {
                    own.send(Outgoing::Invalidation(v1::Invalidation {
                        position: Some(at.into()),
                        ..message
                    }));
                });
            }
        }
        // Leases that were granted since the answer was read.
        let mut outdated = Vec::new();
        if !self.leases.is_empty() {
            let against = |told: &&Told| self.leases.is_held_against(*session, told.ino);
            let about = told.iter().take(asked_for).filter(against);
            outdated.extend(about.map(|told| (*session, told.ino)));
        }
        if let Some(mut response) = response.take() {
            if let Some(v1::response::Body::Opened(opened)) = &response.body {
                let ino = opened.attr.as_ref().map_or(0, |attr| attr.ino);
                response.write_lease = self.leases.holds(*session, ino);
                response.registration = self.opens.number(*session, ino);
            }
            if let Some(v1::response::Body::DirPage(page)) = &response.body
                && response.write_lease != 0
            {
                // It may have been recalled since it was granted.
                let ino = page.dir.map_or(0, |dir| dir.ino);
                response.write_lease = self.leases.holds(*session, ino);
            }
            own.send(Outgoing::Response(response));
        }
        for (session, ino) in outdated {
            // What the answer tells lacks what the file's writer holds back: that is to come forth, and corrects it.
            drop(self.recall(session, ino));
        }
        Telling::Told
    }
}

/// The inode that lost its last name by a command whose reply says `orphaned`. `None`: the reply does not name it.
fn orphaned_by(command: &v1::Command, reply: &v1::Reply) -> Option<u64> {
    let attr = match &command.op {
        Some(v1::command::Op::Unlink(_)) => &reply.attr,
        Some(v1::command::Op::Put(put)) if put.remove => &reply.attr,
        Some(v1::command::Op::Rename(_) | v1::command::Op::Put(_)) => &reply.replaced,
        _ => &None,
    };
    attr.as_ref().map(|attr| attr.ino)
}
