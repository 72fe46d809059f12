//! Lists directories ahead of a program that walks a tree, such as `find`, `du` or `rsync`.
//!
//! The listings wait under their read leases. Each directory that the program enters as predicted
//! earns two more, so a program that does not walk causes at most three times its own listings.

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

/// Directories that wait to be listed ahead. A walk reaches the others late anyway.
const WAITING_MAX: usize = 4096;

/// After such a pause a walk is over, and its directories may have been delegated to a writer.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// After this many correct predictions, listing ahead also recalls the delegations of the entries,
/// as the program's own listing is about to. Shorter walks leave writers alone.
const FOLLOWED_TO_RECALL: u32 = 3;

/// Predicts which directories are listed next: depth first, in the order of the listings. Pure.
pub(super) struct Walk {
    /// The next one is last.
    waiting: Vec<u64>,
    /// With the end of each one's request. Those that the program skips make room in the end.
    ahead: LruCache<u64, CancellationToken>,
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
            last: None,
            followed: 0,
        }
    }
}

impl Walk {
    /// A program begins to list `ino`. Returns `None` if that was not predicted, and otherwise
    /// the end of the request that lists it ahead.
    fn enter(&mut self, ino: u64, now: Instant) -> Option<CancellationToken> {
        let last = self.last.replace(now);
        if last.is_some_and(|last| now > last + PAUSE_MAX) {
            self.waiting.clear();
            self.ahead.clear();
        }
        let predicted = self.ahead.pop(&ino).or_else(|| {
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
        predicted
    }

    /// The program has been given these subdirectories.
    fn found(&mut self, directories: impl DoubleEndedIterator<Item = u64>) {
        self.waiting.extend(directories.rev());
        let excess = self.waiting.len().saturating_sub(WAITING_MAX);
        self.waiting.drain(..excess);
    }

    /// Takes the directories to list now that a prediction has come true.
    fn next(&mut self) -> Vec<(u64, CancellationToken)> {
        let earned = if self.ahead.len() < AHEAD_MAX { 2 } else { 1 };
        let rest = self.waiting.len().saturating_sub(earned);
        let begin = |ino| {
            let done = CancellationToken::new();
            self.ahead.put(ino, done.clone());
            (ino, done)
        };
        self.waiting.drain(rest..).rev().map(begin).collect()
    }
}

impl Names {
    /// A program begins to list `ino`. Returns whether it walks a tree, after a listing that is
    /// under way has arrived.
    pub(super) async fn enter_directory(&self, ino: u64) -> bool {
        let Some(listed) = self.walk.lock().enter(ino, Instant::now()) else {
            return false;
        };
        listed.cancelled().await;
        true
    }

    /// Notes the subdirectories in a page that a program is given, and lists ahead if it walks.
    pub(super) fn list_ahead(self: &Arc<Self>, page: &v1::DirPage, is_walking: bool) {
        // An entry has attributes only if no other mount has its delegation, whatever `held` says.
        let session = self.cx.session();
        let is_free = |attr: &v1::Attr| {
            attr.kind() == FileKind::Directory && !session.holds_directory(Ino(attr.ino))
        };
        let attrs = page.entries.iter().filter_map(|entry| entry.attr);
        let directories: Vec<u64> = attrs.filter(is_free).map(|attr| attr.ino).collect();
        let mut walk = self.walk.lock();
        walk.found(directories.into_iter());
        if !is_walking {
            return;
        }
        let recalls = walk.followed >= FOLLOWED_TO_RECALL;
        for (ino, done) in walk.next() {
            let (names, done) = (self.clone(), done.drop_guard());
            self.cx.spawn_until_stop(async move {
                // The program meets the same error if it lists the directory.
                if let Err(error) = names.lease_listing(ino, recalls, done).await {
                    tracing::debug!(ino, ?error, "cannot list a directory ahead");
                }
            });
        }
    }

    async fn lease_listing(&self, ino: u64, recalls: bool, done: DropGuard) -> FsResult<()> {
        let (generation, session) = (self.cx.generation(), self.cx.session());
        if session.list_leased(Ino(ino), 0, 1).is_some() {
            return Ok(());
        }
        let (mut page, at) = session.list_and_lease(Ino(ino), 0, PAGE_MIN, true).await?;
        self.cx.keep_page(generation, ino, &page, at);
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

    fn next(walk: &mut Walk) -> Vec<u64> {
        walk.next().into_iter().map(|(ino, _)| ino).collect()
    }

    #[test]
    fn a_walk_is_predicted_depth_first_and_ends_with_a_pause() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        assert!(walk.enter(1, now).is_none());
        walk.found([2, 3, 4, 5].into_iter());
        assert!(walk.enter(2, now).unwrap().is_cancelled());
        walk.found([20].into_iter());
        assert_eq!(next(&mut walk), [20, 3]);
        assert!(!walk.enter(20, now).unwrap().is_cancelled());
        assert!(walk.enter(3, now + 2 * PAUSE_MAX).is_none());
        assert!(next(&mut walk).is_empty());
    }

    #[test]
    fn a_long_walk_stays_a_bounded_number_of_directories_ahead() {
        let (mut walk, now) = (Walk::default(), Instant::now());
        walk.found(0..1000);
        let mut listed = 0;
        for ino in 0..500 {
            assert!(walk.enter(ino, now).is_some());
            listed += walk.next().len();
        }
        assert!((500..=500 + AHEAD_MAX).contains(&listed), "{listed}");
    }
}
