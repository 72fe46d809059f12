//! Goes through a volume's extents page by page, and compacts the candidates that it finds.
//!
//! A segment's record counts a shared byte once for each reference, and says nothing about files.
//! The survey therefore reads the extents twice: by segment to find those that are sparse or small,
//! and by file to find fragmented windows.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};

use super::plan::{Batch, Covered, FrameId, Policy, Reason, by_segment, is_sparse, to_merge};
use super::{CompactError, Compacted, Compactor, Placed, find_page};

/// Segments that are examined together, and that are planned together.
const BATCH: usize = 512;

/// The request that comes next.
enum Cursor {
    Segments {
        after: u64,
    },
    /// The extents of a page of segments.
    Sharing(Box<Sharing>),
    Files {
        from: (u64, u64),
    },
    End,
}

struct Sharing {
    page: v1::SegmentPage,
    from: (u64, u64),
    covered: Covered,
    live: BTreeMap<FrameId, u64>,
}

/// One pass over a volume.
pub struct Survey {
    policy: Policy,
    cursor: Cursor,
    batch: Batch,
    /// Small segments and their live bytes.
    small: Vec<(u64, u64)>,
    /// The file and the number of the window that is being read, and its runs.
    window: (u64, u64),
    runs: BTreeMap<FrameId, u64>,
    /// Segments that are only on proxies, or damaged.
    unreadable: BTreeSet<u64>,
    examined: u64,
}

impl Survey {
    /// `unreadable` segments are left alone. Otherwise their neighbours would be rewritten for them
    /// in every pass.
    pub fn new(segment_bytes: u64, live_percent_max: u32, unreadable: BTreeSet<u64>) -> Self {
        Self {
            policy: Policy::new(segment_bytes, live_percent_max),
            cursor: Cursor::Segments { after: 0 },
            batch: Batch::new(),
            small: Vec::new(),
            window: (0, 0),
            runs: BTreeMap::new(),
            unreadable,
            examined: 0,
        }
    }

    /// Whether the pass is over, and its last candidates have been compacted.
    pub fn has_ended(&self) -> bool {
        matches!(self.cursor, Cursor::End) && self.batch.is_empty()
    }

    /// How many segments the pass has examined.
    pub fn examined(&self) -> u64 {
        self.examined
    }

    /// Whether [`Self::compact`] is the next step. Otherwise it is [`Self::search`].
    pub fn has_batch(&self) -> bool {
        self.batch.len() >= BATCH || matches!(self.cursor, Cursor::End)
    }

    /// Compacts a batch of the candidates.
    ///
    /// Errors: see [`CompactError`]. The batch is then left for the next pass.
    pub async fn compact(&mut self, compactor: &Compactor<'_>) -> Result<Compacted, CompactError> {
        let rest = self.batch.keys().nth(2 * BATCH).copied();
        let rest = rest.map(|id| self.batch.split_off(&id)).unwrap_or_default();
        let mut batch = std::mem::replace(&mut self.batch, rest);
        batch.retain(|id, _| !self.unreadable.contains(id));
        let done = compactor.run(batch, self.policy.live_percent_max).await?;
        let unreadable = done.unreadable.iter().map(|(_, extent, _)| extent.segment);
        self.unreadable.extend(unreadable);
        Ok(done)
    }

    /// Makes one request.
    ///
    /// Errors: see [`CompactError`]. The same request can be made again.
    pub async fn search(&mut self, compactor: &Compactor<'_>) -> Result<(), CompactError> {
        let session = compactor.session;
        match &mut self.cursor {
            Cursor::Segments { after } => {
                let ask = Ask::ListSegments(v1::ListSegments {
                    after: *after,
                    segments_max: BATCH as u32,
                });
                let Answer::Segments(page) = session.maintain(ask).await? else {
                    return Err(CompactError::Answer);
                };
                self.begin_page(page);
            }
            Cursor::Sharing(sharing) => {
                let ids: Vec<u64> = sharing.page.segments.iter().map(|it| it.id).collect();
                let (extents, next) = find_page(session, &ids, sharing.from).await?;
                for (_, extent) in extents {
                    let new = sharing.covered.add(&extent).into_iter();
                    let bytes: u64 = new.map(|range| range.end - range.start).sum();
                    *sharing
                        .live
                        .entry((extent.segment, extent.frame))
                        .or_default() += bytes;
                }
                match next {
                    Some(next) => sharing.from = next,
                    None => {
                        let page = std::mem::take(&mut sharing.page);
                        let live = std::mem::take(&mut sharing.live);
                        self.end_page(&page, &live);
                    }
                }
            }
            Cursor::Files { from } => {
                let (extents, next) = find_page(session, &[], *from).await?;
                self.see_files(&extents);
                if next.is_none() {
                    self.end_window();
                }
                self.cursor = next.map_or(Cursor::End, |from| Cursor::Files { from });
            }
            Cursor::End => {}
        }
        Ok(())
    }

    fn begin_page(&mut self, page: v1::SegmentPage) {
        if page.segments.is_empty() {
            return self.end_page(&page, &BTreeMap::new());
        }
        self.cursor = Cursor::Sharing(Box::new(Sharing {
            page,
            from: (0, 0),
            covered: Covered::default(),
            live: BTreeMap::new(),
        }));
    }

    fn end_page(&mut self, page: &v1::SegmentPage, live: &BTreeMap<FrameId, u64>) {
        let live = by_segment(live);
        self.examined += page.segments.len() as u64;
        for segment in &page.segments {
            let (id, data_bytes) = (segment.id, segment.data_bytes);
            if segment.dirty {
                self.unreadable.insert(id);
            }
            let Some(&(live, frames)) = live.get(&id).filter(|_| !self.unreadable.contains(&id))
            else {
                continue;
            };
            if is_sparse(live, data_bytes, self.policy.live_percent_max) {
                self.batch.insert(id, Reason::Sparse { data_bytes });
            }
            if self.policy.is_small(live, frames) {
                self.small.push((id, live));
            }
        }
        let last = page.segments.last().filter(|_| !page.end);
        if last.is_none() || self.small.len() >= BATCH {
            let small = std::mem::take(&mut self.small);
            for id in to_merge(small) {
                self.batch.entry(id).or_insert(Reason::Fragment);
            }
        }
        self.cursor = match last {
            Some(last) => Cursor::Segments { after: last.id },
            None => Cursor::Files { from: (0, 0) },
        };
    }

    fn see_files(&mut self, extents: &[Placed]) {
        for (ino, extent) in extents {
            let range = extent.offset..extent.offset + extent.length;
            for (window, part) in self.policy.windows(range) {
                if self.window != (*ino, window) {
                    self.end_window();
                    self.window = (*ino, window);
                }
                let run = self.runs.entry((extent.segment, extent.frame));
                *run.or_default() += part.end - part.start;
            }
        }
    }

    fn end_window(&mut self) {
        let runs = std::mem::take(&mut self.runs);
        let segments: Vec<u64> = runs.keys().map(|(segment, _)| *segment).collect();
        // The planner needs all of them to come to the same conclusion.
        if !self.policy.runs_to_merge(runs).is_empty() {
            for id in segments {
                self.batch.entry(id).or_insert(Reason::Fragment);
            }
        }
    }
}
