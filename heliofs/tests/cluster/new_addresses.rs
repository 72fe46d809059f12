//! Nodes get other addresses while everything runs.

use crate::support;

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use support::cluster::{HELIOFS, run};
use support::mirror::{catch_up, mirror_of};
use support::{Cluster, Load, Process, free_ports, scratch, wait_for};

const VOLUME: &str = "photos";

#[test]
#[ignore = "needs root and FUSE"]
fn all_nodes_move_one_after_the_other_and_everybody_finds_them() {
    let mut cluster = Cluster::start();
    cluster.format_file(VOLUME, &[]);
    let old = cluster.url();
    let mut mirror = mirror_of(&cluster, &old, 1, &[]);
    catch_up(&cluster, &mirror, VOLUME);
    let home = scratch();
    let by_saved_name = |cluster: &Cluster, arguments: &[&str]| {
        let ran = cluster.run_with(arguments, |command| {
            command.env("XDG_CONFIG_HOME", home.path());
        });
        ran.success();
    };
    by_saved_name(&cluster, &["auth", VOLUME, "--meta", &old]);
    let mount = cluster.mount(VOLUME);
    let load = Load::light(&mount.path, 2);
    let leader = cluster.leader();
    // The leader last, as operators are told.
    for (step, index) in (1..=3).map(|step| (step, (leader + step) % 3)) {
        cluster.stop_node(index);
        let node = &mut cluster.nodes[index];
        node.port = free_ports(1)[0];
        if step == 2 {
            node.host = "127.0.0.2".to_owned();
        }
        let (id, port) = (node.id.to_string(), node.port);
        cluster.start_node(index);
        let address = match step {
            1 => format!("localhost:{port}"),
            _ => cluster.nodes[index].address(),
        };
        let others = cluster.url_of(&[(index + 1) % 3, (index + 2) % 3]);
        let moved = ["raft", "move", &others, &id, &address];
        cluster.run(&moved).success();
        load.wait_for_more(5, Duration::from_secs(60));
        by_saved_name(&cluster, &["raft", "status", VOLUME]);
        // It asks every two seconds, and nobody moves all nodes in that time.
        wait_for(
            "the mirror's hearing of the move",
            Duration::from_secs(60),
            || {
                let known = fs::read_to_string(mirror.nodes[0].data_dir.join("source-nodes"));
                known.ok()?.contains(&port.to_string()).then_some(())
            },
        );
    }
    cluster
        .run(&["raft", "status", &old])
        .failure(1, "no metadata node responded");
    by_saved_name(&cluster, &["status", VOLUME]);
    // Nobody is left who could say where the others are.
    let leader = cluster.leader();
    cluster.kill_node(leader);
    load.wait_for_more(5, Duration::from_secs(60));
    cluster.start_node(leader);
    let written = load.stop();
    written.assert_no_errors();
    // It is started with the old addresses.
    mirror.kill_node(0);
    mirror.start_node(0);
    catch_up(&cluster, &mirror, VOLUME);
    let seen = mirror.mount(VOLUME);
    written.verify(&seen.path);
    seen.unmount();
    mount.unmount();
}

#[test]
fn a_node_moves_only_to_where_it_answers() {
    let cluster = Cluster::start();
    let other = Cluster::with_dirs(2, |_, _| None, &[]);
    let url = cluster.url();
    let moves = |id: &str, address: &str| cluster.run(&["raft", "move", &url, id, address]);
    let absent = format!("127.0.0.1:{}", free_ports(1)[0]);
    moves("2", &absent).failure(1, &format!("no metadata node responded at {absent}"));
    moves("2", &cluster.nodes[2].address()).failure(1, "is node 3, not node 2");
    moves("2", &other.nodes[1].address()).failure(1, "a different disk");
    moves("9", &cluster.nodes[0].address()).failure(1, "heliofs raft add");
    moves("2", "no:port:at:all").failure(2, "is not a host name or address");
    moves("2", &cluster.nodes[1].address()).success();
    cluster
        .run(&["raft", "add", &url, "2", &absent])
        .failure(1, "no metadata node responded");
    let status = cluster.run(&["raft", "status", &url, "--json"]).json();
    for (index, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(
            status["nodes"][index]["address"],
            node.address(),
            "{status}"
        );
    }
}

#[test]
fn a_node_warns_if_it_would_advertise_a_wildcard_address() {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let directory = format!("--data-dir={}/other", cluster.directory.display());
    // The list of peers is rejected before the node listens.
    let warns = |flags: &[&str]| {
        let ran = cluster.run(&[&["meta", &directory, "--peers=127.0.0.9"], flags].concat());
        assert!(ran.err.contains("--peers does not list"), "{}", ran.err);
        ran.err.contains("other hosts cannot reach this node")
    };
    assert!(warns(&["--listen=0.0.0.0:7870"]));
    assert!(warns(&["--listen=[::]:7870"]));
    assert!(warns(&["--advertise=[::]"]));
    assert!(!warns(&["--listen=[::]:7870", "--advertise=[::1]"]));
    assert!(!warns(&["--listen=[::1]:7870"]));
}

fn node(directory: &Path, id: usize, port: u16, flags: &[&str]) -> Process {
    let log = directory.join(format!("{id}.log"));
    let process = Process::start(&format!("node {id}"), &log, Path::new(HELIOFS), |command| {
        command
            .args(["meta", "--id", &id.to_string()])
            .args(["--listen", &format!("127.0.0.1:{port}")])
            .arg("--data-dir")
            .arg(directory.join(id.to_string()))
            .arg("--token-file")
            .arg(directory.join("token"))
            .args(flags);
    });
    wait_for("its listening", Duration::from_secs(60), || {
        TcpStream::connect(("127.0.0.1", port)).ok()
    });
    process
}

/// Whoever writes this in a script does not wait between the lines.
#[test]
fn a_node_joins_a_cluster_that_is_being_formed() {
    for _ in 0..3 {
        let directory = scratch();
        let token = directory.path().join("token");
        fs::write(&token, "0123456789abcdef0123456789abcdef\n").unwrap();
        fs::set_permissions(&token, fs::Permissions::from_mode(0o600)).unwrap();
        let ports = free_ports(2);
        let _joins = node(directory.path(), 2, ports[1], &[]);
        let _forms = node(directory.path(), 1, ports[0], &["--init"]);
        let mut add = Command::new(HELIOFS);
        add.args(["raft", "add", &format!("helio://127.0.0.1:{}", ports[0])])
            .args(["2", &format!("127.0.0.1:{}", ports[1])])
            .arg("--token-file")
            .arg(&token);
        run(&mut add).success();
    }
}
