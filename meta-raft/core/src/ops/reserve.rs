//! Grants, uses and ends reservations of space and inodes; see `docs/design/reservations.md`.

mod ledger;

use std::collections::BTreeMap;

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SessionId};
use heliofs_proto::limits::SCOPE_UNLIMITED;
use heliofs_proto::v1::{self, QuotaKind, SpaceLimits, command::Op};

pub(crate) use self::ledger::audit;
use self::ledger::reserved;
use super::{hold, privileges};
use crate::change::Corruption;
use crate::keys;
use crate::limits::{NEW_LIMITS_MAX, RESERVATIONS_MAX};
use crate::query::deferring::terms;
use crate::query::space;
use crate::records::{InodeRecord, NewLimit, QuotaRecord, Reservation, ReservationsRecord, Scope};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Beyond what it needs, a session gets at most this fraction of what remains free.
const SPARE_DIVISOR: u64 = 16;

/// Nothing spare is granted once this fraction of a limit's unused part is reserved. So idle and
/// dead sessions, however many, leave the rest usable, and nothing has to be recalled from them.
const POOL_DIVISOR: u64 = 32;

/// A session that writes little gets this fraction of the pool, which leaves most of it to others.
const POOL_SHARES: u64 = 4096;

/// A busy session also gets this multiple of what it needs and holds, so its requests become rare.
const SPARE_GROWTH: u64 = 16;

/// What can be reserved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Resource {
    Bytes,
    Inodes,
}

impl Resource {
    fn pick<T>(self, bytes: T, inodes: T) -> T {
        match self {
            Self::Bytes => bytes,
            Self::Inodes => inodes,
        }
    }

    /// With less than this free, sessions get only what they need, so that a limit can be reached
    /// exactly.
    fn scarce_below(self) -> u64 {
        self.pick(4 << 20, 256)
    }

    /// The most that is granted as spare under one limit, to a session that has `in_use`.
    fn spare_max(self, unused: u64, reserved: u64, in_use: u64) -> u64 {
        let pool = unused / POOL_DIVISOR;
        let share = (pool / POOL_SHARES).max(self.pick(4096, 32));
        let wanted = in_use.saturating_mul(SPARE_GROWTH).saturating_add(share);
        // Half remains for the next session.
        wanted.min(pool.saturating_sub(reserved) / 2)
    }
}

/// A quota by kind and id, or `None` for the volume.
pub(crate) type Limit = Option<(QuotaKind, u64)>;

fn read<V: View>(txn: &Txn<V>) -> Result<ReservationsRecord, Corruption> {
    if !txn.has(Feature::Reservations) {
        return Ok(ReservationsRecord::default());
    }
    Ok(txn
        .get(&keys::reservations(txn.volume))?
        .unwrap_or_default())
}

fn write<V: View>(txn: &mut Txn<V>, record: ReservationsRecord) -> Result<(), Corruption> {
    let key = keys::reservations(txn.volume);
    match record == ReservationsRecord::default() {
        true => txn.remove(key),
        false => txn.put(key, &record),
    }
}

/// Shrinks the session's reservations to `keep`, then adds to the one for the scope of `ino`.
///
/// Lack of space is no error, since the shrinking must stand: nothing is granted. Rejected with
/// `NOT_SUPPORTED` below feature version 13, `INVALID` for the system or too long a list, and
/// `STALE` if the inode is gone or a later `Reserve` of the session has been applied.
pub(crate) fn reserve<V: View>(txn: &mut Txn<V>, op: &v1::Reserve, sequence: u64) -> OpResult {
    if !txn.has(Feature::Reservations) {
        return Err(FsError::NotSupported.into());
    }
    if txn.session == SessionId::SYSTEM || op.keep.len() > RESERVATIONS_MAX {
        return Err(FsError::Invalid.into());
    }
    let has_terms = txn.has(Feature::DelegationTerms);
    let mut all = ledger::own(txn)?;
    for own in &mut all {
        if own.sequence > sequence {
            return Err(FsError::Stale.into());
        }
        let id = own.scope.id();
        let kept = op.keep.iter().find(|kept| kept.scope == id);
        if !(has_terms && op.keeps_bytes) {
            own.bytes = own.bytes.min(kept.map_or(0, |kept| kept.bytes));
        }
        if !(has_terms && op.keeps_inodes) {
            own.inodes = own.inodes.min(kept.map_or(0, |kept| kept.inodes));
        }
        own.sequence = sequence;
    }
    ledger::store(txn, txn.session, all)?;
    match op.ino {
        0 => Ok(v1::Reply::default()),
        _ => grant(txn, op, sequence),
    }
}

fn grant<V: View>(txn: &mut Txn<V>, op: &v1::Reserve, sequence: u64) -> OpResult {
    // Not `Txn::inode`: a reservation need not wait for anybody's delegation.
    let inode: Option<InodeRecord> = txn.get(&keys::inode(txn.volume, Ino(op.ino)))?;
    let mut scope = space::scope_of(&inode.ok_or(FsError::Stale)?, &txn.counters()?.quotas);
    let has_terms = txn.has(Feature::DelegationTerms);
    let mut granted = v1::Granted::default();
    let mut terms = None;
    if has_terms && op.for_creates {
        scope.owner = scope.owner.map(|_| (txn.caller.uid, txn.caller.gid));
        granted.unlimited = !limits_inodes(txn, scope)?;
        terms = hold::volume_terms(txn)?;
    }
    let bytes = offer(txn, scope, Resource::Bytes, op.bytes, op.spare_bytes)?;
    let inodes = offer(txn, scope, Resource::Inodes, op.inodes, op.spare_inodes)?;
    match (bytes, inodes) {
        _ if granted.unlimited => {}
        (Offer::Fits(bytes), Offer::Fits(inodes)) if has_terms && op.dry_run => {
            (granted.bytes, granted.inodes) = (bytes, inodes);
        }
        (Offer::Fits(bytes), Offer::Fits(inodes)) => {
            let mut all = ledger::own(txn)?;
            if all.iter().all(|it| it.scope != scope) && ledger::admits(txn, all.len())? {
                all.push(Reservation {
                    session: txn.session,
                    scope,
                    ..Reservation::default()
                });
            }
            if let Some(own) = all.iter_mut().find(|it| it.scope == scope) {
                own.sequence = sequence;
                own.bytes = own.bytes.checked_add(bytes).ok_or(FsError::Invalid)?;
                own.inodes = own.inodes.checked_add(inodes).ok_or(FsError::Invalid)?;
                (granted.bytes, granted.inodes) = (bytes, inodes);
                ledger::store(txn, txn.session, all)?;
            }
        }
        (Offer::Full, _) | (_, Offer::Full) => {}
        _ => granted.contended = true,
    }
    Ok(v1::Reply {
        scope: scope.id(),
        granted: Some(granted),
        terms,
        ..v1::Reply::default()
    })
}

/// Whether an inode limit applies to a scope, or may come to apply under the current terms.
fn limits_inodes<V: View>(txn: &mut Txn<V>, scope: Scope) -> OpResult<bool> {
    let quotas = txn.counters()?.quotas;
    Ok(txn.settings()?.inodes_max != 0
        || quotas_of(txn, scope)?.values().any(|it| it.inodes_max != 0)
        || terms::is_counting(txn.view(), txn.volume, &quotas)?)
}

enum Offer {
    Fits(u64),
    /// It would fit without the existing reservations.
    Contended,
    Full,
}

fn offer<V: View>(
    txn: &mut Txn<V>,
    scope: Scope,
    resource: Resource,
    needed: u64,
    mut spare: u64,
) -> OpResult<Offer> {
    let (settings, counters) = (txn.settings()?, txn.counters()?);
    let volume = QuotaRecord {
        bytes_max: settings.capacity_bytes_max,
        inodes_max: settings.inodes_max,
        used_bytes: counters.used_bytes,
        used_inodes: counters.used_inodes,
        ..QuotaRecord::default()
    };
    let mut limits = quotas_of(txn, scope)?;
    limits.insert(None, volume);
    let own = ledger::own(txn)?.into_iter().find(|it| it.scope == scope);
    let held = own.map_or(0, |it| resource.pick(it.bytes, it.inodes));
    let mut free = u64::MAX;
    if ledger::has_totals(txn) {
        free = ledger::RESERVED_MAX.saturating_sub(reserved(txn, None, resource)?);
    }
    for (limit, it) in limits {
        let max = resource.pick(it.bytes_max, it.inodes_max);
        if max == 0 {
            continue;
        }
        let unused = max.saturating_sub(resource.pick(it.used_bytes, it.used_inodes));
        if unused < needed {
            return Ok(Offer::Full);
        }
        let taken = reserved(txn, limit, resource)?;
        free = free.min(unused.saturating_sub(taken));
        if ledger::has_totals(txn) {
            spare = spare.min(resource.spare_max(unused, taken, held.saturating_add(needed)));
        }
    }
    Ok(match free.checked_sub(needed) {
        None => Offer::Contended,
        Some(left) if left < resource.scarce_below() => Offer::Fits(needed),
        Some(left) => Offer::Fits(needed + spare.min(left / SPARE_DIVISOR)),
    })
}

/// The quotas of a scope. One may have been removed since the scope was recorded.
fn quotas_of<V: View>(
    txn: &Txn<V>,
    scope: Scope,
) -> Result<BTreeMap<Limit, QuotaRecord>, Corruption> {
    let mut quotas = BTreeMap::new();
    let mut add = |kind, id| -> Result<Ino, Corruption> {
        let record: Option<QuotaRecord> = txn.get(&keys::quota(txn.volume, kind, id))?;
        let record = record.unwrap_or_default();
        let is_new = quotas.insert(Some((kind, id)), record).is_none();
        // A cycle is corruption, which `charge::settle` reports.
        Ok(if is_new { record.parent } else { Ino(0) })
    };
    if let Some((uid, gid)) = scope.owner {
        add(QuotaKind::User, uid.into())?;
        add(QuotaKind::Group, gid.into())?;
    }
    let mut at = scope.directory;
    while at != Ino(0) {
        at = add(QuotaKind::Directory, at.0)?;
    }
    Ok(quotas)
}

/// Whether `used` and the reservations together exceed `max`, where 0 means unlimited.
pub(crate) fn exceeds<V: View>(
    txn: &Txn<V>,
    limit: Limit,
    resource: Resource,
    used: u64,
    max: u64,
) -> Result<bool, Corruption> {
    if max == 0 {
        return Ok(false);
    }
    let Some(free) = max.checked_sub(used) else {
        return Ok(true);
    };
    // The volume's total needs no quota records, and usually decides.
    Ok(reserved(txn, None, resource)? > free && reserved(txn, limit, resource)? > free)
}

/// Takes up to `amount` from the session's reservation in `scope`. No limit applies to the amount
/// that is returned, even if the limits or the inode's scope have changed since the grant.
pub(crate) fn draw<V: View>(
    txn: &mut Txn<V>,
    scope: Option<u64>,
    resource: Resource,
    amount: u64,
) -> Result<u64, Corruption> {
    let Some(scope) = scope.filter(|_| amount > 0) else {
        return Ok(0);
    };
    if scope == SCOPE_UNLIMITED {
        let number = txn.session.0 & u64::from(u32::MAX);
        let is_exempt = resource == Resource::Bytes && number < read(txn)?.unlimited_below;
        return Ok(if is_exempt { amount } else { 0 });
    }
    let mut all = ledger::own(txn)?;
    let Some(own) = all.iter_mut().find(|it| it.scope.id() == scope) else {
        return Ok(0);
    };
    let left = resource.pick(&mut own.bytes, &mut own.inodes);
    let drawn = amount.min(*left);
    *left -= drawn;
    ledger::store(txn, txn.session, all)?;
    Ok(drawn)
}

/// Like [`draw`], for the inode of a deferred create in `dir`. One that was acknowledged under no
/// limit is exempt if its number is older than every inode limit that applies to it.
pub(crate) fn draw_inode<V: View>(
    txn: &mut Txn<V>,
    op: &v1::Create,
    dir: &InodeRecord,
) -> OpResult<u64> {
    let scope = op.reservation.filter(|_| op.ino != 0);
    if scope != Some(SCOPE_UNLIMITED) {
        return Ok(draw(txn, scope, Resource::Inodes, 1)?);
    }
    let mut later = read(txn)?.new_limits;
    later.retain(|it| op.ino < it.inos_below);
    if later.is_empty() {
        return Ok(0);
    }
    let has = |limit, is_moved| {
        later
            .iter()
            .any(|it| (it.quota, it.is_moved) == (key_of(limit), is_moved))
    };
    let gid = match dir.mode & privileges::SETGID {
        0 => txn.caller.gid,
        _ => dir.gid,
    };
    let mut scope = space::scope_of(dir, &txn.counters()?.quotas);
    scope.owner = scope.owner.map(|_| (txn.caller.uid, gid));
    let mut quotas = quotas_of(txn, scope)?;
    let mut at = scope.directory;
    let mut is_above_moved = false;
    while let Some(quota) = quotas.remove(&Some((QuotaKind::Directory, at.0))) {
        let limit = Some((QuotaKind::Directory, at.0));
        if quota.inodes_max != 0 && !is_above_moved && !has(limit, false) {
            return Ok(0);
        }
        is_above_moved |= has(limit, true);
        at = quota.parent;
    }
    let mut others = quotas.iter().map(|(limit, it)| (*limit, it.inodes_max));
    let is_known = |(limit, max): (Limit, u64)| max != 0 && !has(limit, false);
    Ok((!others.any(is_known) && !is_known((None, txn.settings()?.inodes_max))).into())
}

fn key_of(limit: Limit) -> (u8, u64) {
    limit.map_or((0, 0), |(kind, id)| (kind as u8, id))
}

/// Outdates the terms of all delegations.
pub(crate) fn change_terms<V: View>(txn: &mut Txn<V>) -> OpResult<()> {
    if !txn.has(Feature::DelegationTerms) {
        return Ok(());
    }
    let mut record = read(txn)?;
    record.terms_version = txn.position.seq;
    Ok(write(txn, record)?)
}

/// Records that `limit` has begun to limit inodes, or that it `is_moved` under other quotas.
pub(crate) fn note_limit<V: View>(txn: &mut Txn<V>, limit: Limit, is_moved: bool) -> OpResult<()> {
    if !txn.has(Feature::DelegationTerms) {
        return Ok(());
    }
    let next = Ino::new(txn.epoch(), txn.counters()?.next_ino);
    let (mut record, quota) = (read(txn)?, key_of(limit));
    let limits = &mut record.new_limits;
    limits.retain(|it| (it.quota, it.is_moved) != (quota, is_moved));
    if limits.len() == NEW_LIMITS_MAX {
        limits.remove(0);
    }
    let inos_below = next.map_or(u64::MAX, |ino| ino.0);
    limits.push(NewLimit {
        quota,
        is_moved,
        inos_below,
    });
    Ok(write(txn, record)?)
}

fn inodes_max<V: View>(txn: &Txn<V>, limit: Limit) -> OpResult<u64> {
    let Some((kind, id)) = limit else {
        return Ok(txn.settings()?.inodes_max);
    };
    let quota: Option<QuotaRecord> = txn.get(&keys::quota(txn.volume, kind, id))?;
    Ok(quota.map_or(0, |it| it.inodes_max))
}

/// Ends the reservations of a session.
pub(crate) fn end<V: View>(txn: &mut Txn<V>, session: SessionId) -> Result<(), Corruption> {
    ledger::store(txn, session, Vec::new())
}

/// Runs a command that changes the settings or the quota `limit`. If it sets the volume's first limit, this
/// records which sessions precede it.
pub(crate) fn limiting<V: View>(
    txn: &mut Txn<V>,
    limit: Limit,
    command: impl FnOnce(&mut Txn<V>) -> OpResult,
) -> OpResult {
    let is_unlimited = |txn: &mut Txn<V>| -> OpResult<bool> {
        Ok(space::limits(&txn.settings()?, &txn.counters()?.quotas) == SpaceLimits::Unlimited)
    };
    let was_unlimited = is_unlimited(txn)?;
    let had_inode_limit = inodes_max(txn, limit)? != 0;
    let reply = command(txn)?;
    if !had_inode_limit && inodes_max(txn, limit)? != 0 {
        note_limit(txn, limit, false)?;
    }
    if was_unlimited && !is_unlimited(txn)? {
        let mut record = read(txn)?;
        record.unlimited_below = txn.counters()?.next_session;
        write(txn, record)?;
    }
    change_terms(txn)?;
    Ok(reply)
}

/// Adds the file's scope to the reply of a command that sets or may change it.
pub(crate) fn tell_scope<V: View>(
    txn: &Txn<V>,
    command: &v1::Command,
    mut reply: v1::Reply,
) -> OpResult {
    if let Some(Op::Create(_) | Op::SetAttr(_) | Op::Rename(_) | Op::Link(_)) = command.op
        && let Some(attr) = reply.attr.filter(|it| it.kind() == v1::FileKind::File)
    {
        reply.scope = space::scope(txn.view(), txn.volume, Ino(attr.ino))?;
    }
    Ok(reply)
}
