use std::collections::HashMap;

use super::*;

/// A program whose time passes only while it waits for the cluster.
struct Program {
    plan: Plan,
    now: Instant,
    per_directory: u64,
    grants_leases: bool,
    delegated: Vec<u64>,
    /// The round trip with which each lease arrives.
    leases: HashMap<u64, usize>,
    round_trips: usize,
    requests: usize,
}

impl Program {
    /// Has listed files that are numbered from 1.
    fn new(directories: u64, per_directory: u64) -> Self {
        let mut plan = Plan::default();
        for directory in 0..directories {
            let files = (1..=per_directory).map(|it| directory * per_directory + it);
            plan.listed(directory, 0, files.collect());
        }
        Self {
            plan,
            now: Instant::now(),
            per_directory,
            grants_leases: true,
            delegated: Vec::new(),
            leases: HashMap::new(),
            round_trips: 0,
            requests: 0,
        }
    }

    fn open(&mut self, files: impl IntoIterator<Item = u64>) {
        for ino in files {
            let is_wanted = |it| !self.leases.contains_key(&it) && !self.delegated.contains(&it);
            let (batch, arrival) = if let Some(&arrival) = self.leases.get(&ino) {
                self.round_trips = self.round_trips.max(arrival);
                (
                    self.plan.hit(ino, self.now, is_wanted),
                    self.round_trips + 1,
                )
            } else {
                self.round_trips += 1;
                let directory = (ino - 1) / self.per_directory;
                (
                    self.plan.missed(directory, ino, self.now, is_wanted),
                    self.round_trips,
                )
            };
            assert!(self.plan.run.ahead.len() <= AHEAD_MAX);
            self.requests += batch.len();
            if self.grants_leases {
                self.leases.insert(ino, self.round_trips);
                self.leases.extend(batch.iter().map(|it| (it.ino, arrival)));
            }
        }
    }
}

#[test]
fn a_hundred_files_take_five_round_trips_in_one_directory_or_in_many() {
    for directories in [1, 10, 100] {
        let mut program = Program::new(directories, 100 / directories);
        program.open(1..=100);
        assert_eq!((program.round_trips, program.requests), (5, 97));
    }
}

#[test]
fn a_long_read_waits_once_for_a_hundred_files() {
    let mut program = Program::new(10, 1000);
    program.open(1..=10_000);
    assert!(program.round_trips < 100, "{}", program.round_trips);
}

#[test]
fn files_are_opened_ahead_in_another_order_than_that_of_the_listing() {
    let mut program = Program::new(1, 400);
    program.open((0..400).map(|it| 1 + it * 151 % 400));
    assert!(program.round_trips < 100, "{}", program.round_trips);
}

#[test]
fn a_program_that_skips_every_other_file_is_followed() {
    let mut program = Program::new(1, 4000);
    program.open((1..=4000).step_by(2));
    assert!(program.round_trips < 100, "{}", program.round_trips);
}

#[test]
fn two_files_cause_no_requests_even_if_one_keeps_changing() {
    let mut program = Program::new(1, 100);
    program.grants_leases = false;
    for ino in [1, 2, 2, 2, 2] {
        program.plan.listed(0, 0, (1..=100).collect());
        program.open([ino]);
    }
    assert_eq!(program.requests, 0);
}

#[test]
fn requests_stop_when_leases_go_unused_and_begin_again_after_a_pause() {
    let mut program = Program::new(1, 50_000);
    program.open((1..=40_000).step_by(10));
    assert!(program.requests < 500, "{}", program.requests);
    program.now += 2 * PAUSE_MAX;
    let before = program.round_trips;
    program.open(45_001..=45_100);
    assert_eq!(program.round_trips - before, 5);
}

#[test]
fn a_leader_that_grants_no_leases_gets_few_requests() {
    let mut program = Program::new(1, 2000);
    program.grants_leases = false;
    program.open(1..=2000);
    assert_eq!(program.requests, 5 * BATCH);
}

#[test]
fn a_delegated_file_is_not_requested() {
    let mut program = Program::new(1, 10);
    program.delegated = vec![5];
    program.open(1..=3);
    assert_eq!(program.requests, 6);
    assert!(program.plan.requested(5).is_none());
}

#[test]
fn the_oldest_listings_are_forgotten() {
    assert_eq!(Program::new(1000, 1).plan.pages.len(), PAGES_MAX);
    assert_eq!(Program::new(200, 1000).plan.files, FILES_MAX);
}
