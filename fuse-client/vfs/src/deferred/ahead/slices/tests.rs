use super::super::holding::Ask;
use super::super::{Listed, Plan};
use super::*;
use crate::errno::Errno;
use crate::fixtures::{at, name};
use crate::meta_cache::pinned::Pins;
use crate::meta_cache::{Found, MetaCache};
use crate::types::{AttrChange, Caller, NewNode};

const SESSION: SessionId = SessionId(7);
const DIRECTORY: u64 = 10;
const LATENCY: Duration = Duration::from_millis(1);

fn page(names: &[(u64, &'static str)]) -> v1::DirPage {
    let entry = |(cookie, text): &(u64, &'static str)| v1::DirEntry {
        name: name(text),
        cookie: *cookie,
        ..v1::DirEntry::default()
    };
    v1::DirPage {
        entries: names.iter().map(entry).collect(),
        ..v1::DirPage::default()
    }
}

/// A mount that is creating files in a contended directory.
fn creating(now: Instant) -> Slices {
    let mut slices = Slices::default();
    slices.create_took(LATENCY);
    slices.contended(DIRECTORY, now);
    create_some(&mut slices, DIRECTORY, now);
    slices
}

fn create_some(slices: &mut Slices, ino: u64, now: Instant) {
    (0..RUN_MIN).for_each(|_| slices.create_begins(ino, now));
}

fn directory(ino: u64) -> v1::Attr {
    v1::Attr {
        ino,
        kind: FileKind::Directory as i32,
        nlink: 2,
        ..v1::Attr::default()
    }
}

/// Begins a slice of the directory, in which another mount has created `theirs`.
fn begin_slice(state: &mut State, now: Instant) {
    state.slices = creating(now);
    assert_eq!(state.wishes.ask(DIRECTORY), Ask::Begun);
    let listed = (&page(&[(3, "theirs")]), at(1));
    assert!(state.slices.add_page(DIRECTORY, listed, now));
    assert!(state.slice_begins(SESSION, (directory(DIRECTORY), None), at(1)));
    state.wishes.asked_for(DIRECTORY);
    state.reserved(SESSION, 100..200);
}

fn create(
    state: &mut State,
    text: &'static str,
    kind: FileKind,
    exclusive: bool,
) -> Plan<Result<v1::Attr, Errno>> {
    let (node, by) = (NewNode::new(kind, 0o644, 0), (Caller::default(), 1));
    state.create((DIRECTORY, &name(text)), &node, exclusive, by)
}

#[test]
fn a_slice_defers_only_plain_creates_of_names_that_never_existed() {
    let (mut state, cache) = (State::default(), MetaCache::new(100, 100));
    state.pins = Pins::of(&cache);
    begin_slice(&mut state, Instant::now());
    let made = create(&mut state, "ours", FileKind::File, false);
    assert!(matches!(made, Plan::Answered(Ok(attr)) if attr.ino == 100));
    for (text, kind, exclusive) in [
        ("theirs", FileKind::File, false),
        ("lock", FileKind::File, true),
        ("lock", FileKind::Directory, true),
    ] {
        let made = create(&mut state, text, kind, exclusive);
        assert!(matches!(made, Plan::Usual), "{text} {kind:?}");
    }

    let mut lookup = |text: &str| state.lookup(DIRECTORY, text.as_bytes());
    assert!(matches!(lookup("ours"), Plan::Answered(Some((100, _)))));
    assert!(matches!(lookup("new"), Plan::Answered(None)));
    assert!(matches!(lookup("theirs"), Plan::Usual));
    let cached = cache.lookup(DIRECTORY, b"theirs");
    assert_eq!(cached, Found::Unknown { prefetch: None });
    assert_eq!(state.listed(DIRECTORY, b"theirs", 50), None);
    let listed = state.listed(DIRECTORY, b"ours", 100);
    assert!(matches!(listed, Some((Listed::Same, Some(_)))));

    let by = (Caller::default(), 2);
    let (ours, theirs) = ((DIRECTORY, &name("ours")), (DIRECTORY, &name("theirs")));
    assert!(matches!(state.unlink(theirs, false, by), Plan::Usual));
    assert!(matches!(state.rename(ours, theirs, true, by), Plan::Usual));
    let change = AttrChange {
        mode: Some(0o700),
        ..AttrChange::default()
    };
    let changed = state.set_attr(DIRECTORY, &change, by);
    assert!(matches!(changed, Plan::Usual));
}

#[test]
fn a_sliced_directory_is_not_taken_for_empty_by_the_holder_of_its_parent() {
    let (mut state, by) = (State::default(), (Caller::default(), 1));
    state.granted(SESSION, directory(5), at(1));
    state.reserved(SESSION, DIRECTORY..DIRECTORY + 1);
    let node = NewNode::new(FileKind::Directory, 0o755, 0);
    let (from, to) = ((5, &name("shared")), (5, &name("moved")));
    let made = state.create(from, &node, true, by);
    assert!(matches!(made, Plan::Answered(Ok(attr)) if attr.ino == DIRECTORY));
    let sent = state.take(1);
    state.took_effect(&sent, at(1));
    state.dropped(DIRECTORY);

    begin_slice(&mut state, Instant::now());
    assert!(matches!(state.unlink(from, true, by), Plan::Usual));
    assert!(matches!(state.rename(from, to, false, by), Plan::Usual));
}

#[test]
fn a_slice_is_returned_when_the_creates_have_stopped() {
    let (mut state, now) = (State::default(), Instant::now());
    begin_slice(&mut state, now);
    assert!(!state.give_back_idle_slices(now + BURST_GAP));
    assert!(state.give_back_idle_slices(now + BURST_GAP * 2));
    assert_eq!(state.returning().len(), 1);
    assert!(!state.slices.is_wanted(DIRECTORY, now + BURST_GAP * 2));
}

#[test]
fn slices_go_on_while_they_save_more_time_than_they_cost() {
    let now = Instant::now();
    let rounds = |creates_per_slice: u32| {
        let mut slices = creating(now);
        (0..100).position(|_| {
            slices.asked(DIRECTORY, true, LATENCY * 30, now);
            (0..creates_per_slice).for_each(|_| slices.create_deferred());
            !slices.is_wanted(DIRECTORY, now)
        })
    };
    assert_eq!(
        (rounds(31), rounds(21), rounds(1)),
        (None, Some(10), Some(4))
    );
}

#[test]
fn slices_that_defer_one_create_each_do_not_pay_in_any_number_of_directories() {
    let now = Instant::now();
    let mut slices = creating(now);
    let paused_at = (0..1000).position(|round| {
        let ino = 100 + round % 16;
        slices.contended(ino, now);
        create_some(&mut slices, ino, now);
        slices.asked(ino, true, LATENCY / 2, now);
        slices.create_deferred();
        !slices.is_wanted(ino, now)
    });
    assert_eq!(paused_at, Some(126));
}

#[test]
fn a_program_that_renames_each_file_asks_for_no_slice() {
    let now = Instant::now();
    let mut slices = creating(now);
    for _ in 0..RUN_MIN * 2 {
        slices.proposing(&Op::Rename(v1::Rename::default()), &[DIRECTORY]);
        slices.create_begins(DIRECTORY, now);
        assert!(!slices.is_wanted(DIRECTORY, now));
    }
    create_some(&mut slices, DIRECTORY, now);
    assert!(slices.is_wanted(DIRECTORY, now));
}

#[test]
fn lookups_alone_do_not_keep_a_mount_asking() {
    let now = Instant::now();
    let mut slices = creating(now);
    for (gaps, is_wanted) in [(1, true), (2, true), (3, false)] {
        let later = now + BURST_GAP * gaps;
        assert_eq!(slices.is_wanted(DIRECTORY, later), is_wanted, "{gaps}");
        slices.asked(DIRECTORY, true, LATENCY, later);
    }
}

#[test]
fn a_mount_that_is_left_alone_stops_asking_for_slices() {
    let now = Instant::now();
    let (mut slices, later) = (creating(now), now + CONTENDED_FOR);
    slices.create_begins(DIRECTORY, later);
    assert!(!slices.is_wanted(DIRECTORY, later));
    slices.offered(DIRECTORY, later);
    assert!(slices.is_wanted(DIRECTORY, later));
}

#[test]
fn each_pause_is_longer_than_the_one_before_unless_slices_have_paid_in_between() {
    let mut now = Instant::now();
    let mut slices = creating(now);
    for (deferred, pause) in [(0, PAUSE_MIN), (0, PAUSE_MIN * 2), (PAID_AFTER, PAUSE_MIN)] {
        (0..deferred).for_each(|_| slices.create_deferred());
        for is_wanted in [true, false] {
            slices.asked(DIRECTORY, true, LATENCY * 1000, now);
            assert_eq!(slices.is_wanted(DIRECTORY, now), is_wanted);
        }
        for (later, is_wanted) in [(pause - LATENCY, false), (pause, true)] {
            slices.contended(DIRECTORY, now + later);
            slices.create_begins(DIRECTORY, now + later);
            assert_eq!(slices.is_wanted(DIRECTORY, now + later), is_wanted);
        }
        now += pause;
    }
}

#[test]
fn a_mount_that_was_denied_asks_again_when_another_one_gets_a_slice() {
    let now = Instant::now();
    let mut slices = creating(now);
    slices.asked(DIRECTORY, false, LATENCY, now);
    assert!(!slices.is_wanted(DIRECTORY, now));
    slices.offered(DIRECTORY, now);
    assert!(slices.is_wanted(DIRECTORY, now));
}

#[test]
fn a_listing_goes_on_from_its_last_page_until_the_cache_is_forgotten() {
    let (now, cache) = (Instant::now(), MetaCache::new(100, 100));
    let mut slices = creating(now);
    assert_eq!(slices.listed(DIRECTORY, cache.generation()), (0, 0));
    slices.add_page(DIRECTORY, (&page(&[(3, "a"), (9, "b")]), at(4)), now);
    assert_eq!(slices.listed(DIRECTORY, cache.generation()), (9, 4));
    // After a rename the leader starts over, and the slice may end before the last page.
    slices.add_page(DIRECTORY, (&page(&[(3, "c")]), at(6)), now);
    assert_eq!(slices.listed(DIRECTORY, cache.generation()), (3, 6));
    cache.forget_all();
    assert_eq!(slices.listed(DIRECTORY, cache.generation()), (0, 0));
}
