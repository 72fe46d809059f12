//! TLS: turned on while a mount writes, between regions, and refused with a word about what is wrong.

use crate::support;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use heliofs_sdk::{Config, Volume};
use meta_client::{ClusterOptions, Dial, Token};
use meta_transport::{Files, Tls};
use support::cluster::{HELIOFS, run};
use support::mirror::{catch_up, mirror_of};
use support::{Capture, Cluster, Load, Mount, Proxy, free_ports, scratch, wait_for};

const HOST: &str = "127.0.0.1";
const WITHIN: Duration = Duration::from_secs(60);

/// `heliofs cert create`: a certificate for `names`, by the directory's CA, which is made if there is none.
fn certify(directory: &Path, names: &str, more: &[&str]) {
    let mut create = Command::new(HELIOFS);
    create.args(["cert", "create", names, "--dir"]);
    run(create.arg(directory).args(more)).success();
}

/// Flags of a node with the certificate for [`HOST`].
fn flags(directory: &Path, more: &[&str]) -> Vec<String> {
    let file = |name: &str| directory.join(name).to_str().unwrap().to_owned();
    let files = [file("ca.pem"), file(&format!("{HOST}.pem"))];
    let all = [&["--tls-ca", &files[0], "--tls-cert", &files[1]], more].concat();
    all.into_iter().map(str::to_owned).collect()
}

/// As an operator does: one node after the other.
fn restart_all(cluster: &mut Cluster, load: &Load) {
    for node in 0..cluster.nodes.len() {
        cluster.stop_node(node);
        load.wait_for_more(5, WITHIN);
        cluster.start_node(node);
        load.wait_for_more(5, WITHIN);
    }
}

fn finish(load: Load, root: &Path) {
    let written = load.stop();
    written.assert_no_errors();
    assert!(written.files.len() > 10);
    written.verify(root);
}

#[test]
#[ignore = "needs root and FUSE"]
fn tls_is_turned_on_node_by_node_while_mounts_write() {
    let mut cluster = Cluster::start();
    cluster.format_file("secured", &[]);
    let directory = cluster.directory.join("tls");
    certify(&directory, HOST, &[]);
    let ca = directory.join("ca.pem");

    // Both: clients that know nothing of TLS go on.
    let clear = cluster.mount("secured");
    let load = Load::light(&clear.path, 1);
    cluster.flags = flags(&directory, &[]);
    restart_all(&mut cluster, &load);
    let secured = Mount::of(&cluster, "secured", &["--tls-ca", ca.to_str().unwrap()]);
    finish(load, &clear.path);
    clear.unmount();

    // TLS only: clients have the CA by now.
    let root = secured.join("more");
    let load = Load::light(&root, 1);
    cluster.tls_ca = Some(ca);
    cluster.flags = flags(&directory, &["--tls-required"]);
    restart_all(&mut cluster, &load);
    cluster.assert_replicas_equal("secured");

    // A node with another CA's certificate is no member, and says why.
    let foreign = cluster.directory.join("foreign");
    certify(&foreign, HOST, &[]);
    let follower = cluster.follower();
    cluster.stop_node(follower);
    let foreign = flags(&foreign, &["--tls-required"]);
    let own = std::mem::replace(&mut cluster.flags, foreign);
    cluster.spawn_node(follower);
    wait_for("a refusal", WITHIN, || {
        let log = cluster.nodes[follower].process.as_ref().unwrap().log();
        log.contains("its certificate is not signed by a CA")
            .then_some(())
    });
    load.wait_for_more(5, WITHIN);
    cluster.flags = own;
    cluster.stop_node(follower);
    cluster.start_node(follower);
    cluster.assert_replicas_equal("secured");
    finish(load, &root);
    secured.unmount();

    let url = cluster.url();
    cluster.tls_ca = None;
    cluster.run(&["status", &url]).failure(1, "it requires TLS");
}

#[test]
fn what_is_wrong_with_a_certificate_is_said_and_a_new_one_is_taken_without_a_restart() {
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    let [directory, foreign] = ["tls", "foreign"].map(|name| cluster.directory.join(name));
    certify(&directory, HOST, &[]);
    certify(&foreign, HOST, &[]);
    let ca = directory.join("ca.pem");
    let url = cluster.url();
    let status = |ca: &Path| {
        let mut status = Command::new(HELIOFS);
        status.args(["status", &url, "--tls-ca"]).arg(ca);
        run(status.env("HELIOFS_TOKEN", "0123456789abcdef0123456789abcdef"))
    };
    status(&ca).failure(1, "it does not use TLS");

    cluster.stop_node(0);
    let metrics = format!("{HOST}:{}", free_ports(1)[0]);
    cluster.flags = flags(&directory, &["--tls-required", "--metrics", &metrics]);
    cluster.tls_ca = Some(ca.clone());
    cluster.start_node(0);
    status(&ca).success();
    status(&foreign.join("ca.pem")).failure(1, "not signed by a CA");
    let get = |url: String| {
        run(Command::new("curl")
            .args(["-s", "--cacert"])
            .arg(&ca)
            .arg(url))
    };
    let shown = get(format!("https://{metrics}/metrics")).success();
    assert!(shown.out.contains("heliofs_meta_leader_bool 1"));
    let refused = get(format!("http://{metrics}/metrics")).success();
    assert!(refused.out.contains("ask with https://"), "{}", refused.out);

    // A running node would keep its good certificate, so it is started with the bad ones.
    let says = |what: &str| {
        wait_for(what, WITHIN, || {
            status(&ca).err.contains(what).then_some(())
        });
    };
    cluster.stop_node(0);
    certify(&directory, "elsewhere.example", &[]);
    for ending in ["key", "pem"] {
        let [from, to] =
            ["elsewhere.example", HOST].map(|name| directory.join(format!("{name}.{ending}")));
        fs::rename(from, to).unwrap();
    }
    cluster.spawn_node(0);
    says("its certificate is for elsewhere.example, not for 127.0.0.1");
    cluster.stop_node(0);
    certify(&directory, HOST, &["--force", "--valid", "1s"]);
    cluster.spawn_node(0);
    says("its certificate expired on");
    let own = directory.join(format!("{HOST}.pem"));
    cluster
        .run(&["cert", "renew", own.to_str().unwrap()])
        .success();
    wait_for("the renewed certificate", WITHIN, || {
        (status(&ca).code == 0).then_some(())
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_mirror_follows_a_source_that_speaks_tls_only() {
    let files = scratch();
    certify(files.path(), HOST, &[]);
    let flags = flags(files.path(), &["--tls-required"]);
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let source = Cluster::with_dirs(1, |_, _| None, &flags);
    source.format_file("photos", &[]);
    let mirror = mirror_of(&source, &source.url(), 2, &flags);
    let with_ca = ["--tls-ca", flags[1]];
    let written = Mount::of(&source, "photos", &with_ca);
    fs::write(written.join("one"), "seen elsewhere").unwrap();
    written.unmount();
    catch_up(&source, &mirror, "photos");
    let seen = Mount::of(&mirror, "photos", &with_ca);
    assert_eq!(fs::read(seen.join("one")).unwrap(), b"seen elsewhere");
    seen.unmount();
}

/// Which secrets can be read on the loopback while a volume is used, by what they are.
fn overheard(tls: bool) -> Vec<(&'static str, bool)> {
    const NAME: &str = "a-name-that-is-nobody-s-business";
    const TEXT: &str = "what a small file says is nobody's business either; ";
    let files = scratch();
    certify(files.path(), HOST, &[]);
    let (node, client) = match tls {
        true => (flags(files.path(), &["--tls-required"]), 2),
        false => (Vec::new(), 0),
    };
    let node: Vec<&str> = node.iter().map(String::as_str).collect();
    let cluster = Cluster::with_dirs(3, |_, _| None, &node);
    cluster.format_file("private", &[]);
    let own_flags = &node[..node.len().min(4)];
    let proxy = Proxy::of(&cluster, "private", &files.path().join("cache"), own_flags);
    let mut ports: Vec<u16> = cluster.nodes.iter().map(|node| node.port).collect();
    ports.push(proxy.address.rsplit(':').next().unwrap().parse().unwrap());
    let capture = Capture::start(files.path(), &ports);

    let url = cluster.url();
    let token = cluster.run(&["admin", "create", "token", &url, "private"]);
    let token = token.success().out;
    let token_file = files.path().join("token");
    fs::write(&token_file, &token).unwrap();
    fs::set_permissions(&token_file, fs::Permissions::from_mode(0o600)).unwrap();
    let mount = |more: &[&str]| {
        let flags = [&node[..client], more].concat();
        Mount::with_token(&cluster, "private", &token_file, &flags)
    };
    let written = mount(&[]);
    fs::write(written.join(NAME), TEXT).unwrap();
    let large = TEXT.replace("small", "large").repeat(20_000);
    fs::write(written.join("large"), &large).unwrap();
    written.unmount();
    let read = mount(&["--cache-size", "0", "--proxy-group", &proxy.address]);
    assert_eq!(fs::read_to_string(read.join("large")).unwrap(), large);
    assert_eq!(fs::read_to_string(read.join(NAME)).unwrap(), TEXT);
    read.unmount();

    let secrets = [
        ("a name", NAME),
        ("a small file", TEXT),
        ("a large file", &large[..TEXT.len()]),
        ("a token", token.trim()),
    ];
    // It may be behind.
    let heard = wait_for("all to be heard", WITHIN, || {
        let heard = capture.heard();
        (heard.len() > large.len()).then_some(heard)
    });
    let is_heard = |secret: &str| support::data::contains(&heard, secret.as_bytes());
    secrets
        .map(|(what, secret)| (what, is_heard(secret)))
        .into()
}

#[test]
#[ignore = "needs root and FUSE"]
fn with_tls_alone_nobody_on_the_way_reads_names_contents_or_tokens() {
    for tls in [false, true] {
        for (what, is_heard) in overheard(tls) {
            assert_eq!(is_heard, !tls, "{what}, with TLS: {tls}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_serves_clients_beyond_its_64th_connection_and_then_stops_cleanly() {
    let directory = scratch();
    certify(directory.path(), HOST, &[]);
    let flags = flags(directory.path(), &["--tls-required"]);
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &flags);
    cluster.format_file("crowded", &[]);
    let token = Token::from_file(&cluster.token_file).unwrap();
    let files = Files {
        ca: directory.path().join("ca.pem"),
        own: None,
    };
    let options = ClusterOptions {
        dial: Dial::new(Some(Tls::load(files, false).unwrap())),
        ..ClusterOptions::default()
    };
    // Each client keeps its connection, so the later ones move to the node's second runtime.
    let peers = vec![cluster.nodes[0].address()];
    let clients: Vec<_> = (0..70)
        .map(|_| meta_client::Cluster::new(peers.clone(), token.clone(), options.clone()))
        .collect();
    for client in &clients {
        assert_eq!(client.list_volumes().await.unwrap().len(), 1);
    }
    let mut config = Config::new(token);
    config.tls_ca = Some(directory.path().join("ca.pem"));
    let url = cluster.volume_url("crowded");
    let volume = Volume::open(&url, config).await.unwrap();
    volume.write("file", "content").await.unwrap();

    cluster.stop_node(0);
    let log = fs::read_to_string(cluster.directory.join("node-1.log")).unwrap();
    for sign in ["panicked", "calls are still in progress"] {
        assert!(!log.contains(sign), "{log}");
    }
    cluster.start_node(0);
    assert_eq!(volume.read("file").await.unwrap(), "content");
    volume.close().await.unwrap();
}
