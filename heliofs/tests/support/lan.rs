//! A network: one network namespace a host, joined by a bridge, each reachable from the test. Links between any two
//! hosts can be cut and healed; packets then vanish, as behind a broken switch.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use super::cluster::run;
use super::spawner;

/// Networks of this process so far: two tests of one process must not share one.
static COUNT: AtomicU32 = AtomicU32::new(0);

/// Where the rules of a host go.
const CHAINS: &str = "add table inet cuts; \
    add chain inet cuts in { type filter hook input priority 0 ; }; \
    add chain inet cuts out { type filter hook output priority 0 ; }";

pub struct Lan {
    /// Begins the names of everything that belongs to it.
    tag: String,
    /// First three bytes of its addresses.
    prefix: String,
    hosts: usize,
}

/// One host of a [`Lan`]. What it is made deaf to counts among the packets that this network has dropped, and is healed with it.
#[derive(Clone, Copy)]
pub struct Host<'a> {
    lan: &'a Lan,
    index: usize,
}

impl Host<'_> {
    pub fn address(self) -> IpAddr {
        self.lan.address(self.index).parse().unwrap()
    }

    /// The file of its network namespace.
    pub fn namespace(self) -> PathBuf {
        format!("/var/run/netns/{}", self.lan.namespace(self.index)).into()
    }

    /// The processes that `work` starts run on this host. They see the same files and mounts as the test.
    pub fn runs<T>(self, work: impl FnOnce() -> T) -> T {
        spawner::within(self.lan.inside(self.index), work)
    }

    /// From now on nothing gets here from `others`; what it sends arrives there.
    pub fn deafen(self, others: &[Host<'_>]) {
        self.drops(others, "");
    }

    /// From now on no answer gets here from `others`, but their acknowledgements do: TCP goes on sending to them.
    pub fn lose_answers(self, others: &[Host<'_>]) {
        self.drops(others, "tcp flags & psh == psh");
    }

    fn drops(self, others: &[Host<'_>], which: &str) {
        // One command: all at the same moment.
        let rules = others.iter().map(|other| {
            let from = other.address();
            format!("add rule inet cuts in ip saddr {from} {which} counter drop;")
        });
        self.lan.nft(self.index, &[&rules.collect::<String>()]);
    }

    /// From now on nothing gets from here to `others`, or back.
    pub fn cut(self, others: &[Host<'_>]) {
        self.deafen(others);
        others.iter().for_each(|other| other.deafen(&[self]));
    }
}

fn must(program: &str, arguments: &[&str]) -> String {
    let ran = run(Command::new(program).args(arguments));
    assert_eq!(ran.code, 0, "{program} {arguments:?}: {}", ran.err);
    ran.out
}

impl Lan {
    /// Needs root, ip and nft.
    pub fn new(hosts: usize) -> Self {
        super::need_root();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let process = std::process::id();
        // Process ids of tests that run at the same time are close to each other: these differ.
        let lan = Self {
            tag: format!("hl{process}{count}"),
            prefix: format!(
                "10.{}.{}",
                100 + (process / 250 + count) % 100,
                process % 250
            ),
            hosts,
        };
        let bridge = lan.bridge();
        must("ip", &["link", "add", &bridge, "type", "bridge"]);
        let own = format!("{}.254/24", lan.prefix);
        must("ip", &["addr", "add", &own, "dev", &bridge]);
        must("ip", &["link", "set", &bridge, "up"]);
        for host in 0..hosts {
            let namespace = lan.namespace(host);
            let (outside, address) = (lan.outside(host), format!("{}/24", lan.address(host)));
            must("ip", &["netns", "add", &namespace]);
            let pair = [
                "link", "add", &outside, "type", "veth", "peer", "name", "eth0",
            ];
            must("ip", &[&pair[..], &["netns", &namespace]].concat());
            must("ip", &["link", "set", &outside, "master", &bridge, "up"]);
            let inside = ["-n", &namespace];
            for command in [
                &["addr", "add", &address, "dev", "eth0"][..],
                &["link", "set", "eth0", "up"],
                &["link", "set", "lo", "up"],
            ] {
                must("ip", &[&inside[..], command].concat());
            }
            lan.nft(host, &[CHAINS]);
        }
        lan
    }

    fn bridge(&self) -> String {
        format!("{}b", self.tag)
    }

    /// The end of the host's link that is on the bridge.
    fn outside(&self, host: usize) -> String {
        format!("{}v{host}", self.tag)
    }

    pub fn len(&self) -> usize {
        self.hosts
    }

    pub fn host(&self, index: usize) -> Host<'_> {
        assert!(index < self.hosts, "there is no host {index}");
        Host { lan: self, index }
    }

    pub fn hosts(&self) -> Vec<Host<'_>> {
        (0..self.hosts).map(|index| self.host(index)).collect()
    }

    fn namespace(&self, host: usize) -> String {
        format!("{}n{host}", self.tag)
    }

    pub fn address(&self, host: usize) -> String {
        format!("{}.{}", self.prefix, host + 1)
    }

    fn nft(&self, host: usize, arguments: &[&str]) -> String {
        let inside = self.inside(host);
        must("nsenter", &[&[&inside[..], "nft"], arguments].concat())
    }

    /// What makes `nsenter` run a command on the host. Not `ip netns exec`: that gives it a mount namespace of its own, with
    /// copies of the test's mounts, which then outlive their umount.
    pub fn inside(&self, host: usize) -> String {
        format!("--net={}", self.host(host).namespace().display())
    }

    /// From now on nothing gets from either host to the other.
    pub fn cut(&self, one: usize, other: usize) {
        self.host(one).cut(&[self.host(other)]);
    }

    /// From now on nothing gets from `host` to the test or to another network; what they send arrives there.
    pub fn mute(&self, host: usize) {
        let neighbours = format!("{}-{}", self.address(0), self.address(self.hosts - 1));
        let rule = format!("add rule inet cuts out oif eth0 ip daddr != {neighbours} counter drop");
        self.nft(host, &[&rule]);
    }

    /// As [`Lan::new`]; its hosts reach those of other such networks, if this process's network forwards packets.
    pub fn routed(hosts: usize) -> Self {
        let lan = Self::new(hosts);
        let via = format!("{}.254", lan.prefix);
        for host in 0..hosts {
            let inside = lan.namespace(host);
            must(
                "ip",
                &["-n", &inside, "route", "add", "default", "via", &via],
            );
        }
        lan
    }

    /// From now on nothing gets from its hosts to those of `other`, or back.
    pub fn cut_from(&self, other: &Self) {
        let theirs = format!("{}.0/24", other.prefix);
        let rules = ["in ip saddr", "out ip daddr"]
            .map(|way| format!("add rule inet cuts {way} {theirs} counter drop;"));
        for host in 0..self.hosts {
            self.nft(host, &[&rules.concat()]);
        }
    }

    /// From now on a fifth of what `host` is sent vanishes.
    pub fn lose_some(&self, host: usize) {
        self.nft(
            host,
            &[&format!(
                "add rule inet cuts in meta random < {} counter drop",
                u32::MAX / 5
            )],
        );
    }

    /// What `host` is sent passes at 1 Mbit/s, after waiting for up to 400 ms, until the link is healed.
    pub fn slow(&self, host: usize) -> SlowLink {
        let link = SlowLink(self.outside(host));
        let pace = ["rate", "1mbit", "burst", "16kb", "latency", "400ms"];
        must(
            "tc",
            &[&["qdisc", "add", "dev", &link.0, "root", "tbf"], &pace[..]].concat(),
        );
        link
    }

    /// Cuts `host` off from all other hosts; the test still reaches it.
    pub fn isolate(&self, host: usize) {
        for other in (0..self.hosts).filter(|other| *other != host) {
            self.cut(host, other);
        }
    }

    /// Packets that vanished since the last heal: a fault that hit nothing proves nothing.
    pub fn dropped(&self) -> u64 {
        let mut sum = 0;
        for host in 0..self.hosts {
            let listing = self.nft(host, &["-j", "list", "table", "inet", "cuts"]);
            let listing: serde_json::Value = serde_json::from_str(&listing).unwrap();
            let items = listing["nftables"].as_array().unwrap();
            sum += items
                .iter()
                .filter_map(|item| item["rule"]["expr"].as_array())
                .flatten()
                .filter_map(|expression| expression["counter"]["packets"].as_u64())
                .sum::<u64>();
        }
        sum
    }

    /// All links are whole again.
    pub fn heal(&self) {
        for host in 0..self.hosts {
            self.nft(host, &["flush", "table", "inet", "cuts"]);
        }
    }
}

/// A host's link while it is slow.
pub struct SlowLink(String);

impl SlowLink {
    pub fn heal(self) {
        must("tc", &["qdisc", "del", "dev", &self.0, "root"]);
    }
}

impl Drop for Lan {
    fn drop(&mut self) {
        // What was not made, because making it failed, can't be removed: that is no second failure.
        for host in 0..self.hosts {
            // A namespace lives on while the kernel tries to end connections of killed processes; its link must not.
            run(Command::new("ip").args(["link", "del", &self.outside(host)]));
            run(Command::new("ip").args(["netns", "del", &self.namespace(host)]));
        }
        run(Command::new("ip").args(["link", "del", &self.bridge()]));
    }
}
