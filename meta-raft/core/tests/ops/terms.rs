//! An operation that was deferred under a delegation's terms takes effect, whatever happens next.

use std::ops::Range;

use heliofs_proto::limits::{CORE_LEVEL_FAST_PATHS, SCOPE_UNLIMITED};
use heliofs_proto::v1::{QuotaKind, change::Op as Change};
use meta_core::query::{self, deferring};

use super::*;

/// `Unspecified` stands for the volume's own limit.
const KINDS: [QuotaKind; 4] = [
    QuotaKind::Unspecified,
    QuotaKind::Directory,
    QuotaKind::User,
    QuotaKind::Group,
];

/// A volume with `/team` and two sessions, of which the first has inode numbers.
struct Place {
    volume: Volume,
    sessions: [SessionId; 2],
    sequence: u64,
    team: u64,
    inos: Range<u64>,
}

impl Place {
    fn new() -> Self {
        Self::at(CORE_LEVEL_FAST_PATHS)
    }

    fn at(core_level: u32) -> Self {
        let mut volume = Volume::new();
        let mut place = Self {
            team: ino(&volume.run(mkdir(ROOT, "team")).unwrap()),
            sessions: [(); 2].map(|()| volume.begin_session()),
            volume,
            sequence: 0,
            inos: 0..0,
        };
        place.configure(|settings| settings.core_level = core_level);
        place.take_numbers();
        place
    }

    fn configure(&mut self, change: impl FnOnce(&mut v1::VolumeSettings)) {
        let mut settings = query::settings(&self.volume.records, VOLUME).unwrap();
        change(settings.as_mut().unwrap());
        let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
        self.volume.run(update).unwrap();
    }

    fn send(&mut self, who: usize, op: Op) -> v1::Reply {
        self.sequence += 1;
        let reply = self.volume.send(self.sessions[who], self.sequence, 0, op);
        self.volume.check();
        reply
    }

    fn take_numbers(&mut self) -> v1::Reply {
        let reply = self.send(0, Op::InosReserve(v1::InosReserve { count: 100 }));
        self.inos = reply.value..reply.value + 100;
        reply
    }

    fn begin_quota(&mut self, kind: QuotaKind, id: u64, inodes: u64) {
        let set = v1::QuotaSet {
            kind: kind.into(),
            id,
            bytes_max: Some(1 << 30),
            inodes_max: Some(inodes),
        };
        self.volume.run(Op::QuotaSet(set)).unwrap();
    }

    fn count(&mut self, directory: u64) {
        let step = v1::QuotaStep { directory };
        while !self.volume.run(Op::QuotaStep(step)).unwrap().done {}
    }

    fn limit(&mut self, kind: QuotaKind, inodes: u64) {
        let id = match kind {
            QuotaKind::Unspecified => return self.configure(|it| it.inodes_max = inodes),
            QuotaKind::Directory => self.team,
            QuotaKind::User | QuotaKind::Group => 0,
        };
        self.begin_quota(kind, id, inodes);
        self.count(id);
    }

    fn directory(&mut self, parent: u64, name: &'static str) -> u64 {
        ino(&self.volume.run(mkdir(parent, name)).unwrap())
    }

    /// Whether the session is granted the directory.
    fn hold(&mut self, who: usize, ino: u64, accepts_terms: bool) -> bool {
        let hold = v1::Hold {
            session: self.sessions[who].0,
            inos: vec![ino],
            accepts_terms,
            time_slice: false,
        };
        self.volume.run(Op::Hold(hold)).unwrap().holds == [ino]
    }

    fn held_mkdir(&mut self, parent: u64, name: &'static str, accepts_terms: bool) -> v1::Reply {
        let Op::Create(op) = mkdir(parent, name) else {
            unreachable!()
        };
        self.send(
            0,
            Op::Create(v1::Create {
                hold: true,
                accepts_terms,
                ..op
            }),
        )
    }

    fn terms(&self, ino: u64) -> v1::Terms {
        deferring::terms(&self.volume.records, VOLUME, Ino(ino))
            .unwrap()
            .unwrap()
    }

    fn reserve(&mut self, who: usize, op: v1::Reserve) -> (u64, v1::Granted) {
        let op = v1::Reserve {
            ino: self.team,
            keeps_bytes: true,
            for_creates: true,
            ..op
        };
        let reply = self.send(who, Op::Reserve(op));
        (reply.scope, reply.granted.unwrap())
    }

    fn creates(&mut self, parent: u64, count: usize, scope: u64) -> Vec<Op> {
        let deferred = |ino: u64| {
            let Op::Create(op) = create(parent, ino.to_string()) else {
                unreachable!()
            };
            Op::Create(v1::Create {
                ino,
                reservation: Some(scope),
                ..op
            })
        };
        self.inos.by_ref().take(count).map(deferred).collect()
    }

    fn batch(&mut self, who: usize, ops: Vec<Op>) -> v1::Reply {
        let change = |op| v1::Change {
            accepts_terms: true,
            op: Some(match op {
                Op::Create(op) => Change::Create(op),
                Op::Unlink(op) => Change::Unlink(op),
                Op::Rename(op) => Change::Rename(op),
                Op::SetAttr(op) => Change::SetAttr(op),
                other => panic!("{other:?} is never deferred"),
            }),
            ..Default::default()
        };
        let changes = ops.into_iter().map(change).collect();
        let reply = self.send(who, Op::Batch(v1::Batch { changes, id: 0 }));
        assert_eq!(reply.error(), FsError::None, "{reply:?}");
        reply
    }
}

fn inodes(inodes: u64) -> v1::Reserve {
    v1::Reserve {
        inodes,
        ..Default::default()
    }
}

#[test]
fn only_clients_that_accept_terms_get_directories_under_a_setting() {
    let settings: [fn(&mut Place); 6] = [
        |place| place.configure(|it| it.trash_days = 1),
        |place| place.limit(QuotaKind::Unspecified, 100),
        |place| place.limit(QuotaKind::Directory, 100),
        |place| place.limit(QuotaKind::User, 100),
        |place| {
            let Op::Create(op) = mkdir(ROOT, "tenant") else {
                unreachable!()
            };
            let enclosure = Op::Create(v1::Create {
                enclosure: true,
                ..op
            });
            place.team = ino(&place.volume.run(enclosure).unwrap());
            assert!(
                !place.hold(0, place.team, true),
                "it is the root of a mount"
            );
        },
        |place| {
            let tree = place.directory(ROOT, "tree");
            place.directory(tree, "below");
            let remove = v1::RemoveTree {
                parent: ROOT,
                name: "tree".into(),
            };
            assert!(!place.volume.run(Op::RemoveTree(remove)).unwrap().done);
        },
    ];
    for (number, set) in settings.into_iter().enumerate() {
        for (level, accepts) in [(13, true), (14, false), (14, true)] {
            let mut place = Place::at(level);
            set(&mut place);
            let expected = (level, accepts) == (14, true);
            let made = place.held_mkdir(place.team, "new", accepts);
            let old = place.directory(place.team, "old");
            let found = [
                made.deferrable,
                made.terms.is_some(),
                !made.holds.is_empty(),
                place.hold(0, old, accepts),
            ];
            assert_eq!(found, [expected; 4], "setting {number}, level {level}");
        }
    }
}

#[test]
fn reserved_creates_survive_a_limit_that_fills_up_and_is_lowered() {
    for kind in KINDS {
        let mut place = Place::new();
        place.limit(kind, 10);
        assert!(place.terms(place.team).reserves_inodes);
        let (scope, granted) = place.reserve(0, inodes(4));
        assert_eq!(granted.inodes, 4);
        let team = place.team;
        let fitting = (0..10).position(|n| place.send(1, create(team, format!("b{n}"))).error != 0);
        assert!(matches!(fitting, Some(4 | 5)), "{kind:?}: {fitting:?}");
        let probe = v1::Reserve {
            dry_run: true,
            keeps_inodes: true,
            ..inodes(1)
        };
        assert!(place.reserve(1, probe).1.contended);
        // A request for bytes leaves the inodes alone.
        let bytes = v1::Reserve {
            keeps_inodes: true,
            ..Default::default()
        };
        place.send(0, Op::Reserve(bytes));
        place.limit(kind, 1);
        let creates = place.creates(team, 5, scope);
        let reply = place.batch(0, creates);
        assert_eq!(reply.applied, 4, "{kind:?}");
        assert!(matches!(
            reply.refused(),
            FsError::NoSpace | FsError::QuotaExceeded
        ));
    }
}

#[test]
fn a_new_limit_spares_earlier_creates_and_no_later_ones() {
    for kind in KINDS {
        let mut place = Place::new();
        let before = place.terms(place.team);
        assert!(!before.reserves_inodes);
        let creates = place.creates(place.team, 5, SCOPE_UNLIMITED);
        place.limit(kind, 1);
        let reply = place.batch(0, creates);
        assert_eq!(reply.applied, 5, "{kind:?}");
        assert!(reply.terms.unwrap().version > before.version);
        assert!(place.take_numbers().terms.unwrap().version > before.version);
        let creates = place.creates(place.team, 1, SCOPE_UNLIMITED);
        assert_eq!(place.batch(0, creates).applied, 0, "{kind:?}");
    }
}

#[test]
fn a_quota_elsewhere_needs_no_reservation_once_it_is_counted() {
    let mut place = Place::new();
    let other = place.directory(ROOT, "other");
    place.begin_quota(QuotaKind::Directory, other, 5);
    let counting = place.terms(place.team);
    assert!(counting.counting && counting.reserves_inodes);
    place.count(other);
    let terms = place.terms(place.team);
    assert!(!terms.reserves_inodes && terms.version > counting.version);
    assert_ne!(terms.scope, place.terms(other).scope);
    place.begin_quota(QuotaKind::User, 77, 5);
    let (_, granted) = place.reserve(0, inodes(1));
    assert_eq!((granted.unlimited, granted.inodes), (true, 0));
}

#[test]
fn a_rename_and_a_chown_survive_quotas_that_were_set_after_them() {
    let mut place = Place::new();
    let from = place.directory(ROOT, "from");
    let file = ino(&place.volume.run(create(from, "file")).unwrap());
    let chown = |ino| {
        Op::SetAttr(v1::SetAttr {
            ino,
            uid: Some(77),
            ..Default::default()
        })
    };
    place.volume.run(chown(from)).unwrap();
    place.limit(QuotaKind::Directory, 1);
    place.begin_quota(QuotaKind::User, 77, 1);
    place.count(0);
    let late = vec![rename(from, "file", place.team, "file"), chown(file)];
    for op in &late {
        assert_eq!(place.send(1, op.clone()).error(), FsError::QuotaExceeded);
    }
    assert_eq!(place.batch(0, late).applied, 2);
}

#[test]
fn a_tree_that_moves_under_a_limit_spares_earlier_creates() {
    let mut place = Place::new();
    place.limit(QuotaKind::Directory, 2);
    let moved = place.directory(ROOT, "moved");
    place.begin_quota(QuotaKind::Directory, moved, 0);
    place.count(moved);
    let version = place.take_numbers().terms.unwrap().version;
    let creates = place.creates(moved, 3, SCOPE_UNLIMITED);
    let renamed = place.send(1, rename(ROOT, "moved", place.team, "moved"));
    assert!(renamed.terms.unwrap().version > version);
    let reply = place.batch(0, creates);
    assert!(reply.applied == 3 && reply.terms.unwrap().version > version);
}

#[test]
fn a_removal_goes_to_a_new_trash_without_waiting_for_the_holder_of_an_ancestor() {
    let mut place = Place::new();
    let inner = place.directory(place.team, "inner");
    let file = ino(&place.volume.run(create(inner, "file")).unwrap());
    assert!(place.hold(0, inner, true) && place.hold(1, place.team, true));
    place.configure(|it| it.trash_days = 1);
    assert_eq!(place.terms(inner).trash, ROOT);
    let reply = place.batch(0, vec![unlink(inner, "file", false)]);
    assert_eq!((reply.applied, reply.orphans.len()), (1, 0));
    let attr = |ino| query::get_attr(&place.volume.records, VOLUME, Ino(ino)).unwrap();
    let hour = attr(attr(file).parent);
    assert_eq!(reply.terms.unwrap().trash, hour.parent);
    assert!(!place.hold(0, hour.ino, true) && !place.hold(0, hour.parent, true));
}

#[test]
fn a_removed_tree_is_not_delegated_and_rejects_what_comes_late() {
    for trash_days in [0, 1] {
        let mut place = Place::new();
        place.configure(|it| it.trash_days = trash_days);
        let inner = place.directory(place.team, "inner");
        place.volume.run(create(inner, "file")).unwrap();
        let outside = place.directory(ROOT, "outside");
        let remove = v1::RemoveTree {
            parent: ROOT,
            name: "team".into(),
        };
        place.volume.run(Op::RemoveTree(remove)).unwrap();
        assert!(place.hold(0, outside, true), "only that tree is affected");
        assert!(!place.hold(0, inner, true));
        assert!(place.held_mkdir(inner, "new", true).holds.is_empty());
        let creates = place.creates(inner, 1, SCOPE_UNLIMITED);
        for late in [creates, vec![unlink(inner, "file", false)]] {
            assert_eq!(place.batch(0, late).refused(), FsError::NotFound);
        }
    }
}

#[test]
fn the_terms_describe_the_default_acl() {
    let entry = |(tag, permissions): (u8, u8)| [tag, 0, permissions, 0, 9, 0, 0, 0];
    let minimal = [(0x01, 7), (0x04, 5), (0x20, 1)];
    let named = [(0x01, 7), (0x02, 7), (0x04, 5), (0x10, 6), (0x20, 0)];
    for (entries, expected) in [(&minimal[..], (0o751, false)), (&named[..], (0o760, true))] {
        let mut place = Place::new();
        let acl: Vec<u8> = [2, 0, 0, 0]
            .into_iter()
            .chain(entries.iter().copied().flat_map(entry))
            .collect();
        let set = set_xattr(place.team, "system.posix_acl_default", acl);
        place.volume.run(set).unwrap();
        assert!(!place.hold(0, place.team, false));
        let terms = place.held_mkdir(place.team, "new", true).terms.unwrap();
        assert_eq!(
            (terms.default_acl_mode.unwrap(), terms.default_acl_extended),
            expected
        );
    }
}

#[test]
fn a_new_limit_exempts_nothing_from_an_older_one() {
    for kind in KINDS {
        let mut place = Place::new();
        let other = place.directory(ROOT, "other");
        place.limit(kind, 1);
        place.take_numbers();
        place.limit(kind, 2);
        place.limit(kind, 1);
        place.begin_quota(QuotaKind::Directory, other, 5);
        place.begin_quota(QuotaKind::User, 77, 5);
        let creates = place.creates(place.team, 1, SCOPE_UNLIMITED);
        assert_eq!(place.batch(0, creates).applied, 0, "{kind:?}");
    }
}

#[test]
fn reserved_inodes_do_not_keep_a_file_out_of_the_trash() {
    let mut place = Place::new();
    place.volume.run(create(place.team, "file")).unwrap();
    place.configure(|it| (it.trash_days, it.inodes_max) = (1, 6));
    assert_eq!(place.reserve(1, inodes(3)).1.inodes, 3);
    let reply = place.send(0, unlink(place.team, "file", false));
    assert_eq!((reply.error(), reply.orphaned), (FsError::None, false));
}
