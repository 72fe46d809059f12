//! Continuous backups: disaster recovery, time travel, damage and retention.

mod buckets;
mod damage;
mod lineage;
mod recovery;
mod retention;
mod time_travel;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::support::mirror::VOLUME;
use crate::support::{BACKUP, Cluster, Mount, Ran, wait_for};

const WITHIN: Duration = Duration::from_secs(60);

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

/// The address of the bucket that `format_file` uses.
fn bucket(cluster: &Cluster) -> String {
    cluster.directory.join("bucket").display().to_string()
}

/// `heliofs backup VERB META-URL/VOLUME MORE…`
fn backup(cluster: &Cluster, verb: &str, more: &[&str]) -> Ran {
    let url = cluster.volume_url(VOLUME);
    cluster.run(&[&["backup", verb, &url], more].concat())
}

fn status(cluster: &Cluster) -> Value {
    backup(cluster, "status", &["--json"]).success().json()[0].clone()
}

fn wait_for_status(cluster: &Cluster, what: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, WITHIN, || Some(status(cluster)).filter(&wanted))
}

/// Returns the mark's exact time.
fn mark(cluster: &Cluster, name: &str) -> String {
    let mark = backup(cluster, "mark", &[name, "--json"]).success().json();
    mark["time"].as_str().unwrap().to_owned()
}

fn mount_at(cluster: &Cluster, at: &str) -> Mount {
    Mount::of(cluster, VOLUME, &["--at", at, "--cache-size", "0"])
}

fn store(path: &Path, content: &[u8]) {
    let mut file = fs::File::create(path).unwrap();
    file.write_all(content).unwrap();
    file.sync_all().unwrap();
}

/// All files below a directory, in the order of their names.
fn files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten() {
        match entry.unwrap().path() {
            path if path.is_dir() => found.extend(files(&path)),
            path => found.push(path),
        }
    }
    found.sort();
    found
}

fn backup_files(bucket: &str) -> Vec<PathBuf> {
    files(&Path::new(bucket).join(VOLUME).join(".heliofs-backup"))
}

fn data_objects(bucket: &str) -> Vec<PathBuf> {
    let mut found = files(&Path::new(bucket).join(VOLUME));
    found.retain(|path| !name(path).starts_with('.'));
    found
}

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}
