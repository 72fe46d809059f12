//! Mounts of an earlier release. They are granted no holds, but may come with leases of an earlier leader, of which no record tells, and
//! with changes that the core can't judge: these don't say what their mount knew.

use std::time::{Duration, Instant};

use heliofs_proto::v1::{self, Grant, change::Op as Change, command::Op};

use super::Soft;
use crate::grants::requests::send;
use crate::recalls::{Lease, Returned};

impl Soft {
    /// A session says which leases it has not returned: it is asked to. Until then others wait, unless it is `late` for its directories:
    /// see [`Soft::comes_late`].
    pub fn bring_along(&mut self, session: u64, hello: &v1::Hello, late: bool) {
        let files = hello.leases.iter().map(|lease| (lease, false));
        for (lease, is_directory) in files.chain(hello.directories.iter().map(|it| (it, true))) {
            let hold = Grant {
                ino: lease.ino,
                session,
                number: lease.grant,
            };
            if !(is_directory && late || self.recalls.earlier.contains_key(&hold.ino)) {
                self.recalls
                    .earlier
                    .insert(hold.ino, Lease { hold, is_directory });
                drop(self.ask(hold));
            } else {
                send(&self.sessions, session, hold.into(), 0);
            }
        }
    }

    /// Whether an inode is leased so.
    pub fn has_earlier_lease(&self, ino: u64) -> bool {
        self.recalls.earlier.contains_key(&ino)
    }

    /// What `by` has to wait for of such leases, for these inodes.
    pub fn wait_for_earlier(&mut self, by: u64, inos: impl FnOnce() -> Vec<u64>) -> Vec<Returned> {
        if self.recalls.earlier.is_empty() {
            return Vec::new();
        }
        let wait = |ino| {
            let hold = self.recalls.earlier.get(&ino)?.hold;
            (hold.session != by).then(|| self.ask(hold))
        };
        inos().into_iter().filter_map(wait).collect()
    }

    /// Whether others may have been let into the directories that such a session comes back with at `now`. `missed`: there may have
    /// been a leader since the last one that it was in time for.
    pub fn comes_late(&self, session: u64, missed: bool, lease: Duration, now: Instant) -> bool {
        match self.grace.is_awaited(session) {
            true => missed || self.caches_until(lease, now).is_none(),
            false => !self.recalls.has_earlier_directories(session),
        }
    }

    /// Whether the command is such a session's, and could take away what others have written since they were let in.
    pub fn refuses(&self, command: &v1::Command) -> bool {
        let Some(Op::Batch(batch)) = &command.op else {
            return false;
        };
        let known = self.sessions.get(command.session);
        known.is_some_and(|known| known.facts.lacks_versions)
            && !self.recalls.has_earlier_directories(command.session)
            && batch.changes.iter().any(takes_away)
    }
}

fn takes_away(change: &v1::Change) -> bool {
    match &change.op {
        Some(Change::Create(_) | Change::Link(_)) | None => false,
        Some(Change::Rename(_)) => change.replaces != Some(0),
        Some(Change::SetAttr(set)) => !set.keep_ctime,
        Some(Change::Unlink(_) | Change::Commit(_)) => true,
    }
}
