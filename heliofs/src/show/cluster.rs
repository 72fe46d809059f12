//! Nodes and volumes of a cluster, as several commands show them.

use heliofs_admin::cluster::nodes::{Node, Nodes};
use heliofs_proto::v1::Volume;
use serde_json::json;

use crate::show::failure::Outcome;
use crate::show::{output, units};

/// The table of nodes.
pub(crate) fn print_nodes(nodes: &Nodes) -> Outcome {
    let mut table = output::table([
        "node", "address", "role", "term", "log", "applied", "snapshot", "behind", "heard",
    ]);
    for node in &nodes.nodes {
        match node {
            Node::Responding(state) => {
                let role = match (&state.fatal, state.voter) {
                    (Some(fatal), _) => format!("stopped: {fatal}"),
                    _ if state.short_of_room => format!("{}, disk nearly full", state.role),
                    (_, Some(false)) => "learner".to_owned(),
                    _ => state.role.clone(),
                };
                let heard = match state.heard_ms_ago {
                    // The leader does not write to itself.
                    Some(millis) if state.role != "leader" => {
                        format!("{} ago", units::show_millis(millis))
                    }
                    _ => "-".to_owned(),
                };
                table.add_row([
                    state.node.to_string(),
                    state.address.clone(),
                    role,
                    state.term.to_string(),
                    state.last_log_index.to_string(),
                    state.applied_index.to_string(),
                    state.snapshot_index.to_string(),
                    state
                        .entries_behind
                        .map_or("-".to_owned(), |it| it.to_string()),
                    heard,
                ]);
            }
            Node::Unreachable {
                address,
                cause,
                node,
                ..
            } => {
                let id = node.map_or("?".to_owned(), |id| id.to_string());
                table.add_row([id, address.clone(), format!("unreachable: {cause}")]);
            }
        }
    }
    output::print_table(&table)?;
    if nodes.leader.is_none() {
        output::line(match nodes.responding().any(|it| it.role == "unformed") {
            true => "no cluster yet: `heliofs raft init` forms one, `heliofs raft add` adds nodes",
            false => "no leader",
        })?;
    }
    let (running, all) = (nodes.responding().count(), nodes.nodes.len());
    if running * 2 <= all {
        eprintln!(
            "only {running} of {all} nodes answer: start the others; if their disks are permanently lost, see `heliofs raft recover --help`"
        );
    }
    Ok(())
}

/// A volume without its secrets.
pub(crate) fn volume_json(volume: &Volume) -> serde_json::Value {
    let storage = volume.storage.clone().unwrap_or_default();
    let settings = volume.settings.unwrap_or_default();
    let position = volume.position.unwrap_or_default();
    json!({
        "id": volume.id,
        "name": volume.name,
        "uuid": storage.uuid,
        "storage": storage.storage,
        "bucket": storage.bucket,
        "region": storage.region,
        "read_only_credentials": storage.read_only_credentials.is_some() || storage.write_withheld,
        "block_store": (!volume.block_store.is_empty()).then_some(&volume.block_store),
        "segment_bytes": storage.segment_bytes,
        "compress": if storage.compress.is_empty() { "none" } else { storage.compress.as_str() },
        "encrypt": storage.encryption.as_ref().map_or("none", |encryption| encryption.cipher.as_str()),
        "position": format!("{}:{}", position.epoch, position.seq),
        "used_bytes": volume.used_bytes,
        "used_inodes": volume.used_inodes,
        "segments": volume.segments,
        "deletions_waiting": volume.deletions_waiting,
        "dirty_segments": volume.dirty_segments,
        "capacity_bytes": settings.capacity_bytes_max,
        "inodes": settings.inodes_max,
        "trash_days": settings.trash_days,
        "deletion_grace_seconds": settings.deletion_grace_seconds,
        "core_level": settings.core_level,
        "fence_store": volume.fence.as_ref().map(|fence| fence.store.clone().unwrap_or_default().bucket),
        "read_only_because": (!volume.fenced.is_empty()).then_some(&volume.fenced),
    })
}
