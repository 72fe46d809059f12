//! Starts the task that connects a node to the other regions of its volumes.

use std::sync::Arc;

use heliofs_proto::task::SpawnBoxed;
use meta_client::{Cluster, ClusterOptions, Dial, Token};
use meta_server::Node;
use mirror_sync::{MirrorConfig, Sources, Supervisor};

use super::mirror_target::NodeTarget;
use crate::locate::connect::source_token_file;

/// For a node without `--mirror-of`, whose cluster token is `own`. It follows the sources that its
/// cluster has stored, and those of `mirror rejoin`.
pub(crate) fn stand_by(node: &Node, own: &Token) -> Sources {
    supervise(node, own, Vec::new())
}

/// Mirrors the `configured` sources until the node stops.
pub(crate) fn supervise(
    node: &Node,
    own: &Token,
    configured: Vec<(Cluster, MirrorConfig)>,
) -> Sources {
    let context = node.context();
    let options = ClusterOptions {
        dial: Dial::new(context.config.tls.clone()),
        ..ClusterOptions::default()
    };
    let fallback = own.clone();
    // The file may be created long after the node has started.
    let find_token = Box::new(move || match source_token_file() {
        Some(file) => Token::from_file(&file).map_err(|error| error.to_string()),
        None => Ok(fallback.clone()),
    });
    let target = Arc::new(NodeTarget(context.clone()));
    let supervisor = Supervisor::with_sources(configured, options, find_token, own.clone(), target);
    let sources = supervisor.sources();
    context
        .tasks
        .spawn_boxed(supervisor.run(context.cancel.clone()));
    sources
}
