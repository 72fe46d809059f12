//! What is remembered of a mount beyond its sessions: a batch whose answer was lost with one takes effect once.

use bytes::Bytes;
use heliofs_proto::ids::MountId;
use heliofs_proto::v1::{self, command::Op};
use prost::Message;

use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::limits::{MOUNT_AGE_MAX, MOUNTS_EXAMINED_MAX, MOUNTS_REMOVED_MAX};
use crate::records::{MountRecord, Record};
use crate::txn::Txn;
use crate::view::View;

/// The mount's record, to be changed by this command. A new one takes the place of old ones.
pub(crate) fn record<V: View>(txn: &mut Txn<V>, id: MountId) -> Result<MountRecord, Corruption> {
    let known = txn.get(&keys::mount(txn.volume, id))?;
    if known.is_none() {
        remove_old(txn, id)?;
    }
    Ok(MountRecord {
        session: txn.session,
        time: txn.time,
        ..known.unwrap_or_default()
    })
}

/// Ids are random: those behind a new one are a sample of all.
fn remove_old<V: View>(txn: &mut Txn<V>, new: MountId) -> Result<(), Corruption> {
    let (_, end) = keys::tag_range(txn.volume, Tag::Mount);
    // Reservations are stored under mount 0.
    let first = keys::mount(txn.volume, MountId(1));
    let own = keys::mount(txn.volume, new);
    let mut examined = txn.scan(&own, &end, MOUNTS_EXAMINED_MAX)?;
    examined.extend(txn.scan(&first, &own, MOUNTS_EXAMINED_MAX - examined.len())?);
    let mut removed = 0;
    for (key, value) in examined {
        let other = MountRecord::decode(&key, &value)?;
        if removed < MOUNTS_REMOVED_MAX
            && txn.time.0.saturating_sub(other.time.0) > MOUNT_AGE_MAX
            && !txn.exists(&keys::session(txn.volume, other.session))?
        {
            txn.remove(key)?;
            removed += 1;
        }
    }
    Ok(())
}

/// The mount, and the id of its batch, if the command has both.
fn batch_of<V>(txn: &Txn<V>, command: &v1::Command) -> Option<(MountId, u64)> {
    match &command.op {
        Some(Op::Batch(batch)) if batch.id != 0 => Some((txn.mount?, batch.id)),
        _ => None,
    }
}

/// The reply to the mount's last batch, if this is the same again.
pub(crate) fn answered<V: View>(
    txn: &Txn<V>,
    command: &v1::Command,
) -> Result<Option<v1::Reply>, Corruption> {
    let Some((mount, batch)) = batch_of(txn, command) else {
        return Ok(None);
    };
    let key = keys::mount(txn.volume, mount);
    let last = txn.get::<MountRecord>(&key)?.filter(|it| it.batch == batch);
    let reply = last.map(|it| v1::Reply::decode(it.reply)).transpose();
    reply.map_err(|_| Corruption::Record {
        key: key.to_vec(),
        why: "reply cannot be decoded",
    })
}

/// Keeps the reply, if it is to a batch.
pub(crate) fn remember<V: View>(
    txn: &mut Txn<V>,
    command: &v1::Command,
    reply: &v1::Reply,
) -> Result<(), Corruption> {
    let Some((mount, batch)) = batch_of(txn, command) else {
        return Ok(());
    };
    // Holds end with their session.
    let reply = v1::Reply {
        holds: Vec::new(),
        ..reply.clone()
    };
    let record = MountRecord {
        batch,
        reply: Bytes::from(reply.encode_to_vec()),
        ..record(txn, mount)?
    };
    txn.put(keys::mount(txn.volume, mount), &record)
}
