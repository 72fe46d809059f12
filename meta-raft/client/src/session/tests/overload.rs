//! Sessions with a leader that is slow.

use heliofs_proto::v1::elections_server::{Elections, ElectionsServer};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::*;

const SOON: Duration = Duration::from_secs(30);

/// Completes one `AwaitLeader`.
type Wait = oneshot::Sender<Option<String>>;

/// A node that welcomes a client when the test allows it, and then stays silent.
struct Slow {
    address: String,
    /// Hellos are redirected to this node.
    leader: Option<String>,
    hellos: AtomicU64,
    welcomes: Semaphore,
    waits: mpsc::UnboundedSender<Wait>,
}

#[tonic::async_trait]
impl Sessions for Slow {
    type AttachStream = ServerFrames;

    async fn attach(
        &self,
        request: Request<Streaming<v1::ClientFrame>>,
    ) -> Result<Response<ServerFrames>, Status> {
        self.hellos.fetch_add(1, Ordering::SeqCst);
        if let Some(leader) = &self.leader {
            let mut status = Status::failed_precondition("not the leader");
            status
                .metadata_mut()
                .insert("heliofs-leader", leader.parse().unwrap());
            return Err(status);
        }
        self.welcomes.acquire().await.unwrap().forget();
        let (out, receiver) = mpsc::unbounded_channel();
        let welcome = Some(v1::Welcome {
            session: SESSION,
            lease_ms: 100,
            session_timeout_ms: 3_600_000,
            ..Default::default()
        });
        out.send(Ok(v1::ServerFrame {
            welcome,
            ..Default::default()
        }))
        .unwrap();
        let mut frames = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(_)) = frames.message().await {}
            drop(out);
        });
        Ok(Response::new(Box::pin(UnboundedReceiverStream::new(
            receiver,
        ))))
    }
}

#[tonic::async_trait]
impl Elections for Slow {
    async fn await_leader(
        &self,
        _: Request<v1::AwaitLeaderRequest>,
    ) -> Result<Response<v1::AwaitLeaderResponse>, Status> {
        let (wait, ended) = oneshot::channel();
        self.waits.send(wait).ok();
        let leader = ended.await.unwrap_or_default();
        Ok(Response::new(v1::AwaitLeaderResponse { leader }))
    }
}

async fn node(leader: Option<&str>) -> (Arc<Slow>, mpsc::UnboundedReceiver<Wait>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (waits, waiting) = mpsc::unbounded_channel();
    let node = Arc::new(Slow {
        address: listener.local_addr().unwrap().to_string(),
        leader: leader.map(str::to_owned),
        hellos: AtomicU64::new(0),
        welcomes: Semaphore::new(0),
        waits,
    });
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(SessionsServer::from_arc(node.clone()))
            .add_service(ElectionsServer::from_arc(node.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    (node, waiting)
}

fn cluster_at(node: &Slow, options: ClusterOptions) -> Cluster {
    Cluster::new(
        vec![node.address.clone()],
        Token::new(TOKEN).unwrap(),
        options,
    )
}

#[tokio::test]
async fn a_slow_leader_gets_one_hello_and_is_left_only_for_a_successor() {
    let (leader, _) = node(None).await;
    let (follower, mut waits) = node(Some(leader.address.as_str())).await;
    let hellos = || [&leader, &follower].map(|it| it.hellos.load(Ordering::SeqCst));
    let cluster = cluster_at(&follower, ClusterOptions::default());
    let attaching = tokio::spawn(Session::attach(cluster, options()));
    let _pending = timeout(SOON, waits.recv()).await.unwrap();
    leader.welcomes.add_permits(1);
    let _session = attaching.await.unwrap().unwrap();

    // No pong ever comes, and the follower knows of no other leader.
    for _ in 0..3 {
        drop(timeout(SOON, waits.recv()).await.unwrap());
    }
    let wait = timeout(SOON, waits.recv()).await.unwrap().unwrap();
    assert_eq!(hellos(), [1, 1]);
    let mut successor = fake().await;
    wait.send(Some(successor.address.clone())).unwrap();
    assert_eq!(successor.line().await.hello.session, SESSION);
}

#[tokio::test]
async fn a_welcome_is_outdated_by_a_reconnect_and_by_the_end_of_the_session() {
    let (leader, _) = node(None).await;
    leader.welcomes.add_permits(1);
    let cluster = cluster_at(&leader, ClusterOptions::default());
    let session = Session::attach(cluster, options()).await.unwrap();
    let mut outdated = session.welcome_outdated(&session.welcome());
    assert!(futures::poll!(&mut outdated).is_pending());
    leader.welcomes.add_permits(1);
    session.reconnect();
    timeout(SOON, outdated).await.unwrap();
    assert_eq!(session.gone(), None);

    let outdated = session.welcome_outdated(&session.welcome());
    drop(session);
    timeout(SOON, outdated).await.unwrap();
}

#[tokio::test]
async fn a_mount_waits_for_a_slow_node_that_a_command_gives_up_on() {
    let (leader, _) = node(None).await;
    let limits = ClusterOptions {
        unreachable_after: Duration::from_millis(1200),
        attempt_timeout: Duration::from_millis(100),
        ..Default::default()
    };
    let mount = tokio::spawn(Session::attach(
        cluster_at(&leader, limits.clone()),
        options(),
    ));
    let (other, _) = node(None).await;
    for _ in 0..2 {
        let command = SessionOptions {
            short_lived: true,
            ..options()
        };
        let error = Session::attach(cluster_at(&other, limits.clone()), command)
            .await
            .err();
        assert!(
            matches!(
                error,
                Some(AttachError::Cluster(ClusterError::NoNode { .. }))
            ),
            "{error:?}"
        );
    }
    leader.welcomes.add_permits(1);
    mount.await.unwrap().unwrap();
    assert_eq!(leader.hellos.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_follower_that_reports_the_new_leader_gets_no_second_hello() {
    let (leader, _) = node(None).await;
    leader.welcomes.add_permits(1);
    let (follower, mut waits) = node(Some("")).await;
    let cluster = cluster_at(&follower, ClusterOptions::default());
    let attaching = tokio::spawn(Session::attach(cluster, options()));
    let wait = timeout(SOON, waits.recv()).await.unwrap().unwrap();
    wait.send(Some(leader.address.clone())).unwrap();
    let _session = attaching.await.unwrap().unwrap();
    assert_eq!(follower.hellos.load(Ordering::SeqCst), 1);
}
