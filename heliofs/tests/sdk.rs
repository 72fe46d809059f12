//! The client library against real clusters, without a mount and beside one.

mod beside_mount;
mod bulk;
mod cancellation;
mod dependencies;
mod forks;
mod lifetime;
mod limits;
mod paths;
mod publish;
mod regions;
mod replacing;

use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use heliofs_sdk::{Config, ErrorKind, Result, Token, Volume};

use crate::support::Cluster;
use crate::support::mirror::VOLUME;

/// One node, with a volume that was formatted with `flags`.
fn cluster(flags: &[&str]) -> Cluster {
    let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
    cluster.format_file(VOLUME, flags);
    cluster
}

fn config(token_file: &Path) -> Config {
    Config::new(Token::from_file(token_file).unwrap())
}

async fn open_with(cluster: &Cluster, config: Config) -> Result<Volume> {
    Volume::open(&cluster.volume_url(VOLUME), config).await
}

async fn open(cluster: &Cluster) -> Volume {
    open_with(cluster, config(&cluster.token_file))
        .await
        .unwrap()
}

#[track_caller]
fn kind<T: Debug>(result: Result<T>) -> ErrorKind {
    result.unwrap_err().kind()
}

/// The names in a directory, sorted.
async fn names(volume: &Volume, path: &str) -> Vec<String> {
    let (mut listing, mut names) = (volume.read_dir(path).await.unwrap(), Vec::new());
    while let Some(entry) = listing.next_entry().await.unwrap() {
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    names
}

/// Polls until `holds` does.
async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let poll = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let polled = tokio::time::timeout(Duration::from_secs(60), poll).await;
    assert!(polled.is_ok(), "{what} did not happen");
}
