//! Feature version 18: the volume's time is set back after a clock was ahead.

use heliofs_proto::feature::Feature;
use heliofs_proto::v1::retain::Change;
use meta_core::query;

use super::*;

const NOW: i64 = 1_800_000_000_000_000_000;
const DAY: i64 = 86_400_000_000_000;

fn retain(change: Change) -> Op {
    let change = Some(change);
    Op::Retain(v1::Retain { change })
}

/// A volume whose last change was stamped 30 days ahead, with the right clock again.
fn after_a_wrong_clock() -> (Volume, SessionId, u64) {
    let mut volume = Volume::new();
    let settings = Some(v1::VolumeSettings {
        core_level: Feature::TimeCorrections.version(),
        ..v1::VolumeSettings::default()
    });
    volume
        .run(Op::SettingsUpdate(v1::SettingsUpdate { settings }))
        .unwrap();
    volume
        .run(retain(Change::Backup(v1::BackupSettings::default())))
        .unwrap();
    let session = volume.begin_session();
    volume.time = NOW + 30 * DAY;
    let file = ino(&volume.run(create(ROOT, "file")).unwrap());
    volume.time = NOW;
    (volume, session, file)
}

#[test]
fn only_the_leader_sets_the_time_back_and_the_backup_learns_of_it() {
    let (mut volume, session, _) = after_a_wrong_clock();
    let correct = || retain(Change::CorrectClock(true));
    assert_eq!(
        volume.send(session, 1, 0, correct()).error(),
        FsError::NotPermitted
    );
    let wrong = volume.run(create(ROOT, "wrong")).unwrap();
    assert!(wrong.attr.unwrap().ctime > NOW + DAY);
    volume.run(correct()).unwrap();
    let corrected = volume.time;
    let right = volume.run(create(ROOT, "right")).unwrap();
    assert_eq!(right.attr.unwrap().ctime, volume.time);
    let retention = query::retention(&volume.records, VOLUME).unwrap();
    let time_of = |it: &v1::Reply| {
        retention.corrected_time(it.position.unwrap().into(), it.attr.unwrap().ctime)
    };
    assert_eq!([time_of(&wrong), time_of(&right)], [corrected, volume.time]);
    volume.check();
}

#[test]
fn a_write_replaces_times_of_the_wrong_clock() {
    let (mut volume, session, ino) = after_a_wrong_clock();
    volume.run(retain(Change::CorrectClock(true))).unwrap();
    let files = vec![v1::FileCommit {
        ino,
        size_min: 1,
        ..v1::FileCommit::default()
    }];
    let commit = v1::Commit {
        files,
        ..v1::Commit::default()
    };
    let attr = volume.send(session, 1, 0, Op::Commit(commit)).files[0]
        .attr
        .unwrap();
    assert_eq!([attr.mtime, attr.ctime], [volume.time; 2]);
}

#[test]
fn an_image_from_after_a_correction_does_not_use_segment_ids_again() {
    let (mut volume, session, _) = after_a_wrong_clock();
    let allocate = |volume: &mut Volume, sequence| {
        let count = heliofs_proto::limits::SEGMENTS_PER_BLOCK as u32;
        let op = Op::SegmentsAllocate(v1::SegmentsAllocate { count });
        volume.send(session, sequence, 0, op).value
    };
    allocate(&mut volume, 1);
    volume.run(retain(Change::CorrectClock(true))).unwrap();
    let image = volume.records.clone();
    let forgotten = allocate(&mut volume, 2);
    (volume.records, volume.time) = (image, NOW + DAY);
    assert!(allocate(&mut volume, 2) > forgotten);
}
