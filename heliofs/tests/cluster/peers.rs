//! `heliofs meta --peers`: nodes form their cluster by themselves, and never a second one.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::Value;

use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::health::tls_flags;
use crate::support::token::keep;
use crate::support::{Process, Ran, free_ports, scratch, spawner, wait_for};

const PATIENCE: Duration = Duration::from_secs(60);

/// Three nodes that require TLS. None runs at first.
struct Peers {
    processes: [Option<Process>; 3],
    addresses: Vec<String>,
    tls: [String; 4],
    scratch: tempfile::TempDir,
}

impl Peers {
    fn new() -> Self {
        spawner::ready();
        let scratch = scratch();
        keep(&scratch.path().join("token"), "0123456789abcdef0123");
        let ports = free_ports(3).into_iter();
        let mut addresses: Vec<_> = ports.map(|port| format!("127.0.0.1:{port}")).collect();
        // The node with the index 0 is the one that may found a cluster.
        addresses.sort();
        Self {
            processes: Default::default(),
            addresses,
            tls: tls_flags(&scratch.path().join("tls"), "127.0.0.1"),
            scratch,
        }
    }

    fn formed() -> Self {
        let mut peers = Self::new();
        (0..3).for_each(|index| peers.start(index));
        peers.wait_until_complete();
        peers
    }

    fn data_dir(&self, index: usize) -> PathBuf {
        self.scratch.path().join(format!("node-{index}"))
    }

    fn start(&mut self, index: usize) {
        self.start_with(index, &["--peers", &self.addresses.join(",")]);
    }

    /// Each start has a new log.
    fn start_with(&mut self, index: usize, flags: &[&str]) {
        let log = self.data_dir(index).with_extension("log");
        fs::write(&log, "").unwrap();
        let process = Process::start("a node", &log, Path::new(HELIOFS), |command| {
            command
                .args(["meta", "--tls-required", "--listen", &self.addresses[index]])
                .args(flags)
                .args(&self.tls)
                .arg("--data-dir")
                .arg(self.data_dir(index))
                .env("HELIOFS_TOKEN_FILE", self.scratch.path().join("token"));
        });
        process.wait_for_line("ready: node");
        self.processes[index] = Some(process);
    }

    fn process(&self, index: usize) -> &Process {
        self.processes[index].as_ref().unwrap()
    }

    fn kill(&mut self, index: usize) {
        self.processes[index].take().unwrap().kill();
    }

    fn wipe(&mut self, index: usize) {
        self.kill(index);
        fs::remove_dir_all(self.data_dir(index)).unwrap();
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        run(Command::new(HELIOFS)
            .args(arguments)
            .env("HELIOFS_TLS_CA", &self.tls[1])
            .env("HELIOFS_TOKEN_FILE", self.scratch.path().join("token")))
    }

    fn url(&self) -> String {
        format!("helio://{}", self.addresses.join(","))
    }

    /// What the node reports about itself.
    fn node(&self, index: usize) -> Value {
        let url = format!("helio://{}", self.addresses[index]);
        let status = self
            .run(&["raft", "status", &url, "--json"])
            .success()
            .json();
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        nodes
            .find(|it| it["address"] == self.addresses[index])
            .unwrap()
            .clone()
    }

    /// Waits until all three nodes vote, and returns the cluster's id.
    fn wait_until_complete(&self) -> u64 {
        wait_for("three voters", PATIENCE, || {
            let status = self
                .run(&["raft", "status", &self.url(), "--json"])
                .success()
                .json();
            let nodes = status["nodes"].as_array().unwrap();
            let is_complete = nodes.len() == 3 && nodes.iter().all(|it| it["voter"] == true);
            status["cluster_id"].as_u64().filter(|_| is_complete)
        })
    }

    fn format(&self, volume: &str) {
        let bucket = self.scratch.path().join("bucket");
        self.run(&[
            "format",
            &self.url(),
            volume,
            "--bucket",
            bucket.to_str().unwrap(),
        ])
        .success();
    }

    fn assert_has(&self, volume: &str) {
        self.run(&["config", &self.url(), volume]).success();
    }
}

#[test]
fn peers_form_a_cluster_once_all_run_and_replace_each_lost_disk_under_a_new_id() {
    let mut peers = Peers::new();
    peers.start(1);
    peers.start(0);
    let waiting = format!("every peer responds, and {} does not", peers.addresses[2]);
    peers.process(0).wait_for_line(&waiting);
    assert_eq!(peers.node(0)["role"], "unformed");
    peers.start(2);
    let cluster = peers.wait_until_complete();
    peers.format("photos");

    let kept = peers.node(1)["node"].clone();
    peers.kill(1);
    peers.start(1);
    assert_eq!(peers.node(1)["node"], kept);

    for index in 0..3 {
        let former = peers.node(index)["node"].clone();
        peers.wipe(index);
        peers.start(index);
        assert_eq!(peers.wait_until_complete(), cluster);
        assert_ne!(peers.node(index)["node"], former);
    }
    peers.assert_has("photos");
    // The replacements are a quorum of their own, so no former member still counts.
    peers.kill(0);
    peers.format("music");
}

#[test]
fn a_majority_of_empty_disks_founds_no_cluster_and_joins_the_recovered_survivor() {
    let mut peers = Peers::formed();
    peers.format("photos");
    let committed = (0..3)
        .map(|index| peers.node(index)["applied_index"].as_u64())
        .max();
    wait_for("the survivor to catch up", PATIENCE, || {
        (Some(peers.node(2)["applied_index"].as_u64()) >= committed).then_some(())
    });
    // To the others, a frozen node looks like a partitioned one.
    peers.process(2).freeze();
    for index in [1, 0] {
        peers.wipe(index);
    }
    for index in [1, 0] {
        peers.start(index);
    }
    let waiting = format!("every peer responds, and {} does not", peers.addresses[2]);
    peers.process(0).wait_for_line(&waiting);
    peers.process(2).signal(Signal::SIGCONT);
    peers.process(0).wait_for_line("heliofs raft recover");
    for index in [0, 1] {
        assert_eq!(peers.node(index)["role"], "unformed");
    }

    peers.kill(2);
    let survivor = peers.data_dir(2);
    peers
        .run(&[
            "raft",
            "recover",
            "--from-node",
            survivor.to_str().unwrap(),
            "--force",
            "--i-know-the-others-are-dead",
        ])
        .success();
    peers.start(2);
    peers.wait_until_complete();
    peers.assert_has("photos");
}

#[test]
fn a_wiped_node_does_not_elect_a_node_that_lacks_what_it_had_acknowledged() {
    let mut peers = Peers::formed();
    peers.kill(2);
    peers.format("photos");
    peers.kill(1);
    peers.wipe(0);
    peers.start(0);
    peers.start(2);
    peers.process(2).wait_for_line("this is node");
    peers.process(0).wait_for_line("none of the peers leads it");
    assert_ne!(peers.node(2)["role"], "leader");
    assert_eq!(peers.node(0)["term"], 0);

    peers.start(1);
    peers.wait_until_complete();
    peers.assert_has("photos");
}

#[test]
fn a_cluster_that_an_operator_formed_keeps_its_ids_and_grows_to_the_list_of_peers() {
    let mut peers = Peers::new();
    peers.start_with(1, &["--id", "7", "--init"]);
    peers.format("photos");
    peers.start(0);
    peers.start(2);
    let cluster = peers.wait_until_complete();
    peers.kill(1);
    peers.start(1);
    assert_eq!(peers.wait_until_complete(), cluster);
    assert_eq!(peers.node(1)["node"], 7);
    peers.assert_has("photos");
}

#[test]
fn a_list_of_peers_that_cannot_work_is_rejected() {
    let peers = Peers::new();
    let directory = peers.data_dir(0);
    for (flags, message) in [
        (
            "--peers 127.0.0.1:1,127.0.0.1:2",
            "does not list this node's address",
        ),
        ("--peers 127.0.0.1,127.0.0.1:7870", "twice"),
        ("--peers 127.0.0.1 --id 1", "cannot be combined"),
        ("--peers 127.0.0.1 --init", "cannot be combined"),
    ] {
        let mut arguments = vec!["meta", "--data-dir", directory.to_str().unwrap()];
        arguments.extend(flags.split(' '));
        peers.run(&arguments).failure(2, message);
    }
    assert!(!directory.exists());
}

#[test]
fn format_needs_a_formed_cluster_and_a_bucket_for_remote_nodes() {
    let mut peers = Peers::new();
    peers.start_with(0, &["--id", "1"]);
    let bucket = peers.scratch.path().join("bucket");
    let url = format!("helio://{}/vol", peers.addresses[0]);
    let unformed = peers.run(&["format", &url, "--bucket", bucket.to_str().unwrap()]);
    let said = unformed.failure(1, "no cluster has been formed").err;
    assert!(said.contains("raft init"), "{said}");
    // The address is reserved for documentation, and the command does not contact it.
    let remote = peers.run(&["format", "helio://192.0.2.1/vol"]);
    remote.failure(2, "remote node 192.0.2.1:7870 needs --bucket");
}
