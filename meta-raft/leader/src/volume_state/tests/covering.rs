//! A busy session takes over a directory that another one has just used.

use futures::FutureExt;
use heliofs_proto::v1::response::Body;

use super::*;
use crate::delegations::ALONE_FOR;

const DIRECTORY: u64 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// Sessions 1 and 2 at seq 5. The returned time is so far ahead that the real clock does not matter.
fn two() -> (VolumeState, [(Outbox, Frames); 2], Instant) {
    let mut soft = soft(&[1, 2], Instant::now());
    let now = Instant::now() + 3600 * SECOND;
    soft.start_at(position(5));
    let streams = [1, 2].map(|session| {
        let (outbox, frames) = outbox();
        let outbox = outbox.confirming(7200 * SECOND);
        let facts = ClientFacts {
            takes_directories: true,
            ..Default::default()
        };
        assert!(soft.attach(session, session + 100, outbox.clone(), facts, now));
        let _ = soft.settle(session, now);
        (outbox, frames)
    });
    let _ = soft.look(now);
    (soft, streams, now)
}

/// Responds with something that was read at seq 5.
fn tell(soft: &mut VolumeState, stream: StreamId, ino: u64, body: Option<Body>) {
    let mut response = body.map(crate::reads::carrying);
    let telling = soft.tell(stream, position(5), &told(ino, What::ATTR), &mut response);
    assert_eq!(telling, Telling::Told);
}

/// Session 1 gets the directory at seq 6.
fn grant(soft: &mut VolumeState, now: Instant) {
    let op = Op::Hold(v1::Hold {
        session: 1,
        inos: vec![DIRECTORY],
        ..Default::default()
    });
    let reply = v1::Reply {
        holds: vec![DIRECTORY],
        ..Default::default()
    };
    let _ = soft.applied(&applied(6, 0, op, reply, Vec::new()), now);
}

/// File 11 is covered, and file 12 is open elsewhere.
fn page() -> v1::DirPage {
    let entry = |ino| v1::DirEntry {
        ino,
        kind: FileKind::File as i32,
        held: ino == 11,
        ..Default::default()
    };
    v1::DirPage {
        entries: vec![entry(11), entry(12)],
        ..Default::default()
    }
}

#[test]
fn use_before_a_burst_does_not_prevent_a_grant_unless_the_session_has_just_had_one() {
    let (mut soft, _streams, began) = two();
    tell(&mut soft, 102, DIRECTORY, None);
    let now = began + 2 * SECOND;
    let granted = [None, Some(3 * SECOND), Some(SECOND)]
        .map(|busy| soft.may_hold_in_burst(1, DIRECTORY, busy, now));
    assert_eq!(granted, [false, false, true]);

    soft.delegations.directory_granted(1, DIRECTORY, now);
    let _ = soft.look(now + SECOND);
    tell(&mut soft, 102, DIRECTORY, None);
    let granted = [3 * SECOND, ALONE_FOR].map(|waited| {
        let _ = soft.look(now + waited);
        soft.may_hold_in_burst(1, DIRECTORY, Some(SECOND), now + waited)
    });
    assert_eq!(granted, [false, true]);
}

#[tokio::test]
async fn a_grant_waits_until_others_have_dropped_the_permissions_of_covered_files() {
    let (mut soft, [(_, mut holder), (_, mut reader)], now) = two();
    for (stream, ino) in [(101, 11), (102, 11), (102, 12)] {
        tell(&mut soft, stream, ino, None);
    }
    grant(&mut soft, now);
    let mut covered = Box::pin(soft.cover((1, DIRECTORY), &mut page(), now));
    let sent = next(&mut reader).await.invalidations;
    let kinds = Vec::from_iter(sent.iter().map(|it| (it.ino, it.attr, it.confirm != 0)));
    assert_eq!(kinds, [(11, true, false), (11, true, true)]);
    assert!(covered.as_mut().now_or_never().is_none());
    soft.grants.confirmed(2, &[sent[1].confirm]);
    assert!(covered.now_or_never().is_some());
    assert!(drain(&mut holder).await.is_empty());
}

#[tokio::test]
async fn a_grant_recalls_the_read_leases_of_everybody_but_the_holder() {
    let (mut soft, [(_, mut holder), (_, mut reader)], now) = two();
    for session in [1, 2] {
        lease(&mut soft, session, 11);
    }
    soft.cover((1, DIRECTORY), &mut page(), now).await;
    assert!(next(&mut reader).await.invalidations[0].recalls_read_lease);
    assert!(!soft.grants.before_showing(1, [11], now).is_empty());
    assert!(drain(&mut holder).await.is_empty());
    let _ = soft.applied(&chmod(6, 1, 11), now);
    assert!(next(&mut holder).await.invalidations[0].recalls_read_lease);
}

#[tokio::test]
async fn attributes_that_were_read_before_a_grant_and_are_sent_after_it_are_not_cached() {
    let (mut soft, [_holder, (_, mut reader)], now) = two();
    grant(&mut soft, now);
    soft.cover((1, DIRECTORY), &mut page(), now).await;
    let attr = v1::Attr {
        ino: 11,
        parent: DIRECTORY,
        ..Default::default()
    };
    tell(&mut soft, 102, 11, Some(Body::Attr(attr)));
    assert_eq!(drain(&mut reader).await, [Ok((11, 6)), Err(0)]);
}

#[tokio::test]
async fn responses_that_cross_a_grant_do_not_invalidate_the_directory_for_its_holder() {
    let (mut soft, [(_, mut holder), _reader], now) = two();
    tell(&mut soft, 101, DIRECTORY, None);
    grant(&mut soft, now);
    tell(&mut soft, 101, 99, None);
    let of_parent = v1::DirPage {
        covers_attributes: true,
        ..Default::default()
    };
    tell(&mut soft, 101, DIRECTORY, Some(Body::DirPage(of_parent)));
    assert_eq!(drain(&mut holder).await, [Err(0)]);
}
