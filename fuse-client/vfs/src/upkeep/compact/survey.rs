//! Goes through a volume's extents page by page, and compacts the candidates that it finds.
//!
//! A segment's record counts a shared byte once for each reference, and says nothing about files.
//! The survey therefore reads the extents twice: by segment to find those that are sparse or small,
//! and by file to find fragmented windows.
//!
//! The leader remembers which segments have changed since a survey last ended, and lists only those.
//! Only the windows in which they have small runs can have become fragmented.

use std::collections::{BTreeMap, BTreeSet};

use heliofs_proto::error::FsError;
use heliofs_proto::limits::FRAME_BYTES_MAX;
use heliofs_proto::v1::{self, maintain::Ask, maintained::Answer};
use meta_client::ClientError;

use super::plan::{Batch, Covered, FrameId, Policy, Reason, by_segment, is_sparse, to_merge};
use super::{CompactError, Compacted, Compactor, Placed, find_page};

/// Segments that are examined together, and that are planned together.
const BATCH: usize = 512;

/// A survey that leaves more segments for the next one does not count as ended.
const PENDING_MAX: usize = 16_384;

/// With more windows to read, it reads all files.
const WINDOWS_MAX: usize = 1 << 20;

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
    /// Tells the leader, once the last batch has been compacted.
    Report,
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
    /// The files and offsets of the windows to read. `None` stands for all.
    windows: Option<BTreeSet<(u64, u64)>>,
    /// What the leader is told at the end, unless something was left undone.
    report: Option<v1::Surveyed>,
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
            windows: Some(BTreeSet::new()),
            report: None,
        }
    }

    /// Whether the pass is over, and its last candidates have been compacted.
    pub fn has_ended(&self) -> bool {
        matches!(self.cursor, Cursor::End)
    }

    /// How many segments the pass has examined.
    pub fn examined(&self) -> u64 {
        self.examined
    }

    /// Whether [`Self::compact`] is the next step. Otherwise it is [`Self::search`].
    pub fn has_batch(&self) -> bool {
        self.batch.len() >= BATCH || matches!(self.cursor, Cursor::Report) && !self.batch.is_empty()
    }

    /// Compacts a batch of the candidates.
    ///
    /// Errors: see [`CompactError`]. The batch is then left for the next pass.
    pub async fn compact(&mut self, compactor: &Compactor<'_>) -> Result<Compacted, CompactError> {
        let rest = self.batch.keys().nth(2 * BATCH).copied();
        let rest = rest.map(|id| self.batch.split_off(&id)).unwrap_or_default();
        let mut batch = std::mem::replace(&mut self.batch, rest);
        batch.retain(|id, _| !self.unreadable.contains(id));
        let report = self.report.take();
        let done = compactor.run(batch, self.policy.live_percent_max).await?;
        self.report = report;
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
            &mut Cursor::Segments { after } => {
                let page = self.list(compactor, after).await?;
                if after == 0 {
                    self.report = Some(v1::Surveyed {
                        seq: page.seq,
                        live_percent_max: self.policy.live_percent_max,
                        ..v1::Surveyed::default()
                    });
                }
                self.begin_page(page);
            }
            Cursor::Sharing(sharing) => {
                let ids: Vec<u64> = sharing.page.segments.iter().map(|it| it.id).collect();
                let (extents, next) = find_page(session, &ids, sharing.from).await?;
                for (ino, extent) in extents {
                    if let Some(windows) = &mut self.windows {
                        let starts = self.policy.windows_with_small_parts(&extent);
                        windows.extend(starts.map(|start| (ino, start)));
                    }
                    let new = sharing.covered.add(&extent).into_iter();
                    let bytes: u64 = new.map(|range| range.end - range.start).sum();
                    *sharing
                        .live
                        .entry((extent.segment, extent.frame))
                        .or_default() += bytes;
                }
                self.windows.take_if(|it| it.len() > WINDOWS_MAX);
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
                self.read_files_from(next);
            }
            Cursor::Report => {
                if let Some(mut report) = self.report.clone() {
                    report.pending.extend(&self.unreadable);
                    if report.pending.len() <= PENDING_MAX {
                        match session.maintain(Ask::Surveyed(report)).await {
                            // A leader of an earlier release remembers no surveys.
                            Ok(_) | Err(ClientError::Verdict(FsError::Invalid)) => {}
                            Err(error) => return Err(error.into()),
                        }
                    }
                }
                self.cursor = Cursor::End;
            }
            Cursor::End => {}
        }
        Ok(())
    }

    async fn list(
        &self,
        compactor: &Compactor<'_>,
        after: u64,
    ) -> Result<v1::SegmentPage, CompactError> {
        let ask = Ask::ListSegments(v1::ListSegments {
            after,
            segments_max: BATCH as u32,
            live_percent_max: self.policy.live_percent_max,
        });
        match compactor.session.maintain(ask).await? {
            Answer::Segments(page) => Ok(page),
            _ => Err(CompactError::Answer),
        }
    }

    /// Continues with the first extent from `next` on that may be in a window to read.
    fn read_files_from(&mut self, next: Option<(u64, u64)>) {
        let from = next.and_then(|(ino, offset)| {
            let Some(windows) = &self.windows else {
                return next;
            };
            let unfinished = (ino, self.policy.window_start(offset));
            let &(wanted, start) = windows.range(unfinished..).next()?;
            // An extent that reaches into the window may begin so far before it.
            next.max(Some((wanted, start.saturating_sub(FRAME_BYTES_MAX))))
        });
        if from.is_none() {
            self.end_window();
        }
        self.cursor = from.map_or(Cursor::Report, |from| Cursor::Files { from });
    }

    fn begin_page(&mut self, page: v1::SegmentPage) {
        if !page.only_changed {
            self.windows = None;
        } else if let Some(report) = &mut self.report {
            report.only_changed = true;
        }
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
            if self.policy.is_worth_merging(live, frames) {
                self.small.push((id, live));
                // If it stays, it may be merged with segments that are written later.
                self.report.take_if(|it| it.pending.len() >= PENDING_MAX);
                if let Some(report) = &mut self.report {
                    report.pending.push(id);
                }
            }
        }
        let last = page.segments.last().filter(|_| !page.end);
        if last.is_none() || self.small.len() >= BATCH {
            let small = std::mem::take(&mut self.small);
            for id in to_merge(small) {
                self.batch.entry(id).or_insert(Reason::Fragment);
            }
        }
        match last {
            Some(last) => self.cursor = Cursor::Segments { after: last.id },
            None => self.read_files_from(Some((0, 0))),
        }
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
