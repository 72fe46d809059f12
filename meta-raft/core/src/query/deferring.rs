//! Who may answer changes before the cluster has them, and in which directories: nothing but the order of commands decides what becomes
//! of names there.

pub(crate) mod terms;

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SessionId, VolumeId};
use heliofs_proto::v1::{self, AttrFlag};

use super::{counters, get, head, settings};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::INODES_SPARE;
use crate::records::{CountersRecord, Holder, InodeRecord, QuotaCounters, SessionRecord};
use crate::view::View;

pub use terms::{has_terms, may_defer_on_terms, terms};

/// The holds of an inode: its own, and that of the directory which covers it. Who has the first need not heed the second.
pub fn holds(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
) -> Result<[Option<v1::Grant>; 2], Corruption> {
    let Some(inode) = get::<InodeRecord>(view, &keys::inode(volume, ino))? else {
        return Ok([None; 2]);
    };
    let cover = inode.covered_by().map(|it| own_hold(view, volume, it));
    Ok([
        standing(view, volume, ino, inode.holder)?,
        cover.transpose()?.flatten(),
    ])
}

pub(crate) fn own_hold(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
) -> Result<Option<v1::Grant>, Corruption> {
    let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
    standing(view, volume, ino, inode.and_then(|inode| inode.holder))
}

/// The hold that a record names, unless that is over.
pub(crate) fn standing(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
    holder: Option<Holder>,
) -> Result<Option<v1::Grant>, Corruption> {
    let Some(Holder { session, grant }) = holder else {
        return Ok(None);
    };
    let stands = passed_over(view, volume, session)?.is_some_and(|over| grant > over);
    Ok(stands.then_some(v1::Grant {
        ino: ino.0,
        session: session.0,
        number: grant,
    }))
}

/// The number up to which a session's grants are over, with it or with their epoch. `None`: there is no such session.
pub fn passed_over(
    view: &impl View,
    volume: VolumeId,
    session: SessionId,
) -> Result<Option<u64>, Corruption> {
    let Some(record) = get::<SessionRecord>(view, &keys::session(volume, session))? else {
        return Ok(None);
    };
    let epoch_began = head(view, volume)?.and_then(|head| Some(head.epochs.last()?.1));
    Ok(Some(record.passed_over.max(epoch_began.unwrap_or(0))))
}

/// What `Reply.deferrable` tells a client without terms of a new directory, of one that is there. `false` for what is no directory.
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
    if !settings.has(Feature::Batches) || settings.trash_days != 0 {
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
