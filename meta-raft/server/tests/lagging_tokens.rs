//! A follower that has not applied the change of a token yet responds as if it had.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use heliofs_proto::v1::admin_client::AdminClient;
use heliofs_proto::v1::{self, TokenKind, admin_object::Is};
use meta_server::Node;
use meta_server::auth::TokenBearer;
use meta_server::observer::{AppliedItem, ApplyObserver};
use tokio::sync::oneshot;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::cluster::Cluster;

const NODES_TOKEN: &str = "test token";

type Admin = AdminClient<InterceptedService<Channel, TokenBearer>>;

/// Blocks the apply task once, until the sender of the second channel is dropped.
pub struct Stall(Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>>);

impl Stall {
    /// Also returns what reports the stall, and what ends it by being dropped.
    pub fn new() -> (Self, oneshot::Receiver<()>, mpsc::Sender<()>) {
        let ((stalled, is_stalled), (resume, resumed)) = (oneshot::channel(), mpsc::channel());
        (
            Self(Mutex::new(Some((stalled, resumed)))),
            is_stalled,
            resume,
        )
    }
}

impl ApplyObserver for Stall {
    fn applied(&self, _: &[AppliedItem<'_>]) {}

    fn reset(&self) {}

    fn volumes_changed(&self) {
        let Some((stalled, resume)) = self.0.lock().unwrap().take() else {
            return;
        };
        stalled.send(()).unwrap();
        if tokio::runtime::Handle::current().metrics().num_workers() == 1 {
            // The node itself must keep its commit thread free.
            resume.recv().unwrap_err();
        } else {
            tokio::task::block_in_place(|| resume.recv().unwrap_err());
        }
    }
}

async fn connect(node: &Node) -> Channel {
    let endpoint = Channel::from_shared(format!("http://{}", node.local_addr())).unwrap();
    endpoint.connect().await.unwrap()
}

fn admin(channel: &Channel, token: &str) -> Admin {
    AdminClient::with_interceptor(channel.clone(), TokenBearer::new(token).unwrap())
}

/// A token of the volume `vol`, and a follower that knows it but applies nothing further.
struct Lagging {
    cluster: Cluster,
    leader: Admin,
    follower: Channel,
    created: v1::PutObjectResponse,
    resume: mpsc::Sender<()>,
}

impl Lagging {
    async fn start(mut token: v1::AccessToken) -> Self {
        let cluster = Cluster::new(3, |config| {
            config.raft.election_min = Duration::from_secs(5);
            config.raft.election_max = Duration::from_secs(10);
        })
        .await;
        let volume = cluster.volume("vol").await;
        if token.kind() == TokenKind::Volume {
            token.volume = volume.0;
        }
        let id = cluster.leader_id().await;
        let mut leader = admin(&connect(&cluster.nodes[&id]).await, NODES_TOKEN);
        let put = v1::PutObjectRequest {
            object: Some(v1::AdminObject {
                name: "app".to_owned(),
                is: Some(Is::Token(token)),
                ..Default::default()
            }),
            replaces: 0,
        };
        let created = leader.put_object(put).await.unwrap().into_inner();
        let node = &cluster.nodes[&(id % 3 + 1)];
        node.context().reads.linearizable().await.unwrap();
        let (stall, is_stalled, resume) = Stall::new();
        node.context().observers.register(Arc::new(stall));
        cluster.volume("stall").await;
        is_stalled.await.unwrap();
        Self {
            follower: connect(node).await,
            cluster,
            leader,
            created,
            resume,
        }
    }

    async fn change(&mut self, change: impl FnOnce(&mut v1::AccessToken)) {
        let mut object = self.created.object.clone().unwrap();
        let Some(Is::Token(token)) = &mut object.is else {
            panic!("{object:?}");
        };
        change(token);
        let put = v1::PutObjectRequest {
            replaces: object.revision,
            object: Some(object),
        };
        self.leader.put_object(put).await.unwrap();
    }

    async fn revoke(&mut self) {
        let delete = v1::DeleteObjectRequest {
            kind: "token".into(),
            name: "app".into(),
        };
        self.leader.delete_object(delete).await.unwrap();
    }

    async fn get_volume(self) -> Result<v1::Volume, Status> {
        let ask = || v1::GetVolumeRequest { name: "vol".into() };
        self.call(async |client| client.get_volume(ask()).await)
            .await
    }

    /// Calls the follower with the token, and only then lets it catch up.
    async fn call<T>(
        mut self,
        call: impl AsyncFn(&mut Admin) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let mut client = admin(&self.follower, &self.created.secret);
        let resume = async {
            // These follow the query on its connection, so the node has begun it by then.
            let mut own = admin(&self.follower, NODES_TOKEN);
            for _ in 0..3 {
                own.status(v1::StatusRequest::default()).await.unwrap();
            }
            drop(self.resume);
        };
        let (mut response, ()) = tokio::join!(call(&mut client), resume);
        // Every client repeats such a call.
        if matches!(&response, Err(status) if status.code() == Code::Unavailable) {
            response = call(&mut client).await;
        }
        drop((client, self.follower, self.leader));
        for id in 1..=3 {
            self.cluster.stop(id).await;
        }
        response.map(Response::into_inner)
    }
}

fn writer() -> v1::AccessToken {
    v1::AccessToken {
        kind: TokenKind::Volume.into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_token_gets_no_credentials() {
    let mut lagging = Lagging::start(writer()).await;
    lagging.revoke().await;
    let status = lagging.get_volume().await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_admin_token_gets_no_credentials_from_an_empty_update() {
    let token = v1::AccessToken {
        kind: TokenKind::Admin.into(),
        ..Default::default()
    };
    let mut lagging = Lagging::start(token).await;
    lagging.revoke().await;
    let ask = || v1::UpdateVolumeRequest {
        name: "vol".into(),
        ..Default::default()
    };
    let updated = lagging.call(async |client| client.update_volume(ask()).await);
    let status = updated.await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_was_made_read_only_gets_no_write_access() {
    let mut lagging = Lagging::start(writer()).await;
    lagging.change(|token| token.read_only = true).await;
    assert!(lagging.get_volume().await.unwrap().read_only);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_whose_restriction_was_lifted_is_accepted() {
    let elsewhere = v1::AccessToken {
        networks: vec!["10.0.0.0/8".to_owned()],
        ..writer()
    };
    let mut lagging = Lagging::start(elsewhere).await;
    lagging.change(|token| token.networks.clear()).await;
    assert_eq!(lagging.get_volume().await.unwrap().name, "vol");
}
