//! Reserved space and inodes belong to their session, whatever happens to the limits.

mod fleet;

use heliofs_proto::limits::{CORE_LEVEL_SAFE_CLOSE, CORE_LEVEL_SMALL_DATA, SCOPE_UNLIMITED};
use heliofs_proto::v1::QuotaKind;
use meta_core::{keys, query};
use proptest::prelude::*;

use super::*;

/// A volume with two sessions, and a file for each in `/team`.
struct Place {
    volume: Volume,
    sessions: [SessionId; 2],
    files: [u64; 2],
    team: u64,
    sequence: u64,
    level: u32,
}

/// `Unspecified` stands for the volume's own limits.
const KINDS: [QuotaKind; 4] = [
    QuotaKind::Unspecified,
    QuotaKind::Directory,
    QuotaKind::User,
    QuotaKind::Group,
];

fn full(kind: QuotaKind) -> FsError {
    match kind {
        QuotaKind::Unspecified => FsError::NoSpace,
        _ => FsError::QuotaExceeded,
    }
}

impl Place {
    fn new() -> Self {
        Self::at(CORE_LEVEL_SAFE_CLOSE)
    }

    fn at(level: u32) -> Self {
        let mut volume = Volume::new();
        let team = ino(&volume.run(mkdir(ROOT, "team")).unwrap());
        let mut place = Self {
            sessions: [(); 2].map(|()| volume.begin_session()),
            files: ["a", "b"].map(|name| ino(&volume.run(create(team, name)).unwrap())),
            volume,
            team,
            sequence: 0,
            level,
        };
        place.limit(QuotaKind::Unspecified, 0, 0);
        place
    }

    fn upgrade(&mut self) {
        let old = query::settings(&self.volume.records, VOLUME)
            .unwrap()
            .unwrap();
        self.level = CORE_LEVEL_SMALL_DATA;
        self.limit(
            QuotaKind::Unspecified,
            old.capacity_bytes_max,
            old.inodes_max,
        );
    }

    fn limit(&mut self, kind: QuotaKind, bytes: u64, inodes: u64) {
        if kind != QuotaKind::Unspecified {
            let id = if kind == QuotaKind::Directory {
                self.team
            } else {
                0
            };
            return self.quota(kind, id, bytes, inodes);
        }
        let settings = Some(v1::VolumeSettings {
            core_level: self.level,
            capacity_bytes_max: bytes,
            inodes_max: inodes,
            ..Default::default()
        });
        self.volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
    }

    fn quota(&mut self, kind: QuotaKind, id: u64, bytes: u64, inodes: u64) {
        let set = v1::QuotaSet {
            kind: kind.into(),
            id,
            bytes_max: Some(bytes),
            inodes_max: Some(inodes),
        };
        self.volume.run(Op::QuotaSet(set)).unwrap();
        let step = v1::QuotaStep { directory: id };
        while !self.volume.run(Op::QuotaStep(step)).unwrap().done {}
    }

    fn send(&mut self, who: usize, op: Op) -> v1::Reply {
        self.sequence += 1;
        let reply = self.volume.send(self.sessions[who], self.sequence, 0, op);
        self.volume.check();
        reply
    }

    fn scope(&self, who: usize) -> u64 {
        query::scope(&self.volume.records, VOLUME, Ino(self.files[who])).unwrap()
    }

    fn reserve(&mut self, who: usize, keep: u64, bytes: u64) -> v1::Granted {
        let op = v1::Reserve {
            keep: vec![v1::Kept {
                scope: self.scope(who),
                bytes: keep,
                inodes: 0,
            }],
            ino: self.files[who],
            bytes,
            spare_bytes: u64::MAX,
            ..Default::default()
        };
        self.send(who, Op::Reserve(op)).granted.unwrap()
    }

    fn append(&mut self, who: usize, length: u64, reservation: Option<u64>) -> FsError {
        let ino = self.files[who];
        let offset = query::get_attr(&self.volume.records, VOLUME, Ino(ino))
            .unwrap()
            .size;
        let extent = v1::Extent {
            offset,
            length,
            inline_bytes: vec![7; length as usize].into(),
            ..Default::default()
        };
        let file = v1::FileCommit {
            ino,
            extents: vec![extent],
            size_min: offset + length,
            reservation,
            ..Default::default()
        };
        self.send(
            who,
            Op::Commit(v1::Commit {
                segments: Vec::new(),
                files: vec![file],
            }),
        )
        .error()
    }

    fn renew(&mut self, who: usize) {
        let end = v1::SessionEnd {
            session: self.sessions[who].0,
            ..Default::default()
        };
        self.volume.run(Op::SessionEnd(end)).unwrap();
        self.sessions[who] = self.volume.begin_session();
    }
}

proptest! {
    /// The reference consists of the limit, the usage, and each session's reservation.
    #[test]
    fn reservations_follow_the_reference(
        kind in prop::sample::select(&KINDS[..]),
        steps in prop::collection::vec((0..10, 0..2_usize, 1..300_u64, 0..400_u64), 1..40),
        upgrade_at in 0..20_usize,
    ) {
        let (mut place, mut max, mut used, mut reserved) = (Place::new(), 1000_u64, 0, [0; 2]);
        place.limit(kind, max, 0);
        for (index, (step, who, bytes, keep)) in steps.into_iter().enumerate() {
            if index == upgrade_at {
                place.upgrade();
            }
            match step {
                0 => {
                    max = bytes * 10;
                    place.limit(kind, max, 0);
                }
                1 => {
                    place.renew(who);
                    reserved[who] = 0;
                }
                2..=5 => {
                    reserved[who] = keep.min(reserved[who]);
                    let fits = used + reserved[0] + reserved[1] + bytes <= max;
                    let granted = place.reserve(who, keep, bytes);
                    prop_assert_eq!(granted.bytes, if fits { bytes } else { 0 });
                    prop_assert_eq!(granted.contended, !fits && used + bytes <= max);
                    reserved[who] += granted.bytes;
                }
                _ => {
                    let scope = (step > 7).then(|| place.scope(who));
                    let drawn = scope.map_or(0, |_| bytes.min(reserved[who]));
                    let mut expected = full(kind);
                    if drawn == bytes || used + reserved[0] + reserved[1] + bytes - drawn <= max {
                        expected = FsError::None;
                        used += bytes;
                        reserved[who] -= drawn;
                    }
                    prop_assert_eq!(place.append(who, bytes, scope), expected);
                }
            }
        }
    }
}

#[test]
fn only_sessions_from_before_the_first_limit_commit_without_a_reservation() {
    for kind in KINDS {
        let mut place = Place::new();
        place.limit(kind, 10, 0);
        place.renew(1);
        place.limit(kind, 20, 0);
        assert_eq!(place.append(0, 100, None), full(kind));
        assert_eq!(place.append(1, 100, Some(SCOPE_UNLIMITED)), full(kind));
        assert_eq!(place.append(0, 100, Some(SCOPE_UNLIMITED)), FsError::None);
    }
}

#[test]
fn a_reservation_counts_in_enclosing_quotas_and_survives_a_move() {
    let mut place = Place::new();
    place.limit(QuotaKind::Directory, 1000, 0);
    let team = place.team;
    let inner = ino(&place.send(0, mkdir(team, "inner")));
    let tight = ino(&place.send(0, mkdir(ROOT, "tight")));
    place.quota(QuotaKind::Directory, inner, 5000, 0);
    place.quota(QuotaKind::Directory, tight, 10, 0);
    let scope = place.send(0, rename(team, "a", inner, "a")).scope;
    assert_eq!(place.reserve(0, 0, 900).bytes, 900);
    assert_eq!(place.append(1, 101, Some(scope)), FsError::QuotaExceeded);
    assert_ne!(place.send(0, rename(inner, "a", tight, "a")).scope, scope);
    assert_eq!(place.append(0, 10, None), FsError::None);
    assert_eq!(place.append(0, 900, Some(scope)), FsError::None);
    assert_eq!(place.append(1, 1000, None), FsError::None);
}

#[test]
fn spare_space_is_a_fraction_of_the_rest_and_a_late_request_returns_nothing() {
    let mut place = Place::new();
    place.limit(QuotaKind::Unspecified, (16 << 20) + 5, 0);
    place.sequence = 10;
    assert_eq!(place.reserve(0, 0, 5).bytes, (1 << 20) + 5);
    place.sequence = 0;
    let late = place.send(0, Op::Reserve(v1::Reserve::default()));
    assert_eq!(late.error(), FsError::Stale);
    assert!(place.reserve(1, 0, 16 << 20).contended);
}

#[test]
fn reserved_inodes_are_kept_for_deferred_creates() {
    for kind in KINDS {
        let mut place = Place::new();
        // One is free. The root is outside of the directory.
        place.limit(kind, 0, if kind == QuotaKind::Directory { 4 } else { 5 });
        let parent = place.team;
        let op = v1::Reserve {
            ino: parent,
            inodes: 1,
            ..Default::default()
        };
        let reservation = Some(place.send(0, Op::Reserve(op)).scope);
        assert_eq!(place.send(1, create(parent, "other")).error(), full(kind));
        place.limit(kind, 0, 1);
        let first = place
            .send(0, Op::InosReserve(v1::InosReserve { count: 2 }))
            .value;
        for (ino, expected) in [(first, FsError::None), (first + 1, full(kind))] {
            let op = v1::Create {
                parent,
                name: ino.to_string().into(),
                kind: FileKind::File.into(),
                ino,
                reservation,
                ..Default::default()
            };
            assert_eq!(place.send(0, Op::Create(op)).error(), expected);
        }
    }
}

#[test]
fn older_feature_versions_reply_and_store_as_before() {
    let mut volume = Volume::new();
    for capacity_bytes_max in [0, 10] {
        let settings = Some(v1::VolumeSettings {
            core_level: CORE_LEVEL_SAFE_CLOSE - 1,
            capacity_bytes_max,
            ..Default::default()
        });
        volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
    }
    let session = volume.begin_session();
    assert_eq!(volume.send(session, 1, 0, create(ROOT, "a")).scope, 0);
    let reply = volume.send(session, 2, 0, Op::Reserve(v1::Reserve::default()));
    assert_eq!(reply.error(), FsError::NotSupported);
    assert!(!volume.records.contains_key(&keys::reservations(VOLUME)));
}
