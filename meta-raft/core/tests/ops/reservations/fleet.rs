//! Many sessions share a limit, and what a quota counts.

use super::*;

const MIB: u64 = 1 << 20;

impl Place {
    fn limited(kind: QuotaKind, bytes: u64, inodes: u64) -> Self {
        let mut place = Self::at(CORE_LEVEL_SMALL_DATA);
        place.limit(kind, bytes, inodes);
        place
    }

    /// Starts sessions that reserve one line each, as mounts do, and never return anything.
    fn add_loggers(&mut self, count: usize) {
        for _ in 0..count {
            let session = self.volume.begin_session();
            let op = v1::Reserve {
                ino: self.files[1],
                bytes: 100,
                spare_bytes: 64 * MIB,
                spare_inodes: 4096,
                ..Default::default()
            };
            let reply = self.volume.send(session, 1, 0, Op::Reserve(op));
            assert!(reply.granted.unwrap().bytes >= 100);
        }
    }
}

#[test]
fn two_thousand_loggers_leave_95_percent_of_a_limit_even_if_they_die() {
    for kind in KINDS {
        let mut place = Place::limited(kind, 32 * MIB, 10_000);
        place.add_loggers(2000);
        let bytes = 32 * MIB * 95 / 100;
        let op = v1::Reserve {
            ino: place.files[0],
            bytes,
            inodes: 9500,
            ..Default::default()
        };
        let granted = place.send(0, Op::Reserve(op)).granted.unwrap();
        assert_eq!((granted.bytes, granted.inodes), (bytes, 9500));
    }
}

#[test]
fn a_busy_writer_costs_the_same_beside_a_thousand_loggers() {
    let [alone, beside] = [0, 1000].map(|loggers| {
        let mut place = Place::limited(QuotaKind::Directory, 10 << 30, 0);
        place.add_loggers(loggers);
        let before = place.volume.records.clone();
        assert!(place.reserve(0, 0, MIB).bytes > 16 * MIB);
        assert_eq!(place.append(0, 10, Some(place.scope(0))), FsError::None);
        let records = place.volume.records.iter();
        let written = records.filter(|(key, value)| before.get(*key) != Some(*value));
        written.map(|(_, value)| value.len()).sum::<usize>()
    });
    // Larger numbers have longer encodings.
    assert!(beside < alone + 100, "{alone} and {beside} bytes");
}

#[test]
fn a_reservation_ends_cleanly_after_its_quota_has_moved() {
    let mut place = Place::limited(QuotaKind::Directory, 1000, 0);
    let outer = ino(&place.send(0, mkdir(ROOT, "outer")));
    place.quota(QuotaKind::Directory, outer, 500, 0);
    for who in 0..2 {
        assert_eq!(place.reserve(who, 0, 400).bytes, 400);
    }
    let moved = place.send(0, rename(ROOT, "team", outer, "team"));
    assert_eq!(moved.error(), FsError::None);
    place.renew(1);
    assert_eq!(place.append(0, 1, Some(place.scope(0))), FsError::None);
    assert_eq!(place.append(1, 101, None), FsError::QuotaExceeded);
    place.renew(0);
    assert_eq!(place.append(1, 499, None), FsError::None);
}

#[test]
fn huge_reservations_do_not_overflow_a_total_and_a_lost_total_is_found() {
    let mut place = Place::at(CORE_LEVEL_SAFE_CLOSE);
    place.limit(QuotaKind::Directory, 0, 100);
    for who in 0..2 {
        assert_eq!(place.reserve(who, 0, u64::MAX).bytes, u64::MAX);
    }
    place.upgrade();
    for who in 0..2 {
        assert_eq!(place.reserve(who, u64::MAX, 1).bytes, 0);
    }
    let (from, to) = keys::number_range(VOLUME, keys::Tag::Mount, 0);
    let records = &mut place.volume.records;
    let total = records.range(from..to).next_back().unwrap().0.clone();
    records.remove(&total);
    invariants::check(&*records, VOLUME).unwrap_err();
}

#[test]
fn large_attributes_count_against_quotas_until_they_or_their_file_are_gone() {
    for kind in [QuotaKind::Directory, QuotaKind::User, QuotaKind::Group] {
        let mut place = Place::at(CORE_LEVEL_SAFE_CLOSE);
        place.limit(kind, 100_000, 0);
        let ([a, b], team) = (place.files, place.team);
        let large = |ino, name: &'static str| set_xattr(ino, name, vec![7_u8; 60_000]);
        let remove = |ino, name: &'static str| {
            let name = name.into();
            Op::RemoveXattr(v1::RemoveXattr {
                ino,
                name,
                as_owner: false,
            })
        };
        for name in ["user.1", "user.2"] {
            assert_eq!(place.send(0, large(team, name)).error(), FsError::None);
        }
        place.upgrade();
        for (op, expected) in [
            (remove(team, "user.1"), FsError::None),
            (large(a, "user.1"), FsError::None),
            (large(a, "user.1"), FsError::None),
            (large(b, "user.1"), FsError::QuotaExceeded),
            (remove(a, "user.1"), FsError::None),
            (large(b, "user.1"), FsError::None),
            (rename(team, "b", ROOT, "b"), FsError::None),
            (rename(ROOT, "b", team, "b"), FsError::None),
            (large(a, "user.1"), FsError::QuotaExceeded),
            (unlink(team, "b", false), FsError::None),
        ] {
            assert_eq!(place.send(0, op).error(), expected);
        }
        place.volume.run(Op::Reap(v1::Reap { ino: b })).unwrap();
        let attr = place.send(0, large(a, "user.1")).attr.unwrap();
        assert_eq!(attr.flags, v1::AttrFlag::Xattr as u32);
    }
}
