//! Tells clients which limits they need reservations for.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, SpaceLimits};

use super::{counters, get, settings};
use crate::change::Corruption;
use crate::keys;
use crate::records::{InodeRecord, QuotaCounters, Scope};
use crate::view::View;

/// What limits the space of a volume. Below feature version 13 nothing can be reserved.
pub(crate) fn limits(settings: &v1::VolumeSettings, quotas: &QuotaCounters) -> SpaceLimits {
    if !settings.has(Feature::Reservations) {
        SpaceLimits::Unspecified
    } else if quotas.directories > 0 || quotas.limited_owners > 0 {
        SpaceLimits::Quotas
    } else if settings.capacity_bytes_max != 0 {
        SpaceLimits::Capacity
    } else {
        SpaceLimits::Unlimited
    }
}

pub(crate) fn scope_of(inode: &InodeRecord, quotas: &QuotaCounters) -> Scope {
    match inode.is_snapshot() {
        true => Scope::default(),
        false => Scope {
            directory: inode.quota,
            owner: (quotas.limited_owners > 0).then_some((inode.uid, inode.gid)),
        },
    }
}

/// The id of the scope in which space for `ino` is reserved. It is 0 if the inode is gone, or if
/// the volume has no limits or no reservations.
pub fn scope(view: &impl View, volume: VolumeId, ino: Ino) -> Result<u64, Corruption> {
    let settings = settings(view, volume)?.unwrap_or_default();
    let quotas = counters(view, volume)?.quotas;
    if limits(&settings, &quotas) <= SpaceLimits::Unlimited {
        return Ok(0);
    }
    let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
    Ok(inode.map_or(0, |inode| scope_of(&inode, &quotas).id()))
}
