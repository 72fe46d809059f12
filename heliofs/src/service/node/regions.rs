//! Starts the task that connects a node to the other regions of its volumes.

use std::sync::Arc;

use meta_client::{ClusterOptions, Dial, Token};
use meta_server::Node;
use mirror_sync::{Sources, Supervisor};

use super::mirror_target::NodeTarget;
use crate::target::connect::source_token_file;

/// Runs the supervisor until the node stops.
pub(crate) fn supervise(node: &Node, supervisor: Supervisor) -> Sources {
    let (context, sources) = (node.context(), supervisor.sources());
    context.tasks.spawn(supervisor.run(context.cancel.clone()));
    sources
}

/// For a node without `--mirror-of`, whose cluster token is `own`. Its volumes become mirrors when
/// they rejoin after a promotion.
pub(crate) fn stand_by(node: &Node, own: &Token) -> Sources {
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
    supervise(
        node,
        Supervisor::without_source(options, find_token, own.clone(), target),
    )
}
