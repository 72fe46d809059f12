//! What each session may hold, so that a new leader waits for an absent session only there.
//!
//! The keys have the tag of sessions, which dumps of every release leave out, and `u64::MAX` in
//! the place of a session. A kind, a session and an inode follow.

use bytes::{BufMut, Bytes, BytesMut};
use heliofs_proto::ids::{Epoch, Position, SessionId, VolumeId};
use heliofs_proto::v1::{self, session_note::Fact};
use prost::Message;

use crate::change::Corruption;
use crate::codec::{Reader, Writer};
use crate::keys::{self, Tag};
use crate::records::{InodeRecord, OrphanRecord, Record};
use crate::txn::Txn;
use crate::view::{Overlay, View};

/// The feature version from which these records exist.
pub const CORE_LEVEL: u32 = heliofs_proto::feature::Feature::SessionClaims.version();

/// Records of each kind that one `SessionEnd` removes, beside the session's replies.
const REMOVED_PER_END: usize = 150;

const SURVEY: u64 = 0;

/// What a record says about its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Kind {
    /// For how many milliseconds it has been silent. A session without this record began at an
    /// earlier feature version, and may hold more than its other records say.
    Silence = 1,
    /// It may have locks on the inode.
    Lock = 2,
    /// The inode names it as the delegation holder. The delegation may have been revoked.
    Delegation = 3,
}

/// One record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Claim {
    /// Whose it is.
    pub session: u64,
    /// 0 for [`Kind::Silence`].
    pub ino: u64,
    /// 0 for the other kinds.
    pub silent_ms: u64,
    /// For [`Kind::Silence`], the epoch in which the session last reported its locks. A source that
    /// has handed the volume over grants locks without claims, so a later epoch may lack some.
    pub epoch: u64,
    /// The command that recorded the silence, if `silent_ms` is not 0.
    pub recorded_at: Position,
}

#[derive(Default)]
struct Contact {
    silent_ms: u64,
    epoch: u64,
    recorded_at: Position,
}

impl Record for Contact {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.silent_ms);
        w.varint(self.epoch);
        if self.silent_ms > 0 {
            w.varint(u64::from(self.recorded_at.epoch.0));
            w.varint(self.recorded_at.seq);
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let (silent_ms, epoch) = (r.varint()?, r.varint()?);
        let recorded_at = if silent_ms > 0 {
            Position {
                epoch: Epoch(r.varint32()?),
                seq: r.varint()?,
            }
        } else {
            Position::START
        };
        r.end()?;
        Ok(Self {
            silent_ms,
            epoch,
            recorded_at,
        })
    }
}

struct Survey(v1::OrphanSurvey);

impl Record for Survey {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.rest(&self.0.encode_to_vec());
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let survey = v1::OrphanSurvey::decode(r.rest());
        survey.map(Self).map_err(|_| r.corrupt("orphan survey"))
    }
}

pub(crate) fn key(volume: VolumeId, numbers: &[u64]) -> Bytes {
    let mut key = BytesMut::from(&keys::session(volume, SessionId(u64::MAX))[..]);
    for number in numbers {
        key.put_u64(*number);
    }
    key.freeze()
}

/// Whether this is the key of one of these records.
pub fn is_key(key: &[u8]) -> bool {
    Tag::of(key) == Some(Tag::Session) && keys::number(key, 0) == Some(u64::MAX)
}

fn decode(key: &[u8], value: &Bytes) -> Result<Claim, Corruption> {
    let numbers = keys::number(key, 2).zip(keys::number(key, 3));
    let (session, ino) = numbers.ok_or_else(|| Corruption::Record {
        key: key.to_vec(),
        why: "key is too short",
    })?;
    let contact = Contact::decode(key, value)?;
    Ok(Claim {
        session,
        ino,
        silent_ms: contact.silent_ms,
        epoch: contact.epoch,
        recorded_at: contact.recorded_at,
    })
}

/// Checks that one of these records can be decoded.
pub(crate) fn check(key: &[u8], value: &Bytes) -> Result<(), Corruption> {
    if keys::number(key, 1) == Some(SURVEY) {
        Survey::decode(key, value).map(drop)
    } else {
        decode(key, value).map(drop)
    }
}

/// Up to `max` records of one session or of all, ordered by session and inode.
pub fn list(
    view: &impl View,
    volume: VolumeId,
    kind: Kind,
    session: Option<u64>,
    after: Option<Claim>,
    max: usize,
) -> Result<Vec<Claim>, Corruption> {
    let prefix = Vec::from_iter(std::iter::once(kind as u64).chain(session));
    let (mut from, to) = keys::prefix_range(&key(volume, &prefix));
    if let Some(last) = after {
        from = keys::after(&key(volume, &[kind as u64, last.session, last.ino]));
    }
    let found = view.scan(&from, &to, max)?;
    found
        .iter()
        .map(|(key, value)| decode(key, value))
        .collect()
}

/// The survey that a leader has left for its successors.
pub fn survey(view: &impl View, volume: VolumeId) -> Result<Option<v1::OrphanSurvey>, Corruption> {
    let key = key(volume, &[SURVEY]);
    let found = view.get(&key)?.map(|value| Survey::decode(&key, &value));
    Ok(found.transpose()?.map(|survey| survey.0))
}

fn silence_key(volume: VolumeId, session: u64) -> Bytes {
    key(volume, &[Kind::Silence as u64, session, 0])
}

pub(crate) fn begin<V: View>(txn: &mut Txn<V>, session: SessionId) -> Result<(), Corruption> {
    if txn.core_level < CORE_LEVEL {
        return Ok(());
    }
    set_silence(txn, session.0, 0)
}

fn set_silence<V: View>(txn: &mut Txn<V>, session: u64, silent_ms: u64) -> Result<(), Corruption> {
    let key = silence_key(txn.volume, session);
    let before: Option<Contact> = txn.get(&key)?;
    let epoch = match before {
        Some(before) if silent_ms > 0 => before.epoch,
        _ => u64::from(txn.position.epoch.0),
    };
    let contact = Contact {
        silent_ms,
        epoch,
        recorded_at: txn.position,
    };
    txn.put(key, &contact)
}

/// Removes records of a session that has ended. Returns whether none is left.
pub(crate) fn end<V: View>(txn: &mut Txn<V>, session: SessionId) -> Result<bool, Corruption> {
    if txn.core_level < CORE_LEVEL {
        return Ok(true);
    }
    txn.remove(silence_key(txn.volume, session.0))?;
    let mut done = true;
    for kind in [Kind::Lock, Kind::Delegation] {
        let (from, to) = keys::prefix_range(&key(txn.volume, &[kind as u64, session.0]));
        let found = txn.scan(&from, &to, REMOVED_PER_END)?;
        done &= found.len() < REMOVED_PER_END;
        for (key, _) in found {
            txn.remove(key)?;
        }
    }
    Ok(done)
}

/// Records what the leader says in a `Yield`.
pub(crate) fn note<V: View>(txn: &mut Txn<V>, op: &v1::Yield) -> Result<(), Corruption> {
    let volume = txn.volume;
    for note in &op.notes {
        if !txn.exists(&keys::session(volume, SessionId(note.session)))? {
            continue;
        }
        let lock = |ino| key(volume, &[Kind::Lock as u64, note.session, ino]);
        match note.fact {
            Some(Fact::Claim(ino)) => txn.put(lock(ino), &Contact::default())?,
            Some(Fact::Release(ino)) => txn.remove(lock(ino))?,
            Some(Fact::SilentMs(ms)) => set_silence(txn, note.session, ms)?,
            None => {}
        }
    }
    match &op.survey {
        Some(survey) if survey.absent.is_empty() => txn.remove(key(volume, &[SURVEY])),
        Some(survey) => txn.put(key(volume, &[SURVEY]), &Survey(survey.clone())),
        None => Ok(()),
    }
}

/// Makes the index follow the inodes that a command has changed, whichever op did that.
pub(crate) fn index_delegations<V: View>(
    overlay: &mut Overlay<V>,
    volume: VolumeId,
) -> Result<(), Corruption> {
    let (from, to) = keys::tag_range(volume, Tag::Inode);
    let mut entries = Vec::new();
    for change in overlay.changes_in(&from, &to) {
        let holder = |value: &Option<Bytes>| -> Result<Option<u64>, Corruption> {
            let Some(value) = value else { return Ok(None) };
            let holder = InodeRecord::decode_holder(&change.key, value)?;
            Ok(holder.map(|holder| holder.session.0))
        };
        let (old, new) = (holder(&change.old)?, holder(&change.new)?);
        if old == new {
            continue;
        }
        let ino = keys::number(&change.key, 0).expect("the command has made the key");
        for (session, value) in [(old, None), (new, Some(Contact::default().encode()))] {
            if let Some(session) = session {
                entries.push((key(volume, &[Kind::Delegation as u64, session, ino]), value));
            }
        }
    }
    for (key, value) in entries {
        overlay.set(key, value)?;
    }
    Ok(())
}

/// Indexes a delegation that is granted to its holder again. The earlier grant may be older than
/// the index.
pub(crate) fn regranted<V: View>(
    txn: &mut Txn<V>,
    session: SessionId,
    ino: u64,
) -> Result<(), Corruption> {
    if txn.core_level < CORE_LEVEL {
        return Ok(());
    }
    let key = key(txn.volume, &[Kind::Delegation as u64, session.0, ino]);
    txn.put(key, &Contact::default())
}

/// Gives new orphans the `record` with their command's time. A deferred operation brings an
/// earlier time, with which its orphan would pass for one that a survey has covered.
pub(crate) fn date_orphans<V: View>(
    overlay: &mut Overlay<V>,
    volume: VolumeId,
    record: &OrphanRecord,
) -> Result<(), Corruption> {
    let (from, to) = keys::tag_range(volume, Tag::Orphan);
    let mut misdated = Vec::new();
    for change in overlay.changes_in(&from, &to) {
        if let Some(new) = &change.new
            && OrphanRecord::decode(&change.key, new)?.since != record.since
        {
            misdated.push(change.key.clone());
        }
    }
    for key in misdated {
        overlay.set(key, Some(record.encode()))?;
    }
    Ok(())
}
