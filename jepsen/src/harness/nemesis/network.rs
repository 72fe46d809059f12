//! Links between nodes, and from them to their clients.

use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, endure, roles, some_seconds};
use crate::harness::site::{Needs, Site};
use crate::support::cluster::run;

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "cut-leader",
        class: "N1",
        what: "the leader, with a minority, is cut off from the other nodes",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: cut_leader,
    },
    Nemesis {
        name: "cut-followers",
        class: "N1",
        what: "a minority is cut off from the leader and the other nodes",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: cut_followers,
    },
    Nemesis {
        name: "cut-link",
        class: "N1",
        what: "two halves do not reach each other; one node reaches both",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: cut_link,
    },
    Nemesis {
        name: "cut-one-way",
        class: "N1",
        what: "a node hears nothing from the leader, and is heard",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: cut_one_way,
    },
    Nemesis {
        name: "flapping",
        class: "N1",
        what: "a node is cut off and back five times a second",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: flapping,
    },
    Nemesis {
        name: "cut-all",
        class: "N1",
        what: "no node reaches another: there is no majority",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: cut_all,
    },
    Nemesis {
        name: "lost-replies",
        class: "N1",
        what: "the leader hears its clients, they do not hear it, and their connections break",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: lost_replies,
    },
    Nemesis {
        name: "slow-link",
        class: "N2",
        what: "1 Mbit/s between a node and everybody",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: slow_link,
    },
    Nemesis {
        name: "lossy-link",
        class: "N2",
        what: "a node loses a fifth of what it is sent",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: lossy_link,
    },
];

/// Lets links stay as they are for a while; packets must have vanished.
fn stays_cut(site: &mut Site, random: &mut StdRng, what: String) {
    let lasts = some_seconds(random, 2.0, 6.0);
    site.broken(what, |site| {
        sleep(lasts);
        heal_cut(site);
    });
}

fn heal_cut(site: &Site) {
    let nodes = &site.hosts.nodes;
    assert!(nodes.dropped() > 0, "the cut links carried nothing");
    nodes.heal();
}

/// Nothing gets from the nodes on one side to those on the other, or back.
fn divide(site: &mut Site, random: &mut StdRng, near: &[usize], far: &[usize]) {
    for one in near {
        far.iter()
            .for_each(|other| site.hosts.nodes.cut(*one, *other));
    }
    let what = format!("nodes {near:?}, of which the first leads, are cut off from {far:?}");
    stays_cut(site, random, what);
}

/// All nodes, the leader first, and how many of them are the largest minority.
fn lined_up(site: &mut Site, random: &mut StdRng) -> (Vec<usize>, usize) {
    let (leader, others) = roles(site, random);
    ([vec![leader], others].concat(), site.nodes() / 2)
}

fn cut_leader(site: &mut Site, random: &mut StdRng) {
    let (all, minority) = lined_up(site, random);
    divide(site, random, &all[..minority], &all[minority..]);
}

fn cut_followers(site: &mut Site, random: &mut StdRng) {
    let (all, minority) = lined_up(site, random);
    divide(site, random, &all[..=minority], &all[minority + 1..]);
}

fn cut_link(site: &mut Site, random: &mut StdRng) {
    let (all, minority) = lined_up(site, random);
    divide(site, random, &all[..minority], &all[minority + 1..]);
}

fn cut_one_way(site: &mut Site, random: &mut StdRng) {
    let (leader, others) = roles(site, random);
    let other = others[0];
    let nodes = &site.hosts.nodes;
    nodes.host(other).deafen(&[nodes.host(leader)]);
    stays_cut(
        site,
        random,
        format!("node {other} hears nothing from leader {leader}"),
    );
}

fn flapping(site: &mut Site, random: &mut StdRng) {
    let (node, lasts) = (
        random.random_range(0..site.nodes()),
        some_seconds(random, 3.0, 6.0),
    );
    site.broken(
        format!("node {node} is cut off and back again and again"),
        |site| {
            let began = Instant::now();
            let mut dropped = 0;
            while began.elapsed() < lasts {
                site.hosts.nodes.isolate(node);
                sleep(Duration::from_millis(100));
                dropped += site.hosts.nodes.dropped();
                site.hosts.nodes.heal();
                sleep(Duration::from_millis(100));
            }
            assert!(dropped > 0, "the cut links carried nothing");
        },
    );
}

fn slow_link(site: &mut Site, random: &mut StdRng) {
    let (node, lasts) = (
        random.random_range(0..site.nodes()),
        some_seconds(random, 4.0, 8.0),
    );
    site.broken(format!("node {node} has a slow link"), |site| {
        let slow = site.hosts.nodes.slow(node);
        endure(site, random, lasts);
        slow.heal();
    });
}

fn cut_all(site: &mut Site, random: &mut StdRng) {
    (1..site.nodes()).for_each(|node| site.hosts.nodes.isolate(node));
    stays_cut(site, random, "no node reaches another".to_owned());
}

fn lost_replies(site: &mut Site, random: &mut StdRng) {
    let leader = site.leader();
    let lasts = some_seconds(random, 2.0, 6.0);
    let what = format!("clients hear nothing from leader {leader}");
    site.broken(what, |site| {
        site.hosts.nodes.mute(leader);
        sleep(lasts / 2);
        // Clients wait for a silent leader, so TCP would otherwise deliver every reply in the end.
        abort_client_connections(site, leader);
        sleep(lasts / 2);
        heal_cut(site);
    });
}

/// Destroys the sockets of a node's clients, with the replies that are queued in them.
fn abort_client_connections(site: &Site, node: usize) {
    let nodes = &site.hosts.nodes;
    let ran = run(Command::new("nsenter")
        .arg(nodes.inside(node))
        .args(["ss", "--kill", "-Htn", "state", "established"])
        .arg(format!("sport = :{}", site.cluster.nodes[node].port))
        .args((0..site.nodes()).map(|peer| format!("and not dst {}", nodes.address(peer)))));
    assert!(
        ran.code == 0 && !ran.out.trim().is_empty(),
        "no connection was aborted, which needs CONFIG_INET_DIAG_DESTROY: {}",
        ran.err
    );
}

fn lossy_link(site: &mut Site, random: &mut StdRng) {
    let node = random.random_range(0..site.nodes());
    site.hosts.nodes.lose_some(node);
    stays_cut(site, random, format!("node {node} loses packets"));
}
