//! An empty node joins through a relay that interrupts its snapshot.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

const MIB: u64 = 1 << 20;
/// At most 8 MiB are in flight, so a part of this has been stored when a connection is cut.
const CUT_AFTER: u64 = 12 * MIB;

/// Cuts two connections, and then accepts none until `cuts` is raised.
#[derive(Default)]
struct Relay {
    cuts: AtomicU64,
    bytes: AtomicU64,
}

impl Relay {
    async fn run(self: Arc<Self>, listener: TcpListener, to: SocketAddr) {
        while let Ok((from, _)) = listener.accept().await {
            if self.cuts.load(SeqCst) != 2 {
                tokio::spawn(self.clone().carry(from, to));
            }
        }
    }

    async fn carry(self: Arc<Self>, mut from: TcpStream, to: SocketAddr) -> std::io::Result<()> {
        let mut to = TcpStream::connect(to).await?;
        from.set_nodelay(true)?;
        to.set_nodelay(true)?;
        let ((mut requests, mut back), (mut responses, mut forth)) = (from.split(), to.split());
        let forward = async {
            let (mut buffer, mut carried) = (vec![0; 64 << 10], 0);
            while carried < CUT_AFTER || self.cuts.load(SeqCst) >= 2 {
                let count = requests.read(&mut buffer).await?;
                if count == 0 {
                    return std::io::Result::Ok(());
                }
                forth.write_all(&buffer[..count]).await?;
                carried += count as u64;
                self.bytes.fetch_add(count as u64, SeqCst);
            }
            self.cuts.fetch_add(1, SeqCst);
            Ok(())
        };
        tokio::select! {
            ended = forward => ended,
            ended = tokio::io::copy(&mut responses, &mut back) => ended.map(drop),
        }
    }
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let reached = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(3 * SOON, reached).await.expect(what);
}

/// Stores a little over 32 MiB that do not compress.
async fn fill(cluster: &Cluster, volume: VolumeId) {
    for n in 0..550 {
        let created = cluster.create(volume, &n.to_string()).await;
        let mut value = vec![0; 60 << 10];
        aws_lc_rs::rand::fill(&mut value).unwrap();
        let set = Item::Command(v1::Command {
            volume: volume.0,
            op: Some(command::Op::SetXattr(v1::SetXattr {
                ino: created.attr.unwrap().ino,
                name: "user.data".into(),
                value: value.into(),
                ..v1::SetXattr::default()
            })),
            ..v1::Command::default()
        });
        match cluster.propose(set).await {
            Proposed::Reply(reply) => assert_eq!(reply.error(), FsError::None),
            other => panic!("{other:?}"),
        }
    }
}

fn damage_largest_file(directory: &Path) {
    let files = std::fs::read_dir(directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    let path = files.max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    let mut data = std::fs::read(&path).unwrap();
    data[0] ^= 1;
    std::fs::write(path, data).unwrap();
}

/// Adds node 2 and waits until the relay has cut it off. Also returns the relay's address.
async fn interrupted(snapshot_timeout: Duration) -> (Cluster, VolumeId, Arc<Relay>, String) {
    let mut cluster = Cluster::new(1, |config| {
        config.log.entries_min = 5;
        config.log.entries_max = 1000;
        config.raft.snapshot_timeout = snapshot_timeout;
    })
    .await;
    let volume = cluster.volume("v").await;
    fill(&cluster, volume).await;
    until("the log is trimmed", || {
        cluster.nodes[&1].context().log.purged().is_some()
    })
    .await;

    cluster.configs.insert(2, config(2, &cluster.data_dir(2)));
    cluster.start(2).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let relay = Arc::new(Relay::default());
    tokio::spawn(relay.clone().run(listener, cluster.nodes[&2].local_addr()));
    let added = cluster.nodes[&1].raft().add_node(NodeId(2), &address).await;
    assert!(added.unwrap() != Joining::Votes);
    until("the transfer is cut twice", || relay.cuts.load(SeqCst) == 2).await;
    (cluster, volume, relay, address)
}

/// Opens the relay again, and waits until node 2 votes and has the leader's state.
async fn complete(cluster: &Cluster, volume: VolumeId, relay: &Relay, address: &str) {
    relay.cuts.fetch_add(1, SeqCst);
    cluster.create(volume, "meanwhile").await;
    until("the node catches up", || {
        let position = |id: u64| {
            cluster.nodes[&id]
                .context()
                .state
                .head(volume)
                .map(|it| it.0)
        };
        position(2) == position(1)
    })
    .await;
    let raft = cluster.nodes[&1].raft();
    while raft.add_node(NodeId(2), address).await.unwrap() != Joining::Votes {}
    cluster.all_equal(volume).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_transfer_frees_its_checkpoint_and_the_node_joins_when_it_is_back() {
    let (cluster, volume, relay, address) = interrupted(Duration::from_secs(5)).await;
    until("the leader removes the checkpoint", || {
        let mut entries = std::fs::read_dir(cluster.data_dir(1)).unwrap();
        !entries.any(|it| {
            it.unwrap()
                .file_name()
                .to_string_lossy()
                .starts_with("snapshot-")
        })
    })
    .await;
    complete(&cluster, volume, &relay, &address).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_node_resumes_its_snapshot_after_a_lost_connection_and_a_restart() {
    let (mut cluster, volume, relay, address) = interrupted(Duration::from_secs(600)).await;
    cluster.stop(2).await;
    let partial = cluster.data_dir(2).join("incoming-snapshot");
    damage_largest_file(&partial);
    cluster.start(2).await;
    complete(&cluster, volume, &relay, &address).await;
    assert!(!partial.exists());

    let metrics = cluster.nodes[&1].shown().text().unwrap();
    let [sent, reused] = ["sent", "reused"].map(|what| {
        let name = format!("heliofs_meta_snapshot_{what}_bytes_total ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        value.unwrap().parse::<u64>().unwrap()
    });
    assert!(
        sent < 35 * MIB && reused > 4 * MIB,
        "{sent} sent, {reused} reused"
    );
    // Each cut wastes at most what is in flight. Starting over twice would take 56 MiB.
    let carried = relay.bytes.load(SeqCst);
    assert!(carried < (36 + 2 * 8) * MIB, "{carried}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lacks_only_a_few_entries_does_not_vote() {
    let cluster = Cluster::new(1, |_| {}).await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let raft = cluster.nodes[&1].raft();
    let added = timeout(3 * SOON, raft.add_known_node(NodeId(2), &address, [2; 16])).await;
    assert_ne!(added.unwrap().unwrap(), Joining::Votes);
    cluster.volume("v").await;
}
