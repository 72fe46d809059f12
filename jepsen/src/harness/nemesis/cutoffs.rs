//! One mount or one proxy is cut off, while the others go on.

use std::fs::{self, File};
use std::io::Write;
use std::thread::{sleep, spawn};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;

use super::acknowledged::Acknowledged;
use super::{Excuse, Nemesis, PAST_REVOCATION, some_seconds};
use crate::harness::hosts::{Hosts, MOUNTS, PROXIES};
use crate::harness::metrics::losses;
use crate::harness::mode::Mode;
use crate::harness::probe::eventually;
use crate::harness::site::{Needs, Site};
use crate::support::{noise, wait_for};

/// A class of their own, in which closes count: these cuts are shorter than the 10 s after which a mount is passed over.
const BRIEF: &str = "N1-mount";

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "cut-mount",
        class: BRIEF,
        what: "a mount is cut off from all nodes for up to 5 s",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| {
            cut_mount(site, random, "is cut off from the nodes", |hosts, slot| {
                hosts.mount(slot).cut(&hosts.nodes.hosts());
            });
        },
    },
    Nemesis {
        name: "mount-leader",
        class: BRIEF,
        what: "the same, from the leader only",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: from_leader,
    },
    Nemesis {
        name: "mount-one-way",
        class: BRIEF,
        what: "the same, in one direction, then in the other",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: one_way,
    },
    Nemesis {
        name: "mount-bucket",
        class: BRIEF,
        what: "the same, from the S3 server only",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: |site, random| {
            cut_mount(site, random, "is cut off from the bucket", |hosts, slot| {
                hosts.mount(slot).cut(&[hosts.bucket()]);
            });
        },
    },
    Nemesis {
        name: "lose-mount",
        class: "N16",
        what: "a mount is cut off from all nodes until the other one has taken over its files",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: |site, random| match site.mode {
            Mode::Strict => lose_strict_mount(site, random),
            Mode::Deferred => lose_deferring_mount(site, random),
        },
    },
    Nemesis {
        name: "cut-proxy",
        class: "N17",
        what: "a proxy is cut off from its clients, from the S3 server, or from everybody",
        excuses: Excuse::Nothing,
        needs: Needs::Proxies,
        strike: cut_proxy,
    },
];

/// Has `cut` cut links, and heals them some seconds after the first packet has vanished.
fn cut_briefly(site: &mut Site, random: &mut StdRng, what: String, cut: impl FnOnce(&Hosts)) {
    // TCP tries again after 6 or 7 s, and then not before 12 s.
    let lasts = some_seconds(random, 2.0, 5.0);
    site.broken(what, |site| {
        cut(&site.hosts);
        wait_for("a packet on the cut links", Duration::from_secs(60), || {
            (site.hosts.dropped() > 0).then_some(())
        });
        sleep(lasts);
        site.hosts.heal();
    });
}

fn cut_mount(site: &mut Site, random: &mut StdRng, how: &str, cut: impl FnOnce(&Hosts, usize)) {
    let slot = random.random_range(0..MOUNTS);
    cut_briefly(site, random, format!("mount {slot} {how}"), |hosts| {
        cut(hosts, slot);
    });
    // Two cuts must not add up to a long one.
    site.comes_back(|site| {
        let path = site.roots()[slot].read().join(format!("back-{slot}"));
        let stored = File::create(path).and_then(|mut file| {
            file.write_all(&noise(70_000, 0))?;
            file.sync_all()
        });
        stored.unwrap_or_else(|error| panic!("mount {slot} stores nothing after a cut: {error}"));
    });
}

fn from_leader(site: &mut Site, random: &mut StdRng) {
    let leader = site.leader();
    let how = format!("is cut off from leader {leader}");
    cut_mount(site, random, &how, |hosts, slot| {
        hosts.mount(slot).cut(&[hosts.nodes.host(leader)]);
    });
}

fn one_way(site: &mut Site, random: &mut StdRng) {
    cut_mount(site, random, "hears no node", |hosts, slot| {
        hosts.mount(slot).deafen(&hosts.nodes.hosts());
    });
    cut_mount(site, random, "is heard by no node", |hosts, slot| {
        for node in hosts.nodes.hosts() {
            node.deafen(&[hosts.mount(slot)]);
        }
    });
}

/// What the mount acknowledged before the partition is committed, and it acknowledges neither a
/// `close` nor a `mkdir` during the partition.
fn lose_strict_mount(site: &mut Site, random: &mut StdRng) {
    let slot = random.random_range(0..MOUNTS);
    let changes = Acknowledged::by(site, slot);
    let mut open = File::create(changes.here.join("open")).expect("nothing is broken");
    let contested = changes.here.join("contested");
    let what = format!("mount {slot} is cut off until the other one takes over");
    site.broken(what, |site| {
        site.hosts.mount(slot).cut(&site.hosts.nodes.hosts());
        let mkdir = spawn(move || fs::create_dir(contested));
        let close = spawn(move || {
            open.write_all(b"closed")?;
            Mode::Strict.commit(open)
        });
        sleep(PAST_REVOCATION);
        assert!(site.hosts.dropped() > 0, "the cut links carried nothing");
        changes.expect_committed(site);
        site.comes_back(|site| {
            fs::create_dir(changes.there.join("contested")).expect("the other mount goes on");
            let returned_early = close.is_finished();
            site.hosts.heal();
            wait_for("the end of both calls", Duration::from_secs(120), || {
                (mkdir.is_finished() && close.is_finished()).then_some(())
            });
            let made = mkdir.join().expect("it does not panic");
            assert!(made.is_err(), "both mounts created the same directory");
            if close.join().expect("it does not panic").is_ok() {
                assert!(!returned_early, "a partitioned mount acknowledged a close");
                let found = fs::read(changes.there.join("open")).expect("the other mount goes on");
                assert_eq!(found, b"closed", "a close after the partition is lost");
            }
        });
    });
}

/// The other mount is let in after 10 s of silence, and finds the file as it was stored last. What it stores then stays.
fn lose_deferring_mount(site: &mut Site, random: &mut StdRng) {
    let slot = random.random_range(0..MOUNTS);
    let name = format!("taken-over-{}", site.faults.len());
    let [here, there] = [slot, (slot + 1) % MOUNTS].map(|it| site.roots()[it].read().join(&name));
    let [stored, unsynced, newer] = [(); 3].map(|()| noise(70_000, random.random()));
    let mut held = File::create(&here).expect("nothing is broken");
    held.write_all(&stored).expect("nothing is broken");
    held.sync_all().expect("nothing is broken");
    let what = format!("mount {slot} is cut off until the other one takes over");
    let host = site.hosts.mount(slot).address();
    let lost_before = eventually("scraping the mount", || losses(host));
    let was_written = site.broken(what, |site| {
        site.hosts.mount(slot).cut(&site.hosts.nodes.hosts());
        // It may be refused already.
        let was_written = held.write_all(&unsynced).is_ok();
        site.comes_back(|_| {
            let found = fs::read(&there).expect("the other mount is let in");
            assert!(found == stored, "{name} is not as it was stored last");
            let mut file = File::create(&there).expect("the other mount goes on");
            file.write_all(&newer).expect("the other mount goes on");
            file.sync_all().expect("the other mount goes on");
        });
        assert!(site.hosts.dropped() > 0, "the cut links carried nothing");
        site.hosts.heal();
        was_written
    });
    site.comes_back(|site| {
        // With data that it could not store, this fails.
        held.sync_all().ok();
        drop(held);
        let found = fs::read(&there).expect("the other mount goes on");
        assert!(found == newer, "mount {slot} came back and changed {name}");
        if was_written {
            expect_reported_loss(site, slot, &name, lost_before);
        }
        File::create(&here).expect("O_TRUNC makes a file usable whose data was lost");
    });
}

/// The mount counts the loss of the file `name`, and logs its path.
fn expect_reported_loss(site: &Site, slot: usize, name: &str, lost_before: f64) {
    let mount = site.mounts[slot].as_ref().expect("it is mounted");
    let path = format!("/work/{name}");
    eventually(&format!("reporting the loss of {path}"), || {
        let counted = losses(site.hosts.mount(slot).address())?;
        anyhow::ensure!(counted > lost_before, "no counter has risen");
        let names_it = |line: &str| line.contains("ERROR") && line.contains(&path);
        anyhow::ensure!(
            mount.process.log().lines().any(names_it),
            "no error names it"
        );
        Ok(())
    });
}

fn cut_proxy(site: &mut Site, random: &mut StdRng) {
    let member = random.random_range(0..PROXIES);
    let from = ["its clients", "the bucket", "everybody"][random.random_range(0..3)];
    let what = format!("proxy {member} is cut off from {from}");
    cut_briefly(site, random, what, |hosts| {
        let proxy = hosts.proxy(member);
        let mut others = match from {
            "its clients" => vec![hosts.mount(0), hosts.mount(1), hosts.gateway()],
            "the bucket" => vec![hosts.bucket()],
            _ => [
                hosts.nodes.hosts(),
                hosts.clients.hosts(),
                vec![hosts.bucket()],
            ]
            .concat(),
        };
        others.retain(|other| other.address() != proxy.address());
        proxy.cut(&others);
    });
}
