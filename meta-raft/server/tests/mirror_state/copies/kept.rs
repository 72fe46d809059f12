//! The inline data that a mirror keeps for missing segments, and the command that restores it.

use heliofs_proto::limits::{CORE_LEVEL_FAST_PATHS, CORE_LEVEL_SMALL_DATA};
use meta_core::records::{ExtentData, ExtentRecord, Record};

use super::*;

const OFFSET: u64 = 8192;
const DATA: &[u8] = b"0123456789";

/// The source has moved `DATA` to the returned segment, and the mirror has yet to replay that.
fn moved(core_level: u32) -> (World, u64) {
    let mut world = World::new(1);
    world.give_bucket(false);
    while world.walk() {}
    let settings = Some(v1::VolumeSettings {
        core_level,
        ..Default::default()
    });
    world.command(Op::SettingsUpdate(v1::SettingsUpdate { settings }));
    let (ino, length) = (world.files[0], DATA.len() as u64);
    let extent = v1::Extent {
        offset: OFFSET,
        length,
        inline_bytes: DATA.into(),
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
    let (id, head) = (world.segments.next().unwrap(), world.source.region.head());
    let reply = world.command(Op::Relocate(v1::Relocate {
        segments: vec![v1::Segment {
            id,
            length: 2000,
            data_bytes: length,
            ..Default::default()
        }],
        inline: vec![v1::InlineMove {
            ino,
            offset: OFFSET,
            length,
            epoch: head.epoch.0,
            seq: head.seq,
            to_segment: id,
            ..Default::default()
        }],
        ..Default::default()
    }));
    assert_eq!(reply.value, length);
    (world, id)
}

#[test]
fn nothing_is_kept_while_a_node_may_run_an_earlier_release() {
    let (mut world, _) = moved(CORE_LEVEL_FAST_PATHS);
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
