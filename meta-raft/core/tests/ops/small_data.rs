//! Feature version 15: encrypted inline extents, and commits in batches.

use heliofs_proto::inline::{ENCRYPTED_SEGMENT, ENCRYPTION_OVERHEAD};
use heliofs_proto::limits::{
    CORE_LEVEL_FAST_PATHS, CORE_LEVEL_SMALL_DATA, INLINE_VOLUME_CHARGE_MAX, MESSAGE_BYTES_MAX,
    inline_file_charge_max,
};
use heliofs_proto::v1::{QuotaKind, change::Op as Change};
use meta_core::inline::Rebuild;
use meta_core::query;
use prost::Message;

use super::*;

/// A volume and a session.
struct Place {
    volume: Volume,
    session: SessionId,
    sequence: u64,
}

impl Place {
    fn new() -> Self {
        Self::at(CORE_LEVEL_SMALL_DATA)
    }

    fn at(core_level: u32) -> Self {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level,
            ..Default::default()
        });
        let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
        volume.run(update).unwrap();
        Self {
            session: volume.begin_session(),
            volume,
            sequence: 0,
        }
    }

    fn send(&mut self, op: Op) -> v1::Reply {
        self.sequence += 1;
        self.volume
            .send(self.session, self.sequence, self.sequence, op)
    }

    fn file(&mut self, name: impl Into<Bytes>) -> u64 {
        ino(&self.send(create(ROOT, name)))
    }

    fn batch(&mut self, ops: Vec<Op>) -> v1::Reply {
        let change = |op| v1::Change {
            accepts_terms: true,
            op: Some(match op {
                Op::Create(op) => Change::Create(op),
                Op::Link(op) => Change::Link(op),
                Op::Unlink(op) => Change::Unlink(op),
                Op::Rename(op) => Change::Rename(op),
                Op::SetAttr(op) => Change::SetAttr(op),
                Op::Commit(mut op) => Change::Commit(op.files.remove(0)),
                other => panic!("{other:?} is never deferred"),
            }),
            ..Default::default()
        };
        let changes = ops.into_iter().map(change).collect();
        self.send(Op::Batch(v1::Batch { changes, id: 0 }))
    }

    /// How many changes of a batch take effect, and why the next one does not.
    fn outcome(&mut self, ops: Vec<Op>) -> (u32, FsError) {
        let reply = self.batch(ops);
        assert_eq!(reply.error(), FsError::None);
        (reply.applied, reply.refused())
    }

    /// Writes one byte of a full block to each of the file's first `count` offsets.
    fn shred(&mut self, file: u64, count: u64) {
        let part = |offset| v1::Extent {
            length: 1,
            ..encrypted(offset, 4096)
        };
        for parts in Vec::from_iter((0..count).map(part)).chunks(96) {
            let ops = vec![write(file, parts.to_vec())];
            assert_eq!(self.outcome(ops), (1, FsError::None));
        }
    }

    fn copy(&mut self, source: u64, target: u64) {
        let mut at = 0;
        loop {
            let reply = self.send(Op::CopyRange(v1::CopyRange {
                source,
                source_offset: at,
                target,
                target_offset: at,
                length: 1 << 30,
                kill_suidgid: false,
            }));
            assert_eq!(reply.error(), FsError::None);
            match reply.value {
                0 => return,
                copied => at += copied,
            }
        }
    }

    fn page(&self, file: u64, from: u64) -> v1::ExtentPage {
        query::get_extents(&self.volume.records, VOLUME, Ino(file), from, 1 << 30, 4096).unwrap()
    }

    /// The file's extents, without their `seq`.
    fn extents(&self, file: u64) -> Vec<v1::Extent> {
        let extents = self.page(file, 0).extents.into_iter();
        extents.map(|it| v1::Extent { seq: 0, ..it }).collect()
    }

    fn charge(&self) -> u64 {
        query::inline_charge(&self.volume.records, VOLUME).unwrap()
    }
}

fn plain(offset: u64, length: usize) -> v1::Extent {
    v1::Extent {
        offset,
        length: length as u64,
        inline_bytes: vec![1; length].into(),
        ..Default::default()
    }
}

fn encrypted(offset: u64, length: usize) -> v1::Extent {
    v1::Extent {
        segment: ENCRYPTED_SEGMENT,
        inline_bytes: vec![2; length + ENCRYPTION_OVERHEAD].into(),
        ..plain(offset, length)
    }
}

fn write(ino: u64, extents: Vec<v1::Extent>) -> Op {
    commit(v1::FileCommit {
        ino,
        extents,
        ..Default::default()
    })
}

fn commit(file: v1::FileCommit) -> Op {
    Op::Commit(v1::Commit {
        segments: Vec::new(),
        files: vec![file],
    })
}

/// A write by a mount that knows of no other mount's writes.
fn first_write(ino: u64) -> Op {
    commit(v1::FileCommit {
        ino,
        extents: vec![encrypted(0, 100)],
        base_seq: Some(0),
        known_seq: Some(0),
        ..Default::default()
    })
}

#[test]
fn feature_version_14_treats_both_forms_as_its_release_does() {
    let (mut place, mut released) = (
        Place::at(CORE_LEVEL_FAST_PATHS),
        Place::at(CORE_LEVEL_FAST_PATHS),
    );
    let file = place.file("file");
    let ops = vec![write(file, vec![plain(0, 9)])];
    assert_eq!(place.outcome(ops), (0, FsError::NotSupported));
    // That release decodes the change without its operation.
    released.file("file");
    let changes = vec![v1::Change {
        accepts_terms: true,
        ..Default::default()
    }];
    released.send(Op::Batch(v1::Batch { changes, id: 0 }));
    assert_eq!(place.volume.records, released.volume.records);
    assert_eq!(place.send(first_write(file)).error(), FsError::Invalid);
}

#[test]
fn an_encrypted_extent_must_be_within_a_block_of_a_valid_size() {
    let mut place = Place::new();
    let file = place.file("file");
    let changes: [fn(&mut v1::Extent); 5] = [
        |it| it.length += 1,
        |it| it.frame_offset = 1,
        |it| it.frame_offset = 1 << 16,
        |it| it.inline_bytes = Bytes::new(),
        |it| it.inline_bytes = encrypted(0, 4097).inline_bytes,
    ];
    for change in changes {
        let mut extent = encrypted(0, 10);
        change(&mut extent);
        assert_eq!(
            place.send(write(file, vec![extent])).error(),
            FsError::Invalid
        );
    }
}

#[test]
fn parts_and_copies_keep_the_whole_block_and_are_charged_until_they_move() {
    let mut place = Place::new();
    let file = ino(&place.send(Op::Put(v1::Put {
        directory: ROOT,
        path: vec!["object".into()],
        kind: FileKind::File.into(),
        extents: vec![encrypted(0, 100)],
        ..Default::default()
    })));
    place.send(write(file, vec![encrypted(10, 5)]));
    let copy = place.file("copy");
    place.copy(file, copy);
    let part = |start: u32, length| v1::Extent {
        length,
        frame_offset: start,
        ..encrypted(start.into(), 100)
    };
    let parts = [part(0, 10), encrypted(10, 5), part(15, 85)];
    let charge: u64 = parts.iter().map(v1::Extent::inline_charge).sum();
    assert_eq!(place.extents(file), parts);
    assert_eq!(place.charge(), 2 * charge);

    let allocated = place.send(Op::SegmentsAllocate(v1::SegmentsAllocate { count: 256 }));
    let (id, at) = (allocated.value, allocated.position.unwrap());
    let moved = place.send(Op::Relocate(v1::Relocate {
        segments: vec![v1::Segment {
            id,
            length: 100,
            data_bytes: 100,
            ..Default::default()
        }],
        inline: vec![v1::InlineMove {
            ino: file,
            length: 100,
            epoch: at.epoch,
            seq: at.seq,
            to_segment: id,
            ..Default::default()
        }],
        ..Default::default()
    }));
    assert_eq!((moved.value, place.extents(file).len()), (100, 1));
    assert_eq!(place.extents(copy), parts);
    assert_eq!(place.charge(), charge);
    place.volume.check();

    let mut rebuild = Rebuild::new(VOLUME);
    let mut index = Vec::new();
    for (key, value) in place.volume.records.clone() {
        index.extend(rebuild.entry(&v1::StoredRecord { key, value }).unwrap());
    }
    assert_eq!(index.len(), parts.len());
    for record in index.into_iter().chain(rebuild.sums()) {
        assert_eq!(place.volume.records[&record.key], record.value);
    }
}

#[test]
fn pages_of_tiny_parts_fit_in_a_message() {
    let mut place = Place::new();
    let file = place.file("file");
    place.shred(file, 4096);
    let (mut from, mut offsets) = (0, Vec::new());
    while from != u64::MAX {
        let page = place.page(file, from);
        assert!(page.encoded_len() < MESSAGE_BYTES_MAX / 2 && page.complete_to > from);
        offsets.extend(page.extents.iter().map(|it| it.offset));
        from = page.complete_to;
    }
    assert_eq!(offsets, Vec::from_iter(0..4096));
    let ask = v1::FindInline {
        all_files: true,
        ..Default::default()
    };
    let found = query::find_inline(&place.volume.records, VOLUME, &ask).unwrap();
    assert!(found.encoded_len() < MESSAGE_BYTES_MAX / 2);
}

#[test]
fn the_limits_for_commits_stop_neither_batches_nor_clones() {
    let mut place = Place::new();
    let (file, other) = (place.file("file"), place.file("other"));
    place.shred(file, 2000);
    assert!(place.charge() > inline_file_charge_max(CORE_LEVEL_SMALL_DATA));
    assert_eq!(
        place.send(write(file, vec![encrypted(2000, 1)])).error(),
        FsError::NotSupported
    );
    for number in 0..16 {
        let copy = place.file(format!("copy{number}"));
        place.copy(file, copy);
    }
    assert!(place.charge() > 2 * INLINE_VOLUME_CHARGE_MAX);
    assert_eq!(
        place.send(first_write(other)).error(),
        FsError::NotSupported
    );
    assert_eq!(place.outcome(vec![first_write(other)]), (1, FsError::None));
}

#[test]
fn one_batch_creates_writes_and_publishes_a_file() {
    let mut place = Place::new();
    let file = place
        .send(Op::InosReserve(v1::InosReserve { count: 1 }))
        .value;
    let Op::Create(new) = create(ROOT, "temporary") else {
        unreachable!()
    };
    let to = Some(v1::set_time::To::Nanos(-5));
    let reply = place.batch(vec![
        Op::Create(v1::Create { ino: file, ..new }),
        first_write(file),
        Op::SetAttr(v1::SetAttr {
            ino: file,
            mtime: Some(v1::SetTime { to }),
            ..Default::default()
        }),
        rename(ROOT, "temporary", ROOT, "renamed"),
        link(file, ROOT, "linked"),
        unlink(ROOT, "renamed", false),
    ]);
    assert_eq!((reply.applied, reply.files.len()), (6, 1));
    let attr = reply.files[0].attr.unwrap();
    assert_eq!((attr.size, attr.mtime, attr.nlink), (100, -5, 1));
    assert_eq!(attr.data_seq, reply.position.unwrap().seq);
    assert_eq!(place.page(file, 0).attr, Some(attr));
    assert_eq!(place.extents(file), [encrypted(0, 100)]);
    place.volume.check();
}

#[test]
fn a_rejected_commit_is_not_published() {
    let mut place = Place::new();
    let [first, file] = ["first", "temporary"].map(|name| place.file(name));
    place.volume.run(write(file, vec![plain(0, 3)])).unwrap();
    let uploaded = v1::Extent {
        length: 1,
        segment: 256,
        ..Default::default()
    };
    let too_many = (0..96).map(|at| plain(at, 1)).collect();
    for (op, error) in [
        (first_write(file), FsError::Changed),
        (first_write(1 << 50), FsError::Stale),
        (first_write(first), FsError::Invalid),
        (write(file, vec![uploaded]), FsError::Invalid),
        (write(file, too_many), FsError::Invalid),
    ] {
        let publish = rename(ROOT, "temporary", ROOT, "final");
        assert_eq!(
            place.outcome(vec![first_write(first), op, publish]),
            (1, error)
        );
        assert_eq!(place.extents(file), [plain(0, 3)]);
        place.volume.check();
    }
    assert!(place.send(create(ROOT, "final")).created);
}

#[test]
fn a_commit_in_a_batch_waits_for_the_delegation_of_another_session() {
    let mut place = Place::new();
    let file = place.file("file");
    let hold = v1::Hold {
        session: place.volume.begin_session().0,
        inos: vec![file],
        ..Default::default()
    };
    place.volume.run(Op::Hold(hold)).unwrap();
    let reply = place.batch(vec![first_write(file)]);
    assert_eq!((reply.error(), reply.held.len()), (FsError::Busy, 1));
    assert_eq!(place.extents(file), []);
}

#[test]
fn a_lowered_quota_rejects_only_the_commit_without_a_reservation() {
    let mut place = Place::new();
    let team = ino(&place.send(mkdir(ROOT, "team")));
    let limit = |bytes| {
        Op::QuotaSet(v1::QuotaSet {
            kind: QuotaKind::Directory.into(),
            id: team,
            bytes_max: Some(bytes),
            inodes_max: None,
        })
    };
    place.volume.run(limit(1000)).unwrap();
    let step = v1::QuotaStep { directory: team };
    while !place.volume.run(Op::QuotaStep(step)).unwrap().done {}
    let [file, other] = ["file", "other"].map(|name| ino(&place.send(create(team, name))));
    let granted = place.send(Op::Reserve(v1::Reserve {
        ino: file,
        bytes: 100,
        ..Default::default()
    }));
    place.volume.run(limit(1)).unwrap();
    let reserved = commit(v1::FileCommit {
        ino: file,
        extents: vec![encrypted(0, 100)],
        reservation: Some(granted.scope),
        ..Default::default()
    });
    let reply = place.batch(vec![reserved, first_write(other)]);
    assert_eq!(
        (reply.applied, reply.refused()),
        (1, FsError::QuotaExceeded)
    );
    assert_eq!(reply.files[0].quota_room, Some(0));
    place.volume.check();
}

#[test]
fn a_full_batch_defers_its_erasures_and_they_spare_its_own_extents() {
    let mut place = Place::new();
    let files = ["a", "b", "c"].map(|name| place.file(name));
    for file in files {
        place.shred(file, 220);
    }
    let overwrites = files.map(|file| write(file, vec![encrypted(0, 220)]));
    let creates = (0..61).map(|number| create(ROOT, format!("new{number}")));
    // `Volume::apply` checks the number of records.
    let ops = overwrites.into_iter().chain(creates).collect();
    assert_eq!(place.outcome(ops), (64, FsError::None));
    for ino in files {
        assert_eq!(place.extents(ino), [encrypted(0, 220)]);
        let step = v1::EraseStep { ino };
        while !place.volume.run(Op::EraseStep(step)).unwrap().done {}
        assert_eq!(place.extents(ino), [encrypted(0, 220)]);
    }
    assert_eq!(place.charge(), 3 * encrypted(0, 220).inline_charge());
    place.volume.check();
}

#[test]
fn no_charge_that_snapshots_leave_rejects_a_commit_in_a_batch() {
    let mut place = Place::new();
    let file = place.file("file");
    place.shred(file, 1);
    let mut rebuild = Rebuild::new(VOLUME);
    for (key, value) in place.volume.records.clone() {
        rebuild.entry(&v1::StoredRecord { key, value }).unwrap();
    }
    for sum in rebuild.sums() {
        // A sum is a version byte and a varint.
        let mut huge = vec![sum.value[0]];
        prost::encoding::encode_varint(1 << 40, &mut huge);
        place.volume.records.insert(sum.key, huge.into());
    }
    assert_eq!(place.charge(), 1 << 40);
    let other = place.file("other");
    assert_eq!(place.outcome(vec![first_write(other)]), (1, FsError::None));
}

#[test]
fn a_batch_that_ends_with_an_undeferred_rename_returns_its_directory() {
    let growth = |core_level: u32, undeferred: bool, name: &'static str| {
        let mut place = Place::at(core_level);
        let before = place.send(create(ROOT, "file")).parent.unwrap();
        let changes = vec![v1::Change {
            op: Some(Change::Rename(v1::Rename {
                parent: before.ino,
                name: name.into(),
                new_parent: before.ino,
                new_name: "file.done".into(),
                ..Default::default()
            })),
            accepts_terms: true,
            undeferred,
            ..Default::default()
        }];
        let reply = place.send(Op::Batch(v1::Batch { changes, id: 0 }));
        reply.parent.map(|after| after.size - before.size)
    };
    // The size of a directory is the length of its names.
    assert_eq!(growth(CORE_LEVEL_SMALL_DATA, true, "file"), Some(5));
    assert_eq!(growth(CORE_LEVEL_SMALL_DATA, true, "missing"), None);
    assert_eq!(growth(CORE_LEVEL_SMALL_DATA, false, "file"), None);
    assert_eq!(growth(CORE_LEVEL_FAST_PATHS, true, "file"), None);
}
