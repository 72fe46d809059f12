//! Nodes that respond while the syncs of their disk never return.

use std::fs;
use std::process::Command;
use std::time::Duration;

use crate::support::cluster::run;
use crate::support::{Cluster, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_status_names_it() {
    let mut cluster = Cluster::start();
    let [source, library] = ["syncs.c", "syncs.so"].map(|it| cluster.directory.join(it));
    fs::write(&source, include_str!("hung_disks/syncs.c")).unwrap();
    let mut compile = Command::new("cc");
    run(compile
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]))
    .success();
    let switches = [0, 1, 2].map(|index| cluster.directory.join(format!("hung-{index}")));
    for (index, switch) in switches.iter().enumerate() {
        cluster.kill_node(index);
        (cluster.variables).extend([
            (index, "LD_PRELOAD", library.clone()),
            (index, "HELIOFS_HUNG", switch.clone()),
        ]);
        cluster.start_node(index);
    }
    let is_healthy = |cluster: &Cluster| cluster.status()["healthy"] == true;
    wait_for("a healthy cluster", WITHIN, || {
        is_healthy(&cluster).then_some(())
    });

    let hung = cluster.leader();
    fs::write(&switches[hung], "").unwrap();
    cluster.format_file("vol", &[]);
    wait_for("another leader", WITHIN, || {
        (cluster.leader() != hung).then_some(())
    });
    let problems = cluster.status()["problems"].to_string();
    assert!(
        problems.contains("lacks committed log entries"),
        "{problems}"
    );

    fs::remove_file(&switches[hung]).unwrap();
    wait_for("a healthy cluster", WITHIN, || {
        is_healthy(&cluster).then_some(())
    });
}
