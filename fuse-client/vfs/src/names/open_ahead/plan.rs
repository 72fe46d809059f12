//! Predicts which files a program opens next: the rest of a listing, then the later listings. Pure.
//!
//! A *miss* is an open of a listed file without a lease, and a *hit* is an open under a lease that
//! was requested here. A few misses start a batch of requests, and so does every fourth hit.
//! Without hits, each batch takes four times as many misses as the one before.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::cache::waste::Waste;

/// Requests that begin together, so that they share a task and a frame.
const BATCH: usize = 16;

/// A program that looks at one or two files causes no requests.
const MISSES_TO_BEGIN: usize = 3;
const BACKOFF: usize = 4;

/// The requests grow fourfold with each round trip.
const HITS_PER_BATCH: usize = BATCH / 4;

/// Requested files that have not been opened yet.
const AHEAD_MAX: usize = 128;

/// Unused leases that may be given up on to make space for new requests, and how many of those a
/// hit makes up for. A writer has to recall each of them.
const WASTED_MAX: usize = 128;
const WASTED_PER_HIT: usize = 2;

/// The prediction begins again after this long without a request.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Bounds of the remembered listings. The session keeps about as many leases.
const FILES_MAX: usize = 100_000;
const PAGES_MAX: usize = 256;

/// This bounds the CPU time of an open whose siblings all have their leases.
const EXAMINED_MAX: usize = 256;

/// Replaces a file that was opened or requested. No inode has this number.
const TAKEN: u64 = 0;

/// A file whose lease to request now.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) ino: u64,
    /// The caller cancels it when the request has ended.
    pub(super) done: CancellationToken,
}

struct Page {
    directory: u64,
    after: u64,
    files: Vec<u64>,
}

/// It goes once around a page, because a program may sort the names, and then to the next page.
#[derive(Default)]
struct Cursor {
    page: usize,
    start: usize,
    passed: usize,
}

/// How well the prediction has worked since the last pause.
struct Run {
    /// When it began, or last made a request.
    active: Option<Instant>,
    /// Oldest first.
    ahead: VecDeque<Request>,
    /// Since the last batch.
    hits: usize,
    /// Since the last hit.
    misses: usize,
    misses_for_batch: usize,
    wasted: Waste,
}

impl Default for Run {
    fn default() -> Self {
        Self {
            active: None,
            ahead: VecDeque::new(),
            hits: 0,
            misses: 0,
            misses_for_batch: MISSES_TO_BEGIN,
            wasted: Waste::new(WASTED_MAX, WASTED_PER_HIT),
        }
    }
}

/// See the module.
#[derive(Default)]
pub(in crate::names) struct Plan {
    /// In the order in which they were first listed.
    pages: VecDeque<Page>,
    /// In all pages.
    files: usize,
    cursor: Cursor,
    last_miss: u64,
    run: Run,
}

impl Plan {
    /// The page of `directory` that follows the cookie `after` has these files.
    pub(super) fn listed(&mut self, directory: u64, after: u64, files: Vec<u64>) {
        self.files += files.len();
        let is_same = |it: &&mut Page| (it.directory, it.after) == (directory, after);
        if let Some(known) = self.pages.iter_mut().find(is_same) {
            self.files -= std::mem::replace(&mut known.files, files).len();
        } else if !files.is_empty() {
            self.pages.push_back(Page {
                directory,
                after,
                files,
            });
        }
        while (self.files > FILES_MAX || self.pages.len() > PAGES_MAX)
            && let Some(oldest) = self.pages.pop_front()
        {
            self.files -= oldest.files.len();
            match self.cursor.page.checked_sub(1) {
                Some(page) => self.cursor.page = page,
                None => self.cursor = Cursor::default(),
            }
        }
    }

    /// The end of the request for `ino`, if it was requested and has not been opened since.
    pub(super) fn requested(&self, ino: u64) -> Option<CancellationToken> {
        let request = self.run.ahead.iter().find(|it| it.ino == ino);
        request.map(|it| it.done.clone())
    }

    /// A program has opened `ino` under a lease. Returns the wanted files to request now.
    pub(super) fn hit(
        &mut self,
        ino: u64,
        now: Instant,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Vec<Request> {
        let run = &mut self.run;
        let Some(skipped) = run.ahead.iter().position(|it| it.ino == ino) else {
            return Vec::new();
        };
        run.ahead.remove(skipped);
        run.wasted.hit();
        (run.misses, run.misses_for_batch) = (0, 1);
        run.hits += 1;
        if run.hits < HITS_PER_BATCH {
            return Vec::new();
        }
        self.batch(skipped, now, is_wanted)
    }

    /// A program opens `ino` in `directory` without a lease. Returns the wanted files to request now.
    pub(super) fn missed(
        &mut self,
        directory: u64,
        ino: u64,
        now: Instant,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Vec<Request> {
        if self.run.active.is_none_or(|it| now > it + PAUSE_MAX) {
            self.run = Run {
                active: Some(now),
                ..Run::default()
            };
        }
        self.run.ahead.retain(|it| it.ino != ino);
        // A file that keeps changing says nothing about its siblings.
        if std::mem::replace(&mut self.last_miss, ino) == ino {
            return Vec::new();
        }
        let pages = self.pages.iter().enumerate();
        let found = pages
            .filter(|(_, it)| it.directory == directory)
            .find_map(|(page, it)| Some((page, it.files.iter().position(|it| *it == ino)?)));
        let Some((page, start)) = found else {
            return Vec::new();
        };
        self.pages[page].files[start] = TAKEN;
        self.cursor = Cursor {
            page,
            start,
            passed: 0,
        };
        self.run.misses += 1;
        if self.run.misses < self.run.misses_for_batch {
            return Vec::new();
        }
        self.run.misses_for_batch *= BACKOFF;
        self.batch(self.run.ahead.len(), now, is_wanted)
    }

    /// Requests the next files. It may give up on the `skipped` oldest requests to make space.
    fn batch(
        &mut self,
        skipped: usize,
        now: Instant,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Vec<Request> {
        let (run, cursor, mut batch) = (&mut self.run, &mut self.cursor, Vec::new());
        let excess = (run.ahead.len() + BATCH).saturating_sub(AHEAD_MAX);
        if excess > skipped || !run.wasted.allows(excess) {
            return batch;
        }
        run.ahead.drain(..excess);
        run.wasted.add(excess);
        run.hits = 0;
        for _ in 0..EXAMINED_MAX {
            let Some(Page { files, .. }) = self.pages.get_mut(cursor.page) else {
                break;
            };
            if cursor.passed >= files.len() {
                *cursor = Cursor {
                    page: cursor.page + 1,
                    ..Cursor::default()
                };
                continue;
            }
            let index = (cursor.start + cursor.passed) % files.len();
            let ino = files[index];
            cursor.passed += 1;
            if ino == TAKEN || run.ahead.iter().any(|it| it.ino == ino) || !is_wanted(ino) {
                continue;
            }
            files[index] = TAKEN;
            let request = Request {
                ino,
                done: CancellationToken::new(),
            };
            run.active = Some(now);
            run.ahead.push_back(request.clone());
            batch.push(request);
            if batch.len() == BATCH {
                break;
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests;
