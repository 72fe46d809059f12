//! Finds out how a frame is encoded, which tells where its data is among its stored pages.

use std::num::NonZeroUsize;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::future::{Either, maybe_done, select};
use heliofs_proto::ids::SegmentId;
use lru::LruCache;
use parking_lot::Mutex;

use super::fetch::Shared;
use super::nearby::Part;
use super::stored::{Front, Missed, PageLength, Stored};
use crate::segment::codec::FrameHead;
use crate::segment::layout::{FINE_PAGE_BYTES, PAGE_BYTES};
use crate::segment::page::{Compression, Page, PageIdentity, take_pages};
use crate::{FrameNumber, FrameRange, Kind, StoreError};

/// Heads of encoded frames kept in memory; 64 of their blocks take 320 bytes.
const HEADS_MAX: NonZeroUsize = NonZeroUsize::new(8192).expect("the number is not 0");

/// Readers of a frame whose head is unknown take turns at one of so many locks. They hold it for a
/// round trip, so there are far more locks than downloads.
const TURNS: u64 = 1024;

/// How a frame is encoded.
#[derive(Clone, Debug)]
pub(super) enum Head {
    /// Stored as it is.
    Plain,
    Encoded(Arc<FrameHead>),
}

impl Head {
    /// The stored pages that hold `pages` of data. `None` if the frame is known to end before them.
    pub(super) fn stored_pages(&self, pages: Range<u32>) -> Option<Range<u32>> {
        match self {
            Self::Plain => Some(pages),
            Self::Encoded(head) => (pages.end <= head.blocks()).then(|| head.stored_pages(pages)),
        }
    }

    pub(super) fn page_bytes(&self) -> usize {
        match self {
            Self::Plain => PAGE_BYTES,
            Self::Encoded(head) => head.page_bytes(),
        }
    }

    pub(super) fn is_compressed(&self) -> bool {
        matches!(self, Self::Encoded(head) if head.codec().compression != Compression::None)
    }
}

/// The heads of frames with more than one stored page, in volumes with a codec.
#[derive(Debug)]
pub(super) struct Heads {
    known: Mutex<LruCache<(SegmentId, FrameNumber), Head>>,
    turns: Vec<tokio::sync::Mutex<()>>,
    /// Whether the frame that was read last had the codec that this store writes.
    predicts: AtomicBool,
}

impl Heads {
    pub(super) fn new() -> Self {
        Self {
            known: Mutex::new(LruCache::new(HEADS_MAX)),
            turns: (0..TURNS).map(|_| tokio::sync::Mutex::new(())).collect(),
            predicts: AtomicBool::new(true),
        }
    }

    fn get(&self, segment: SegmentId, frame: FrameNumber) -> Option<Head> {
        self.known.lock().get(&(segment, frame)).cloned()
    }

    fn put(&self, segment: SegmentId, frame: FrameNumber, head: Head) {
        self.known.lock().put((segment, frame), head);
    }

    async fn turn(&self, segment: SegmentId, frame: FrameNumber) -> impl Drop {
        // The frames of a large file all have the same number, each in a segment of its own.
        let turn = segment.0.wrapping_add(frame.0.into()) % TURNS;
        self.turns[turn as usize].lock().await
    }
}

impl Shared {
    /// How a frame is encoded, as far as that is known without reading it.
    pub(super) fn known_head(&self, segment: SegmentId, frame: FrameNumber) -> Option<Head> {
        match self.is_plain() {
            true => Some(Head::Plain),
            false => self.heads.get(segment, frame),
        }
    }

    /// Like [`Self::find_head`]. If the place of `wanted` can be predicted, its stored pages are
    /// downloaded beside the head, which saves a round trip.
    pub(super) async fn head_and_pages(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: &Range<u32>,
    ) -> Result<(Head, Vec<(u32, Stored)>), StoreError> {
        let predicted = self.worth_predicting(segment, frame, wanted);
        let mut early = pin!(maybe_done(async {
            let pages = predicted?;
            let range = Part::Range(frame.byte_range(pages.clone(), FINE_PAGE_BYTES));
            Some((pages, self.part(segment, range, 0).await))
        }));
        let mut finding = pin!(self.find_head(segment, frame, wanted));
        let (head, mut stored) = match select(finding.as_mut(), early.as_mut()).await {
            Either::Left((found, _)) => found?,
            Either::Right(((), finding)) => finding.await?,
        };
        // A frame from an earlier release or setting is elsewhere. Its read must not wait for a
        // range that no cache has.
        let as_predicted = match &head {
            Head::Encoded(head) => Some(head).filter(|it| it.codec() == self.encoder.codec()),
            Head::Plain => None,
        };
        self.heads
            .predicts
            .store(as_predicted.is_some(), Ordering::Relaxed);
        let Some(origin) = as_predicted.map(|head| head.identity()) else {
            return Ok((head, stored));
        };
        early.as_mut().await;
        if let Some((pages, came)) = early.take_output().flatten() {
            stored.extend(self.accept_predicted((segment, frame), origin, pages, &came?.0));
        }
        Ok((head, stored))
    }

    /// Verifies and caches predicted `pages`. Damage is left to the ordinary download to report.
    fn accept_predicted(
        &self,
        (segment, frame): (SegmentId, FrameNumber),
        origin: PageIdentity,
        pages: Range<u32>,
        bytes: &Bytes,
    ) -> Vec<(u32, Stored)> {
        let Ok(found) = take_pages(&mut bytes.clone(), &origin, pages.start, pages.len() as u32)
        else {
            return Vec::new();
        };
        self.bucket.metrics().misses.inc_by(found.len() as u64);
        let came = pages.start..pages.start + found.len() as u32;
        let frame_is = found.first().map(|page| (page.codec, page.frame_bytes));
        self.keep_on_disk(segment, frame, came.clone(), origin, bytes, frame_is);
        came.zip(found.into_iter().map(Ok)).collect()
    }

    /// The likely stored pages of `wanted`, if the head would otherwise cost a round trip.
    fn worth_predicting(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: &Range<u32>,
    ) -> Option<Range<u32>> {
        let pages = self.encoder.predict_pages(wanted.clone())?;
        let disk = self.disk.as_ref();
        // A read that the disk tier can serve must not depend on the bucket.
        let is_needless = wanted.start == 0
            || !self.heads.predicts.load(Ordering::Relaxed)
            || self.heads.get(segment, frame).is_some()
            || disk.is_some_and(|disk| disk.may_have(segment, frame, 0..pages.end));
        (!is_needless).then_some(pages)
    }

    /// How a frame is encoded, and the stored pages that had to be fetched to learn it.
    async fn find_head(
        self: &Arc<Self>,
        segment: SegmentId,
        frame: FrameNumber,
        wanted: &Range<u32>,
    ) -> Result<(Head, Vec<(u32, Stored)>), StoreError> {
        let known = || self.heads.get(segment, frame);
        if let Some(head) = known() {
            return Ok((head, Vec::new()));
        }
        // A frame that is read in the middle: its first page is needed first, by all who read it now.
        let mixed = self.mixed.load(Ordering::Relaxed);
        let _turn = match !mixed || wanted.start == 0 {
            true => None,
            false => Some(self.heads.turn(segment, frame).await),
        };
        if let Some(head) = known() {
            return Ok((head, Vec::new()));
        }
        let front = match mixed && wanted.start > 0 {
            true => self.front(segment, frame).await?,
            false => Front::Untold,
        };
        let likely_plain = match front {
            Front::Encoded(head) => {
                let head = Head::Encoded(head);
                self.heads.put(segment, frame, head.clone());
                return Ok((head, Vec::new()));
            }
            Front::Plain => true,
            Front::Untold => !mixed,
        };
        let mut stored: Vec<(u32, Stored)> = match (likely_plain, wanted.start) {
            (true, _) => {
                let length = PageLength::Guess(PAGE_BYTES);
                let fetched = self.stored_pages(segment, frame, wanted.clone(), length);
                wanted.clone().zip(fetched.await).collect()
            }
            // No longer than its data, but for the prelude: what is asked for, if it begins at the front, is there too.
            (false, 0) => self.front_pages(segment, frame, wanted.end).await,
            (false, _) => self.front_pages(segment, frame, 1).await,
        };
        let codec = |stored: &[(u32, Stored)]| {
            stored
                .iter()
                .find_map(|(_, page)| page.as_ref().ok().map(|page| page.codec))
        };
        if codec(&stored).is_none() && likely_plain && wanted.start > 0 {
            // Nothing of it is there: perhaps it is encoded and ends before. Another mount may write with a codec by now.
            stored.extend(self.front_pages(segment, frame, 1).await);
        }
        if codec(&stored).is_none() {
            // How long the pages are was a guess: what is wrong is found out again by who wants to know it of a certain page.
            let corrupt = |error: &StoreError| error.kind() == Kind::Corrupt;
            stored
                .retain(|(_, page)| !matches!(page, Err(Missed::Failed(error)) if corrupt(error)));
        }
        if codec(&stored).is_none_or(|codec| codec.is_plain()) {
            let several = |page: &Page| page.frame_bytes as usize > page.codec.page_bytes();
            if mixed && stored.iter().flat_map(|(_, page)| page).any(several) {
                self.heads.put(segment, frame, Head::Plain);
            }
            return Ok((Head::Plain, stored));
        }
        self.mixed.store(true, Ordering::Relaxed);
        if likely_plain && wanted.start > 0 {
            // The guess looked for these pages in the wrong place, so its errors mean nothing.
            stored.retain(|(page, found)| *page == 0 || found.is_ok());
        }
        if !stored.iter().any(|(page, _)| *page == 0) {
            stored.extend(self.front_pages(segment, frame, 1).await);
        }
        let at = FrameRange {
            segment,
            frame,
            offset: 0,
            length: 0,
        };
        let front = match stored.iter().find(|(page, _)| *page == 0) {
            Some((_, Ok(page))) => page,
            Some((_, Err(Missed::Failed(error)))) => return Err(error.clone()),
            Some((_, Err(Missed::Beyond))) | None => {
                return Err(self.corrupt(&at, 0, "the frame has no first page".to_owned()));
            }
        };
        let head = Head::Encoded(Arc::new(self.parse_head(segment, frame, front)?));
        if front.frame_bytes as usize > front.codec.page_bytes() {
            self.heads.put(segment, frame, head.clone());
        }
        Ok((head, stored))
    }

    /// What the first page of an encoded frame says.
    pub(super) fn parse_head(
        &self,
        segment: SegmentId,
        frame: FrameNumber,
        page: &Page,
    ) -> Result<FrameHead, StoreError> {
        let key = self.encoder.key.as_deref();
        FrameHead::parse(&page.data, page.identity, page.codec, page.frame_bytes, key)
            .map_err(|fault| self.undecodable(segment, frame, 0, &fault))
    }
}
