//! What a session holds is nobody else's to change, until the hold is over.

use meta_core::claims::{self, Kind};
use meta_core::limits::CORE_LEVEL_MOUNTS;
use meta_core::query;

use super::*;

/// A directory with a file, a holder and another session.
struct Scene {
    volume: Volume,
    sessions: [SessionId; 2],
    sequence: u64,
    directory: u64,
    file: u64,
}

impl Scene {
    fn new() -> Self {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level: CORE_LEVEL_MOUNTS,
            ..Default::default()
        });
        volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
        let mut made = |op| volume.run(op).unwrap().attr.unwrap().ino;
        let directory = made(make(Ino::ROOT.0, "directory", FileKind::Directory));
        let file = made(create(directory, "file"));
        let sessions = [volume.begin_session(), volume.begin_session()];
        Self {
            volume,
            sessions,
            sequence: 0,
            directory,
            file,
        }
    }

    fn hold(&mut self, by: usize, ino: u64) -> Option<v1::Grant> {
        let (session, inos) = (self.sessions[by].0, vec![ino]);
        let reply = self
            .volume
            .run(Op::Hold(v1::Hold {
                session,
                inos,
                ..v1::Hold::default()
            }))
            .unwrap();
        let number = reply.position.unwrap().seq;
        (reply.holds == [ino]).then_some(v1::Grant {
            ino,
            session,
            number,
        })
    }

    fn end(&mut self, hold: v1::Grant) {
        self.volume
            .run(Op::Yielded(v1::Yield {
                grants: vec![hold],
                ..Default::default()
            }))
            .unwrap();
    }

    fn send(&mut self, by: usize, op: Op) -> v1::Reply {
        self.sequence += 1;
        let reply = self.volume.send(self.sessions[by], self.sequence, 0, op);
        self.volume.check();
        reply
    }

    fn chmod(&self) -> Op {
        Op::SetAttr(v1::SetAttr {
            ino: self.file,
            mode: Some(0),
            ..Default::default()
        })
    }

    fn unlink(&self, name: &'static str) -> v1::Unlink {
        v1::Unlink {
            parent: self.directory,
            name: name.into(),
            directory: false,
        }
    }
}

#[test]
fn others_commands_are_refused_whatever_would_come_of_them_and_the_holders_are_not() {
    let mut scene = Scene::new();
    let hold = scene.hold(0, scene.directory).unwrap();
    let late = v1::Change {
        op: Some(v1::change::Op::Unlink(scene.unlink("missing"))),
        ..Default::default()
    };
    let removal = v1::Unlink {
        parent: Ino::ROOT.0,
        name: "directory".into(),
        directory: true,
    };
    for op in [
        create(scene.directory, "new"),
        Op::Unlink(scene.unlink("missing")),
        Op::Unlink(removal),
        Op::Batch(v1::Batch {
            changes: vec![late],
            id: 1,
        }),
        // By its number.
        scene.chmod(),
    ] {
        let refused = scene.send(1, op.clone());
        assert_eq!(
            (refused.error(), refused.held),
            (FsError::Busy, vec![hold]),
            "{op:?}"
        );
        assert_eq!(scene.send(0, op).held, []);
    }
    assert_eq!(
        [scene.directory, scene.file].map(|ino| scene.hold(1, ino)),
        [None; 2]
    );
}

#[test]
fn an_object_waits_for_each_held_directory_on_its_way() {
    let mut scene = Scene::new();
    scene.volume.run(mkdir(scene.directory, "sub")).unwrap();
    let hold = scene.hold(0, scene.directory).unwrap();
    for (path, remove) in [
        ("directory/missing", true),
        ("directory/sub/new", false),
        ("directory/file/new", false),
    ] {
        let put = v1::Put {
            directory: Ino::ROOT.0,
            path: path.split('/').map(Bytes::from).collect(),
            kind: FileKind::File as i32,
            remove,
            ..Default::default()
        };
        assert_eq!(scene.send(1, Op::Put(put)).held, [hold], "{path}");
    }
}

/// A session that is limited to a directory could not even wait for one above it.
#[test]
fn a_move_of_a_directory_waits_for_none_above_its_two_parents() {
    let mut scene = Scene::new();
    let mut made = |parent, name| ino(&scene.volume.run(mkdir(parent, name)).unwrap());
    let top = made(scene.directory, "top");
    let (moved, target) = (made(top, "moved"), made(top, "target"));
    made(moved, "inner");
    scene.hold(0, scene.directory).unwrap();
    let reply = scene.send(1, rename(top, "moved", target, "moved"));
    assert_eq!(reply.error(), FsError::None);
}

#[test]
fn a_file_that_is_held_itself_is_not_covered() {
    let mut scene = Scene::new();
    let hold = scene.hold(1, scene.file).unwrap();
    scene.hold(0, scene.directory).unwrap();
    assert_eq!(scene.send(1, scene.chmod()).error(), FsError::None);
    assert_eq!(scene.send(0, Op::Unlink(scene.unlink("file"))).held, [hold]);
}

#[test]
fn a_hold_ends_by_itself_with_all_of_its_session_with_that_or_with_its_epoch() {
    let ends: [fn(&mut Scene, v1::Grant); 4] = [
        Scene::end,
        |scene, hold| scene.end(v1::Grant { ino: 0, ..hold }),
        |scene, hold| {
            let end = v1::SessionEnd {
                session: hold.session,
                ..Default::default()
            };
            scene.volume.run(Op::SessionEnd(end)).unwrap();
        },
        |scene, _| {
            let begin = v1::EpochBegin {
                epoch: 1,
                ..Default::default()
            };
            scene.volume.run(Op::EpochBegin(begin)).unwrap();
        },
    ];
    for end in ends {
        let mut scene = Scene::new();
        let earlier = scene.hold(0, scene.file).unwrap();
        let hold = scene.hold(0, scene.file).unwrap();
        scene.end(earlier);
        scene.end(v1::Grant { ino: 0, ..earlier });
        let found = |scene: &Scene| query::holds(&scene.volume.records, VOLUME, Ino(scene.file));
        assert_eq!(found(&scene).unwrap(), [Some(hold), None]);
        end(&mut scene, hold);
        assert_eq!(found(&scene).unwrap(), [None; 2]);
        assert_eq!(scene.send(1, scene.chmod()).error(), FsError::None);
    }
}

#[test]
fn the_refusal_is_final_just_for_who_asks_again_under_another_sequence() {
    for asks_again in [true, false] {
        let mut scene = Scene::new();
        let hold = scene.hold(0, scene.file).unwrap();
        let command = v1::Command {
            volume: VOLUME.0,
            session: scene.sessions[1].0,
            sequence: 1,
            asks_again,
            op: Some(scene.chmod()),
            ..Default::default()
        };
        assert_eq!(scene.volume.apply(&command).reply.held, [hold]);
        scene.end(hold);
        let again = scene.volume.apply(&command).reply;
        assert_eq!(again.error() == FsError::Busy, asks_again);
    }
}

#[test]
fn what_is_made_is_held_if_that_is_asked_for() {
    let mut scene = Scene::new();
    for (name, kind, hold, is_held) in [
        ("a", FileKind::File, true, true),
        ("a", FileKind::File, true, false),
        ("b", FileKind::File, false, false),
        ("c", FileKind::Directory, true, true),
        ("d", FileKind::Fifo, true, false),
    ] {
        let (parent, name, kind) = (Ino::ROOT.0, name.into(), kind as i32);
        let made = scene.send(
            0,
            Op::Create(v1::Create {
                parent,
                name,
                kind,
                hold,
                ..Default::default()
            }),
        );
        assert_eq!(made.holds == [made.attr.unwrap().ino], is_held, "{made:?}");
    }
    assert_eq!(scene.hold(0, Ino::ROOT.0), None);
}

#[test]
fn delegations_and_claims_are_indexed_from_their_feature_version_until_their_end() {
    let mut scene = Scene::new();
    let (session, file, directory) = (scene.sessions[0].0, scene.file, scene.directory);
    let listed = |scene: &Scene, kind| -> Vec<u64> {
        let all = claims::list(&scene.volume.records, VOLUME, kind, None, None, 10).unwrap();
        all.iter().map(|claim| claim.ino).collect()
    };
    let fact = Some(v1::session_note::Fact::Claim(file));
    let claim = Op::Yielded(v1::Yield {
        notes: vec![v1::SessionNote { session, fact }],
        ..Default::default()
    });
    scene.hold(0, file).unwrap();
    scene.volume.run(claim.clone()).unwrap();
    assert!(!scene.volume.records.keys().any(|key| claims::is_key(key)));

    let settings = Some(v1::VolumeSettings {
        core_level: claims::CORE_LEVEL,
        ..Default::default()
    });
    scene
        .volume
        .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .unwrap();
    let hold = scene.hold(0, file).unwrap();
    scene.hold(0, directory).unwrap();
    scene.volume.run(claim).unwrap();
    assert_eq!(listed(&scene, Kind::Delegation), [directory, file]);
    assert_eq!(listed(&scene, Kind::Lock), [file]);
    scene.end(hold);
    assert_eq!(listed(&scene, Kind::Delegation), [directory]);
    let sessions = query::sessions(&scene.volume.records, VOLUME, SessionId::SYSTEM, 10).unwrap();
    assert_eq!(sessions.last().unwrap().0, scene.sessions[1]);
    scene.volume.check();

    let end = v1::SessionEnd {
        session,
        ..Default::default()
    };
    assert!(scene.volume.run(Op::SessionEnd(end)).unwrap().done);
    assert!(!scene.volume.records.keys().any(|key| claims::is_key(key)));
}
