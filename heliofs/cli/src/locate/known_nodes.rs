//! Where the nodes of clusters are, in files beside what was typed once and is used for years: all of its addresses may have changed
//! since.

use std::path::PathBuf;
use std::time::Duration;

use meta_client::Cluster;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use heliofs_sdk::internal::whole_file::{PRIVATE, write};

/// How often somebody who runs for long writes down what has changed.
const SAVE_EVERY: Duration = Duration::from_secs(5);

/// What is known of each cluster that was typed.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Known {
    typed: String,
    /// See [`Cluster::first`] and [`Cluster::learned`].
    nodes: Vec<(Vec<String>, Vec<String>)>,
}

struct Kept {
    file: PathBuf,
    clusters: Vec<Cluster>,
    saved: Known,
}

/// What this process uses.
static KEPT: Mutex<Vec<Kept>> = Mutex::new(Vec::new());

/// Has `clusters`, which were `typed` so, find their nodes where they were when `file` was written, and has [`save`] keep it.
pub(crate) fn keep(file: PathBuf, typed: &str, clusters: Vec<Cluster>) {
    let found = std::fs::read(&file).ok();
    // Half of it or another's is worth as much as none: then there is what was typed.
    let found = found.and_then(|text| serde_json::from_slice::<Known>(&text).ok());
    let saved = found.filter(|known| known.typed == typed);
    let nodes = saved.iter().flat_map(|known| &known.nodes);
    for (cluster, (first, learned)) in clusters.iter().zip(nodes) {
        cluster.recall(first.clone(), learned);
    }
    let saved = saved.unwrap_or_else(|| Known {
        typed: typed.to_owned(),
        nodes: vec![Default::default(); clusters.len()],
    });
    KEPT.lock().push(Kept {
        file,
        clusters,
        saved,
    });
}

fn known(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    (cluster.first(), cluster.learned())
}

/// Writes down what this process has learned since.
pub(crate) fn save() {
    for kept in KEPT.lock().iter_mut() {
        let now = Known {
            typed: kept.saved.typed.clone(),
            nodes: kept.clusters.iter().map(known).collect(),
        };
        if now == kept.saved {
            continue;
        }
        let written = serde_json::to_vec(&now)
            .map_err(crate::show::failure::Failure::new)
            .and_then(|text| write(&kept.file, &text, PRIVATE));
        match written {
            Ok(()) => kept.saved = now,
            Err(failure) => tracing::warn!(
                why = failure.message(),
                "cannot save the current addresses of the metadata nodes"
            ),
        }
    }
}

/// Until dropped.
pub(crate) async fn keep_saving() -> std::convert::Infallible {
    loop {
        tokio::time::sleep(SAVE_EVERY).await;
        save();
    }
}
