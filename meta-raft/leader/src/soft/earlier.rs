//! Mounts of an earlier release. They are granted no leases, but may come with those of an earlier leader, and with changes that the
//! core can't judge: these don't say what their mount knew.

use std::time::{Duration, Instant};

use heliofs_proto::v1::{self, change::Op as Change, command::Op};

use super::Soft;

impl Soft {
    /// Whether others may have been let into the directories that such a session comes back with at `now`. `missed`: there may have
    /// been a leader since the last one that it was in time for.
    pub fn comes_late(&self, session: u64, missed: bool, lease: Duration, now: Instant) -> bool {
        match self.grace.is_awaited(session) {
            true => missed || self.caches_until(lease, now).is_none(),
            false => !self.leases.has_directories(session),
        }
    }

    /// Whether the command is such a session's, and could take away what others have written since they were let in.
    pub fn refuses(&self, command: &v1::Command) -> bool {
        let Some(Op::Batch(batch)) = &command.op else {
            return false;
        };
        let known = self.sessions.get(&command.session);
        known.is_some_and(|known| known.facts.lacks_versions)
            && !self.leases.has_directories(command.session)
            && batch.changes.iter().any(takes_away)
    }
}

fn takes_away(change: &v1::Change) -> bool {
    match &change.op {
        Some(Change::Create(_) | Change::Link(_)) | None => false,
        Some(Change::Rename(_)) => change.replaces != Some(0),
        Some(Change::SetAttr(set)) => !set.keep_ctime,
        Some(Change::Unlink(_)) => true,
    }
}
