//! Processes, clocks and membership of metadata nodes.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{Excuse, Nemesis, endure, roles, some_seconds};
use crate::harness::site::{Needs, Site};

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "kill-leader",
        class: "N3",
        what: "SIGKILL",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: kill_leader,
    },
    Nemesis {
        name: "kill-all",
        class: "N3",
        what: "SIGKILL to all nodes at once",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: kill_all,
    },
    Nemesis {
        name: "kill-leaders",
        class: "N3",
        what: "ten leaders, one after the other, each as soon as the one before is back",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: kill_leaders,
    },
    Nemesis {
        name: "stop-leader",
        class: "N4",
        what: "SIGSTOP for up to 8 s",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: stop_leader,
    },
    Nemesis {
        name: "clock",
        class: "N5",
        what: "a node's time of day jumps by an hour or a day, and back",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: clock,
    },
    Nemesis {
        name: "members",
        class: "N12",
        what: "a node is replaced by an empty one; another one leads",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: members,
    },
    Nemesis {
        name: "snapshot",
        class: "N13",
        what: "a follower needs a snapshot; meanwhile it or the leader is killed, or it is replaced",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: snapshot,
    },
    Nemesis {
        name: "upgrade",
        class: "upgrade",
        what: "a node restarts with another build (--other), or goes back",
        excuses: Excuse::Nothing,
        needs: Needs::OtherBuild,
        strike: upgrade,
    },
];

fn kill_leader(site: &mut Site, random: &mut StdRng) {
    let leader = site.leader();
    let away = *[
        Duration::from_millis(200),
        Duration::from_secs(2),
        Duration::from_secs(5),
    ]
    .choose(random)
    .expect("there are three");
    site.broken(format!("leader {leader} is killed"), |site| {
        site.cluster.kill_node(leader);
        sleep(away);
        site.comes_back(|site| site.cluster.start_node(leader));
    });
}

fn kill_all(site: &mut Site, random: &mut StdRng) {
    let away = some_seconds(random, 0.1, 3.0);
    site.broken("all nodes are killed".to_owned(), |site| {
        (0..site.nodes()).for_each(|node| site.cluster.kill_node(node));
        sleep(away);
        (0..site.nodes()).for_each(|node| site.cluster.spawn_node(node));
        site.leader();
    });
}

fn stop_leader(site: &mut Site, random: &mut StdRng) {
    let (leader, lasts) = (site.leader(), some_seconds(random, 0.5, 8.0));
    site.broken(
        format!("leader {leader} stands still for {lasts:.1?}"),
        |site| {
            let process = site.cluster.nodes[leader]
                .process
                .as_ref()
                .expect("it leads");
            process.freeze();
            sleep(lasts);
            process.signal(Signal::SIGCONT);
        },
    );
}

fn clock(site: &mut Site, random: &mut StdRng) {
    // Mostly the leader's, which stamps all changes.
    let node = (site.leader() + usize::from(random.random_ratio(1, 4))) % site.nodes();
    let node = site.cluster.nodes[node].id;
    let hours = *[-1, 1, 24].choose(random).expect("there are three");
    let lasts = some_seconds(random, 2.0, 6.0);
    site.broken(
        format!("the clock of node {node} is {hours} h ahead"),
        |site| {
            site.programs.set_clock(node, hours * 3600);
            endure(site, random, lasts);
            site.programs.set_clock(node, 0);
        },
    );
}

fn upgrade(site: &mut Site, random: &mut StdRng) {
    let node = random.random_range(0..site.nodes());
    let id = site.cluster.nodes[node].id;
    let to = match site.programs.swap(id) {
        true => "the other",
        false => "the usual",
    };
    site.broken(format!("node {id} restarts with {to} build"), |site| {
        site.comes_back(|site| {
            site.cluster.stop_node(node);
            site.cluster.start_node(node);
        });
    });
}

fn members(site: &mut Site, random: &mut StdRng) {
    let node = random.random_range(0..site.nodes());
    let old = site.cluster.nodes[node].id;
    site.broken(format!("node {old} is replaced"), |site| {
        site.comes_back(|site| site.replace_node(node));
    });
    let next = (site.leader() + 1) % site.nodes();
    let to = site.cluster.nodes[next].id;
    site.broken(format!("node {to} is asked to lead"), |site| {
        let url = site.cluster.url();
        // It may refuse while it is behind.
        let ran = site
            .cluster
            .run(&["raft", "transfer", &url, &to.to_string()]);
        println!(
            "              {}",
            ran.err.lines().next().unwrap_or("it leads")
        );
    });
}

fn kill_leaders(site: &mut Site, random: &mut StdRng) {
    for _ in 0..10 {
        let leader = site.leader();
        site.broken(format!("leader {leader} is killed"), |site| {
            site.cluster.kill_node(leader);
            site.leader();
            site.comes_back(|site| site.cluster.start_node(leader));
        });
        site.comes_back(|site| site.wait_for_node(leader));
        // A new leader waits a lease for sessions that don't come back. Were it killed meanwhile, the waits would add up.
        site.comes_back(|site| {
            let changed = site.user.own(&site.roots()[0].read());
            changed.expect("the new leader takes a change");
        });
        sleep(some_seconds(random, 0.1, 0.5));
    }
}

fn snapshot(site: &mut Site, random: &mut StdRng) {
    let (leader, others) = roles(site, random);
    let node = others[0];
    site.broken(format!("node {node} falls behind the log"), |site| {
        site.cluster.kill_node(node);
        site.wait_for_trimmed(leader);
        site.comes_back(|site| site.cluster.start_node(node));
        sleep(some_seconds(random, 0.0, 0.5));
        match random.random_range(0..3) {
            0 => site.cluster.kill_node(node),
            1 => site.cluster.kill_node(leader),
            _ => site.comes_back(|site| site.replace_node(node)),
        }
        site.comes_back(Site::restart);
        site.comes_back(|site| site.wait_for_node(node));
    });
}
