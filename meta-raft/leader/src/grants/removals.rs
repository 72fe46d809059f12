//! Notices a session that removes one leased file after another, and picks leases to recall ahead
//! of it. Pure. A recall is always safe, so a wrong guess only costs the readers new requests.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

/// A run must have waited this long for readers. A reader's kernel may need as long to drop all
/// names of a directory, so recalling ahead seldom pays for nearby readers.
const WAITED_MIN: Duration = Duration::from_millis(250);

/// A shorter wait is for a nearby reader and does not count, however long the run is.
const WAIT_MIN: Duration = Duration::from_millis(10);

/// One wait counts for at most this, so that a single slow return is not enough.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// A run ends when it has met no lease for this long.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Recalls for one removal. A few removals must not cost a large dataset all its leases.
const SIBLINGS_MAX: usize = 64;

/// Removals by one session of files that were all leased before the first of them.
struct Run {
    began: Instant,
    last: Instant,
    waited: Duration,
    /// The file whose leases it waits for, and since when.
    awaited: Option<(u64, Instant)>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Removals {
    /// The directory of each leased file, and the time of its last grant.
    files: HashMap<u64, (u64, Instant)>,
    /// The same files, as directory and inode.
    by_directory: BTreeSet<(u64, u64)>,
    /// By session.
    runs: HashMap<u64, Run>,
}

impl Removals {
    pub(crate) fn leased(&mut self, directory: u64, ino: u64, now: Instant) {
        if let Some((before, _)) = self.files.insert(ino, (directory, now)) {
            self.by_directory.remove(&(before, ino));
        }
        self.by_directory.insert((directory, ino));
    }

    pub(super) fn recalled(&mut self, ino: u64) {
        if let Some((directory, _)) = self.files.remove(&ino) {
            self.by_directory.remove(&(directory, ino));
        }
    }

    /// Session `by` has removed `ino`, whose leases are about to be recalled. Returns the siblings
    /// to recall with it. Those that were created next come first, as they do in a listing.
    pub(crate) fn removed(&mut self, by: u64, ino: u64, now: Instant) -> Vec<u64> {
        let Some(&(directory, granted)) = self.files.get(&ino) else {
            return Vec::new();
        };
        let new = || Run {
            began: now,
            last: now,
            waited: Duration::ZERO,
            awaited: None,
        };
        let run = self.runs.entry(by).or_insert_with(new);
        // A newer lease shows that the readers are not idle, as with a file that keeps coming back.
        if granted > run.began || now > run.last + PAUSE_MAX {
            *run = new();
        }
        run.last = now;
        // A silent reader never returns its lease.
        let overdue = run.awaited.take_if(|(_, since)| now >= *since + WAIT_MAX);
        if overdue.is_some() {
            run.waited += WAIT_MAX;
        }
        run.awaited.get_or_insert((ino, now));
        if run.waited < WAITED_MIN {
            return Vec::new();
        }
        let later = self
            .by_directory
            .range((directory, ino)..=(directory, u64::MAX));
        let earlier = self.by_directory.range((directory, 0)..(directory, ino));
        let siblings = later.skip(1).chain(earlier.rev());
        siblings.take(SIBLINGS_MAX).map(|(_, ino)| *ino).collect()
    }

    /// All leases of `ino` are back.
    pub(crate) fn returned(&mut self, ino: u64, now: Instant) {
        for run in self.runs.values_mut() {
            if let Some((_, since)) = run.awaited.take_if(|(awaited, _)| *awaited == ino)
                && now >= since + WAIT_MIN
            {
                run.waited += now.saturating_duration_since(since).min(WAIT_MAX);
            }
        }
    }

    pub(super) fn prune(&mut self, now: Instant) {
        self.runs.retain(|_, run| now <= run.last + PAUSE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: Duration = Duration::from_millis(100);

    /// Directory 1 has the leased files 100 to 199, and directory 2 has 200 to 204.
    fn leased() -> (Removals, Instant) {
        let (mut removals, now) = (Removals::default(), Instant::now());
        for ino in 100..205 {
            removals.leased(ino / 100, ino, now);
        }
        (removals, now)
    }

    fn remove((removals, now): &mut (Removals, Instant), ino: u64, wait: Duration) -> Vec<u64> {
        let siblings = removals.removed(9, ino, *now);
        removals.recalled(ino);
        *now += wait;
        removals.returned(ino, *now);
        siblings
    }

    #[test]
    fn after_three_long_waits_each_removal_recalls_some_siblings_until_a_pause() {
        let mut state = leased();
        for ino in 100..103 {
            assert!(remove(&mut state, ino, 5 * FAR).is_empty());
        }
        assert_eq!(remove(&mut state, 103, FAR), Vec::from_iter(104..168));
        assert_eq!(remove(&mut state, 202, 2 * PAUSE_MAX), [203, 204, 201, 200]);
        assert!(remove(&mut state, 180, FAR).is_empty());
    }

    #[test]
    fn a_lease_that_expires_counts_as_one_long_wait() {
        let mut state = leased();
        assert!(state.0.removed(9, 100, state.1).is_empty());
        state.0.recalled(100);
        state.1 += 12 * FAR;
        for ino in 101..103 {
            assert!(remove(&mut state, ino, FAR).is_empty());
        }
        assert_eq!(remove(&mut state, 103, FAR), Vec::from_iter(104..168));
    }

    #[test]
    fn nearby_readers_keep_their_leases() {
        let mut state = leased();
        for ino in 205..1100 {
            state.0.leased(2, ino, state.1);
        }
        for ino in 100..1100 {
            assert!(remove(&mut state, ino, FAR / 100).is_empty());
        }
        assert!(state.0.files.is_empty() && state.0.by_directory.is_empty());
    }

    #[test]
    fn a_file_that_keeps_being_replaced_costs_its_siblings_nothing() {
        let mut state = leased();
        for ino in 300..320 {
            state.0.leased(1, ino, state.1);
            assert!(remove(&mut state, ino, FAR).is_empty());
        }
    }
}
