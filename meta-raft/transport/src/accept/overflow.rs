//! Divides a node's connections between two runtimes, so that a fleet cannot delay Raft.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use futures::StreamExt;
use futures::future::ready;
use futures::stream::poll_fn;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::either::Either;

use super::{Accepted, HANDSHAKE_WITHIN, HANDSHAKES_MAX, Incoming};

/// The HTTP/2 stream window that nodes of every release announce to each other, and clients do not.
/// It tells them apart before the first request. It affects only scheduling, and grants no access.
pub const NODE_WINDOW_BYTES: u32 = 16 << 20;

// Source: RFC 9113, sections 3.4, 4.1 and 6.5.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const SETTINGS: u8 = 4;
const SETTING_BYTES: usize = 6;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// The first stream yields the connections of nodes, and at most `clients_max` open ones of
/// clients. The second yields the rest, and the runtime that polls it does all of their I/O.
/// The first owns the listener, so it must be polled for either to yield.
pub fn split(incoming: Incoming, clients_max: usize) -> (Incoming, Incoming) {
    let slots = Arc::new(Semaphore::new(clients_max));
    let (sender, mut receiver) = mpsc::channel(HANDSHAKES_MAX);
    let first = incoming
        .map(move |accepted| route(accepted, Arc::clone(&slots), sender.clone()))
        .buffer_unordered(HANDSHAKES_MAX)
        .filter_map(|routed| ready(routed.transpose()));
    let overflow = poll_fn(move |context| receiver.poll_recv(context)).map(adopt);
    (first.boxed(), overflow.boxed())
}

/// Returns the connection unless it has gone to `overflow`.
async fn route(
    accepted: io::Result<Accepted>,
    slots: Arc<Semaphore>,
    overflow: mpsc::Sender<Accepted>,
) -> io::Result<Option<Accepted>> {
    let mut accepted = accepted?;
    accepted.slot = slots.try_acquire_owned().ok();
    if accepted.slot.is_some() {
        return Ok(Some(accepted));
    }
    match timeout(HANDSHAKE_WITHIN, is_node(&mut accepted)).await {
        Ok(Ok(true)) => return Ok(Some(accepted)),
        // This fails only at shutdown, and then closes the connection.
        Ok(Ok(false)) => drop(overflow.send(accepted).await),
        failed => tracing::debug!(?failed, "a caller did not begin HTTP/2"),
    }
    Ok(None)
}

/// Reads the caller's first frame, and leaves it for the server to read again.
async fn is_node(accepted: &mut Accepted) -> io::Result<bool> {
    let mut head = [0; PREFACE.len() + FRAME_HEADER_BYTES];
    accepted.io.read_exact(&mut head).await?;
    accepted.unread.extend(head);
    let Some(&[0, 0, length, SETTINGS, ..]) = head.strip_prefix(PREFACE) else {
        return Ok(false);
    };
    let mut settings = vec![0; length.into()];
    accepted.io.read_exact(&mut settings).await?;
    accepted.unread.extend(&settings);
    let window = NODE_WINDOW_BYTES.to_be_bytes();
    Ok(settings
        .chunks(SETTING_BYTES)
        .any(|it| it.strip_prefix(&INITIAL_WINDOW_SIZE) == Some(&window[..])))
}

/// Registers the socket with the current runtime. TLS cannot give it up, so a duplicate replaces it.
fn adopt(mut accepted: Accepted) -> io::Result<Accepted> {
    let socket = match &mut accepted.io {
        Either::Left(socket) => socket,
        Either::Right(tls) => tls.get_mut().0,
    };
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(accepted)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tonic::transport::Endpoint;

    use super::*;
    use crate::accept::{Protocol, accept};

    #[tokio::test]
    async fn clients_overflow_while_all_slots_are_occupied_but_nodes_never_do() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (mut first, mut overflow) = split(accept(listener, None, Protocol::Http2), 1);
        let (client, node) = (8 << 20, NODE_WINDOW_BYTES);
        // The second round finds the slot free again.
        for _ in 0..2 {
            let mut open = Vec::new();
            for (window, overflows) in [(client, false), (client, true), (node, false)] {
                let endpoint = Endpoint::from_shared(url.clone()).unwrap();
                let endpoint = endpoint.initial_stream_window_size(window);
                let channel = endpoint.connect().await.unwrap();
                let (has_overflowed, accepted) = tokio::select! {
                    accepted = first.next() => (false, accepted),
                    accepted = overflow.next() => (true, accepted),
                };
                assert_eq!(has_overflowed, overflows);
                let mut accepted = accepted.unwrap().unwrap();
                for byte in PREFACE {
                    assert_eq!(accepted.read_u8().await.unwrap(), *byte);
                }
                drop(channel);
                let mut frames = Vec::new();
                accepted.read_to_end(&mut frames).await.unwrap();
                assert!(frames.windows(4).any(|it| it == window.to_be_bytes()));
                open.push(accepted);
            }
        }
        drop(first);
        assert!(overflow.next().await.is_none());
    }
}
