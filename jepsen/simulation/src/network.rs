//! Connections between mounts and leaders. As with TCP, bytes come late, or not any more, but never out of order.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::machine::pause;

/// What a connection holds in each direction.
const BUFFER_BYTES: usize = 1 << 20;

/// A process that takes connections.
#[derive(Clone)]
pub(crate) struct Port {
    pub(crate) incoming: mpsc::UnboundedSender<io::Result<DuplexStream>>,
    pub(crate) died: CancellationToken,
}

/// By address.
pub(crate) type Ports = Arc<Mutex<BTreeMap<String, Port>>>;

/// A mount's way to all nodes.
pub(crate) struct Link {
    ports: Ports,
    /// Whether bytes pass to the nodes, and from them.
    passes: [watch::Sender<bool>; 2],
    /// Ends the connections that there are.
    reset: Mutex<CancellationToken>,
    delay_ms_max: u64,
}

impl Link {
    pub(crate) fn new(ports: Ports) -> Arc<Self> {
        Arc::new(Self {
            ports,
            passes: [true; 2].map(watch::Sender::new),
            reset: Mutex::default(),
            delay_ms_max: [2, 5, 40][rand::random_range(0..3)],
        })
    }

    pub(crate) fn set(&self, to_nodes: bool, from_nodes: bool) {
        self.passes[0].send_replace(to_nodes);
        self.passes[1].send_replace(from_nodes);
    }

    /// Both ends of each connection find it closed; what was on its way is lost.
    pub(crate) fn reset(&self) {
        std::mem::take(&mut *self.reset.lock()).cancel();
    }
}

impl meta_transport::dial::Network for Link {
    fn connect(&self, address: &str) -> io::Result<DuplexStream> {
        if self.passes.iter().any(|passes| !*passes.borrow()) {
            return Err(io::ErrorKind::HostUnreachable.into());
        }
        let port = self.ports.lock().get(address).cloned();
        let port = port
            .filter(|port| !port.died.is_cancelled())
            .ok_or(io::ErrorKind::ConnectionRefused)?;
        let ((client, near), (far, server)) = (duplex(BUFFER_BYTES), duplex(BUFFER_BYTES));
        port.incoming
            .send(Ok(server))
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        let (near, far) = (split(near), split(far));
        let there = carry(near.0, far.1, self.passes[0].subscribe(), self.delay_ms_max);
        let back = carry(far.0, near.1, self.passes[1].subscribe(), self.delay_ms_max);
        let both = port
            .died
            .run_until_cancelled_owned(futures::future::join(there, back));
        tokio::spawn(self.reset.lock().clone().run_until_cancelled_owned(both));
        Ok(client)
    }
}

async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut passes: watch::Receiver<bool>,
    delay_ms_max: u64,
) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(1 << 16);
    loop {
        bytes.clear();
        from.read_buf(&mut bytes).await?;
        pause(0..delay_ms_max).await;
        passes
            .wait_for(|passes| *passes)
            .await
            .map(drop)
            .map_err(io::Error::other)?;
        if bytes.is_empty() {
            return to.shutdown().await;
        }
        to.write_all(&bytes).await?;
    }
}
