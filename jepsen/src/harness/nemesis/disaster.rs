//! Every metadata node is lost with its disk, and the volume is recovered from the bucket.
//!
//! The last seconds may be lost, which no workload's checker allows. The workloads therefore rest
//! from shortly before, and their checkers stay as strict as ever. A ledger of synced files is
//! written up to the last moment, and measures the loss.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;

use super::{Excuse, Nemesis, some_seconds};
use crate::harness::probe::{eventually, expect_service, store};
use crate::harness::secrets::{must, operate};
use crate::harness::site::{Needs, Site, VOLUME};
use crate::harness::volume::fence_flags;
use crate::support::{SetAtEnd, noise};

pub(super) const ALL: &[Nemesis] = &[Nemesis {
    name: "wipe-cluster",
    class: "disaster",
    what: "every node loses its disk, and `backup recover` restores the volume under running mounts",
    excuses: Excuse::Leaks,
    needs: Needs::Backup,
    strike: wipe_cluster,
}];

/// The promise with a healthy bucket and no proxy writeback.
const LOSS_MAX: Duration = Duration::from_secs(2);

fn wipe_cluster(site: &mut Site, random: &mut StdRng) {
    site.comes_back(|site| expect_service(site, random));
    let gate = site.gate.clone();
    let resting = gate.try_write_for(Duration::from_secs(60));
    let _resting = resting.expect("the workloads come to rest");
    let url = site.cluster.volume_url(VOLUME);
    let name = format!("ledger-{}", site.faults.len());
    let ledger = site.roots()[0].read().join(&name);
    fs::create_dir(&ledger).expect("nothing is broken yet");
    must(&site.cluster, &format!("backup mark {url} {name}"));
    // Data on a proxy would hold the backup back, so the ledger then has none.
    let bytes = if site.proxies.is_empty() { 70_000 } else { 0 };
    let lasts = some_seconds(random, 3.0, 5.0);
    site.broken("every node is wiped".to_owned(), |site| {
        let has_ended = AtomicBool::new(false);
        let (killed, synced) = std::thread::scope(|scope| {
            let writer = scope.spawn(|| write_ledger(&ledger, bytes, &has_ended));
            let ending = SetAtEnd(&has_ended);
            sleep(lasts);
            let killed = Instant::now();
            (0..site.nodes()).for_each(|node| site.cluster.kill_node(node));
            drop(ending);
            site.cluster.wipe();
            site.comes_back(recover);
            (
                killed,
                writer.join().expect("the ledger's writer does not panic"),
            )
        });
        site.comes_back(|site| {
            expect_service(site, random);
            let copy = site.roots()[1].read().join(&name);
            let lost = check_ledger(&copy, bytes, &synced, killed);
            println!(
                "              {} ms of synced files were lost",
                lost.as_millis()
            );
        });
    });
}

/// Returns when each file was synced.
fn write_ledger(directory: &Path, bytes: usize, has_ended: &AtomicBool) -> Vec<Instant> {
    let mut synced = Vec::new();
    while !has_ended.load(Ordering::Relaxed) {
        let number = synced.len();
        if store(
            &directory.join(number.to_string()),
            &noise(bytes, number as u64),
        )
        .is_err()
        {
            break;
        }
        synced.push(Instant::now());
        sleep(Duration::from_millis(20));
    }
    synced
}

/// What an operator does.
fn recover(site: &mut Site) {
    let (cluster, secrets) = (&site.cluster, &site.secrets);
    let (bucket, url) = (
        format!("{}/{VOLUME}", site.bucket.url()),
        cluster.volume_url(VOLUME),
    );
    let flags = format!(
        "{} {}",
        secrets.bucket.writer_flags(),
        secrets.passphrase_flag()
    );
    must(
        cluster,
        &format!("backup recover {} {bucket} {flags}", cluster.url()),
    );
    if let Some(flags) = fence_flags(site) {
        eventually("adding the fence store", || {
            operate(cluster, &format!("config {url} {flags}"))
        });
    }
    // A mirror that is ahead of the backup waits for the operator to decide about those changes.
    for mirror in &site.mirrors {
        let reload = format!("mirror reload {}", mirror.cluster.volume_url(VOLUME));
        eventually("reloading a mirror", || operate(&mirror.cluster, &reload));
    }
}

/// The files that are left are whole and form a prefix. Returns the age of the first one that is not.
fn check_ledger(directory: &Path, bytes: usize, synced: &[Instant], killed: Instant) -> Duration {
    let before = synced.partition_point(|at| *at < killed);
    assert!(before > 0, "the ledger is empty");
    let is_whole = |number: &usize| {
        let content = fs::read(directory.join(number.to_string()));
        content.is_ok_and(|content| content == noise(bytes, *number as u64))
    };
    let kept = (0..before).take_while(is_whole).count();
    let later = (kept..before).find(is_whole);
    assert_eq!(
        later, None,
        "file {kept} of the ledger is lost, but a later one is not"
    );
    let lost = synced[kept..before]
        .first()
        .map_or(Duration::ZERO, |at| killed - *at);
    assert!(
        lost <= LOSS_MAX,
        "files that were synced {lost:?} before the loss are gone"
    );
    lost
}
