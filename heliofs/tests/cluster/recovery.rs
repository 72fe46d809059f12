//! The disks of a majority are lost for good: the node that is left becomes a cluster of its own.

use crate::support;

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::Signal;
use support::cluster::{HELIOFS, Node, Ran};
use support::{Cluster, free_ports, wait_for};

/// `raft recover` of node `left`.
fn recover(cluster: &Cluster, left: usize, more: &[&str]) -> Ran {
    let directory = cluster.nodes[left].data_dir.to_str().unwrap();
    let mut arguments = vec!["raft", "recover", "--from-node", directory];
    arguments.extend(more);
    cluster.run(&arguments)
}

/// Starts another node, and adds it to the cluster that `leader` leads.
fn add_node(cluster: &mut Cluster, leader: usize, id: u64) -> Ran {
    cluster.nodes.push(Node {
        id,
        host: "127.0.0.1".to_owned(),
        port: free_ports(1)[0],
        network: None,
        data_dir: cluster.directory.join(format!("new-{id}")),
        process: None,
    });
    let index = cluster.nodes.len() - 1;
    cluster.start_node(index);
    let address = cluster.nodes[index].address();
    let leader = cluster.nodes[leader].url();
    cluster.run(&["raft", "add", &leader, &id.to_string(), &address])
}

/// A file that is stored when this returns.
fn store(path: &Path, content: &str) {
    let mut file = File::create(path).unwrap();
    file.write_all(content.as_bytes()).unwrap();
    file.sync_all().unwrap();
}

/// Tries until the mount serves again.
fn store_again(path: &Path, content: &str) {
    wait_for("a change", Duration::from_secs(60), || {
        let mut file = File::create(path).ok()?;
        file.write_all(content.as_bytes()).ok()?;
        file.sync_all().ok()
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn the_node_that_is_left_goes_on_with_its_mounts_and_new_nodes() {
    let mut cluster = Cluster::start();
    cluster.format_file("left", &[]);
    let mount = cluster.mount("left");
    store(&mount.join("before"), "stored before");
    let mut open = OpenOptions::new()
        .read(true)
        .append(true)
        .open(mount.join("before"))
        .unwrap();
    cluster.assert_replicas_equal("left");
    let left = cluster.follower();
    let lost: Vec<usize> = (0..3).filter(|index| *index != left).collect();

    recover(&cluster, left, &[]).failure(1, "is running");
    cluster.kill_node(left);
    recover(&cluster, left, &[]).failure(1, "responds");
    for index in &lost {
        cluster.kill_node(*index);
    }
    let shown = recover(&cluster, left, &["--dry-run"]).success().out;
    assert!(shown.contains("nothing was changed"), "{shown}");
    let told = recover(&cluster, left, &["--json"]).success().json();
    assert_eq!(told["recovered"], true, "{told}");
    assert_eq!(told["lost"].as_array().unwrap().len(), 2, "{told}");
    assert_eq!(told["volumes"][0]["name"], "left", "{told}");
    let again = recover(&cluster, left, &["--json"]).success().json();
    assert_eq!(again["recovered"], false, "{again}");

    // The mount goes on by itself, with what was open.
    cluster.start_node(left);
    store_again(&mount.join("after"), "stored after");
    open.write_all(b", and after").unwrap();
    open.sync_all().unwrap();
    let content = fs::read_to_string(mount.join("before")).unwrap();
    assert_eq!(content, "stored before, and after");

    // One that comes back from the dead neither votes nor leads, and can't be added.
    let relic = lost[0];
    cluster.start_node(relic);
    let (id, address) = (
        cluster.nodes[relic].id.to_string(),
        cluster.nodes[relic].address(),
    );
    let leader = cluster.nodes[left].url();
    cluster
        .run(&["raft", "add", &leader, &id, &address])
        .failure(1, "that the cluster has left behind");
    let process = cluster.nodes[left].process.as_ref().unwrap();
    process.wait_for_line("the cluster has left node");
    let status = cluster.run(&["raft", "status", &leader, "--json"]);
    let status = status.success().json();
    assert_eq!(status["leader"], cluster.nodes[left].id, "{status}");
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1, "{status}");

    // Others are added, also under the id of the one that is lost, and outlive the one that was left.
    add_node(&mut cluster, left, 8).success();
    let id = cluster.nodes[lost[1]].id;
    add_node(&mut cluster, left, id).success();
    // By this mounts hear of them.
    cluster.run(&["raft", "transfer", &leader, "8"]).success();
    store_again(&mount.join("moved"), "stored under another leader");
    // The node that was left behind has kept calling meanwhile.
    let log = cluster.nodes[left].process.as_ref().unwrap().log();
    let warning = format!("the cluster has left node {}", cluster.nodes[relic].id);
    assert_eq!(log.matches(&warning).count(), 1, "it is said once:\n{log}");
    cluster.kill_node(left);
    store_again(&mount.join("later"), "stored later");
    cluster.kill_node(relic);
    assert_eq!(
        fs::read_to_string(mount.join("after")).unwrap(),
        "stored after"
    );
    drop(open);
    mount.unmount();
}

/// The node that is left was away when the last changes were made.
#[test]
#[ignore = "needs root and FUSE"]
fn what_only_the_lost_nodes_had_is_gone_and_mounts_learn_it() {
    let mut cluster = Cluster::start();
    cluster.format_file("tail", &[]);
    let mount = cluster.mount("tail");
    store(&mount.join("kept"), "kept");
    store(&mount.join("changed"), "old");
    cluster.assert_replicas_equal("tail");
    let left = cluster.follower();
    cluster.kill_node(left);
    store(&mount.join("lost"), "lost");
    let mut open = OpenOptions::new()
        .read(true)
        .write(true)
        .open(mount.join("changed"))
        .unwrap();
    open.write_all(b"newer").unwrap();
    open.sync_all().unwrap();
    for index in 0..3 {
        cluster.kill_node(index);
    }
    recover(&cluster, left, &[]).success();
    cluster.start_node(left);
    store_again(&mount.join("after"), "after");
    assert_eq!(fs::read_to_string(mount.join("kept")).unwrap(), "kept");
    assert!(!mount.join("lost").exists());
    let error = open.write_all(b"x").and_then(|()| open.sync_all());
    let error = error.expect_err("what was stored is gone").raw_os_error();
    assert_eq!(error, Some(Errno::ESTALE as i32));
    drop(open);
    let mut content = String::new();
    let mut again = File::open(mount.join("changed")).unwrap();
    again.read_to_string(&mut content).unwrap();
    assert_eq!(content, "old");
    drop(again);
    mount.unmount();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_recovery_that_is_killed_at_any_moment_is_repeated() {
    let mut cluster = Cluster::start();
    cluster.format_file("killed", &[]);
    let mount = cluster.mount("killed");
    for index in 0..50 {
        store(&mount.join(format!("file-{index}")), "content");
    }
    cluster.assert_replicas_equal("killed");
    mount.unmount();
    let left = cluster.follower();
    for index in 0..3 {
        cluster.kill_node(index);
    }
    let whole = cluster.directory.join("whole");
    let copy = |from: &Path, to: &Path| {
        let mut copy = std::process::Command::new("cp");
        support::cluster::run(copy.arg("-a").args([from, to])).success();
    };
    let directory = cluster.nodes[left].data_dir.clone();
    copy(&directory, &whole);
    let begun = std::time::Instant::now();
    recover(&cluster, left, &["--force"]).success();
    let mut took = begun.elapsed();
    let mut cut_off = 0;
    for round in 0..12 {
        fs::remove_dir_all(&directory).unwrap();
        copy(&whole, &directory);
        let log = cluster.directory.join("recover.log");
        let mut process = support::Process::start("recover", &log, Path::new(HELIOFS), |command| {
            command
                .args(["raft", "recover", "--force", "--from-node"])
                .arg(&directory)
                .arg("--token-file")
                .arg(&cluster.token_file);
        });
        // More often at the end, where it writes.
        std::thread::sleep(took.mul_f64(1.0 - f64::from(round) / 24.0));
        process.signal(Signal::SIGKILL);
        cut_off += u32::from(!process.wait(Duration::from_secs(10)).success());
        if cut_off == 0 {
            // The machine may have been busier during the measurement.
            took = took.mul_f64(0.8);
        }
        let told = recover(&cluster, left, &["--force", "--json"]).success();
        assert_eq!(told.json()["node"], cluster.nodes[left].id);
    }
    assert!(cut_off > 0, "none was cut off within {took:?}");
    cluster.start_node(left);
    let mount = cluster.mount("killed");
    assert_eq!(fs::read_dir(&mount.path).unwrap().count(), 50);
    mount.unmount();
}
