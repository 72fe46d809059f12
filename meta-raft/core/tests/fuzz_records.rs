//! Decoding of whatever bytes as records: no panic, and what is taken for a record reads back as itself. `make fuzz` runs a
//! million rounds; `FUZZ_ITERATIONS` says how many otherwise.

use bytes::Bytes;
use heliofs_proto::ids::{Epoch, Ino, MountId, Position, SegmentId, SessionId, UnixNanos};
use heliofs_proto::v1::{FileKind, VolumeSettings};
use meta_core::records::{
    Accounting, CookieRecord, CountersRecord, EraseRecord, ErasedRange, ExtentData, ExtentRecord,
    HeadRecord, Holder, InodeRecord, MountRecord, NameRecord, OrphanRecord, QuotaCounters,
    QuotaRecord, QuotaState, QuotaWalkRecord, Record, RemoveTreeRecord, Reservation,
    ReservationsRecord, Scope, SegmentBlockRecord, SegmentRecord, SessionRecord, SettingsRecord,
    Version,
};
use proptest::collection::vec;
use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// A kind of damage that tends to find bugs in decoders.
#[derive(Clone, Debug)]
enum Damage {
    FlipBit(u8),
    SetByte(u8),
    Truncate,
    Insert(u8),
    /// Makes a varint too long, or as large as it can be.
    LongNumber,
}

fn damages() -> impl Strategy<Value = Vec<(Index, Damage)>> {
    let damage = prop_oneof![
        (0..8_u8).prop_map(Damage::FlipBit),
        select(&[0, 1, 0x7f, 0x80, 0xff][..]).prop_map(Damage::SetByte),
        Just(Damage::Truncate),
        any::<u8>().prop_map(Damage::Insert),
        Just(Damage::LongNumber),
    ];
    vec((any::<Index>(), damage), 1..=4)
}

fn inflict(damages: Vec<(Index, Damage)>, bytes: &mut Vec<u8>) {
    for (at, damage) in damages {
        if bytes.is_empty() {
            return;
        }
        let at = at.index(bytes.len());
        match damage {
            Damage::FlipBit(bit) => bytes[at] ^= 1 << bit,
            Damage::SetByte(byte) => bytes[at] = byte,
            Damage::Truncate => bytes.truncate(at),
            Damage::Insert(byte) => bytes.insert(at, byte),
            Damage::LongNumber => drop(bytes.splice(at..at, [0xff; 9])),
        }
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "a setting of the test, not of the core"
)]
fn config() -> ProptestConfig {
    let cases = std::env::var("FUZZ_ITERATIONS");
    ProptestConfig {
        cases: cases.map_or(20_000, |cases| cases.parse().expect("a number")),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

/// Decodes; a record that was taken must be one: encoded anew it is read as the same.
fn reads_back<R: Record + PartialEq + std::fmt::Debug>(bytes: &Bytes) {
    if let Ok(record) = R::decode(b"key", bytes) {
        assert_eq!(R::decode(b"key", &record.encode()), Ok(record));
    }
}

fn corpus() -> Vec<Bytes> {
    let time = UnixNanos(1_795_330_800_000_000_000);
    let inode = InodeRecord {
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 1000,
        gid: 1000,
        size: 70_000,
        allocated: 70_000,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        rdev: 0,
        data_seq: 77,
        parent: Ino(1),
        flags: 1,
        next_cookie: 3,
        erases: 2,
        quota: Ino(0),
        enclosure: Ino(0),
        version: Version::default(),
        attr_version: Version::default(),
        holder: None,
    };
    let in_segment = ExtentData::Segment {
        segment: SegmentId(300),
        frame: 4,
        frame_offset: 65_536,
    };
    let extent = |data| ExtentRecord {
        length: 5,
        seq: 9,
        data,
    };
    let range = |start, end| ErasedRange { start, end, seq: 9 };
    vec![
        inode.encode(),
        extent(in_segment).encode(),
        extent(ExtentData::Inline(Bytes::from_static(b"bytes"))).encode(),
        ExtentRecord::encrypted(&[7; 50], 4, 5, 9)
            .expect("the block contains the range")
            .encode(),
        NameRecord {
            ino: Ino(5),
            kind: FileKind::Directory,
            cookie: 3,
        }
        .encode(),
        CookieRecord {
            ino: Ino(5),
            kind: FileKind::File,
            name: Bytes::from_static(b"name"),
        }
        .encode(),
        EraseRecord {
            ranges: vec![range(5, 9), range(9, 1 << 40)],
        }
        .encode(),
        OrphanRecord { since: time }.encode(),
        RemoveTreeRecord.encode(),
        SegmentRecord {
            length: 4 << 20,
            checksum: 7,
            data_bytes: 4 << 20,
            live_bytes: 100,
        }
        .encode(),
        SegmentBlockRecord {
            session: SessionId(7 << 32 | 1),
            brought: [0xa5; 32],
        }
        .encode(),
        SessionRecord {
            passed_over: 0,
            acknowledged_below: 12,
            inos: vec![],
        }
        .encode(),
        SessionRecord {
            passed_over: 70,
            acknowledged_below: 12,
            inos: vec![7..9, 1 << 40..1 << 41],
        }
        .encode(),
        HeadRecord {
            position: Position {
                epoch: Epoch(1),
                seq: 99,
            },
            time,
            epochs: vec![(Epoch(0), 1), (Epoch(1), 50)],
        }
        .encode(),
        CountersRecord::default().encode(),
        InodeRecord {
            holder: Some(Holder {
                session: SessionId(1 << 40),
                grant: 300,
            }),
            ..inode.clone()
        }
        .encode(),
        InodeRecord {
            quota: Ino(1 << 48 | 9),
            ..inode.clone()
        }
        .encode(),
        InodeRecord {
            version: Version::default().next(MountId(7), 70).next(MountId(8), 77),
            ..inode.clone()
        }
        .encode(),
        InodeRecord {
            enclosure: Ino(1 << 48 | 9),
            ..inode
        }
        .encode(),
        CountersRecord {
            quotas: QuotaCounters {
                directories: 2,
                limited_owners: 1,
                accounting: Accounting::Counting,
                counted_to: Ino(500),
            },
            ..CountersRecord::default()
        }
        .encode(),
        QuotaRecord {
            bytes_max: 1 << 40,
            inodes_max: 1000,
            used_bytes: 12_345,
            used_inodes: 17,
            parent: Ino(3),
            state: QuotaState::Counting,
            from: Ino(3),
        }
        .encode(),
        QuotaWalkRecord { after: 300 }.encode(),
        ReservationsRecord {
            unlimited_below: 9,
            terms_version: 300,
            new_limits: vec![meta_core::records::NewLimit {
                quota: (1, 5),
                is_moved: true,
                inos_below: 1 << 48,
            }],
            reservations: vec![Reservation {
                session: SessionId(7),
                sequence: 300,
                scope: Scope {
                    directory: Ino(5),
                    owner: Some((1000, 100)),
                },
                bytes: 1 << 20,
                inodes: 3,
            }],
        }
        .encode(),
        MountRecord {
            inos: vec![5..9, 300..400],
            batch: 7,
            reply: "reply".into(),
            ..Default::default()
        }
        .encode(),
        SettingsRecord(VolumeSettings {
            core_level: 1,
            trash_days: 7,
            ..VolumeSettings::default()
        })
        .encode(),
    ]
}

#[test]
fn records_of_any_bytes_are_refused_or_read_back() {
    let original = prop_oneof![
        1 => vec(any::<u8>(), 0..80),
        7 => select(corpus()).prop_map(|record| record.to_vec()),
    ];
    // Half of the records get a known version, so that decoding goes past the first byte.
    let version = weighted(0.5, 1..=2_u8);
    proptest!(config(), |(mut bytes in original, damages in damages(), version in version)| {
        inflict(damages, &mut bytes);
        if let (Some(first), Some(version)) = (bytes.first_mut(), version) {
            *first = version;
        }
        let bytes = Bytes::from(bytes);
        reads_back::<InodeRecord>(&bytes);
        reads_back::<MountRecord>(&bytes);
        reads_back::<ReservationsRecord>(&bytes);
        reads_back::<ExtentRecord>(&bytes);
        reads_back::<NameRecord>(&bytes);
        reads_back::<CookieRecord>(&bytes);
        reads_back::<EraseRecord>(&bytes);
        reads_back::<OrphanRecord>(&bytes);
        reads_back::<RemoveTreeRecord>(&bytes);
        reads_back::<SegmentRecord>(&bytes);
        reads_back::<SegmentBlockRecord>(&bytes);
        reads_back::<SessionRecord>(&bytes);
        reads_back::<HeadRecord>(&bytes);
        reads_back::<CountersRecord>(&bytes);
        reads_back::<SettingsRecord>(&bytes);
        reads_back::<QuotaRecord>(&bytes);
        reads_back::<QuotaWalkRecord>(&bytes);
    });
}
