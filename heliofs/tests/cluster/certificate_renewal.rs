//! Certificate and CA files that change while nodes, proxies and mounts run.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::support::cluster::{HELIOFS, run};
use crate::support::health::Monitor;
use crate::support::token::keep;
use crate::support::{Cluster, Mount, Proxy, noise, scratch, wait_for};

const REJECTED: &str = "heliofs_tls_reload_failed_bool";
const EXPIRY: &str = "heliofs_tls_certificate_expiry_timestamp_seconds";
const HOUR: Duration = Duration::from_secs(3600);

struct Ca {
    pem: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    fn new(name: &str) -> Self {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self {
            pem: params.self_signed(&key).unwrap().pem(),
            issuer: Issuer::new(params, key),
        }
    }
}

/// The CA file, certificate and key of a server at 127.0.0.1.
struct Server {
    ca: String,
    certificate: String,
    key: KeyPair,
    directory: tempfile::TempDir,
}

impl Server {
    fn new(ca: &Ca) -> Self {
        let directory = scratch();
        let file = |name| format!("{}/{name}", directory.path().display());
        let server = Self {
            ca: file("ca.pem"),
            certificate: file("own.pem"),
            key: KeyPair::generate().unwrap(),
            directory,
        };
        keep(
            &server.directory.path().join("own.key"),
            &server.key.serialize_pem(),
        );
        server.trust(&[ca]);
        server.renew(ca, "first", |_| {});
        server
    }

    fn flags(&self) -> [&str; 4] {
        ["--tls-ca", &self.ca, "--tls-cert", &self.certificate]
    }

    fn trust(&self, cas: &[&Ca]) {
        let text: String = cas.iter().map(|ca| ca.pem.as_str()).collect();
        keep(Path::new(&self.ca), &text);
    }

    fn renew(&self, ca: &Ca, name: &str, change: impl FnOnce(&mut CertificateParams)) {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        change(&mut params);
        let signed = params.signed_by(&self.key, &ca.issuer).unwrap();
        keep(Path::new(&self.certificate), &signed.pem());
    }
}

fn wait_until_used(monitor: &Monitor, kind: &str, name: &str) {
    let series = format!("{EXPIRY}{{kind=\"{kind}\",subject=\"CN={name}\"}}");
    monitor.wait_until(&series, |until| until > 0.0);
}

#[test]
fn a_node_keeps_its_certificate_when_peers_would_reject_the_renewal() {
    let (ca, other) = (Ca::new("ours"), Ca::new("other"));
    let (server, monitor) = (Server::new(&ca), Monitor::on_free_port());
    let flags = [&server.flags()[..], &monitor.flags()].concat();
    let cluster = Cluster::with_dirs(1, |_, _| None, &flags);
    let is_rejected = |why: &str| {
        wait_for(why, Duration::from_secs(60), || {
            let is_reported = monitor.value(REJECTED) == Some(1.0);
            let log = cluster.nodes[0].process.as_ref().unwrap().log();
            (is_reported && log.contains(why)).then_some(())
        });
        wait_until_used(&monitor, "server", "first");
        cluster.status();
    };
    let now = SystemTime::now();
    server.renew(&ca, "bad", |it| it.extended_key_usages = vec![ServerAuth]);
    is_rejected("lacks clientAuth");
    server.renew(&ca, "bad", |it| it.extended_key_usages = vec![ClientAuth]);
    is_rejected("lacks serverAuth");
    server.renew(&ca, "bad", |it| it.not_after = (now - HOUR).into());
    is_rejected("expired on");
    server.renew(&ca, "bad", |it| it.not_before = (now + HOUR).into());
    is_rejected("is not valid before");
    server.renew(&ca, "bad", |it| it.subject_alt_names.clear());
    is_rejected("not for 127.0.0.1");
    server.renew(&other, "bad", |_| {});
    is_rejected("not signed by a CA");
    keep(Path::new(&server.certificate), &"x".repeat(2 << 20));
    is_rejected("limit of 1 MiB");

    // The bad certificate does not hold back a new CA.
    server.trust(&[&ca, &other]);
    wait_until_used(&monitor, "ca", "other");
    // This one is loaded when it becomes valid, although its file does not change then.
    let soon = SystemTime::now() + Duration::from_secs(3);
    server.renew(&other, "good", |it| it.not_before = soon.into());
    wait_until_used(&monitor, "server", "good");
    assert_eq!(monitor.value(REJECTED), Some(0.0));
    cluster.status();
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_running_mount_reaches_nodes_and_proxies_under_a_new_ca() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let [node, cache, client] = [(); 3].map(|()| Server::new(&old));
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &node.flags());
    cluster.format_file("rotated", &[]);
    let (writer, data) = (cluster.mount("rotated"), noise(1 << 20, 1));
    fs::write(writer.join("file"), &data).unwrap();
    writer.unmount();
    let folder = cluster.directory.join("proxy");
    let proxy = Proxy::of(&cluster, "rotated", &folder, &cache.flags());
    let monitor = Monitor::on_free_port();
    let flags = [
        "--tls-ca",
        &client.ca,
        "--proxy-group",
        &proxy.address,
        "--metrics",
        &monitor.0,
    ];
    let mount = Mount::of(&cluster, "rotated", &flags);

    // A proxy shows its certificate to nobody as a client.
    cache.trust(&[&new]);
    cache.renew(&new, "second", |it| {
        it.extended_key_usages = vec![ServerAuth]
    });
    wait_until_used(&Monitor(proxy.address.clone()), "server", "second");
    // The mount learns of the CA last, after it has lost its connection.
    cluster.stop_node(0);
    node.trust(&[&new]);
    node.renew(&new, "second", |_| {});
    cluster.start_node(0);
    monitor.wait_for_readiness("503");
    client.trust(&[&new]);
    monitor.wait_for_readiness("200");

    assert_eq!(fs::read(mount.join("file")).unwrap(), data);
    Monitor(proxy.address.clone()).wait_until("heliofs_proxy_fetches_total", |count| count > 0.0);
    mount.unmount();
}

#[test]
fn a_node_does_not_start_with_a_file_above_the_limit() {
    for name in ["ca.pem", "own.pem", "own.key"] {
        let server = Server::new(&Ca::new("ours"));
        let directory = server.directory.path();
        // Sparse, and far too large to be read.
        let file = fs::File::options().write(true).open(directory.join(name));
        file.unwrap().set_len(1 << 40).unwrap();
        let mut node = Command::new(HELIOFS);
        node.args(["meta", "--id", "1", "--listen", "127.0.0.1:0", "--data-dir"])
            .arg(directory.join("node"))
            .args(server.flags())
            .env("HELIOFS_TOKEN", "0123456789abcdef");
        run(&mut node).failure(
            1,
            &format!("{name}: the file is larger than the limit of 1 MiB"),
        );
    }
}

#[test]
fn nodes_and_proxies_are_not_ready_while_their_certificate_is_expired() {
    let ca = Ca::new("ours");
    let (node, cache) = (Server::new(&ca), Server::new(&ca));
    let monitor = Monitor::on_free_port();
    let flags = [&node.flags()[..], &monitor.flags()].concat();
    let mut cluster = Cluster::with_dirs(1, |_, _| None, &flags);
    cluster.format_file("expired", &[]);
    let expire = |server: &Server| {
        server.renew(&ca, "old", |it| {
            it.not_after = (SystemTime::now() - HOUR).into()
        });
    };
    let is_ready_once_renewed = |server: &Server, monitor: &Monitor| {
        wait_for("the reason", Duration::from_secs(60), || {
            monitor
                .wait_for_readiness("503")
                .contains("has expired")
                .then_some(())
        });
        server.renew(&ca, "new", |_| {});
        monitor.wait_for_readiness("200");
    };

    expire(&cache);
    let folder = cluster.directory.join("proxy");
    let proxy = Proxy::of(&cluster, "expired", &folder, &cache.flags());
    is_ready_once_renewed(&cache, &Monitor(proxy.address.clone()));

    cluster.stop_node(0);
    expire(&node);
    cluster.spawn_node(0);
    is_ready_once_renewed(&node, &monitor);
}
