//! Elections with slow DNS and over slow links, and what nodes report when they lose the quorum.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::support::cluster::{HELIOFS, run};
use crate::support::health::{Monitor, tls_flags};
use crate::support::token::keep;
use crate::support::{Process, Ran, Relay, free_ports, scratch, spawner, wait_for};

const WITHIN: Duration = Duration::from_secs(60);
const LEADS: &str = "heliofs_meta_leader_bool";

struct Node {
    process: Option<Process>,
    port: u16,
    /// How the others reach it: by name, and through `link` if there is one.
    advertised: String,
    monitor: Monitor,
    link: Option<Relay>,
}

/// Nodes with TLS that know each other by name, with a resolver that the test controls.
struct Nodes {
    all: Vec<Node>,
    flags: Vec<String>,
    directory: tempfile::TempDir,
}

impl Nodes {
    fn start(count: usize, round_trip: Duration, flags: &str) -> Self {
        spawner::ready();
        let directory = scratch();
        let names = "127.0.0.1,n0.test,n1.test,n2.test,n3.test,n4.test";
        let tls = tls_flags(directory.path(), names).into_iter();
        let all = free_ports(count).into_iter().enumerate().map(|(at, port)| {
            let own = format!("127.0.0.1:{port}");
            let link = (!round_trip.is_zero()).then(|| Relay::start(&own, round_trip / 2));
            let address = link.as_ref().map_or(own, Relay::address);
            Node {
                process: None,
                port,
                advertised: address.replace("127.0.0.1", &format!("n{at}.test")),
                monitor: Monitor::on_free_port(),
                link,
            }
        });
        let mut nodes = Self {
            all: all.collect(),
            flags: tls
                .chain(flags.split_whitespace().map(Into::into))
                .collect(),
            directory,
        };
        fs::write(nodes.file("dns.c"), include_str!("elections/slow_dns.c")).unwrap();
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-o"]);
        run(compile.args([nodes.file("dns.so"), nodes.file("dns.c")])).success();
        nodes.set_dns("0 127.0.0.1");
        (0..count).for_each(|index| nodes.spawn(index));
        let first = nodes.url(0);
        nodes.run(&["raft", "init", &first]).success();
        for (node, id) in nodes.all[1..].iter().zip(2..) {
            nodes
                .run(&["raft", "add", &first, &format!("{id}"), &node.advertised])
                .success();
        }
        nodes.wait_until_ready();
        nodes
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn url(&self, index: usize) -> String {
        format!("helio://127.0.0.1:{}", self.all[index].port)
    }

    fn set_dns(&self, delay_and_address: &str) {
        keep(&self.file("dns"), delay_and_address);
    }

    fn prepare<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        command
            .env("LD_PRELOAD", self.file("dns.so"))
            .env("SLOW_DNS", self.file("dns"))
            .env("HELIOFS_TLS_CA", self.file("ca.pem"))
            .env("HELIOFS_TOKEN", "0123456789abcdef")
    }

    fn run(&self, arguments: &[&str]) -> Ran {
        run(self.prepare(&mut Command::new(HELIOFS)).args(arguments))
    }

    fn spawn(&mut self, index: usize) {
        let (node, id) = (&self.all[index], (index + 1).to_string());
        let log = self.file(&format!("{id}.log"));
        let process = Process::start("a node", &log, HELIOFS.as_ref(), |command| {
            self.prepare(command)
                .args(["meta", "--id", &id, "--advertise", &node.advertised])
                .args(["--listen", &format!("127.0.0.1:{}", node.port)])
                .arg("--data-dir")
                .arg(self.file(&id))
                .args(node.monitor.flags())
                .args(&self.flags);
        });
        node.monitor.wait_until(LEADS, |_| true);
        self.all[index].process = Some(process);
    }

    fn kill(&mut self, index: usize) {
        self.all[index].process.take().unwrap().kill();
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.all.iter().filter(|node| node.process.is_some())
    }

    fn leader(&self) -> usize {
        let leads = |node: &Node| node.process.is_some() && node.monitor.value(LEADS) == Some(1.0);
        wait_for("a leader", WITHIN, || self.all.iter().position(leads))
    }

    fn wait_until_ready(&self) {
        for node in self.running() {
            node.monitor.wait_for_readiness("200");
        }
    }

    fn wait_until_all_report_no_quorum(&self) {
        for node in self.running() {
            node.monitor.wait_for_readiness("503");
            for series in [LEADS, "heliofs_meta_quorum_bool", "heliofs_meta_ready_bool"] {
                node.monitor.wait_for_value(series, 0.0);
            }
        }
    }
}

#[test]
fn a_leader_and_its_last_follower_are_not_ready_until_the_quorum_is_back() {
    let mut nodes = Nodes::start(4, Duration::ZERO, "");
    let leader = nodes.leader();
    nodes.kill((leader + 1) % 4);
    nodes.kill((leader + 2) % 4);
    nodes.wait_until_all_report_no_quorum();
    nodes.spawn((leader + 1) % 4);
    nodes.wait_until_ready();
}

#[test]
fn a_follower_that_is_left_alone_is_not_ready_and_logs_its_failed_votes() {
    let mut nodes = Nodes::start(3, Duration::ZERO, "");
    let leader = nodes.leader();
    nodes.kill((leader + 1) % 3);
    nodes.kill(leader);
    nodes.wait_until_all_report_no_quorum();
    let left = nodes.running().next().unwrap();
    left.monitor
        .wait_until("heliofs_meta_votes_failed_total", |count| count > 0.0);
    let process = left.process.as_ref().unwrap();
    process.wait_for_line("a vote request failed");
    process.wait_for_line("Connection refused");
}

#[test]
fn a_leader_is_elected_while_dns_is_slow_or_down() {
    let mut nodes = Nodes::start(3, Duration::ZERO, "");
    // This is longer than the timeouts for a vote and for a connection.
    nodes.set_dns("1200 127.0.0.1");
    let first = nodes.leader();
    nodes.kill(first);
    let by_name = format!("helio://{}", nodes.all[nodes.leader()].advertised);
    nodes.run(&["admin", "list", "token", &by_name]).success();

    // A restarted node has nothing cached.
    nodes.spawn(first);
    nodes.wait_until_ready();
    nodes.set_dns("0");
    nodes.kill(nodes.leader());
    let leader = nodes.all[nodes.leader()].process.as_ref().unwrap();
    leader.wait_for_line("cannot resolve the name of a node");
}

#[test]
fn a_cached_address_is_replaced_when_slow_dns_gives_another() {
    let mut nodes = Nodes::start(2, Duration::ZERO, "");
    (0..2).for_each(|index| nodes.kill(index));
    nodes.set_dns("0 127.0.0.2");
    (0..2).for_each(|index| nodes.spawn(index));
    for node in &nodes.all {
        node.monitor
            .wait_until("heliofs_meta_votes_failed_total", |count| count > 0.0);
    }
    nodes.set_dns("500 127.0.0.1");
    nodes.wait_until_ready();
}

/// A round trip takes longer than a turn, so all followers pass the pre-vote and vote for themselves.
#[test]
fn a_split_vote_after_the_leader_s_death_does_not_wait_for_the_timers() {
    let timers = "--heartbeat 2s --election-min 5m --election-max 6m";
    let mut nodes = Nodes::start(3, Duration::from_millis(200), timers);
    let old = nodes.leader();
    // Without its relay, the leader's address refuses connections.
    nodes.all[old].link = None;
    nodes.kill(old);
    assert_ne!(nodes.leader(), old);
    nodes.wait_until_ready();
}

/// With `HELIOFS_RTT_MS`, `HELIOFS_RTT_FLAGS` and `--nocapture` this measures other links.
#[test]
fn a_cluster_fails_over_at_the_supported_round_trip_time() {
    let millis = std::env::var("HELIOFS_RTT_MS").map_or(50, |it| it.parse().unwrap());
    let flags = std::env::var("HELIOFS_RTT_FLAGS").unwrap_or_default();
    let mut nodes = Nodes::start(3, Duration::from_millis(millis), &flags);
    for _ in 0..2 {
        let (old, killed) = (nodes.leader(), Instant::now());
        nodes.kill(old);
        let url = nodes.url(nodes.leader());
        let (failover, reading) = (killed.elapsed(), Instant::now());
        for _ in 0..5 {
            nodes.run(&["admin", "list", "token", &url]).success();
        }
        let read = reading.elapsed() / 5;
        println!("round trip {millis} ms: failover {failover:.1?}, a reading command {read:.1?}");
        nodes.spawn(old);
        nodes.wait_until_ready();
    }
}
