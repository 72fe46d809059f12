use std::collections::HashSet;

use super::*;

/// A program in a tree, whose requests all arrive whenever it has to wait for one.
struct Walker {
    walk: Walk,
    now: Instant,
    children: fn(u64) -> Vec<u64>,
    in_flight: Vec<Request>,
    requested: Vec<u64>,
    recalled: Vec<u64>,
    round_trips: usize,
}

impl Walker {
    fn new(children: fn(u64) -> Vec<u64>) -> Self {
        Self {
            walk: Walk::default(),
            now: Instant::now(),
            children,
            in_flight: Vec::new(),
            requested: Vec::new(),
            recalled: Vec::new(),
            round_trips: 0,
        }
    }

    fn send(&mut self, requests: Vec<Request>) {
        self.requested.extend(requests.iter().map(|it| it.ino));
        let recalling = requests.iter().filter(|it| it.recalls);
        self.recalled.extend(recalling.map(|it| it.ino));
        self.in_flight.extend(requests);
    }

    fn list(&mut self, ino: u64, found: Found) {
        let entries = (self.children)(ino).into_iter().zip(3..);
        let directories = entries.map(|(ino, cookie)| Subdirectory { ino, cookie });
        let requests = self.walk.found(ino, directories.collect(), found);
        self.send(requests);
    }

    fn round_trip(&mut self) {
        self.round_trips += 1;
        for request in std::mem::take(&mut self.in_flight) {
            self.list(request.ino, Found::Ahead);
            request.done.cancel();
        }
    }

    fn visit(&mut self, ino: u64) {
        let (listed, requests) = self.walk.enter(ino, self.now);
        self.send(requests);
        if !listed.is_some_and(|it| it.is_cancelled()) {
            self.round_trip();
        }
        self.list(ino, Found::ByProgram);
    }

    /// Returns the number of directories.
    fn visit_tree(&mut self, ino: u64, choose: fn(Vec<u64>) -> Vec<u64>) -> usize {
        self.visit(ino);
        let chosen = choose((self.children)(ino));
        let below = chosen.into_iter().map(|it| self.visit_tree(it, choose));
        1 + below.sum::<usize>()
    }

    fn stop(&mut self) {
        while !self.in_flight.is_empty() {
            self.round_trip();
        }
    }
}

/// Directory 1 has 10 to 14, and so on, down to six digits.
fn bushy(ino: u64) -> Vec<u64> {
    let all = (0..5).map(|digit| ino * 10 + digit);
    all.filter(|it| *it < 1_000_000).collect()
}

/// Directory 0 has 20 others, each of which begins a chain of five.
fn chains(ino: u64) -> Vec<u64> {
    match ino {
        0 => (1..=20).collect(),
        1..=80 => vec![ino + 20],
        _ => Vec::new(),
    }
}

#[test]
fn a_look_into_one_subdirectory_lists_few_and_recalls_nothing() {
    let mut walker = Walker::new(bushy);
    walker.visit(1);
    assert!(walker.requested.is_empty());
    walker.visit(10);
    walker.stop();
    assert_eq!(walker.requested, [11, 12, 13, 14]);
    assert!(walker.recalled.is_empty());
}

#[test]
fn deep_directories_are_listed_before_the_program_sees_them() {
    let mut walker = Walker::new(chains);
    assert_eq!(walker.visit_tree(0, |all| all), 101);
    assert!(walker.round_trips <= 12, "{}", walker.round_trips);
}

#[test]
fn a_long_walk_lists_nothing_twice_in_any_order() {
    let reversed = |all: Vec<u64>| all.into_iter().rev().collect();
    for (choose, share) in [(std::convert::identity as fn(_) -> _, 10), (reversed, 2)] {
        let mut walker = Walker::new(bushy);
        let directories = walker.visit_tree(1, choose);
        let round_trips = walker.round_trips;
        assert!(round_trips < directories / share, "{round_trips}");
        let distinct: HashSet<_> = walker.requested.iter().collect();
        assert_eq!(distinct.len(), walker.requested.len());
    }
}

#[test]
fn skipped_directories_do_not_hold_up_the_rest_and_are_not_recalled_below() {
    let mut walker = Walker::new(bushy);
    let prune = |all: Vec<u64>| {
        all.into_iter()
            .filter(|it| ![11, 13].contains(it))
            .collect()
    };
    let directories = walker.visit_tree(1, prune);
    let round_trips = walker.round_trips;
    assert!(round_trips < directories / 4, "{round_trips}");
    assert!(!walker.recalled.is_empty());
    let is_below_skipped = |ino: &u64| {
        let parent = (ino / 10).to_string();
        parent.starts_with("11") || parent.starts_with("13")
    };
    assert!(!walker.recalled.iter().any(is_below_skipped));
}

#[test]
fn a_shallow_walk_leases_few_of_the_directories_below_it() {
    let mut walker = Walker::new(|ino| match ino {
        0 => (1..=1000).collect(),
        1..=1000 => (0..100).map(|child| ino * 10_000 + child).collect(),
        _ => Vec::new(),
    });
    (0..=1000).for_each(|ino| walker.visit(ino));
    let requested = walker.requested.len();
    assert!(requested <= 2 * 1000 + 3 * AHEAD_MAX, "{requested}");
}

#[test]
fn listing_ends_soon_after_the_program_has_stopped() {
    let mut walker = Walker::new(|ino| vec![2 * ino, 2 * ino + 1]);
    for ino in [1, 2, 4, 8, 16] {
        walker.visit(ino);
    }
    let before = walker.requested.len();
    walker.stop();
    assert!((1..=AHEAD_MAX).contains(&(walker.requested.len() - before)));
}

#[test]
fn a_pause_or_another_listing_begins_again() {
    let mut walker = Walker::new(|ino| (1..=1000).filter(|_| ino == 0).collect());
    let mut listed = |ino| {
        let before = walker.requested.len();
        walker.visit(ino);
        walker.requested.len() - before
    };
    assert_eq!(
        [0, 1, 2, 3, 9999, 500].map(&mut listed),
        [0, 4, 16, 32, 0, 4]
    );
    let later = walker.now + 2 * PAUSE_MAX;
    let (listed, requests) = walker.walk.enter(501, later);
    assert!(listed.is_none() && requests.is_empty());
}

#[test]
fn wide_and_deep_trees_take_bounded_memory() {
    let mut walker = Walker::new(|ino| (1..=10_000).filter(|_| ino == 0).collect());
    walker.visit(0);
    assert_eq!(walker.walk.expected.len(), EXPECTED_MAX);
    walker.visit(1);
    assert_eq!(walker.requested, [2, 3, 4, 5]);

    let mut walker = Walker::new(|ino| vec![ino + 1]);
    for ino in 0..1000 {
        walker.visit(ino);
        assert!(walker.walk.position.len() <= DEPTH_MAX);
    }
}
