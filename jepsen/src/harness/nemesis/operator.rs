//! What operators do to a volume that is in use. Each action checks its own outcome.
//!
//! None of them excuses a lost close. Each calls `endure` halfway, so that under `combined` nodes
//! fail between its steps.

mod drill;
mod promote;
mod quota;
mod rotate;
mod samples;
mod snapshot;

use rand::rngs::StdRng;

use super::{Excuse, Nemesis, Strike, endure, some_seconds};
use crate::harness::probe::expect_service;
use crate::harness::site::{Needs, Site};

/// Each is a class of its own, so that a matrix runs them separately.
pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "promote",
        class: "promote",
        what: "the mirror is promoted, the source rejoins it, and the volume fails back",
        excuses: Excuse::Nothing,
        needs: Needs::Failover,
        strike: |site, random| act(site, random, "the volume fails over and back", promote::run),
    },
    Nemesis {
        name: "rotate",
        class: "rotate",
        what: "bucket credentials, tokens, the passphrase and the CA are replaced and revoked",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| act(site, random, "credentials are rotated", rotate::run),
    },
    Nemesis {
        name: "take-snapshot",
        class: "snapshot",
        what: "a snapshot of the workloads' directory is taken, read and removed",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| act(site, random, "a snapshot is taken", snapshot::run),
    },
    Nemesis {
        name: "restore-drill",
        class: "drill",
        what: "a dump is loaded into another cluster, checked, read and destroyed",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| act(site, random, "a restore drill runs", drill::run),
    },
    Nemesis {
        name: "fill-quota",
        class: "quota",
        what: "both mounts fill a directory quota, which is then raised",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| act(site, random, "a quota is filled", quota::run),
    },
];

/// An action that fails, or leaves a client without service, makes the run invalid.
fn act(site: &mut Site, random: &mut StdRng, what: &str, action: Strike) {
    // An operator would let the site recover from the previous fault first.
    if site.served_after != Some(site.faults.len()) {
        site.comes_back(|site| expect_service(site, random));
    }
    site.broken(what.to_owned(), |site| {
        site.comes_back(|site| {
            action(site, random);
            expect_service(site, random);
        });
    });
    site.served_after = Some(site.faults.len());
}

/// Lets the workloads run while an action is half done.
fn halfway(site: &mut Site, random: &mut StdRng) {
    let lasts = some_seconds(random, 1.0, 3.0);
    endure(site, random, lasts);
    expect_service(site, random);
}
