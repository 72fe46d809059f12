//! A mount is the same in all its sessions: its changes take effect once, and are never in its own way.

use heliofs_proto::ids::MountId;
use meta_core::keys;
use meta_core::limits::{CORE_LEVEL_MOUNTS, CORE_LEVEL_VERSIONS, MOUNT_AGE_MAX};

use super::*;

const ROOT: u64 = Ino::ROOT.0;

/// A mount in one of its sessions.
struct Mount {
    id: u64,
    session: SessionId,
    sequence: u64,
}

impl Mount {
    fn begin(volume: &mut Volume, id: u64) -> Self {
        let session = volume.begin_session();
        Self {
            id,
            session,
            sequence: 0,
        }
    }

    fn end(&self, volume: &mut Volume) {
        let end = v1::SessionEnd {
            session: self.session.0,
            ..Default::default()
        };
        volume.run(Op::SessionEnd(end)).unwrap();
    }

    fn renewed(self, volume: &mut Volume) -> Self {
        self.end(volume);
        Self::begin(volume, self.id)
    }

    fn send(&mut self, volume: &mut Volume, op: Op) -> v1::Reply {
        self.sequence += 1;
        let command = v1::Command {
            volume: VOLUME.0,
            session: self.session.0,
            sequence: self.sequence,
            mount: self.id,
            op: Some(op),
            ..Default::default()
        };
        let reply = volume.apply(&command).reply;
        volume.check();
        reply
    }

    fn reserve(&mut self, volume: &mut Volume) -> u64 {
        self.send(volume, Op::InosReserve(v1::InosReserve { count: 10 }))
            .value
    }
}

fn raise(volume: &mut Volume, core_level: u32) {
    let settings = Some(v1::VolumeSettings {
        core_level,
        ..Default::default()
    });
    volume
        .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .unwrap();
}

fn volume(core_level: u32) -> Volume {
    let mut volume = Volume::new();
    raise(&mut volume, core_level);
    volume
}

fn makes(ino: u64, id: u64) -> Op {
    let create = v1::Create {
        parent: ROOT,
        name: ino.to_string().into(),
        kind: FileKind::File as i32,
        ino,
        ..Default::default()
    };
    let op = Some(v1::change::Op::Create(create));
    let changes = vec![v1::Change {
        op,
        ..Default::default()
    }];
    Op::Batch(v1::Batch { changes, id })
}

/// `over`: an answer that told of the content.
fn write(ino: u64, over: Option<&v1::Reply>) -> Op {
    let extent = v1::Extent {
        length: 1,
        inline_bytes: "x".into(),
        ..Default::default()
    };
    let files = vec![v1::FileCommit {
        ino,
        extents: vec![extent],
        base_seq: over.map(|told| told.attr.unwrap().data_seq),
        known_seq: over.map(|told| told.position.unwrap().seq),
        ..Default::default()
    }];
    Op::Commit(v1::Commit {
        files,
        segments: Vec::new(),
    })
}

#[test]
fn a_batch_that_is_sent_again_in_the_next_session_gets_its_first_reply() {
    let volume = &mut volume(CORE_LEVEL_MOUNTS);
    let mut mount = Mount::begin(volume, 7);
    let ino = mount.reserve(volume);
    let first = mount.send(volume, makes(ino, 1));
    assert_eq!(first.applied, 1);
    let mut mount = mount.renewed(volume);
    assert_eq!(mount.send(volume, makes(ino, 1)), first);
    let next = mount.send(volume, makes(ino + 1, 2));
    assert_eq!(next.applied, 1, "its numbers are still its own");
    let stolen = Mount::begin(volume, 8).send(volume, makes(ino + 2, 2));
    assert_eq!(stolen.refused(), FsError::Invalid);
}

#[test]
fn a_commit_is_refused_over_what_another_mount_wrote_and_over_nothing_else() {
    for (level, writers, verdict) in [
        (CORE_LEVEL_MOUNTS, &[][..], FsError::None),
        (CORE_LEVEL_MOUNTS, &[7, 7], FsError::None),
        (CORE_LEVEL_MOUNTS, &[8], FsError::Changed),
        (CORE_LEVEL_MOUNTS, &[8, 7, 7], FsError::Changed),
        (CORE_LEVEL_MOUNTS, &[7, 0], FsError::Changed),
        (CORE_LEVEL_VERSIONS, &[], FsError::None),
        (CORE_LEVEL_VERSIONS, &[7], FsError::Changed),
    ] {
        let volume = &mut volume(level);
        let made = Mount::begin(volume, 8).send(volume, create(ROOT, "file"));
        let ino = made.attr.unwrap().ino;
        for id in writers {
            Mount::begin(volume, *id).send(volume, write(ino, None));
        }
        let late = Mount::begin(volume, 7).send(volume, write(ino, Some(&made)));
        assert_eq!(late.error(), verdict, "after {writers:?} at level {level}");
    }
}

#[test]
fn what_was_written_before_the_volume_had_versions_is_anothers() {
    let volume = &mut volume(CORE_LEVEL_VERSIONS - 1);
    let mut mount = Mount::begin(volume, 7);
    let made = mount.send(volume, create(ROOT, "file"));
    let ino = made.attr.unwrap().ino;
    Mount::begin(volume, 8).send(volume, write(ino, None));
    raise(volume, CORE_LEVEL_MOUNTS);
    for _ in 0..2 {
        let late = mount.send(volume, write(ino, Some(&made)));
        assert_eq!(late.error(), FsError::Changed);
        mount.send(volume, write(ino, None));
    }
}

#[test]
fn old_records_go_once_their_sessions_have_ended() {
    let volume = &mut volume(CORE_LEVEL_MOUNTS);
    let come = |volume: &mut Volume, id, stays: bool| {
        let mut mount = Mount::begin(volume, id);
        mount.reserve(volume);
        if !stays {
            mount.end(volume);
        }
    };
    come(volume, 1, false);
    come(volume, 2, true);
    come(volume, 9, false);
    volume.time += MOUNT_AGE_MAX / 2;
    come(volume, 3, false);
    volume.time += MOUNT_AGE_MAX / 2 + 100;
    come(volume, 5, true);
    let is_kept = |id| {
        volume
            .records
            .contains_key(&keys::mount(VOLUME, MountId(id)))
    };
    assert_eq!(
        [1, 2, 3, 5, 9].map(is_kept),
        [false, true, true, true, false]
    );
}

#[test]
fn a_commit_that_knows_only_a_position_is_not_refused_for_a_time_that_was_set_since() {
    let volume = &mut volume(CORE_LEVEL_MOUNTS);
    let (mut late, mut other) = (Mount::begin(volume, 7), Mount::begin(volume, 8));
    let ino = late.reserve(volume);
    late.send(volume, makes(ino, 1));
    let mut told = other.send(volume, write(ino, None));
    told.attr = Some(v1::Attr::default());
    let mtime = Some(v1::SetTime {
        to: Some(v1::set_time::To::Now(true)),
    });
    other.send(
        volume,
        Op::SetAttr(v1::SetAttr {
            ino,
            mtime,
            ..Default::default()
        }),
    );
    assert_eq!(
        late.send(volume, write(ino, Some(&told))).error(),
        FsError::None
    );
    other.send(volume, write(ino, None));
    assert_eq!(
        late.send(volume, write(ino, Some(&told))).error(),
        FsError::Changed
    );
}
