//! What becomes of a request: it is answered, asked again, or has waited too long.

use std::time::{Duration, Instant};

use heliofs_proto::error::FsError;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;

use super::{Completion, Pending, Phase, Reliance, State, lock_owner};
use crate::error::ClientError;
use crate::session::holds::Hold;

/// While the cluster refuses the token, operations fail after so long: not at once, since whoever repeats them would do nothing else.
const REFUSED_WITHIN: Duration = Duration::from_secs(1);

impl Pending {
    /// Whether this is the first rejection of a mutation for lack of space. The leader has delayed
    /// it until the files that were removed before had been freed, so only a second one is final.
    fn may_fit_next_time(&self, response: &v1::Response) -> bool {
        let (Body::Command(command), Some(v1::response::Body::Reply(reply))) =
            (&self.body, &response.body)
        else {
            return false;
        };
        // A batch, or a commit with a verdict for each file, may have taken effect in part.
        let has_no_effect = !matches!(command.op, Some(Op::Batch(_))) && reply.files.is_empty();
        matches!(reply.error(), FsError::NoSpace | FsError::QuotaExceeded)
            && has_no_effect
            && !self.has_lacked_space
            && self.reliance != Reliance::Withdrawn
            && self.caller.as_ref().is_some_and(|it| !it.is_closed())
    }
}

impl State {
    /// Takes in a response; whom to tell. Also says whether the server no longer knows the session.
    pub(in crate::session) fn answered(
        &mut self,
        response: v1::Response,
        now: Instant,
        completions: &mut Vec<Completion>,
    ) -> bool {
        let id = response.id;
        let Some(mut pending) = self.pending.remove(&id) else {
            // The deadline passed before, or it is the answer to a release.
            return false;
        };
        self.saw(response.position);
        if let Some(waiter) = pending.wakes {
            self.asked(waiter);
        }
        if !response.leased.is_empty() && !self.is_probe(&pending) {
            pending.repeats = Some(id);
            self.ask_again(pending, response.leased, now);
            return false;
        }
        if pending.may_fit_next_time(&response) {
            self.try_again(pending);
            return false;
        }
        self.update_read_leases(&pending, &response);
        let ok = response.error() == FsError::None;
        let registration = response.registration;
        let mut session_gone = response.error() == FsError::SessionGone;
        let mut needs = Vec::new();
        match &pending.body {
            Body::Command(command) => {
                self.window.resolve(command.sequence);
                if let Some(v1::response::Body::Reply(reply)) = &response.body {
                    if let Some(recorder) = &pending.recorder {
                        recorder.replied(reply);
                    }
                    self.saw(reply.position);
                    session_gone |= reply.error() == FsError::SessionGone;
                    if let Some(ino) = created_file(command, reply) {
                        let used = pending.caller.as_ref().is_some_and(|c| !c.is_closed());
                        let used = pending.keeps_open && used;
                        let need = self.opens.created(ino, used, registration);
                        needs.push((need, ino));
                    }
                    let orphan = command.op.as_ref().and_then(|op| op.orphan(reply));
                    if let Some(file) =
                        orphan.filter(|_| pending.keeps_removed && registration != 0)
                    {
                        needs.push((self.opens.removed(file.ino, registration), file.ino));
                    }
                    if let Some(Op::Batch(batch)) = &command.op {
                        for ino in made_by(batch, reply) {
                            needs.push((self.opens.made(ino, registration), ino));
                        }
                    }
                    let grant = reply.position.unwrap_or_default().seq;
                    for ino in &reply.holds {
                        let is_file = needs.iter().any(|(_, file)| file == ino);
                        self.granted(&pending, *ino, grant, !is_file);
                    }
                }
            }
            Body::Open(open) => {
                let is_opening = self.opens.is_opening(open.ino, id);
                // If it was opened for writing meanwhile, a hold is yet to be asked for.
                let is_covered = self.holds.get(open.ino) == Some(Hold::COVERED);
                if is_opening && (open.write || !is_covered || !ok) {
                    self.opens.told(open.ino);
                }
                // An open that was released since has no use for it, nor has the next one.
                match response.write_lease {
                    0 => {}
                    grant if is_opening => self.granted(&pending, open.ino, grant, false),
                    grant => self.decline(open.ino, grant),
                }
                needs.push((self.opens.opened(open.ino, id, ok, registration), open.ino));
            }
            Body::ReadDir(ask)
                if (ask.after == 0 || ask.time_slice) && response.write_lease != 0 =>
            {
                self.granted(&pending, ask.ino, response.write_lease, true);
            }
            Body::Reclaim(ask) if response.write_lease != 0 => {
                self.holds.reclaimed(ask.ino, response.write_lease);
            }
            // An unlock that nobody waits for is still wanted.
            Body::Lock(lock) if ok && pending.given_up && lock.kind() != v1::LockKind::Unlock => {
                for undo in self.surely_locked().undo(lock) {
                    self.restore_lock(undo, now);
                }
            }
            Body::Lock(_) if pending.restores => {}
            Body::Lock(lock) if ok => self.locks.granted(lock),
            Body::Lock(lock) if response.error() == FsError::WouldBlock => self.locks.refused(lock),
            Body::ReleaseLocks(of) if ok => self.locks.released(of.ino, of.owner, of.flock),
            _ => {}
        }
        if let Some(owner) = lock_owner(&pending.body) {
            self.record_locks(&owner);
        }
        for (need, ino) in needs {
            self.meet(need, ino, now);
        }
        if pending.given_up {
            self.unpark();
        }
        if let Some(caller) = pending.caller {
            completions.push((caller, Ok(response)));
        } else if let Some(overdue) = pending.overdue {
            overdue.send_replace(Some(Ok(response)));
        }
        session_gone
    }

    /// A mutation was answered with what others hold of the inodes that it names: it has not taken effect. It is sent again when reads of
    /// these, which wait at the server, are answered.
    fn ask_again(&mut self, mut pending: Pending, leased: Vec<u64>, now: Instant) {
        if let Body::Command(command) = &mut pending.body {
            self.window.resolve(command.sequence);
            command.sequence = 0;
        }
        if pending.reliance == Reliance::Withdrawn {
            pending.fail_withdrawn();
        }
        let given_up = std::mem::take(&mut pending.given_up);
        let is_wanted = pending.caller.as_ref().is_some_and(|c| !c.is_closed());
        if is_wanted {
            let id = self.next_id;
            self.next_id += 1;
            pending.waits_for = leased.len();
            self.pending.insert(id, pending);
            for ino in leased {
                let read = self.submit(Body::GetAttr(v1::GetAttr { ino }), None, now);
                let read = read.ok().and_then(|read| self.pending.get_mut(&read));
                if let Some(read) = read {
                    read.wakes = Some(id);
                }
            }
        }
        if given_up {
            self.unpark();
        }
    }

    /// Sends a mutation that has lacked space once more, under a new sequence.
    fn try_again(&mut self, mut pending: Pending) {
        if let Body::Command(command) = &mut pending.body {
            self.window.resolve(command.sequence);
            command.sequence = 0;
        }
        pending.has_lacked_space = true;
        let id = self.next_id;
        self.next_id += 1;
        self.pending.insert(id, pending);
        self.parked.push(id);
        self.unpark();
    }

    /// A read is answered that the mutation `id` waited for.
    fn asked(&mut self, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id)
            && pending.waits_for > 0
        {
            pending.waits_for -= 1;
            if pending.waits_for == 0 {
                self.parked.push(id);
                self.unpark();
            }
        }
    }

    /// The least time until a request reaches `deadline`, including one that is submitted later.
    pub(in crate::session) fn until_expiry(&self, deadline: Duration, now: Instant) -> Duration {
        let awaited = self
            .pending
            .values()
            .filter(|it| it.bounded && it.caller.is_some());
        let oldest = awaited.map(|it| it.submitted).min().unwrap_or(now);
        deadline.saturating_sub(now.saturating_duration_since(oldest))
    }

    /// Fails what has waited for longer than `deadline`, or for a second while the token is refused. A mutation that was sent stays,
    /// without its caller: its sequence is resolved only by its reply.
    pub(in crate::session) fn expire(
        &mut self,
        deadline: Duration,
        now: Instant,
    ) -> Vec<Completion> {
        let mut completions = Vec::new();
        let (mut opens, mut locks) = (Vec::new(), Vec::new());
        let (parked, is_attached) = (&self.parked, self.line().is_some());
        let detail = match self.phase {
            Phase::Broken => self.trouble.clone(),
            _ => "the leader does not respond".to_owned(),
        };
        let refused = self.refused.clone();
        let deadline = match &refused {
            Some(_) => deadline.min(REFUSED_WITHIN),
            None => deadline,
        };
        self.pending.retain(|id, pending| {
            let waited = now.saturating_duration_since(pending.submitted);
            let waits_for_lock = refused.is_some() && matches!(pending.body, Body::Lock(_));
            if !(pending.bounded || waits_for_lock) || waited < deadline {
                return true;
            }
            let sent_mutation = pending.sequence().is_some();
            let Some(caller) = pending.caller.take() else {
                return true;
            };
            let detail = match pending.waits_for {
                0 if is_attached
                    && matches!(
                        pending.body,
                        Body::Open(_) | Body::Find(_) | Body::Summary(_)
                    ) =>
                {
                    format!("{detail}, or another client cannot flush its data")
                }
                0 => detail.clone(),
                _ => "another client has not flushed its writes yet".to_owned(),
            };
            if sent_mutation {
                pending.given_up = true;
                completions.push((caller, Err(ClientError::Unknown { waited, detail })));
                return true;
            }
            let error = match &refused {
                Some(why) => ClientError::Refused(why.clone()),
                None => ClientError::Unavailable { waited, detail },
            };
            completions.push((caller, Err(error)));
            if let Body::Open(open) = &pending.body {
                opens.push((*id, open.ino));
            }
            // A lock must be known to be held or not; whoever asked is gone, so a grant is taken back.
            if let Body::Lock(lock) = pending.body {
                locks.push(lock);
                pending.given_up = true;
                // One that was not sent is not held.
                return !parked.contains(id);
            }
            matches!(pending.body, Body::ReleaseLocks(_))
        });
        for lock in locks {
            self.lock_failed(&lock, now);
        }
        for (id, ino) in opens {
            let need = self.opens.opened(ino, id, false, 0);
            self.meet(need, ino, now);
        }
        completions
    }
}

/// The inode of a successful create of a regular file, also of one that existed.
fn created_file(command: &v1::Command, reply: &v1::Reply) -> Option<u64> {
    match &command.op {
        Some(Op::Create(create))
            if create.kind() == v1::FileKind::File && reply.error() == FsError::None =>
        {
            reply.attr.as_ref().map(|attr| attr.ino)
        }
        _ => None,
    }
}

/// The regular files that the changes of a batch have made under numbers that they name.
fn made_by(batch: &v1::Batch, reply: &v1::Reply) -> impl Iterator<Item = u64> {
    let accepted = reply.error() == FsError::None;
    let applied = if accepted { reply.applied as usize } else { 0 };
    let changes = batch.changes.iter().take(applied);
    changes.filter_map(|change| match &change.op {
        Some(v1::change::Op::Create(it)) if it.ino != 0 && it.kind() == v1::FileKind::File => {
            Some(it.ino)
        }
        _ => None,
    })
}
