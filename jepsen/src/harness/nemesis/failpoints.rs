//! Failures at the worst moment: of nodes at a system call, of mounts between the bucket's answer and the cluster's.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, clients, roles, some_seconds};
use crate::harness::failpoint::{Call, Failpoint};
use crate::harness::site::{Needs, Site};
use crate::support::Cluster;

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "fail-log",
        class: "N10",
        what: "SIGKILL, EIO or a pause when a node writes or syncs its log, or flushes its state",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: fail_log,
    },
    Nemesis {
        name: "fail-vote",
        class: "N10",
        what: "the same when it syncs a vote",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: fail_vote,
    },
    Nemesis {
        name: "fail-snapshot",
        class: "N10",
        what: "the same when a snapshot is made, received or installed",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: fail_snapshot,
    },
    Nemesis {
        name: "fail-replay",
        class: "N10",
        what: "the same when the mirror's leader syncs what it replays",
        excuses: Excuse::Nothing,
        needs: Needs::Mirror,
        strike: fail_replay,
    },
    Nemesis {
        name: "fail-upload",
        class: "N10",
        what: "SIGKILL of a mount between an upload and its commit",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: |site, _| kill_after(site, "PUT"),
    },
    Nemesis {
        name: "fail-deletion",
        class: "N10",
        what: "SIGKILL of a mount between a deletion and its report",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: |site, _| kill_after(site, "DELETE"),
    },
];

/// Leaves a node as a failpoint has left it for a while, then starts it anew as an operator would.
fn recover(cluster: &mut Cluster, node: usize, point: &Failpoint, random: &mut StdRng) {
    if point.is_survived() {
        return sleep(Duration::from_secs(3));
    }
    sleep(some_seconds(random, 0.1, 2.0));
    cluster.kill_node(node);
    cluster.start_node(node);
}

fn fail_log(site: &mut Site, random: &mut StdRng) {
    for (call, folder) in [
        (Call::Write, "log/0"),
        (Call::Sync, "log/0"),
        (Call::Sync, "state-"),
    ] {
        // Mostly the leader, which has yet to answer.
        let (leader, others) = roles(site, random);
        let node = [leader, leader, others[0]][random.random_range(0..3)];
        let path = site.cluster.nodes[node].data_dir.join(folder);
        let point = Failpoint::any(call, path, random);
        site.broken(format!("node {node}: {point} in {folder}*"), |site| {
            point.arm(&site.programs).wait();
            site.comes_back(|site| recover(&mut site.cluster, node, &point, random));
        });
    }
}

fn fail_vote(site: &mut Site, random: &mut StdRng) {
    let (leader, others) = roles(site, random);
    let path = site.cluster.nodes[others[0]].data_dir.join("log/0");
    let point = Failpoint::any(Call::Sync, path, random);
    site.broken(format!("node {}: {point} of a vote", others[0]), |site| {
        let signal = |site: &Site, signal| {
            let process = site.cluster.nodes[leader].process.as_ref();
            process.expect("it leads").signal(signal);
        };
        signal(site, Signal::SIGSTOP);
        // Entries that were on their way are synced by then, and the election has not begun.
        sleep(Duration::from_millis(300));
        point.arm(&site.programs).wait();
        signal(site, Signal::SIGCONT);
        site.comes_back(|site| recover(&mut site.cluster, others[0], &point, random));
    });
}

fn fail_snapshot(site: &mut Site, random: &mut StdRng) {
    let (leader, others) = roles(site, random);
    let behind = others[0];
    site.broken(format!("node {behind} falls behind the log"), |site| {
        site.cluster.kill_node(behind);
        site.wait_for_trimmed(leader);
    });
    let live = fs::read_to_string(site.cluster.nodes[behind].data_dir.join("CURRENT_STATE"));
    let live = live
        .ok()
        .and_then(|it| it.trim().strip_prefix("state-")?.parse::<u64>().ok());
    let next = format!("state-{}", live.expect("a node names its state") + 1);
    let (node, call, name) = match random.random_range(0..3) {
        0 => (site.leader(), Call::Rename, "snapshot-"),
        1 => (behind, Call::Sync, next.as_str()),
        _ => (behind, Call::Rename, "CURRENT_STATE"),
    };
    let point = Failpoint::any(call, site.cluster.nodes[node].data_dir.join(name), random);
    site.broken(format!("node {node}: {point} of {name}*"), |site| {
        let armed = point.arm(&site.programs);
        site.cluster.spawn_node(behind);
        armed.wait();
        site.comes_back(|site| {
            recover(&mut site.cluster, node, &point, random);
            site.wait_for_node(behind);
        });
    });
}

fn fail_replay(site: &mut Site, random: &mut StdRng) {
    let leader = site.comes_back(|site| site.mirror().cluster.leader());
    let path = site.mirror().cluster.nodes[leader].data_dir.join("log/0");
    let point = Failpoint::any(Call::Sync, path, random);
    site.broken(format!("the mirror's leader: {point} in log/0*"), |site| {
        point.arm(&site.programs).wait();
        site.comes_back(|site| recover(&mut site.mirror().cluster, leader, &point, random));
    });
}

/// Kills the mount whose next request with this method has taken effect, before it is told so.
fn kill_after(site: &mut Site, method: &'static str) {
    // Gateways, proxies and mirrors use the bucket, too.
    let mounts = site.hosts.mount_addresses();
    let held = site
        .bucket
        .hold_answer(move |sender, request| request.method == method && mounts.contains(&sender))
        .recv_timeout(Duration::from_secs(60))
        .unwrap_or_else(|_| panic!("no mount sends a {method}"));
    let slot = site.hosts.slot_at(held.sender);
    site.broken(format!("mount {slot} is killed after a {method}"), |site| {
        clients::end_mount(site, slot, |mount| mount.process.kill());
    });
}
