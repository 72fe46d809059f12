//! The objects that a mirror holds for compacted data, and the command that returns to them.

use heliofs_proto::feature::Feature;
use heliofs_proto::limits::CORE_LEVEL_VIEWS;
use meta_core::records::{ExtentData, ExtentRecord, Record};

use super::*;

/// The mirror has the returned segment, in which the source has its only file.
fn replicated(core_level: u32) -> (World, u64) {
    let mut world = World::new(1);
    let settings = Some(v1::VolumeSettings {
        core_level,
        ..Default::default()
    });
    world.command(Op::SettingsUpdate(v1::SettingsUpdate { settings }));
    world.catch_up();
    world.give_bucket(false);
    while world.walk() {}
    while world.copy() {}
    let segment = *world.ours.first().unwrap();
    (world, segment)
}

fn segment(id: u64) -> v1::Segment {
    v1::Segment {
        id,
        length: 2000 + id % 100,
        checksum: id as u32,
        data_bytes: 1000,
        ..Default::default()
    }
}

/// Moves the file into a new segment.
fn compact(world: &mut World, from: u64) -> u64 {
    let id = world.segments.next().unwrap();
    world.theirs.insert(id);
    let reply = world.command(Op::Relocate(v1::Relocate {
        segments: vec![segment(id)],
        moves: vec![v1::Move {
            ino: world.files[0],
            length: 1000,
            from_segment: from,
            to_segment: id,
            ..Default::default()
        }],
        ..Default::default()
    }));
    assert_eq!(reply.value, 1000);
    world.catch_up();
    id
}

fn is_queued(world: &World, segment: u64) -> bool {
    let state = &world.mirror.state;
    state
        .is_waiting_for_deletion(VOLUME, SegmentId(segment))
        .unwrap()
}

fn restoration(world: &World, from: u64, to: u64) -> Op {
    let record = ExtentRecord {
        length: 1000,
        seq: 0,
        data: ExtentData::Segment {
            segment: SegmentId(to),
            frame: 0,
            frame_offset: 0,
        },
    };
    Op::RestoreInline(v1::RestoreInline {
        extents: vec![v1::RestoredExtent {
            ino: world.files[0],
            segment: from,
            record: record.encode(),
            ..Default::default()
        }],
        segments: vec![segment(to)],
        ..Default::default()
    })
}

/// Promotes the mirror, and has it return from one segment to another.
fn restore_after_promotion(world: &mut World, from: u64, to: u64) -> FsError {
    world.local(local_command::Op::MirrorPromote(v1::MirrorPromote {
        volume: VOLUME.0,
        at: Some(world.mirror.head().into()),
        epoch: 1,
        ..Default::default()
    }));
    let command = v1::Command {
        volume: VOLUME.0,
        op: Some(restoration(world, from, to)),
        ..Default::default()
    };
    let item = v1::LogItem {
        time: world.time,
        item: Some(Item::Command(command)),
        ..Default::default()
    };
    match world.mirror.apply(vec![item]).pop() {
        Some(Proposed::Reply(reply)) => reply.error(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_former_object_is_held_until_its_data_is_copied_or_freed() {
    for is_copied in [true, false] {
        let (mut world, first) = replicated(Feature::FormerLocations.version());
        let second = compact(&mut world, first);
        compact(&mut world, second);
        assert!(!is_queued(&world, first));
        if is_copied {
            while world.copy() {}
        } else {
            world.truncate(0);
            world.catch_up();
        }
        assert!(is_queued(&world, first));
        assert_eq!(world.copies().kept_inline_bytes, 0);
    }
}

#[test]
fn no_object_is_held_while_a_node_may_run_an_earlier_release() {
    let (mut world, first) = replicated(CORE_LEVEL_VIEWS);
    compact(&mut world, first);
    assert!(is_queued(&world, first));
}

#[test]
fn a_promoted_mirror_returns_to_an_object_only_while_it_holds_and_has_it() {
    let (mut world, first) = replicated(Feature::FormerLocations.version());
    let second = compact(&mut world, first);
    assert_eq!(
        restore_after_promotion(&mut world, second, first),
        FsError::None
    );
    assert!(!is_queued(&world, first) && world.copies().is_complete());

    let changes: [fn(&mut World, u64); 2] = [
        |world, _| while world.copy() {},
        |world, segment| {
            world.report(v1::CopyReport {
                lost: vec![v1::LostCopy {
                    segment,
                    replace: false,
                }],
                ..Default::default()
            });
        },
    ];
    for change in changes {
        let (mut world, first) = replicated(Feature::FormerLocations.version());
        let second = compact(&mut world, first);
        change(&mut world, first);
        assert_eq!(
            restore_after_promotion(&mut world, second, first),
            FsError::Stale
        );
    }
}

#[test]
fn an_object_that_is_copied_after_its_data_has_moved_on_counts_too() {
    let (mut world, first) = replicated(Feature::FormerLocations.version());
    let second = compact(&mut world, first);
    let third = compact(&mut world, second);
    assert!(world.copy() && world.ours.contains(&second));
    assert!(!is_queued(&world, second));
    assert_eq!(
        restore_after_promotion(&mut world, third, second),
        FsError::None
    );
}

#[test]
fn another_mirror_takes_a_restored_segment_off_its_deletion_queue() {
    let (mut world, first) = replicated(Feature::FormerLocations.version());
    let second = compact(&mut world, first);
    while world.copy() {}
    assert!(is_queued(&world, first));
    let command = v1::Command {
        volume: VOLUME.0,
        op: Some(restoration(&world, second, first)),
        ..Default::default()
    };
    world.source.history.push(v1::ChangelogEntry {
        position: Some(world.mirror.head().next().into()),
        time: world.time,
        command: Some(command),
    });
    world.catch_up();
    assert!(!is_queued(&world, first) && !is_queued(&world, second));
    assert!(world.copy() && is_queued(&world, second));
}
