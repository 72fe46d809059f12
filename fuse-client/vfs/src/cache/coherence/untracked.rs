//! The open files whose changes the leader no longer reports. Their pages stay in the kernel while
//! `upkeep::revalidate` asks for their versions. A closed file is checked by its next open.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::Coherence;
use super::view::Pages;

/// The files that wait for their revalidation.
#[derive(Default)]
pub(crate) struct Untracked {
    waiting: Mutex<Option<(Instant, BTreeSet<u64>)>>,
    /// The files of the current round that have no result yet. Locked after `waiting`.
    asked: Mutex<BTreeSet<u64>>,
    added: Notify,
}

impl Untracked {
    fn add(&self, ino: u64) {
        let mut waiting = self.waiting.lock();
        let (_, inos) = waiting.get_or_insert_with(|| (Instant::now(), BTreeSet::new()));
        inos.insert(ino);
        self.added.notify_one();
    }

    /// Waits for files, and takes them with the time at which the first one was added.
    pub(crate) async fn next(&self) -> (Instant, BTreeSet<u64>) {
        loop {
            self.added.notified().await;
            if let Some(round) = self.begin_round() {
                return round;
            }
        }
    }

    fn begin_round(&self) -> Option<(Instant, BTreeSet<u64>)> {
        let mut waiting = self.waiting.lock();
        let (since, inos) = waiting.take()?;
        self.asked.lock().clone_from(&inos);
        Some((since, inos))
    }

    /// The file has its result, or was closed.
    pub(crate) fn done(&self, ino: u64) {
        self.asked.lock().remove(&ino);
    }

    fn unconfirmed(&self) -> BTreeSet<u64> {
        let waiting = self.waiting.lock();
        let mut inos = self.asked.lock().clone();
        inos.extend(waiting.iter().flat_map(|(_, queued)| queued));
        inos
    }
}

impl Coherence {
    /// Queues the revalidation of an open file. Its content must be suspended first, so that a read
    /// which fills its first pages from now on asks the leader.
    pub(super) fn revalidate_later(&self, ino: u64) {
        let has_pages = self.views.get(ino).is_some_and(|it| it.is_in_use);
        if has_pages {
            self.cache.retain_pages(ino);
            self.tell_attr(ino);
            self.untracked.add(ino);
        } else {
            self.outdate(ino, |_| Pages::Stale);
        }
    }

    /// Drops the pages of the files whose revalidation has not ended.
    pub(crate) fn drop_unconfirmed_pages(&self) {
        for ino in self.untracked.unconfirmed() {
            self.outdate(ino, |_| Pages::Stale);
        }
    }

    /// Drops the pages unless they have the version `data_seq`, which is `None` if the leader has
    /// not responded.
    pub(crate) fn revalidated(&self, ino: u64, data_seq: Option<u64>) {
        self.untracked.done(ino);
        if data_seq.is_some_and(|it| self.cache.has_pages(ino, it)) {
            return;
        }
        // In this order, an open that finds the new version also waits for the drop.
        self.outdate(ino, |_| Pages::Stale);
        if let Some(data_seq) = data_seq {
            self.cache.keep_pages(ino, data_seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;
    use heliofs_proto::v1;
    use meta_client::Watcher;

    use super::*;

    const FILE: u64 = 7;

    /// A mount whose kernel has read version 3 of the file.
    fn with_pages() -> Arc<Coherence> {
        let coherence = Coherence::new(10, 10, 1 << 20);
        drop(coherence.views.of(FILE));
        coherence.check_pages(FILE, 3, false);
        coherence.views.of(FILE).is_in_use = true;
        coherence
    }

    fn invalidate(coherence: &Coherence, untracked: bool) {
        coherence.invalidated(&v1::Invalidation {
            ino: FILE,
            attr: true,
            content: true,
            untracked,
            ..Default::default()
        });
    }

    /// A reconnect, and an eviction at the leader.
    const LOSSES: [fn(&Coherence); 2] = [|it| it.forget_all(), |it| invalidate(it, true)];

    fn drops_pages(coherence: &Coherence) -> bool {
        let notices = coherence.files.waiting();
        let pages = coherence.views.of(FILE).pages;
        pages != Pages::Good || notices.get(&FILE).is_some_and(|it| it.pages)
    }

    #[test]
    fn an_untracked_open_file_keeps_its_pages_only_if_its_version_is_confirmed() {
        for lose_track in LOSSES {
            for (found, drops) in [(Some(3), false), (Some(4), true), (None, true)] {
                let coherence = with_pages();
                coherence.inodes.acquire(FILE);
                lose_track(&coherence);
                let (_, waiting) = coherence.untracked.next().now_or_never().unwrap();
                assert_eq!(waiting, BTreeSet::from([FILE]));
                coherence.revalidated(FILE, found);
                assert_eq!(drops_pages(&coherence), drops, "{found:?}");
            }
        }
    }

    #[test]
    fn a_reconnect_does_not_extend_the_life_of_unconfirmed_pages() {
        for (is_asked, is_confirmed) in [(false, false), (true, false), (true, true)] {
            let coherence = with_pages();
            coherence.inodes.acquire(FILE);
            coherence.forget_all();
            if is_asked {
                coherence.untracked.begin_round().unwrap();
            }
            if is_confirmed {
                coherence.revalidated(FILE, Some(3));
            }
            coherence.drop_unconfirmed_pages();
            assert_eq!(drops_pages(&coherence), !is_confirmed);
        }
    }

    #[test]
    fn an_untracked_closed_file_is_compared_by_its_next_open() {
        for lose_track in LOSSES {
            for (found, drops) in [(3, false), (4, true)] {
                let coherence = with_pages();
                lose_track(&coherence);
                assert!(coherence.untracked.next().now_or_never().is_none());
                assert!(coherence.check_pages(FILE, found, false));
                assert_eq!(drops_pages(&coherence), drops, "{found}");
            }
        }
    }

    #[test]
    fn a_reported_change_or_lost_data_drops_pages_of_any_version() {
        let causes: [fn(&Coherence); 2] = [Coherence::discard_all, |it| invalidate(it, false)];
        for outdate in causes {
            let coherence = with_pages();
            coherence.inodes.acquire(FILE);
            outdate(&coherence);
            assert!(drops_pages(&coherence) && !coherence.cache.has_pages(FILE, 3));
        }
    }
}
