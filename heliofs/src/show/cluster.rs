//! Nodes and volumes of a cluster, as several commands show them.

use heliofs_proto::v1::Volume;
use serde_json::json;

use crate::show::failure::Outcome;
use crate::show::{output, units};
use crate::target::nodes::{NodeAnswer, leader};

/// For `--json`, of `raft status` and of `status`.
pub(crate) fn nodes_json(answers: &[NodeAnswer]) -> serde_json::Value {
    let leader = leader(answers);
    let nodes: Vec<_> = answers
        .iter()
        .map(|(address, answer)| match answer {
            Ok(status) => {
                let seen =
                    leader.and_then(|leader| leader.nodes.iter().find(|n| n.node == status.node));
                json!({
                    "node": status.node,
                    "address": address,
                    "role": status.role,
                    "voter": seen.map(|seen| seen.voter),
                    "term": status.term,
                    "last_log_index": status.last_log_index,
                    "committed_index": status.committed_index,
                    "applied_index": status.applied_index,
                    "flushed_index": status.flushed_index,
                    "snapshot_index": status.snapshot_index,
                    "purged_index": status.purged_index,
                    "matched_index": seen.map(|seen| seen.matched_index),
                    "heard_ms_ago": seen.and_then(|seen| seen.heard_ms_ago),
                    "store_uuid": units::hex(&status.store_uuid),
                    "build": status.build,
                    "short_of_room": status.short_of_room,
                    "fatal": (!status.fatal.is_empty()).then_some(&status.fatal),
                })
            }
            Err(error) => json!({ "address": address, "error": error.to_string() }),
        })
        .collect();
    json!({
        "cluster_id": answers.iter().filter_map(|(_, a)| a.as_ref().ok()).map(|s| s.cluster_id).find(|id| *id != 0),
        "leader": leader.map(|leader| leader.node),
        "leader_address": leader.map(|leader| &leader.leader_address),
        "term": leader.map(|leader| leader.term),
        "nodes": nodes,
    })
}

/// The table of nodes.
pub(crate) fn print_nodes(answers: &[NodeAnswer]) -> Outcome {
    let leader = leader(answers);
    let mut table = output::table([
        "node", "address", "role", "term", "log", "applied", "snapshot", "behind", "heard",
    ]);
    for (address, answer) in answers {
        match answer {
            Ok(status) => {
                let seen =
                    leader.and_then(|leader| leader.nodes.iter().find(|n| n.node == status.node));
                let role = match (&status.fatal, seen) {
                    (fatal, _) if !fatal.is_empty() => format!("stopped: {fatal}"),
                    _ if status.short_of_room => format!("{}, disk nearly full", status.role),
                    (_, Some(seen)) if !seen.voter => "learner".to_owned(),
                    _ => status.role.clone(),
                };
                let behind = leader.map_or("-".to_owned(), |leader| {
                    leader
                        .committed_index
                        .saturating_sub(status.applied_index)
                        .to_string()
                });
                let heard = match seen.and_then(|seen| seen.heard_ms_ago) {
                    // The leader does not write to itself.
                    Some(millis) if status.role != "leader" => {
                        format!("{} ago", units::show_millis(millis))
                    }
                    _ => "-".to_owned(),
                };
                table.add_row([
                    status.node.to_string(),
                    address.clone(),
                    role,
                    status.term.to_string(),
                    status.last_log_index.to_string(),
                    status.applied_index.to_string(),
                    status.snapshot_index.to_string(),
                    behind,
                    heard,
                ]);
            }
            Err(error) => {
                let known =
                    leader.and_then(|leader| leader.nodes.iter().find(|n| n.address == *address));
                let id = known.map_or("?".to_owned(), |node| node.node.to_string());
                let why = match error {
                    meta_client::ClusterError::NoNode { detail, .. } => detail.clone(),
                    other => other.to_string(),
                };
                table.add_row([id, address.clone(), format!("unreachable: {why}")]);
            }
        }
    }
    output::print_table(&table)?;
    if leader.is_none() {
        let unformed = answers.iter().any(|(_, answer)| {
            answer
                .as_ref()
                .is_ok_and(|status| status.role == "unformed")
        });
        output::line(if unformed {
            "no cluster yet: `heliofs raft init` forms one, `heliofs raft add` adds nodes"
        } else {
            "no leader"
        })?;
    }
    let running = answers.iter().filter(|(_, answer)| answer.is_ok()).count();
    if running * 2 <= answers.len() {
        eprintln!(
            "only {running} of {} nodes answer: start the others; if their disks are lost for good, see `heliofs raft recover --help`",
            answers.len()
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
