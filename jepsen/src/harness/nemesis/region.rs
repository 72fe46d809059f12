//! The mirror region, and its link to the source.

use std::thread::sleep;

use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, endure, some_seconds};
use crate::harness::site::{Needs, Site};

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "cut-region",
        class: "N14",
        what: "the mirror does not reach the source; fsck runs there meanwhile",
        excuses: Excuse::Nothing,
        needs: Needs::Mirror,
        strike: cut_region,
    },
    Nemesis {
        name: "kill-mirror",
        class: "N14",
        what: "SIGKILL to the mirror's leader, or to all its nodes",
        excuses: Excuse::Nothing,
        needs: Needs::Mirror,
        strike: kill_mirror,
    },
    Nemesis {
        name: "stall-mirror",
        class: "N14",
        what: "the followers of the mirror's leader stand still for about its lease, eight times",
        excuses: Excuse::Nothing,
        needs: Needs::Mirror,
        strike: stall_mirror,
    },
];

fn cut_region(site: &mut Site, random: &mut StdRng) {
    let lasts = some_seconds(random, 4.0, 12.0);
    site.broken("the regions are cut apart".to_owned(), |site| {
        site.mirrors[0].cut_from(&site.hosts);
        endure(site, random, lasts);
        assert!(
            site.mirror().nodes.dropped() > 0,
            "the cut links carried nothing"
        );
        site.comes_back(|site| site.mirrors[0].expect_its_objects(site));
        site.mirror().heal();
    });
}

fn kill_mirror(site: &mut Site, random: &mut StdRng) {
    let leader = site.comes_back(|site| site.mirror().cluster.leader());
    let hit = if random.random() {
        leader..leader + 1
    } else {
        0..3
    };
    site.broken(format!("nodes {hit:?} of the mirror are killed"), |site| {
        hit.clone()
            .for_each(|node| site.mirror().cluster.kill_node(node));
        let lasts = some_seconds(random, 0.1, 3.0);
        endure(site, random, lasts);
        site.comes_back(|site| hit.for_each(|node| site.mirror().cluster.start_node(node)));
    });
}

fn stall_mirror(site: &mut Site, random: &mut StdRng) {
    site.broken("the mirror's followers stall".to_owned(), |site| {
        for _ in 0..8 {
            let leader = site.comes_back(|site| site.mirror().cluster.leader());
            let nodes = site.mirror().cluster.nodes.iter().enumerate();
            let followers = nodes.filter(|(node, _)| *node != leader);
            let followers = followers.filter_map(|(_, node)| node.process.as_ref());
            for (signal, from, to) in [(Signal::SIGSTOP, 0.7, 1.2), (Signal::SIGCONT, 0.2, 0.4)] {
                followers.clone().for_each(|it| it.signal(signal));
                sleep(some_seconds(random, from, to));
            }
        }
    });
}
