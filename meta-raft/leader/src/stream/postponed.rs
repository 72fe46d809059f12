//! Keeps the flushes that a postponed command waits for, until its session repeats it.
//!
//! A new flush would also cover what was written meanwhile. Beside a busy writer whose flushes
//! outlast one attempt, the command would thus never take effect.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::delegations::recalls::Returned;

/// A session never repeats a command whose caller has given up. One that is forgotten asks again.
const COMMANDS_MAX: usize = 1024;

/// The unfinished waits of one stream, by request id.
#[derive(Default)]
pub(crate) struct Postponed(Mutex<BTreeMap<u64, Vec<Returned>>>);

impl Postponed {
    pub(super) fn keep(&self, id: u64, waits: Vec<Returned>) {
        let mut all = self.0.lock();
        if all.len() >= COMMANDS_MAX {
            all.pop_first();
        }
        all.insert(id, waits);
    }

    /// The request `id` repeats the request `former`.
    pub(super) fn repeated(&self, former: u64, id: u64) {
        if let Some(waits) = self.take(former) {
            self.keep(id, waits);
        }
    }

    pub(super) fn take(&self, id: u64) -> Option<Vec<Returned>> {
        self.0.lock().remove(&id)
    }
}
