//! Who is granted a hold, and how others get past it.

use heliofs_proto::ids::{ALL_DIRECTORIES, ALL_HOLDS};
use heliofs_proto::limits::LEASE_WAIT;
use tokio::sync::oneshot::error::TryRecvError;

use super::*;
use crate::delegations::ALONE_FOR;
use crate::delegations::recalls::Returned;
use crate::interest::tests::entry;
use crate::sessions::STANDSTILL;

/// As the records name it; no leader here has granted it.
const HOLD: v1::Grant = v1::Grant {
    ino: 10,
    session: 1,
    number: 3,
};
const LEASE: v1::WriteLease = v1::WriteLease {
    ino: HOLD.ino,
    grant: HOLD.number,
};

fn holder(soft: &mut VolumeState, session: u64, now: Instant) -> Frames {
    let facts = ClientFacts {
        takes_leases: true,
        takes_directories: true,
        ..Default::default()
    };
    let frames = attach_as(soft, session, facts, now);
    let _ = soft
        .reassert(session, &[], &[])
        .and(soft.settle(session, now));
    frames
}

/// Sessions 1 and 2, at seq 5.
fn two(now: Instant) -> (VolumeState, Frames, Frames) {
    let mut soft = soft(&[1, 2], now);
    soft.start_at(position(5));
    let (first, second) = (holder(&mut soft, 1, now), holder(&mut soft, 2, now));
    (soft, first, second)
}

pub(super) fn is_over(returned: &mut Returned) -> bool {
    returned.try_recv() == Err(TryRecvError::Closed)
}

#[tokio::test]
async fn a_new_leader_waits_for_a_holder_that_has_not_come_back() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    assert!(soft.has_other_holders(2));
    let mut returned = soft.recall(HOLD, position(5)).unwrap();
    assert_eq!(soft.overdue(now + LEASE_WAIT), [0; 0]);
    let mut back = holder(&mut soft, 1, now + LEASE_WAIT);
    assert_eq!(next(&mut back).await.recalls, [LEASE]);
    assert!(!is_over(&mut returned));
    soft.return_lease(1, LEASE);
    assert!(is_over(&mut returned));
}

#[test]
fn a_listing_can_tell_that_a_hold_has_ended_without_recalling_it() {
    let (mut soft, ..) = two(Instant::now());
    assert!(!soft.recalling().has_ended(HOLD, position(5)));
    assert!(!soft.grants.debts.requests.is_waited_for(HOLD.session));
    soft.return_lease(1, LEASE);
    assert!(!soft.recalling().has_ended(HOLD, position(4)));
    assert!(soft.recalling().has_ended(HOLD, position(5)));
}

#[test]
fn what_is_returned_is_free_before_it_is_logged_but_not_in_an_older_view() {
    let (mut soft, ..) = two(Instant::now());
    soft.return_lease(1, LEASE);
    assert_eq!(
        soft.delegations.recalls.take_unlogged(true),
        [],
        "it is in nobody's way"
    );
    assert!(is_over(&mut soft.recall(HOLD, position(4)).unwrap()));
    assert!(soft.recall(HOLD, position(5)).is_none());
    assert_eq!(soft.delegations.recalls.take_unlogged(true), [HOLD]);
    let later = v1::Grant { number: 4, ..HOLD };
    assert!(!is_over(&mut soft.recall(later, position(5)).unwrap()));
}

#[tokio::test]
async fn a_silent_holder_is_passed_over_and_keeps_its_locks_and_files() {
    let now = Instant::now();
    let (mut soft, mut first, _second) = two(now);
    soft.open(1, 7).unwrap();
    assert!(soft.lock(ticket(1, 1), &write_lock(false), now).is_some());
    let later = now + STANDSTILL;
    assert_eq!(soft.overdue(later), [0; 0], "nobody waits");
    let mut returned = soft.recall(HOLD, position(5)).unwrap();
    assert_eq!(next(&mut first).await.recalls, [LEASE]);
    assert_eq!(soft.overdue(later - Duration::from_millis(1)), [0; 0]);
    assert_eq!(soft.overdue(later), [1]);

    soft.pass_over(1);
    assert!(is_over(&mut returned) && soft.overdue(later).is_empty());
    let other = v1::Grant { ino: 11, ..HOLD };
    assert!(soft.recall(other, position(5)).is_none(), "all are over");
    assert_eq!(next(&mut first).await.recalls[0].ino, ALL_HOLDS);
    assert!(soft.expired(later, TIMEOUT).is_empty() && soft.opens.has(1, 7));
    let refused = soft.lock(ticket(2, 1), &write_lock(false), later).unwrap();
    assert_eq!(refused.error(), FsError::WouldBlock);
}

#[test]
fn who_was_seen_to_leave_is_passed_over_sooner_than_who_stands_still() {
    let now = Instant::now();
    let (mut soft, _first, _second) = two(now);
    let _waits = soft.recall(HOLD, position(5)).unwrap();
    assert_eq!(soft.overdue(now + LEASE_WAIT), [0; 0]);
    soft.detach(1, 101, now);
    assert_eq!(soft.overdue(now + LEASE_WAIT), [1]);
}

#[test]
fn nothing_is_granted_that_others_use_or_wait_for_or_that_could_not_be_stored() {
    let now = Instant::now();
    let grants = |hinder: fn(&mut VolumeState)| {
        let (mut soft, _first, _second) = two(now);
        soft.open(1, 7).unwrap();
        hinder(&mut soft);
        (
            soft.may_hold_file(1, 7),
            soft.may_hold_directory((1, 101), 7, now),
        )
    };
    assert_eq!(
        grants(|soft| soft.delegations.recalls.want(1, 7)),
        (true, true)
    );
    assert_eq!(
        grants(|soft| assert!(soft.open(2, 7).is_ok())),
        (false, true)
    );
    assert_eq!(
        grants(|soft| soft.delegations.recalls.want(2, ALL_DIRECTORIES)),
        (true, false)
    );
    assert_eq!(grants(VolumeState::end_directories), (true, false));
    let hindrances: [fn(&mut VolumeState); 6] = [
        |soft| soft.delegations.recalls.want(2, 7),
        |soft| soft.delegations.recalls.want(2, ALL_HOLDS),
        VolumeState::begin_stop,
        |soft| soft.refuse_directories(true),
        |soft| soft.of_mirror(true),
        |soft| soft.delegations.is_supported = false,
    ];
    assert_eq!(hindrances.map(grants), [(false, false); 6]);
}

#[tokio::test]
async fn a_directory_is_held_some_seconds_after_the_last_look_of_others_who_drop_its_names() {
    let now = Instant::now();
    let (mut soft, _first, mut second) = two(now);
    let told = told(HOLD.ino, What::ENTRIES);
    assert_eq!(soft.tell(102, position(5), &told, &mut None), Telling::Told);
    for (waited, may_hold) in [(ALONE_FOR, false), (2 * ALONE_FOR, true)] {
        let _ = soft.look(now + waited);
        assert_eq!(soft.may_hold_directory((1, 101), HOLD.ino, now), may_hold);
    }
    let op = Op::Hold(v1::Hold {
        accepts_terms: false,
        time_slice: false,
        session: 1,
        inos: vec![HOLD.ino],
    });
    let granted = v1::Reply {
        holds: vec![HOLD.ino],
        ..Default::default()
    };
    let _ = soft.applied(&applied(6, 0, op, granted, Vec::new()), now);
    let dropped = next(&mut second).await.invalidations.remove(0);
    assert!(dropped.ino == HOLD.ino && dropped.all_names);
    // Not name after name: it knows none.
    for seq in [7, 8] {
        let touched = entry(HOLD.ino, "made");
        let op = Op::Unlink(v1::Unlink::default());
        let item = applied(seq, 1, op, v1::Reply::default(), vec![touched]);
        let _ = soft.applied(&item, now);
    }
    let told = next(&mut second).await.invalidations;
    assert!(told.len() == 1 && told[0].all_names, "{told:?}");
}

#[tokio::test]
async fn a_recall_of_all_waits_for_who_may_hold_and_for_nobody_else() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2, 3], now);
    let (mut first, _asking) = (holder(&mut soft, 1, now), holder(&mut soft, 3, now));
    let mut waits = soft.recall_all(3, ALL_DIRECTORIES);
    let left = |waits: &mut [Returned]| waits.iter_mut().map(is_over).filter(|over| !over).count();
    assert_eq!(left(&mut waits), 2);
    let _reader = attach(&mut soft, 2, now);
    let _ = soft.reassert(2, &[], &[]);
    assert_eq!(left(&mut waits), 1);
    soft.return_lease(1, next(&mut first).await.recalls[0]);
    assert_eq!(left(&mut waits), 0);
    assert_eq!(soft.delegations.recalls.take_unlogged(false), []);
}
