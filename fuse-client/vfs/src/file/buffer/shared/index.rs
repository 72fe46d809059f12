//! The records of the log that say which bytes of the heap belong to which file.
//!
//! Runs overlap only while a write is under way, and then either of them will do.

use std::ops::Range;
use std::sync::Arc;

use super::commits::CommitEntry;
use super::facts::{Doubt, Facts};
use super::heap::Heap;
use crate::recovery::log::{Entry, Record, RecoveryLog};

/// Contiguous bytes of a dirty file.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Run {
    /// The ID of the entry with the file's [`Facts`]. Without those, the run is ignored.
    #[prost(uint64, tag = "1")]
    pub(crate) file: u64,
    /// It counts from [`Facts::origin`].
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(uint64, tag = "3")]
    length: u64,
    /// Where the bytes are in the heap. They are in private memory if that was full.
    #[prost(uint64, optional, tag = "4")]
    address: Option<u64>,
    /// The bytes are committed, and an older staged record must not replace them.
    #[prost(bool, tag = "5")]
    is_committed: bool,
    /// The ID of the entry of the last commit that had these bytes, or 0. They no longer change.
    #[prost(uint64, tag = "6")]
    commit: u64,
}

/// One dirty file in the log. The next worker ignores it until it is published.
#[derive(Debug)]
pub(in crate::file::buffer) struct FileIndex {
    entry: Entry,
    heap: Arc<Heap>,
    /// See [`Facts::origin`].
    pub(in crate::file::buffer) origin: u64,
    published: Option<Facts>,
    /// The ranges that were committed over the bytes of staged records.
    pub(in crate::file::buffer) committed: Vec<RunEntry>,
    /// The file's last commit. It comes after `entry`, so that it outlasts the facts.
    pub(in crate::file::buffer) commit: Option<Arc<CommitEntry>>,
}

impl FileIndex {
    pub(super) fn new(log: &RecoveryLog, heap: &Arc<Heap>) -> Self {
        Self {
            entry: log.entry(),
            heap: heap.clone(),
            origin: 0,
            published: None,
            committed: Vec::new(),
            commit: None,
        }
    }

    pub(in crate::file::buffer) fn heap(&self) -> &Arc<Heap> {
        &self.heap
    }

    pub(in crate::file::buffer) fn facts(&self) -> Option<Facts> {
        self.published
    }

    /// Replaces all facts in one step.
    pub(in crate::file::buffer) fn publish(&mut self, facts: Facts) {
        if self.published.replace(facts) != Some(facts) {
            self.entry.set(Record::Dirty(facts));
        }
        self.entry.log().observe();
    }

    /// Hides all of the file's runs from the next worker in one step.
    pub(in crate::file::buffer) fn withdraw(&mut self) {
        self.published = None;
        self.entry.clear();
    }

    fn run(&self, offset: u64, length: u64) -> Run {
        Run {
            file: self.entry.id(),
            offset: offset.wrapping_sub(self.origin),
            length,
            ..Run::default()
        }
    }

    /// Records that the file has `bytes` at `offset`, until the result is dropped.
    pub(in crate::file::buffer) fn enter(&self, offset: u64, bytes: &[u8]) -> RunEntry {
        let run = Run {
            address: self.heap.address_of(bytes),
            ..self.run(offset, bytes.len() as u64)
        };
        RunEntry::new(self.entry.log(), &self.heap, run)
    }

    /// Records that `range` is committed, whatever the file's staged records have there.
    pub(in crate::file::buffer) fn enter_committed(&mut self, range: Range<u64>) {
        let run = Run {
            is_committed: true,
            ..self.run(range.start, range.end - range.start)
        };
        let entry = RunEntry::new(self.entry.log(), &self.heap, run);
        self.committed.push(entry);
    }

    pub(in crate::file::buffer) fn committed_ranges(&self) -> Vec<Range<u64>> {
        let runs = self.committed.iter();
        runs.map(|it| it.run.range(self.origin)).collect()
    }
}

impl Run {
    fn range(self, origin: u64) -> Range<u64> {
        let start = self.offset.wrapping_add(origin);
        start..start.saturating_add(self.length)
    }
}

/// A run in the log, which is erased when this is dropped.
#[derive(Debug)]
pub(in crate::file::buffer) struct RunEntry {
    entry: Entry,
    heap: Arc<Heap>,
    run: Run,
}

impl RunEntry {
    fn new(log: &RecoveryLog, heap: &Arc<Heap>, run: Run) -> Self {
        Self {
            entry: log.add(Record::Run(run)),
            heap: heap.clone(),
            run,
        }
    }

    /// The heap in which a copy of these bytes belongs.
    pub(in crate::file::buffer) fn heap(&self) -> &Arc<Heap> {
        &self.heap
    }

    /// The run has grown, or has moved to a larger block.
    pub(in crate::file::buffer) fn extend_to(&mut self, bytes: &[u8]) {
        self.run.address = self.heap.address_of(bytes);
        self.run.length = bytes.len() as u64;
        self.entry.set(Record::Run(self.run));
    }

    /// The bytes are part of `commit`.
    pub(in crate::file::buffer) fn send_in(&mut self, commit: &CommitEntry) {
        self.run.commit = commit.id();
        self.entry.set(Record::Run(self.run));
    }

    /// The run ends after `at` bytes. The result describes the `rest`.
    pub(in crate::file::buffer) fn split_off(&mut self, at: usize, rest: &[u8]) -> Self {
        let run = Run {
            offset: self.run.offset.wrapping_add(at as u64),
            length: rest.len() as u64,
            address: self.heap.address_of(rest),
            ..self.run
        };
        let rest = Self::new(self.entry.log(), &self.heap, run);
        self.run.length = at as u64;
        self.entry.set(Record::Run(self.run));
        rest
    }
}

/// What a crashed worker may have committed of a file.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub(super) ino: u64,
    pub(super) doubt: Option<Doubt>,
    /// File ranges, each with the ID of the commit that had its bytes.
    pub(super) runs: Vec<(u64, Range<u64>)>,
}

/// A dirty file as the next worker finds it.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) facts: Facts,
    /// The file offsets of its runs, and their places in the heap.
    pub(in crate::file::buffer) runs: Vec<(u64, Range<u64>)>,
    /// See [`FileIndex::enter_committed`].
    pub(in crate::file::buffer) committed: Vec<Range<u64>>,
    /// See [`InFlight::runs`].
    sent: Vec<(u64, Range<u64>)>,
    /// Some of its bytes have died with the worker.
    lacks_bytes: bool,
}

impl Found {
    pub(crate) fn new(facts: Facts) -> Self {
        Self {
            facts,
            runs: Vec::new(),
            committed: Vec::new(),
            sent: Vec::new(),
            lacks_bytes: false,
        }
    }

    pub(crate) fn add(&mut self, run: Run) {
        let range = run.range(self.facts.origin);
        if run.commit != 0 {
            self.sent.push((run.commit, range.clone()));
        }
        match run.address {
            _ if run.is_committed => self.committed.push(range),
            Some(start) => {
                let place = start..start.saturating_add(run.length);
                self.runs.push((range.start, place));
            }
            None => self.lacks_bytes = true,
        }
    }

    pub(crate) fn in_flight(&self) -> InFlight {
        InFlight {
            ino: self.facts.ino,
            doubt: self.facts.doubt,
            runs: self.sent.clone(),
        }
    }

    pub(super) fn places(&self) -> impl Iterator<Item = Range<u64>> {
        self.runs.iter().map(|(_, place)| place.clone())
    }

    /// Nobody can read the heap.
    pub(crate) fn lose_bytes(&mut self) {
        self.lacks_bytes |= !std::mem::take(&mut self.runs).is_empty();
    }

    /// Whether it lacks bytes that no staged record has.
    pub(crate) fn is_lost(&self) -> bool {
        self.lacks_bytes && !self.facts.is_all_staged
    }
}
