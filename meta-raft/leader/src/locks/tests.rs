//! Examples from fcntl(2) and flock(2), and a comparison with a model that keeps one lock state per byte and owner.

use heliofs_proto::v1::LockKind::{Read, Unlock, Write};
use proptest::prelude::*;

use super::Verdict::{Conflict, Deadlock, Granted, Invalid, Waits};
use super::*;

pub(crate) const INO: u64 = 7;

fn lock(owner: u64, kind: LockKind, start: u64, end: u64) -> v1::Lock {
    v1::Lock {
        ino: INO,
        owner,
        kind: kind as i32,
        start,
        end,
        flock: false,
        wait: false,
        pid: owner as u32,
    }
}

pub(crate) fn waiting(lock: v1::Lock) -> v1::Lock {
    v1::Lock { wait: true, ..lock }
}

pub(crate) fn flock(owner: u64, kind: LockKind) -> v1::Lock {
    v1::Lock {
        flock: true,
        ..lock(owner, kind, 0, u64::MAX)
    }
}

pub(crate) fn ticket(session: u64, request: u64) -> Ticket {
    Ticket { session, request }
}

impl LockTable {
    #[track_caller]
    fn answers(&mut self, ticket: Ticket, lock: v1::Lock, expected: Verdict) {
        assert_eq!(self.request(ticket, &lock).0, expected);
    }
}

fn conflict_of(verdict: Verdict) -> (u64, i32, u64, u64) {
    match verdict {
        Conflict(lock) => (lock.owner, lock.kind, lock.start, lock.end),
        other => panic!("{other:?} is not a conflict"),
    }
}

#[test]
fn unlocking_the_middle_splits_and_relocking_it_merges() {
    let mut table = LockTable::default();
    table.answers(ticket(1, 1), lock(1, Write, 0, 99), Granted);
    table.answers(ticket(1, 2), lock(1, Unlock, 40, 59), Granted);
    assert_eq!(table.held(1), 2);
    table.answers(ticket(2, 1), lock(1, Read, 40, 59), Granted);
    let (refused, _) = table.request(ticket(2, 2), &lock(1, Read, 59, 60));
    assert_eq!(conflict_of(refused), (1, Write as i32, 60, 99));
    table.request(ticket(2, 3), &lock(1, Unlock, 0, u64::MAX));
    table.answers(ticket(1, 3), lock(1, Write, 40, 59), Granted);
    assert_eq!(table.held(1), 1);
    // A part of another kind stays apart.
    table.answers(ticket(1, 4), lock(1, Read, 10, 19), Granted);
    assert_eq!(table.held(1), 3);
    let met = table.test(2, &lock(9, Write, 15, 15)).unwrap();
    assert_eq!((met.kind, met.start, met.end), (Read as i32, 10, 19));
}

#[test]
fn a_range_that_reaches_the_end_of_the_file_does_not_overflow() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 10, u64::MAX));
    table.request(ticket(1, 2), &lock(1, Write, 0, 9));
    assert_eq!(table.held(1), 1);
    table.request(ticket(1, 3), &lock(1, Unlock, u64::MAX, u64::MAX));
    assert!(table.test(2, &lock(2, Write, u64::MAX, u64::MAX)).is_none());
    let last_two = lock(2, Write, u64::MAX - 1, u64::MAX);
    assert!(table.test(2, &last_two).is_some());
    table.answers(ticket(1, 4), lock(1, Write, 5, 4), Invalid);
    let unknown = v1::Lock {
        kind: 77,
        ..lock(1, Write, 0, 1)
    };
    table.answers(ticket(1, 5), unknown, Invalid);
}

#[test]
fn waiters_are_granted_in_order_and_a_cancelled_one_is_not() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 0, 9));
    for session in 2..=4 {
        table.answers(ticket(session, 1), waiting(lock(1, Write, 0, 9)), Waits);
    }
    assert!(table.cancel(ticket(2, 1)));
    assert!(!table.cancel(ticket(2, 1)));
    let (_, granted) = table.request(ticket(1, 2), &lock(1, Unlock, 0, 9));
    assert_eq!(granted, [ticket(3, 1)]);
    assert_eq!(table.end_session(3), [ticket(4, 1)]);
    assert_eq!(table.end_session(4), []);
    assert!(table.inodes.is_empty() && table.by_session.is_empty());
}

#[test]
fn open_file_descriptions_of_one_process_may_wait_for_each_other() {
    let mut table = LockTable::default();
    let byte = |owner, at| v1::Lock {
        pid: 9,
        ..lock(owner, Write, at, at)
    };
    table.request(ticket(1, 1), &byte(1, 0));
    table.request(ticket(1, 2), &byte(2, 1));
    table.answers(ticket(1, 3), waiting(byte(1, 1)), Waits);
    table.answers(ticket(1, 4), waiting(byte(2, 0)), Waits);
}

#[test]
fn two_owners_that_wait_for_each_other_are_a_deadlock() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 0, 0));
    table.request(ticket(2, 1), &lock(1, Write, 1, 1));
    table.request(ticket(3, 1), &lock(1, Write, 2, 2));
    table.answers(ticket(1, 2), waiting(lock(1, Write, 1, 1)), Waits);
    table.answers(ticket(2, 2), waiting(lock(1, Write, 2, 2)), Waits);
    table.answers(ticket(3, 2), waiting(lock(1, Write, 0, 0)), Deadlock);
    // The refused owner keeps what it had; once it lets go, the others move on.
    let (_, granted) = table.request(ticket(3, 3), &lock(1, Unlock, 0, 9));
    assert_eq!(granted, [ticket(2, 2)]);
}

#[test]
fn flock_upgrades_downgrades_and_ignores_fcntl_locks() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 0, u64::MAX));
    table.answers(ticket(2, 1), flock(1, Read), Granted);
    table.answers(ticket(3, 1), flock(1, Read), Granted);
    let upgrade = waiting(flock(1, Write));
    table.answers(ticket(2, 2), upgrade, Waits);
    // While it waits it holds nothing: the other may upgrade, and when it goes down again both read.
    table.answers(ticket(3, 2), flock(1, Write), Granted);
    let (_, granted) = table.request(ticket(3, 3), &flock(1, Read));
    assert_eq!(granted, []);
    let holder = Owner {
        session: 3,
        owner: 1,
    };
    assert_eq!(table.release_owner(INO, holder, true), [ticket(2, 2)]);
    let (refused, _) = table.request(ticket(3, 4), &flock(1, Read));
    assert!(matches!(refused, Conflict(_)));
    let (_, granted) = table.request(ticket(2, 3), &flock(1, Read));
    assert_eq!(granted, []);
    table.answers(ticket(3, 5), flock(1, Read), Granted);
}

#[test]
fn a_lost_stream_takes_its_waits_but_not_its_locks() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 0, 0));
    table.request(ticket(2, 1), &lock(1, Write, 5, 5));
    table.request(ticket(2, 2), &waiting(lock(1, Write, 0, 0)));
    table.forget_waits(2);
    let (_, granted) = table.request(ticket(1, 2), &lock(1, Unlock, 0, 0));
    assert_eq!(granted, []);
    assert_eq!(table.held(2), 1);
}

#[test]
fn who_comes_back_has_what_it_held_and_nobody_got_it_in_between() {
    let mut table = LockTable::default();
    table.request(ticket(1, 1), &lock(1, Write, 0, 9));
    table.request(ticket(1, 2), &lock(1, Write, 20, 29));
    table.request(ticket(3, 1), &lock(1, Write, 40, 49));
    for (start, end) in [(0, 9), (20, 29)] {
        table.answers(ticket(2, start), waiting(lock(1, Write, start, end)), Waits);
    }
    // The second was released while the stream was away; the last is another's by now.
    let named = [lock(1, Write, 0, 9), lock(1, Write, 45, 55)];
    let (granted, lost) = table.resume(1, &named);
    assert_eq!(granted, [ticket(2, 20)]);
    let lost: Vec<_> = lost.into_iter().map(|(lock, _)| lock.start).collect();
    assert_eq!(lost, [45]);
    assert_eq!((table.held(1), table.held(2), table.held(3)), (1, 1, 1));
    assert_eq!(table.resume(1, &[]).0, [ticket(2, 0)]);
}

/// The model: for each byte and owner, what is held there.
#[derive(Default)]
struct Bytes {
    held: HashMap<(u64, Owner), LockKind>,
}

impl Bytes {
    fn free(&self, owner: Owner, kind: LockKind, range: std::ops::RangeInclusive<u64>) -> bool {
        !self.held.iter().any(|(&(byte, holder), &held)| {
            range.contains(&byte) && holder != owner && (held == Write || kind == Write)
        })
    }

    fn set(&mut self, owner: Owner, kind: LockKind, range: std::ops::RangeInclusive<u64>) {
        for byte in range {
            if kind == Unlock {
                self.held.remove(&(byte, owner));
            } else {
                self.held.insert((byte, owner), kind);
            }
        }
    }
}

#[derive(Debug, Clone)]
enum Step {
    Request {
        owner: Owner,
        kind: LockKind,
        start: u64,
        end: u64,
        wait: bool,
    },
    Release(Owner),
    End(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let owner = (1u64..4, 1u64..3).prop_map(|(session, owner)| Owner { session, owner });
    let kind = prop_oneof![Just(Unlock), Just(Read), Just(Write)];
    let request = (owner.clone(), kind, 0u64..24, 0u64..24, any::<bool>()).prop_map(
        |(owner, kind, a, b, wait)| Step::Request {
            owner,
            kind,
            start: a.min(b),
            end: a.max(b),
            wait,
        },
    );
    let step = prop_oneof![
        12 => request,
        1 => owner.prop_map(Step::Release),
        1 => (1u64..4).prop_map(Step::End)
    ];
    proptest::collection::vec(step, 0..60)
}

proptest! {
    #[test]
    fn the_table_agrees_with_a_model_of_single_bytes(steps in steps()) {
        let mut table = LockTable::default();
        let mut model = Bytes::default();
        // In order of arrival: what the model expects to be granted next.
        let mut waiters: Vec<(Ticket, Owner, LockKind, u64, u64)> = Vec::new();
        for (number, step) in steps.into_iter().enumerate() {
            let granted = match step {
                Step::Request { owner, kind, start, end, wait } => {
                    let me = ticket(owner.session, number as u64);
                    let wanted = v1::Lock { wait, ..lock(owner.owner, kind, start, end) };
                    let free = kind == Unlock || model.free(owner, kind, start..=end);
                    prop_assert_eq!(table.test(owner.session, &wanted).is_none() || kind == Unlock, free);
                    let (verdict, granted) = table.request(me, &wanted);
                    match verdict {
                        Granted => {
                            prop_assert!(free);
                            model.set(owner, kind, start..=end);
                        }
                        Waits => {
                            prop_assert!(!free && wait);
                            waiters.push((me, owner, kind, start, end));
                        }
                        Conflict(_) => prop_assert!(!free && !wait),
                        Deadlock => prop_assert!(!free && wait),
                        other => prop_assert!(false, "{:?}", other),
                    }
                    granted
                }
                Step::Release(owner) => {
                    model.set(owner, Unlock, 0..=24);
                    table.release_owner(INO, owner, false)
                }
                Step::End(session) => {
                    model.held.retain(|(_, owner), _| owner.session != session);
                    waiters.retain(|(_, owner, ..)| owner.session != session);
                    table.end_session(session)
                }
            };
            let mut expected = Vec::new();
            let next = |waiters: &[(Ticket, Owner, LockKind, u64, u64)], model: &Bytes| {
                waiters.iter().position(|&(_, owner, kind, start, end)| model.free(owner, kind, start..=end))
            };
            while let Some(at) = next(&waiters, &model) {
                let (ticket, owner, kind, start, end) = waiters.remove(at);
                model.set(owner, kind, start..=end);
                expected.push(ticket);
            }
            prop_assert_eq!(granted, expected);
            for byte in 0..24 {
                for session in 1..4 {
                    for kind in [Read, Write] {
                        let owner = Owner { session, owner: 1 };
                        let free = table.test(session, &lock(1, kind, byte, byte)).is_none();
                        prop_assert_eq!(free, model.free(owner, kind, byte..=byte));
                    }
                }
            }
        }
    }
}
