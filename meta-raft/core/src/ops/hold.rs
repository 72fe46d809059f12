//! Holds begin and end, and keep other sessions' commands from the inodes: what the holder has answered comes first.

use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, SessionId};
use heliofs_proto::v1::{self, FileKind};

use crate::change::Corruption;
use crate::limits::HOLDS_PER_COMMAND_MAX;
use crate::query::deferring::{holds, may_defer, may_defer_on_terms, own_hold, standing, terms};
use crate::records::{Holder, InodeRecord, SessionRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;
use crate::{claims, keys};

/// Refused: `NOT_SUPPORTED` below core level 11, `NOT_PERMITTED` for a session, `INVALID` for too many inodes.
fn admit<V>(txn: &Txn<V>, inodes: usize) -> Result<(), FsError> {
    if !txn.has(Feature::WriteDelegations) {
        Err(FsError::NotSupported)
    } else if txn.session != SessionId::SYSTEM {
        Err(FsError::NotPermitted)
    } else if inodes > HOLDS_PER_COMMAND_MAX {
        Err(FsError::Invalid)
    } else {
        Ok(())
    }
}

/// Grants what can be held and is nobody else's. Nothing that clients see changes.
pub(crate) fn hold<V: View>(txn: &mut Txn<V>, op: &v1::Hold) -> OpResult {
    admit(txn, op.inos.len())?;
    let (volume, session) = (txn.volume, SessionId(op.session));
    if !txn.exists(&keys::session(volume, session))? {
        return Err(FsError::SessionGone.into());
    }
    let mut reply = v1::Reply::default();
    for ino in op.inos.iter().copied().map(Ino) {
        let (key, view) = (keys::inode(volume, ino), txn.view());
        let Some(mut inode) = txn.get::<InodeRecord>(&key)? else {
            continue;
        };
        let holds = holds(view, volume, ino)?;
        let can_be_held = match inode.kind {
            FileKind::File => !inode.is_snapshot(),
            _ if ino == Ino::ROOT => false,
            _ if op.accepts_terms => may_defer_on_terms(view, volume, ino)?,
            _ => may_defer(view, volume, ino)?,
        };
        if can_be_held && holds.iter().flatten().all(|hold| hold.session == session.0) {
            let grant = txn.position.seq;
            inode.holder = Some(Holder { session, grant });
            txn.put(key, &inode)?;
            claims::regranted(txn, session, ino.0)?;
            reply.holds.push(ino.0);
        }
    }
    Ok(reply)
}

/// Ends holds. Those that are over already are left alone.
pub(crate) fn end<V: View>(txn: &mut Txn<V>, op: &v1::Yield) -> OpResult {
    admit(txn, op.grants.len())?;
    if txn.has(Feature::SessionClaims) {
        admit(txn, op.grants.len() + op.notes.len())?;
        claims::note(txn, op)?;
    }
    for ended in &op.grants {
        let (session, grant) = (SessionId(ended.session), ended.number);
        if ended.ino == 0 {
            let key = keys::session(txn.volume, session);
            if let Some(mut record) = txn.get::<SessionRecord>(&key)? {
                record.passed_over = record.passed_over.max(grant);
                txn.put(key, &record)?;
            }
            continue;
        }
        let key = keys::inode(txn.volume, Ino(ended.ino));
        if let Some(mut inode) = txn.get::<InodeRecord>(&key)?
            && inode.holder.take() == Some(Holder { session, grant })
        {
            txn.put(key, &inode)?;
        }
    }
    Ok(v1::Reply::default())
}

/// Other sessions' holds of the inodes that a command has named, whatever came of it: it may be another thing after their changes.
pub(crate) fn in_the_way<V: View>(txn: &Txn<V>) -> Result<Vec<v1::Grant>, Corruption> {
    let (named, view) = (txn.named.borrow(), txn.view());
    let mut held = Vec::new();
    for (ino, (holder, covered_by)) in named.iter() {
        let covered_by = covered_by.filter(|directory| !named.contains_key(directory));
        if covered_by.is_none() && holder.is_none_or(|holder| holder.session == txn.session) {
            continue;
        }
        let hold = match (standing(view, txn.volume, *ino, *holder)?, covered_by) {
            (None, Some(directory)) => own_hold(view, txn.volume, directory)?,
            (own, _) => own,
        };
        held.extend(hold.filter(|hold| hold.session != txn.session.0 && !held.contains(hold)));
    }
    Ok(held)
}

/// See [`terms::is_discarded`]. The removal of a tree recalls all delegations, so the ancestors of
/// a directory that the session holds need not be read.
pub(crate) fn is_discarded<V: View>(txn: &Txn<V>, directory: Ino) -> Result<bool, Corruption> {
    let hold = own_hold(txn.view(), txn.volume, directory)?;
    Ok(hold.is_none_or(|hold| hold.session != txn.session.0)
        && terms::is_discarded(txn.view(), txn.volume, directory)?)
}

/// The part of the terms that all directories share, from feature version 14 on.
pub(crate) fn volume_terms<V: View>(txn: &mut Txn<V>) -> OpResult<Option<v1::Terms>> {
    if !txn.has(Feature::DelegationTerms) {
        return Ok(None);
    }
    let (settings, quotas) = (txn.settings()?, txn.counters()?.quotas);
    Ok(Some(terms::of_volume(
        txn.view(),
        txn.volume,
        (&settings, &quotas),
    )?))
}
