//! Replies that carry an open.

use super::*;
use v1::command::Op;

async fn answer(
    session: &Session,
    line: &mut Line,
    op: Op,
    response: v1::Response,
) -> v1::ClientFrame {
    let respond = async {
        let frame = loop {
            let frame = line.frame().await.unwrap();
            if !frame.requests.is_empty() {
                break frame;
            }
        };
        let id = frame.requests.last().unwrap().id;
        line.respond(vec![v1::Response { id, ..response }]);
        frame
    };
    let (mutated, frame) = tokio::join!(session.mutate(v1::Caller::default(), op), respond);
    mutated.unwrap();
    frame
}

fn removed(ino: u64, orphaned: bool) -> v1::Response {
    let reply = v1::Reply {
        attr: Some(v1::Attr {
            ino,
            ..Default::default()
        }),
        orphaned,
        ..Default::default()
    };
    v1::Response {
        registration: if orphaned { 9 } else { 0 },
        body: Some(Answer::Reply(reply)),
        ..Default::default()
    }
}

#[tokio::test]
async fn an_unlink_opens_its_orphan_and_no_open_is_left_behind() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    assert!(
        session.keep_removed(Ino(7)).is_none(),
        "the leader is an earlier one"
    );
    Arc::make_mut(&mut session.shared().state.lock().welcome).keeps_removed = true;
    let unlink = || Op::Unlink(v1::Unlink::default());
    let released = |ino| {
        let registration = Some(9);
        Some(Body::Release(v1::Release { ino, registration }))
    };

    // The file goes to the trash.
    let keeping = session.keep_removed(Ino(7)).unwrap();
    let frame = answer(&session, &mut line, unlink(), removed(7, false)).await;
    assert_eq!((frame.requests.len(), frame.keeps_removed.len()), (1, 1));
    assert!(!keeping.take());

    let keeping = session.keep_removed(Ino(7)).unwrap();
    let frame = answer(&session, &mut line, unlink(), removed(7, true)).await;
    assert_eq!(frame.requests.len(), 1);
    assert!(keeping.take());
    session.release(Ino(7));
    assert_eq!(line.requests(1).await[0].body, released(7));

    // The name stands for another file by now, or the caller has gone.
    for ino in [8, 7] {
        let keeping = session.keep_removed(Ino(7)).unwrap();
        answer(&session, &mut line, unlink(), removed(ino, true)).await;
        drop(keeping);
        assert_eq!(line.requests(1).await[0].body, released(ino));
    }
    assert!(session.shared().state.lock().is_idle());
}
