//! Keys of the `local` column family: records of this cluster that are in no volume's history. Numbers are big endian.
//!
//! | key | record |
//! |---|---|
//! | `applied` | RaftLogId: the last entry applied |
//! | `members` | SnapshotHeader: membership and its log id |
//! | `cluster` | cluster id, u32 |
//! | `next-volume` | id of the next volume, u32 |
//! | `level` | the highest level of the items applied, u32; nothing: 0 |
//! | `retention-clock` | RetentionClock: the last record of the cluster's retention clock |
//! | `sealed` | with which keys the records `X`, `V`, `I`, `R` and `B` are sealed; nothing: with none |
//! | `A` name | nothing: a mirror of this name was destroyed here, and is not loaded before somebody asks for it |
//! | `X` kind, 0 (1), name | AdminObject: what an operator has made |
//! | `V` volume | Volume: name, storage, settings as created |
//! | `R` volume | VolumeRegions: the volume's current source and its other mirrors |
//! | `B` volume | BackupRecord: the separate bucket of its backup, the last verification, and a mirror's own backup |
//! | `S` volume, bucket (1) | digest sum, u128 little endian |
//! | `D` volume, freed-at (i64, sign flipped), segment | in the deletion queue since; epoch (u32) and seq (u64) of the freeing command, then the object's length (u64); old stores lack the length or both |
//! | `d` volume, segment | freed-at: finds the record above |
//! | `L` volume, name | MirrorSlot: what is kept for a mirror |
//! | `C` volume, seq (u64), epoch (u32), segment | nothing: the segment is missing since that position, and may be copied |
//! | `N` volume, seq (u64), epoch (u32), segment | nothing: the same, and the segment is wanted |
//! | `c` volume, segment | MissingSegment: this region's bucket lacks it |
//! | `K` volume, segment, frame (u32), offset (u64), length (u64) | extent record: inline data that was moved to this place of a missing segment |
//! | the same, former segment | extent record: the former location of that data; from feature version 18 on |
//! | `F` volume, segment | FormerSegment: such records name it |
//! | `O` volume | CopyState: how far this region's bucket is |
//! | `H` volume | nothing: the volume's records lie in the upper half of the keys, with the highest bit set |
//! | `I` volume | MirrorIncoming: a copy that is being loaded; its records lie in the half that is not in use |
//! | `i` volume, bucket (1) | digest sum of what has arrived of it, u128 little endian |
//! | `U` volume, segment | epoch (u32) and seq (u64) of the commit that named it as dirty |
//! | `E` volume, segment, ino, offset | nothing: this extent refers to the segment |
//! | `e` volume | the key of the next extent to add to `E`; empty: all are there; no record: the build has not begun |
//! | `segment-index` | RaftLogId: the last entry applied by a build that maintains `E` |
//! | `J` log index (u64), volume, seq | CommandOutcome: that command did not take effect, or only in part |
//! | `outcomes` | RaftLogId: the last entry applied by a build that maintains `J` |
//! | `outcomes-from` | the first log index from which `J` is complete, u64; nothing: 0 |
//! | `T` volume | log index (u64) of the last entry that took a demotion back; from feature version 15 on |
//! | `Q` volume | epoch (u32) and seq (u64) up to which the recorded silence of sessions is discarded; from feature version 15 on |
//! | `W` volume | length of the deletion queue, u64 |
//! | `P` volume, seq | log index (u64), epoch (u32), time (i64), replayed (1, since mirrors): `seq` is the volume's first command in that entry; sparse |

use heliofs_proto::ids::{Epoch, Ino, Position, SegmentId, UnixNanos, VolumeId};

/// The first key, and the one that ends the range.
pub(super) type KeyRange = (Vec<u8>, Vec<u8>);

/// The last entry applied.
pub const APPLIED: &[u8] = b"applied";
/// Membership and its log id.
pub const MEMBERS: &[u8] = b"members";
/// The cluster's id.
pub const CLUSTER: &[u8] = b"cluster";
/// The next volume's id.
pub const NEXT_VOLUME: &[u8] = b"next-volume";
/// What a build must know to go on from here.
pub const LEVEL: &[u8] = b"level";
/// The retention clock.
pub(super) const CLOCK: &[u8] = b"retention-clock";
/// The last entry whose changes are in the segment index.
pub(super) const INDEXED: &[u8] = b"segment-index";

/// The last entry whose outcomes are recorded.
pub(super) const OUTCOMES_TO: &[u8] = b"outcomes";
/// The first such entry.
pub(super) const OUTCOMES_FROM: &[u8] = b"outcomes-from";

const OUTCOME: u8 = b'J';
const AWAY: u8 = b'A';
const OBJECT: u8 = b'X';
const VOLUME: u8 = b'V';
const SUM: u8 = b'S';
const DELETION: u8 = b'D';
const DELETION_OF: u8 = b'd';
const WAITING: u8 = b'W';
const PLACE: u8 = b'P';
const SLOT: u8 = b'L';
const PENDING: u8 = b'C';
const WANTED: u8 = b'N';
const MISSING: u8 = b'c';
const KEPT: u8 = b'K';
const FORMER: u8 = b'F';
const COPIES: u8 = b'O';
const UPPER: u8 = b'H';
const INCOMING: u8 = b'I';
const INCOMING_SUM: u8 = b'i';
const DIRTY: u8 = b'U';
const REGIONS: u8 = b'R';
const BACKUP: u8 = b'B';
const TAKEN_BACK: u8 = b'T';
const SILENCE_DISCARDED: u8 = b'Q';
const INDEX: u8 = b'E';
const INDEX_CURSOR: u8 = b'e';

/// The tags of all records of one volume.
const TAGS: [u8; 23] = [
    SILENCE_DISCARDED,
    TAKEN_BACK,
    INDEX,
    INDEX_CURSOR,
    BACKUP,
    REGIONS,
    DIRTY,
    VOLUME,
    SUM,
    DELETION,
    DELETION_OF,
    WAITING,
    PLACE,
    SLOT,
    PENDING,
    WANTED,
    MISSING,
    KEPT,
    FORMER,
    COPIES,
    UPPER,
    INCOMING,
    INCOMING_SUM,
];

fn key(tag: u8, volume: VolumeId, rest: &[&[u8]]) -> Vec<u8> {
    let mut key = Vec::with_capacity(32);
    key.push(tag);
    key.extend_from_slice(&volume.0.to_be_bytes());
    for part in rest {
        key.extend_from_slice(part);
    }
    key
}

/// A volume's admin record.
pub fn volume(volume: VolumeId) -> Vec<u8> {
    key(VOLUME, volume, &[])
}

/// What is known about a volume's other regions.
pub(super) fn regions(volume: VolumeId) -> Vec<u8> {
    key(REGIONS, volume, &[])
}

/// When a volume's demotion was last taken back.
pub(super) fn taken_back(volume: VolumeId) -> Vec<u8> {
    key(TAKEN_BACK, volume, &[])
}

/// Up to which position the recorded silence of a volume's sessions does not count.
pub(super) fn silence_discarded(volume: VolumeId) -> Vec<u8> {
    key(SILENCE_DISCARDED, volume, &[])
}

/// Where a volume's backup is.
pub(super) fn backup(volume: VolumeId) -> Vec<u8> {
    key(BACKUP, volume, &[])
}

/// A mirror that was destroyed here.
pub fn away(name: &str) -> Vec<u8> {
    [&[AWAY], name.as_bytes()].concat()
}

/// All mirrors that were destroyed here.
pub fn all_away() -> KeyRange {
    (vec![AWAY], vec![AWAY + 1])
}

/// What an operator has made. Kinds and names hold no zeros.
pub fn object(kind: &str, name: &str) -> Vec<u8> {
    [&[OBJECT], kind.as_bytes(), &[0], name.as_bytes()].concat()
}

/// Everything that operators have made.
pub fn objects() -> KeyRange {
    (vec![OBJECT], vec![OBJECT + 1])
}

/// All volumes.
pub fn volumes() -> KeyRange {
    (vec![VOLUME], vec![VOLUME + 1])
}

/// All records that hold keys of buckets or of tokens.
pub(super) fn secrets() -> [KeyRange; 5] {
    [OBJECT, VOLUME, INCOMING, REGIONS, BACKUP].map(|tag| (vec![tag], vec![tag + 1]))
}

/// A segment that proxies have yet to upload.
pub(super) fn dirty(volume: VolumeId, segment: SegmentId) -> Vec<u8> {
    key(DIRTY, volume, &[&segment.0.to_be_bytes()])
}

/// All of a volume's.
pub(super) fn all_dirty(volume: VolumeId) -> KeyRange {
    range(DIRTY, volume)
}

/// One of a volume's 256 sums.
pub fn sum(volume: VolumeId, bucket: u8) -> Vec<u8> {
    key(SUM, volume, &[&[bucket]])
}

/// All sums of a volume.
pub fn sums(volume: VolumeId) -> KeyRange {
    range(SUM, volume)
}

/// Says that a volume's records lie in the upper half of the keys.
pub fn upper(volume: VolumeId) -> Vec<u8> {
    key(UPPER, volume, &[])
}

/// All volumes in the upper half.
pub fn uppers() -> KeyRange {
    (vec![UPPER], vec![UPPER + 1])
}

/// The volume of a key that begins with a tag and a volume.
pub fn volume_of(key: &[u8]) -> Option<VolumeId> {
    let volume = key.get(1..)?.first_chunk()?;
    Some(VolumeId(u32::from_be_bytes(*volume)))
}

/// The copy that is being loaded.
pub fn incoming(volume: VolumeId) -> Vec<u8> {
    key(INCOMING, volume, &[])
}

/// One of the 256 sums of what has arrived of a copy.
pub fn incoming_sum(volume: VolumeId, bucket: u8) -> Vec<u8> {
    key(INCOMING_SUM, volume, &[&[bucket]])
}

/// All sums of what has arrived of a copy.
pub fn incoming_sums(volume: VolumeId) -> KeyRange {
    range(INCOMING_SUM, volume)
}

/// Order of bytes is order of time, also before 1970.
fn ordered(time: UnixNanos) -> [u8; 8] {
    (time.0 as u64 ^ 1 << 63).to_be_bytes()
}

/// A segment in the deletion queue.
pub fn deletion(volume: VolumeId, freed_at: UnixNanos, segment: SegmentId) -> Vec<u8> {
    let segment = segment.0.to_be_bytes();
    key(DELETION, volume, &[&ordered(freed_at), &segment])
}

/// The part of a volume's deletion queue that was freed before a time.
pub fn deletions_before(volume: VolumeId, time: UnixNanos) -> KeyRange {
    let to = key(DELETION, volume, &[&ordered(time)]);
    (key(DELETION, volume, &[]), to)
}

/// The segment of a deletion key.
pub fn deletion_segment(key: &[u8]) -> Option<SegmentId> {
    key.last_chunk()
        .map(|bytes| SegmentId(u64::from_be_bytes(*bytes)))
}

/// Value of a deletion: the position of the command that freed the segment.
pub fn encode_freed(position: Position) -> [u8; 12] {
    let mut value = [0; 12];
    value[..4].copy_from_slice(&position.epoch.0.to_be_bytes());
    value[4..].copy_from_slice(&position.seq.to_be_bytes());
    value
}

/// The position in a deletion's value; the start for queues of builds that knew no mirrors.
pub fn decode_freed(value: &[u8]) -> Position {
    let decode = || {
        Some(Position {
            epoch: Epoch(u32::from_be_bytes(*value.first_chunk()?)),
            seq: u64::from_be_bytes(*value.get(4..)?.first_chunk()?),
        })
    };
    decode().unwrap_or(Position::START)
}

/// The object's length in a deletion's value, or 0 if it was not recorded.
pub(super) fn decode_freed_bytes(value: &[u8]) -> u64 {
    let length = value.get(12..).and_then(<[u8]>::first_chunk);
    length.map_or(0, |length| u64::from_be_bytes(*length))
}

/// An entry of the segment index.
pub(super) fn index_entry(volume: VolumeId, segment: SegmentId, ino: Ino, offset: u64) -> Vec<u8> {
    let numbers = [segment.0, ino.0, offset].map(u64::to_be_bytes);
    key(INDEX, volume, &[numbers.as_flattened()])
}

/// The inode and the offset in a key of [`index_entry`].
pub(super) fn decode_index_entry(key: &[u8]) -> Option<(Ino, u64)> {
    let ino = u64::from_be_bytes(*key.get(13..)?.first_chunk()?);
    let offset = u64::from_be_bytes(*key.get(21..)?.first_chunk()?);
    Some((Ino(ino), offset))
}

/// All entries of a volume's segment index.
pub(super) fn index_entries(volume: VolumeId) -> KeyRange {
    range(INDEX, volume)
}

/// How far a volume's segment index is built.
pub(super) fn index_cursor(volume: VolumeId) -> Vec<u8> {
    key(INDEX_CURSOR, volume, &[])
}

/// The segment indexes of all volumes, with their cursors.
pub(super) fn indexes() -> [KeyRange; 2] {
    [INDEX, INDEX_CURSOR].map(|tag| (vec![tag], vec![tag + 1]))
}

/// A mirror's slot.
pub fn slot(volume: VolumeId, name: &str) -> Vec<u8> {
    key(SLOT, volume, &[name.as_bytes()])
}

/// All slots of a volume.
pub fn slots(volume: VolumeId) -> KeyRange {
    range(SLOT, volume)
}

/// A segment that is to be copied, missing since a position: the oldest come first.
pub fn pending(volume: VolumeId, since: Position, segment: SegmentId) -> Vec<u8> {
    let parts: [&[u8]; 3] = [
        &since.seq.to_be_bytes(),
        &since.epoch.0.to_be_bytes(),
        &segment.0.to_be_bytes(),
    ];
    key(PENDING, volume, &parts)
}

/// Like [`pending`], in the index of the segments that the region has asked for.
pub(super) fn wanted(volume: VolumeId, since: Position, segment: SegmentId) -> Vec<u8> {
    let mut key = pending(volume, since, segment);
    key[0] = WANTED;
    key
}

/// All wanted segments of a volume.
pub(super) fn all_wanted(volume: VolumeId) -> KeyRange {
    range(WANTED, volume)
}

/// What [`pending`] made the key of.
pub fn decode_pending(key: &[u8]) -> Option<(Position, SegmentId)> {
    let since = Position {
        seq: u64::from_be_bytes(*key.get(5..)?.first_chunk()?),
        epoch: Epoch(u32::from_be_bytes(*key.get(13..)?.first_chunk()?)),
    };
    Some((since, SegmentId(u64::from_be_bytes(*key.last_chunk()?))))
}

/// All segments of a volume that are to be copied.
pub fn all_pending(volume: VolumeId) -> KeyRange {
    range(PENDING, volume)
}

/// A segment that this region's bucket lacks.
pub fn missing(volume: VolumeId, segment: SegmentId) -> Vec<u8> {
    key(MISSING, volume, &[&segment.0.to_be_bytes()])
}

/// All segments of a volume that this region's bucket lacks.
pub fn all_missing(volume: VolumeId) -> KeyRange {
    range(MISSING, volume)
}

/// Inline data that was moved to this range of a frame.
pub(super) fn kept(
    volume: VolumeId,
    segment: SegmentId,
    frame: u32,
    offset: u64,
    length: u64,
) -> Vec<u8> {
    let parts: [&[u8]; 4] = [
        &segment.0.to_be_bytes(),
        &frame.to_be_bytes(),
        &offset.to_be_bytes(),
        &length.to_be_bytes(),
    ];
    key(KEPT, volume, &parts)
}

/// The segment and the offset in a key of [`kept`].
pub(super) fn decode_kept(key: &[u8]) -> Option<(SegmentId, u64)> {
    let segment = u64::from_be_bytes(*key.get(5..)?.first_chunk()?);
    let offset = u64::from_be_bytes(*key.get(17..)?.first_chunk()?);
    Some((SegmentId(segment), offset))
}

/// All inline data that is kept for a segment.
pub(super) fn kept_of(volume: VolumeId, segment: SegmentId) -> KeyRange {
    let end = kept(volume, segment, u32::MAX, u64::MAX, u64::MAX);
    (kept(volume, segment, 0, 0, 0), end)
}

/// All inline data that is kept for a volume.
pub(super) fn all_kept(volume: VolumeId) -> KeyRange {
    range(KEPT, volume)
}

/// A segment that kept locations name.
pub(super) fn former(volume: VolumeId, segment: SegmentId) -> Vec<u8> {
    key(FORMER, volume, &[&segment.0.to_be_bytes()])
}

/// All of them.
pub(super) fn all_former(volume: VolumeId) -> KeyRange {
    range(FORMER, volume)
}

/// How far this region's bucket is.
pub fn copies(volume: VolumeId) -> Vec<u8> {
    key(COPIES, volume, &[])
}

/// When a segment was freed.
pub fn deletion_of(volume: VolumeId, segment: SegmentId) -> Vec<u8> {
    key(DELETION_OF, volume, &[&segment.0.to_be_bytes()])
}

/// A volume's whole deletion queue.
pub fn all_deletions(volume: VolumeId) -> KeyRange {
    range(DELETION, volume)
}

/// When the segments of the deletion queue were freed.
pub fn all_deletions_of(volume: VolumeId) -> KeyRange {
    range(DELETION_OF, volume)
}

/// Length of a volume's deletion queue.
pub fn waiting(volume: VolumeId) -> Vec<u8> {
    key(WAITING, volume, &[])
}

/// Where in the log a command is.
pub fn place(volume: VolumeId, seq: u64) -> Vec<u8> {
    key(PLACE, volume, &[&seq.to_be_bytes()])
}

/// The outcome of a command in the log entry `index`.
pub(super) fn outcome(index: u64, volume: VolumeId, seq: u64) -> Vec<u8> {
    let (index, volume) = (index.to_be_bytes(), volume.0.to_be_bytes());
    [&[OUTCOME][..], &index, &volume, &seq.to_be_bytes()].concat()
}

/// The volume in the key of an outcome.
pub(super) fn volume_of_outcome(key: &[u8]) -> Option<VolumeId> {
    Some(VolumeId(u32::from_be_bytes(*key.get(9..)?.first_chunk()?)))
}

/// The outcomes of a range of log entries.
pub(super) fn outcomes(entries: std::ops::Range<u64>) -> KeyRange {
    let first = |index| outcome(index, VolumeId(0), 0);
    (first(entries.start), first(entries.end))
}

/// Everything of one kind of one volume.
fn range(tag: u8, volume: VolumeId) -> KeyRange {
    (key(tag, volume, &[]), key(tag, VolumeId(volume.0 + 1), &[]))
}

/// All places of a volume.
pub fn places(volume: VolumeId) -> KeyRange {
    range(PLACE, volume)
}

/// The ranges of all records of a volume.
pub fn all_of(volume: VolumeId) -> impl Iterator<Item = KeyRange> {
    TAGS.into_iter().map(move |tag| range(tag, volume))
}

/// Where a volume's command is in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Place {
    /// The command's seq: the volume's first one in the entry.
    pub seq: u64,
    /// The command's epoch.
    pub epoch: Epoch,
    /// The entry.
    pub index: u64,
    /// The volume's time before the command: effective times are the greatest stamp so far.
    pub time_before: UnixNanos,
    /// It was replayed: the volume was a mirror then.
    pub mirrored: bool,
}

impl Place {
    /// The record's value.
    pub fn encode(&self) -> [u8; 21] {
        let mut value = [0; 21];
        value[..8].copy_from_slice(&self.index.to_be_bytes());
        value[8..12].copy_from_slice(&self.epoch.0.to_be_bytes());
        value[12..20].copy_from_slice(&self.time_before.0.to_be_bytes());
        value[20] = self.mirrored.into();
        value
    }

    /// From key and value; `None` if they are no place.
    pub fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        Some(Self {
            seq: u64::from_be_bytes(*key.last_chunk()?),
            index: u64::from_be_bytes(*value.first_chunk()?),
            epoch: Epoch(u32::from_be_bytes(value.get(8..12)?.try_into().ok()?)),
            time_before: UnixNanos(i64::from_be_bytes(value.get(12..20)?.try_into().ok()?)),
            // Older builds knew no mirrors.
            mirrored: value.get(20).is_some_and(|mirrored| *mirrored != 0),
        })
    }
}
