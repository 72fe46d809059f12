//! A session against a scripted server that loses answers, redirects, falls silent.

mod grants;
mod opens_and_locks;
mod overload;
mod rest;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use heliofs_proto::clock::BootInstant;
use heliofs_proto::error::FsError;
use heliofs_proto::ids::{Ino, Position};
use heliofs_proto::limits::IN_FLIGHT_MAX;
use heliofs_proto::v1;
use heliofs_proto::v1::request::Body;
use heliofs_proto::v1::response::Body as Answer;
use heliofs_proto::v1::sessions_server::{Sessions, SessionsServer};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{TcpListenerStream, UnboundedReceiverStream};
use tonic::{Request, Response, Status, Streaming};

use super::{Event, Recalled, Session, SessionOptions, Watcher};
use crate::cluster::{Cluster, ClusterOptions};
use crate::error::{AttachError, ClientError, ClusterError};
use crate::token::Token;

const TOKEN: &str = "0123456789abcdef";
const SESSION: u64 = 7 << 32 | 1;

type ServerFrames = Pin<Box<dyn Stream<Item = Result<v1::ServerFrame, Status>> + Send>>;

/// One accepted stream, in the hands of the test.
struct Line {
    hello: v1::Hello,
    frames: Streaming<v1::ClientFrame>,
    out: mpsc::UnboundedSender<Result<v1::ServerFrame, Status>>,
}

impl Line {
    fn send(&self, frame: v1::ServerFrame) {
        self.out.send(Ok(frame)).unwrap();
    }

    fn respond(&self, responses: Vec<v1::Response>) {
        self.send(v1::ServerFrame {
            responses,
            ..Default::default()
        });
    }

    /// The next frame; pings are answered on the way.
    async fn frame(&mut self) -> Option<v1::ClientFrame> {
        let frame = self.frames.message().await.ok().flatten()?;
        if frame.ping != 0 {
            self.send(v1::ServerFrame {
                pong: frame.ping,
                ..Default::default()
            });
        }
        Some(frame)
    }

    /// The next `count` requests, however they are spread over frames.
    async fn requests(&mut self, count: usize) -> Vec<v1::Request> {
        let mut requests = Vec::new();
        while requests.len() < count {
            let frame = tokio::time::timeout(Duration::from_secs(5), self.frame());
            let frame = frame.await.expect("requests came in time").unwrap();
            requests.extend(frame.requests);
        }
        requests
    }
}

/// A node whose every accepted stream is handed to the test.
struct Fake {
    address: String,
    lines: mpsc::UnboundedReceiver<Line>,
    refuse: Arc<Mutex<Option<Status>>>,
    /// The next session ends before its welcome.
    ends_next: Arc<Mutex<bool>>,
    attempts: Arc<AtomicU64>,
}

struct Service {
    lines: mpsc::UnboundedSender<Line>,
    refuse: Arc<Mutex<Option<Status>>>,
    /// The next session ends before its welcome.
    ends_next: Arc<Mutex<bool>>,
    attempts: Arc<AtomicU64>,
}

#[tonic::async_trait]
impl Sessions for Service {
    type AttachStream = ServerFrames;

    async fn attach(
        &self,
        request: Request<Streaming<v1::ClientFrame>>,
    ) -> Result<Response<ServerFrames>, Status> {
        self.attempts.fetch_add(1, Ordering::SeqCst);
        if let Some(status) = self.refuse.lock().clone() {
            return Err(status);
        }
        let bearer = request.metadata().get("authorization").unwrap();
        assert_eq!(bearer, &format!("Bearer {TOKEN}"));
        let mut frames = request.into_inner();
        let hello = frames.message().await?.unwrap().hello.unwrap();
        let (out, receiver) = mpsc::unbounded_channel();
        let welcome = v1::Welcome {
            session: SESSION,
            volume_id: 3,
            lease_ms: 300,
            began: Some(v1::Position { epoch: 0, seq: 1 }),
            ..Default::default()
        };
        let line = Line { hello, frames, out };
        let session_ended = std::mem::take(&mut *self.ends_next.lock());
        line.send(v1::ServerFrame {
            welcome: (!session_ended).then_some(welcome),
            session_ended,
            ..Default::default()
        });
        self.lines.send(line).ok();
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(
            receiver,
        ))))
    }
}

async fn fake() -> Fake {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, lines) = mpsc::unbounded_channel();
    let refuse = Arc::new(Mutex::new(None));
    let ends_next = Arc::new(Mutex::new(false));
    let attempts = Arc::new(AtomicU64::new(0));
    let service = SessionsServer::new(Service {
        lines: sender,
        refuse: refuse.clone(),
        ends_next: ends_next.clone(),
        attempts: attempts.clone(),
    });
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    Fake {
        address,
        lines,
        refuse,
        ends_next,
        attempts,
    }
}

impl Fake {
    async fn line(&mut self) -> Line {
        let line = tokio::time::timeout(Duration::from_secs(5), self.lines.recv());
        line.await.expect("a stream was attached in time").unwrap()
    }
}

fn cluster(fakes: &[&Fake]) -> Cluster {
    let peers = fakes.iter().map(|fake| fake.address.clone()).collect();
    let options = ClusterOptions {
        deadline: Duration::from_secs(2),
        unreachable_after: Duration::from_millis(300),
        attempt_timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_millis(500),
        ..Default::default()
    };
    Cluster::new(peers, Token::new(TOKEN).unwrap(), options)
}

fn options() -> SessionOptions {
    SessionOptions {
        volume: "photos".into(),
        op_deadline: Duration::from_secs(10),
        ..Default::default()
    }
}

async fn attach(fakes: &[&Fake], options: SessionOptions) -> Session {
    Session::attach(cluster(fakes), options).await.unwrap()
}

#[tokio::test]
async fn a_stream_that_was_welcomed_but_is_not_used_is_closed() {
    struct Declining;
    impl super::Arrival for Declining {
        fn arrived(&self, _: &v1::Welcome) -> Result<(), String> {
            Err("the bucket is unknown".to_owned())
        }
    }
    let mut node = fake().await;
    let options = SessionOptions {
        arrival: Some(Arc::new(Declining)),
        ..options()
    };
    assert!(Session::attach(cluster(&[&node]), options).await.is_err());
    let mut line = node.line().await;
    let next = tokio::time::timeout(Duration::from_secs(30), line.frame()).await;
    assert!(next.expect("the client closes the stream").is_none());
}

fn create(name: &str) -> v1::command::Op {
    v1::command::Op::Create(v1::Create {
        parent: 1,
        name: Bytes::copy_from_slice(name.as_bytes()),
        ..Default::default()
    })
}

fn command(request: &v1::Request) -> &v1::Command {
    match &request.body {
        Some(Body::Command(command)) => command,
        other => panic!("not a mutation: {other:?}"),
    }
}

fn release(ino: u64) -> Body {
    Body::Release(v1::Release {
        ino,
        registration: Some(0),
    })
}

/// Answers a mutation with its own sequence as the value.
fn reply(request: &v1::Request) -> v1::Response {
    v1::Response {
        id: request.id,
        body: Some(Answer::Reply(v1::Reply {
            value: command(request).sequence,
            ..Default::default()
        })),
        ..Default::default()
    }
}

fn spawn_creates(
    session: &Session,
    count: usize,
) -> Vec<tokio::task::JoinHandle<Result<v1::Reply, ClientError>>> {
    let create = |index: usize| {
        let session = session.clone();
        async move {
            let op = create(&index.to_string());
            session.mutate(v1::Caller::default(), op).await
        }
    };
    (0..count)
        .map(|index| tokio::spawn(create(index)))
        .collect()
}

#[tokio::test]
async fn mutations_without_an_answer_are_resent_under_their_sequences_in_order() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    assert_eq!(line.hello.session, 0);
    let calls = spawn_creates(&session, 20);
    let first = line.requests(20).await;
    let named: BTreeMap<u64, v1::Command> = first
        .iter()
        .map(|request| (command(request).sequence, command(request).clone()))
        .collect();
    assert_eq!(
        named.keys().copied().collect::<Vec<_>>(),
        (1..=20).collect::<Vec<_>>()
    );
    // Two were answered, the rest of the answers is lost with the stream.
    let answered = [reply(&first[3]), reply(&first[7])];
    let answered_sequences = [command(&first[3]).sequence, command(&first[7]).sequence];
    line.respond(answered.to_vec());
    tokio::task::yield_now().await;
    drop(line);

    let mut line = fake.line().await;
    assert_eq!(line.hello.session, SESSION, "the same session is resumed");
    let again = line.requests(18).await;
    let sequences: Vec<u64> = again.iter().map(|r| command(r).sequence).collect();
    assert!(sequences.is_sorted(), "in order: {sequences:?}");
    for request in &again {
        let command = command(request);
        assert!(!answered_sequences.contains(&command.sequence));
        assert_eq!(command.op, named[&command.sequence].op);
        assert!(command.acknowledged_below <= sequences[0]);
    }
    line.respond(again.iter().map(reply).collect());
    let mut values = Vec::new();
    for call in calls {
        values.push(call.await.unwrap().unwrap().value);
    }
    values.sort_unstable();
    assert_eq!(values, (1..=20).collect::<Vec<_>>(), "each got one reply");

    let next = spawn_creates(&session, 1);
    let request = line.requests(1).await.remove(0);
    assert_eq!(command(&request).sequence, 21);
    assert_eq!(command(&request).acknowledged_below, 21);
    line.respond(vec![reply(&request)]);
    for call in next {
        call.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn the_lowest_unanswered_mutation_bounds_how_far_others_run_ahead() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let calls = spawn_creates(&session, IN_FLIGHT_MAX + 50);
    let first = line.requests(IN_FLIGHT_MAX).await;
    assert_eq!(first.len(), IN_FLIGHT_MAX);
    // All but the lowest are answered: still no room.
    line.respond(first[1..].iter().map(reply).collect());
    let more = tokio::time::timeout(Duration::from_millis(300), async {
        while line.frame().await.unwrap().requests.is_empty() {}
    });
    assert!(more.await.is_err(), "a mutation ran ahead of the window");
    line.respond(vec![reply(&first[0])]);
    let rest = line.requests(50).await;
    let acknowledged = command(&rest[0]).acknowledged_below;
    assert_eq!(acknowledged, IN_FLIGHT_MAX as u64 + 1);
    line.respond(rest.iter().map(reply).collect());
    for call in calls {
        call.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_mutation_past_its_deadline_is_unknown_and_holds_its_sequence_until_answered() {
    let (mut fake, recorder) = (fake().await, Arc::new(Recorder::default()));
    let quick = SessionOptions {
        op_deadline: Duration::from_millis(200),
        watcher: Some(recorder.clone()),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let mut line = fake.line().await;
    let lost = spawn_creates(&session, 1).remove(0);
    line.requests(1).await;
    let error = lost.await.unwrap().unwrap_err();
    assert!(matches!(error, ClientError::Unknown { .. }), "{error:?}");
    assert_eq!(error.errno(), 5);
    drop(line);

    let mut line = fake.line().await;
    let again = line.requests(1).await.remove(0);
    assert_eq!(command(&again).sequence, 1, "it is still resent");
    let second = spawn_creates(&session, 1).remove(0);
    let request = line.requests(1).await.remove(0);
    assert_eq!(command(&request).acknowledged_below, 1);
    recorder.0.lock().clear();
    line.respond(vec![reply(&again), reply(&request)]);
    second.await.unwrap().unwrap();
    assert_eq!(*recorder.0.lock(), ["forget"], "nobody took its reply in");
    let third = spawn_creates(&session, 1).remove(0);
    let request = line.requests(1).await.remove(0);
    assert_eq!(command(&request).acknowledged_below, 3);
    line.respond(vec![reply(&request)]);
    third.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_idle_session_names_the_position_of_its_beginning() {
    let mut fake = fake().await;
    let _session = attach(&[&fake], options()).await;
    assert_eq!(fake.line().await.hello.seen, None);
    assert_eq!(fake.line().await.hello.seen.unwrap().seq, 1);
}

#[tokio::test]
async fn a_put_past_its_deadline_is_not_sent_again() {
    let mut fake = fake().await;
    let quick = SessionOptions {
        op_deadline: Duration::from_millis(200),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let mut line = fake.line().await;
    let put = session.mutate(
        v1::Caller::default(),
        v1::command::Op::Put(v1::Put::default()),
    );
    let (lost, _) = tokio::join!(put, line.requests(1));
    assert!(matches!(lost, Err(ClientError::Unknown { .. })), "{lost:?}");
    drop(line);

    let again = fake.line().await.requests(1).await.remove(0);
    let again = command(&again);
    assert_eq!(
        (again.sequence, &again.op),
        (1, &Some(super::recovery::nothing()))
    );
}

#[tokio::test]
async fn the_mutation_of_an_interrupted_program_is_sent_on_no_further_stream() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let (caller, op) = (
        v1::Caller::default(),
        v1::command::Op::Rename(v1::Rename::default()),
    );
    let unsent = session
        .mutate_while_awaited(caller, op.clone(), async {})
        .await;
    assert!(
        matches!(unsent, Err(ClientError::Unavailable { .. })),
        "{unsent:?}"
    );

    let sent = session.mutate_while_awaited(caller, op, async move {
        line.requests(1).await;
    });
    let (sent, again) = tokio::join!(sent, async { fake.line().await.requests(1).await });
    assert!(matches!(sent, Err(ClientError::Unknown { .. })), "{sent:?}");
    let again = command(&again[0]);
    assert_eq!(
        (again.sequence, &again.op),
        (1, &Some(super::recovery::nothing()))
    );
}

#[tokio::test]
async fn an_overdue_mutation_that_was_sent_is_never_taken_for_one_without_effect() {
    let mut fake = fake().await;
    let quick = SessionOptions {
        op_deadline: Duration::from_secs(1),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let _line = fake.line().await;
    let mut replies = Vec::new();
    // The second commit is never sent, because it waits for the one before it.
    for ino in [7, 7] {
        let op = v1::command::Op::Commit(v1::Commit {
            files: vec![v1::FileCommit {
                ino,
                ..Default::default()
            }],
            segments: Vec::new(),
        });
        let mut overdue = None;
        let call = session.mutate_tracked(v1::Caller::default(), op, &mut overdue);
        call.await.unwrap_err();
        replies.push(overdue.unwrap());
    }
    let outcome = |index: usize| replies[index].clone().wait();
    assert!(matches!(outcome(1).await, Ok(None)));
    assert!(matches!(outcome(0).await, Err(ClientError::Unknown { .. })));
    session.shared().end("expired");
    assert!(matches!(outcome(0).await, Err(ClientError::SessionGone(_))));
}

#[tokio::test]
async fn what_was_never_sent_had_no_effect() {
    let mut fake = fake().await;
    let quick = SessionOptions {
        op_deadline: Duration::from_millis(300),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let line = fake.line().await;
    *fake.refuse.lock() = Some(Status::unavailable("an election"));
    let mut events = session.events().unwrap();
    drop(line);
    while events.recv().await.unwrap() != Event::Disconnected {}
    let mutation = spawn_creates(&session, 1).remove(0);
    let read = session.get_attr(Ino::ROOT).await.unwrap_err();
    assert!(
        matches!(&read, ClientError::Unavailable { detail, .. } if detail.contains("an election")),
        "{read:?}"
    );
    let error = mutation.await.unwrap().unwrap_err();
    assert!(
        matches!(error, ClientError::Unavailable { .. }),
        "{error:?}"
    );

    *fake.refuse.lock() = None;
    let mut line = fake.line().await;
    let next = spawn_creates(&session, 1).remove(0);
    let request = line.requests(1).await.remove(0);
    assert_eq!(
        command(&request).sequence,
        1,
        "the withdrawn mutation took no sequence"
    );
    line.respond(vec![reply(&request)]);
    next.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_redirect_is_followed_and_a_silent_leader_is_left() {
    let mut first = fake().await;
    let mut second = fake().await;
    let mut status = Status::failed_precondition("not the leader");
    let leader = first.address.parse().unwrap();
    status.metadata_mut().insert("heliofs-leader", leader);
    *second.refuse.lock() = Some(status);
    let session = attach(&[&second, &first], options()).await;
    let line = first.line().await;
    // The first falls silent, with its connection open; the second takes over.
    *second.refuse.lock() = None;
    let mut resumed = second.line().await;
    // The attach asks several nodes, and its request to this one may arrive only now.
    if resumed.hello.session == 0 {
        resumed = second.line().await;
    }
    assert_eq!(resumed.hello.session, SESSION);
    drop((line, session));
}

#[tokio::test]
async fn a_renewed_session_keeps_the_inline_size_limit() {
    let fake = fake().await;
    let session = attach(&[&fake], options()).await;
    session.set_inline_max(5000);
    assert_eq!(session.renew().await.unwrap().inline_max(), 5000);
    let beside = session.renew_with_opens(&[]).await.unwrap();
    assert_eq!(beside.inline_max(), 5000);
}

#[tokio::test]
async fn a_session_that_the_server_ended_fails_what_waits_and_all_that_follows() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut events = session.events().unwrap();
    let mut line = fake.line().await;
    let waiting = spawn_creates(&session, 1).remove(0);
    line.requests(1).await;
    line.send(v1::ServerFrame {
        session_ended: true,
        ..Default::default()
    });
    let error = waiting.await.unwrap().unwrap_err();
    assert!(matches!(error, ClientError::SessionGone(_)), "{error:?}");
    let mut last = None;
    while let Some(event) = events.recv().await {
        last = Some(event.clone());
        if let Event::Gone(_) = event {
            break;
        }
    }
    assert!(matches!(last, Some(Event::Gone(_))));
    assert!(!session.lease_valid());
    let after = session.get_attr(Ino::ROOT).await.unwrap_err();
    assert!(matches!(after, ClientError::SessionGone(_)));
    let renewed = session.renew().await.unwrap();
    assert_eq!(fake.line().await.hello.session, 0);
    assert!(renewed.gone().is_none());
}

/// Records in which order things were heard.
#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

impl Watcher for Recorder {
    fn invalidated(&self, invalidation: &v1::Invalidation) {
        self.0
            .lock()
            .push(format!("invalidated {}", invalidation.ino));
    }

    fn forget_all(&self) {
        self.0.lock().push("forget".into());
    }

    fn recalled(&self, _: Recalled) {}

    fn store_all(&self, call: u64) -> bool {
        self.0.lock().push(call.to_string());
        true
    }
}

#[tokio::test]
async fn what_was_stored_for_one_leader_is_no_answer_to_the_next() {
    let (mut fake, recorder) = (fake().await, Arc::new(Recorder::default()));
    let options = SessionOptions {
        watcher: Some(recorder.clone()),
        ..options()
    };
    let session = attach(&[&fake], options).await;
    let asked = || -> Vec<u64> {
        let heard = recorder.0.lock();
        heard.iter().filter_map(|it| it.parse().ok()).collect()
    };
    let mut line = None;
    for count in 1..=2 {
        drop(line.take());
        line.insert(fake.line().await).send(v1::ServerFrame {
            store: 1,
            ..Default::default()
        });
        while asked().len() < count {
            tokio::task::yield_now().await;
        }
    }
    session.stored(asked()[0], 0, String::new());
    session.stored(asked()[1], 3, String::new());
    let answer = v1::Stored {
        call: 1,
        files: 3,
        why: String::new(),
    };
    let first = line.unwrap().requests(1).await.remove(0);
    assert_eq!(first.body, Some(Body::Stored(answer)));
}

#[tokio::test]
async fn an_answer_older_than_an_invalidation_is_not_cacheable() {
    let mut fake = fake().await;
    let recorder = Arc::new(Recorder::default());
    let watched = SessionOptions {
        watcher: Some(recorder.clone()),
        ..options()
    };
    let session = attach(&[&fake], watched).await;
    let mut line = fake.line().await;
    let ticket = session.cache_ticket();
    let reader = session.clone();
    let call = tokio::spawn(async move { reader.get_attr(Ino(5)).await });
    let request = line.requests(1).await.remove(0);
    let at = |seq| Some(v1::Position { epoch: 0, seq });
    line.send(v1::ServerFrame {
        invalidations: vec![v1::Invalidation {
            position: at(9),
            ino: 5,
            attr: true,
            ..Default::default()
        }],
        responses: vec![v1::Response {
            id: request.id,
            position: at(8),
            body: Some(Answer::Attr(v1::Attr::default())),
            ..Default::default()
        }],
        ..Default::default()
    });
    let (_, position) = call.await.unwrap().unwrap();
    assert_eq!(*recorder.0.lock(), ["invalidated 5"], "before the response");
    assert!(!session.cacheable(ticket, position));
    let fresh = Position { seq: 9, ..position };
    assert!(session.cacheable(ticket, fresh));
    let mut events = session.events().unwrap();
    drop(line);
    let _line = fake.line().await;
    while events.recv().await.unwrap() != Event::Reattached {}
    assert!(!session.cacheable(ticket, fresh), "old tickets are void");
    assert_eq!(recorder.0.lock()[1], "forget");
}

#[tokio::test]
async fn the_lease_lives_by_pongs_and_is_lost_without() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    assert!(
        !session.lease_valid(),
        "there is none before the first pong"
    );
    let mut events = session.events().unwrap();
    let mut line = fake.line().await;
    for _ in 0..8 {
        line.frame().await.unwrap();
    }
    assert!(session.lease_valid());
    // 300 ms after the last ping that was answered it is over; the line is held, but says nothing.
    let mut seen = Vec::new();
    while seen.last() != Some(&Event::LeaseLost) {
        seen.push(events.recv().await.unwrap());
    }
    assert!(!session.lease_valid());
    assert_eq!(seen, [Event::LeaseRegained, Event::LeaseLost]);
}

/// Meanwhile others were let in, and nobody could tell it.
#[tokio::test]
async fn a_lease_is_over_when_the_machine_has_slept() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    while !session.lease_valid() {
        line.frame().await.unwrap();
    }
    let mut events = session.events().unwrap();
    BootInstant::sleep(Duration::from_secs(3600));
    assert!(!session.lease_valid());
    assert_eq!(events.recv().await, Some(Event::LeaseLost));
}

#[tokio::test]
async fn a_frame_says_whether_the_lease_was_valid_when_it_was_filled() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    assert!(!line.frame().await.unwrap().within_lease);
    while !line.frame().await.unwrap().within_lease {}
    // Without pongs the lease ends.
    while session.lease_valid() {
        line.frames.message().await.unwrap().unwrap();
    }
    let read = session.get_attr(Ino(1));
    let sent = async {
        loop {
            let frame = line.frames.message().await.unwrap().unwrap();
            let is_read = |it: &v1::Request| matches!(it.body, Some(Body::GetAttr(_)));
            if frame.requests.iter().any(is_read) {
                return frame;
            }
        }
    };
    tokio::select! {
        frame = sent => assert!(!frame.within_lease),
        read = read => panic!("{read:?}"),
    }
}

/// A new leader takes a hello for the word that nothing is cached any more.
#[tokio::test]
async fn a_broken_stream_ends_the_lease_before_the_next_hello() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    while !session.lease_valid() {
        line.frame().await.unwrap();
    }
    let mut events = session.events().unwrap();
    drop(line);
    let line = fake.line().await;
    assert_ne!(line.hello.session, 0, "it was resumed");
    let mut seen = Vec::new();
    while seen.last() != Some(&Event::Reattached) {
        seen.push(events.recv().await.unwrap());
    }
    assert!(seen.contains(&Event::LeaseLost), "{seen:?}");
}

#[tokio::test]
async fn detaching_sends_what_is_queued_and_says_goodbye() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let call = session.clone();
    let waiting = tokio::spawn(async move { call.open(Ino(5), 0, false).await });
    line.requests(1).await;
    session.release(Ino(5));
    let server = tokio::spawn(async move {
        let mut requests = 0;
        while let Some(frame) = line.frame().await {
            requests += frame.requests.len();
            if frame.bye {
                return requests;
            }
        }
        panic!("no goodbye");
    });
    let mut detach = std::pin::pin!(session.detach());
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(detach.as_mut().poll(&mut context).is_pending());
    // Nothing polls `detach` meanwhile, so its timeout cannot be what ends the session.
    let ended = tokio::time::timeout(Duration::from_secs(60), session.ended());
    assert_eq!(ended.await.unwrap(), "detached");
    assert!(detach.as_mut().poll(&mut context).is_ready());
    assert_eq!(server.await.unwrap(), 1, "the release");
    assert!(matches!(
        waiting.await.unwrap(),
        Err(ClientError::SessionGone(_))
    ));
    assert!(session.gone().is_some());
}

#[tokio::test]
async fn only_the_second_rejection_for_lack_of_space_is_final() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let created = spawn_creates(&session, 1).remove(0);
    let mut sequences = Vec::new();
    for verdict in [FsError::QuotaExceeded, FsError::NoSpace] {
        let request = line.requests(1).await.remove(0);
        sequences.push(command(&request).sequence);
        line.respond(vec![v1::Response {
            body: Some(Answer::Reply(v1::Reply {
                error: verdict.into(),
                ..Default::default()
            })),
            ..reply(&request)
        }]);
    }
    assert!(sequences[0] < sequences[1]);
    let verdict = created.await.unwrap();
    assert!(matches!(
        verdict,
        Err(ClientError::Verdict(FsError::NoSpace))
    ));
}

#[tokio::test]
async fn verdicts_say_what_they_are() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    let looker = session.clone();
    let lookups = tokio::spawn(async move {
        let name = Bytes::from_static(b"x");
        let absent = looker.try_lookup(Ino::ROOT, name.clone()).await;
        (absent, looker.lookup(Ino::ROOT, name).await)
    });
    for _ in 0..2 {
        let request = line.requests(1).await.remove(0);
        line.respond(vec![v1::Response {
            id: request.id,
            error: FsError::NotFound.into(),
            position: Some(v1::Position { epoch: 0, seq: 4 }),
            ..Default::default()
        }]);
    }
    let (absent, error) = lookups.await.unwrap();
    let (attr, position) = absent.unwrap();
    assert_eq!((attr, position.seq), (None, 4));
    assert_eq!(error.unwrap_err().errno(), 2);
}

#[tokio::test]
async fn a_refused_attach_says_why_and_an_election_is_waited_for_without_a_storm() {
    let fake = fake().await;
    *fake.refuse.lock() = Some(Status::not_found("volume `photos`"));
    let refused = Session::attach(cluster(&[&fake]), options()).await.err();
    assert!(
        matches!(refused, Some(AttachError::NoVolume { .. })),
        "{refused:?}"
    );
    *fake.refuse.lock() = Some(Status::unauthenticated("bad token"));
    let refused = Session::attach(cluster(&[&fake]), options()).await.err();
    let token = AttachError::Cluster(ClusterError::TokenRefused {
        peer: fake.address.clone(),
    });
    assert_eq!(refused, Some(token));
    *fake.refuse.lock() = Some(Status::unavailable("an election"));
    let before = fake.attempts.load(Ordering::SeqCst);
    let refused = Session::attach(cluster(&[&fake]), options()).await.err();
    assert!(
        matches!(
            refused,
            Some(AttachError::Cluster(ClusterError::NoLeader { .. }))
        ),
        "{refused:?}"
    );
    let attempts = fake.attempts.load(Ordering::SeqCst) - before;
    assert!((10..=80).contains(&attempts), "{attempts} attempts in 2 s");
}

#[tokio::test]
async fn a_new_session_that_ends_before_its_welcome_is_begun_again() {
    let fake = fake().await;
    *fake.ends_next.lock() = true;
    Session::attach(cluster(&[&fake]), options()).await.unwrap();
    assert!(fake.attempts.load(Ordering::SeqCst) >= 2);
}

#[tokio::test]
async fn nobody_there_is_said_soon_and_with_the_addresses() {
    // It refuses connections, and keeps other tests from getting its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let with_deadline = |seconds| {
        let options = ClusterOptions {
            deadline: Duration::from_secs(seconds),
            unreachable_after: Duration::from_millis(200),
            ..Default::default()
        };
        Cluster::new(vec![address.clone()], Token::new(TOKEN).unwrap(), options)
    };
    let (patient, nobody) = (with_deadline(3600), with_deadline(30));
    let status = tokio::time::timeout(Duration::from_secs(60), patient.status()).await;
    let error = status.expect("it ends before the deadline").unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains(&address) && text.contains("heliofs meta"),
        "{text}"
    );
    assert!(text.contains("refused"), "{text}");
    // A change that was certainly not delivered is not reported as "may have taken effect".
    let change = nobody.init_cluster().await.unwrap_err();
    assert!(matches!(change, ClusterError::NoNode { .. }), "{change:?}");
    let attach = Session::attach(nobody, self::options()).await.err();
    assert!(matches!(
        attach,
        Some(AttachError::Cluster(ClusterError::NoNode { .. }))
    ));
}

fn commit(ino: u64) -> v1::command::Op {
    v1::command::Op::Commit(v1::Commit {
        files: vec![v1::FileCommit {
            ino,
            ..Default::default()
        }],
        segments: Vec::new(),
    })
}

fn spawn_commit(
    session: &Session,
    ino: u64,
) -> tokio::task::JoinHandle<Result<v1::Reply, ClientError>> {
    let session = session.clone();
    tokio::spawn(async move { session.mutate(v1::Caller::default(), commit(ino)).await })
}

#[tokio::test]
async fn a_mutation_that_others_leases_are_in_the_way_of_waits_without_a_number() {
    let mut fake = fake().await;
    let session = attach(&[&fake], options()).await;
    let mut line = fake.line().await;
    assert!(line.hello.asks_again);
    let held = spawn_commit(&session, 7);
    let first = line.requests(1).await.remove(0);
    line.respond(vec![v1::Response {
        id: first.id,
        leased: vec![7, 8],
        ..Default::default()
    }]);
    let asked = line.requests(2).await;
    let inos = asked.iter().map(|request| match &request.body {
        Some(Body::GetAttr(ask)) => ask.ino,
        other => panic!("{other:?}"),
    });
    assert_eq!(inos.collect::<Vec<_>>(), [7, 8]);
    // Nobody waits for it meanwhile.
    let calls = spawn_creates(&session, IN_FLIGHT_MAX * 2);
    let mut answered = 0;
    while answered < calls.len() {
        let requests = line.requests(1).await;
        line.respond(requests.iter().map(reply).collect());
        answered += requests.len();
    }
    for call in calls {
        call.await.unwrap().unwrap();
    }
    let answer = |request: &v1::Request| v1::Response {
        id: request.id,
        body: Some(Answer::Attr(v1::Attr::default())),
        ..Default::default()
    };
    line.respond(vec![answer(&asked[0])]);
    line.respond(vec![answer(&asked[1])]);
    let again = line.requests(1).await.remove(0);
    assert_eq!(command(&again).op, Some(commit(7)));
    assert!(command(&again).sequence > IN_FLIGHT_MAX as u64 * 2);
    line.respond(vec![reply(&again)]);
    held.await.unwrap().unwrap();
}

#[tokio::test]
async fn what_is_written_later_is_not_sent_before_a_commit_whose_answer_is_missing() {
    let mut fake = fake().await;
    let quick = SessionOptions {
        op_deadline: Duration::from_secs(2),
        ..options()
    };
    let session = attach(&[&fake], quick).await;
    let mut line = fake.line().await;
    let lost = spawn_commit(&session, 7);
    let first = line.requests(1).await.remove(0);
    let error = tokio::select! {
        error = lost => error.unwrap().unwrap_err(),
        // The leader is there, and answers pings.
        () = async { while line.frame().await.is_some() {} } => panic!("the stream ended"),
    };
    assert!(matches!(error, ClientError::Unknown { .. }), "{error:?}");
    let (later, other) = (spawn_commit(&session, 7), spawn_commit(&session, 8));
    let sent = line.requests(1).await.remove(0);
    assert_eq!(command(&sent).op, Some(commit(8)));
    line.respond(vec![reply(&sent)]);
    other.await.unwrap().unwrap();
    // Nor does it change with a new stream.
    drop(line);
    let mut line = fake.line().await;
    let again = line.requests(1).await.remove(0);
    assert_eq!(command(&again).sequence, command(&first).sequence);
    line.respond(vec![reply(&again)]);
    let then = line.requests(1).await.remove(0);
    assert!(command(&then).sequence > command(&first).sequence);
    line.respond(vec![reply(&then)]);
    later.await.unwrap().unwrap();
}
