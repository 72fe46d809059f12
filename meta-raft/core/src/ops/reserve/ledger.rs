//! Stores each session's reservations, and their total under each limit.
//!
//! A reservation records which quotas it was added to, so the totals need not follow a quota that
//! is set, moved or removed. Below feature version 15, all reservations share one record and have
//! no totals. After an upgrade, they leave that record session by session.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SessionId, VolumeId};
use heliofs_proto::v1::QuotaKind;

use super::{Limit, Resource, quotas_of, read, write};
use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::{RESERVATIONS_MAX, RESERVATIONS_PER_SESSION_MAX};
use crate::records::{
    Booking, BookingsRecord, Record, Reservation, ReservationsRecord, ReservedRecord,
};
use crate::txn::Txn;
use crate::view::View;

/// Bytes and inodes by the key of their total. No sum or difference of `u64` values overflows.
type Sums = BTreeMap<Bytes, (i128, i128)>;

/// The most that a volume's sessions can reserve (4 PiB). No total overflows, even if each
/// reservation in the shared record adds as much.
pub(super) const RESERVED_MAX: u64 = 1 << 52;

/// Records that [`audit`] reads at once.
const AUDIT_PAGE: usize = 1024;

pub(super) fn has_totals<V>(txn: &Txn<V>) -> bool {
    txn.has(Feature::ReservationRecords)
}

fn bookings<V: View>(txn: &Txn<V>, session: SessionId) -> Result<Vec<Booking>, Corruption> {
    let key = keys::session_reservations(txn.volume, session);
    Ok(txn.get::<BookingsRecord>(&key)?.unwrap_or_default().0)
}

/// The reservations of the command's session.
pub(super) fn own<V: View>(txn: &Txn<V>) -> Result<Vec<Reservation>, Corruption> {
    let mut own = read(txn)?.reservations;
    own.retain(|it| it.session == txn.session);
    own.extend(bookings(txn, txn.session)?.iter().map(|it| it.reservation));
    Ok(own)
}

/// Whether a session that has `count` reservations may get another one.
pub(super) fn admits<V: View>(txn: &Txn<V>, count: usize) -> Result<bool, Corruption> {
    Ok(count < RESERVATIONS_PER_SESSION_MAX
        && (has_totals(txn) || read(txn)?.reservations.len() < RESERVATIONS_MAX))
}

/// Replaces all reservations of a session.
pub(super) fn store<V: View>(
    txn: &mut Txn<V>,
    session: SessionId,
    mut own: Vec<Reservation>,
) -> Result<(), Corruption> {
    own.retain(|it| it.bytes > 0 || it.inodes > 0);
    if has_totals(txn) {
        book(txn, session, std::mem::take(&mut own))?;
    }
    let mut shared = read(txn)?;
    if own.is_empty() && shared.reservations.is_empty() {
        return Ok(());
    }
    // Each keeps its place, because released nodes must compute the same bytes.
    shared.reservations.retain_mut(|it| {
        if it.session != session {
            return true;
        }
        let Some(index) = own.iter().position(|new| new.scope == it.scope) else {
            return false;
        };
        *it = own.remove(index);
        true
    });
    shared.reservations.append(&mut own);
    write(txn, shared)
}

/// Writes the session's record, and moves the totals by the difference.
fn book<V: View>(
    txn: &mut Txn<V>,
    session: SessionId,
    own: Vec<Reservation>,
) -> Result<(), Corruption> {
    let mut booked = Vec::new();
    for mut reservation in own {
        // Only the shared record can hold more, if a client asked for it where no limit applied.
        reservation.bytes = reservation.bytes.min(RESERVED_MAX);
        reservation.inodes = reservation.inodes.min(RESERVED_MAX);
        let quotas = quotas_of(txn, reservation.scope)?.into_keys().flatten();
        let directories = quotas.filter(|(kind, _)| *kind == QuotaKind::Directory);
        booked.push(Booking {
            reservation,
            directories: directories.map(|(_, id)| Ino(id)).collect(),
        });
    }
    let (volume, mut changes) = (txn.volume, Sums::new());
    add(&mut changes, volume, &bookings(txn, session)?, -1);
    add(&mut changes, volume, &booked, 1);
    changes.retain(|_, change| *change != (0, 0));
    for (key, (bytes, inodes)) in changes {
        let moved = |total: u64, by: i128| {
            u64::try_from(i128::from(total) + by).map_err(|_| {
                let what = format!("volume {volume}: a reserved total of {total} changes by {by}");
                Corruption::Contradiction(what)
            })
        };
        let total: ReservedRecord = txn.get(&key)?.unwrap_or_default();
        match (moved(total.bytes, bytes)?, moved(total.inodes, inodes)?) {
            (0, 0) => txn.remove(key)?,
            (bytes, inodes) => txn.put(key, &ReservedRecord { bytes, inodes })?,
        }
    }
    let key = keys::session_reservations(volume, session);
    if booked.is_empty() {
        return txn.remove(key);
    }
    txn.put(key, &BookingsRecord(booked))
}

fn add(sums: &mut Sums, volume: VolumeId, bookings: &[Booking], sign: i128) {
    for booking in bookings {
        let mut limits: Vec<Limit> = vec![None];
        if let Some((uid, gid)) = booking.reservation.scope.owner {
            limits.push(Some((QuotaKind::User, uid.into())));
            limits.push(Some((QuotaKind::Group, gid.into())));
        }
        let directories = booking.directories.iter();
        limits.extend(directories.map(|it| Some((QuotaKind::Directory, it.0))));
        for limit in limits {
            let sum = sums.entry(keys::reserved_total(volume, limit)).or_default();
            sum.0 += sign * i128::from(booking.reservation.bytes);
            sum.1 += sign * i128::from(booking.reservation.inodes);
        }
    }
}

/// How much is reserved under a limit.
pub(super) fn reserved<V: View>(
    txn: &Txn<V>,
    limit: Limit,
    resource: Resource,
) -> Result<u64, Corruption> {
    let total: Option<ReservedRecord> = txn.get(&keys::reserved_total(txn.volume, limit))?;
    let mut sum = total.map_or(0, |it| resource.pick(it.bytes, it.inodes));
    for it in read(txn)?.reservations {
        let amount = resource.pick(it.bytes, it.inodes);
        if amount > 0 && (limit.is_none() || quotas_of(txn, it.scope)?.contains_key(&limit)) {
            sum = sum.saturating_add(amount);
        }
    }
    Ok(sum)
}

/// Checks a volume's reservations and totals, and returns a sentence for each contradiction.
pub(crate) fn audit(view: &impl View, volume: VolumeId) -> Result<Vec<String>, Corruption> {
    let key = keys::reservations(volume);
    let mut all = match view.get(&key)? {
        Some(value) => ReservationsRecord::decode(&key, &value)?.reservations,
        None => Vec::new(),
    };
    let (mut found, mut sums, mut totals) = (Vec::new(), Sums::new(), Sums::new());
    let (mut from, to) = keys::number_range(volume, Tag::Mount, 0);
    loop {
        let page = view.scan(&from, &to, AUDIT_PAGE)?;
        let Some((last, _)) = page.last() else { break };
        from = keys::after(last);
        for (key, value) in page {
            let session = SessionId(keys::number(&key, 2).unwrap_or_default());
            if key != keys::session_reservations(volume, session) {
                let total = ReservedRecord::decode(&key, &value)?;
                totals.insert(key, (total.bytes.into(), total.inodes.into()));
                continue;
            }
            let booked = BookingsRecord::decode(&key, &value)?.0;
            if booked.iter().any(|it| it.reservation.session != session) {
                found.push(format!("session {session} has another one's reservation"));
            }
            add(&mut sums, volume, &booked, 1);
            all.extend(booked.iter().map(|it| it.reservation));
        }
    }
    if sums != totals {
        found.push("the reserved totals differ from the sums of the reservations".to_owned());
    }
    let mut scopes = BTreeSet::new();
    for it in all {
        let session = it.session;
        if view.get(&keys::session(volume, session))?.is_none() {
            found.push(format!(
                "session {session} has ended and still has a reservation"
            ));
        }
        if !scopes.insert((session, it.scope.id())) || (it.bytes, it.inodes) == (0, 0) {
            found.push(format!(
                "session {session} has an empty or duplicate reservation"
            ));
        }
    }
    Ok(found)
}
