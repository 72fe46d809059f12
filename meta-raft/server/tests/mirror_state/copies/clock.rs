//! The deletion queue after a clock was ahead.

use super::*;

#[test]
fn an_object_that_was_freed_in_the_future_waits_from_the_next_record_of_the_clock() {
    let mut world = World::new(1);
    world.time = 720 * HOUR;
    world.write(0);
    let region = &mut world.source.region;
    let due = |region: &Region, hour: i64| {
        let before = UnixNanos(hour * HOUR);
        region.state.deletions(VOLUME, None, before, 9).unwrap()
    };
    assert_eq!(due(region, 2), []);
    let op = Some(local_command::Op::RecordClock(Default::default()));
    let record = v1::LogItem {
        time: HOUR,
        ..stamped(Item::Local(v1::LocalCommand { op }))
    };
    region.apply(vec![record.clone(), record]);
    assert_eq!([1, 2, 999].map(|hour| due(region, hour).len()), [0, 1, 1]);
    let done = v1::DeletionsDone {
        volume: VOLUME.0,
        segments: vec![due(region, 2)[0].0],
    };
    region.local(local_command::Op::DeletionsDone(done));
    assert_eq!(due(region, 999), []);
    assert_eq!(region.state.deletions_waiting(VOLUME), 0);
}
