//! Two faults at once.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{Excuse, Nemesis, operator};
use crate::harness::profile::Profile;
use crate::harness::site::{Needs, Site};

pub(super) const ALL: &[Nemesis] = &[Nemesis {
    name: "combined",
    class: "combined",
    what: "nodes are killed, stopped or cut off while a link, a clock, a mount, the bucket, a proxy or the mirror is broken; with a profile, also during operator actions",
    excuses: Excuse::Leaks,
    needs: Needs::Nothing,
    strike: combined,
}];

/// These leave a leader that the harness reaches, and call `endure`.
const LASTING: [&str; 8] = [
    "slow-link",
    "clock",
    "stop-mount",
    "bucket",
    "no-bucket",
    "proxy",
    "cut-region",
    "kill-mirror",
];

/// These need nothing but nodes.
const MEANWHILE: [&str; 4] = ["kill-leader", "kill-all", "stop-leader", "cut-leader"];

fn combined(site: &mut Site, random: &mut StdRng) {
    let find = |name| Nemesis::find(name).expect("it is in the list");
    // An operator begins, so that even the shortest run includes an action.
    let operates = site.profile != Profile::Basic && (site.faults.is_empty() || random.random());
    let mut lasting = match operates {
        true => operator::ALL.iter().collect(),
        false => LASTING.map(find).to_vec(),
    };
    lasting.retain(|it| match it.needs {
        Needs::Proxies => !site.proxies.is_empty(),
        Needs::Mirror => !site.mirrors.is_empty(),
        Needs::Failover => site.may_fail_over,
        _ => true,
    });
    site.meanwhile = MEANWHILE.map(find).choose(random).map(|it| it.strike);
    let lasting = lasting.choose(random).expect("some need nothing");
    lasting.strike(site, random);
    assert!(site.meanwhile.is_none(), "{} struck alone", lasting.name);
}
