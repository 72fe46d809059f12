//! Keeps the segments of a pinned view alive until its copy has been made.
//!
//! The copying session opens an unnamed file, the *keeper*. A segment that would lose its last
//! reference gets an extent of one byte in that file instead. Backups, mirrors and `gc` therefore see
//! an ordinary live segment, and the reaper frees it when the session closes the file or ends.

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Epoch, Ino, Position, VolumeId};
use heliofs_proto::v1::{self, AttrFlag};

use crate::change::Corruption;
use crate::codec::{Reader, Writer};
use crate::keys;
use crate::records::{ExtentData, ExtentRecord, InodeRecord, Record};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// The keepers share one record.
const KEEPERS_MAX: usize = 4096;

/// The keepers that are not being reaped, each with the position of its creation. The oldest is
/// first. A volume without any has no such record.
#[derive(Debug, Default)]
pub(crate) struct Keepers(Vec<(Ino, Position)>);

impl Record for Keepers {
    fn encode(&self) -> Bytes {
        let mut w = Writer::record(1);
        w.varint(self.0.len() as u64);
        for (ino, since) in &self.0 {
            w.varint(ino.0)
                .varint(since.epoch.0.into())
                .varint(since.seq);
        }
        w.finish()
    }

    fn decode(key: &[u8], value: &Bytes) -> Result<Self, Corruption> {
        let mut r = Reader::record(key, value, 1)?;
        let mut keepers = Vec::new();
        for _ in 0..r.varint()? {
            let ino = Ino(r.varint()?);
            let (epoch, seq) = (Epoch(r.varint32()?), r.varint()?);
            keepers.push((ino, Position { epoch, seq }));
        }
        r.end()?;
        Ok(Self(keepers))
    }
}

impl Keepers {
    pub(crate) fn read(view: &impl View, volume: VolumeId) -> Result<Self, Corruption> {
        let key = keys::keepers(volume);
        let value = view.get(&key)?;
        value.map_or_else(|| Ok(Self::default()), |value| Self::decode(&key, &value))
    }

    fn write<V: View>(&self, txn: &mut Txn<V>) -> Result<(), Corruption> {
        let key = keys::keepers(txn.volume);
        if self.0.is_empty() {
            txn.remove(key)
        } else {
            txn.put(key, self)
        }
    }

    pub(crate) fn inos(&self) -> impl Iterator<Item = Ino> {
        self.0.iter().map(|(ino, _)| *ino)
    }

    /// Gives a reference to the newest keeper whose view may need the segment, if there is one.
    pub(crate) fn keep<V: View>(
        &self,
        txn: &mut Txn<V>,
        last: &LastReference,
    ) -> Result<bool, Corruption> {
        // Views end with their leader, so those of an earlier epoch need nothing.
        let may_need = |(_, since): &&(Ino, Position)| {
            since.epoch == txn.epoch() && last.kept_since.is_none_or(|kept| since.seq <= kept)
        };
        let Some(&(ino, _)) = self.0.iter().rev().find(may_need) else {
            return Ok(false);
        };
        let (volume, key) = (txn.volume, keys::inode(txn.volume, ino));
        let mut inode: InodeRecord = txn.get(&key)?.ok_or_else(|| {
            Corruption::Contradiction(format!("volume {volume}: keeper {ino} has no inode"))
        })?;
        let extent = ExtentRecord {
            length: 1,
            seq: last.kept_since.unwrap_or(txn.position.seq),
            data: last.place.clone(),
        };
        txn.put_fresh(keys::extent(volume, ino, inode.size), &extent);
        inode.size += 1;
        inode.allocated += 1;
        txn.counters()?.used_bytes += 1;
        txn.put(key, &inode)?;
        Ok(true)
    }
}

/// The extent of a segment that a command has removed last.
#[derive(Debug)]
pub(crate) struct LastReference {
    place: ExtentData,
    /// If it was a keeper's: when the files had let go of the segment. Later views do not need it.
    kept_since: Option<u64>,
}

impl LastReference {
    pub(crate) fn new(inode: &InodeRecord, extent: &ExtentRecord) -> Self {
        Self {
            place: extent.data.clone(),
            kept_since: inode.has(AttrFlag::KeepsSegments).then_some(extent.seq),
        }
    }
}

/// Makes a new file a keeper.
///
/// Rejected: `INVALID` unless it can never get a name and belongs to no quota; `BUSY` if there are
/// too many.
pub(crate) fn begin<V: View>(
    txn: &mut Txn<V>,
    op: &v1::Create,
    ino: Ino,
    inode: &mut InodeRecord,
) -> OpResult<()> {
    if !op.unnamed || !op.exclusive || !inode.is_snapshot() {
        return Err(FsError::Invalid.into());
    }
    let mut keepers = Keepers::read(txn.view(), txn.volume)?;
    if keepers.0.len() >= KEEPERS_MAX {
        return Err(FsError::Busy.into());
    }
    inode.flags |= AttrFlag::KeepsSegments as u32;
    keepers.0.push((ino, txn.position));
    Ok(keepers.write(txn)?)
}

/// A keeper is being reaped, and gets no further reference.
pub(crate) fn end<V: View>(txn: &mut Txn<V>, ino: Ino) -> Result<(), Corruption> {
    let mut keepers = Keepers::read(txn.view(), txn.volume)?;
    keepers.0.retain(|(keeper, _)| *keeper != ino);
    keepers.write(txn)
}
