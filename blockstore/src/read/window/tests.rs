//! The window under sequential, strided, random and mixed reads.

use proptest::prelude::*;

use super::*;

const MIB: u64 = 1 << 20;

fn window() -> ReadAhead {
    ReadAhead::new(ReadAheadOptions::default())
}

#[test]
fn a_sequential_reader_that_waits_soon_has_the_largest_window_ahead() {
    let mut window = window();
    let mut asked = 0;
    let size = 64 * MIB;
    for offset in (0..size).step_by(128 << 10) {
        for range in window.read(offset, 128 << 10, size) {
            assert_eq!(
                range.start,
                asked.max(offset + (128 << 10)),
                "nothing twice, no gap"
            );
            asked = range.end;
        }
        window.waited(offset, true);
        if offset > 16 * MIB && asked < size {
            let ahead = asked - offset;
            assert!(
                ahead > 4 * MIB && ahead <= 9 * MIB,
                "{ahead} ahead at {offset}"
            );
        }
    }
    assert_eq!(asked, size);
}

#[test]
fn a_random_reader_gets_nothing_ahead() {
    let mut window = window();
    for offset in [
        5 * MIB,
        91 * MIB,
        17 * MIB,
        3 * MIB,
        60 * MIB,
        60 * MIB + 8192,
    ] {
        assert_eq!(window.read(offset, 4096, 100 * MIB), []);
    }
}

#[test]
fn reads_of_one_stream_may_overtake_each_other() {
    let mut window = window();
    let mut asked = 0;
    let step = 128 << 10;
    for pair in 0..40 {
        for offset in [(2 * pair + 1) * step, 2 * pair * step] {
            if pair == 0 {
                continue;
            }
            for range in window.read(offset, step, 100 * MIB) {
                asked = range.end;
            }
            window.waited(offset, true);
        }
        if pair == 0 {
            window.read(0, 2 * step, 100 * MIB);
        }
    }
    assert!(asked > 10 * MIB + 4 * MIB);
}

#[test]
fn a_jump_ends_the_stream_and_two_adjacent_reads_begin_one() {
    let mut window = window();
    assert_eq!(window.read(0, 4096, 100 * MIB).len(), 1);
    assert_eq!(window.read(50 * MIB, 4096, 100 * MIB), []);
    let ahead = window.read(50 * MIB + 4096, 4096, 100 * MIB);
    let from = 50 * MIB + 8192;
    assert_eq!(ahead.len(), 1);
    assert_eq!(ahead[0], from..from + (128 << 10));
}

#[test]
fn a_strided_reader_gets_its_next_steps_and_nothing_twice() {
    for (step, begin) in [(3 * MIB as i64, 0), (-2 * MIB as i64, 90 * MIB as i64)] {
        let (mut window, mut asked, size) = (window(), Vec::new(), 92 * MIB);
        let mut last = 0;
        for n in 0..24 {
            let at = (begin + n * step) as u64;
            // A read of 192 KiB, as the kernel hands it over: in two.
            for (offset, length) in [(at, 128 << 10), (at + (128 << 10), 64 << 10)] {
                let ahead = window.read(offset, length, size);
                if n >= 3 {
                    assert!(asked.contains(&(at..at + (192 << 10))), "step {n}");
                    assert!(ahead.iter().all(|range| !asked.contains(range)), "step {n}");
                    last = ahead.len().max(last);
                }
                asked.extend(ahead);
            }
        }
        assert!(last > 1 && asked.len() < 80, "{last}, {}", asked.len());
        // Two unequal jumps end it.
        assert_eq!(window.read(91 * MIB, 4096, size), []);
        assert_eq!(window.read(50 * MIB, 4096, size), []);
    }
}

#[test]
fn a_smaller_limit_holds_at_once() {
    let mut window = window();
    for offset in (0..32 * MIB).step_by(1 << 20) {
        window.read(offset, MIB, 100 * MIB);
    }
    window.limit(MIB);
    let ahead: u64 = (32..40)
        .flat_map(|n| window.read(n * MIB, MIB, 100 * MIB))
        .map(|range| range.end - range.start)
        .sum();
    assert!(ahead <= 8 * MIB, "{ahead}");
}

fn wide() -> ReadAhead {
    ReadAhead::new(ReadAheadOptions {
        bytes_max: 128 * MIB,
        ..ReadAheadOptions::default()
    })
}

const SIZE: u64 = 1 << 40;

/// Reads `run` in requests of `step` bytes without waiting. Returns what was requested ahead.
fn read_run(window: &mut ReadAhead, run: Range<u64>, step: u64) -> Vec<Range<u64>> {
    let offsets = run.step_by(step as usize);
    offsets.flat_map(|at| window.read(at, step, SIZE)).collect()
}

fn bytes(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// Offsets that are far apart and keep no stride.
fn scattered() -> impl Iterator<Item = u64> {
    (1..).map(|n: u64| (n * n * 7919 % 4001 + 1) * 200 * MIB)
}

#[test]
fn the_window_grows_only_while_the_reader_waits_and_shrinks_when_it_no_longer_does() {
    let (mut window, mut asked) = (wide(), 0);
    let mut ahead_after = |run: Range<u64>, waits: bool| {
        for at in run.clone().map(|n| n * MIB) {
            asked = window.read(at, MIB, SIZE).last().map_or(asked, |it| it.end);
            if waits {
                window.waited(at, true);
            }
        }
        (asked - run.end * MIB) / MIB
    };
    assert_eq!(ahead_after(0..100, false), 4);
    assert!(ahead_after(100..200, true) > 100);
    assert_eq!(ahead_after(200..1400, false), 4);
}

#[test]
fn the_window_shrinks_when_prefetched_data_is_evicted_before_it_is_read() {
    let (mut window, mut asked) = (wide(), 0);
    for n in 0..600 {
        let ahead = window.read(n * MIB, MIB, SIZE);
        asked = ahead.last().map_or(asked, |range| range.end);
        window.waited(n * MIB, n < 200);
    }
    assert!(asked <= 604 * MIB, "{}", asked / MIB);
}

#[test]
fn a_reader_that_stops_early_wastes_a_bounded_multiple_of_what_it_read() {
    for length in [MIB / 8, MIB, 3 * MIB, 20 * MIB] {
        let (mut window, mut asked) = (wide(), 0);
        for at in (0..length).step_by(128 << 10) {
            let ahead = window.read(at, 128 << 10, SIZE);
            asked = ahead.last().map_or(asked, |range| range.end);
            window.waited(at, true);
        }
        assert!(asked <= 5 * length, "{asked} for {length}");
    }
}

#[test]
fn a_run_as_long_as_the_previous_ones_is_requested_at_its_first_read_and_no_further() {
    for (length, step) in [(MIB, MIB / 8), (5 * MIB, MIB), (24 * MIB, MIB / 4)] {
        let mut window = wide();
        for (n, start) in scattered().take(12).enumerate() {
            let first = window.read(start, step, SIZE);
            let later = read_run(&mut window, start + step..start + length, step);
            if n >= 2 {
                assert_eq!((bytes(&first), bytes(&later)), (length - step, 0));
            }
        }
    }
}

#[test]
fn runs_whose_end_is_touched_before_their_middle_are_predicted_too() {
    let mut window = wide();
    let lengths = [9, 9, 9, 9, 7, 9, 12, 9, 9].map(|n| n * MIB);
    for (n, (start, length)) in scattered().zip(lengths).enumerate() {
        let last = start + length - MIB;
        let first = window.read(start, MIB, SIZE);
        let at_end = window.read(last, MIB, SIZE);
        read_run(&mut window, start + MIB..last, MIB);
        if n >= 2 {
            assert_eq!((bytes(&first), bytes(&at_end)), (8 * MIB, 0), "run {n}");
        }
    }
}

#[test]
fn a_run_whose_end_is_touched_first_does_not_spoil_the_prediction() {
    let mut window = wide();
    for (n, start) in scattered().take(20).enumerate() {
        let last = start + 8 * MIB;
        window.read(last, MIB, SIZE);
        let first = window.read(start, MIB, SIZE);
        read_run(&mut window, start + MIB..last, MIB);
        assert!(n < 4 || bytes(&first) == 8 * MIB, "run {n}");
    }
}

#[test]
fn a_second_pass_over_a_file_gets_read_ahead_again() {
    let mut window = wide();
    read_run(&mut window, 0..64 * MIB, MIB);
    assert!(bytes(&read_run(&mut window, 0..32 * MIB, MIB)) >= 30 * MIB);
}

#[test]
fn two_short_reads_end_the_prediction_of_long_runs() {
    let (mut window, mut starts) = (wide(), scattered());
    for start in starts.by_ref().take(6) {
        read_run(&mut window, start..start + 16 * MIB, MIB);
    }
    let wasted = starts
        .take(50)
        .map(|at| bytes(&window.read(at, 4096, SIZE)));
    assert_eq!(wasted.filter(|bytes| *bytes > 0).count(), 2);
}

#[test]
fn random_reads_of_one_length_get_nothing_ahead() {
    for length in [4096, 128 << 10, MIB, 8 * MIB] {
        let mut window = wide();
        for at in scattered().take(200) {
            assert_eq!(window.read(at, length, SIZE), []);
        }
    }
}

#[test]
fn threads_that_share_a_handle_each_get_a_window() {
    let mut window = wide();
    let starts: Vec<u64> = scattered().take(8).collect();
    let mut asked: Vec<Range<u64>> = Vec::new();
    for n in 0..40 {
        for at in starts.iter().map(|start| start + n * MIB) {
            assert!(n < 4 || asked.iter().any(|range| range.contains(&at)));
            asked.extend(window.read(at, MIB, SIZE));
        }
    }
}

#[test]
fn a_range_that_was_not_accepted_is_requested_again() {
    let mut window = wide();
    window.read(0, MIB, SIZE);
    window.retract(3 * MIB);
    assert_eq!(window.read(MIB, MIB, SIZE)[0].start, 3 * MIB);
}

proptest! {
    #[test]
    fn what_is_asked_for_lies_behind_the_read_and_within_bounds(
        reads in prop::collection::vec((0u64..20 * MIB, 0u64..2 * MIB, 0u64..20 * MIB), 1..60)
    ) {
        let mut window = window();
        for (offset, length, size) in reads {
            let ahead = window.read(offset, length, size);
            for range in &ahead {
                prop_assert!(range.start < range.end && range.end <= size);
            }
            let bytes: u64 = ahead.iter().map(|range| range.end - range.start).sum();
            prop_assert!(bytes <= ReadAheadOptions::default().bytes_max);
        }
    }
}
