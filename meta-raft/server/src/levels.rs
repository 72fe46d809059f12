//! What items of the log ask of the build that applies them.
//!
//! A volume's `core_level` says it of commands, and is raised by an operator. What changes the cluster's local records has no
//! such switch: each item says what it needs, and a node that does not know that stops instead of going its own way.

use heliofs_proto::v1::{self, admin_object::Is, local_command::Op, log_item::Item};
use meta_core::limits::{CORE_LEVEL_MAX, core_level_known};

/// Copies of mirrored volumes are loaded beside what is served.
const LOADS_BESIDE: u32 = 1;

/// What is pinned is named as the position that the region's bucket is to be complete at next.
const COPY_TARGETS: u32 = 2;

/// A source of before goes on as a mirror with the records that it has.
const REJOINS: u32 = 3;

/// Operators make tokens.
pub(crate) const TOKENS: u32 = 4;

/// Operators name buckets in which volumes are made, and tokens open one directory: earlier nodes would let them have the whole volume.
pub(crate) const STORES_AND_DIRECTORIES: u32 = 5;

/// Deployments have several meta stores, and proxies take writes before the bucket has them.
pub(crate) const DEPLOYMENTS_AND_WRITEBACK: u32 = 6;

/// Replication tokens, read-only bucket credentials, drill copies, backups and mirrors that change
/// their source. Earlier nodes would drop these fields or grant more than they allow.
pub(crate) const PRODUCTION_SAFETY: u32 = 7;

/// Replicas on demand, and the backups of mirrors. Earlier nodes would copy everything, and delete
/// what such a backup retains.
pub(crate) const REPLICA_USES: u32 = heliofs_proto::limits::REPLICA_USES_LEVEL;

/// The highest level that this process applies: whoever pretends to be of an earlier release is of one that knew none.
pub(crate) fn known() -> u32 {
    match core_level_known() == CORE_LEVEL_MAX {
        true => REPLICA_USES,
        false => 0,
    }
}

/// What a node must know to apply this as the proposer does.
pub(crate) fn of(item: &Item) -> u32 {
    let needed = match item {
        Item::Replay(replay) if replay.pin => COPY_TARGETS,
        Item::Local(v1::LocalCommand { op: Some(op) }) => match op {
            Op::MirrorLoadBegin(begin)
                if begin.mirror.as_ref().is_some_and(|it| it.drill)
                    || !begin.block_store.is_empty() =>
            {
                PRODUCTION_SAFETY
            }
            Op::MirrorLoadBegin(_) | Op::MirrorLoad(_) | Op::MirrorLoadEnd(_) => LOADS_BESIDE,
            Op::MirrorRejoin(_) => REJOINS,
            Op::SecondBucket(set) if set.on_demand() || set.inherited.is_some() => REPLICA_USES,
            Op::CopyReport(report) if !report.wanted.is_empty() => REPLICA_USES,
            Op::BackupPut(put) if put.mirror.is_some() => REPLICA_USES,
            Op::RegionsPut(_) | Op::MirrorSwitch(_) | Op::BackupPut(_) => PRODUCTION_SAFETY,
            Op::VolumeSuccessor(_) | Op::VolumeIdFloor(_) => PRODUCTION_SAFETY,
            Op::ObjectPut(put) => put.object.as_ref().map_or(TOKENS, of_object),
            Op::ObjectDelete(_) => TOKENS,
            Op::Inheritance(all) if all.objects.iter().any(is_replication_token) => {
                PRODUCTION_SAFETY
            }
            Op::VolumeCreate(v1::VolumeCreate {
                storage: Some(storage),
                ..
            })
            | Op::VolumeUpdate(v1::VolumeUpdate {
                storage: Some(storage),
                ..
            }) if storage.read_only_credentials.is_some() => PRODUCTION_SAFETY,
            Op::Inheritance(_) | Op::DirtySettled(_) => DEPLOYMENTS_AND_WRITEBACK,
            Op::VolumeCreate(create) if !create.block_store.is_empty() => STORES_AND_DIRECTORIES,
            _ => 0,
        },
        _ => 0,
    };
    needed.min(known())
}

pub(crate) fn is_replication_token(object: &v1::AdminObject) -> bool {
    matches!(&object.is, Some(Is::Token(token)) if token.replication)
}

/// What a node must know to keep and heed this.
pub(crate) fn of_object(object: &v1::AdminObject) -> u32 {
    match &object.is {
        Some(Is::MetaStore(_) | Is::Volume(_) | Is::Deployment(_)) => DEPLOYMENTS_AND_WRITEBACK,
        Some(Is::VolumeProxyGroup(of)) if of.writeback => DEPLOYMENTS_AND_WRITEBACK,
        _ if is_replication_token(object) => PRODUCTION_SAFETY,
        Some(Is::BlockStore(_)) => STORES_AND_DIRECTORIES,
        Some(Is::Token(token)) if token.directory != 0 => STORES_AND_DIRECTORIES,
        _ => TOKENS,
    }
}
