//! Where a mount may answer changes of names ahead: nothing but the order of commands decides what becomes of them there.

use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, AttrFlag};

use super::{counters, get, settings};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::{CORE_LEVEL_BATCHES, INODES_SPARE};
use crate::records::{CountersRecord, InodeRecord, QuotaCounters};
use crate::view::View;

/// What `Reply.deferrable` says of a new directory, of one that is there. `false` for what is no directory.
pub fn may_defer(view: &impl View, volume: VolumeId, ino: Ino) -> Result<bool, Corruption> {
    let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
    match (inode, settings(view, volume)?) {
        (Some(inode), Some(settings)) if in_directory(&inode) => {
            in_volume(view, volume, &settings, &counters(view, volume)?)
        }
        _ => Ok(false),
    }
}

/// As far as the directory is concerned.
pub(crate) fn in_directory(inode: &InodeRecord) -> bool {
    // What is moved out of an enclosure is refused, which only its record tells.
    let is_plain = !inode.is_snapshot() && !inode.has(AttrFlag::Acl) && inode.enclosure == Ino(0);
    inode.is_directory() && inode.nlink > 0 && is_plain
}

/// As far as the volume is concerned.
pub(crate) fn in_volume(
    view: &impl View,
    volume: VolumeId,
    settings: &v1::VolumeSettings,
    counters: &CountersRecord,
) -> Result<bool, Corruption> {
    if settings.core_level < CORE_LEVEL_BATCHES || settings.trash_days != 0 {
        return Ok(false);
    }
    // What is removed at once takes everything below along, whoever is at work there.
    let (from, to) = keys::tag_range(volume, Tag::RemoveTree);
    if !view.scan(&from, &to, 1)?.is_empty() {
        return Ok(false);
    }
    let inodes_max = settings.inodes_max;
    let spare = INODES_SPARE.saturating_add(inodes_max / 100);
    let has_room = inodes_max == 0 || counters.used_inodes.saturating_add(spare) < inodes_max;
    Ok(has_room && counters.quotas == QuotaCounters::default())
}
