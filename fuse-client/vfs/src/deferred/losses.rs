//! Remembers acknowledged changes that were lost, until programs have been told. Pure.
//!
//! Like a writeback error on Linux, a loss is reported once to each kind of [`Observer`].

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::gaps::{Gap, Gaps};
use crate::errno::Errno;
use crate::handoff::{Snapshot, Uncreated, Unreported};
use crate::journal::{Journal, Kind, Marks};

/// How many of the latest opens count as possible sources of a copy: several times the number of
/// copies that fit into the queue.
const OPENS_MAX: usize = 4096;

/// How long those files are protected after a copy was lost. `mv` removes its source at once.
const PROTECTED_FOR: Duration = Duration::from_secs(30);

/// What was lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Oneof)]
pub(crate) enum Lost {
    /// An operation on this inode, or on a name in this directory.
    #[prost(uint64, tag = "2")]
    Operation(u64),
    /// Data of this file.
    #[prost(uint64, tag = "3")]
    Data(u64),
    /// Data of this file, perhaps, in a crash. The file can still be opened, as after a power failure.
    #[prost(uint64, tag = "4")]
    InCrash(u64),
}

impl Lost {
    pub(crate) fn ino(self) -> u64 {
        let (Self::Operation(ino) | Self::Data(ino) | Self::InCrash(ino)) = self;
        ino
    }
}

/// A system call that reports losses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Observer {
    Fsync,
    Syncfs,
    /// The rename of a directory that lacks something because of the loss.
    Rename,
}

impl Observer {
    pub(crate) const ALL: [Self; 3] = [Self::Fsync, Self::Syncfs, Self::Rename];
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// What each [`Observer`] has yet to report.
    unreported: [BTreeMap<Lost, Errno>; 3],
    /// Every inode that has lost an operation, for the report at unmount.
    affected: HashSet<u64>,
    /// Inodes whose creation was lost, with the names that they were to have.
    uncreated: HashMap<u64, (u64, Bytes)>,
    opens: VecDeque<u64>,
    /// Files that may be the source of a lost copy, and when it was lost.
    sources: Option<(HashSet<u64>, Instant)>,
    /// The losses of operations and of data that `fsync` has yet to report, also after a crash.
    marks: [Marks; 2],
    pub(crate) gaps: Gaps,
}

impl Losses {
    /// Records a loss. `is_missing` says that the tree above it is incomplete now.
    pub(crate) fn record(&mut self, lost: Lost, errno: Errno, is_missing: bool) {
        // Other verdicts are true of the rejected operation only, and `fsync` may not return them.
        let errno = match errno {
            Errno::NOSPC | Errno::DQUOT | Errno::ROFS => errno,
            _ => Errno::IO,
        };
        let rename = is_missing.then_some(Observer::Rename);
        for observer in [Observer::Fsync, Observer::Syncfs]
            .into_iter()
            .chain(rename)
        {
            self.unreported[observer as usize].insert(lost, errno);
        }
        if let Lost::Operation(ino) = lost {
            self.affected.insert(ino);
        }
        self.update_marks(lost.ino());
    }

    pub(crate) fn keep_journal(&mut self, journal: &Journal) {
        self.marks = [Marks::of(journal), Marks::of(journal)];
        self.gaps.journal = journal.clone();
    }

    fn update_marks(&mut self, ino: u64) {
        let has = |lost| self.unreported[Observer::Fsync as usize].contains_key(&lost);
        let facts = [
            (Kind::Operation, has(Lost::Operation(ino))),
            (Kind::Data, has(Lost::Data(ino)) || self.is_incomplete(ino)),
        ];
        for (marks, (kind, is_true)) in self.marks.iter_mut().zip(facts) {
            match is_true {
                true => marks.set(kind, ino),
                false => marks.clear(ino),
            }
        }
    }

    /// A file is written from scratch, so what a crash has taken from it no longer matters.
    pub(crate) fn replaced(&mut self, ino: u64) {
        self.gaps.take(Gap::of_file(ino));
        if !self.is_incomplete(ino) {
            return;
        }
        for observer in Observer::ALL {
            self.report(observer, Lost::InCrash(ino));
            self.report(observer, Lost::Operation(ino));
        }
        self.affected.remove(&ino);
    }

    /// Whether a crash may have taken data from this file. It then cannot be published.
    pub(crate) fn is_incomplete(&self, ino: u64) -> bool {
        self.unreported(Observer::Rename)
            .contains_key(&Lost::InCrash(ino))
    }

    pub(crate) fn save(&self, snapshot: &mut Snapshot) {
        for observer in Observer::ALL {
            let unreported = self
                .unreported(observer)
                .iter()
                .map(|(lost, errno)| Unreported {
                    observer: observer as u32,
                    lost: Some(*lost),
                    errno: errno.number(),
                });
            snapshot.unreported.extend(unreported);
        }
        snapshot.affected.extend(&self.affected);
        snapshot.gaps.extend(self.gaps.all());
        for (ino, (parent, name)) in self.names() {
            snapshot.uncreated.push(Uncreated { ino, parent, name });
        }
    }

    pub(crate) fn restore(&mut self, snapshot: &Snapshot) {
        for saved in &snapshot.unreported {
            let unreported = self.unreported.get_mut(saved.observer as usize);
            if let (Some(unreported), Some(lost)) = (unreported, saved.lost) {
                unreported.insert(lost, Errno::from_number(saved.errno).unwrap_or(Errno::IO));
                self.update_marks(lost.ino());
            }
        }
        self.affected.extend(&snapshot.affected);
        for gap in &snapshot.gaps {
            self.gaps.record(*gap);
        }
        for saved in &snapshot.uncreated {
            self.not_created(saved.ino, (saved.parent, saved.name.clone()));
        }
    }

    pub(crate) fn unreported(&self, observer: Observer) -> &BTreeMap<Lost, Errno> {
        &self.unreported[observer as usize]
    }

    /// Returns the error for a loss, unless this observer has reported it already.
    pub(crate) fn report(&mut self, observer: Observer, lost: Lost) -> Option<Errno> {
        let errno = self.unreported[observer as usize].remove(&lost)?;
        self.update_marks(lost.ino());
        Some(errno)
    }

    /// The error for an `fsync` of this inode. One that was never created fails every time.
    pub(crate) fn fsync(&mut self, ino: u64) -> Option<Errno> {
        let errno = self.report(Observer::Fsync, Lost::Operation(ino));
        errno.or(self.is_uncreated(ino).then_some(Errno::IO))
    }

    pub(crate) fn affected(&self) -> impl Iterator<Item = u64> {
        self.affected.iter().copied().chain(self.gaps.files())
    }

    pub(crate) fn not_created(&mut self, ino: u64, name: (u64, Bytes)) {
        self.uncreated.insert(ino, name);
    }

    pub(crate) fn is_uncreated(&self, ino: u64) -> bool {
        self.uncreated.contains_key(&ino)
    }

    /// The names of inodes that were never created. The cluster cannot tell their paths.
    pub(crate) fn names(&self) -> HashMap<u64, (u64, Bytes)> {
        self.uncreated.clone()
    }

    /// A program has opened an existing file, perhaps to copy it.
    pub(crate) fn opened(&mut self, ino: u64) {
        if self.opens.len() == OPENS_MAX {
            self.opens.pop_front();
        }
        self.opens.push_back(ino);
    }

    /// A new file was lost. It may have been a copy of any file that was opened recently.
    pub(crate) fn copy_lost(&mut self, now: Instant) {
        if self.sources.as_ref().is_none_or(|(_, since)| *since != now) {
            self.sources = Some((self.opens.iter().copied().collect(), now));
        }
    }

    /// The files whose removal depends on a lost copy, if there are any.
    pub(crate) fn sources(&mut self, now: Instant) -> Option<&mut HashSet<u64>> {
        self.sources
            .take_if(|(sources, since)| sources.is_empty() || now > *since + PROTECTED_FOR);
        self.sources.as_mut().map(|(sources, _)| sources)
    }
}
