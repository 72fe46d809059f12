//! The inline data that a mirror keeps for missing segments, and the command that restores it.

use heliofs_proto::limits::{CORE_LEVEL_FAST_PATHS, CORE_LEVEL_SMALL_DATA};
use meta_core::records::{ExtentData, ExtentRecord, Record};

use super::*;

const OFFSET: u64 = 8192;
const DATA: &[u8] = b"0123456789";

/// The source has moved `DATA` to the returned segment, and the mirror has yet to replay that.
fn moved(core_level: u32) -> (World, u64) {
    let mut world = written(core_level);
    let segment = move_data(&mut world);
    (world, segment)
}

/// Both regions have `DATA` inline.
fn written(core_level: u32) -> World {
    let mut world = World::new(1);
    world.give_bucket(false);
    while world.walk() {}
    let settings = Some(v1::VolumeSettings {
        core_level,
        ..Default::default()
    });
    world.command(Op::SettingsUpdate(v1::SettingsUpdate { settings }));
    write(&mut world, OFFSET, DATA);
    world.catch_up();
    world
}

fn write(world: &mut World, offset: u64, data: &'static [u8]) {
    let (ino, length) = (world.files[0], data.len() as u64);
    let extent = v1::Extent {
        offset,
        length,
        inline_bytes: data.into(),
        ..Default::default()
    };
    world.command(Op::Commit(v1::Commit {
        segments: Vec::new(),
        files: vec![v1::FileCommit {
            ino,
            extents: vec![extent],
            ..Default::default()
        }],
    }));
}

fn move_data(world: &mut World) -> u64 {
    let id = world.segments.next().unwrap();
    move_range(world, id, 0..DATA.len() as u32);
    id
}

/// Moves a range that counts from `OFFSET` in the file, and from the start in the frame.
fn move_range(world: &mut World, id: u64, range: std::ops::Range<u32>) {
    let (ino, length) = (world.files[0], range.len() as u64);
    let head = world.source.region.head();
    let reply = world.command(Op::Relocate(v1::Relocate {
        segments: vec![v1::Segment {
            id,
            length: 2000,
            data_bytes: 100,
            ..Default::default()
        }],
        inline: vec![v1::InlineMove {
            ino,
            offset: OFFSET + u64::from(range.start),
            length,
            epoch: head.epoch.0,
            seq: head.seq,
            to_segment: id,
            to_frame_offset: range.start,
            ..Default::default()
        }],
        ..Default::default()
    }));
    assert_eq!(reply.value, length);
}

#[test]
fn nothing_is_kept_while_a_node_may_run_an_earlier_release() {
    let (mut world, _) = moved(CORE_LEVEL_FAST_PATHS);
    assert!(needed(&mut moved(CORE_LEVEL_FAST_PATHS).0).is_empty());
    world.catch_up();
    assert_eq!(world.copies().kept_inline_bytes, 0);
}

#[test]
fn kept_data_outlasts_a_quarantine_and_ends_with_the_copy() {
    let (mut world, segment) = moved(CORE_LEVEL_SMALL_DATA);
    world.catch_up();
    world.report_bad(segment);
    assert!(world.copies().kept_inline_bytes > 0);
    assert_eq!(world.mirror.digest(), world.source.region.digest());
    world.report(v1::CopyReport {
        stored: vec![segment],
        ..Default::default()
    });
    assert_eq!(world.copies().kept_inline_bytes, 0);
}

#[test]
fn kept_data_is_freed_with_its_segment_in_the_same_group_or_a_later_one() {
    for is_later in [false, true] {
        let (mut world, _) = moved(CORE_LEVEL_SMALL_DATA);
        if is_later {
            world.catch_up();
        }
        world.truncate(0);
        world.catch_up();
        assert_eq!(world.copies().kept_inline_bytes, 0);
    }
}

#[test]
fn only_ranges_that_still_refer_to_the_segment_are_restored() {
    let (mut world, segment) = moved(CORE_LEVEL_SMALL_DATA);
    world.catch_up();
    let ino = world.files[0];
    world.session = SessionId::SYSTEM.0;
    let mut restore = |range: std::ops::Range<usize>, frame_offset| {
        let record = ExtentRecord {
            length: range.len() as u64,
            seq: 0,
            data: ExtentData::Inline(DATA[range.clone()].to_vec().into()),
        };
        let extents = vec![v1::RestoredExtent {
            ino,
            offset: OFFSET + range.start as u64,
            segment,
            frame: 0,
            frame_offset,
            record: record.encode(),
        }];
        let op = v1::RestoreInline {
            extents,
            finished: Vec::new(),
            ..Default::default()
        };
        world.command(Op::RestoreInline(op)).value
    };
    assert_eq!(restore(3..6, 4), 0, "another place in the frame");
    assert_eq!(restore(3..6, 3), 3);
    assert_eq!(restore(3..6, 3), 0, "inline already");
    assert_eq!(restore(0..4, 0), 0, "partly inline");
    assert_eq!(restore(0..3, 0) + restore(6..10, 6), 7);

    world.catch_up();
    let state = &world.mirror.state;
    let page =
        state.snapshot_view(|view| query::get_extents(view, VOLUME, Ino(ino), OFFSET, 10, 10));
    let extents = page.unwrap().extents.into_iter();
    let found: Vec<u8> = extents.flat_map(|it| it.inline_bytes).collect();
    assert_eq!(found, DATA);
    assert_eq!(state.missing(VOLUME, SegmentId(segment)).unwrap(), None);
    assert_eq!(world.copies().kept_inline_bytes, 0);
}

#[test]
fn a_reload_keeps_the_data_of_the_segments_that_still_exist() {
    let (mut world, _) = moved(CORE_LEVEL_SMALL_DATA);
    world.catch_up();
    let kept = world.copies().kept_inline_bytes;
    assert!(kept > 0);
    load(&mut world.mirror, &world.source);
    assert_eq!(world.copies().kept_inline_bytes, kept);
    world.truncate(0);
    load(&mut world.mirror, &world.source);
    assert_eq!(world.copies().kept_inline_bytes, 0);
}

fn stop(world: &mut World, reload: bool) {
    world.local(local_command::Op::MirrorStop(v1::MirrorStop {
        volume: VOLUME.0,
        reason: "a test".to_owned(),
        reload,
    }));
}

/// Loads all parts of a copy, and returns the segments that its end has to wait for.
fn needed(world: &mut World) -> Vec<u64> {
    let LocalReply::Load(load) = world.mirror.local(begin()) else {
        panic!("the load does not begin")
    };
    let (parts, _) = world.source.copy();
    load_parts(&mut world.mirror, load, 0, &parts);
    let tasks = world.mirror.state.needed_before_load(VOLUME).unwrap();
    tasks.iter().map(|task| task.segment).collect()
}

#[test]
fn a_reload_needs_the_segment_that_joins_inline_data_with_later_appends() {
    let mut world = written(CORE_LEVEL_SMALL_DATA);
    write(&mut world, OFFSET + 10, b"abc");
    assert!(needed(&mut world).is_empty());
    let segment = world.segments.next().unwrap();
    move_range(&mut world, segment, 0..13);
    assert_eq!(needed(&mut world), [segment]);
    world.truncate(0);
    assert!(needed(&mut world).is_empty());
}

#[test]
fn a_reload_needs_the_segment_of_kept_data_only_if_it_discards_that_data() {
    let (mut world, segment) = moved(CORE_LEVEL_SMALL_DATA);
    world.catch_up();
    write(&mut world, OFFSET + 3, b"abc");
    assert!(needed(&mut world).is_empty());
    stop(&mut world, false);
    stop(&mut world, true);
    assert_eq!(needed(&mut world), [segment]);
}

#[test]
fn a_requested_reload_discards_kept_data_only_if_the_mirror_had_diverged() {
    for has_diverged in [false, true] {
        let (mut world, _) = moved(CORE_LEVEL_SMALL_DATA);
        world.catch_up();
        if has_diverged {
            stop(&mut world, false);
        }
        stop(&mut world, true);
        load(&mut world.mirror, &world.source);
        assert_eq!(world.copies().kept_inline_bytes == 0, has_diverged);
    }
}

#[test]
fn a_move_into_a_loaded_segment_is_kept_before_the_scan_reaches_it() {
    let (mut world, segment) = moved(CORE_LEVEL_SMALL_DATA);
    write(&mut world, OFFSET + 10, b"abc");
    load(&mut world.mirror, &world.source);
    let kept = world.copies().kept_inline_bytes;
    move_range(&mut world, segment, 10..13);
    world.catch_up();
    assert!(world.copies().kept_inline_bytes > kept);
}
