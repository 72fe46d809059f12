//! Sets up the volume with the features of a run, and checks that they took effect.

use std::process::Command;

use super::probe::store;
use super::profile::Feature;
use super::secrets::{must, operate};
use super::site::{Site, VOLUME};
use super::user::User;
use crate::support::cluster::run;
use crate::support::s3::{ACCESS_KEY, SECRET_KEY};

/// The content of a file that is stored inline. It has no repetition that compression would hide.
const CONFIDENTIAL: &str = "quick zephyrs blow, vexing daft Jim";

pub(crate) fn format(site: &Site, seed: u64) {
    let (features, secrets) = (&site.features, &site.secrets);
    let codec = ["lz4", "zstd"][seed as usize % 2];
    let line = [
        format!("format {} {VOLUME} --storage s3", site.cluster.url()),
        format!("--bucket {}/{VOLUME}", site.bucket.url()),
        secrets.bucket_flags(),
        // A wrong count of references loses data within the run.
        "--deletion-grace 0s".to_owned(),
        match site.has_backup {
            true => "--backup-retention 5s".to_owned(),
            false => "--no-backup".to_owned(),
        },
        features.flags(Feature::Encryption, "--encrypt"),
        secrets.passphrase_flag(),
        features.flags(Feature::Compression, format!("--compress {codec}")),
        // Nothing expires even when a clock jumps ahead by a day.
        features.flags(Feature::Trash, "--trash-days 7"),
        fence_flags(site).unwrap_or_default(),
    ];
    must(&site.cluster, &line.join(" "));
}

/// The flags that name the fence store, if there is one. Its credentials are not the bucket's.
pub(crate) fn fence_flags(site: &Site) -> Option<String> {
    let url = site.fence_store.as_ref()?.url();
    Some(format!(
        "--fence-store {url}/fences --fence-access-key {ACCESS_KEY} --fence-secret-key {SECRET_KEY}"
    ))
}

/// Prepares the workloads' directory, once the volume is mounted.
pub(crate) fn prepare(site: &Site) {
    let root = site.roots()[0].read().clone();
    site.user.own(&root).expect("nothing is broken yet");
    let stored = site
        .user
        .does(|| store(&root.join("confidential"), CONFIDENTIAL.as_bytes()));
    stored.expect("nothing is broken yet");
    if site.features.has(Feature::Quotas) {
        let url = site.cluster.volume_url(VOLUME);
        // No run reaches these limits, but `fsck` verifies the usage that was charged.
        for subject in ["/work".to_owned(), format!("--uid {}", User::WORKER.0)] {
            let limits = "--capacity 1T --inodes 100000000";
            must(
                &site.cluster,
                &format!("quota set {url} {subject} {limits}"),
            );
        }
    }
}

/// Errors: the backup is not current or not sound.
pub(crate) fn verify_backup(site: &Site) -> Result<(), String> {
    if !site.has_backup {
        return Ok(());
    }
    let (cluster, url) = (&site.cluster, site.cluster.volume_url(VOLUME));
    // Nothing may expire during the verification.
    operate(cluster, &format!("backup create {url} --retention 1000d"))?;
    operate(cluster, &format!("backup mark {url} end"))?;
    let passphrase = site.secrets.passphrase_flag();
    operate(cluster, &format!("backup verify {url} {passphrase}")).map(drop)
}

/// Describes each secret that a node stores or logs as plaintext although a feature protects it.
pub(crate) fn exposed_secrets(site: &Site) -> Vec<String> {
    let secret_key = site.secrets.bucket.writer().secret_key.as_str();
    let protected = [
        (
            Feature::SealedSecrets,
            "the bucket's secret key",
            secret_key,
        ),
        (Feature::Encryption, "a small file", CONFIDENTIAL),
    ];
    let protected = protected.iter().filter(|it| site.features.has(it.0));
    let exposed = protected.filter_map(|(_, what, text)| {
        let mut grep = Command::new("grep");
        grep.args(["-rlF", text]);
        for cluster in site.clusters() {
            grep.arg(&cluster.directory);
            let disks = cluster.nodes.iter().map(|node| &node.data_dir);
            grep.args(disks.filter(|it| !it.starts_with(&cluster.directory)));
        }
        let files = run(&mut grep).out;
        Some(format!("{what} is plaintext in {}", files.lines().next()?))
    });
    exposed.collect()
}
