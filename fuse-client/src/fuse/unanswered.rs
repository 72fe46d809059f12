//! Records the requests that were read and not answered, on kernels that cannot resend them.
//!
//! A lookup, and a request that takes or ends a lock, is recorded as the kernel has sent it, so that
//! the next worker can repeat it. Of the others only the ID is recorded.
//!
//! Source: include/uapi/linux/fuse.h.

use std::sync::{Arc, OnceLock};

use fuser::{FileHandle, INodeNo, LockOwner, Request};
use heliofs_vfs::handoff::{Slot, Slots};

use super::arguments::caller;

const LOOKUP: u32 = 1;
const RELEASE: u32 = 18;
const FLUSH: u32 = 25;
const SETLK: u32 = 32;
const SETLKW: u32 = 33;

/// The size of `fuse_in_header`.
const HEADER_BYTES: usize = 40;

/// Two 32-bit fields as one word of a message.
fn pair(first: u32, second: u32) -> u64 {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_ne_bytes(), second.to_ne_bytes());
    u64::from_ne_bytes([a, b, c, d, e, f, g, h])
}

/// A request in the kernel's format. The caller is its user, group and thread.
pub(crate) fn encode(opcode: u32, id: u64, ino: u64, caller: [u32; 3], body: &[u64]) -> Vec<u8> {
    let ([uid, gid, pid], length) = (caller, HEADER_BYTES + size_of_val(body));
    let header = [
        pair(length as u32, opcode),
        id,
        ino,
        pair(uid, gid),
        pair(pid, 0),
    ];
    let words = header.iter().chain(body);
    words.flat_map(|word| word.to_ne_bytes()).collect()
}

/// See the module. A record is an ID, followed by the request if that is to be repeated. The
/// counter of the slots is the newest ID.
#[derive(Default)]
pub(crate) struct Unanswered(OnceLock<Arc<Slots>>);

impl Unanswered {
    /// Nothing is recorded before this call.
    pub(crate) fn record_in(&self, slots: Arc<Slots>) {
        self.0.get_or_init(|| slots);
    }

    /// Records a request that fails if this process ends before the result is dropped.
    pub(super) fn any(&self, request: &Request) -> Option<Slot> {
        let (slots, id) = (self.0.get()?, request.request_id().0);
        slots.raise_counter(id);
        Some(slots.add(&id.to_ne_bytes()))
    }

    fn repeatable(
        &self,
        request: &Request,
        opcode: u32,
        ino: INodeNo,
        body: &[u64],
    ) -> Option<Slot> {
        let (slots, id, caller) = (self.0.get()?, request.request_id().0, caller(request));
        let message = encode(
            opcode,
            id,
            ino.0,
            [caller.uid, caller.gid, caller.pid],
            body,
        );
        Some(slots.add(&[&id.to_ne_bytes()[..], &message].concat()))
    }

    /// After a failed lookup of a directory, the kernel detaches the mounts below it.
    pub(super) fn lookup(&self, request: &Request, parent: INodeNo, name: &[u8]) -> Option<Slot> {
        // What a slot has room for, with the final NUL.
        let mut padded = [0; 72];
        if name.len() >= padded.len() {
            return self.any(request);
        }
        padded[..name.len()].copy_from_slice(name);
        let words: [u64; 9] =
            std::array::from_fn(|it| u64::from_ne_bytes(padded.as_chunks().0[it]));
        self.repeatable(request, LOOKUP, parent, &words[..=name.len() / 8])
    }

    pub(super) fn flush(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
    ) -> Option<Slot> {
        self.repeatable(request, FLUSH, ino, &[handle.0, 0, owner.0])
    }

    pub(super) fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
    ) -> Option<Slot> {
        self.repeatable(request, RELEASE, ino, &[handle.0, 0, 0])
    }

    /// The arguments are those of `Adapter::set_lock`.
    pub(super) fn lock(
        &self,
        request: &Request,
        (ino, handle): (INodeNo, FileHandle),
        (owner, pid): (LockOwner, u32),
        (typ, sleep): (i32, bool),
        range: Option<(u64, u64)>,
    ) -> Option<Slot> {
        let (start, end) = range.unwrap_or((0, i64::MAX as u64));
        let (kind, is_flock) = (
            pair(typ.cast_unsigned(), pid),
            pair(range.is_none().into(), 0),
        );
        let body = [handle.0, owner.0, start, end, kind, is_flock];
        self.repeatable(request, if sleep { SETLKW } else { SETLK }, ino, &body)
    }
}
