//! The latency and the rate of single commits, on heliofs and on etcd, and the loopback round trip
//! that limits both. Each command prints one JSON line.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Endpoint;
use tonic_prost::ProstCodec;

use crate::scale::{Target, create, runtime};

const DURATION: Duration = Duration::from_secs(4);

/// About the size of a create's command, and of the records that it writes.
const PAYLOAD_BYTES: usize = 128;

#[derive(clap::Args)]
pub(crate) struct Heliofs {
    #[command(flatten)]
    target: Target,
    /// Each client has its own connection and one commit in flight.
    #[arg(long)]
    clients: usize,
}

#[derive(clap::Args)]
pub(crate) struct Etcd {
    /// The client URL of the leader.
    #[arg(long)]
    url: String,
    /// Each client has its own connection and one commit in flight.
    #[arg(long)]
    clients: usize,
}

/// The fields of etcd's request that are needed here.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

/// Each client creates empty files in a directory of its own.
pub(crate) fn heliofs(options: &Heliofs) -> anyhow::Result<()> {
    runtime()?.block_on(async {
        let mut clients = Vec::new();
        for client in 0..options.clients {
            let session = options.target.session().await?;
            let name = format!("client-{client}-of-{}", options.clients);
            let directory = create(&session, Ino::ROOT, name, FileKind::Directory).await?;
            clients.push((session, directory));
        }
        let began = Instant::now();
        let runs = clients.iter().map(|(session, directory)| {
            repeat(began, async |number| {
                create(session, *directory, number.to_string(), FileKind::File).await?;
                Ok(())
            })
        });
        print(try_join_all(runs).await?.concat(), began);
        for (session, _) in &clients {
            session.detach().await;
        }
        Ok(())
    })
}

/// Each client puts new keys.
pub(crate) fn etcd(options: &Etcd) -> anyhow::Result<()> {
    runtime()?.block_on(async {
        let (endpoint, mut clients) = (Endpoint::try_from(options.url.clone())?, Vec::new());
        for _ in 0..options.clients {
            clients.push(Grpc::new(endpoint.connect().await?));
        }
        let began = Instant::now();
        let runs = clients.iter_mut().enumerate().map(|(client, grpc)| {
            repeat(began, async move |number| {
                let put = tonic::Request::new(PutRequest {
                    key: format!("client-{client}-of-{}/{number}", options.clients),
                    value: vec![0; PAYLOAD_BYTES],
                });
                let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
                grpc.ready().await?;
                grpc.unary::<_, (), _>(put, path, ProstCodec::default())
                    .await?;
                Ok(())
            })
        });
        print(try_join_all(runs).await?.concat(), began);
        Ok(())
    })
}

/// Two threads exchange a message over TCP, with blocking calls.
pub(crate) fn loopback() -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut message = [0; PAYLOAD_BYTES];
    // If it fails, so does the client's read.
    std::thread::spawn(move || {
        while server.read_exact(&mut message).is_ok() && server.write_all(&message).is_ok() {}
    });
    let began = Instant::now();
    let exchanges = repeat(began, async |_| {
        client.write_all(&message)?;
        Ok(client.read_exact(&mut message)?)
    });
    print(futures::executor::block_on(exchanges)?, began);
    Ok(())
}

/// Returns the latency of each of the calls, which are numbered.
async fn repeat(
    began: Instant,
    mut call: impl AsyncFnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    while began.elapsed() < DURATION {
        let sent = Instant::now();
        call(latencies.len()).await?;
        latencies.push(sent.elapsed());
    }
    Ok(latencies)
}

fn print(latencies: Vec<Duration>, began: Instant) {
    let seconds = began.elapsed().as_secs_f64();
    let latencies: Vec<f64> = latencies.iter().map(Duration::as_secs_f64).collect();
    println!(
        "{}",
        serde_json::json!({ "latencies": latencies, "seconds": seconds })
    );
}
