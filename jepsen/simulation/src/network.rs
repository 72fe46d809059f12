//! Connections between mounts and leaders. As with TCP, frames come late, or not any more, but never out of order.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join;
use futures::stream::once;
use futures::{Stream, StreamExt, TryStreamExt};
use meta_client::wire::{Connection, Outgoing, Received, Wire};
use meta_leader::Leader;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::machine::pause;
use crate::node::Admin;
use crate::variant::frames::Forger;

/// Frames that travel together.
const TOGETHER_MAX: usize = 8;

/// A mount's way to all nodes.
pub(crate) struct Link {
    cluster: Arc<Cluster>,
    /// To the nodes, and from them.
    ways: [Way; 2],
    /// Ends the connections that there are.
    reset: Mutex<CancellationToken>,
    forger: Arc<Mutex<Forger>>,
}

/// One direction.
#[derive(Clone)]
struct Way {
    passes: watch::Sender<bool>,
    delay_ms_max: u64,
    /// Replaces the random delays and the partitions.
    latency: Arc<OnceLock<Duration>>,
}

impl Link {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        let delay_ms_max = [2, 5, 40][rand::random_range(0..3)];
        let way = |passes| Way {
            passes: watch::Sender::new(passes),
            delay_ms_max,
            latency: Arc::default(),
        };
        Arc::new(Self {
            cluster,
            ways: [true; 2].map(way),
            reset: Mutex::default(),
            forger: Arc::default(),
        })
    }

    pub(crate) fn set(&self, to_nodes: bool, from_nodes: bool) {
        self.ways[0].passes.send_replace(to_nodes);
        self.ways[1].passes.send_replace(from_nodes);
    }

    /// From now on, the link is reliable and has a fixed latency.
    pub(crate) fn set_round_trip(&self, time: Duration) {
        for way in &self.ways {
            way.latency.set(time / 2).expect("a scene sets it once");
        }
    }

    /// Both ends of each connection find it closed; what was on its way is lost.
    pub(crate) fn reset(&self) {
        std::mem::take(&mut *self.reset.lock()).cancel();
    }
}

impl Wire for Link {
    fn connect(&self, peer: &str) -> io::Result<Connection> {
        if self.ways.iter().any(|way| !*way.passes.borrow()) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let found = self.cluster.listening.lock().get(peer).cloned();
        let (node, leader) = found
            .filter(|(node, _)| !node.died.is_cancelled())
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        let (ways, reset) = (self.ways.clone(), self.reset.lock().clone());
        let forger = Arc::clone(&self.forger);
        Ok(Box::new(move |sent| {
            let (received, connected) = attach(leader, ways, forger, sent);
            tokio::spawn(
                reset.run_until_cancelled_owned(node.died.run_until_cancelled_owned(connected)),
            );
            received
        }))
    }
}

/// What the mount receives, and the connection, which lasts until the leader hears that the mount has hung up.
fn attach(
    leader: Arc<Leader>,
    [there, back]: [Way; 2],
    forger: Arc<Mutex<Forger>>,
    sent: Outgoing,
) -> (Received, impl Future<Output = ()>) {
    let (to_leader, inbound) = mpsc::unbounded_channel();
    let (to_mount, received) = mpsc::unbounded_channel();
    let on_the_way = Arc::clone(&forger);
    let inbound = UnboundedReceiverStream::new(inbound)
        .map(move |frame| on_the_way.lock().sent(frame))
        .map(Ok)
        .boxed();
    let answers = once(async move { leader.attach(Box::new(Admin::default()), inbound).await });
    let in_its_name = to_leader.downgrade();
    let answers = answers.try_flatten().map_ok(move |mut frame| {
        for dropped in frame.invalidations.iter().filter(|it| it.untracked) {
            tracing::info!(ino = dropped.ino, "a mount is told of an untracked inode");
        }
        let forged = forger.lock().answered(&mut frame);
        if let Some((forged, to_leader)) = forged.zip(in_its_name.upgrade()) {
            // The leader has hung up.
            to_leader.send(forged).ok();
        }
        frame
    });
    let connected = async move {
        let hung_up = to_mount.clone();
        let answered = back.carry(answers, to_mount);
        let asked = join(
            there.carry(sent.take_until(hung_up.closed()), to_leader),
            hung_up.closed(),
        );
        tokio::select! {
            () = answered => {}
            _ = asked => {}
        }
    };
    (UnboundedReceiverStream::new(received).boxed(), connected)
}

impl Way {
    async fn travel(&self) {
        pause(0..self.delay_ms_max).await;
        let mut passes = self.passes.subscribe();
        passes
            .wait_for(|passes| *passes)
            .await
            .expect("its sender is at hand");
    }

    /// Until the end of `frames` has arrived, too.
    async fn carry<T: Send + 'static>(
        &self,
        frames: impl Stream<Item = T>,
        to: mpsc::UnboundedSender<T>,
    ) {
        let mut frames = std::pin::pin!(frames.ready_chunks(TOGETHER_MAX));
        let mut last: Option<JoinHandle<()>> = None;
        while let Some(together) = frames.next().await {
            let to = to.clone();
            let deliver = move || {
                for frame in together {
                    // The other end has hung up, which this one is yet to hear.
                    to.send(frame).ok();
                }
            };
            if let Some(&latency) = self.latency.get() {
                let before = last.take();
                last = Some(tokio::spawn(async move {
                    tokio::time::sleep(latency).await;
                    if let Some(before) = before {
                        before.await.expect("a delivery does not panic");
                    }
                    deliver();
                }));
            } else {
                self.travel().await;
                deliver();
            }
        }
        self.travel().await;
    }
}
