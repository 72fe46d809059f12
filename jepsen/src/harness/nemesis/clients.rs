//! Mounts, and their way to the data: proxies and the bucket.

use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sys::pthread::pthread_kill;
use nix::sys::signal::Signal;
use rand::RngExt;
use rand::rngs::StdRng;

use super::acknowledged::Acknowledged;
use super::{Excuse, Nemesis, PAST_REVOCATION, REFUSES, endure, some_seconds};
use crate::harness::crew::INTERRUPT;
use crate::harness::proxies;
use crate::harness::secrets::must;
use crate::harness::site::{Needs, Site};
use crate::support::{Fault, Mount};

/// How many crashes a keeper recovers from, however quickly they follow each other.
const CRASHES_SURVIVED: usize = 4;

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "stop-mount",
        class: "N4",
        what: "SIGSTOP of a mount for up to 7 s",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: stop_mount,
    },
    Nemesis {
        name: "freeze-mount",
        class: "N16",
        what: "SIGSTOP of a mount for longer than its delegations last",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: freeze_mount,
    },
    Nemesis {
        name: "bucket",
        class: "N11",
        what: "the S3 server fails in each of seven ways",
        excuses: Excuse::Leaks,
        needs: Needs::Nothing,
        strike: bucket,
    },
    Nemesis {
        name: "no-bucket",
        class: "N15",
        what: "the S3 server refuses every connection for up to 12 s",
        excuses: Excuse::Leaks,
        needs: Needs::Nothing,
        strike: no_bucket,
    },
    Nemesis {
        name: "lost-bucket",
        class: "N15",
        what: "the S3 server knows no such bucket, or refuses the keys, for up to 8 s",
        excuses: Excuse::Leaks,
        needs: Needs::Nothing,
        strike: lost_bucket,
    },
    Nemesis {
        name: "kill-mount",
        class: "N16",
        what: "SIGKILL of a mount; it comes back",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: kill_mount,
    },
    Nemesis {
        name: "abort-mount",
        class: "N16",
        what: "the kernel ends a mount's connection, as for `umount -f`; it comes back",
        excuses: Excuse::Closes,
        needs: Needs::Nothing,
        strike: abort_mount,
    },
    Nemesis {
        name: "hand-off",
        class: "N16",
        what: "`heliofs upgrade` passes a mount to a new process",
        // A compaction that is under way ends with the old process.
        excuses: Excuse::Leaks,
        needs: Needs::Nothing,
        strike: hand_off,
    },
    Nemesis {
        name: "crash-mount",
        class: "N16",
        what: "SIGKILL of a mount's worker; its keeper starts another",
        excuses: Excuse::Writes,
        needs: Needs::Nothing,
        strike: crash_mount,
    },
    Nemesis {
        name: "interrupts",
        class: "N16",
        what: "each program gets 200 signals a second",
        excuses: Excuse::Nothing,
        needs: Needs::Nothing,
        strike: interrupts,
    },
    Nemesis {
        name: "proxy",
        class: "N17",
        what: "one of three proxies with writeback is stopped, killed, or killed and wiped",
        excuses: Excuse::Nothing,
        needs: Needs::Proxies,
        strike: proxy,
    },
];

/// The slot of a mount that is there.
fn some_mount(site: &Site, random: &mut StdRng) -> usize {
    random.random_range(0..site.mounts.len())
}

fn stop_mount(site: &mut Site, random: &mut StdRng) {
    let (slot, lasts) = (some_mount(site, random), some_seconds(random, 0.5, 7.0));
    site.broken(
        format!("mount {slot} stands still for {lasts:.1?}"),
        |site| {
            let mounted = "it is mounted";
            site.mounts[slot].as_ref().expect(mounted).process.freeze();
            endure(site, random, lasts);
            let mount = site.mounts[slot].as_ref().expect(mounted);
            mount.process.signal(Signal::SIGCONT);
        },
    );
}

fn freeze_mount(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    let changes = (!site.mode.defers()).then(|| Acknowledged::by(site, slot));
    site.broken(format!("mount {slot} is frozen"), |site| {
        let mounted = "it is mounted";
        site.mounts[slot].as_ref().expect(mounted).process.freeze();
        sleep(PAST_REVOCATION);
        if let Some(changes) = changes {
            changes.expect_committed(site);
        }
        let mount = site.mounts[slot].as_ref().expect(mounted);
        mount.process.signal(Signal::SIGCONT);
    });
}

/// Has `end` end a mount's process, and mounts anew.
pub(super) fn end_mount(site: &mut Site, slot: usize, end: impl FnOnce(&mut Mount)) {
    let mut mount = site.mounts[slot].take().expect("it is mounted");
    site.comes_back(|_| end(&mut mount));
    site.keep_log(slot, &mount);
    drop(mount);
    site.comes_back(|site| site.mount(slot));
}

fn kill_mount(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    let changes = (!site.mode.defers()).then(|| Acknowledged::by(site, slot));
    site.broken(format!("mount {slot} is killed"), |site| {
        end_mount(site, slot, |mount| mount.process.kill());
    });
    if let Some(changes) = changes {
        changes.expect_committed(site);
    }
}

fn abort_mount(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    site.broken(format!("the connection of mount {slot} ends"), |site| {
        let path = &site.mounts[slot].as_ref().expect("it is mounted").path;
        umount2(path, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH).expect("it is ours");
        // It stores what it has, and ends by itself.
        end_mount(site, slot, |mount| {
            mount.process.wait(Duration::from_secs(90));
        });
    });
}

fn hand_off(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    site.broken(format!("mount {slot} is upgraded"), |site| {
        let mount = site.mounts[slot].as_ref().expect("it is mounted");
        let before = mount.worker();
        must(&site.cluster, &format!("upgrade {}", mount.path.display()));
        assert_ne!(mount.worker(), before, "the old worker still serves");
    });
}

/// How often the running nodes have revoked the delegations of a silent mount.
fn revocations(site: &Site) -> usize {
    let nodes = site.cluster.nodes.iter();
    nodes
        .filter_map(|node| node.process.as_ref())
        .map(|node| node.log().matches("no longer wait for its leases").count())
        .sum()
}

fn crash_mount(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    site.broken(format!("the worker of mount {slot} is killed"), |site| {
        let (from_ms, revoked) = (site.now(), revocations(site));
        let mount = site.mounts[slot].take().expect("it is mounted");
        site.comes_back(|_| mount.crash_worker());
        let crashes = mount.process.log().matches("has crashed").count();
        site.mounts[slot] = Some(mount);
        // The keeper would give up at the next one.
        if crashes == CRASHES_SURVIVED {
            end_mount(site, slot, |mount| mount.process.kill());
        }
        // To other mounts, a recovery that outlasts the delegations is a partition.
        if crashes == CRASHES_SURVIVED || revocations(site) > revoked {
            site.excuse_absence(from_ms);
        }
    });
}

fn interrupts(site: &mut Site, random: &mut StdRng) {
    let until = Instant::now() + some_seconds(random, 3.0, 6.0);
    site.broken("programs are interrupted".to_owned(), |site| {
        while Instant::now() < until {
            for worker in &site.workers {
                pthread_kill(*worker, INTERRUPT).expect("no thread was joined yet");
            }
            sleep(Duration::from_millis(5));
        }
    });
}

fn bucket(site: &mut Site, random: &mut StdRng) {
    // Time-outs last: programs that wait for them would miss the other faults.
    let mut faults = Fault::ALL;
    faults.sort_by_key(|fault| matches!(fault, Fault::TimeOut));
    for fault in faults {
        // Without a body that is asked for, a listing say, some have nothing to hit.
        let rate = random.random_range(0.1..0.6);
        site.broken(
            format!("the bucket: {fault:?}, {:.0} % of requests", rate * 100.0),
            |site| {
                site.bucket.set(Some((fault, rate)));
                endure(site, random, Duration::from_secs(4));
                site.bucket.set(None);
            },
        );
    }
    let (requests, faults) = site.bucket.take_counts();
    assert!(faults > 0, "none of {requests} requests failed");
}

/// Every request fails.
fn outage(site: &mut Site, random: &mut StdRng, fault: Fault, seconds_max: f64) {
    let lasts = some_seconds(random, 2.0, seconds_max);
    let what = match fault {
        Fault::Reset => "the bucket is away".to_owned(),
        _ => format!("{REFUSES}: {fault:?}"),
    };
    site.broken(what, |site| {
        site.bucket.set(Some((fault, 1.0)));
        endure(site, random, lasts);
        site.bucket.set(None);
    });
    assert!(site.bucket.take_counts().1 > 0, "nobody asked the bucket");
}

fn no_bucket(site: &mut Site, random: &mut StdRng) {
    outage(site, random, Fault::Reset, 12.0);
}

fn lost_bucket(site: &mut Site, random: &mut StdRng) {
    let fault = [Fault::NoSuchBucket, Fault::Forbidden][random.random_range(0..2)];
    outage(site, random, fault, 8.0);
}

fn proxy(site: &mut Site, random: &mut StdRng) {
    let (member, lasts) = (
        random.random_range(0..site.proxies.len()),
        some_seconds(random, 2.0, 5.0),
    );
    let how = ["stopped", "killed", "wiped"][random.random_range(0..3)];
    site.broken(format!("proxy {member} is {how}"), |site| {
        site.proxies[member].process.freeze();
        if how == "stopped" {
            endure(site, random, lasts);
            return site.proxies[member].process.signal(Signal::SIGCONT);
        }
        site.proxies[member].process.kill();
        if how == "wiped" {
            std::fs::remove_dir_all(proxies::folder(site, member)).expect("nobody uses it");
        }
        endure(site, random, lasts);
        site.proxies[member] = site.comes_back(|site| proxies::start(site, member));
    });
    let taken = proxies::metric(site, "heliofs_proxy_disk_bytes");
    assert!(taken > 0, "nothing went through the proxies");
}
