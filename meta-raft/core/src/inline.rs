//! The index of inline appends, which bounds them and lets clients find them.
//!
//! An inline append is an inline extent that is encrypted or ends after a file's first 4 KiB,
//! whichever command wrote it. It stays in the metadata only until a client has copied it to a
//! segment. The index has a charge for each such extent, a sum for each file and one for the volume.
//!
//! Dumps leave the index out, and [`Rebuild`] derives it again. An earlier release loads a dump
//! without doing so. An extent may therefore lack its entry, but an entry never lacks its extent.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use heliofs_proto::error::FsError;
use heliofs_proto::feature::Feature;
use heliofs_proto::ids::{Ino, VolumeId};
use heliofs_proto::inline::encrypted_charge;
use heliofs_proto::limits::{INLINE_VOLUME_CHARGE_MAX, inline_charge, inline_file_charge_max};
use heliofs_proto::v1::StoredRecord;

use crate::change::Corruption;
use crate::keys::{self, Tag};
use crate::ops::erase::offset_of;
use crate::ops::segments::moved;
use crate::records::{ChargeRecord, ExtentData, ExtentRecord, Record, SettingsRecord};
use crate::txn::{OpResult, Txn};
use crate::view::View;

/// At feature version 14, copies may exceed the limits by this factor, so that a file or a volume
/// that is at its limit can still be cloned.
const COPY_FACTOR: u64 = 2;

/// The volume's limit for copies from feature version 15 on. A tree that was just written may be
/// inline up to the limit for commits, and can then still be cloned 15 times before it has moved.
const COPY_CHARGE_MAX: u64 = 16 * INLINE_VOLUME_CHARGE_MAX;

/// What the extent at `offset` counts towards the limits; 0 unless it is an inline append.
pub(crate) fn charge(offset: u64, extent: &ExtentRecord) -> u64 {
    match extent.data {
        // Each part of a block stores all of it.
        ExtentData::Inline(_) if let Some((block, _)) = extent.encrypted_block() => {
            encrypted_charge(block.len() as u64)
        }
        ExtentData::Inline(_) => inline_charge(offset, extent.length),
        ExtentData::Segment { .. } => 0,
    }
}

/// Updates the index for the places at which a command has added or removed inline appends.
pub(crate) fn update<V: View>(
    txn: &mut Txn<V>,
    places: &BTreeSet<(Ino, u64)>,
) -> Result<(), Corruption> {
    if !txn.has(Feature::InlineWrites) {
        return Ok(());
    }
    let volume = txn.volume;
    let mut growth: BTreeMap<Ino, i64> = BTreeMap::new();
    for &(ino, offset) in places {
        let extent: Option<ExtentRecord> = txn.get(&keys::extent(volume, ino, offset))?;
        let new = extent.map_or(0, |extent| charge(offset, &extent));
        let key = keys::inline_extent(volume, ino, offset);
        let by = new as i64 - read(txn, &key)? as i64;
        add(txn, key, by)?;
        *growth.entry(ino).or_default() += by;
    }
    for (ino, by) in &growth {
        add(txn, keys::inline_file(volume, *ino), *by)?;
    }
    add(txn, keys::inline_volume(volume), growth.values().sum())
}

fn read<V: View>(txn: &Txn<V>, key: &[u8]) -> Result<u64, Corruption> {
    Ok(txn.get::<ChargeRecord>(key)?.unwrap_or_default().0)
}

fn add<V: View>(txn: &mut Txn<V>, key: Bytes, by: i64) -> Result<(), Corruption> {
    if by == 0 {
        return Ok(());
    }
    match moved(read(txn, &key)?, by, || "an inline charge".to_owned())? {
        0 => txn.remove(key),
        sum => txn.put(key, &ChargeRecord(sum)),
    }
}

/// Rejects a commit of inline appends to `ino` with `NOT_SUPPORTED` if it leaves too many. The
/// client then uploads the data instead.
pub(crate) fn limit_commit<V: View>(txn: &Txn<V>, ino: Ino) -> OpResult<()> {
    limit(txn, ino, 1)
}

/// Like [`limit_commit`], for a copy. The kernel then reads and writes the data instead. A snapshot
/// has no such fallback, and only an administrator can take one.
pub(crate) fn limit_copy<V: View>(txn: &Txn<V>, ino: Ino) -> OpResult<()> {
    if txn.caller.snapshot {
        Ok(())
    } else if txn.has(Feature::EncryptedInline) {
        // Batches and cuts can take a file over any limit, and it must remain possible to clone it.
        limit_volume(txn, COPY_CHARGE_MAX)
    } else {
        limit(txn, ino, COPY_FACTOR)
    }
}

fn limit<V: View>(txn: &Txn<V>, ino: Ino, factor: u64) -> OpResult<()> {
    if read(txn, &keys::inline_file(txn.volume, ino))?
        > factor * inline_file_charge_max(txn.core_level)
    {
        return Err(FsError::NotSupported.into());
    }
    limit_volume(txn, factor * INLINE_VOLUME_CHARGE_MAX)
}

fn limit_volume<V: View>(txn: &Txn<V>, max: u64) -> OpResult<()> {
    if read(txn, &keys::inline_volume(txn.volume))? > max {
        return Err(FsError::NotSupported.into());
    }
    Ok(())
}

/// Derives the index from the records of a dump.
#[derive(Debug)]
pub struct Rebuild {
    volume: VolumeId,
    is_indexed: bool,
    files: BTreeMap<Ino, u64>,
}

impl Rebuild {
    /// Starts with no records.
    pub fn new(volume: VolumeId) -> Self {
        Self {
            volume,
            is_indexed: false,
            files: BTreeMap::new(),
        }
    }

    /// Takes the next record in key order, and returns its entry in the index if it needs one.
    ///
    /// Errors: the record cannot be decoded.
    pub fn entry(&mut self, record: &StoredRecord) -> Result<Option<StoredRecord>, Corruption> {
        let StoredRecord { key, value } = record;
        match (Tag::of(key), keys::number(key, 0).map(Ino)) {
            (Some(Tag::Settings), _) => {
                let settings = SettingsRecord::decode(key, value)?.0;
                self.is_indexed = settings.has(Feature::InlineWrites);
            }
            (Some(Tag::Extent), Some(ino)) if self.is_indexed => {
                let offset = offset_of(key)?;
                let charge = charge(offset, &ExtentRecord::decode(key, value)?);
                if charge > 0 {
                    *self.files.entry(ino).or_default() += charge;
                    let key = keys::inline_extent(self.volume, ino, offset);
                    return Ok(Some(stored(key, charge)));
                }
            }
            _ => {}
        }
        Ok(None)
    }

    /// Returns the sums, after the last record.
    pub fn sums(&self) -> Vec<StoredRecord> {
        let total: u64 = self.files.values().sum();
        let total = (total > 0).then(|| stored(keys::inline_volume(self.volume), total));
        let files = self.files.iter();
        let files = files.map(|(ino, sum)| stored(keys::inline_file(self.volume, *ino), *sum));
        total.into_iter().chain(files).collect()
    }
}

fn stored(key: Bytes, charge: u64) -> StoredRecord {
    let value = ChargeRecord(charge).encode();
    StoredRecord { key, value }
}
