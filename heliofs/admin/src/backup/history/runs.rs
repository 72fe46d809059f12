//! Finds the moment at which the deletion of a tree began.

use std::collections::HashMap;

/// Deletions with no longer pause than this, in nanoseconds, are one `rm -r`.
const PAUSE: i64 = 10_000_000_000;

/// A period in which somebody has removed more names from the tree than they have added.
struct Run {
    began: i64,
    missing: i64,
    /// The most that were missing, and when. Temporary files that come and go do not raise it, so
    /// they cannot join an old deletion to a new one.
    most: i64,
    advanced: i64,
}

/// Who removes names. A session covers a deletion by many processes, such as `find -exec rm`. A
/// process covers one beside which other programs create files faster than it removes them.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Actor {
    Session(u64),
    Process { session: u64, pid: u32 },
}

#[derive(Default)]
pub(super) struct Runs {
    open: HashMap<Actor, Run>,
    pruned: i64,
}

impl Runs {
    /// Records that `actor` has removed this many names. Names that it added count negatively.
    pub(super) fn record(&mut self, actor: Actor, time: i64, removed: i64) {
        if time - self.pruned > PAUSE {
            self.open.retain(|_, run| run.lasts_at(time));
            self.pruned = time;
        }
        let run = self.open.remove(&actor).filter(|run| run.lasts_at(time));
        let mut run = run.unwrap_or(Run {
            began: time,
            missing: 0,
            most: 0,
            advanced: time,
        });
        run.missing += removed;
        if run.missing > run.most {
            (run.most, run.advanced) = (run.missing, time);
        }
        if run.missing > 0 {
            self.open.insert(actor, run);
        }
    }

    /// When the deletion began that a process has completed at `time`.
    pub(super) fn began(&self, session: u64, pid: u32, time: i64) -> i64 {
        let actors = [Actor::Session(session), Actor::Process { session, pid }];
        let runs = actors.iter().filter_map(|actor| self.open.get(actor));
        runs.filter(|run| run.lasts_at(time))
            .fold(time, |first, run| first.min(run.began))
    }
}

impl Run {
    fn lasts_at(&self, time: i64) -> bool {
        time - self.advanced <= PAUSE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step is a process and what it removes, a second after the one before.
    fn first_step(steps: &[(u32, i64)]) -> i64 {
        const SECOND: i64 = 1_000_000_000;
        let (mut runs, mut began) = (Runs::default(), 0);
        for (step, &(pid, removed)) in (0..).zip(steps) {
            for actor in [Actor::Session(1), Actor::Process { session: 1, pid }] {
                runs.record(actor, step * SECOND, removed);
            }
            began = runs.began(1, pid, step * SECOND);
        }
        began / SECOND
    }

    #[test]
    fn files_that_appear_during_a_deletion_do_not_end_it() {
        assert_eq!(first_step(&[(1, -40), (2, 40), (3, -1), (4, 2)]), 1);
        assert_eq!(first_step(&[(1, -40), (2, 5), (3, -100), (2, 135)]), 1);
    }

    #[test]
    fn earlier_work_in_the_tree_is_not_part_of_the_deletion() {
        assert_eq!(first_step(&[(1, 10), (2, -10), (3, 50)]), 2);
        let journals = [(2, 1), (2, -1)].repeat(20);
        assert_eq!(
            first_step(&[&[(1, 10)], &journals[..], &[(3, 50)]].concat()),
            41
        );
    }
}
