//! Data in records of the staging directory. Only a client with writeback has any.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::Unflushed;
use crate::file::buffer::pieces::StagedAt;
use crate::recovery::staging::StagedRecord;
use crate::recovery::staging::record::Header;

/// Attempts to stage a file while it is written to.
const PASSES_MAX: usize = 4;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Staged {
    /// In the order in which they are removed.
    pub(super) records: VecDeque<Arc<StagedRecord>>,
    /// Bytes that no record has were committed over bytes of records, so the records alone would
    /// bring back what was there before.
    pub(super) committed_beside: bool,
    /// When the last pass ended.
    pub(super) at: Option<Instant>,
    /// That pass has staged everything, and nothing has been written since.
    pub(super) is_complete: bool,
}

impl Staged {
    pub(crate) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    pub(crate) fn records(&self) -> &VecDeque<Arc<StagedRecord>> {
        &self.records
    }

    pub(crate) fn at(&self) -> Option<Instant> {
        self.at
    }
}

impl Unflushed {
    /// The caller removes them, because the data is lost or committed.
    pub(crate) fn take_records(&mut self) -> VecDeque<Arc<StagedRecord>> {
        let deferred = self.deferred.as_mut();
        deferred.map_or_else(VecDeque::new, |it| std::mem::take(&mut it.staged.records))
    }

    /// Whether the next mount would miss something that was written, or commit an older record over it.
    pub(crate) fn is_unsafe(&self) -> bool {
        self.pieces.has_unsafe()
            || self.attributes.is_some()
            || self.staged().committed_beside && self.staged().has_records()
    }

    /// Whether further records would make the data safe. No record may be being written.
    pub(crate) fn prepare_to_stage(&mut self) -> bool {
        if !self.staged().has_records() {
            self.deferred_mut().staged.committed_beside = false;
            self.pieces.staged_are_gone();
        }
        !self.staged().committed_beside
    }

    /// Frees the memory of what is in records.
    pub(crate) fn release_staged(&mut self) {
        self.pieces.release();
    }

    /// Takes out the records that are not needed any more, oldest first. The caller removes them
    /// before the file's content changes in another way than by a commit.
    pub(crate) fn loose_records(&mut self) -> Vec<Arc<StagedRecord>> {
        if self.is_empty() {
            self.pieces.clear();
            return self.take_records().into();
        }
        // Pieces, uploads and the list of hidden ones hold references of their own.
        let records = &mut self.deferred_mut().staged.records;
        let is_loose = |record: &mut Arc<StagedRecord>| Arc::strong_count(record) == 1;
        std::iter::from_fn(|| records.pop_front_if(is_loose)).collect()
    }

    /// These records of an earlier mount are all of the file's uncommitted data.
    pub(crate) fn resume_staged(&mut self, records: &[(Header, Arc<StagedRecord>)], now: Instant) {
        self.pieces.clear();
        self.deferred_mut().staged.records =
            records.iter().map(|(_, record)| record.clone()).collect();
        for (header, record) in records {
            let mut offset = 0;
            for &(place, length) in &header.ranges {
                let (record, pieces) = (record.clone(), &mut self.pieces);
                pieces.put_staged(place, StagedAt { record, offset }, length);
                offset += length;
            }
        }
        let mut times = records.iter().map(|(header, _)| header.mtime);
        self.mtime = times.rfind(|mtime| *mtime != 0);
        self.since = (!self.is_empty()).then_some(now);
        self.deferred_mut().closes.acknowledge_sync();
        // What hides earlier records is in later ones.
        self.pieces.take_hidden();
    }
}

/// How a [`Pass`] goes on.
pub(crate) enum Step {
    /// Everything that was written before it began is staged.
    Done,
    /// The file changes too fast, and must be flushed instead.
    Refused,
    /// These bytes, by file offset, are to be written to the record.
    Write(Arc<StagedRecord>, Vec<(u64, Bytes)>),
}

/// The staging of one file, from the first record to the last. A file has one at a time.
#[derive(Default)]
pub(crate) struct Pass {
    has_begun: bool,
    /// Everything has its place in a record.
    is_assigned: bool,
    /// How often it has started again.
    restarts: usize,
    /// The records that those of this pass replace.
    hidden: Vec<Arc<StagedRecord>>,
    overwrites: u64,
}

impl Pass {
    /// `new_record` names the next record, which gets about `bytes_max`.
    pub(crate) fn next(
        &mut self,
        data: &mut Unflushed,
        new_record: impl FnOnce() -> Arc<StagedRecord>,
        bytes_max: u64,
        now: Instant,
    ) -> Step {
        let is_overwritten = self.overwrites != data.pieces.overwrites();
        if self.has_begun && !self.is_assigned && is_overwritten {
            // Perhaps before its turn came, and by what is in no record.
            self.interrupt(data);
            if self.restarts >= PASSES_MAX {
                return Step::Refused;
            }
        }
        if !self.has_begun {
            // What is written from here on is not waited for.
            data.pieces.freeze_open();
            *self = Self {
                has_begun: true,
                is_assigned: false,
                restarts: self.restarts,
                hidden: data.pieces.take_hidden(),
                overwrites: data.pieces.overwrites(),
            };
        }
        let record = new_record();
        let parts = data.pieces.assign(&record, bytes_max);
        if !parts.is_empty() {
            self.is_assigned = !data.pieces.has_unassigned();
            return Step::Write(record, parts);
        }
        // What was written over earlier records is staged too, unless it was overwritten in its turn.
        let hidden = std::mem::take(&mut self.hidden);
        if self.overwrites != data.pieces.overwrites() {
            data.pieces.hide(hidden);
        }
        data.deferred_mut().staged.at = Some(now);
        data.deferred_mut().staged.is_complete = !data.is_unsafe();
        Step::Done
    }

    /// The record of the last step is on the disk.
    pub(crate) fn written(&self, data: &mut Unflushed, record: Arc<StagedRecord>) {
        data.deferred_mut().staged.records.push_back(record);
    }

    /// The record of the last step could not be written, or is of no use.
    pub(crate) fn withdraw(&mut self, data: &mut Unflushed, record: &Arc<StagedRecord>) {
        data.pieces.unassign(record);
        self.interrupt(data);
    }

    /// Gives the hidden records back. A further step begins with what was written until then.
    pub(crate) fn interrupt(&mut self, data: &mut Unflushed) {
        data.pieces.hide(std::mem::take(&mut self.hidden));
        self.has_begun = false;
        self.restarts += 1;
    }
}
