//! Mounts of release 20d24e1. They get no delegations, but may resume with leases of an earlier leader that no
//! record shows. The state machine cannot check their changes, which do not say what their mount knew.

use std::time::{Duration, Instant};

use heliofs_proto::v1::{self, Grant, change::Op as Change, command::Op};

use super::{Granting, Recalling};
use crate::delegations::recalls::{Lease, Returned};
use crate::grants::requests::send;

impl Recalling<'_> {
    pub(crate) fn bring_along(&mut self, session: u64, hello: &v1::Hello, late: bool) {
        let files = hello.leases.iter().map(|lease| (lease, false));
        for (lease, is_directory) in files.chain(hello.directories.iter().map(|it| (it, true))) {
            let hold = Grant {
                ino: lease.ino,
                session,
                number: lease.grant,
            };
            if !(is_directory && late || self.state.recalls.earlier.contains_key(&hold.ino)) {
                self.state
                    .recalls
                    .earlier
                    .insert(hold.ino, Lease { hold, is_directory });
                drop(self.ask(hold));
            } else {
                send(self.sessions, session, hold.into(), 0);
            }
        }
    }

    pub(crate) fn wait_for_earlier(
        &mut self,
        by: u64,
        inos: impl FnOnce() -> Vec<u64>,
    ) -> Vec<Returned> {
        if self.state.recalls.earlier.is_empty() {
            return Vec::new();
        }
        let wait = |ino| {
            let hold = self.state.recalls.earlier.get(&ino)?.hold;
            (hold.session != by).then(|| self.ask(hold))
        };
        inos().into_iter().filter_map(wait).collect()
    }
}

impl Granting<'_> {
    pub(crate) fn comes_late(
        &self,
        session: u64,
        missed: bool,
        lease: Duration,
        now: Instant,
    ) -> bool {
        match self.grace.is_awaited(session) {
            true => missed || self.grace.caches_until(lease, now).is_none(),
            false => !self.state.recalls.has_earlier_directories(session),
        }
    }

    pub(crate) fn refuses(&self, command: &v1::Command) -> bool {
        let Some(Op::Batch(batch)) = &command.op else {
            return false;
        };
        let known = self.sessions.get(command.session);
        known.is_some_and(|known| known.facts.lacks_versions)
            && !self.state.recalls.has_earlier_directories(command.session)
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
