//! The terms of a directory delegation; see `docs/design/delegation-terms.md`.

use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::v1::{self, AttrFlag, QuotaKind, SpaceLimits};

use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::TRASH_DEPTH_MAX;
use crate::ops::posix_acl::{self, Acl};
use crate::ops::{charge, trash};
use crate::query::{counters, get, settings, space};
use crate::records::{InodeRecord, NameRecord, QuotaCounters, ReservationsRecord, Scope};
use crate::view::View;

/// Like [`super::may_defer`], for a client that heeds the terms.
pub fn may_defer_on_terms(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
) -> Result<bool, Corruption> {
    if !has_terms(view, volume)? {
        return super::may_defer(view, volume, ino);
    }
    let inode: Option<InodeRecord> = get(view, &keys::inode(volume, ino))?;
    Ok(inode.is_some_and(|inode| is_delegable(ino, &inode)) && !is_discarded(view, volume, ino)?)
}

/// Whether the volume's feature version has terms.
pub fn has_terms(view: &impl View, volume: VolumeId) -> Result<bool, Corruption> {
    Ok(settings(view, volume)?.is_some_and(|it| it.has(Feature::DelegationTerms)))
}

/// The terms of a directory, or `None` if it is gone or the volume has no terms.
pub fn terms(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
) -> Result<Option<v1::Terms>, Corruption> {
    let settings = settings(view, volume)?.filter(|it| it.has(Feature::DelegationTerms));
    let (Some(settings), Some(inode)) = (settings, get(view, &keys::inode(volume, ino))?) else {
        return Ok(None);
    };
    let quotas = counters(view, volume)?.quotas;
    of_directory(view, volume, (&settings, &quotas), ino, &inode).map(Some)
}

/// An enclosure is the root of the mounts that are confined to it, and a root is never delegated.
pub(crate) fn is_delegable(ino: Ino, inode: &InodeRecord) -> bool {
    inode.is_directory() && inode.nlink > 0 && !inode.is_snapshot() && inode.enclosure != ino
}

/// Whether a directory is the trash, is in it, or is in a tree that is being removed. The cluster
/// changes such directories without a recall.
pub(crate) fn is_discarded(
    view: &impl View,
    volume: VolumeId,
    ino: Ino,
) -> Result<bool, Corruption> {
    let trash = trash_of(view, volume)?;
    let mut at = ino;
    for _ in 0..TRASH_DEPTH_MAX {
        if at == Ino::ROOT {
            break;
        }
        match get::<InodeRecord>(view, &keys::inode(volume, at))? {
            Some(inode) if inode.nlink > 0 && Some(at) != trash => at = inode.parent,
            _ => {
                // This scan comes last because it passes a tombstone for each removed directory.
                let (from, to) = keys::tag_range(volume, Tag::RemoveTree);
                return Ok(trash.is_some() || !view.scan(&from, &to, 1)?.is_empty());
            }
        }
    }
    Ok(false)
}

fn trash_of(view: &impl View, volume: VolumeId) -> Result<Option<Ino>, Corruption> {
    let entry: Option<NameRecord> = get(view, &keys::name(volume, Ino::ROOT, trash::NAME))?;
    Ok(entry.map(|entry| entry.ino))
}

/// The part of the terms that all directories share.
pub(crate) fn of_volume(
    view: &impl View,
    volume: VolumeId,
    (settings, quotas): (&v1::VolumeSettings, &QuotaCounters),
) -> Result<v1::Terms, Corruption> {
    let reserved: Option<ReservationsRecord> = get(view, &keys::reservations(volume))?;
    Ok(v1::Terms {
        version: reserved.map_or(0, |it| it.terms_version),
        trash: match settings.trash_days {
            0 => 0,
            _ => trash_of(view, volume)?.unwrap_or(Ino::ROOT).0,
        },
        owner_quotas: quotas.limited_owners > 0,
        ..v1::Terms::default()
    })
}

pub(crate) fn of_directory(
    view: &impl View,
    volume: VolumeId,
    (settings, quotas): (&v1::VolumeSettings, &QuotaCounters),
    ino: Ino,
    inode: &InodeRecord,
) -> Result<v1::Terms, Corruption> {
    let mut terms = of_volume(view, volume, (settings, quotas))?;
    terms.enclosure = inode.enclosure.0;
    if space::limits(settings, quotas) > SpaceLimits::Unlimited {
        let (directory, owner) = (inode.quota, None);
        terms.scope = Scope { directory, owner }.id();
    }
    terms.counting = is_counting(view, volume, quotas)?;
    terms.reserves_inodes = terms.counting || terms.owner_quotas || settings.inodes_max != 0;
    let mut at = inode.quota;
    for _ in 0..quotas.directories {
        if at == Ino(0) || inode.is_snapshot() {
            break;
        }
        let quota = charge::read(view, volume, QuotaKind::Directory, at.0)?;
        terms.reserves_inodes |= quota.inodes_max != 0;
        at = quota.parent;
    }
    if inode.has(AttrFlag::Acl) {
        let key = keys::xattr(volume, ino, posix_acl::DEFAULT);
        if let Some(value) = view.get(&key)? {
            let (mode, is_equivalent) = Acl::stored(&key, &value)?.create_masq(0o777);
            (terms.default_acl_mode, terms.default_acl_extended) = (Some(mode), !is_equivalent);
        }
    }
    Ok(terms)
}

/// Whether a tree is being charged to another quota.
pub(crate) fn is_counting(
    view: &impl View,
    volume: VolumeId,
    quotas: &QuotaCounters,
) -> Result<bool, Corruption> {
    let (from, to) = keys::tag_range(volume, Tag::QuotaWalk);
    Ok(quotas.directories > 0 && !view.scan(&from, &to, 1)?.is_empty())
}
