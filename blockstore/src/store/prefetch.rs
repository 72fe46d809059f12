//! Runs read-ahead: admits requests within the budgets, and holds their data until it is read.
//!
//! Prefetched pages stay in the buffer that they arrived in, and readers find them as a fetch that
//! has finished. That saves a copy, and a large scan evicts no more of the memory tier than its
//! window needs: the two share one budget.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use heliofs_proto::ids::SegmentId;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::SegmentStore;
use super::fetch::{Reuse, Shared};
use super::flights::{Landing, Run};
use crate::cache::PageKey;
use crate::cache::disks::Disks;
use crate::read::allowance::Allowance;
use crate::read::shuffle::PIECE_BYTES;
use crate::read::span::{Span, spans, spans_ahead};
use crate::segment::layout::{FINE_PAGE_BYTES, PAGE_BYTES};
use crate::{FrameNumber, FrameRange, ReadAhead, StoreOptions};

/// Data that nobody has read this long after its arrival moves to the memory tier, so that readers
/// which have stopped do not keep the budget from others.
const HOLD_TIME: Duration = Duration::from_secs(2);

/// A window may be this multiple of the free budget. One reader then gets two thirds of the budget
/// and many get equal shares, without anybody counting them.
const SHARE_OF_FREE: u64 = 2;

/// A connection's buffers grow with the response, up to about this size.
const CONNECTION_BYTES_MAX: u64 = 1 << 20;

/// Threads that have the kernel load parts of cache files, each up to 4 MiB at a time.
const DISK_LOADS_MAX: usize = 8;

/// The patches of this much of a file are fetched together. Compaction merges them by segment size.
const PATCHES_AHEAD_BYTES: u64 = 4 << 20;

/// The read-ahead of one store.
#[derive(Debug)]
pub(super) struct Prefetcher {
    pub(super) bytes_max: u64,
    /// Fewer than the bucket's connections, so that a read that somebody waits for finds one free.
    connections: Semaphore,
    disk_loads: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// By their first page. They do not overlap.
    runs: BTreeMap<PageKey, Held>,
    /// The memory of `runs`, whether it has arrived or not.
    bytes: u64,
    /// The memory of the connections over which they arrive.
    connection_bytes: u64,
    allowance: Allowance,
    /// The first window of the next file. Files that are read to their end earn it.
    head_start: u64,
}

/// Pages that are fetched with one request, and have not all been read.
#[derive(Debug)]
struct Held {
    pages: Range<u32>,
    /// The bytes of the frame that were asked for.
    wanted: Range<u64>,
    read_bytes: u64,
    /// The furthest page that a read has reached.
    reached: u32,
    delivery: Delivery,
    all_read: Arc<Notify>,
}

/// A run's share of the budgets, which is returned on drop.
struct Reservation {
    prefetcher: Arc<Prefetcher>,
    first: PageKey,
    bytes: u64,
    /// While it is in flight: what [`Allowance::begin`] returned.
    alongside: Option<u64>,
    all_read: Arc<Notify>,
}

/// Where prefetched pages wait for their reader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Delivery {
    /// In their response, for up to [`HOLD_TIME`].
    Memory,
    /// The same, for a reader whose data the kernel then caches.
    Kernel,
    /// Only in the disk tier, because the read may be a long way off.
    Disk,
}

/// What [`Shared::request`] has begun to fetch.
#[derive(Clone, Copy)]
pub(super) struct Requested {
    pub(super) bytes: u64,
    /// The budgets allowed all of it.
    pub(super) is_complete: bool,
}

impl Requested {
    const ALL_CACHED: Self = Self {
        bytes: 0,
        is_complete: true,
    };
}

fn key_of(at: &FrameRange, page: u32) -> PageKey {
    PageKey {
        segment: at.segment,
        frame: at.frame,
        page,
    }
}

/// The bytes of `at` that are in `pages`, as offsets in the frame.
fn bytes_in(at: &FrameRange, pages: &Range<u32>) -> Range<u64> {
    let offset_of = |page: u32| u64::from(page) * PAGE_BYTES as u64;
    let end = u64::from(at.offset) + u64::from(at.length);
    u64::from(at.offset).max(offset_of(pages.start))..end.min(offset_of(pages.end))
}

impl State {
    /// The runs that have any of `pages` of the frame of `at`.
    fn overlapping(
        &mut self,
        at: &FrameRange,
        pages: Range<u32>,
    ) -> impl Iterator<Item = &mut Held> {
        let before_end = self.runs.range_mut(key_of(at, 0)..key_of(at, pages.end));
        let runs = before_end.rev().map(|(_, held)| held);
        runs.take_while(move |held| held.pages.end > pages.start)
    }
}

impl Prefetcher {
    pub(super) fn new(options: &StoreOptions) -> Self {
        let connections = options.downloads_max - options.downloads_max / 4;
        Self {
            bytes_max: options.prefetch_bytes_max,
            connections: Semaphore::new(connections.max(1)),
            disk_loads: Arc::new(Semaphore::new(DISK_LOADS_MAX)),
            state: Mutex::default(),
        }
    }

    /// The memory that read-ahead takes now.
    pub(super) fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    /// Whether half of the memory and of the link would be left beside a request of `bytes`.
    pub(super) fn can_spare(&self, bytes: u64, demanded: u64) -> bool {
        let state = self.state.lock();
        state.bytes + demanded + bytes <= self.bytes_max / 2 && state.allowance.can_spare(bytes)
    }

    /// Whether a run begins with this page.
    pub(super) fn begins_run(&self, key: &PageKey) -> bool {
        self.state.lock().runs.contains_key(key)
    }

    /// Whether the runs of a frame are all on their way into the kernel's page cache. It goes by
    /// frames, because the stored pages of an encoded one differ from the pages that are read.
    pub(super) fn feeds_kernel(&self, segment: SegmentId, frame: FrameNumber) -> bool {
        let key = |page: u32| PageKey {
            segment,
            frame,
            page,
        };
        let state = self.state.lock();
        let mut runs = state.runs.range(key(0)..=key(u32::MAX)).peekable();
        runs.peek().is_some() && runs.all(|(_, held)| held.delivery == Delivery::Kernel)
    }

    /// Counts a read that has finished, and releases the runs that it has used up.
    pub(super) fn note_read(&self, at: &FrameRange) {
        for held in self.state.lock().overlapping(at, at.pages()) {
            let read = bytes_in(at, &held.pages);
            held.read_bytes += read.end - read.start;
            held.reached = held.reached.max((read.end / PAGE_BYTES as u64) as u32);
            if held.read_bytes >= held.wanted.end - held.wanted.start {
                held.all_read.notify_one();
            }
        }
    }

    /// Counts ranges that were fetched along, and that nobody is going to read.
    fn skip(&self, gaps: &[FrameRange]) {
        for at in gaps {
            for held in self.state.lock().overlapping(at, at.pages()) {
                let skipped = bytes_in(at, &held.pages);
                held.read_bytes += skipped.end - skipped.start;
            }
        }
    }

    /// Keeps the runs that have parts of `at` until those parts are read, too.
    fn extend(&self, at: &FrameRange) {
        for held in self.state.lock().overlapping(at, at.pages()) {
            let more = bytes_in(at, &held.pages);
            held.wanted = held.wanted.start.min(more.start)..held.wanted.end.max(more.end);
        }
    }

    /// Reserves memory and link capacity for `pages`, which are part of `at`. Reads that wait and
    /// the disk tier's queue come first, and have `demanded` bytes of the budget.
    fn reserve(
        self: &Arc<Self>,
        at: &FrameRange,
        pages: Range<u32>,
        demanded: u64,
        delivery: Delivery,
    ) -> Option<Reservation> {
        let (first, bytes) = (key_of(at, pages.start), (pages.len() * PAGE_BYTES) as u64);
        let mut state = self.state.lock();
        // A run that is just being released may still have some of the pages.
        let is_taken = state.overlapping(at, pages.clone()).next().is_some();
        if is_taken || state.bytes + state.connection_bytes + demanded + bytes > self.bytes_max {
            return None;
        }
        let alongside = Some(state.allowance.begin(bytes)?);
        let all_read = Arc::new(Notify::new());
        let held = Held {
            wanted: bytes_in(at, &pages),
            read_bytes: 0,
            reached: pages.start,
            pages,
            delivery,
            all_read: Arc::clone(&all_read),
        };
        state.bytes += bytes;
        state.connection_bytes += bytes.min(CONNECTION_BYTES_MAX);
        state.runs.insert(first, held);
        Some(Reservation {
            prefetcher: Arc::clone(self),
            first,
            bytes,
            alongside,
            all_read,
        })
    }
}

impl Reservation {
    /// The request has ended. See [`Allowance::end`].
    fn arrived(&mut self, took: Option<Duration>) {
        if let Some(alongside) = self.alongside.take() {
            let mut state = self.prefetcher.state.lock();
            state.allowance.end(self.bytes, alongside, took);
            state.connection_bytes -= self.bytes.min(CONNECTION_BYTES_MAX);
        }
    }

    fn first_unread_page(&self) -> u32 {
        let state = self.prefetcher.state.lock();
        let held = state.runs.get(&self.first);
        held.map_or(self.first.page, |held| held.reached)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.arrived(None);
        let mut state = self.prefetcher.state.lock();
        state.runs.remove(&self.first);
        state.bytes -= self.bytes;
    }
}

impl SegmentStore {
    /// The largest window that a sequential reader should have now. It depends on how much of the
    /// read-ahead budget is free, and on how quickly recent requests have completed.
    pub fn read_ahead_bytes(&self) -> u64 {
        let prefetcher = &self.shared.prefetcher;
        let state = prefetcher.state.lock();
        let free = prefetcher.bytes_max - state.bytes;
        let share = free.saturating_mul(SHARE_OF_FREE).min(prefetcher.bytes_max);
        share.min(state.allowance.bytes())
    }

    /// Fetches ranges in the background. What exceeds the budget, or fails, is left to the read that needs it.
    pub fn prefetch(&self, ranges: Vec<FrameRange>) {
        for range in ranges {
            self.shared.prefetch(&range, Delivery::Memory);
        }
    }

    /// Comes before the reads of `ranges`, and begins one request for those that share a frame.
    #[doc(hidden)]
    pub fn join_reads(&self, ranges: &[FrameRange]) {
        for span in spans(ranges) {
            if span.is_joined && span.all.pages().len() > 1 {
                self.shared.prefetch(&span.all, Delivery::Memory);
                self.shared.prefetcher.skip(&span.gaps);
            }
        }
    }

    /// Reads ahead of a `read` of a file of `size` bytes, by at most `bytes_max`. `locate` gives the
    /// frames of a range of the file, or the offset from which its extents are unknown.
    ///
    /// Returns that offset, once, if read-ahead has stopped there.
    #[doc(hidden)]
    pub fn read_ahead(
        &self,
        window: &mut ReadAhead,
        (read, size): (Range<u64>, u64),
        bytes_max: u64,
        mut locate: impl FnMut(Range<u64>) -> Result<Vec<FrameRange>, u64>,
    ) -> Option<u64> {
        let state = &self.shared.prefetcher.state;
        let nearby = self.shared.nearby.as_ref();
        let is_proxied = nearby.is_some_and(|nearby| nearby.is_there());
        state.lock().allowance.set_proxied(is_proxied);
        if window.is_new() && read.start == 0 && read.end < size {
            // Each file spends most of it, so a program that only reads headers soon wastes nothing.
            let head_start = &mut state.lock().head_start;
            window.set_head_start(*head_start);
            *head_start /= 4;
        }
        window.limit(self.read_ahead_bytes().min(bytes_max));
        let ahead = window.read(read.start, read.end - read.start, size);
        if read.start > 0 && read.end == size && window.current_span() == (0..size) {
            let head_start = &mut state.lock().head_start;
            *head_start = (*head_start).max(size.saturating_mul(2)).min(bytes_max);
        }
        let delivery = match window.feeds_kernel {
            true => Delivery::Kernel,
            false => Delivery::Memory,
        };
        for range in ahead {
            let (mut known, unknown_from) = match locate(range.clone()) {
                Ok(frames) => (frames, None),
                Err(from) if from <= range.start => (Vec::new(), Some(range.start)),
                Err(from) => (locate(range.start..from).unwrap_or_default(), Some(from)),
            };
            if let Some(first) = known.first_mut().filter(|_| range.start == read.end) {
                // The read fetches its last page itself, which may bring neighbouring files along.
                let rest = first.offset.next_multiple_of(PAGE_BYTES as u32) - first.offset;
                let rest = rest.min(first.length);
                (first.offset, first.length) = (first.offset + rest, first.length - rest);
            }
            let further = range.end..range.end + PATCHES_AHEAD_BYTES.min(bytes_max);
            let later = || locate(further).unwrap_or_default();
            for Span {
                all: frame, gaps, ..
            } in &spans_ahead(known, later)
            {
                let requested = self.shared.prefetch(frame, delivery);
                self.shared.prefetcher.skip(gaps);
                if requested.bytes > 0 && !self.shared.may_be_on_disk(frame) {
                    window.shuffle.earn(requested.bytes);
                }
                if !requested.is_complete {
                    window.retract(range.start);
                    return None;
                }
            }
            if let Some(from) = unknown_from {
                window.retract(from);
                return window.note_unknown(from).then_some(from);
            }
        }
        if bytes_max < PIECE_BYTES {
            return None;
        }
        let unknown_from = self.shared.sweep(&mut window.shuffle, locate);
        unknown_from.filter(|from| window.note_unknown(*from))
    }

    /// Adjusts `window` because the read at `offset`, which begins with `at`, has to wait.
    #[doc(hidden)]
    pub fn note_wait(&self, window: &mut ReadAhead, offset: u64, at: &FrameRange) {
        let shared = &self.shared;
        let mut state = shared.prefetcher.state.lock();
        let is_held = state.overlapping(at, at.pages()).next().is_some();
        drop(state);
        window.waited(offset, is_held || shared.is_on_disk(at));
    }
}

impl Shared {
    /// Whether the disk tier has `at`. Until a frame's encoding is known, it is taken for plain.
    pub(super) fn is_on_disk(&self, at: &FrameRange) -> bool {
        let guess = |disk: &Arc<Disks>| disk.has_all(at.segment, at.frame, at.pages());
        let known = self.disk_has(at.segment, at.frame, at.pages());
        known.unwrap_or_else(|| self.disk.as_ref().is_some_and(guess))
    }

    /// Like [`Self::is_on_disk`], but a doubt counts as yes. The stored pages of an encoded frame
    /// are smaller and may be compressed, so any up to there may do.
    fn may_be_on_disk(&self, at: &FrameRange) -> bool {
        let stored_end = (at.pages().end + 1) * (PAGE_BYTES / FINE_PAGE_BYTES) as u32;
        let guess = |disk: &Arc<Disks>| disk.may_have(at.segment, at.frame, 0..stored_end);
        let known = self.disk_has(at.segment, at.frame, at.pages());
        known.unwrap_or_else(|| self.disk.as_ref().is_some_and(guess))
    }

    pub(super) fn pages_not_in_memory(&self, at: &FrameRange) -> Vec<u32> {
        let is_in_memory = |page: &u32| {
            let memory = self.memory.as_ref();
            memory.is_some_and(|memory| memory.contains(&key_of(at, *page)))
        };
        at.pages().filter(|page| !is_in_memory(page)).collect()
    }

    /// The memory of the reads that wait and of the disk tier's queue.
    pub(super) fn demanded_bytes(&self) -> u64 {
        self.responses.bytes() + self.queued_for_disk()
    }

    /// Begins to fetch what is neither cached nor in flight. The fetches are registered when it
    /// returns, so a read that follows shares them.
    fn prefetch(self: &Arc<Self>, at: &FrameRange, delivery: Delivery) -> Requested {
        let missing = self.pages_not_in_memory(at);
        if missing.is_empty() {
            return Requested::ALL_CACHED;
        }
        // Decompression is slow enough to be done ahead, on several threads.
        if let Some(disk) = self.disk_for_direct_reads(at.segment)
            && let Some(head) = self.known_head(at.segment, at.frame)
            && let Some(stored) = head.stored_pages(at.pages())
            && !head.is_compressed()
            && disk.has_all(at.segment, at.frame, stored.clone())
        {
            // Reads take it straight from the kernel's page cache, which needs none of our memory.
            if disk.is_cached(at.segment, at.frame, stored.clone()) {
                return Requested::ALL_CACHED;
            }
            let Ok(turn) = Arc::clone(&self.prefetcher.disk_loads).try_acquire_owned() else {
                // Small extents are not worth another attempt.
                return Requested {
                    is_complete: (at.length as usize) < PAGE_BYTES,
                    ..Requested::ALL_CACHED
                };
            };
            let (disk, at) = (Arc::clone(disk), *at);
            let load = move || {
                disk.load_pages(at.segment, at.frame, stored, head.page_bytes());
                drop(turn);
            };
            self.runtime.spawn_blocking(load);
            return Requested::ALL_CACHED;
        }
        self.prefetcher.extend(at);
        self.request(at, missing, delivery)
    }

    /// Begins to fetch those of the `missing` pages of `at` that are not in flight.
    pub(super) fn request(
        self: &Arc<Self>,
        at: &FrameRange,
        missing: Vec<u32>,
        delivery: Delivery,
    ) -> Requested {
        let (metrics, is_local) = (self.bucket.metrics(), self.is_on_disk(at));
        let (mut requested, mut tasks) = (Requested::ALL_CACHED, Vec::new());
        let mut table = self.flights.lock();
        let absent = |page: &u32| !table.contains_key(&key_of(at, *page));
        for pages in super::fetch::runs_of(missing.into_iter().filter(absent)) {
            let bytes = (pages.len() * PAGE_BYTES) as u64;
            let demanded = self.demanded_bytes();
            let Some(reservation) = self
                .prefetcher
                .reserve(at, pages.clone(), demanded, delivery)
            else {
                metrics.prefetch_skipped_bytes.inc_by(bytes);
                requested.is_complete = false;
                continue;
            };
            metrics.prefetched_bytes.inc_by(bytes);
            requested.bytes += bytes;
            let (landing, _) = Landing::register(
                &self.flights,
                &mut table,
                at.segment,
                at.frame,
                pages.clone(),
            );
            let task =
                Arc::clone(self).fetch_and_hold(pages, (is_local, delivery), landing, reservation);
            tasks.push(task);
        }
        // A runtime that is shutting down drops a task at once, and its landing needs the lock.
        drop(table);
        for task in tasks {
            self.runtime.spawn(task);
        }
        self.share_memory();
        requested
    }

    async fn fetch_and_hold(
        self: Arc<Self>,
        pages: Range<u32>,
        (is_local, delivery): (bool, Delivery),
        mut landing: Landing,
        mut reservation: Reservation,
    ) {
        let PageKey { segment, frame, .. } = reservation.first;
        let begun = Instant::now();
        let key = self.bucket.key(&segment.object_name());
        // Readers join this fetch, so it must not wait for longer than their own would.
        let connections = &self.prefetcher.connections;
        let run = match self.bucket.turn("get", &key, connections).await {
            Ok(_connection) => {
                self.fetch(segment, frame, pages.clone(), Reuse::Unlikely)
                    .await
            }
            Err(error) => Run::failed(&pages, error),
        };
        let error = run.pages.iter().find_map(|page| page.clone().err());
        reservation.arrived((error.is_none() && !is_local).then(|| begun.elapsed()));
        let run = landing.land(run);
        // Readers find the pages in the landing until the disk tier has them.
        if delivery == Delivery::Disk
            && error.is_none()
            && tokio::time::timeout(HOLD_TIME, self.flush_disk())
                .await
                .is_err()
        {
            tracing::trace!(
                segment = segment.0,
                "prefetched data was not cached in time"
            );
        }
        // The task must not keep a store open that its owner has dropped.
        let shared = Arc::downgrade(&self);
        drop(self);
        if let Some(error) = &error {
            tracing::debug!(segment = segment.0, %error, "read-ahead failed; the read itself will retry");
        } else if delivery != Delivery::Disk
            && tokio::time::timeout(HOLD_TIME, reservation.all_read.notified())
                .await
                .is_err()
        {
            tracing::trace!(segment = segment.0, "prefetched data was not read in time");
        }
        let Some(shared) = shared.upgrade() else {
            return;
        };
        // With a disk tier, a second read finds the pages there.
        let keep_from = match shared.caches_on_disk(segment) {
            true if delivery == Delivery::Disk => pages.end,
            true => reservation.first_unread_page(),
            false => pages.start,
        };
        drop(reservation);
        shared.share_memory();
        for page in keep_from..pages.end {
            if let Some(Ok(data)) = run.page(page) {
                shared.remember(segment, frame, page, data, true);
            }
        }
    }
}
