//! The inodes that a session holds: it may answer their changes before the cluster has them. Pure.

use std::collections::HashMap;

use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS};

use super::Recalled;

/// Stands for a grant while the hold of a directory covers a file that is written: no record names it, and it ends before that one.
pub(super) const COVERED: u64 = 0;

/// One that was granted and not returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hold {
    pub(super) grant: u64,
    pub(super) is_directory: bool,
    /// It is to be returned; until then the server makes others wait.
    pub(super) is_recalled: bool,
}

impl Hold {
    /// See [`COVERED`]; nobody wants it back.
    pub(super) const COVERED: Self = Self {
        grant: COVERED,
        is_directory: false,
        is_recalled: false,
    };
}

impl Recalled {
    pub(super) fn is_of_all(self) -> bool {
        [ALL_DIRECTORIES, ALL_HOLDS].contains(&self.ino)
    }

    /// Whether it wants this hold back. The records may name a later grant, whose answer was lost.
    pub(super) fn is_for(self, ino: u64, hold: Hold) -> bool {
        match self.ino {
            ALL_DIRECTORIES => hold.is_directory,
            ALL_HOLDS => true,
            one => one == ino && hold.grant <= self.grant,
        }
    }
}

/// See the module.
#[derive(Default)]
pub(super) struct Holds {
    held: HashMap<u64, Hold>,
    /// Recalls of all that are to be answered when nothing that is wanted back is left.
    calls: Vec<Recalled>,
}

impl Holds {
    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn get(&self, ino: u64) -> Option<Hold> {
        self.held.get(&ino).copied()
    }

    pub(super) fn all(&self) -> Vec<(u64, Hold)> {
        self.held.iter().map(|(ino, hold)| (*ino, *hold)).collect()
    }

    pub(super) fn grant(&mut self, ino: u64, hold: Hold) {
        self.held.insert(ino, hold);
    }

    /// A reclaimed delegation only protects what is written already, so it starts as recalled.
    pub(super) fn reclaimed(&mut self, ino: u64, grant: u64) {
        let hold = self.held.entry(ino).or_insert(Hold::COVERED);
        if hold.grant <= grant {
            (hold.grant, hold.is_recalled) = (grant, true);
        }
    }

    /// A file in a held directory is opened for writing.
    pub(super) fn cover(&mut self, ino: u64) {
        self.held.entry(ino).or_insert(Hold::COVERED);
    }

    /// Directories are about to be returned. Returns the files that are to be before them.
    pub(super) fn recall_covered(&mut self) -> Vec<Recalled> {
        let covered = self.held.iter_mut().filter(|(_, it)| it.grant == COVERED);
        covered.map(mark_recalled).collect()
    }

    /// A recall has come. Returns what is to be returned one by one, whether it is held or not.
    pub(super) fn recall(&mut self, recall: Recalled) -> Vec<Recalled> {
        if recall.is_of_all() {
            self.calls.push(recall);
            return self.recall_if(|ino, hold| recall.is_for(ino, hold));
        }
        if let Some(hold) = self.held.get_mut(&recall.ino) {
            hold.is_recalled |= recall.is_for(recall.ino, *hold);
        }
        vec![recall]
    }

    fn recall_if(&mut self, is_wanted: impl Fn(u64, Hold) -> bool) -> Vec<Recalled> {
        let wanted = self
            .held
            .iter_mut()
            .filter(|(ino, hold)| !hold.is_recalled && is_wanted(**ino, **hold));
        wanted.map(mark_recalled).collect()
    }

    /// A new stream begins, whose leader repeats its recalls. Returns what is to be returned since it was `passed_over`.
    pub(super) fn attached(&mut self, passed_over: u64) -> Vec<Recalled> {
        self.calls.clear();
        let is_over = |hold: &Hold| hold.grant != COVERED && hold.grant <= passed_over;
        let is_any_over = self.held.values().any(is_over);
        self.recall_if(|_, hold| is_any_over && hold.grant <= passed_over)
    }

    /// Ends the hold of an inode, if it is not of a later grant than `last`. Returns what the server is to be told.
    pub(super) fn end(&mut self, ino: u64, last: u64) -> Option<Recalled> {
        let grant = self.get(ino).filter(|hold| hold.grant <= last)?.grant;
        self.held.remove(&ino);
        Some(Recalled { ino, grant })
    }

    /// Takes the recalls of all that can be answered.
    pub(super) fn answered_calls(&mut self) -> Vec<Recalled> {
        // A recall of all directories does not wait for files, which may need the bucket.
        let is_answered = |call: &mut Recalled| {
            let mut held = self.held.iter();
            !held.any(|(ino, hold)| hold.is_recalled && call.is_for(*ino, *hold))
        };
        self.calls.extract_if(.., is_answered).collect()
    }
}

fn mark_recalled((ino, hold): (&u64, &mut Hold)) -> Recalled {
    hold.is_recalled = true;
    Recalled {
        ino: *ino,
        grant: hold.grant,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Files 7 and 8, and directory 9, each by the grant of its number.
    fn holds() -> Holds {
        let mut holds = Holds::default();
        for ino in [7, 8, 9] {
            holds.grant(
                ino,
                Hold {
                    grant: ino,
                    is_directory: ino == 9,
                    is_recalled: false,
                },
            );
        }
        holds
    }

    fn recall(ino: u64, grant: u64) -> Recalled {
        Recalled { ino, grant }
    }

    #[test]
    fn a_recall_ends_its_grant_and_earlier_ones() {
        for (grant, ends) in [(6, false), (7, true), (20, true)] {
            let mut holds = holds();
            assert_eq!(holds.recall(recall(7, grant)), [recall(7, grant)]);
            assert_eq!(holds.get(7).unwrap().is_recalled, ends);
            assert_eq!(holds.end(7, grant), ends.then_some(recall(7, 7)));
        }
    }

    #[test]
    fn a_recall_of_all_is_answered_behind_the_last_of_them() {
        let mut holds = holds();
        let call = recall(ALL_DIRECTORIES, 1);
        assert_eq!(holds.recall(call), [recall(9, 9)]);
        assert_eq!(holds.answered_calls(), []);
        holds.end(9, 9);
        assert_eq!(holds.answered_calls(), [call]);
        assert_eq!(holds.recall(recall(ALL_HOLDS, 2)).len(), 2);
    }

    #[test]
    fn holds_outlive_a_stream_unless_they_were_passed_over() {
        let mut holds = holds();
        assert_eq!(holds.attached(7), [recall(7, 7)]);
        assert!(!holds.get(8).unwrap().is_recalled);
    }

    #[test]
    fn a_covered_file_is_passed_over_with_its_directory_and_ends_before_it() {
        let mut holds = holds();
        holds.cover(5);
        holds.cover(7);
        assert_eq!(holds.attached(6), []);
        assert!(holds.attached(9).contains(&recall(5, COVERED)));
        assert_eq!(holds.recall_covered(), [recall(5, COVERED)]);
    }
}
