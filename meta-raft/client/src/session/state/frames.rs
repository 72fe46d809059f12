//! What a session sends next.

use std::task::Waker;

use heliofs_proto::clock::BootInstant;
use heliofs_proto::v1;
use heliofs_proto::v1::command::Op;
use heliofs_proto::v1::request::Body;
use prost::Message;
use tokio::sync::oneshot;

use super::{Out, Phase, State, Wish};

/// A frame takes no further request beyond this; the rest travels in the next one. Well below the largest message, since a
/// single request may be as long as a commit of many inline files.
const FRAME_BYTES_MAX: usize = 1 << 20;

impl State {
    /// The next frame, of everything that waits at this moment (as far as one frame holds); `None` when nothing does.
    pub(in crate::session) fn frame(&mut self, now: BootInstant) -> Option<v1::ClientFrame> {
        let mut frame = v1::ClientFrame::default();
        if self.is_provisional {
            frame.ping = self.pulse.take_due(now)?;
            return Some(frame);
        }
        if !self.has_due_frame() {
            return None;
        }
        let mut bytes = 0;
        while bytes < FRAME_BYTES_MAX && self.window.has_room() {
            let Some(id) = self.stalled.pop_front() else {
                break;
            };
            self.put_request(id, &mut frame, &mut bytes);
        }
        while bytes < FRAME_BYTES_MAX {
            let Some(out) = self.outbox.pop_front() else {
                break;
            };
            match out {
                Out::Request(id) => self.put_request(id, &mut frame, &mut bytes),
                Out::Release(ino, number) => {
                    let id = self.next_id;
                    self.next_id += 1;
                    let registration = Some(number);
                    let body = Some(Body::Release(v1::Release { ino, registration }));
                    frame.requests.push(v1::Request { id, body });
                }
                // It must not follow the open of a later writer.
                Out::EndWriting(ino) if self.opens.may_write(ino) => {}
                Out::EndWriting(ino) => frame.ended_writes.push(ino),
                Out::ReturnLease(recall) => {
                    let id = self.next_id;
                    self.next_id += 1;
                    let lease = Some(v1::WriteLease {
                        ino: recall.ino,
                        grant: recall.grant,
                    });
                    let body = Some(Body::ReturnLease(v1::ReturnLease { lease }));
                    frame.requests.push(v1::Request { id, body });
                }
                Out::ReturnReadLease(ino) => {
                    let id = self.next_id;
                    self.next_id += 1;
                    let body = Some(Body::ReturnReadLease(v1::ReturnReadLease { ino }));
                    frame.requests.push(v1::Request { id, body });
                }
                Out::Cancel(id) => frame.cancels.push(id),
            }
        }
        frame.ping = self.pulse.take_due(now).unwrap_or(0);
        // Nobody waits for it: it goes along.
        if frame.ping != 0
            && let Some(proxies) = &mut self.proxies
            && proxies.has_changed().is_ok_and(|changed| changed)
        {
            frame.proxies = Some(proxies.borrow_and_update().clone());
        }
        frame.activity = self.activity.take_if(|_| frame.ping != 0);
        let empty = frame.requests.is_empty()
            && frame.cancels.is_empty()
            && frame.ended_writes.is_empty()
            && frame.ping == 0;
        (!empty).then_some(frame)
    }

    /// Copies a request into the frame: a mutation under its sequence, or aside when the window has no room.
    fn put_request(&mut self, id: u64, frame: &mut v1::ClientFrame, bytes: &mut usize) {
        let Some(pending) = self.pending.get_mut(&id) else {
            return;
        };
        if let Body::Command(command) = &mut pending.body {
            if command.sequence == 0 {
                // Nobody waits for it and it was never sent: it did not happen.
                if pending
                    .caller
                    .as_ref()
                    .is_none_or(oneshot::Sender::is_closed)
                {
                    self.pending.remove(&id);
                    return;
                }
                // Those that stalled before got their chance first: `frame` takes them ahead of the outbox.
                match self.window.assign() {
                    Some(sequence) => command.sequence = sequence,
                    None => {
                        self.stalled.push_back(id);
                        return;
                    }
                }
                if let Some(recorder) = &mut self.recorder {
                    recorder.sequence(command.sequence);
                }
                if let Some(record) = &self.record_sequence {
                    record(command.sequence);
                }
                if let Some(recorder) = &pending.recorder {
                    recorder.sending(self.welcome.session, command.sequence);
                }
            }
            // A probe is below the window. It must leave the replies that other probes ask for.
            if command.sequence >= self.window.acknowledged_below() {
                command.acknowledged_below = self.window.acknowledged_below();
            }
            command.mount = self.mount.0;
            pending.keeps_removed = self.welcome.keeps_removed
                && self.opens.awaits_removal()
                && matches!(command.op, Some(Op::Unlink(_) | Op::Rename(_)));
            frame
                .keeps_removed
                .extend(pending.keeps_removed.then_some(id));
            frame.repeats.extend(pending.repeats.map(|it| (id, it)));
            // The leader decides. A file that is closed, and has no data to be stored, needs no hold.
            for create in creates(command) {
                create.hold = match create.kind() {
                    v1::FileKind::File => pending.keeps_open || self.opens.has(create.ino),
                    kind => kind == v1::FileKind::Directory && pending.wish == Wish::Nothing,
                };
            }
        }
        let needs_no_data = match pending.body {
            // A mutation uses this read to wait for the end of the delegation.
            Body::GetAttr(_) => pending.wakes.is_none(),
            Body::Lookup(_) | Body::GetXattr(_) | Body::ListXattr(_) | Body::ListKeys(_) => true,
            Body::Find(_) => pending.wish == Wish::Report,
            // It only registers a file that is open already.
            Body::Open(_) if pending.caller.is_none() => true,
            Body::Open(_) | Body::GetExtents(_) => self.is_reopening,
            _ => false,
        };
        if needs_no_data && self.accepts_unflushed {
            frame.accepts_unflushed.push(id);
        }
        if pending.wish == Wish::SpeculativeLease {
            frame.speculative.push(id);
        }
        if matches!(pending.wish, Wish::ReadLease | Wish::SpeculativeLease) {
            frame.wants_read_lease.push(id);
        }
        let body = Some(pending.body.clone());
        let request = v1::Request { id, body };
        *bytes += request.encoded_len();
        frame.requests.push(request);
    }

    /// Whether the farewell is due: everything that was queued has been handed out.
    pub(in crate::session) fn bye_due(&self) -> bool {
        matches!(self.phase, Phase::Leaving(_)) && self.outbox.is_empty()
    }

    /// The sending task has nothing to do.
    pub(in crate::session) fn sleep(&mut self, waker: &Waker) {
        match &mut self.waker {
            Some(old) => old.clone_from(waker),
            none => *none = Some(waker.clone()),
        }
    }

    /// The sending task, if it sleeps and has something to send. To be woken after the mutex is released. Most closes in a held
    /// directory send nothing, and a wake-up would be much of their cost.
    pub(in crate::session) fn sleeper(&mut self) -> Option<Waker> {
        let is_due = self.has_due_frame();
        self.waker.take_if(|_| is_due)
    }

    fn has_due_frame(&self) -> bool {
        let may_wait = |out: &Out| self.is_lingering && matches!(out, Out::Release(..));
        let can_go_on = !self.stalled.is_empty() && self.window.has_room();
        !self.outbox.iter().all(may_wait) || can_go_on || self.pulse.is_due() || self.leaving()
    }
}

fn creates(command: &mut v1::Command) -> Vec<&mut v1::Create> {
    match &mut command.op {
        Some(Op::Create(create)) => vec![create],
        Some(Op::Batch(batch)) => {
            let creates = batch
                .changes
                .iter_mut()
                .filter_map(|change| match &mut change.op {
                    Some(v1::change::Op::Create(create)) => Some(create),
                    _ => None,
                });
            creates.collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn the_sender_is_woken_only_when_it_has_something_to_send() {
        let now = BootInstant::now();
        let mut state = State::new(now);
        state.attach(1, v1::Welcome::default(), &[], now);
        let sends_all = |state: &mut State| {
            while state.frame(now).is_some() {}
            state.sleep(Waker::noop());
        };
        sends_all(&mut state);
        state.opens.add_untold(7, Instant::now());
        state.release(7, Instant::now());
        assert!(state.sleeper().is_none(), "the server knew of no open");

        let request = Body::Open(v1::Open::default());
        state.submit(request, None, Instant::now()).unwrap();
        assert!(state.sleeper().is_some(), "a request");
        sends_all(&mut state);
        state.ping_if_due(Duration::ZERO, now);
        assert!(state.sleeper().is_some(), "a ping");
        sends_all(&mut state);
        assert!(state.leave());
        assert!(state.sleeper().is_some(), "the farewell");
    }

    #[test]
    fn a_release_travels_with_the_next_request_while_the_sender_lingers() {
        let now = BootInstant::now();
        let mut state = State::new(now);
        state.attach(1, v1::Welcome::default(), &[], now);
        state.frame(now);
        state.sleep(Waker::noop());
        state.is_lingering = true;
        state.push(Out::Release(7, 1));
        assert!(state.sleeper().is_none() && state.frame(now).is_none());

        let request = Body::Open(v1::Open::default());
        state.submit(request, None, Instant::now()).unwrap();
        assert!(state.sleeper().is_some());
        let requests = state.frame(now).unwrap().requests;
        let bodies: Vec<_> = requests.into_iter().filter_map(|it| it.body).collect();
        assert!(matches!(bodies[..], [Body::Release(_), Body::Open(_)]));

        state.push(Out::Release(8, 1));
        state.is_lingering = false;
        assert_eq!(state.frame(now).unwrap().requests.len(), 1);
    }
}
