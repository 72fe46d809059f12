//! What is broken, for how long, and how it is mended. Each tells what it did, and fails when nothing was hit: a run without a fault
//! proves nothing.

mod clients;
mod disks;
mod network;
mod nodes;
mod region;

use std::thread::sleep;
use std::time::Duration;

use rand::Rng;
use rand::rngs::StdRng;

use super::site::{Needs, Site};

/// One way to break a site.
pub(crate) struct Nemesis {
    pub(crate) name: &'static str,
    /// Its class in `docs/design/chaos.md`.
    pub(crate) class: &'static str,
    pub(crate) what: &'static str,
    /// A mount, or its way to the bucket, may be lost before it has stored what was closed.
    pub(crate) unstored: bool,
    pub(crate) needs: Needs,
    strike: fn(&mut Site, &mut StdRng),
}

const NONE: &[Nemesis] = &[Nemesis {
    name: "none",
    class: "–",
    what: "nothing",
    unstored: false,
    needs: Needs::Nothing,
    strike: |_, _| sleep(Duration::from_secs(1)),
}];

pub(crate) fn all() -> impl Iterator<Item = &'static Nemesis> {
    [
        NONE,
        network::ALL,
        nodes::ALL,
        disks::ALL,
        clients::ALL,
        region::ALL,
    ]
    .into_iter()
    .flatten()
}

impl Nemesis {
    pub(crate) fn find(name: &str) -> Option<&'static Self> {
        all().find(|nemesis| nemesis.name == name)
    }

    /// Breaks something, waits, mends it.
    pub(crate) fn strike(&self, site: &mut Site, random: &mut StdRng) {
        (self.strike)(site, random);
        // Everybody gets to work again before the next one.
        sleep(Duration::from_secs(2));
    }
}

fn some_seconds(random: &mut StdRng, from: f64, to: f64) -> Duration {
    Duration::from_secs_f64(random.random_range(from..to))
}
