//! Feature version 18: a change that needs ownership does not follow a change of the owner.

use heliofs_proto::feature::Feature;

use super::*;

#[test]
fn a_change_as_the_owner_is_rejected_once_the_file_has_another() {
    let checks = Feature::OwnerChecks.version();
    for (core_level, expected) in [(checks - 1, None), (checks, Some(FsError::NotPermitted))] {
        let mut volume = Volume::new();
        let settings = Some(v1::VolumeSettings {
            core_level,
            ..v1::VolumeSettings::default()
        });
        let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
        volume.run(update).unwrap();
        let ino = ino(&volume.run(create(ROOT, "file")).unwrap());
        let (name, as_owner) = (Bytes::from("user.name"), true);
        let changes = [
            Op::SetAttr(v1::SetAttr {
                ino,
                mode: Some(0o4777),
                as_owner,
                ..Default::default()
            }),
            Op::SetXattr(v1::SetXattr {
                ino,
                name: name.clone(),
                as_owner,
                ..Default::default()
            }),
            Op::RemoveXattr(v1::RemoveXattr {
                ino,
                name,
                as_owner,
            }),
        ];
        for change in changes.clone() {
            volume.run(change).unwrap();
        }
        let chown = v1::SetAttr {
            ino,
            uid: Some(7),
            ..Default::default()
        };
        volume.run(Op::SetAttr(chown)).unwrap();
        for change in changes {
            assert_eq!(volume.run(change).err(), expected);
        }
    }
}

#[test]
fn the_trash_begins_in_a_full_volume_and_stays_with_root() {
    let mut volume = Volume::new();
    let settings = Some(v1::VolumeSettings {
        core_level: Feature::LastingTrash.version(),
        trash_days: 7,
        inodes_max: 3,
        ..v1::VolumeSettings::default()
    });
    let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
    volume.run(update).unwrap();
    let other = volume.run(make(ROOT, "other", FileKind::Directory));
    volume.run(create(ROOT, "file")).unwrap();
    let unlink = v1::Unlink {
        parent: ROOT,
        name: "file".into(),
        directory: false,
    };
    volume.run(Op::Unlink(unlink)).unwrap();
    let trash = meta_core::query::lookup(&volume.records, VOLUME, Ino(ROOT), b".trash");
    let mut chown = |ino| {
        let chown = v1::SetAttr {
            ino,
            uid: Some(7),
            ..Default::default()
        };
        volume.run(Op::SetAttr(chown)).err()
    };
    assert_eq!(chown(trash.unwrap().ino), Some(FsError::NotPermitted));
    assert_eq!(chown(ino(&other.unwrap())), None);
}

#[test]
fn an_owner_sets_setgid_only_for_the_group_that_the_mount_has_checked() {
    let mut volume = Volume::new();
    let settings = Some(v1::VolumeSettings {
        core_level: Feature::OwnerChecks.version(),
        ..v1::VolumeSettings::default()
    });
    let update = Op::SettingsUpdate(v1::SettingsUpdate { settings });
    volume.run(update).unwrap();
    let ino = ino(&volume.run(create(ROOT, "file")).unwrap());
    let mut change = |mode, gid| {
        let op = v1::SetAttr {
            ino,
            mode,
            gid,
            as_owner: true,
            ..Default::default()
        };
        volume.run(Op::SetAttr(op)).unwrap().attr.unwrap().mode
    };
    assert_eq!(change(Some(0o2755), None), 0o2755);
    change(None, Some(42));
    assert_eq!(change(Some(0o2755), None), 0o755);
}
