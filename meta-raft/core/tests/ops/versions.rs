//! A change that was answered ahead and comes late: it takes effect unless it would cover what another session has done since.

use heliofs_proto::v1::change::Op as Change;
use meta_core::limits::CORE_LEVEL_VERSIONS;

use super::*;

/// Files `old` and `new` in the root, and two sessions.
struct Scene {
    volume: Volume,
    sessions: [SessionId; 2],
    sequence: u64,
    old: u64,
    /// Up to here the first session knows everything.
    known_seq: u64,
}

impl Scene {
    fn new(core_level: u32) -> Self {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level,
            ..Default::default()
        });
        volume
            .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
            .unwrap();
        let sessions = [volume.begin_session(), volume.begin_session()];
        let [old, _] = ["old", "new"].map(|name| {
            let made = volume.run(Op::Create(v1::Create {
                parent: Ino::ROOT.0,
                name: name.into(),
                kind: FileKind::File as i32,
                ..Default::default()
            }));
            made.unwrap().attr.unwrap().ino
        });
        Self {
            volume,
            sessions,
            sequence: 0,
            old,
            known_seq: 0,
        }
    }

    fn send(&mut self, by: usize, op: Op) -> v1::Reply {
        self.sequence += 1;
        let reply = self.volume.send(self.sessions[by], self.sequence, 0, op);
        assert_eq!(reply.error(), FsError::None);
        reply
    }

    /// Whether the first session's change takes effect.
    fn takes(&mut self, op: Change) -> bool {
        let changes = vec![v1::Change {
            known_seq: Some(self.known_seq),
            op: Some(op),
            ..Default::default()
        }];
        let reply = self.send(0, Op::Batch(v1::Batch { changes, id: 0 }));
        self.volume.check();
        assert!(
            reply.applied == 1 || reply.refused() == FsError::Stale,
            "{reply:?}"
        );
        reply.applied == 1
    }

    fn write(&self) -> Op {
        let extent = v1::Extent {
            length: 1,
            inline_bytes: "x".into(),
            ..Default::default()
        };
        let file = v1::FileCommit {
            ino: self.old,
            extents: vec![extent],
            size_min: 1,
            ..Default::default()
        };
        Op::Commit(v1::Commit {
            files: vec![file],
            segments: Vec::new(),
        })
    }

    fn set(&self, what: &str) -> v1::SetAttr {
        let now = Some(v1::SetTime {
            to: Some(v1::set_time::To::Now(true)),
        });
        let mut op = v1::SetAttr {
            ino: self.old,
            ..Default::default()
        };
        match what {
            // As it was: that is a decision, too.
            "chmod" => op.mode = Some(0),
            "chown" => op.gid = Some(5),
            "touch" => op.mtime = now,
            "truncate" => op.size = Some(0),
            "read" => (op.atime, op.keep_ctime) = (now, true),
            _ => panic!("{what}"),
        }
        op
    }

    fn command(&self, what: &str) -> Op {
        match what {
            "write" => self.write(),
            "xattr" => Op::SetXattr(v1::SetXattr {
                ino: self.old,
                name: "user.a".into(),
                ..Default::default()
            }),
            _ => Op::SetAttr(self.set(what)),
        }
    }

    fn change(&self, what: &str) -> Change {
        let parent = Ino::ROOT.0;
        let rename = |name: &'static str, new_name: &'static str| {
            Change::Rename(v1::Rename {
                parent,
                name: name.into(),
                new_parent: parent,
                new_name: new_name.into(),
                ..Default::default()
            })
        };
        match what {
            "unlink" => Change::Unlink(v1::Unlink {
                parent,
                name: "old".into(),
                directory: false,
            }),
            "replace" => rename("new", "old"),
            "move" => rename("old", "away"),
            _ => Change::SetAttr(self.set(what)),
        }
    }
}

#[test]
fn it_is_refused_just_where_it_would_cover_what_others_have_done() {
    let (content, attributes) = (["write", "truncate", "touch"], ["chmod", "chown", "xattr"]);
    for (late, refused_after) in [
        ("unlink", &content[..]),
        ("replace", &content),
        ("touch", &content),
        ("chmod", &attributes),
        ("chown", &attributes),
        ("move", &[]),
        ("read", &[]),
    ] {
        for before in content.iter().chain(&attributes).chain(&["read"]) {
            // Who did it; the first session's own change on top hides nothing.
            for by in [&[0][..], &[1], &[1, 0], &[0, 1], &[1, 0, 0]] {
                let mut scene = Scene::new(CORE_LEVEL_VERSIONS);
                for by in by {
                    scene.send(*by, scene.command(before));
                }
                let covers = by.contains(&1) && refused_after.contains(before);
                let taken = scene.takes(scene.change(late));
                assert_eq!(taken, !covers, "{late} after {before} by {by:?}");
            }
        }
    }
}

#[test]
fn what_the_mount_knew_of_is_not_in_its_way() {
    let mut scene = Scene::new(CORE_LEVEL_VERSIONS);
    let written = scene.send(1, scene.write()).position.unwrap().seq;
    scene.send(0, scene.write());
    scene.known_seq = written - 1;
    assert!(!scene.takes(scene.change("unlink")));
    scene.known_seq = written;
    assert!(scene.takes(scene.change("unlink")));
}

#[test]
fn below_their_core_level_records_have_no_versions() {
    let mut scene = Scene::new(CORE_LEVEL_VERSIONS - 1);
    scene.send(1, scene.write());
    scene.send(1, scene.command("chmod"));
    let key = meta_core::keys::inode(VOLUME, Ino(scene.old));
    assert_eq!(
        scene.volume.records[&key][0], 1,
        "as earlier releases write it"
    );
    assert!(scene.takes(scene.change("unlink")));
}
