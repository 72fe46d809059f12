//! Mounts, and their way to the data: proxies and the bucket.

use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use rand::Rng;
use rand::rngs::StdRng;

use super::{Nemesis, some_seconds};
use crate::harness::site::{Needs, Site};
use crate::support::{Fault, Mount};

pub(super) const ALL: &[Nemesis] = &[
    Nemesis {
        name: "stop-mount",
        class: "N4",
        what: "SIGSTOP of a mount for up to 7 s",
        unstored: true,
        needs: Needs::Nothing,
        strike: stop_mount,
    },
    Nemesis {
        name: "bucket",
        class: "N11",
        what: "the S3 server fails in each of seven ways",
        unstored: true,
        needs: Needs::Nothing,
        strike: bucket,
    },
    Nemesis {
        name: "no-bucket",
        class: "N15",
        what: "the S3 server refuses every connection for up to 12 s",
        unstored: true,
        needs: Needs::Nothing,
        strike: no_bucket,
    },
    Nemesis {
        name: "kill-mount",
        class: "N16",
        what: "SIGKILL of a mount; it comes back",
        unstored: true,
        needs: Needs::Nothing,
        strike: kill_mount,
    },
    Nemesis {
        name: "proxy",
        class: "N17",
        what: "one of three proxies with writeback is stopped, killed, or killed and wiped",
        unstored: false,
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
            let mount = site.mounts[slot].as_ref().expect("it is mounted");
            mount.process.freeze();
            sleep(lasts);
            mount.process.signal(Signal::SIGCONT);
        },
    );
}

fn kill_mount(site: &mut Site, random: &mut StdRng) {
    let slot = some_mount(site, random);
    site.broken(format!("mount {slot} is killed"), |site| {
        let mut mount: Mount = site.mounts[slot].take().expect("it is mounted");
        mount.process.kill();
        site.keep_log(slot, &mount);
        drop(mount);
        site.comes_back(|site| site.mount(slot));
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
                sleep(Duration::from_secs(4));
                site.bucket.set(None);
            },
        );
    }
    let (requests, faults) = site.bucket.take_counts();
    assert!(faults > 0, "none of {requests} requests failed");
}

fn no_bucket(site: &mut Site, random: &mut StdRng) {
    let lasts = some_seconds(random, 2.0, 12.0);
    site.broken("the bucket is away".to_owned(), |site| {
        site.bucket.set(Some((Fault::Reset, 1.0)));
        sleep(lasts);
        site.bucket.set(None);
    });
    assert!(site.bucket.take_counts().1 > 0, "nobody asked the bucket");
}

fn proxy(site: &mut Site, random: &mut StdRng) {
    let (member, lasts) = (
        random.random_range(0..site.proxies.len()),
        some_seconds(random, 2.0, 5.0),
    );
    let how = ["stopped", "killed", "wiped"][random.random_range(0..3)];
    site.broken(format!("proxy {member} is {how}"), |site| {
        let process = &mut site.proxies[member].process;
        process.freeze();
        if how == "stopped" {
            sleep(lasts);
            return process.signal(Signal::SIGCONT);
        }
        process.kill();
        if how == "wiped" {
            std::fs::remove_dir_all(site.proxy_folder(member)).expect("nobody uses it");
        }
        sleep(lasts);
        let address = site.proxies[member].address.clone();
        site.proxies[member] = site.comes_back(|site| site.start_proxy(member, address));
    });
    let taken = site
        .proxies
        .iter()
        .map(|it| it.metric("heliofs_proxy_disk_bytes"));
    assert!(taken.sum::<u64>() > 0, "nothing went through the proxies");
}
