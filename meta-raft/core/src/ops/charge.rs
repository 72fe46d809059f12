//! What commands charge to quotas: gathered while a command is made, written once at its end.
//!
//! A directory's quota is found by `InodeRecord::quota` and the chain of enclosing quotas; a user's and a group's by the owner,
//! once its inode is counted (`QuotaCounters`). While a volume has no quotas, nothing is read or written for them.

use std::collections::BTreeMap;

use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, SessionId, VolumeId};
use heliofs_proto::v1::{self, QuotaKind, command::Op};

use super::reserve::{self, Resource};
use super::segments::moved;
use crate::change::Corruption;
use crate::keys;
use crate::records::{Accounting, InodeRecord, QuotaCounters, QuotaRecord, QuotaState, Record};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// Bytes and inodes that come or go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Delta {
    bytes: i64,
    inodes: i64,
    /// Bytes that the command takes out of sight and that a later one removes.
    deferred: i64,
    /// The parts of `bytes` and `inodes` that were reserved, to which no limit applies.
    reserved_bytes: i64,
    reserved_inodes: i64,
    /// A file that the command replaces, and that is reaped once nobody has it open. Unlike
    /// `deferred`, it does not skip the check: a reader could keep any number of such files alive.
    replaced_bytes: i64,
    replaced_inodes: i64,
}

impl std::ops::AddAssign for Delta {
    fn add_assign(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.inodes += other.inodes;
        self.deferred += other.deferred;
        self.reserved_bytes += other.reserved_bytes;
        self.reserved_inodes += other.reserved_inodes;
        self.replaced_bytes += other.replaced_bytes;
        self.replaced_inodes += other.replaced_inodes;
    }
}

#[derive(Clone, Copy, Debug)]
struct Charge {
    /// The directory whose quota it is; 0: none.
    tree: Ino,
    /// The inode, its user and its group; `None`: they are not concerned.
    owner: Option<(Ino, u32, u32)>,
    delta: Delta,
}

/// What a command charges. Dropped with its transaction when it is refused.
#[derive(Debug, Default)]
pub(crate) struct Charges {
    list: Vec<Charge>,
    /// The command made inodes of root's that nobody asked for: root's limits do not refuse it.
    unasked: bool,
    /// The bytes of [`Charges::replaced`].
    pub(super) replaced_bytes: u64,
    /// The command joins the parts of an upload, which have passed the limits already.
    pub(super) is_join: bool,
}

/// How many times a limit usage may reach while parts are joined. Twice would do for one completion,
/// but clients also send several at once. This bounds a client that joins without ever completing,
/// and `upload::release` lets no more than the size of the parts become an object.
const JOIN_LIMIT_FACTOR: u64 = 4;

impl Charges {
    /// What the limit `max` is for this command.
    pub(super) fn limit(&self, max: u64) -> u64 {
        match self.is_join {
            true => max.saturating_mul(JOIN_LIMIT_FACTOR),
            false => max,
        }
    }

    fn push(&mut self, charge: Charge) {
        match self.list.last_mut() {
            Some(last) if (last.tree, last.owner) == (charge.tree, charge.owner) => {
                last.delta += charge.delta;
            }
            _ => self.list.push(charge),
        }
    }

    fn both(&mut self, ino: Ino, inode: &InodeRecord, delta: Delta) {
        if !inode.is_snapshot() {
            self.push(Charge {
                tree: inode.quota,
                owner: Some((ino, inode.uid, inode.gid)),
                delta,
            });
        }
    }

    /// Extents of an inode, which comes or goes with [`Charges::inode`].
    pub(crate) fn bytes(&mut self, ino: Ino, inode: &InodeRecord, bytes: i64) {
        let delta = Delta {
            bytes,
            ..Delta::default()
        };
        self.both(ino, inode, delta);
    }

    /// An inode with its extended attributes, but without its extents: 1 comes, -1 goes.
    pub(crate) fn inode(&mut self, ino: Ino, inode: &InodeRecord, inodes: i64) {
        let delta = Delta {
            bytes: inodes * inode.xattr_charge() as i64,
            inodes,
            ..Delta::default()
        };
        self.both(ino, inode, delta);
    }

    /// Extents of an inode that this command made invisible (or, negative, removed after all) and that still count.
    pub(crate) fn deferred(&mut self, ino: Ino, inode: &InodeRecord, deferred: i64) {
        let delta = Delta {
            deferred,
            ..Delta::default()
        };
        self.both(ino, inode, delta);
    }

    /// This much of what the command charges for an inode was taken from a reservation.
    pub(crate) fn reserved(&mut self, ino: Ino, inode: &InodeRecord, bytes: u64, inodes: u64) {
        let delta = Delta {
            reserved_bytes: bytes as i64,
            reserved_inodes: inodes as i64,
            ..Delta::default()
        };
        self.both(ino, inode, delta);
    }

    /// The limits of this command disregard a file that it makes an orphan.
    pub(crate) fn replaced(&mut self, ino: Ino, inode: &InodeRecord) {
        let delta = Delta {
            replaced_bytes: inode.charged_bytes() as i64,
            replaced_inodes: 1,
            ..Delta::default()
        };
        self.replaced_bytes += inode.allocated;
        self.both(ino, inode, delta);
    }

    /// As [`Charges::inode`], for a new one of root's that no caller asked for.
    pub(crate) fn inode_unasked(&mut self, ino: Ino, inode: &InodeRecord) {
        self.unasked = true;
        self.inode(ino, inode, 1);
    }

    /// An inode with its extents comes to (1) or leaves (-1) its user and its group.
    pub(crate) fn owned(&mut self, ino: Ino, inode: &InodeRecord, sign: i64) {
        if !inode.is_snapshot() {
            self.push(Charge {
                tree: Ino(0),
                owner: Some((ino, inode.uid, inode.gid)),
                delta: Delta {
                    bytes: sign * inode.charged_bytes() as i64,
                    inodes: sign,
                    ..Delta::default()
                },
            });
        }
    }

    /// No limit of its user or its group applies to an inode that has come to them.
    pub(crate) fn exempt_owner(&mut self, ino: Ino, inode: &InodeRecord) {
        self.push(Charge {
            tree: Ino(0),
            owner: Some((ino, inode.uid, inode.gid)),
            delta: Delta {
                reserved_bytes: inode.charged_bytes() as i64,
                reserved_inodes: 1,
                ..Delta::default()
            },
        });
    }

    /// This much comes to (1) or leaves (-1) the quota of a directory and those that enclose it.
    pub(crate) fn tree(&mut self, quota: Ino, bytes: u64, inodes: u64, sign: i64) {
        self.push(Charge {
            tree: quota,
            owner: None,
            delta: Delta {
                bytes: sign * bytes as i64,
                inodes: sign * inodes as i64,
                ..Delta::default()
            },
        });
    }

    pub(crate) fn absorb(&mut self, other: Self) {
        for charge in other.list {
            self.push(charge);
        }
    }
}

/// Writes what a command charges, and says in its reply how much room is left.
///
/// Refused: `QUOTA_EXCEEDED` when a client's command needs more bytes or inodes than it gives back, or will have given back when
/// what it erased is worked off, and a limit is passed by that. What gives room back, and what the system does, is never refused.
pub(crate) fn settle<V: View>(
    txn: &mut Txn<V>,
    command: &v1::Command,
    mut reply: v1::Reply,
) -> OpResult {
    let refuses = txn.session != SessionId::SYSTEM
        && matches!(
            command.op,
            Some(
                Op::Create(_)
                    | Op::Put(_)
                    | Op::Commit(_)
                    | Op::CopyRange(_)
                    | Op::CloneFiles(_)
                    | Op::ShareExtents(_)
                    | Op::SetAttr(_)
                    | Op::SetXattr(_)
                    | Op::Rename(_)
                    | Op::Batch(_)
            )
        );
    // The first link of an unnamed file may move it to another quota, like a rename.
    let is_first_link =
        matches!(command.op, Some(Op::Link(_))) && reply.attr.is_some_and(|attr| attr.nlink == 1);
    let refuses = refuses || is_first_link && txn.session != SessionId::SYSTEM;
    book(txn, refuses)?;
    let has_commits = matches!(command.op, Some(Op::Batch(_))) && !reply.files.is_empty();
    if (matches!(command.op, Some(Op::Create(_) | Op::Commit(_))) || has_commits)
        && txn.counters()?.quotas != QuotaCounters::default()
    {
        tell_room(txn, &mut reply)?;
    }
    Ok(reply)
}

/// Writes what has been charged so far. Limits apply only if it `refuses`.
pub(crate) fn book<V: View>(txn: &mut Txn<V>, refuses: bool) -> OpResult<()> {
    let mut charges = std::mem::take(&mut txn.charges);
    if charges.list.is_empty() {
        return Ok(());
    }
    let quotas = txn.counters()?.quotas;
    if quotas == QuotaCounters::default() {
        return Ok(());
    }
    let unasked = charges.unasked;
    let mut totals: BTreeMap<(QuotaKind, u64), (QuotaRecord, Delta)> = BTreeMap::new();
    for charge in std::mem::take(&mut charges.list) {
        for (kind, id) in payers(&quotas, charge.owner) {
            add(txn, &mut totals, kind, id, charge.delta)?;
        }
        let mut at = charge.tree;
        let mut above = 0;
        while quotas.directories > 0 && at != Ino(0) {
            if above == quotas.directories {
                let what = format!("volume {}: the quotas above {at} form a cycle", txn.volume);
                return Err(Corruption::Contradiction(what).into());
            }
            above += 1;
            let record = add(txn, &mut totals, QuotaKind::Directory, at.0, charge.delta)?;
            at = record.parent;
        }
    }
    for ((kind, id), (mut record, delta)) in totals {
        if (delta.bytes, delta.inodes) == (0, 0) {
            continue;
        }
        let what = || format!("usage of quota {kind:?} {id}");
        record.used_bytes = moved(record.used_bytes, delta.bytes, what)?;
        record.used_inodes = moved(record.used_inodes, delta.inodes, what)?;
        let exempt = unasked && kind != QuotaKind::Directory && id == 0;
        let exceeds = |resource, used, max| {
            reserve::exceeds(txn, Some((kind, id)), resource, used, charges.limit(max))
        };
        let needs_bytes = delta.bytes - delta.deferred > delta.reserved_bytes;
        let needs_inodes = delta.inodes > delta.reserved_inodes;
        let used_then = record
            .used_bytes
            .saturating_add_signed(-delta.deferred - delta.replaced_bytes);
        let inodes_then = record
            .used_inodes
            .saturating_add_signed(-delta.replaced_inodes);
        if refuses
            && !exempt
            && (needs_bytes && exceeds(Resource::Bytes, used_then, record.bytes_max)?
                || needs_inodes && exceeds(Resource::Inodes, inodes_then, record.inodes_max)?)
        {
            return Err(FsError::QuotaExceeded.into());
        }
        write(txn, kind, id, &record)?;
    }
    Ok(())
}

/// Users and groups that are charged for an inode.
fn payers(
    quotas: &QuotaCounters,
    owner: Option<(Ino, u32, u32)>,
) -> impl Iterator<Item = (QuotaKind, u64)> + use<> {
    let quotas = *quotas;
    let owner = owner.filter(|(ino, ..)| is_counted(&quotas, *ino));
    owner.into_iter().flat_map(|(_, uid, gid)| {
        [
            (QuotaKind::User, uid.into()),
            (QuotaKind::Group, gid.into()),
        ]
    })
}

/// Whether an inode is charged to its user and its group.
pub(crate) fn is_counted(quotas: &QuotaCounters, ino: Ino) -> bool {
    match quotas.accounting {
        Accounting::Off | Accounting::Clearing => false,
        Accounting::Counting => ino <= quotas.counted_to,
        Accounting::On => true,
    }
}

fn add<V: View>(
    txn: &Txn<V>,
    totals: &mut BTreeMap<(QuotaKind, u64), (QuotaRecord, Delta)>,
    kind: QuotaKind,
    id: u64,
    delta: Delta,
) -> Result<QuotaRecord, Corruption> {
    let known = match totals.entry((kind, id)) {
        std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
        std::collections::btree_map::Entry::Vacant(entry) => {
            let record = read(txn.view(), txn.volume, kind, id)?;
            entry.insert((record, Delta::default()))
        }
    };
    known.1 += delta;
    Ok(known.0)
}

/// A quota that something is charged to. That of a directory must exist; users and groups get theirs when they own something.
pub(crate) fn read(
    view: &impl View,
    volume: VolumeId,
    kind: QuotaKind,
    id: u64,
) -> Result<QuotaRecord, Corruption> {
    let key = keys::quota(volume, kind, id);
    match view.get(&key)? {
        Some(value) => QuotaRecord::decode(&key, &value),
        None if kind == QuotaKind::Directory => {
            let what =
                format!("volume {volume}: usage is charged to quota {id}, which does not exist");
            Err(Corruption::Contradiction(what))
        }
        None => Ok(QuotaRecord::default()),
    }
}

/// Writes a quota, or removes it when it says nothing any more.
pub(super) fn write<V: View>(
    txn: &mut Txn<V>,
    kind: QuotaKind,
    id: u64,
    record: &QuotaRecord,
) -> Result<(), Corruption> {
    let key = keys::quota(txn.volume, kind, id);
    let empty = record.used_inodes == 0 && record.used_bytes == 0;
    let over = match kind {
        // Its own directory is charged to it: it is gone.
        QuotaKind::Directory => empty && !record.is_walked(),
        _ => empty && !record.is_limited(),
    };
    if !over {
        return txn.put(key, record);
    }
    if kind == QuotaKind::Directory && txn.exists(&key)? {
        let directories = &mut txn.counters()?.quotas.directories;
        *directories = moved(*directories, -1, || "directory quotas".to_owned())?;
    }
    txn.remove(key)
}

fn tell_room<V: View>(txn: &mut Txn<V>, reply: &mut v1::Reply) -> OpResult<()> {
    let quotas = txn.counters()?.quotas;
    let volume = txn.volume;
    let view = txn.view();
    let told = |attr: &Option<v1::Attr>| match attr {
        Some(attr) => room(view, volume, &quotas, Ino(attr.ino)),
        None => Ok(None),
    };
    for file in &mut reply.files {
        file.quota_room = told(&file.attr)?;
    }
    if reply.files.is_empty() {
        reply.quota_room = told(&reply.attr)?;
    }
    Ok(())
}

/// Bytes that the tightest of an inode's quotas leaves; `None`: none limits it.
pub(crate) fn room(
    view: &impl View,
    volume: VolumeId,
    quotas: &QuotaCounters,
    ino: Ino,
) -> Result<Option<u64>, Corruption> {
    let key = keys::inode(volume, ino);
    let Some(value) = view.get(&key)? else {
        return Ok(None);
    };
    let inode = InodeRecord::decode(&key, &value)?;
    if inode.is_snapshot() {
        return Ok(None);
    }
    let mut tightest = None;
    let mut look = |record: &QuotaRecord| {
        if record.bytes_max != 0 {
            let left = record.bytes_max.saturating_sub(record.used_bytes);
            tightest = Some(tightest.map_or(left, |room: u64| room.min(left)));
        }
    };
    for (kind, id) in payers(quotas, Some((ino, inode.uid, inode.gid))) {
        look(&read(view, volume, kind, id)?);
    }
    let mut at = inode.quota;
    while quotas.directories > 0 && at != Ino(0) {
        let record = read(view, volume, QuotaKind::Directory, at.0)?;
        look(&record);
        at = record.parent;
    }
    Ok(tightest)
}

/// The state of a directory's quota; `None`: it has none.
pub(crate) fn directory_state<V: View>(
    txn: &Txn<V>,
    ino: Ino,
) -> Result<Option<QuotaState>, Corruption> {
    let record: Option<QuotaRecord> =
        txn.get(&keys::quota(txn.volume, QuotaKind::Directory, ino.0))?;
    Ok(record.map(|record| record.state))
}
