//! What a session has open and has locked.

use super::*;

#[tokio::test]
async fn opens_and_locks_are_asserted_again_and_released_ones_are_not() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let lock = v1::Lock {
        ino: 10,
        owner: 5,
        kind: v1::LockKind::Write.into(),
        start: 0,
        end: 9,
        ..Default::default()
    };
    let opener = session.clone();
    let work = tokio::spawn(async move {
        opener.open(Ino(10), 1, false).await.unwrap();
        opener.open(Ino(10), 1, false).await.unwrap();
        opener.open(Ino(11), 0, false).await.unwrap();
        opener.lock(lock).await.unwrap();
    });
    let mut kinds = Vec::new();
    for _ in 0..4 {
        let request = line.requests(1).await.remove(0);
        let answer = match request.body.unwrap() {
            Body::Open(_) => {
                kinds.push("open");
                Answer::Opened(v1::Opened::default())
            }
            Body::GetExtents(_) => {
                kinds.push("extents");
                Answer::Extents(v1::ExtentPage::default())
            }
            Body::Lock(_) => {
                kinds.push("lock");
                Answer::Lock(v1::LockReply::default())
            }
            other => panic!("{other:?}"),
        };
        line.respond(vec![v1::Response {
            id: request.id,
            body: Some(answer),
            ..Default::default()
        }]);
    }
    work.await.unwrap();
    assert_eq!(
        kinds,
        ["open", "extents", "open", "lock"],
        "one registration per inode"
    );
    session.release(Ino(10));
    session.release(Ino(11));
    let released = line.requests(1).await.remove(0);
    assert_eq!(released.body, Some(release(11)));
    drop(line);

    let line = fake.line().await;
    assert_eq!(line.hello.opens, [10]);
    assert_eq!(line.hello.locks.len(), 1);
    assert_eq!(line.hello.locks[0].lock, Some(lock));
    drop(line);
    session.release(Ino(10));
    assert!(fake.line().await.hello.opens.is_empty());
}

#[tokio::test]
async fn a_created_file_is_open_only_for_those_who_use_it() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let creator = session.clone();
    let file = |name: &'static str| v1::Create {
        parent: 1,
        name: Bytes::from_static(name.as_bytes()),
        kind: v1::FileKind::File.into(),
        ..Default::default()
    };
    let work = tokio::spawn(async move {
        let caller = v1::Caller::default();
        creator.create_open(caller, file("used")).await.unwrap();
        let op = v1::command::Op::Create(file("only made"));
        creator.mutate(caller, op).await.unwrap();
    });
    for ino in [20, 21] {
        let request = line.requests(1).await.remove(0);
        let mut response = reply(&request);
        if let Some(Answer::Reply(reply)) = &mut response.body {
            reply.attr = Some(v1::Attr {
                ino,
                ..Default::default()
            });
        }
        line.respond(vec![response]);
    }
    work.await.unwrap();
    let released = line.requests(1).await.remove(0);
    assert_eq!(released.body, Some(release(21)));
    drop(line);
    let mut line = fake.line().await;
    assert_eq!(line.hello.opens, [20]);
    session.release(Ino(20));
    let released = line.requests(1).await.remove(0);
    assert_eq!(released.body, Some(release(20)));
}

#[tokio::test]
async fn a_blocking_lock_is_cancelled_by_dropping_it_and_a_late_grant_is_taken_back() {
    let mut fake = fake().await;
    let quick = SessionOptions {
        op_deadline: Duration::from_millis(100),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let mut line = fake.line().await;
    let lock = v1::Lock {
        ino: 10,
        owner: 5,
        kind: v1::LockKind::Write.into(),
        start: 0,
        end: 9,
        wait: true,
        ..Default::default()
    };
    let waiting = tokio::time::timeout(Duration::from_millis(400), session.lock(lock));
    assert!(
        waiting.await.is_err(),
        "it waits past the deadline of other operations"
    );
    let (mut id, mut cancelled) = (0, false);
    while !cancelled {
        let frame = line.frame().await.unwrap();
        id = frame.requests.first().map_or(id, |request| request.id);
        cancelled = frame.cancels.contains(&id);
    }
    line.respond(vec![v1::Response {
        id,
        body: Some(Answer::Lock(v1::LockReply::default())),
        ..Default::default()
    }]);
    let undo = line.requests(1).await.remove(0);
    let Some(Body::Lock(undo)) = undo.body else {
        panic!("{undo:?}")
    };
    assert_eq!(undo.kind(), v1::LockKind::Unlock);
    assert_eq!((undo.start, undo.end, undo.owner), (0, 9, 5));
}

fn flock(kind: v1::LockKind) -> v1::Lock {
    v1::Lock {
        ino: 10,
        kind: kind.into(),
        flock: true,
        ..Default::default()
    }
}

fn lock_answer(request: &v1::Request, error: FsError) -> v1::Response {
    v1::Response {
        id: request.id,
        error: error.into(),
        body: Some(Answer::Lock(v1::LockReply::default())),
        ..Default::default()
    }
}

/// The leader says `error`, or nothing.
async fn ask_for_flock(
    session: &Session,
    line: &mut Line,
    kind: v1::LockKind,
    error: Option<FsError>,
) {
    let answer = async {
        let request = line.requests(1).await.remove(0);
        line.respond(Vec::from_iter(error.map(|it| lock_answer(&request, it))));
    };
    let (locked, ()) = tokio::join!(session.lock(flock(kind)), answer);
    assert_eq!(locked.is_ok(), error == Some(FsError::None));
}

#[tokio::test]
async fn a_shared_flock_is_not_named_again_after_it_could_not_be_made_exclusive() {
    for error in [Some(FsError::WouldBlock), None] {
        let mut fake = fake().await;
        let quick = SessionOptions {
            op_deadline: Duration::from_millis(400),
            ..options()
        };
        let session = attach(&[&fake], quick).await;
        let mut line = fake.line().await;
        ask_for_flock(&session, &mut line, v1::LockKind::Read, Some(FsError::None)).await;
        ask_for_flock(&session, &mut line, v1::LockKind::Write, error).await;
        drop(line);
        assert_eq!(fake.line().await.hello.locks, []);
    }
}

#[tokio::test]
async fn a_flock_stays_when_its_grant_overtakes_the_end_of_a_failed_upgrade() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    ask_for_flock(&session, &mut line, v1::LockKind::Read, Some(FsError::None)).await;
    let given_up = tokio::select! {
        locked = session.lock(flock(v1::LockKind::Write)) => panic!("{locked:?}"),
        mut requests = line.requests(1) => requests.remove(0),
    };
    let answer = async {
        let unlock = line.requests(1).await.remove(0);
        line.respond(vec![lock_answer(&given_up, FsError::WouldBlock)]);
        let requests = [line.requests(1).await.remove(0), unlock];
        line.respond(requests.map(|it| lock_answer(&it, FsError::None)).into());
    };
    let (locked, ()) = tokio::join!(session.lock(flock(v1::LockKind::Write)), answer);
    locked.unwrap();
    drop(line);
    assert_eq!(fake.line().await.hello.locks.len(), 1);
}

#[tokio::test]
async fn the_first_release_after_a_command_does_not_wait_for_another_request() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let _calls = spawn_creates(&session, 1);
    line.requests(1).await;
    assert!(!session.shared().state.lock().is_lingering);
}
