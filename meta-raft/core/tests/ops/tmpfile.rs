//! Files that are created without a name.

use super::*;
use meta_core::limits::{CORE_LEVEL_SAFE_CLOSE, EXTENTS_PER_STEP};

fn volume(core_level: u32) -> Volume {
    let mut volume = Volume::new();
    let settings = Some(v1::VolumeSettings {
        core_level,
        ..v1::VolumeSettings::default()
    });
    volume
        .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .unwrap();
    volume
}

fn unnamed(kind: FileKind, exclusive: bool) -> Op {
    Op::Create(v1::Create {
        parent: ROOT,
        kind: kind as i32,
        unnamed: true,
        exclusive,
        ..v1::Create::default()
    })
}

#[test]
fn only_regular_files_of_a_recent_volume_can_be_unnamed() {
    let mut old = volume(CORE_LEVEL_SAFE_CLOSE - 1);
    assert_eq!(
        old.run(unnamed(FileKind::File, false)),
        Err(FsError::Invalid)
    );
    let mut new = volume(CORE_LEVEL_SAFE_CLOSE);
    assert_eq!(
        new.run(unnamed(FileKind::Directory, false)),
        Err(FsError::Invalid)
    );
}

#[test]
fn an_orphan_can_be_linked_only_once_and_only_without_o_excl() {
    let mut volume = volume(CORE_LEVEL_SAFE_CLOSE);
    let exclusive = ino(&volume.run(unnamed(FileKind::File, true)).unwrap());
    assert_eq!(
        volume.run(link(exclusive, ROOT, "a")),
        Err(FsError::NotFound)
    );
    let ino = ino(&volume.run(unnamed(FileKind::File, false)).unwrap());
    volume.check();
    volume.run(link(ino, ROOT, "a")).unwrap();
    volume.check();
    assert_eq!(
        volume.run(Op::Reap(v1::Reap { ino })),
        Err(FsError::Invalid)
    );
    volume.run(unlink(ROOT, "a", false)).unwrap();
    assert_eq!(volume.run(link(ino, ROOT, "a")), Err(FsError::NotFound));
}

#[test]
fn a_partly_reaped_file_cannot_be_linked() {
    let mut volume = volume(CORE_LEVEL_SAFE_CLOSE);
    let ino = ino(&volume.run(unnamed(FileKind::File, false)).unwrap());
    for n in 0..=EXTENTS_PER_STEP {
        volume
            .run(set_xattr(ino, format!("user.{n}"), "x"))
            .unwrap();
    }
    assert!(!volume.run(Op::Reap(v1::Reap { ino })).unwrap().done);
    assert_eq!(volume.run(link(ino, ROOT, "a")), Err(FsError::NotFound));
}
