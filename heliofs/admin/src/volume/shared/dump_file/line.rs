//! The lines between the first and the last, and the records that they stand for.
//!
//! Each is an object with one field, which says what it is. Fields have the meaning of [`meta_core::records`]; times are nanoseconds
//! since 1970.
//!
//! | line | fields |
//! |---|---|
//! | `settings` | `core_level`, `capacity_bytes_max`, `inodes_max`, `trash_days`, `deletion_grace_seconds` |
//! | `counters` | `next_ino`, `next_segment`, `next_session`, `next_intent`, `used_bytes`, `used_inodes`, `segments`, `quotas` |
//! | `inode` | `ino`, `kind` (as `FileKind`), `mode`, `nlink`, `uid`, `gid`, `size`, `allocated`, `atime`, `mtime`, `ctime`, `btime`, `data_seq`, `parent`; unless 0: `rdev`, `flags`, `next_cookie`, `erases`, `quota`, `enclosure` |
//! | `entry` | `parent`, `name`, `ino`, `kind`, `cookie` |
//! | `extent` | `ino`, `offset`, `length`, `seq`, `segment`, `frame`, unless 0 `frame_offset` |
//! | `inline` | `ino`, `offset`, `seq`, `hex`: the bytes |
//! | `encrypted_inline` | `ino`, `offset`, `length`, `seq`, `start` in the plaintext, `hex`: the block |
//! | `symlink`, `xattr` | `ino`, `target`; `ino`, `name`, `value` |
//! | `segment` | `id`, `length`, `crc32`, `data_bytes`, `live_bytes` |
//! | `segment_block` | `first` id of 256, `used`: a bit for each, in hex |
//! | `erase`, `orphan`, `remove_tree` | `ino`, `ranges`; `ino`, `since`; `intent`, `ino` |
//! | `quota`, `quota_walk` | `kind`, `id`, `bytes_max`, `inodes_max`, `used_bytes`, `used_inodes`, `parent`, `state`, `from`; `quota`, `ino`, `after` |

use std::borrow::Cow;

use bytes::Bytes;
use heliofs_proto::ids::{Ino, SegmentId, SessionId, UnixNanos, VolumeId};
use heliofs_proto::limits::SEGMENTS_PER_BLOCK;
use heliofs_proto::v1::{FileKind, QuotaKind, StoredRecord, VolumeSettings};
use heliofs_sdk::internal::units::{hex, unhex};
use meta_core::Corruption;
use meta_core::keys::{self, Tag};
use meta_core::records::{
    Accounting, CookieRecord, CountersRecord, EraseRecord, ErasedRange, ExtentData, ExtentRecord,
    InodeRecord, NameRecord, OrphanRecord, QuotaCounters, QuotaRecord, QuotaState, QuotaWalkRecord,
    Record, RemoveTreeRecord, SegmentBlockRecord, SegmentRecord, SettingsRecord,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Bytes that are mostly text: a string, or `{"hex": "…"}` when they are not UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Text(Bytes);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Written<'a> {
    Text(Cow<'a, str>),
    Hex { hex: String },
}

impl Serialize for Text {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(&self.0) {
            Ok(text) => Written::Text(text.into()),
            Err(_) => Written::Hex { hex: hex(&self.0) },
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Written::deserialize(deserializer)? {
            Written::Text(text) => Ok(Self(Bytes::from(text.into_owned()))),
            Written::Hex { hex } => match unhex(&hex) {
                Ok(bytes) => Ok(Self(bytes.into())),
                Err(why) => Err(serde::de::Error::custom(why)),
            },
        }
    }
}

fn is_zero<T: PartialEq + Default>(number: &T) -> bool {
    *number == T::default()
}

/// One line. Numbers that are 0 may be left out.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Line {
    Settings {
        core_level: u32,
        capacity_bytes_max: u64,
        inodes_max: u64,
        trash_days: u32,
        deletion_grace_seconds: u64,
    },
    Counters {
        next_ino: u64,
        next_segment: u64,
        next_session: u64,
        next_intent: u64,
        used_bytes: u64,
        used_inodes: u64,
        segments: u64,
        /// Directories with a quota, users and groups with a limit, 0 to 3 for how far users and groups are counted, and up to
        /// which inode.
        quotas: (u64, u64, u8, u64),
    },
    Inode(Box<Inode>),
    Entry {
        parent: u64,
        name: Text,
        ino: u64,
        kind: i32,
        cookie: u64,
    },
    Extent {
        ino: u64,
        offset: u64,
        length: u64,
        seq: u64,
        segment: u64,
        frame: u32,
        #[serde(default, skip_serializing_if = "is_zero")]
        frame_offset: u32,
    },
    /// An extent whose bytes are here.
    Inline {
        ino: u64,
        offset: u64,
        seq: u64,
        hex: String,
    },
    /// An extent whose bytes are in this encrypted block.
    EncryptedInline {
        ino: u64,
        offset: u64,
        length: u64,
        seq: u64,
        start: u32,
        hex: String,
    },
    Symlink {
        ino: u64,
        target: Text,
    },
    Xattr {
        ino: u64,
        name: Text,
        value: Text,
    },
    Segment {
        id: u64,
        length: u64,
        crc32: u32,
        data_bytes: u64,
        live_bytes: u64,
    },
    /// Which ids of a block have been used: a bit for each.
    SegmentBlock {
        first: u64,
        used: String,
    },
    Erase {
        ino: u64,
        /// Start, end, seq.
        ranges: Vec<(u64, u64, u64)>,
    },
    Orphan {
        ino: u64,
        since: i64,
    },
    RemoveTree {
        intent: u64,
        ino: u64,
    },
    Quota {
        kind: i32,
        id: u64,
        bytes_max: u64,
        inodes_max: u64,
        used_bytes: u64,
        used_inodes: u64,
        parent: u64,
        state: u8,
        from: u64,
    },
    QuotaWalk {
        quota: u64,
        ino: u64,
        after: u64,
    },
}

/// An inode.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Inode {
    ino: u64,
    kind: i32,
    mode: u32,
    nlink: u32,
    uid: u32,
    gid: u32,
    size: u64,
    allocated: u64,
    atime: i64,
    mtime: i64,
    ctime: i64,
    btime: i64,
    data_seq: u64,
    parent: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    rdev: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    flags: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    next_cookie: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    erases: u32,
    #[serde(default, skip_serializing_if = "is_zero")]
    quota: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    enclosure: u64,
}

impl Line {
    /// The line for a record; `None` for what a session left, and for what another line says, too.
    pub(crate) fn of(key: &Bytes, value: &Bytes) -> Result<Option<Self>, Corruption> {
        let why = |why| Corruption::Record {
            key: key.to_vec(),
            why,
        };
        let number = |index| keys::number(key, index).ok_or_else(|| why("the key is too short"));
        let tag = Tag::of(key).ok_or_else(|| why("this release does not know the record"))?;
        Ok(Some(match tag {
            // The last line has it; sessions do not outlive their cluster; entries have a record more.
            Tag::Head | Tag::Session | Tag::Reply | Tag::Mount | Tag::Cookie => return Ok(None),
            Tag::Settings => {
                let settings = SettingsRecord::decode(key, value)?.0;
                Self::Settings {
                    core_level: settings.core_level,
                    capacity_bytes_max: settings.capacity_bytes_max,
                    inodes_max: settings.inodes_max,
                    trash_days: settings.trash_days,
                    deletion_grace_seconds: settings.deletion_grace_seconds,
                }
            }
            Tag::Counters => {
                let counters = CountersRecord::decode(key, value)?;
                let quotas = &counters.quotas;
                Self::Counters {
                    next_ino: counters.next_ino,
                    next_segment: counters.next_segment,
                    next_session: counters.next_session,
                    next_intent: counters.next_intent,
                    used_bytes: counters.used_bytes,
                    used_inodes: counters.used_inodes,
                    segments: counters.segments,
                    quotas: (
                        quotas.directories,
                        quotas.limited_owners,
                        quotas.accounting as u8,
                        quotas.counted_to.0,
                    ),
                }
            }
            Tag::Inode => {
                let inode = InodeRecord::decode(key, value)?;
                Self::Inode(Box::new(Inode {
                    ino: number(0)?,
                    kind: inode.kind as i32,
                    mode: inode.mode,
                    nlink: inode.nlink,
                    uid: inode.uid,
                    gid: inode.gid,
                    size: inode.size,
                    allocated: inode.allocated,
                    atime: inode.atime.0,
                    mtime: inode.mtime.0,
                    ctime: inode.ctime.0,
                    btime: inode.btime.0,
                    data_seq: inode.data_seq,
                    parent: inode.parent.0,
                    rdev: inode.rdev,
                    flags: inode.flags,
                    next_cookie: inode.next_cookie,
                    erases: inode.erases,
                    quota: inode.quota.0,
                    enclosure: inode.enclosure.0,
                }))
            }
            Tag::Name => {
                let entry = NameRecord::decode(key, value)?;
                Self::Entry {
                    parent: number(0)?,
                    name: Text(keys::name_of(key)),
                    ino: entry.ino.0,
                    kind: entry.kind as i32,
                    cookie: entry.cookie,
                }
            }
            Tag::Extent => {
                let extent = ExtentRecord::decode(key, value)?;
                let (ino, offset, seq) = (number(0)?, number(1)?, extent.seq);
                match &extent.data {
                    ExtentData::Inline(_)
                        if let Some((block, start)) = extent.encrypted_block() =>
                    {
                        Self::EncryptedInline {
                            ino,
                            offset,
                            length: extent.length,
                            seq,
                            start,
                            hex: hex(&block),
                        }
                    }
                    ExtentData::Inline(bytes) => Self::Inline {
                        ino,
                        offset,
                        seq,
                        hex: hex(bytes),
                    },
                    &ExtentData::Segment {
                        segment,
                        frame,
                        frame_offset,
                    } => Self::Extent {
                        ino,
                        offset,
                        length: extent.length,
                        seq,
                        segment: segment.0,
                        frame,
                        frame_offset,
                    },
                }
            }
            Tag::Symlink => Self::Symlink {
                ino: number(0)?,
                target: Text(value.clone()),
            },
            Tag::Xattr => Self::Xattr {
                ino: number(0)?,
                name: Text(keys::name_of(key)),
                value: Text(value.clone()),
            },
            Tag::Erase => {
                let ranges = EraseRecord::decode(key, value)?.ranges.into_iter();
                Self::Erase {
                    ino: number(0)?,
                    ranges: ranges.map(|it| (it.start, it.end, it.seq)).collect(),
                }
            }
            Tag::Segment => {
                let segment = SegmentRecord::decode(key, value)?;
                Self::Segment {
                    id: number(0)?,
                    length: segment.length,
                    crc32: segment.checksum,
                    data_bytes: segment.data_bytes,
                    live_bytes: segment.live_bytes,
                }
            }
            Tag::SegmentBlock => Self::SegmentBlock {
                first: number(0)? * SEGMENTS_PER_BLOCK,
                used: hex(&SegmentBlockRecord::decode(key, value)?.brought),
            },
            Tag::Orphan => Self::Orphan {
                ino: number(0)?,
                since: OrphanRecord::decode(key, value)?.since.0,
            },
            Tag::RemoveTree => Self::RemoveTree {
                intent: number(0)?,
                ino: number(1)?,
            },
            Tag::Quota => {
                let quota = QuotaRecord::decode(key, value)?;
                Self::Quota {
                    kind: i32::try_from(number(0)?).map_err(|_| why("unknown kind of quota"))?,
                    id: number(1)?,
                    bytes_max: quota.bytes_max,
                    inodes_max: quota.inodes_max,
                    used_bytes: quota.used_bytes,
                    used_inodes: quota.used_inodes,
                    parent: quota.parent.0,
                    state: quota.state as u8,
                    from: quota.from.0,
                }
            }
            Tag::QuotaWalk => Self::QuotaWalk {
                quota: number(0)?,
                ino: number(1)?,
                after: QuotaWalkRecord::decode(key, value)?.after,
            },
        }))
    }

    /// The records that it stands for, as this release stores them.
    ///
    /// Errors: what makes no sense.
    pub(crate) fn records(self, volume: VolumeId) -> Result<Vec<StoredRecord>, &'static str> {
        let one = |key: Bytes, value: Bytes| Ok(vec![StoredRecord { key, value }]);
        match self {
            Self::Settings {
                core_level,
                capacity_bytes_max,
                inodes_max,
                trash_days,
                deletion_grace_seconds,
            } => {
                let settings = VolumeSettings {
                    core_level,
                    capacity_bytes_max,
                    inodes_max,
                    trash_days,
                    deletion_grace_seconds,
                };
                one(keys::settings(volume), SettingsRecord(settings).encode())
            }
            Self::Counters {
                next_ino,
                next_segment,
                next_session,
                next_intent,
                used_bytes,
                used_inodes,
                segments,
                quotas: (directories, limited_owners, accounting, counted_to),
            } => {
                let quotas = QuotaCounters {
                    directories,
                    limited_owners,
                    accounting: match accounting {
                        0 => Accounting::Off,
                        1 => Accounting::Counting,
                        2 => Accounting::On,
                        3 => Accounting::Clearing,
                        _ => return Err("unknown state of accounting"),
                    },
                    counted_to: Ino(counted_to),
                };
                let counters = CountersRecord {
                    next_ino,
                    next_segment,
                    next_session,
                    next_intent,
                    used_bytes,
                    used_inodes,
                    segments,
                    quotas,
                };
                one(keys::counters(volume), counters.encode())
            }
            Self::Inode(inode) => {
                let record = InodeRecord {
                    kind: kind(inode.kind)?,
                    mode: inode.mode,
                    nlink: inode.nlink,
                    uid: inode.uid,
                    gid: inode.gid,
                    size: inode.size,
                    allocated: inode.allocated,
                    atime: UnixNanos(inode.atime),
                    mtime: UnixNanos(inode.mtime),
                    ctime: UnixNanos(inode.ctime),
                    btime: UnixNanos(inode.btime),
                    rdev: inode.rdev,
                    data_seq: inode.data_seq,
                    parent: Ino(inode.parent),
                    flags: inode.flags,
                    next_cookie: inode.next_cookie,
                    erases: inode.erases,
                    quota: Ino(inode.quota),
                    enclosure: Ino(inode.enclosure),
                    // They are for sessions, which do not outlive their cluster.
                    version: Default::default(),
                    attr_version: Default::default(),
                    holder: None,
                };
                one(keys::inode(volume, Ino(inode.ino)), record.encode())
            }
            Self::Entry {
                parent,
                name,
                ino,
                kind: of,
                cookie,
            } => {
                let (parent, ino, kind) = (Ino(parent), Ino(ino), kind(of)?);
                let by_name = NameRecord { ino, kind, cookie };
                let by_cookie = CookieRecord {
                    ino,
                    kind,
                    name: name.0.clone(),
                };
                Ok(vec![
                    StoredRecord {
                        key: keys::name(volume, parent, &name.0),
                        value: by_name.encode(),
                    },
                    StoredRecord {
                        key: keys::cookie(volume, parent, cookie),
                        value: by_cookie.encode(),
                    },
                ])
            }
            Self::Extent {
                ino,
                offset,
                length,
                seq,
                segment,
                frame,
                frame_offset,
            } => {
                let data = ExtentData::Segment {
                    segment: SegmentId(segment),
                    frame,
                    frame_offset,
                };
                let extent = ExtentRecord { length, seq, data };
                one(keys::extent(volume, Ino(ino), offset), extent.encode())
            }
            Self::Inline {
                ino,
                offset,
                seq,
                hex,
            } => {
                let bytes = Bytes::from(unhex(&hex)?);
                let extent = ExtentRecord {
                    length: bytes.len() as u64,
                    seq,
                    data: ExtentData::Inline(bytes),
                };
                one(keys::extent(volume, Ino(ino), offset), extent.encode())
            }
            Self::EncryptedInline {
                ino,
                offset,
                length,
                seq,
                start,
                hex,
            } => {
                let extent = ExtentRecord::encrypted(&unhex(&hex)?, start, length, seq)
                    .ok_or("an encrypted block does not contain its extent")?;
                one(keys::extent(volume, Ino(ino), offset), extent.encode())
            }
            Self::Symlink { ino, target } => one(keys::symlink(volume, Ino(ino)), target.0),
            Self::Xattr { ino, name, value } => {
                one(keys::xattr(volume, Ino(ino), &name.0), value.0)
            }
            Self::Segment {
                id,
                length,
                crc32,
                data_bytes,
                live_bytes,
            } => {
                let segment = SegmentRecord {
                    length,
                    checksum: crc32,
                    data_bytes,
                    live_bytes,
                };
                one(keys::segment(volume, SegmentId(id)), segment.encode())
            }
            Self::SegmentBlock { first, used } => {
                let used = unhex(&used)?;
                let block = SegmentBlockRecord {
                    // Its ids are nobody's any more.
                    session: SessionId::SYSTEM,
                    brought: used[..]
                        .try_into()
                        .map_err(|_| "a block does not have one bit for each id")?,
                };
                one(
                    keys::segment_block(volume, SegmentId(first)),
                    block.encode(),
                )
            }
            Self::Erase { ino, ranges } => {
                let ranges = ranges.into_iter();
                let ranges = ranges.map(|(start, end, seq)| ErasedRange { start, end, seq });
                let erase = EraseRecord {
                    ranges: ranges.collect(),
                };
                let mut before = 0;
                for range in &erase.ranges {
                    if range.start < before || range.end <= range.start {
                        return Err("erased ranges are out of order");
                    }
                    before = range.end;
                }
                one(keys::erase(volume, Ino(ino)), erase.encode())
            }
            Self::Orphan { ino, since } => {
                let orphan = OrphanRecord {
                    since: UnixNanos(since),
                };
                one(keys::orphan(volume, Ino(ino)), orphan.encode())
            }
            Self::RemoveTree { intent, ino } => one(
                keys::remove_tree(volume, intent, Ino(ino)),
                RemoveTreeRecord.encode(),
            ),
            Self::Quota {
                kind,
                id,
                bytes_max,
                inodes_max,
                used_bytes,
                used_inodes,
                parent,
                state,
                from,
            } => {
                let kind = QuotaKind::try_from(kind).map_err(|_| "unknown kind of quota")?;
                let quota = QuotaRecord {
                    bytes_max,
                    inodes_max,
                    used_bytes,
                    used_inodes,
                    parent: Ino(parent),
                    state: match state {
                        0 => QuotaState::Active,
                        1 => QuotaState::Counting,
                        2 => QuotaState::Removing,
                        3 => QuotaState::Removed,
                        _ => return Err("unknown state of a quota"),
                    },
                    from: Ino(from),
                };
                one(keys::quota(volume, kind, id), quota.encode())
            }
            Self::QuotaWalk { quota, ino, after } => one(
                keys::quota_walk(volume, Ino(quota), Ino(ino)),
                QuotaWalkRecord { after }.encode(),
            ),
        }
    }
}

fn kind(kind: i32) -> Result<FileKind, &'static str> {
    match FileKind::try_from(kind) {
        Ok(FileKind::Unspecified) | Err(_) => Err("unknown kind of file"),
        Ok(kind) => Ok(kind),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_are_no_text_survive() {
        let volume = VolumeId(3);
        for name in [&b"plain \"quoted\"\n"[..], b"\xff\x00latin"] {
            let line = Line::Entry {
                parent: 1,
                name: Text(Bytes::copy_from_slice(name)),
                ino: u64::MAX,
                kind: FileKind::File as i32,
                cookie: 7,
            };
            let text = serde_json::to_string(&line).unwrap();
            assert!(!text.contains('\n'));
            let read: Line = serde_json::from_str(&text).unwrap();
            assert_eq!(read, line);
            let records = read.records(volume).unwrap();
            let by_name = &records[0];
            let again = Line::of(&by_name.key, &by_name.value).unwrap();
            assert_eq!(again, Some(line));
            assert_eq!(Tag::of(&records[1].key), Some(Tag::Cookie));
        }
    }

    #[test]
    fn a_part_of_an_encrypted_block_survives() {
        let volume = VolumeId(3);
        let key = keys::extent(volume, Ino(5), 70);
        let value = ExtentRecord::encrypted(&[7; 100], 20, 30, 9)
            .unwrap()
            .encode();
        let text = serde_json::to_string(&Line::of(&key, &value).unwrap()).unwrap();
        let load = |text: &str| serde_json::from_str::<Line>(text).unwrap().records(volume);
        assert_eq!(load(&text).unwrap(), [StoredRecord { key, value }]);
        assert!(load(&text.replace(r#""start":20"#, r#""start":30"#)).is_err());
    }

    #[test]
    fn what_a_later_release_says_is_not_passed_over() {
        let line = r#"{"orphan":{"ino":1,"since":2,"news":3}}"#;
        assert!(serde_json::from_str::<Line>(line).is_err());
        assert!(serde_json::from_str::<Line>(r#"{"news":{}}"#).is_err());
    }
}
