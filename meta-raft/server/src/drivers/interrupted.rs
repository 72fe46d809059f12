//! Removes the snapshots whose command has ended before they were complete.
//!
//! The hidden name of such a snapshot names its segment keeper, which ends with the command's
//! session. A snapshot that gets its own name first is not found under the hidden one.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::names::{KEPT_CLONE_PREFIX, SNAPSHOTS};
use heliofs_proto::v1::{self, AttrFlag, FsError, command::Op};
use meta_core::{Corruption, View, keys, query};
use meta_leader::Node;

use super::known;
use crate::sessions::Context;
use crate::sessions::hub::VolumeSessions;

/// A look costs a few reads.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// More than the keepers that a volume can have, so that running copies hide no interrupted one.
const NAMES_MAX: usize = 8192;

/// Runs until dropped.
pub(super) async fn run(ctx: Context) {
    loop {
        let volumes = ctx.hub.volumes();
        join_all(volumes.iter().map(|volume| remove(&ctx, volume))).await;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn remove(ctx: &Context, volume: &VolumeSessions) {
    if ctx.state.is_mirror(volume.id) {
        return;
    }
    let found = ctx.state.snapshot_view(|view| interrupted(view, volume.id));
    let found = found.unwrap_or_else(|corruption| {
        ctx.damage.report("the snapshots", &corruption);
        Vec::new()
    });
    for removal in found {
        // An earlier leader may still serve reads to sessions whose lease has not run out.
        volume.caches_known().await;
        // After a failure, the next look finds it again.
        let reply = ctx.propose(volume.id, Op::RemoveTree(removal)).await;
        if reply.is_ok_and(|it| it.error() == FsError::None) {
            let volume = ctx.state.name(volume.id);
            tracing::info!(volume, "removed an interrupted snapshot");
        }
    }
}

fn interrupted(view: &impl View, volume: VolumeId) -> Result<Vec<v1::RemoveTree>, Corruption> {
    let directory = known(query::lookup(view, volume, Ino::ROOT, SNAPSHOTS.as_bytes()))?;
    let Some(directory) = directory.filter(|it| it.flags & AttrFlag::Snapshot as u32 != 0) else {
        return Ok(Vec::new());
    };
    // The colon follows the digits.
    let key = |end: &str| {
        let name = format!("{KEPT_CLONE_PREFIX}{end}");
        keys::name(volume, Ino(directory.ino), name.as_bytes())
    };
    let hidden = view.scan(&key("0"), &key(":"), NAMES_MAX)?;
    let keepers = query::segments::keepers(view, volume)?;
    let has_ended = |name: &Bytes| {
        let rest = std::str::from_utf8(&name[KEPT_CLONE_PREFIX.len()..]).ok();
        let keeper = rest
            .and_then(|it| it.split_once('-')?.0.parse().ok())
            .map(Ino);
        keeper.is_some_and(|it| !keepers.contains(&it))
    };
    let names = hidden.iter().map(|(key, _)| keys::name_of(key));
    let parent = directory.ino;
    Ok(names
        .filter(has_ended)
        .map(|name| v1::RemoveTree { parent, name })
        .collect())
}
