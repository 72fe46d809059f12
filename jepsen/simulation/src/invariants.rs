//! What must hold, one file each.

pub(crate) mod histories;
pub(crate) mod open_files;
mod records;
mod stored;

use std::fmt::Display;

use meta_server::observer::AppliedItem;
use meta_server::store::State;
use object_store::memory::InMemory;
use parking_lot::Mutex;

/// A process runs one schedule.
static BROKEN: Mutex<Vec<String>> = Mutex::new(Vec::new());

pub(crate) fn broken(invariant: &str, how: impl Display) {
    tracing::error!("{invariant}: {how}");
    BROKEN.lock().push(format!("{invariant}: {how}"));
}

pub(crate) fn found() -> Vec<String> {
    BROKEN.lock().clone()
}

/// After each entry of the log that has commands.
pub(crate) fn after_entry(state: &State, bucket: &InMemory, items: &[AppliedItem<'_>]) {
    if items.iter().any(|item| !item.touched.is_empty()) {
        records::check(state);
    }
    stored::check(state, bucket);
}
