//! One run of uncommitted bytes, and its entry in the log.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::{Held, Sent};
use crate::file::buffer::shared::commits::CommitEntry;
use crate::file::buffer::shared::heap::{Block, Heap};
use crate::file::buffer::shared::index::{FileIndex, RunEntry};

/// Bytes that can still change. They are private in a client without a keeper.
#[derive(Debug)]
pub(super) enum Run {
    Private(Vec<u8>),
    Shared(Block),
}

impl Run {
    fn new(heap: Option<&Arc<Heap>>, capacity: usize, bytes: &[u8]) -> Self {
        let capacity = capacity.max(bytes.len());
        let mut run = match heap.and_then(|heap| heap.allocate(capacity)) {
            Some(block) => Self::Shared(block),
            None => Self::Private(Vec::with_capacity(capacity)),
        };
        run.extend(bytes);
        run
    }

    fn capacity(&self) -> usize {
        match self {
            Self::Private(bytes) => bytes.capacity(),
            Self::Shared(block) => block.capacity(),
        }
    }

    fn extend(&mut self, more: &[u8]) {
        match self {
            Self::Private(bytes) => bytes.extend_from_slice(more),
            Self::Shared(block) => block.extend_from_slice(more),
        }
    }

    fn truncate(&mut self, length: usize) {
        match self {
            Self::Private(bytes) => bytes.truncate(length),
            Self::Shared(block) => block.truncate(length),
        }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            Self::Private(bytes) => bytes,
            Self::Shared(block) => block.as_ref(),
        }
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Private(bytes) => bytes,
            Self::Shared(block) => block.as_mut(),
        }
    }
}

#[derive(Debug)]
pub(super) enum Content {
    Open(Run),
    Frozen { held: Held, sent: Option<Sent> },
}

/// See the module.
#[derive(Debug)]
pub(super) struct Piece {
    /// It comes first, so that it is erased before the bytes are freed.
    entry: Option<RunEntry>,
    pub(super) content: Content,
}

impl Piece {
    pub(super) fn open(
        index: Option<&FileIndex>,
        offset: u64,
        capacity: usize,
        bytes: &[u8],
    ) -> Self {
        let run = Run::new(index.map(FileIndex::heap), capacity, bytes);
        Self {
            entry: index.map(|index| index.enter(offset, run.bytes())),
            content: Content::Open(run),
        }
    }

    /// The bytes of `held` are in the heap of `index`, or staged.
    pub(super) fn frozen(index: Option<&FileIndex>, offset: u64, held: Held) -> Self {
        let in_memory = index.zip(held.bytes());
        Self {
            entry: in_memory.map(|(index, bytes)| index.enter(offset, bytes)),
            content: Content::Frozen { held, sent: None },
        }
    }

    pub(super) fn len(&self) -> u64 {
        match &self.content {
            Content::Open(run) => run.bytes().len() as u64,
            Content::Frozen { held, .. } => held.len() as u64,
        }
    }

    pub(super) fn memory(&self) -> u64 {
        self.in_memory().map_or(0, |bytes| bytes.len() as u64)
    }

    pub(super) fn in_memory(&self) -> Option<&[u8]> {
        match &self.content {
            Content::Open(run) => Some(run.bytes()),
            Content::Frozen { held, .. } => held.bytes.as_deref(),
        }
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.content, Content::Open(_))
    }

    pub(super) fn is_safe(&self) -> bool {
        matches!(&self.content, Content::Frozen { held, .. } if held.is_safe())
    }

    /// The upload that it is part of.
    pub(super) fn batch(&self) -> Option<u64> {
        match self.content {
            Content::Open(_) => None,
            Content::Frozen { sent, .. } => sent.map(|sent| sent.batch),
        }
    }

    /// The bytes in `range`, if the piece is open and has all of them.
    pub(super) fn open_part(&mut self, range: Range<usize>) -> Option<&mut [u8]> {
        match &mut self.content {
            Content::Open(run) => run.bytes_mut().get_mut(range),
            Content::Frozen { .. } => None,
        }
    }

    /// Appends as much of `data` as an open piece of `bytes_max` takes. Returns how much that is.
    pub(super) fn fill(&mut self, data: &[u8], bytes_max: usize) -> usize {
        let Content::Open(run) = &mut self.content else {
            return 0;
        };
        let fits = &data[..data.len().min(bytes_max.saturating_sub(run.bytes().len()))];
        let filled = run.bytes().len() + fits.len();
        // The entry names the former block until the larger one has all bytes.
        let _former = (run.capacity() < filled).then(|| {
            let capacity = (run.capacity() * 2).min(bytes_max).max(filled);
            let larger = Run::new(
                self.entry.as_ref().map(RunEntry::heap),
                capacity,
                run.bytes(),
            );
            std::mem::replace(run, larger)
        });
        run.extend(fits);
        if let Some(entry) = &mut self.entry {
            entry.extend_to(run.bytes());
        }
        fits.len()
    }

    /// Everything from `at` on, split off.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let content = match &mut self.content {
            Content::Open(run) => {
                let rest = Run::new(
                    self.entry.as_ref().map(RunEntry::heap),
                    0,
                    &run.bytes()[at..],
                );
                run.truncate(at);
                Content::Open(rest)
            }
            Content::Frozen { held, sent } => Content::Frozen {
                held: held.split_off(at),
                sent: sent.map(|sent| Sent {
                    frame_offset: sent.frame_offset + at as u32,
                    ..sent
                }),
            },
        };
        let mut rest = Self {
            entry: None,
            content,
        };
        let in_memory = self.entry.as_mut().zip(rest.in_memory());
        rest.entry = in_memory.map(|(entry, bytes)| entry.split_off(at, bytes));
        rest
    }

    /// From now on the bytes do not change, and belong to the upload `sent`, if any.
    pub(super) fn freeze(&mut self, sent: Option<Sent>) -> Held {
        let held: Held = match &mut self.content {
            Content::Open(run) => match std::mem::replace(run, Run::Private(Vec::new())) {
                Run::Private(bytes) => Bytes::from(bytes).into(),
                Run::Shared(block) => Bytes::from_owner(block).into(),
            },
            Content::Frozen { held, .. } => held.clone(),
        };
        self.content = Content::Frozen {
            held: held.clone(),
            sent,
        };
        held
    }

    /// Tells the next worker that the bytes are part of `commit`.
    pub(super) fn send_in(&mut self, commit: &CommitEntry) {
        if let Some(entry) = &mut self.entry {
            entry.send_in(commit);
        }
    }

    /// Leaves the bytes to their staged record, if that is written.
    pub(super) fn release(&mut self) {
        if let Content::Frozen { held, .. } = &mut self.content
            && held.is_safe()
        {
            self.entry = None;
            held.release();
        }
    }
}
