//! Lists directories ahead of a program that walks a tree, such as `find`, `du` or `rsync`.
//!
//! The listings wait under their read leases. A directory that the program enters as predicted
//! earns two more, and each further one in a row earns twice as many, up to eight. A program
//! that only looks into a subdirectory causes few listings, and a walk has many in a round trip.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::{self, FileKind};
use lru::LruCache;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Names;
use super::dir::PAGE_MIN;
use crate::errno::FsResult;

/// Directories that are listed ahead and have not been entered yet.
const AHEAD_MAX: usize = 64;

/// The listings that one correct prediction earns.
const EARNED_MAX: usize = 8;

/// Directories that wait to be listed ahead. A walk reaches the others late anyway.
const WAITING_MAX: usize = 4096;

/// After such a pause a walk is over, and its directories may have been delegated to a writer.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// After this many correct predictions, listing ahead also recalls the delegations of the entries,
/// as the program's own listing is about to. Shorter walks leave writers alone.
const FOLLOWED_TO_RECALL: u32 = 3;

/// Only so many of the listings that begin together recall, since the walk may stop any time.
const RECALLED_MAX: usize = 2;

/// In a long walk, this many subdirectories of a directory that was listed ahead are listed too.
/// The program enters the first one right after their parent, and would wait for it.
const GUESSES_PER_LISTING: usize = 2;

/// Why a directory is listed ahead.
#[derive(Clone, Copy)]
enum Reason {
    /// The program has seen it in a listing.
    Seen { recalls: bool },
    /// The program may skip its parent, so nothing is recalled and nothing below it is listed.
    Guessed,
}

/// Predicts which directories are listed next: depth first, in the order of the listings. Pure.
pub(super) struct Walk {
    /// The next one is last.
    waiting: Vec<u64>,
    /// With the end of each one's request. Those that the program skips make room in the end.
    ahead: LruCache<u64, CancellationToken>,
    /// The same for those that were listed before the program saw them.
    guessed: LruCache<u64, CancellationToken>,
    last: Option<Instant>,
    /// Directories that were entered as predicted, in a row.
    followed: u32,
}

impl Default for Walk {
    fn default() -> Self {
        let remembered = NonZeroUsize::new(2 * AHEAD_MAX).expect("the number is not 0");
        Self {
            waiting: Vec::new(),
            ahead: LruCache::new(remembered),
            guessed: LruCache::new(remembered),
            last: None,
            followed: 0,
        }
    }
}

impl Walk {
    /// A program begins to list `ino`. Returns `None` if that was not predicted. Otherwise returns
    /// the end of the request that lists it ahead, and how many more listings it has earned.
    fn enter(&mut self, ino: u64, now: Instant) -> Option<(CancellationToken, usize)> {
        let last = self.last.replace(now);
        if last.is_some_and(|last| now > last + PAUSE_MAX) {
            self.waiting.clear();
            self.ahead.clear();
            self.guessed.clear();
        }
        let guessed = self.guessed.pop(&ino);
        // One listing is always earned, so that those which the program skips are pushed out. A
        // guess has had its own.
        let earned_min = usize::from(guessed.is_none());
        let predicted = guessed.or_else(|| self.ahead.pop(&ino)).or_else(|| {
            let at = self.waiting.iter().rposition(|it| *it == ino)?;
            self.waiting.remove(at);
            let done = CancellationToken::new();
            done.cancel();
            Some(done)
        });
        self.followed = match predicted {
            Some(_) => self.followed.saturating_add(1),
            None => 0,
        };
        let room = AHEAD_MAX.saturating_sub(self.ahead.len());
        let earned = 2_usize.saturating_pow(self.followed).min(EARNED_MAX);
        Some((predicted?, earned.min(room).max(earned_min)))
    }

    /// The program has been given these subdirectories.
    fn found(&mut self, mut directories: Vec<u64>) {
        directories.retain(|ino| !self.guessed.contains(ino));
        self.waiting.extend(directories.into_iter().rev());
        let excess = self.waiting.len().saturating_sub(WAITING_MAX);
        self.waiting.drain(..excess);
    }

    /// Takes the directories to list now that a prediction has come true.
    fn next(&mut self, earned: usize) -> Vec<(u64, CancellationToken)> {
        let rest = self.waiting.len().saturating_sub(earned);
        let begin = |ino| {
            let done = CancellationToken::new();
            self.ahead.put(ino, done.clone());
            (ino, done)
        };
        self.waiting.drain(rest..).rev().map(begin).collect()
    }

    /// Takes those to list now of the subdirectories in a listing that was made ahead.
    fn guess(&mut self, mut directories: Vec<u64>) -> Vec<(u64, CancellationToken)> {
        if self.followed < FOLLOWED_TO_RECALL {
            return Vec::new();
        }
        directories.truncate(GUESSES_PER_LISTING);
        let begin = |ino| {
            let done = CancellationToken::new();
            self.guessed.put(ino, done.clone());
            (ino, done)
        };
        directories.into_iter().map(begin).collect()
    }
}

impl Names {
    /// A program begins to list `ino`. Returns how many listings ahead that earns, after a listing
    /// of it that is under way has arrived.
    pub(super) async fn enter_directory(&self, ino: u64) -> usize {
        let Some((listed, earned)) = self.walk.lock().enter(ino, Instant::now()) else {
            return 0;
        };
        listed.cancelled().await;
        earned
    }

    /// Notes the subdirectories in a page that a program is given, and lists `earned` ahead.
    pub(super) fn list_ahead(self: &Arc<Self>, page: &v1::DirPage, earned: usize) {
        let directories = self.subdirectories(page);
        let mut walk = self.walk.lock();
        walk.found(directories);
        let recalls = walk.followed >= FOLLOWED_TO_RECALL;
        let mut nearest = walk.next(earned);
        let further = nearest.split_off(nearest.len().min(RECALLED_MAX));
        self.begin_listings(nearest, Reason::Seen { recalls });
        self.begin_listings(further, Reason::Seen { recalls: false });
    }

    /// The directories in a page that nobody has a delegation of.
    fn subdirectories(&self, page: &v1::DirPage) -> Vec<u64> {
        // An entry has attributes only if no other mount has its delegation, whatever `held` says.
        let session = self.cx.session();
        let is_free = |attr: &v1::Attr| {
            attr.kind() == FileKind::Directory && !session.holds_directory(Ino(attr.ino))
        };
        let attrs = page.entries.iter().filter_map(|entry| entry.attr);
        attrs.filter(is_free).map(|attr| attr.ino).collect()
    }

    fn begin_listings(self: &Arc<Self>, listings: Vec<(u64, CancellationToken)>, reason: Reason) {
        for (ino, done) in listings {
            let (names, done) = (self.clone(), done.drop_guard());
            self.cx.spawn_until_stop(async move {
                // The program meets the same error if it lists the directory.
                if let Err(error) = names.lease_listing(ino, reason, done).await {
                    tracing::debug!(ino, ?error, "cannot list a directory ahead");
                }
            });
        }
    }

    async fn lease_listing(
        self: &Arc<Self>,
        ino: u64,
        reason: Reason,
        done: DropGuard,
    ) -> FsResult<()> {
        let (generation, session) = (self.cx.generation(), self.cx.session());
        if session.list_leased(Ino(ino), 0, 1).is_some() {
            return Ok(());
        }
        let (mut page, at) = session.list_and_lease(Ino(ino), 0, PAGE_MIN, true).await?;
        self.cx.keep_page(generation, ino, &page, at);
        let Reason::Seen { recalls } = reason else {
            return Ok(());
        };
        let directories = self.subdirectories(&page);
        let guessed = self.walk.lock().guess(directories);
        self.begin_listings(guessed, Reason::Guessed);
        // A program that only needs the names must not wait for a slow writer.
        drop(done);
        if recalls && page.entries.iter().any(|entry| entry.attr.is_none()) {
            self.ask_writers(&mut page).await?;
            self.cx.keep_page(generation, ino, &page, at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Enters a directory that has `subdirectories`, and returns what is listed ahead then.
    fn visit(walk: &mut Walk, (ino, now): (u64, Instant), subdirectories: &[u64]) -> Vec<u64> {
        let earned = walk.enter(ino, now).map_or(0, |(_, earned)| earned);
        walk.found(subdirectories.to_vec());
        walk.next(earned).into_iter().map(|(ino, _)| ino).collect()
    }

    #[test]
    fn a_walk_is_predicted_depth_first_and_ends_with_a_pause() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        assert!(visit(&mut walk, (1, now), &[2, 3, 4, 5]).is_empty());
        assert_eq!(visit(&mut walk, (2, now), &[20]), [20, 3]);
        assert!(!walk.enter(20, now).unwrap().0.is_cancelled());
        assert!(walk.enter(4, now).unwrap().0.is_cancelled());
        assert!(visit(&mut walk, (3, now + 2 * PAUSE_MAX), &[30]).is_empty());
    }

    #[test]
    fn a_walk_earns_more_and_more_and_begins_again_after_another_listing() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        walk.found((0..100).collect());
        let listed = [0, 1, 2, 3, 999, 4].map(|ino| visit(&mut walk, (ino, now), &[]).len());
        assert_eq!(listed, [2, 4, 8, 8, 0, 2]);
    }

    #[test]
    fn only_a_long_walk_guesses_below_a_listing_and_lists_nothing_twice() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        walk.found(vec![1, 2, 3]);
        visit(&mut walk, (1, now), &[]);
        assert!(walk.guess(vec![20]).is_empty());
        visit(&mut walk, (2, now), &[]);
        let (_, earned) = walk.enter(3, now).unwrap();
        assert_eq!(walk.guess(vec![30, 31, 32]).len(), 2);
        walk.found(vec![30, 31, 32]);
        assert_eq!(walk.next(earned).len(), 1);
        assert!(!walk.enter(30, now).unwrap().0.is_cancelled());
    }

    #[test]
    fn a_long_walk_stays_a_bounded_number_of_directories_ahead() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        walk.found((0..1000).collect());
        let mut listed = 0;
        for ino in 0..500 {
            let child = 1000 + ino;
            walk.guess(vec![child]);
            listed += visit(&mut walk, (ino, now), &[child]).len();
            listed += visit(&mut walk, (child, now), &[]).len();
            assert!(walk.followed > 0 && walk.ahead.len() <= AHEAD_MAX, "{ino}");
        }
        assert!((500..=503 + AHEAD_MAX).contains(&listed), "{listed}");
    }
}
