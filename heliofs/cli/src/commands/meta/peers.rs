//! Checks `heliofs meta --peers`, and derives the node's id from it.

use std::path::Path;

use heliofs_proto::ids::NodeId;
use meta_client::url::parse_peer;
use meta_server::raft::formation;

use crate::show::failure::{Failure, Outcome, While};

/// The addresses as `host:port`, and the id of the node at `address` with this data directory.
pub(super) fn resolve(
    given: &[String],
    address: &str,
    data_dir: &Path,
) -> Outcome<(Vec<String>, NodeId)> {
    let mut peers = Vec::new();
    for peer in given {
        let peer = parse_peer(peer)?;
        if peers.contains(&peer) {
            return Err(Failure::usage(format!("--peers lists {peer} twice")));
        }
        peers.push(peer);
    }
    let index = peers.iter().position(|peer| peer == address);
    let index = index.ok_or_else(|| {
        Failure::usage(format!(
            "--peers does not list this node's address, {address}"
        ))
        .hint("list every node, and set --advertise to this node's entry")
    })?;
    let id = formation::node_id(data_dir, index + 1);
    let id = id.while_(format_args!("find the node's id in {}", data_dir.display()))?;
    Ok((peers, id))
}
