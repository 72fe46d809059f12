//! Disks of metadata nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Excuse, Nemesis, roles, some_seconds};
use crate::harness::site::{Needs, Site};
use crate::support::wait_for;

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "power",
        class: "N6-7",
        what: "one node, a majority or all lose power: what was not synced is gone",
        excuses: Excuse::Nothing,
        needs: Needs::Disks,
        strike: power,
    },
    Nemesis {
        name: "dead-disk",
        class: "N6-7",
        what: "the leader's disk answers EIO and forgets what was not synced; the others must go on",
        excuses: Excuse::Nothing,
        needs: Needs::Disks,
        strike: dead_disk,
    },
    Nemesis {
        name: "slow-disk",
        class: "N6-7",
        what: "the leader's disk takes no write for some seconds",
        excuses: Excuse::Nothing,
        needs: Needs::Disks,
        strike: slow_disk,
    },
    Nemesis {
        name: "full-disk",
        class: "N8",
        what: "the leader's disk has no room",
        excuses: Excuse::Nothing,
        needs: Needs::Disks,
        strike: full_disk,
    },
    Nemesis {
        name: "damage",
        class: "N9",
        what: "a bit in a follower's records is another, or they are torn; later the node is replaced",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: damage,
    },
];

fn power(site: &mut Site, random: &mut StdRng) {
    let (first, all) = (random.random_range(0..site.nodes()), site.nodes());
    let count = [1, all / 2 + 1, all, all][random.random_range(0..4)];
    let hit: Vec<_> = (first..first + count).map(|node| node % all).collect();
    let away = some_seconds(random, 0.1, 3.0);
    site.broken(format!("nodes {hit:?} lose power"), |site| {
        // A process that is running may be told that a write was synced which then is lost: `Disk::lose_power`.
        for node in &hit {
            site.cluster.nodes[*node]
                .process
                .as_ref()
                .expect("it runs")
                .freeze();
        }
        for node in &hit {
            site.disks[*node].lose_power();
            site.cluster.kill_node(*node);
        }
        sleep(away);
        for node in &hit {
            site.disks[*node].restore_power();
            site.cluster.spawn_node(*node);
        }
        site.leader();
    });
}

fn dead_disk(site: &mut Site, _: &mut StdRng) {
    let leader = site.leader();
    site.broken(format!("the disk of leader {leader} dies"), |site| {
        let process = site.cluster.nodes[leader].process.as_ref();
        let process = process.expect("it leads");
        // See `Disk::lose_power`.
        process.freeze();
        site.disks[leader].lose_power();
        process.signal(Signal::SIGCONT);
        site.comes_back(|site| {
            wait_for("another leader", Duration::from_secs(30), || {
                (site.cluster.leader() != leader).then_some(())
            });
        });
        site.cluster.kill_node(leader);
        site.disks[leader].restore_power();
        site.comes_back(Site::restart);
    });
}

fn full_disk(site: &mut Site, random: &mut StdRng) {
    let (leader, lasts) = (site.leader(), some_seconds(random, 3.0, 6.0));
    site.broken(format!("the disk of leader {leader} is full"), |site| {
        let filler = site.disks[leader].fill();
        sleep(lasts);
        std::fs::remove_file(filler).expect("a full disk can be emptied");
        site.comes_back(all_have_room);
    });
}

/// A node that could not write may still be on its way out.
fn all_have_room(site: &mut Site) {
    wait_for("room on all nodes", Duration::from_secs(60), || {
        site.restart();
        let cluster = &site.cluster;
        let ran = cluster.run(&["raft", "status", &cluster.url(), "--json"]);
        let status = (ran.code == 0).then(|| ran.json())?;
        let mut nodes = status["nodes"].as_array()?.iter();
        nodes
            .all(|node| node["short_of_room"] == false && node["fatal"].is_null())
            .then_some(())
    });
}

/// Another bit somewhere in the largest of a node's files, or its end cut off. Returns which file.
fn spoil(directory: &Path, random: &mut StdRng) -> PathBuf {
    let mut files = walk(directory);
    // What is written for people.
    files.retain(|(_, file)| {
        !file
            .file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"LOG"))
    });
    let file = files.into_iter().max_by_key(|(length, _)| *length);
    let (_, file) = file.expect("a node has files");
    // The log ends in zeros, whose damage would test little.
    let content = std::fs::read(&file).expect("a file of a node that is killed can be read");
    let last = content.iter().rposition(|it| *it != 0).unwrap_or(0);
    let at = random.random_range(0..=last as u64);
    let open = File::options().read(true).write(true).open(&file);
    let mut byte = [0];
    let flipped = open.and_then(|open| {
        if random.random_ratio(1, 3) {
            return open.set_len(at);
        }
        open.read_exact_at(&mut byte, at)?;
        open.write_all_at(&[byte[0] ^ 1 << random.random_range(0..8)], at)
    });
    flipped.expect("a file of a node that is killed can be written");
    file
}

/// Files and their lengths.
fn walk(directory: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(directory).expect("a node's directory can be read");
    let paths = entries.map(|entry| entry.expect("it has names").path());
    let files = paths.flat_map(|path| match path.is_dir() {
        true => walk(&path),
        false => vec![(fs::metadata(&path).map_or(0, |found| found.len()), path)],
    });
    files.collect()
}

/// It may notice at once, later, or never: nobody may be told anything wrong meanwhile.
fn damage(site: &mut Site, random: &mut StdRng) {
    let node = roles(site, random).1[0];
    let (id, lasts) = (site.cluster.nodes[node].id, some_seconds(random, 2.0, 8.0));
    site.broken(format!("node {id} has a damaged disk"), |site| {
        site.cluster.kill_node(node);
        let file = spoil(&site.cluster.nodes[node].data_dir, random);
        println!("              in {}", file.display());
        site.cluster.spawn_node(node);
        sleep(lasts);
        site.comes_back(|site| site.replace_node(node));
    });
}

fn slow_disk(site: &mut Site, random: &mut StdRng) {
    let (leader, lasts) = (site.leader(), some_seconds(random, 1.0, 5.0));
    site.broken(format!("the disk of leader {leader} hangs"), |site| {
        site.disks[leader].hang();
        sleep(lasts);
        site.disks[leader].thaw();
    });
}
