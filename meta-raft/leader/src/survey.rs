//! Which orphans may be freed while some sessions have not reported their open files. Pure.
//!
//! In a large fleet there is always such a session, so the reaper cannot wait until there is none.
//! Two kinds of orphans are safe from them: files that were created in their absence, and orphans
//! that nobody else had open when they last reported. A survey records the latter across leaders.

use std::collections::{BTreeSet, HashMap};

use heliofs_proto::v1;

/// New files that are remembered. The others wait for a survey.
const NEW_MAX: usize = 1 << 16;

/// The state of one volume.
#[derive(Default)]
pub(crate) struct Survey {
    /// What the records say, or are about to.
    pub current: Option<v1::OrphanSurvey>,
    /// It has to be withdrawn, because it may not stay true.
    pub is_outdated: bool,
    /// The orphans up to this inode have been compared with it.
    pub swept: u64,
    /// Orphans that no absent session can have open.
    pub cleared: BTreeSet<u64>,
    /// The reaper was last given only those.
    pub is_restricting: bool,
    /// Files that no absent session knows, and whether each has lost its last name.
    new: HashMap<u64, bool>,
}

impl Survey {
    /// A session is back. Others could open the orphans that it reports.
    pub(crate) fn returned(&mut self, session: u64) {
        let current = self.current.as_ref();
        self.is_outdated |= current.is_some_and(|it| it.absent.contains(&session));
    }

    pub(crate) fn withdrawn(&mut self) {
        (self.current, self.is_outdated, self.swept) = (None, false, 0);
    }

    /// Another session is absent, which may know the files that were new so far.
    pub(crate) fn forget_new(&mut self) {
        self.new = HashMap::new();
    }

    pub(crate) fn created(&mut self, ino: u64) {
        if self.new.len() >= NEW_MAX {
            self.forget_new();
        }
        self.new.insert(ino, false);
    }

    pub(crate) fn unlinked(&mut self, ino: u64) {
        if let Some(is_orphan) = self.new.get_mut(&ino) {
            *is_orphan = true;
            self.cleared.insert(ino);
        }
    }

    pub(crate) fn closed(&mut self, inos: &[u64]) {
        let orphans = inos.iter().filter(|it| self.new.get(*it) == Some(&true));
        self.cleared.extend(orphans);
    }

    pub(crate) fn reaped(&mut self, ino: u64) {
        self.new.remove(&ino);
    }
}
