//! Further mounts join the volume and vanish for good, as spot machines do.
//!
//! The workloads' mounts stay healthy, so this excuses no lost close.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;

use super::{Excuse, Nemesis, roles, some_seconds};
use crate::harness::hosts::MOUNTS;
use crate::harness::mode::Mode;
use crate::harness::probe::{eventually, expect_service, store, write_and_close};
use crate::harness::secrets::{must, operate};
use crate::harness::site::{Needs, Site, VOLUME};
use crate::harness::tokens::Role;
use crate::support::{Mount, noise, wait_for};

pub(super) const ALL: &[Nemesis] = &[Nemesis {
    name: "vanish",
    class: "vanish",
    what: "three more mounts (idle, with a lock, writing) vanish for good while the leader keeps changing",
    excuses: Excuse::Leaks,
    needs: Needs::Nothing,
    strike: vanish,
}];

/// Four session timeouts. The simulator checks the exact time.
const EXPIRY_MAX: Duration = Duration::from_secs(120);

fn vanish(site: &mut Site, random: &mut StdRng) {
    let name = format!("spot-{}", site.faults.len());
    let home = site.roots()[random.random_range(0..MOUNTS)]
        .read()
        .join(&name);
    let content = noise(300_000, random.random());
    prepare(&home, &content).expect("nothing is broken");

    let token = site.secrets.token_file(Role::Writer, &site.cluster);
    let flags = format!("--cache-size 0 {}", site.programs.mount_flags(site.mode));
    let mount = || site.secrets.mount(&site.client_url(), &token, &flags);
    let mut mounts = [(); 3].map(|()| site.hosts.spot().runs(mount));
    let sessions = mounts.each_ref().map(|mount| session_of(site, mount));
    let [_, locker, writer] = mounts.each_ref().map(|it| it.join("work").join(&name));
    let held = hold(&locker, &writer, &content, site.mode).expect("nothing is broken");

    let loses_power: bool = random.random();
    let how = if loses_power {
        "lose power"
    } else {
        "are killed"
    };
    site.broken(format!("three more mounts {how}"), |site| {
        if loses_power {
            // The nodes do not see the connections end.
            site.hosts.spot().cut(&site.hosts.nodes.hosts());
        }
        for (slot, mount) in (MOUNTS + site.mirrors.len()..).zip(&mut mounts) {
            mount.process.kill();
            site.keep_log(slot, mount);
        }
        drop((held, mounts));
        site.comes_back(|site| {
            if random.random() {
                change_leader(site, random);
            }
            work_beside(site, &home, &name).expect("working beside dead mounts");
            assert!(
                sessions.iter().all(|it| exists(site, it)),
                "unrelated work did not finish before the dead mounts' sessions expired"
            );
            take_lock(site, random, &home, &sessions[1]);
            wait_for("the expiry of dead sessions", EXPIRY_MAX, || {
                change_leader(site, random);
                sleep(some_seconds(random, 6.0, 12.0));
                (!sessions.iter().any(|it| exists(site, it))).then_some(())
            });
            inherit(&home, &content, site.mode).expect("using the files of dead mounts");
            expect_service(site, random);
        });
        site.hosts.heal();
    });
}

fn prepare(home: &Path, content: &[u8]) -> io::Result<()> {
    for directory in ["unrelated/tree", "locker", "writer"] {
        fs::create_dir_all(home.join(directory))?;
    }
    for file in [
        "unrelated/tree/file",
        "unrelated/lock",
        "locker/lock",
        "locker/unlinked",
    ] {
        store(&home.join(file), content)?;
    }
    Ok(())
}

/// Gives one mount a lock and an open, unlinked file, and the other one changes without fsync.
fn hold(locker: &Path, writer: &Path, content: &[u8], mode: Mode) -> io::Result<[File; 2]> {
    let locked = File::open(locker.join("locker/lock"))?;
    locked.lock()?;
    let unlinked = File::open(locker.join("locker/unlinked"))?;
    fs::remove_file(locker.join("locker/unlinked"))?;

    let own = writer.join("writer/own");
    fs::create_dir(&own)?;
    store(&own.join("synced"), content)?;
    mode.commit_directory(&own)?;
    write_and_close(&own.join("part"), content)?;
    fs::rename(own.join("part"), own.join("published"))?;
    Ok([locked, unlinked])
}

/// Locks, renames, unlinks and takes a snapshot where the dead mounts hold nothing.
fn work_beside(site: &Site, home: &Path, name: &str) -> io::Result<()> {
    let place = home.join("unrelated");
    File::open(place.join("lock"))?.lock()?;
    fs::rename(place.join("tree"), place.join("moved"))?;
    fs::remove_file(place.join("lock"))?;
    let url = site.cluster.volume_url(VOLUME);
    must(
        &site.cluster,
        &format!("snapshot create {url} /work/{name}/unrelated --name {name}"),
    );
    must(&site.cluster, &format!("snapshot rm {url} {name}"));
    Ok(())
}

/// The lock lasts as long as its session, which an operator ends early in half of the rounds.
fn take_lock(site: &Site, random: &mut StdRng, home: &Path, session: &str) {
    if random.random() {
        let url = site.cluster.volume_url(VOLUME);
        if let Err(why) = operate(&site.cluster, &format!("evict {url} {session} --yes")) {
            assert!(why.contains("has no session"), "{why}");
        }
        assert!(!exists(site, session), "an evicted session still exists");
    }
    let file = eventually("opening a locked file", || {
        File::open(home.join("locker/lock"))
    });
    assert!(
        file.try_lock().is_err() || !exists(site, session),
        "a silent mount lost its lock before its session"
    );
}

/// The lock is free, synced data is there, and a published file is whole. Only a mount that
/// defers may have lost its name.
fn inherit(home: &Path, content: &[u8], mode: Mode) -> io::Result<()> {
    let lock = File::open(home.join("locker/lock"))?;
    eventually("taking a dead mount's lock", || lock.try_lock());
    let own = home.join("writer/own");
    assert!(
        fs::read(own.join("synced"))? == content,
        "a dead mount's synced file is damaged"
    );
    match fs::read(own.join("published")) {
        Err(error) if mode.defers() && error.kind() == io::ErrorKind::NotFound => {}
        found => assert!(found? == content, "a dead mount published a partial file"),
    }
    Ok(())
}

fn change_leader(site: &mut Site, random: &mut StdRng) {
    eventually("a leader transfer", || {
        let (_, others) = roles(site, random);
        let (url, to) = (site.cluster.url(), site.cluster.nodes[others[0]].id);
        operate(&site.cluster, &format!("raft transfer {url} {to}"))
    });
}

/// The leader's clients. The list is empty only during an election, because the workloads have some.
fn clients(site: &Site) -> Vec<Value> {
    eventually("listing the clients", || {
        let ran = operate(
            &site.cluster,
            &format!("status {} --json", site.cluster.url()),
        )?;
        let clients = ran.json()["mounts"].as_array().cloned();
        clients.filter(|it| !it.is_empty()).ok_or(ran.out)
    })
}

fn exists(site: &Site, session: &str) -> bool {
    clients(site).iter().any(|it| it["session"] == session)
}

fn session_of(site: &Site, mount: &Mount) -> String {
    eventually("finding a mount's session", || {
        let clients = clients(site);
        let own = clients
            .iter()
            .find(|it| it["mount_point"].as_str() == mount.path.to_str());
        let session = own.and_then(|it| it["session"].as_str());
        session.map(str::to_owned).ok_or("it is not listed")
    })
}
