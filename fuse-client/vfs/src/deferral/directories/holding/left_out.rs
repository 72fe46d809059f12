//! Decides when to renew a directory delegation that left out files of other mounts. Pure.
//!
//! A grant fixes which files are covered. Without a renewal, every change of the others would wait
//! for the cluster for as long as the delegation lasts, although their users left long ago.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Position;
use heliofs_proto::v1::{self, FileKind};

use super::super::State;
use super::BYTES_PER_CHANGE;

/// The leader may reject an earlier second request, which would leave the mount with nothing.
const RENEW_AFTER: Duration = Duration::from_secs(5);

/// A renewal costs a few round trips besides the listing, and the files may still be in use.
const WAITS_MIN: u64 = 32;

#[derive(Debug, Default)]
pub(super) struct LeftOut {
    /// The files that a later grant may cover.
    files: HashSet<u64>,
    /// How many more of their changes have to wait before a renewal pays.
    waits_left: u64,
    first_wait: Option<Instant>,
}

impl LeftOut {
    pub(super) fn of(pages: &[(v1::DirPage, Position)]) -> Self {
        let entries = || pages.iter().flat_map(|(page, _)| &page.entries);
        let name_bytes: u64 = entries().map(|it| it.name.len() as u64).sum();
        let files = entries().filter(|it| !it.held && it.kind() == FileKind::File);
        Self {
            files: files.map(|it| it.ino).collect(),
            waits_left: WAITS_MIN + name_bytes / BYTES_PER_CHANGE,
            first_wait: None,
        }
    }

    /// Counts a change of a file, and returns whether a renewal pays.
    fn count_change(&mut self, ino: u64, now: Instant) -> bool {
        if !self.files.contains(&ino) {
            return false;
        }
        let first_wait = *self.first_wait.get_or_insert(now);
        self.waits_left = self.waits_left.saturating_sub(1);
        self.waits_left == 0 && now >= first_wait + RENEW_AFTER
    }
}

impl State {
    /// A file with its only name in `parent` is about to change. If this returns `true`, wake the
    /// task that returns directories. The burst then requests this one again.
    pub(crate) fn renew_if_left_out(&mut self, parent: u64, ino: u64, now: Instant) -> bool {
        let Some(directory) = self.directories.get_mut(&parent) else {
            return false;
        };
        let pays = directory.listing.left_out.count_change(ino, now);
        let renews = pays && self.policy.busy_for(now).is_some() && !self.is_frozen();
        if renews {
            self.give_back([parent]);
        }
        renews
    }
}
