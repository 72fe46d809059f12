//! Nobody waits for a client that has said that it uses no cache.

use futures::FutureExt;

use super::*;
use crate::grants::Cached;

#[tokio::test(start_paused = true)]
async fn changes_do_not_wait_for_a_resting_client_and_precede_its_next_pong() {
    let now = Instant::now();
    let (mut soft, (outbox, mut frames)) = (soft(&[1], now), outbox());
    let outbox = outbox.confirming(TIMEOUT);
    assert!(soft.attach(1, 101, outbox.clone(), ClientFacts::default(), now));
    let waits = |soft: &mut VolumeState, ino: u64, rests: bool| {
        soft.sessions.note_rest(1, rests);
        soft.grants
            .interest
            .table
            .grant(1, ino, What::ATTR.and(What::LEASE));
        let op = Op::SetAttr(v1::SetAttr::default());
        let _ = soft.applied(
            &applied(ino, 2, op, reply_about(ino, ino), vec![attr(ino)]),
            now,
        );
        let confirmation = soft.ask_to_confirm(2, Some(&[Cached::Permissions(ino)]), now);
        [confirmation, soft.grants.before_reply(2, ino)].map(|it| !it.is_empty())
    };
    assert_eq!(waits(&mut soft, 7, true), [false; 2]);
    assert_eq!(waits(&mut soft, 8, true), [false; 2]);
    assert!(frames.next().now_or_never().is_none(), "they gather");
    outbox.send(Outgoing::Pong(1));
    let frame = frames.next().now_or_never().flatten().unwrap().unwrap();
    assert_eq!((frame.invalidations.len(), frame.pong), (4, 1));

    // The leases are still recalled, because a removed file is freed only after their return.
    assert_eq!(waits(&mut soft, 9, true), [false; 2]);
    assert!(next(&mut frames).await.invalidations[1].recalls_read_lease);
    assert_eq!(waits(&mut soft, 10, false), [true; 2]);
}
