//! What must hold, one file each. The promises of `jepsen/model/README.md`, by their numbers:
//!
//! 1. an open sees what others were answered: [`histories`], [`listings`], [`blocks`]
//! 2. a deferred change covers no unseen one: [`covering`]
//! 3. no change is refused without cause: [`refusals`], [`blocks`]
//! 4. a file is replaced whole: [`histories`]
//! 5. an open file exists: [`open_files`]
//! 6. a lock has one holder: [`locks`], [`histories`]
//!
//! And those about closed data:
//!
//! 10. a live writer's closed data is seen and stored: [`closes`], [`histories`], [`blocks`]
//! 11. a published file is whole: [`published`]
//! 12. every loss is reported: [`losses`]
//!
//! The model has no mode, owner or times. [`attributes`] checks those.

pub(crate) mod attributes;
pub(crate) mod blocks;
pub(crate) mod closes;
pub(crate) mod covering;
pub(crate) mod histories;
pub(crate) mod listings;
pub(crate) mod locks;
pub(crate) mod losses;
pub(crate) mod open_files;
mod privacy;
pub(crate) mod published;
mod records;
pub(crate) mod refusals;
mod stored;

use std::fmt::Display;

use meta_core::View;
use meta_leader::observer::AppliedItem;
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
pub(crate) fn after_entry(view: &impl View, bucket: &InMemory, items: &[AppliedItem<'_>]) {
    if items.iter().any(|item| !item.touched.is_empty()) {
        records::check(view);
    }
    stored::check(view, bucket);
    for item in items {
        privacy::check(&item.command);
    }
}
