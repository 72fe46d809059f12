//! What is broken, for how long, and how it is mended. Each tells what it did, and fails when nothing was hit: a run without a fault
//! proves nothing.

mod acknowledged;
mod clients;
mod combined;
mod compaction;
mod cutoffs;
mod disaster;
mod disks;
mod failpoints;
mod network;
mod nodes;
mod operator;
mod outage;
mod region;
mod vanishing;

use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::site::{Needs, Site};

/// How a fault is told under which the bucket answers every request with a final no.
pub(crate) const REFUSES: &str = "the bucket refuses";

/// The leader revokes the delegations of a mount that has been silent for 10 s.
const PAST_REVOCATION: Duration = Duration::from_secs(11);

/// One way to break a site.
pub(crate) struct Nemesis {
    pub(crate) name: &'static str,
    /// A column of the matrix; those of one class run together.
    pub(crate) class: &'static str,
    pub(crate) what: &'static str,
    excuses: Excuse,
    pub(crate) needs: Needs,
    strike: Strike,
}

/// What the checkers tolerate because of a fault. Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Excuse {
    Nothing,
    /// Uploads fail, and may leave unreferenced objects behind.
    Leaks,
    /// A mount's worker dies, and loses the writes since each file's last close or fsync.
    Writes,
    /// A mount dies, pauses or is partitioned. If it defers, it may lose what was closed before it
    /// is back. Otherwise this excuses no more than `Writes`.
    Closes,
}

/// Breaks something, waits, mends it.
pub(crate) type Strike = fn(&mut Site, &mut StdRng);

const NONE: &[Nemesis] = &[Nemesis {
    name: "none",
    class: "none",
    what: "nothing",
    excuses: Excuse::Nothing,
    needs: Needs::Nothing,
    strike: |_, _| sleep(Duration::from_secs(1)),
}];

pub(crate) fn all() -> impl Iterator<Item = &'static Nemesis> {
    [
        NONE,
        network::ALL,
        cutoffs::ALL,
        nodes::ALL,
        disks::ALL,
        failpoints::ALL,
        compaction::ALL,
        clients::ALL,
        vanishing::ALL,
        outage::ALL,
        region::ALL,
        disaster::ALL,
        operator::ALL,
        combined::ALL,
    ]
    .into_iter()
    .flatten()
}

impl Nemesis {
    pub(crate) fn find(name: &str) -> Option<&'static Self> {
        all().find(|nemesis| nemesis.name == name)
    }

    /// Whether it is an operator's action rather than a fault.
    pub(crate) fn is_operator(&self) -> bool {
        operator::ALL.iter().any(|it| it.name == self.name)
    }

    pub(crate) fn strike(&self, site: &mut Site, random: &mut StdRng) {
        let from_ms = site.now();
        (self.strike)(site, random);
        site.excused = site.excused.max(self.excuses);
        if self.excuses == Excuse::Closes {
            site.excuse_absence(from_ms);
        }
    }
}

fn some_seconds(random: &mut StdRng, from: f64, to: f64) -> Duration {
    Duration::from_secs_f64(random.random_range(from..to))
}

/// Lets a fault last. Under the nemesis `combined` another one strikes meanwhile, and this one lasts until that is over.
fn endure(site: &mut Site, random: &mut StdRng, lasts: Duration) {
    let until = Instant::now() + lasts;
    if let Some(strike) = site.meanwhile.take() {
        sleep(lasts / 4);
        strike(site, random);
    }
    sleep(until.saturating_duration_since(Instant::now()));
}

/// The leader, and the other nodes in any order.
fn roles(site: &mut Site, random: &mut StdRng) -> (usize, Vec<usize>) {
    let leader = site.leader();
    let mut others: Vec<_> = (0..site.nodes()).filter(|it| *it != leader).collect();
    others.shuffle(random);
    (leader, others)
}
