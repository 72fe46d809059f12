//! A node's databases are closed when its shutdown returns, so that it can start again at once.

use std::sync::Arc;
use std::task::Poll;

use futures::FutureExt;
use futures::future::poll_fn;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Cluster;
use crate::lagging_tokens::Stall;

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_waits_for_the_task_that_applies_the_log() {
    let mut cluster = Cluster::new(3, |_| {}).await;
    let id = cluster.leader_id().await % 3 + 1;
    let node = cluster.nodes.remove(&id).unwrap();
    let (stall, is_stalled, resume) = Stall::new();
    node.context().observers.register(Arc::new(stall));
    let volume = cluster.volume("stall").await;
    is_stalled.await.unwrap();

    // Once the node has dropped its context, it has nothing left to do but to wait.
    let context = Arc::downgrade(node.context());
    let mut shutdown = node.shutdown();
    let has_returned = poll_fn(|task| match shutdown.poll_unpin(task) {
        Poll::Ready(_) => Poll::Ready(true),
        Poll::Pending if context.strong_count() == 0 => Poll::Ready(false),
        Poll::Pending => Poll::Pending,
    });
    assert!(!has_returned.await, "the state is still in use");

    drop(resume);
    shutdown.await.unwrap();
    cluster.start(id).await;
    cluster.all_equal(volume).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_does_not_respond_cannot_keep_the_databases_open() {
    // The preface of HTTP/2, and a SETTINGS frame without settings.
    const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let mut cluster = Cluster::new(1, |_| {}).await;
    let address = cluster.nodes[&1].local_addr();
    let mut client = TcpStream::connect(address).await.unwrap();
    client.write_all(GREETING).await.unwrap();
    client.read_u8().await.unwrap();

    cluster.stop(1).await;
    cluster.start(1).await;
}
