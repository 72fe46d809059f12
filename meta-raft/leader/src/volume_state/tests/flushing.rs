use std::time::Instant;

use heliofs_proto::ids::ALL_HOLDS;
use heliofs_proto::v1;

use crate::outbox::Frames;
use crate::volume_state::ClientFacts;
use crate::volume_state::VolumeState;
use crate::volume_state::tests::{attach_as, next, soft};

fn attach(soft: &mut VolumeState, session: u64, stores_when_asked: bool, now: Instant) -> Frames {
    let facts = ClientFacts {
        host: format!("host-{session}"),
        takes_leases: true,
        stores_when_asked,
        ..ClientFacts::default()
    };
    attach_as(soft, session, facts, now)
}

fn holders(unstored: &[v1::Unstored]) -> Vec<&str> {
    unstored.iter().map(|mount| mount.host.as_str()).collect()
}

fn answer(call: u64, files: u64) -> v1::Stored {
    v1::Stored {
        call,
        files,
        why: String::new(),
    }
}

#[tokio::test]
async fn every_mount_is_asked_once_a_stream_and_waited_for() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let mut first = attach(&mut soft, 1, true, now);
    // The leader before has asked for this.
    soft.stored(1, answer(50, 0));
    let call = soft.begin_call(0);
    assert_eq!(holders(&soft.unstored(call, now)), ["", "host-1"]);
    assert_eq!(next(&mut first).await.store, call);
    soft.stored(1, answer(call, 0));
    assert_eq!(holders(&soft.unstored(call, now)), [""]);
    // It was away, and may have written meanwhile; nobody knows what its answer was for.
    let mut second = attach(&mut soft, 2, true, now);
    let mut first = attach(&mut soft, 1, true, now);
    assert_eq!(holders(&soft.unstored(call, now)), ["host-1", "host-2"]);
    assert_eq!(next(&mut first).await.store, call);
    assert_eq!(next(&mut second).await.store, call);
    soft.stored(1, answer(call, 0));
    soft.stored(2, answer(call, 3));
    let unstored = soft.unstored(call, now);
    assert_eq!((holders(&unstored), unstored[0].files), (vec!["host-2"], 3));
    // The next call is another question.
    let later = soft.begin_call(0);
    assert!(later > call && soft.begin_call(call) == call);
    assert_eq!(holders(&soft.unstored(later, now)), ["host-1", "host-2"]);
}

#[test]
fn a_mount_that_dies_after_its_flush_does_not_delay_a_promotion() {
    let now = Instant::now();
    let mut soft = soft(&[1, 2], now);
    let _frames = [1, 2].map(|session| attach(&mut soft, session, true, now));
    let call = soft.begin_call(0);
    assert_eq!(soft.unstored(call, now).len(), 2);
    soft.stored(1, answer(call, 0));
    soft.detach(1, 101, now);
    soft.detach(2, 102, now);
    assert_eq!(holders(&soft.unstored(call, now)), ["host-2"]);
}

#[tokio::test]
async fn without_holds_nothing_is_held_back_behind_the_answer() {
    let now = Instant::now();
    let mut soft = soft(&[1], now);
    let mut mount = attach(&mut soft, 1, true, now);
    assert!(soft.may_hold_file(1, 7));
    soft.begin_stop();
    let call = soft.begin_call(0);
    assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
    let frame = next(&mut mount).await;
    assert_eq!((frame.recalls[0].ino, frame.store), (ALL_HOLDS, 0));
    soft.return_lease(1, frame.recalls[0]);
    assert!(!soft.may_hold_file(1, 7));
    assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
    assert_eq!(next(&mut mount).await.store, call);
    soft.stored(1, answer(call, 0));
    assert!(soft.unstored(call, now).is_empty());
    soft.end_stop();
    assert!(soft.may_hold_file(1, 7));
}

#[tokio::test]
async fn a_mount_of_an_earlier_release_returns_the_leases_that_it_had() {
    let now = Instant::now();
    let mut soft = soft(&[1], now);
    soft.delegations.is_supported = false;
    let mut mount = attach(&mut soft, 1, false, now);
    let hello = v1::Hello {
        leases: vec![v1::WriteLease { ino: 7, grant: 3 }],
        ..Default::default()
    };
    soft.bring_along(1, &hello, false);
    let call = soft.begin_call(0);
    assert_eq!(holders(&soft.unstored(call, now)), ["host-1"]);
    let recalls = next(&mut mount).await.recalls;
    soft.return_lease(1, recalls[0]);
    assert!(soft.unstored(call, now).is_empty());
}
