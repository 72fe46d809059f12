//! What tokens open, call by call.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use heliofs_proto::CALLS;
use heliofs_proto::v1::admin_client::AdminClient;
use heliofs_proto::v1::changelog_client::ChangelogClient;
use heliofs_proto::v1::{self, FsError, TokenKind, admin_object::Is, command::Op, request::Body};
use meta_server::auth::TokenBearer;
use meta_server::auth::rules::takers;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_prost::ProstCodec;

use crate::raw::{Cluster, Raw, create, unlink};

const ROOT: u64 = 1;

async fn token(cluster: &Cluster, name: &str, token: v1::AccessToken) -> String {
    let ask = v1::PutObjectRequest {
        object: Some(v1::AdminObject {
            name: name.to_owned(),
            is: Some(Is::Token(token)),
            ..Default::default()
        }),
        replaces: 0,
    };
    let made = cluster.admin().put_object(ask).await.unwrap().into_inner();
    assert!(made.secret.len() > 64, "{}", made.secret);
    made.secret
}

fn of_volume(volume: u32, read_only: bool) -> v1::AccessToken {
    v1::AccessToken {
        kind: TokenKind::Volume.into(),
        volume,
        read_only,
        ..Default::default()
    }
}

fn of_kind(kind: TokenKind) -> v1::AccessToken {
    v1::AccessToken {
        kind: kind.into(),
        ..Default::default()
    }
}

async fn volume(cluster: &Cluster, name: &str) -> u32 {
    let ask = v1::VolumeCreate {
        name: name.to_owned(),
        storage: Some(v1::StorageConfig {
            storage: "memory".into(),
            ..Default::default()
        }),
        settings: None,
        ..Default::default()
    };
    cluster
        .admin()
        .create_volume(ask)
        .await
        .unwrap()
        .into_inner()
        .id
}

async fn revoke(cluster: &Cluster, name: &str) {
    let delete = v1::DeleteObjectRequest {
        kind: "token".into(),
        name: name.to_owned(),
    };
    cluster.admin().delete_object(delete).await.unwrap();
}

/// Makes a call with an empty message, whatever it is, and waits for its first answer.
async fn call(cluster: &Cluster, path: &'static str, token: Option<&str>) -> Result<(), Status> {
    let mut client = tonic::client::Grpc::new(cluster.channel());
    client.ready().await.unwrap();
    let mut request = Request::new(());
    if let Some(token) = token {
        let value = format!("Bearer {token}").parse().unwrap();
        request.metadata_mut().insert("authorization", value);
    }
    let path = PathAndQuery::from_static(path);
    let codec = ProstCodec::<(), ()>::default();
    let answer = client.server_streaming(request, path, codec).await?;
    answer.into_inner().message().await.map(drop)
}

async fn refused(cluster: &Cluster, path: &'static str, token: Option<&str>, code: Code) {
    match call(cluster, path, token).await {
        Ok(()) => panic!("{path} is answered to {token:?}"),
        Err(status) => assert_eq!(status.code(), code, "{path}: {status}"),
    }
}

fn admin(cluster: &Cluster, token: &str) -> AdminClient<InterceptedService<Channel, TokenBearer>> {
    AdminClient::with_interceptor(cluster.channel(), TokenBearer::new(token).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_is_answered_to_those_whom_it_is_not_for() {
    let cluster = Cluster::start().await;
    let own = cluster.try_attach(|_| {}).await.unwrap().welcome.volume_id;
    let soon = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(3);
    let expires = i64::try_from(soon.as_nanos()).unwrap();
    let expired = v1::AccessToken {
        expires,
        ..of_kind(TokenKind::Admin)
    };
    let expired = token(&cluster, "expired", expired).await;
    let revoked = token(&cluster, "revoked", of_kind(TokenKind::Admin)).await;
    call(&cluster, "/heliofs.v1.Admin/ListVolumes", Some(&revoked))
        .await
        .unwrap();
    revoke(&cluster, "revoked").await;
    let elsewhere = v1::AccessToken {
        networks: vec!["10.0.0.0/8".to_owned()],
        ..of_kind(TokenKind::Admin)
    };
    let elsewhere = token(&cluster, "elsewhere", elsewhere).await;
    let reader = token(&cluster, "reader", of_volume(own, true)).await;
    let writer = token(&cluster, "writer", of_volume(own, false)).await;
    let metrics = token(&cluster, "metrics", of_kind(TokenKind::Metrics)).await;
    let proxy = token(&cluster, "proxy", of_kind(TokenKind::Proxy)).await;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    tokio::time::sleep(soon.saturating_sub(now)).await;
    assert!(CALLS.len() > 30);
    for path in CALLS {
        for token in [
            None,
            Some("wrong"),
            Some(&*expired),
            Some(&*revoked),
            Some(&*elsewhere),
        ] {
            refused(&cluster, path, token, Code::Unauthenticated).await;
        }
        for (token, kind) in [
            (&reader, TokenKind::Volume),
            (&writer, TokenKind::Volume),
            (&metrics, TokenKind::Metrics),
            (&proxy, TokenKind::Proxy),
        ] {
            if !takers(path).contains(&kind) {
                refused(&cluster, path, Some(token), Code::PermissionDenied).await;
            }
        }
    }
    // What changes a cluster, or tells tokens, is for admins whatever the rules say.
    for path in [
        "/heliofs.v1.Admin/UpdateVolume",
        "/heliofs.v1.Admin/DestroyVolume",
        "/heliofs.v1.Admin/PutObject",
        "/heliofs.v1.Admin/ListObjects",
        "/heliofs.v1.RaftTransport/Append",
        "/heliofs.v1.Changelog/Copy",
    ] {
        for token in [&reader, &writer, &metrics, &proxy] {
            refused(&cluster, path, Some(token), Code::PermissionDenied).await;
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_of_one_volume_sees_nothing_of_another() {
    let cluster = Cluster::start().await;
    let mut owner = cluster.try_attach(|_| {}).await.unwrap();
    let (hidden, own) = (owner.welcome.volume_id, volume(&cluster, "own").await);
    let made = owner
        .mutate(create(ROOT, "secret", v1::FileKind::File))
        .await;
    assert_eq!(made.error(), FsError::None);
    for read_only in [true, false] {
        let name = if read_only { "reader" } else { "writer" };
        let secret = token(&cluster, name, of_volume(own, read_only)).await;
        let mut admin = admin(&cluster, &secret);
        let listed = admin.list_volumes(v1::ListVolumesRequest {}).await.unwrap();
        let names: Vec<_> = listed
            .into_inner()
            .volumes
            .into_iter()
            .map(|it| it.name)
            .collect();
        assert_eq!(names, ["own"]);
        let status = admin
            .status(v1::StatusRequest::default())
            .await
            .unwrap()
            .into_inner();
        assert!(status.sessions.iter().all(|session| session.volume == own));
        // What is there and what is not look the same.
        for name in ["vol", "none"] {
            let volume = || name.to_owned();
            let missing = format!("no volume `{name}` in this cluster");
            let check = |status: Status| {
                assert_eq!(
                    (status.code(), status.message()),
                    (Code::NotFound, &*missing)
                );
            };
            let ask = v1::GetVolumeRequest { name: volume() };
            check(admin.get_volume(ask).await.unwrap_err());
            let ask = v1::ListOpensRequest {
                volume: volume(),
                ..Default::default()
            };
            check(admin.list_opens(ask).await.unwrap_err());
            let bearer = TokenBearer::new(&secret).unwrap();
            let mut changelog = ChangelogClient::with_interceptor(cluster.channel(), bearer);
            let ask = v1::FollowRequest {
                volume: volume(),
                ..Default::default()
            };
            check(changelog.follow(ask).await.unwrap_err());
            let attach = |hello: &mut v1::Hello| hello.volume = volume();
            check(
                cluster
                    .frames_with_token(&secret, attach)
                    .await
                    .unwrap_err(),
            );
        }
        let ask = v1::DigestRequest { volume: hidden };
        assert_eq!(admin.digest(ask).await.unwrap_err().code(), Code::NotFound);
        // Nor by the number of a session there.
        let attach = |hello: &mut v1::Hello| {
            hello.volume = "own".to_owned();
            hello.session = owner.session;
        };
        let mut frames = cluster.frames_with_token(&secret, attach).await.unwrap();
        let first = frames.message().await.unwrap().unwrap();
        assert!(first.session_ended && first.welcome.is_none());
    }
    cluster.stop().await;
}

/// Everything that a session can ask to change.
fn changes() -> Vec<Op> {
    vec![
        create(ROOT, "file", v1::FileKind::File),
        create(ROOT, "directory", v1::FileKind::Directory),
        unlink(ROOT, "kept"),
        Op::Link(v1::Link::default()),
        Op::Rename(v1::Rename {
            parent: ROOT,
            name: "kept".into(),
            new_parent: ROOT,
            new_name: "moved".into(),
            ..Default::default()
        }),
        Op::SetAttr(v1::SetAttr {
            ino: ROOT,
            mode: Some(0),
            ..Default::default()
        }),
        Op::SetXattr(v1::SetXattr {
            ino: ROOT,
            name: "user.x".into(),
            ..Default::default()
        }),
        Op::RemoveXattr(v1::RemoveXattr::default()),
        Op::Batch(v1::Batch::default()),
        Op::Commit(v1::Commit::default()),
        Op::Fallocate(v1::Fallocate::default()),
        Op::CopyRange(v1::CopyRange::default()),
        Op::Relocate(v1::Relocate::default()),
        Op::SegmentsAllocate(v1::SegmentsAllocate { count: 256 }),
        Op::InosReserve(v1::InosReserve { count: 1 }),
        Op::RemoveTree(v1::RemoveTree {
            parent: ROOT,
            name: "kept".into(),
        }),
        Op::QuotaSet(v1::QuotaSet::default()),
        Op::QuotaRemove(v1::QuotaRemove::default()),
        Op::SettingsUpdate(v1::SettingsUpdate::default()),
        Op::SessionEnd(v1::SessionEnd {
            session: 1,
            ..Default::default()
        }),
        Op::EpochBegin(v1::EpochBegin::default()),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_token_changes_nothing() {
    let cluster = Cluster::start().await;
    let mut owner = cluster.try_attach(|_| {}).await.unwrap();
    let made = owner.mutate(create(ROOT, "kept", v1::FileKind::File)).await;
    let before = made.position.unwrap().seq;
    let secret = token(&cluster, "reader", of_volume(owner.welcome.volume_id, true)).await;
    let mut reader: Raw = cluster.attach_with_token(&secret).await.unwrap();
    assert!(reader.welcome.read_only);
    for op in changes() {
        let reply = reader.mutate(op.clone()).await;
        let error = reply.error();
        assert!(
            matches!(error, FsError::ReadOnly | FsError::NotPermitted),
            "{op:?}: {error:?}"
        );
    }
    for body in [
        Body::TakeDeletions(v1::TakeDeletions::default()),
        Body::TakeCopies(v1::TakeCopies::default()),
        Body::Maintain(v1::Maintain {
            ask: Some(v1::maintain::Ask::TakeSparse(v1::TakeSparse::default())),
        }),
    ] {
        assert_eq!(reader.read(body).await.error(), FsError::ReadOnly);
    }
    // It can't pass for the owner, whose session it could end, but comes back as itself.
    let resume = |session: u64, proof: &[u8]| {
        let proof = proof.to_vec();
        move |hello: &mut v1::Hello| (hello.session, hello.proof) = (session, proof.into())
    };
    let (session, proof) = (reader.session, reader.welcome.proof.clone());
    for (session, is_let_in) in [(owner.session, false), (session, true)] {
        let attach = resume(session, &proof);
        let mut frames = cluster.frames_with_token(&secret, attach).await.unwrap();
        let first = frames.message().await.unwrap().unwrap();
        assert_eq!(first.welcome.is_some(), is_let_in);
        assert_eq!(first.session_ended, !is_let_in);
    }
    let mut owner = cluster.attach().await;
    let found = owner.read(Body::Lookup(v1::Lookup {
        parent: ROOT,
        name: "kept".into(),
    }));
    assert_eq!(found.await.error(), FsError::None);
    let mut history = cluster.follow(before, false).await.unwrap();
    while let Some(frame) = history.message().await.unwrap() {
        for entry in frame.entries {
            let op = entry.command.unwrap().op;
            assert!(
                matches!(op, Some(Op::SessionBegin(_) | Op::SessionEnd(_))),
                "{op:?}"
            );
        }
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_with_its_token() {
    let cluster = Cluster::start().await;
    let mut owner = cluster.attach().await;
    let own = owner.welcome.volume_id;
    let revoked = token(&cluster, "revoked", of_volume(own, false)).await;
    let mut writer = cluster.attach_with_token(&revoked).await.unwrap();
    let bearer = TokenBearer::new(&revoked).unwrap();
    let mut changelog = ChangelogClient::with_interceptor(cluster.channel(), bearer);
    let ask = v1::FollowRequest {
        volume: "vol".to_owned(),
        follow: true,
        ..Default::default()
    };
    let mut history = changelog.follow(ask).await.unwrap().into_inner();
    let made = writer
        .mutate(create(ROOT, "file", v1::FileKind::File))
        .await;
    assert_eq!(made.error(), FsError::None);
    revoke(&cluster, "revoked").await;
    writer.until_ended().await;
    let ended = loop {
        match history.message().await {
            Ok(frame) => assert!(
                frame.is_some(),
                "the end of a stream looks like that of history"
            ),
            Err(status) => break status,
        }
    };
    assert_eq!(ended.code(), Code::Unauthenticated);
    // What others have goes on.
    let made = owner
        .mutate(create(ROOT, "other", v1::FileKind::File))
        .await;
    assert_eq!(made.error(), FsError::None);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_heeds_a_new_end_of_its_token_and_goes_on_with_its_session() {
    let cluster = Cluster::start().await;
    let own = cluster.try_attach(|_| {}).await.unwrap().welcome.volume_id;
    let secret = token(&cluster, "changed", of_volume(own, false)).await;
    let mut writer = cluster.attach_with_token(&secret).await.unwrap();
    let (session, proof) = (writer.session, writer.welcome.proof.clone());
    let change = async |change: &dyn Fn(&mut v1::AccessToken)| {
        let ask = v1::ListObjectsRequest {
            kind: "token".into(),
            name: "changed".into(),
            ..Default::default()
        };
        let found = cluster.admin().list_objects(ask).await.unwrap();
        let mut object = found.into_inner().objects.remove(0);
        if let Some(Is::Token(token)) = &mut object.is {
            change(token);
        }
        let ask = v1::PutObjectRequest {
            replaces: object.revision,
            object: Some(object),
        };
        cluster.admin().put_object(ask).await.unwrap();
    };
    let soon = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(1);
    let soon = i64::try_from(soon.as_nanos()).unwrap();
    change(&|token| token.expires = soon).await;
    writer.until_ended().await;
    // It may only read from now on, and is known by what it was told when it could write.
    change(&|token| (token.expires, token.read_only) = (0, true)).await;
    let resume = |hello: &mut v1::Hello| (hello.session, hello.proof) = (session, proof);
    let mut frames = cluster.frames_with_token(&secret, resume).await.unwrap();
    let first = frames.message().await.unwrap().unwrap();
    assert!(first.welcome.is_some_and(|welcome| welcome.read_only));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_the_nodes_secret_outlive_a_restart() {
    let cluster = Cluster::start().await;
    let own = cluster.try_attach(|_| {}).await.unwrap().welcome.volume_id;
    let secret = token(&cluster, "kept", of_volume(own, false)).await;
    let cluster = cluster.restarted(|_| {}).await;
    cluster.attach_with_token(&secret).await.unwrap();
    let ask = v1::ListObjectsRequest {
        kind: "token".into(),
        name: String::new(),
        ..Default::default()
    };
    let tokens = cluster
        .admin()
        .list_objects(ask)
        .await
        .unwrap()
        .into_inner();
    let names: Vec<_> = tokens.objects.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(names, ["cluster-secret", "kept"]);
    for object in &tokens.objects {
        let Some(Is::Token(token)) = &object.is else {
            panic!("{object:?}")
        };
        assert!(token.hash.is_empty() && token.seal.is_empty());
    }
    // The node would lock itself out.
    let delete = v1::DeleteObjectRequest {
        kind: "token".into(),
        name: "cluster-secret".into(),
    };
    let refusal = cluster.admin().delete_object(delete).await.unwrap_err();
    assert!(
        refusal
            .message()
            .contains("still authenticates to other nodes with it"),
        "{refusal}"
    );
    cluster.stop().await;
}
