//! Opens, write leases of files and directories, and orphans that wait for their last close.

use std::time::{Duration, Instant};

use heliofs_proto::limits::LEASE_WAIT;
use heliofs_proto::v1::{self, FsError};

use super::{Session, Soft, Wake};
use crate::claims::ALL_DIRECTORIES;
use crate::opens::Registered;
use crate::outbox::Outgoing;
use crate::write_leases::Returned;

/// Others are let in past the leases of a session that is silent for this long, and was not seen to end. A machine that stands still for some
/// seconds, say while it is moved, comes back with what it has not stored. Shorter than operations wait.
pub(super) const STANDSTILL: Duration = Duration::from_secs(10);

impl Soft {
    /// Registers an open before its attributes are read. `Ok` says whether somebody held the inode before, and whether this
    /// session did not.
    pub fn open(&mut self, session: u64, ino: u64) -> Result<Registered, FsError> {
        self.opens.open(session, ino)
    }

    /// Gives a file's write lease to a session that has it open for writing, if nobody else has it open, or is about to change it. Not
    /// before the leases that an earlier leader granted are known.
    pub fn grant_lease(&mut self, session: u64, ino: u64) {
        let is_alone = self.opens.is_open(session, ino) && self.opens.is_alone(session, ino);
        let is_free = is_alone && !self.claims.are_against(session, ino);
        if is_free && self.grants_files(session) && self.leases.grant(session, ino) {
            self.outdate(session, ino);
        }
    }

    fn grants_files(&self, session: u64) -> bool {
        let known = self.sessions.get(&session);
        known.is_some_and(|known| known.facts.takes_leases) && self.has_versions && self.stops == 0
    }

    /// From here on nothing that others know of the file's size and times is sure: they are to ask, which recalls the lease.
    pub(super) fn outdate(&mut self, holder: u64, ino: u64) {
        let known = self.sessions.get(&holder);
        let own = known.and_then(|known| known.attached.as_ref());
        let own = own.map(|attached| attached.stream);
        let streams = &self.streams;
        let position = Some(v1::Position::from(self.seen));
        self.interest.outdate(ino, own, |stream, message| {
            if let Some((_, outbox)) = streams.get(&stream) {
                outbox.send(Outgoing::Invalidation(v1::Invalidation {
                    position,
                    ..message
                }));
            }
        });
    }

    /// Recalls the write lease that another session holds of `ino`. `None`: there is none; otherwise wait, then look again.
    pub fn recall(&mut self, by: u64, ino: u64) -> Option<Returned> {
        let recall = self.leases.recall(by, ino)?;
        if let Some((holder, lease)) = recall.ask {
            // One that is away is asked when it is back.
            self.send(holder, Outgoing::Recall(lease));
        }
        Some(recall.returned)
    }

    /// As [`Soft::recall`], of a directory, and if the reader is `patient` of a file.
    pub fn recall_for_read(&mut self, by: u64, ino: u64, patient: bool) -> Option<Returned> {
        match patient || self.leases.is_directory_held_against(by, ino) {
            true => self.recall(by, ino),
            false => None,
        }
    }

    /// As [`Soft::recall`], for all files.
    pub fn recall_all(&mut self, by: u64) -> Vec<Returned> {
        let inos = self.leases.held_against(by);
        inos.into_iter()
            .filter_map(|ino| self.recall(by, ino))
            .collect()
    }

    /// As [`Soft::recall`], for all directories.
    pub fn recall_directories(&mut self, by: u64) -> Vec<Returned> {
        let inos = self.leases.directories_held_against(by);
        inos.into_iter()
            .filter_map(|ino| self.recall(by, ino))
            .collect()
    }

    /// Recalls all leases of directories, and grants no more.
    pub fn stop_directories(&mut self) -> Vec<Returned> {
        self.stopped = true;
        self.recall_directories(0)
    }

    /// As [`Soft::stop_directories`], for good, and without waiting. Does nothing the second time.
    pub fn end_directories(&mut self) {
        if !self.stopped {
            drop(self.stop_directories());
        }
    }

    /// While the metadata's disks are `full`, leases of directories are recalled, and none are granted.
    pub fn refuse_directories(&mut self, full: bool) {
        if full && !self.full {
            drop(self.recall_directories(0));
        }
        self.full = full;
    }

    /// After [`Soft::stop_directories`]: the volume goes on to be written here.
    pub fn grant_directories_again(&mut self) {
        self.stopped = false;
        self.stops = 0;
    }

    /// A command of `session` that names these inodes waits, or is under way. Until [`Soft::unclaim`] nobody else is granted their write
    /// leases: what he wrote would be taken for older than the command. Nor are leases of directories that he makes in them.
    pub fn claim(&mut self, session: u64, inos: &[u64]) {
        self.claims.add(session, inos);
    }

    /// The command is applied, or was not proposed.
    pub fn unclaim(&mut self, session: u64, inos: &[u64]) {
        self.claims.remove(session, inos);
    }

    /// As [`Soft::claim`], of the other inodes that a command names: nobody begins to hold them with a directory.
    pub fn name(&mut self, session: u64, inos: &[u64]) {
        self.named.add(session, inos);
    }

    /// As [`Soft::unclaim`].
    pub fn unname(&mut self, session: u64, inos: &[u64]) {
        self.named.remove(session, inos);
    }

    /// Sessions that are silent while somebody waits for their leases: for longer than [`STANDSTILL`], or than [`LEASE_WAIT`] if their stream
    /// ended. That is how it looks when a process died, and what it has not stored does not come any more.
    pub fn overdue(&self, now: Instant) -> Vec<u64> {
        let silent = |known: &Session| {
            let patience = if known.left { LEASE_WAIT } else { STANDSTILL };
            now.saturating_duration_since(known.heard) >= patience
        };
        let sessions = self.sessions.iter();
        let overdue = sessions.filter(|(id, known)| {
            !known.ending && silent(known) && self.leases.is_waited_for(**id)
        });
        overdue.map(|(id, _)| *id).collect()
    }

    /// Others are let in past the leases of a session: past all of them, since whoever looks at one of its files looks at others, too. It
    /// goes on, with its locks and open files; what it has written, or answered, and not sent is late: it says what it builds on, and the
    /// core refuses it over anything else.
    pub fn pass_over(&mut self, session: u64) {
        for lease in self.leases.pass_over(session) {
            self.send(session, Outgoing::Recall(lease));
        }
    }

    /// Nobody but `by` holds a directory's lease.
    pub fn no_directories_against(&self, by: u64) -> bool {
        self.leases.no_directories_against(by)
    }

    pub(super) fn grants_directories(&self, session: u64) -> bool {
        let known = self.sessions.get(&session);
        let takes = known.is_some_and(|known| known.facts.takes_directories && !known.ending);
        let stopped = self.stopped || self.full || self.stops > 0;
        takes && self.has_versions && !stopped && !self.claims.are_against(session, ALL_DIRECTORIES)
    }

    fn grant_directory(&mut self, session: u64, parent: u64, ino: u64) {
        if self.grants_directories(session) && !self.claims.are_against(session, parent) {
            self.leases.grant_directory(session, ino);
        }
    }

    /// What a session's command made: files count as open, and leases are granted of files and directories.
    pub(super) fn made(&mut self, command: &v1::Command, reply: &v1::Reply, repeated: bool) {
        use v1::FileKind;
        use v1::command::Op;
        let session = command.session;
        match &command.op {
            Some(Op::Create(op)) if op.kind() == FileKind::File => {
                if let Some(attr) = &reply.attr {
                    self.opens.pin(session, command.sequence, attr.ino);
                    self.grant_lease(session, attr.ino);
                }
            }
            Some(Op::Create(op)) if op.kind() == FileKind::Directory => {
                // An answer that is repeated may have been seen by others since.
                if let Some(attr) = &reply.attr
                    && reply.deferrable
                    && !repeated
                {
                    self.grant_directory(session, op.parent, attr.ino);
                }
            }
            Some(Op::Batch(op)) => {
                for made in made_by(op, reply) {
                    if made.kind() == FileKind::File {
                        self.opens.pin(session, command.sequence, made.ino);
                        if repeated {
                            self.grant_lease(session, made.ino);
                        } else if self.grants_files(session) {
                            self.leases.grant(session, made.ino);
                        }
                    } else if made.kind() == FileKind::Directory && reply.deferrable && !repeated {
                        self.grant_directory(session, made.parent, made.ino);
                    }
                }
                if !repeated {
                    self.follow_covered(session, op, reply);
                }
            }
            _ => {}
        }
    }

    /// A recall is answered.
    pub fn return_lease(&mut self, session: u64, lease: v1::WriteLease) {
        self.leases.give_back(session, lease);
    }

    /// Another session than `session` may know better what this file holds.
    pub fn is_leased_against(&self, session: u64, ino: u64) -> bool {
        self.leases.is_held_against(session, ino)
    }

    /// Nobody holds a write lease.
    pub fn no_leases(&self) -> bool {
        self.leases.is_empty()
    }

    /// Takes an open back, and the write lease that came with it. `last`: the latest registration that the session knows of; one that it
    /// is yet to be told of stays.
    pub fn release(&mut self, session: u64, ino: u64, last: u64) -> Wake {
        if self.opens.number(session, ino) > last {
            return Wake::default();
        }
        self.leases.end(session, ino);
        if self.opens.release(session, ino, last) {
            self.freed(&[ino])
        } else {
            Wake::default()
        }
    }

    /// Most files that are closed still have a name: only an orphan among them is worth a look.
    pub(super) fn freed(&mut self, inos: &[u64]) -> Wake {
        Wake {
            reap: self.orphans.freed(inos),
            work: false,
        }
    }

    /// At most `max` orphans that nobody holds; from now on nobody can open them. Fewer than `max`: those are all that are
    /// known, but see [`Soft::orphan_search`].
    pub fn begin_reaps(&mut self, max: usize, now: Instant) -> Vec<u64> {
        let mut free = Vec::new();
        while free.len() < max
            && self.grace.may_reap(now)
            && let Some(ino) = self.orphans.pop()
        {
            if self.opens.begin_reap(ino) {
                free.push(ino);
            } else {
                self.orphans.hold(ino);
            }
        }
        free
    }

    /// Orphan records above this inode are to be searched.
    pub fn orphan_search(&self) -> Option<u64> {
        self.orphans.search_after()
    }

    /// What the search found; `more`: there may be further ones.
    pub fn orphans_found(&mut self, inos: impl IntoIterator<Item = u64>, more: bool) {
        self.orphans.found(inos, more);
    }

    /// A reap that was begun is to be gone on with.
    pub fn reap_again(&mut self, ino: u64) {
        self.orphans.add(ino);
    }

    /// The reap is done.
    pub fn end_reap(&mut self, ino: u64) {
        self.opens.end_reap(ino);
    }

    /// Nothing may be reaped yet; [`Soft::look`] tells when.
    pub fn rests(&self, now: Instant) -> bool {
        !self.grace.may_reap(now)
    }
}

/// What the changes of a batch that took effect have made under numbers that they name.
fn made_by<'a>(
    batch: &'a v1::Batch,
    reply: &v1::Reply,
) -> impl Iterator<Item = &'a v1::Create> + use<'a> {
    let changes = batch.changes.iter().take(reply.applied as usize);
    changes.filter_map(|change| match &change.op {
        Some(v1::change::Op::Create(create)) if create.ino != 0 => Some(create),
        _ => None,
    })
}
