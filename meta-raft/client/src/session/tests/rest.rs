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
