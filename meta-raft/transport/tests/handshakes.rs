//! Who understands whom: nodes and clients with TLS, without, and with the wrong certificate, over real connections.

#![allow(missing_docs, clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use meta_transport::accept::{Protocol, accept};
use meta_transport::refusal::TLS_ONLY_KEY;
use meta_transport::{Caller, Dial, Files, Refusal, Tls};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use tokio::net::TcpListener;
use tokio::runtime::Builder;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Status};

const WITHIN: Duration = Duration::from_secs(10);

/// A CA and a certificate for `name` in files.
fn certify(directory: &Path, name: &str) -> Files {
    fs::create_dir_all(directory).unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca_key = KeyPair::generate().unwrap();
    let ca_text = ca.self_signed(&ca_key).unwrap().pem();
    let key = KeyPair::generate().unwrap();
    let own = CertificateParams::new([name.to_owned()]).unwrap();
    let own = own.signed_by(&key, &Issuer::new(ca, ca_key)).unwrap();
    let write = |name: &str, text: String| -> PathBuf {
        let path = directory.join(name);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    };
    Files {
        ca: write("ca.pem", ca_text),
        own: Some((
            write("own.pem", own.pem()),
            write("own.key", key.serialize_pem()),
        )),
    }
}

fn admit_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    let request = Caller::admit(request)?;
    let caller = request.extensions().get::<Caller>().unwrap();
    let known = caller.expect_node();
    known.map_err(|why| Status::permission_denied(why.to_string()))?;
    assert!(request.remote_addr().is_some());
    Ok(request)
}

/// A server without services, which takes calls of nodes only; `host:port`.
async fn serve(tls: Option<Arc<Tls>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder()
        .layer(InterceptorLayer::new(admit_nodes))
        .add_routes(Routes::default())
        .serve_with_incoming(accept(listener, tls, Protocol::Http2));
    tokio::spawn(server);
    address
}

async fn connect(dial: &Dial, address: &str) -> Result<Channel, Refusal> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let connected = dial.connect(endpoint, WITHIN).await;
    connected.map_err(|error| match Refusal::find(&error) {
        Some(why) => why.clone(),
        None => panic!("no reason: {error:?}"),
    })
}

/// What a call ends with. `Unimplemented`: it was let in.
async fn call(dial: &Dial, address: &str) -> Result<Status, Refusal> {
    let mut channel = connect(dial, address).await?;
    std::future::poll_fn(|context| channel.poll_ready(context))
        .await
        .unwrap();
    let request = http::Request::post("/any/call").body(Body::empty());
    let answer = channel.call(request.unwrap()).await.unwrap();
    Ok(Status::from_header_map(answer.headers()).unwrap())
}

fn client(files: &Files) -> Dial {
    let ca = files.ca.clone();
    Dial::new(Some(Tls::load(Files { ca, own: None }, false).unwrap()))
}

#[tokio::test]
async fn nodes_that_require_tls_take_nodes_with_a_certificate_and_tell_others_why_not() {
    let directory = tempfile::tempdir().unwrap();
    let files = certify(&directory.path().join("own"), "127.0.0.1");
    let foreign = certify(&directory.path().join("foreign"), "127.0.0.1");
    let tls = Tls::load(files.clone(), false).unwrap();
    let address = serve(Some(tls.clone())).await;

    let node = call(&Dial::new(Some(tls)), &address).await.unwrap();
    assert_eq!(node.code(), Code::Unimplemented, "{node}");

    let without = call(&client(&files), &address).await.unwrap();
    assert_eq!(without.code(), Code::PermissionDenied);
    assert_eq!(without.message(), Refusal::NoCertificate.to_string());

    // It trusts this server, which does not trust it.
    let mixed = Files {
        ca: files.ca.clone(),
        own: foreign.own.clone(),
    };
    let mixed = Dial::new(Some(Tls::load(mixed, false).unwrap()));
    let mixed = call(&mixed, &address).await.unwrap();
    assert_eq!(mixed.message(), Refusal::UnknownCa.to_string());

    assert_eq!(
        call(&client(&foreign), &address).await.unwrap_err(),
        Refusal::UnknownCa
    );

    let clear = call(&Dial::default(), &address).await.unwrap();
    assert_eq!(clear.code(), Code::Unavailable);
    assert!(clear.metadata().contains_key(TLS_ONLY_KEY));
}

#[tokio::test]
async fn while_tls_is_turned_on_all_nodes_understand_each_other_and_clients_never_fall_back() {
    let directory = tempfile::tempdir().unwrap();
    let files = certify(directory.path(), "127.0.0.1");
    let both = Tls::load(files.clone(), true).unwrap();
    let new = serve(Some(both.clone())).await;
    let old = serve(None).await;
    for (dial, address) in [
        (Dial::default(), &new),
        (Dial::new(Some(both.clone())), &new),
        (Dial::new(Some(both)), &old),
        (client(&files), &new),
    ] {
        let answer = call(&dial, address).await.unwrap();
        assert_eq!(answer.code(), Code::Unimplemented, "{dial:?} {address}");
    }
    assert_eq!(
        call(&client(&files), &old).await.unwrap_err(),
        Refusal::NoTls
    );
}

#[tokio::test]
async fn a_certificate_for_another_host_is_refused_until_its_files_are_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let files = certify(directory.path(), "elsewhere.example");
    let address = serve(Some(Tls::load(files.clone(), false).unwrap())).await;
    assert_eq!(
        call(&client(&files), &address).await.unwrap_err(),
        Refusal::OtherName {
            host: "127.0.0.1".to_owned(),
            names: "elsewhere.example".to_owned(),
        }
    );
    certify(directory.path(), "127.0.0.1");
    let replaced = async {
        while call(&client(&files), &address).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, replaced).await.unwrap();
}

#[test]
fn handshakes_do_not_run_on_the_runtime_that_polls_the_connections() {
    let directory = tempfile::tempdir().unwrap();
    let tls = Tls::load(certify(directory.path(), "127.0.0.1"), false).unwrap();
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let (polling, shaking) = (runtime(), runtime());
    let listener = polling.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    // It says nothing, so its handshake lasts.
    let _caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut incoming = {
        let _entered = shaking.enter();
        accept(listener, Some(tls), Protocol::Http2)
    };
    let tasks = || [&polling, &shaking].map(|it| it.metrics().num_alive_tasks());
    let before = tasks();
    polling.block_on(std::future::poll_fn(|context| {
        assert!(incoming.as_mut().poll_next(context).is_pending());
        if tasks() == before {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    }));
    assert_eq!(tasks(), [before[0], before[1] + 1]);
}
