//! Written bytes of one file that are not committed yet.
//!
//! Non-overlapping pieces by file offset. A piece is *open* (grows, may be overwritten in place), *frozen* (its bytes are
//! shared with an upload), and gone once a commit names it. Writing over a frozen piece cuts it; its upload goes on, and what it
//! brings is committed all the same ([`super::batches`]). The newest bytes stay in memory, or in a record of the staging folder
//! ([`crate::recovery::staging`]), until they are committed, so that reads never depend on an upload and an upload can be repeated under
//! another segment id.

mod piece;
mod recovery;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use blockstore::segment::layout::PAGE_BYTES;
use bytes::Bytes;
use heliofs_proto::limits::FRAME_BYTES_MAX;

use self::piece::{Content, Piece};
use super::runs::reaching;
use super::shared::index::FileIndex;
use super::tail::{Shift, Tail};
use crate::recovery::staging::{RecordFile, StagedRecord};

/// What the kernel reads at least, and from multiples of it.
pub const FILE_PAGE_BYTES: u64 = 4096;

/// Which upload a frozen piece is part of, and where it lies in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sent {
    /// The upload.
    pub batch: u64,
    /// The frame, by its place in the batch.
    pub frame: usize,
    /// First byte within the frame, behind its [`Frame::lead`].
    pub frame_offset: u32,
}

/// Where bytes lie in the staging folder.
#[derive(Clone, Debug)]
pub struct StagedAt {
    /// The record.
    pub record: Arc<StagedRecord>,
    /// First byte within the record's data.
    pub offset: u64,
}

/// Bytes for a reader. He does not keep their record: it may be gone when he loads them, and then they are committed.
#[derive(Clone, Debug)]
pub enum Lent {
    /// In memory.
    Bytes(Bytes),
    /// In a record.
    Staged {
        /// The record.
        file: Arc<RecordFile>,
        /// First byte within the record's data.
        offset: u64,
        /// Bytes.
        length: usize,
    },
}

impl Lent {
    /// Their number.
    pub fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Staged { length, .. } => *length,
        }
    }

    /// There are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Bytes that don't change any more: in memory, in a staged record, or in both.
#[derive(Clone, Debug)]
pub struct Held {
    bytes: Option<Bytes>,
    length: usize,
    staged: Option<StagedAt>,
}

impl From<Bytes> for Held {
    fn from(bytes: Bytes) -> Self {
        Self {
            length: bytes.len(),
            bytes: Some(bytes),
            staged: None,
        }
    }
}

impl Held {
    /// Their number.
    pub fn len(&self) -> usize {
        self.length
    }

    /// There are none.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// The bytes, unless they are in a record only.
    pub fn bytes(&self) -> Option<&Bytes> {
        self.bytes.as_ref()
    }

    /// See [`Lent`].
    pub fn lend(&self) -> Lent {
        match (&self.bytes, &self.staged) {
            (None, Some(at)) => Lent::Staged {
                file: Arc::clone(&at.record),
                offset: at.offset,
                length: self.length,
            },
            (bytes, _) => Lent::Bytes(bytes.clone().unwrap_or_default()),
        }
    }

    /// Leaves them to the record, if that is written.
    pub fn release(&mut self) {
        if self.is_safe() {
            self.bytes = None;
        }
    }

    /// They are in a record that survives a crash.
    fn is_safe(&self) -> bool {
        matches!(&self.staged, Some(at) if at.record.is_written())
    }

    fn memory(&self) -> u64 {
        self.bytes.as_ref().map_or(0, |bytes| bytes.len() as u64)
    }

    /// Everything from `at` on, split off.
    fn split_off(&mut self, at: usize) -> Self {
        let rest = Self {
            bytes: self.bytes.as_mut().map(|bytes| bytes.split_off(at)),
            length: self.length - at,
            staged: self.staged.as_ref().map(|staged| StagedAt {
                record: staged.record.clone(),
                offset: staged.offset + at as u64,
            }),
        };
        self.length = at;
        rest
    }

    /// A part of them.
    fn slice(&self, range: Range<usize>) -> Self {
        let mut part = self.clone();
        part.split_off(range.end);
        part.split_off(range.start)
    }
}

/// A run of bytes that the caller uploads as one frame.
#[derive(Clone, Debug)]
pub struct Frame {
    /// File offset of its first byte.
    pub offset: u64,
    /// Its bytes, end to end.
    pub pieces: Vec<Held>,
    /// Sum of the pieces' lengths.
    pub length: u64,
}

/// Pieces that are in memory, end to end. Those that are not are left out: ask [`Frame::is_in_memory`].
pub fn concat(pieces: &[Held]) -> Vec<u8> {
    let in_memory = pieces.iter().filter_map(|held| held.bytes.as_deref());
    in_memory.collect::<Vec<_>>().concat()
}

impl Frame {
    /// Zeros that are stored in front of its bytes, so that a page of the file is within one page of the frame: a read of 4 KiB
    /// fetches no second one. None where the frame has a single page.
    pub fn lead(&self) -> u32 {
        let lead = self.offset % FILE_PAGE_BYTES;
        let several = self.length > PAGE_BYTES as u64 && self.length + lead <= FRAME_BYTES_MAX;
        if several { lead as u32 } else { 0 }
    }

    /// Nothing of it has to be loaded.
    pub fn is_in_memory(&self) -> bool {
        self.pieces.iter().all(|held| held.bytes().is_some())
    }

    /// Bytes of memory that it keeps.
    pub fn memory(&self) -> u64 {
        self.pieces.iter().map(Held::memory).sum()
    }
}

/// A piece of a batch, as a commit names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SentPiece {
    /// File offset.
    pub offset: u64,
    /// Bytes.
    pub length: u64,
    /// Where it was sent.
    pub sent: Sent,
}

impl SentPiece {
    /// The whole of each frame of a batch.
    pub fn of_frames(batch: u64, frames: &[Frame]) -> Vec<Self> {
        let whole = |(index, frame): (usize, &Frame)| Self {
            offset: frame.offset,
            length: frame.length,
            sent: Sent {
                batch,
                frame: index,
                frame_offset: 0,
            },
        };
        frames.iter().enumerate().map(whole).collect()
    }

    /// Its bytes, of the `frames` of its batch, which are in memory.
    pub(crate) fn bytes(&self, frames: &[Frame]) -> Bytes {
        let from = self.sent.frame_offset as usize;
        let frame = Bytes::from(concat(&frames[self.sent.frame].pieces));
        frame.slice(from..from + self.length as usize)
    }

    /// File offset of the first byte behind it.
    pub fn end(&self) -> u64 {
        self.offset + self.length
    }
}

// Released code relies on these, and the private fields no longer imply them.
impl std::panic::UnwindSafe for Pieces {}
impl std::panic::RefUnwindSafe for Pieces {}

/// Uncommitted bytes of one file.
#[derive(Debug, Default)]
pub struct Pieces {
    /// `None` without a keeper. It comes first, so that a drop withdraws all pieces in one step.
    index: Option<FileIndex>,
    map: BTreeMap<u64, Piece>,
    bytes: u64,
    /// Those of `bytes` that are in memory.
    memory: u64,
    /// Records of which something was overwritten by bytes that are in no record and not committed either: after a crash the
    /// older bytes count.
    hidden: Vec<Arc<StagedRecord>>,
    /// How often frozen bytes were overwritten.
    overwrites: u64,
    /// What was overwritten of batches that are on their way.
    passing: BTreeMap<u64, Passing>,
    pub(crate) tail: Tail,
}

/// Overwritten bytes that will be committed all the same.
#[derive(Debug, Default)]
struct Passing {
    /// Some of them are in no record.
    bare: bool,
    /// Records of them: after a crash they count, until all up to the batch is committed.
    records: Vec<Arc<StagedRecord>>,
}

/// What [`Pieces::visit`] sees.
#[derive(Debug)]
pub enum Seen<'a> {
    /// Bytes in memory.
    Bytes(&'a [u8]),
    /// Bytes in a record.
    Staged(Lent),
}

impl Seen<'_> {
    /// Their number.
    pub fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Staged(lent) => lent.len(),
        }
    }

    /// There are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

impl Pieces {
    /// Nothing is waiting.
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Bytes held.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Bytes held in memory.
    pub fn memory(&self) -> u64 {
        self.memory
    }

    /// Number of pieces.
    pub fn count(&self) -> usize {
        self.map.len()
    }

    /// One past the last byte; 0 when empty.
    pub fn end(&self) -> u64 {
        self.map
            .last_key_value()
            .map_or(0, |(offset, content)| offset + content.len())
    }

    /// Puts `data` at `offset`, over whatever was there. Returns the length of the longest open piece that it went into, so
    /// that the caller notices a full one.
    pub fn write(&mut self, offset: u64, data: &[u8], piece_bytes_max: usize) -> usize {
        if data.is_empty() {
            return 0;
        }
        self.tail.pin();
        let end = offset + data.len() as u64;
        // In place, the most frequent overwrite: the same block again, or a part of an open run.
        if let Some((start, piece)) = self.map.range_mut(..=offset).next_back()
            && let Some(part) = piece.open_part((offset - start) as usize..(end - start) as usize)
        {
            part.copy_from_slice(data);
            return piece.len() as usize;
        }
        // They stay in the log until the new bytes are there, or a crash would show older ones.
        let _replaced = self.take(offset..end);
        self.bytes += data.len() as u64;
        self.memory += data.len() as u64;
        let (mut rest, mut filled, mut capacity) = (data, 0, 0);
        if let Some((start, before)) = self.map.range_mut(..offset).next_back()
            && start + before.len() == offset
        {
            // Appending to an open run, the most frequent write of all. It is filled to the brim: a run that is almost full would stay
            // here while later ones are stored, and the file would have a hole meanwhile.
            if before.is_open() && before.len() < piece_bytes_max as u64 {
                rest = &data[before.fill(data, piece_bytes_max)..];
                filled = before.len() as usize;
            }
            // A writer that has filled one piece will probably fill the next. Growing it step by
            // step would copy most of its bytes again.
            if before.len() >= piece_bytes_max as u64 {
                capacity = piece_bytes_max;
            }
        }
        if !rest.is_empty() {
            let start = end - rest.len() as u64;
            let piece = Piece::open(self.index.as_ref(), start, capacity, rest);
            self.map.insert(start, piece);
        }
        filled.max(rest.len())
    }

    /// Like [`Self::write`], for bytes that belong at the file's end, which `offset` is for now.
    pub(crate) fn append(&mut self, offset: u64, data: &[u8], piece_bytes_max: usize) -> usize {
        if self.is_empty() {
            self.tail = Tail::default();
        }
        let continued = self.tail.from.filter(|_| offset == self.end());
        let filled = self.write(offset, data, piece_bytes_max);
        self.tail.from = continued.or(Some(offset));
        filled
    }

    /// The offset of the first byte, if all bytes were appended.
    pub(crate) fn appended_at(&self) -> Option<u64> {
        let (&start, _) = self.map.first_key_value()?;
        self.tail.covers(start).then_some(start)
    }

    /// Makes a buffer of appends begin at `to`. Returns the move, if there was one.
    pub(crate) fn move_appends(&mut self, to: u64) -> Option<Shift> {
        let from = self.appended_at().filter(|from| *from != to)?;
        let shift = Shift { from, to };
        let pieces = std::mem::take(&mut self.map).into_iter();
        self.map = pieces
            .map(|(at, content)| (shift.apply(at), content))
            .collect();
        self.tail.from = Some(to);
        if let Some(index) = &mut self.index {
            index.origin = index.origin.wrapping_add(to).wrapping_sub(from);
        }
        Some(shift)
    }

    /// Drops what lies in `range`.
    pub fn cut(&mut self, range: Range<u64>) {
        self.take(range);
    }

    /// Takes out what is in `range`.
    fn take(&mut self, range: Range<u64>) -> Vec<Piece> {
        if range.is_empty() {
            return Vec::new();
        }
        self.tail.pin();
        for edge in [range.end, range.start] {
            if let Some((&start, piece)) = self.map.range_mut(..edge).next_back()
                && start + piece.len() > edge
            {
                let rest = piece.split_off((edge - start) as usize);
                self.map.insert(edge, rest);
            }
        }
        let inside = self.map.extract_if(range, |_, _| true);
        let taken: Vec<Piece> = inside.map(|(_, piece)| piece).collect();
        for piece in &taken {
            self.account_for_taken(piece);
        }
        taken
    }

    /// Puts `piece` at `offset`, over whatever is there.
    fn put(&mut self, offset: u64, piece: Piece) {
        self.cut(offset..offset + piece.len());
        self.bytes += piece.len();
        self.memory += piece.memory();
        self.map.insert(offset, piece);
    }

    fn account_for_taken(&mut self, piece: &Piece) {
        self.bytes -= piece.len();
        self.memory -= piece.memory();
        let Content::Frozen { held, sent } = &piece.content else {
            return;
        };
        self.overwrites += 1;
        let record = held.staged.as_ref().map(|at| at.record.clone());
        match sent {
            Some(sent) => {
                let passing = self.passing.entry(sent.batch).or_default();
                passing.bare |= !held.is_safe();
                passing.records.extend(record);
            }
            None => self.hide(record.into_iter().collect()),
        }
    }

    /// Takes bytes of a record, over whatever is there.
    pub fn put_staged(&mut self, offset: u64, at: StagedAt, length: u64) {
        let held = Held {
            bytes: None,
            length: length as usize,
            staged: Some(at),
        };
        self.put(offset, Piece::frozen(None, offset, held));
    }

    /// From now on nothing is written into what is here.
    pub fn freeze_open(&mut self) {
        for piece in self.map.values_mut().filter(|piece| piece.is_open()) {
            piece.freeze(None);
        }
    }

    /// Takes frozen bytes that are in no record, some `bytes_max` of them, and notes that they will be in `record`. Shape: file
    /// offset and bytes, in the order of the record's data.
    pub fn assign(&mut self, record: &Arc<StagedRecord>, bytes_max: u64) -> Vec<(u64, Bytes)> {
        let mut assigned = Vec::new();
        let mut total = 0;
        for (&offset, piece) in &mut self.map {
            let Content::Frozen { held, .. } = &mut piece.content else {
                continue;
            };
            let (Some(bytes), None) = (&held.bytes, &held.staged) else {
                continue;
            };
            assigned.push((offset, bytes.clone()));
            held.staged = Some(StagedAt {
                record: record.clone(),
                offset: total,
            });
            total += held.length as u64;
            if total >= bytes_max {
                break;
            }
        }
        assigned
    }

    /// Frozen bytes have no place in a record yet.
    pub fn has_unassigned(&self) -> bool {
        self.map
            .values()
            .any(|it| matches!(&it.content, Content::Frozen { held, .. } if held.staged.is_none()))
    }

    /// `record` could not be written: what was to be in it is in none.
    pub fn unassign(&mut self, record: &Arc<StagedRecord>) {
        for piece in self.map.values_mut() {
            if let Content::Frozen { held, .. } = &mut piece.content {
                held.staged.take_if(|at| Arc::ptr_eq(&at.record, record));
            }
        }
        self.hidden.retain(|hidden| !Arc::ptr_eq(hidden, record));
    }

    /// Leaves to the records what is in them. Returns how many bytes of memory that gave back.
    pub fn release(&mut self) -> u64 {
        let before = self.memory;
        for piece in self.map.values_mut() {
            self.memory -= piece.memory();
            piece.release();
            self.memory += piece.memory();
        }
        before - self.memory
    }

    /// Something would not survive the end of the mount.
    pub fn has_unsafe(&self) -> bool {
        self.map.values().any(|content| !content.is_safe())
    }

    /// Takes the list of records of which something was overwritten by bytes that were not safe; the caller makes those bytes
    /// safe, or gives the list back.
    pub fn take_hidden(&mut self) -> Vec<Arc<StagedRecord>> {
        std::mem::take(&mut self.hidden)
    }

    /// See [`Pieces::take_hidden`].
    pub fn hide(&mut self, records: Vec<Arc<StagedRecord>>) {
        for record in records {
            let known = |hidden: &Arc<StagedRecord>| Arc::ptr_eq(hidden, &record);
            if !self.hidden.iter().any(known) {
                self.hidden.push(record);
            }
        }
    }

    /// Changes whenever frozen bytes are overwritten.
    pub fn overwrites(&self) -> u64 {
        self.overwrites
    }

    /// The parts of pieces in `range`, in file order.
    pub fn visit(&self, range: Range<u64>, mut see: impl FnMut(u64, Seen<'_>)) {
        if range.is_empty() {
            return;
        }
        for (&start, content) in reaching(&self.map, range.clone()) {
            let from = range.start.max(start);
            let to = range.end.min(start + content.len());
            if from >= to {
                continue;
            }
            let part = (from - start) as usize..(to - start) as usize;
            match &content.content {
                Content::Open(run) => see(from, Seen::Bytes(&run.bytes()[part])),
                Content::Frozen { held, .. } => match held.bytes() {
                    Some(bytes) => see(from, Seen::Bytes(&bytes[part])),
                    None => see(from, Seen::Staged(held.slice(part).lend())),
                },
            }
        }
    }

    /// Freezes every piece that belongs to no upload and hands the bytes out as batches of frames: contiguous bytes are one
    /// frame, a frame has at most `batch_bytes_max` bytes, and so has a batch. With `full_only`, open runs below that size
    /// are left.
    pub fn freeze(
        &mut self,
        batch_bytes_max: u64,
        frames_max: usize,
        full_only: bool,
        mut next_batch: impl FnMut() -> u64,
    ) -> Vec<(u64, Vec<Frame>)> {
        let mut batches: Vec<(u64, Vec<Frame>)> = Vec::new();
        let mut room = 0;
        let mut splits = Vec::new();
        for (&start, mut piece) in &mut self.map {
            let may_grow = full_only && piece.is_open() && piece.len() < batch_bytes_max;
            if may_grow || piece.batch().is_some() {
                continue;
            }
            piece.freeze(None);
            let mut at = start;
            loop {
                let ends_here = |frame: &Frame| frame.offset + frame.length == at;
                let continues = |frames: &[Frame]| frames.last().is_some_and(ends_here);
                let full = batches
                    .last()
                    .is_none_or(|(_, frames)| frames.len() >= frames_max && !continues(frames));
                if room == 0 || full {
                    batches.push((next_batch(), Vec::new()));
                    room = batch_bytes_max;
                }
                let rest = (piece.len() > room).then(|| piece.split_off(room as usize));
                let length = piece.len();
                room -= length;
                let (batch, frames) = batches.last_mut().expect("one was pushed above");
                if !continues(frames) {
                    frames.push(Frame {
                        offset: at,
                        pieces: Vec::new(),
                        length: 0,
                    });
                }
                let index = frames.len() - 1;
                let frame = &mut frames[index];
                let sent = Some(Sent {
                    batch: *batch,
                    frame: index,
                    frame_offset: frame.length as u32,
                });
                frame.length += length;
                frame.pieces.push(piece.freeze(sent));
                at += length;
                let Some(rest) = rest else { break };
                piece = &mut splits.push_mut((at, rest)).1;
            }
        }
        self.map.extend(splits);
        batches
    }

    /// Everything up to batch `last` is about to be committed ([`super::batches::Batches::begin_commit`]). Batches leave bytes to later
    /// ones: what was overwritten of any is behind us only when all of them are committed.
    pub fn begin_commit(&mut self, last: u64) {
        let earlier = self.passing.range_mut(..=last);
        let records = earlier.flat_map(|(_, passing)| std::mem::take(&mut passing.records));
        let records: Vec<_> = records.collect();
        if !records.is_empty() {
            self.passing.entry(last).or_default().records = records;
        }
    }

    /// The upload failed: its pieces wait for the next one.
    pub fn unsend(&mut self, batch: u64) {
        self.unsend_if(|sent| sent == batch);
    }

    /// All uploads are of no use: every piece waits for another one.
    pub fn unsend_all(&mut self) {
        self.unsend_if(|_| true);
    }

    fn unsend_if(&mut self, has_failed: impl Fn(u64) -> bool) {
        // Something will not be committed with its batch, and others may have left bytes to it: until the next flush nothing is behind us.
        let passing = self.passing.values_mut();
        let records = passing.flat_map(|passing| std::mem::take(&mut passing.records));
        let records = records.collect();
        self.hide(records);
        self.passing.retain(|batch, _| !has_failed(*batch));
        for piece in self.map.values_mut() {
            if let Content::Frozen { sent, .. } = &mut piece.content {
                sent.take_if(|sent| has_failed(sent.batch));
            }
        }
    }

    /// These pieces of `batch` are committed: whatever of them was not overwritten since leaves the buffer. True when bytes of
    /// them were in no record: records that are older do not show what is committed.
    pub fn commit(&mut self, batch: u64, pieces: &[SentPiece]) -> bool {
        self.commit_over(batch, pieces, false)
    }

    /// Like [`Self::commit`]. If the file `has_records`, the next worker learns that those are
    /// outdated where they lack the committed bytes.
    pub(crate) fn commit_over(
        &mut self,
        batch: u64,
        pieces: &[SentPiece],
        has_records: bool,
    ) -> bool {
        let passing = self.passing.get(&batch);
        let mut beside = passing.is_some_and(|passing| passing.bare);
        let is_of_batch = |_: &u64, piece: &mut Piece| piece.batch() == Some(batch);
        for sent in pieces {
            for (offset, piece) in self.map.extract_if(sent.offset..sent.end(), is_of_batch) {
                self.bytes -= piece.len();
                self.memory -= piece.memory();
                beside |= !piece.is_safe();
                let index = self.index.as_mut();
                if let Some(index) = index.filter(|_| has_records && !piece.is_safe()) {
                    index.enter_committed(offset..offset + piece.len());
                }
            }
        }
        beside
    }

    /// Everything up to batch `last` is committed. Not known before all of it is: a batch may leave bytes to a later one.
    pub fn passed(&mut self, last: u64) {
        self.passing = self.passing.split_off(&(last + 1));
    }

    /// Something belongs to no upload yet.
    pub fn has_unsent(&self) -> bool {
        self.map.values().any(|content| content.batch().is_none())
    }

    /// Forgets everything; the data is lost.
    pub fn clear(&mut self) {
        if let Some(index) = self.index.as_mut().filter(|_| !self.map.is_empty()) {
            index.withdraw();
        }
        self.map.clear();
        self.hidden.clear();
        self.passing.clear();
        self.bytes = 0;
        self.memory = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX: usize = 64;

    #[test]
    fn sequential_writes_make_one_frame() {
        let mut pieces = Pieces::default();
        assert_eq!(pieces.write(0, &[1; 10], MAX), 10);
        assert_eq!(pieces.write(10, &[2; 10], MAX), 20);
        let batches = pieces.freeze(MAX as u64, 8, false, || 1);
        assert_eq!(batches.len(), 1);
        assert_eq!(batches[0].1.len(), 1);
        assert_eq!(batches[0].1[0].length, 20);
    }

    #[test]
    fn a_commit_takes_out_only_what_was_not_written_over() {
        let mut pieces = Pieces::default();
        pieces.write(0, &[1; 30], MAX);
        let batches = pieces.freeze(MAX as u64, 8, false, || 7);
        pieces.write(10, &[2; 10], MAX);
        let beside = pieces.commit(7, &SentPiece::of_frames(7, &batches[0].1));
        assert!(beside, "it was in no record");
        assert_eq!((pieces.bytes(), pieces.count()), (10, 1));
    }
}
