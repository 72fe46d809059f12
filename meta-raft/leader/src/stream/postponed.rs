//! Keeps the flushes that a postponed command waits for, until its session repeats it.
//!
//! A new flush would also cover what was written meanwhile. Beside a busy writer whose flushes
//! outlast one attempt, the command would thus never take effect.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::delegations::recalls::Returned;

/// A session never repeats a command whose caller has given up. One that is forgotten asks again.
const COMMANDS_MAX: usize = 1024;

/// An inode that a rename moves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Moved {
    pub ino: u64,
    pub is_directory: bool,
}

/// The flushes that one command waits for.
pub(super) struct Flushes {
    /// What the command would have renamed when they were requested.
    pub moved: Vec<Moved>,
    pub waits: Vec<Returned>,
}

/// The unfinished flushes of one stream, by request id.
#[derive(Default)]
pub(crate) struct Postponed(Mutex<BTreeMap<u64, Flushes>>);

impl Postponed {
    pub(super) fn keep(&self, id: u64, flushes: Flushes) {
        let mut all = self.0.lock();
        if all.len() >= COMMANDS_MAX {
            all.pop_first();
        }
        all.insert(id, flushes);
    }

    /// The request `id` repeats the request `former`.
    pub(super) fn repeated(&self, former: u64, id: u64) {
        if let Some(flushes) = self.take(former) {
            self.keep(id, flushes);
        }
    }

    pub(super) fn take(&self, id: u64) -> Option<Flushes> {
        self.0.lock().remove(&id)
    }
}
