//! Idle sessions that give up their lease.

use super::*;

/// Responds to pings until the session rests, and returns its events from then on.
async fn until_resting(session: &Session, line: &mut Line) -> mpsc::UnboundedReceiver<Event> {
    session.allow_rest();
    while !session.shared().rests_unless(false) {
        line.frame().await.unwrap();
    }
    session.events().unwrap()
}

#[tokio::test]
async fn pongs_keep_a_resting_session_in_contact_and_a_read_gets_the_lease_back() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let mut events = until_resting(&session, &mut line).await;
    let ticket = session.cache_ticket();
    for _ in 0..3 {
        assert!(!line.frame().await.unwrap().within_lease);
        assert!(session.is_in_contact());
    }
    assert!(
        !session.lease_valid(),
        "caches are not trusted without a pong"
    );
    while !line.frame().await.unwrap().within_lease {}
    assert_eq!(session.cache_ticket(), ticket);
    assert!(events.try_recv().is_err(), "nothing went wrong");
}

#[tokio::test]
async fn a_resting_session_reports_a_silent_leader() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let mut events = until_resting(&session, &mut line).await;
    assert_eq!(events.recv().await, Some(Event::LeaseLost));
    assert!(!session.is_in_contact());
}

#[tokio::test]
async fn a_session_with_an_open_file_keeps_its_lease() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    session.allow_rest();
    session.open_covered(Ino(7), false);
    let mut line = fake.line().await;
    // There are three pings in each lease.
    for _ in 0..3 * (2 * crate::session::rest::IDLE_LEASES + 1) {
        line.frame().await.unwrap();
        assert!(!session.shared().rests_unless(false));
    }
}

/// Recalls read leases until the session says that it rests.
async fn until_announced(line: &mut Line) {
    for ino in 100.. {
        let recall = v1::Invalidation {
            ino,
            recalls_read_lease: true,
            ..Default::default()
        };
        line.send(v1::ServerFrame {
            invalidations: vec![recall],
            ..Default::default()
        });
        if line.frame().await.unwrap().rests {
            return;
        }
    }
}

#[tokio::test]
async fn a_session_that_delays_others_rests_as_soon_as_its_kernel_has_nothing_left() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    session.allow_rest();
    let mut line = fake.line().await;
    let lent_until = loop {
        line.frame().await.unwrap();
        let (now, left) = (BootInstant::now(), session.lease_left());
        if !left.is_zero() {
            break now + left;
        }
    };
    until_announced(&mut line).await;
    assert!(BootInstant::now() >= lent_until + heliofs_proto::limits::KERNEL_SLACK);
    assert!(!session.lease_valid());
    let frame = loop {
        let frame = line.frame().await.unwrap();
        if frame.within_lease {
            break frame;
        }
    };
    assert!(!frame.rests);
}

#[tokio::test]
async fn the_pong_of_a_ping_from_the_rest_brings_no_lease() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    session.allow_rest();
    let mut line = fake.line().await;
    until_announced(&mut line).await;
    let (shared, sent) = (session.shared(), BootInstant::now());
    assert!(!shared.rests_unless(true));
    shared.renew_lease(sent, None);
    assert!(!shared.lease.valid_at(sent));
}
