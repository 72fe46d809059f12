//! Takes connections: TLS, clear text, or both on one port. The first byte tells which it is.

#[doc(hidden)]
pub mod overflow;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::StreamExt;
use futures::future::ready;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::transport::server::{Connected, TcpConnectInfo, TcpIncoming};
use tonic::{Code, Request, Status};

use crate::refusal::{Refusal, TLS_ONLY_KEY};
use crate::tls::{Loaded, Tls};

/// A TLS record with a handshake begins with it; no HTTP request does. Source: RFC 8446, section 5.1.
const HANDSHAKE: u8 = 22;
/// From the connection to the end of its handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// More connections than that wait in the kernel. Those that say nothing must not keep others out.
const HANDSHAKES_MAX: usize = 10_000;
/// Addresses of callers whose clear text was logged; then they are forgotten and logged again.
const TOLD_MAX: usize = 10_000;

/// What is spoken inside TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC.
    Http2,
    /// Metrics and readiness.
    Http1,
}

/// Connections as they are ready for HTTP.
pub type Incoming = BoxStream<'static, io::Result<Accepted>>;

/// Takes the connections of a listener; dropping the stream closes it. Without `tls` all of them are clear text. With it, clear text
/// is let through as well, so that it can be answered: see [`Caller::is_refused`].
///
/// Handshakes run on the caller's runtime, even if another one polls the stream.
pub fn accept(listener: TcpListener, tls: Option<Arc<Tls>>, protocol: Protocol) -> Incoming {
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let Some(tls) = tls else {
        let clear = |stream: TcpStream| Accepted::new(Either::Left(stream), Known::default());
        return incoming.map(move |stream| stream.map(clear)).boxed();
    };
    let runtime = Handle::current();
    runtime.spawn(Tls::watch(Arc::downgrade(&tls)));
    let door = Arc::new(Door {
        tls,
        protocol,
        told: Mutex::default(),
    });
    incoming
        .map(move |stream| {
            let door = Arc::clone(&door);
            // In a task: a handshake is work for another core.
            let task = runtime.spawn(async move {
                match stream {
                    Ok(stream) => door.open(stream).await.map(Ok),
                    Err(error) => Some(Err(error)),
                }
            });
            async { task.await.ok().flatten() }
        })
        .buffer_unordered(HANDSHAKES_MAX)
        .filter_map(ready)
        .boxed()
}

struct Door {
    tls: Arc<Tls>,
    protocol: Protocol,
    /// Who speaks clear text while that is allowed.
    told: Mutex<BTreeSet<IpAddr>>,
}

impl Door {
    /// `None`: it said nothing, or nothing that makes sense.
    async fn open(&self, stream: TcpStream) -> Option<Accepted> {
        let address = stream.peer_addr().ok()?;
        match timeout(HANDSHAKE_WITHIN, self.greet(stream, address.ip())).await {
            Ok(Ok(accepted)) => accepted,
            Ok(Err(error)) => {
                // Who refuses our certificate says so in an alert.
                tracing::debug!(%address, %error, "a TLS handshake failed");
                None
            }
            Err(_) => None,
        }
    }

    async fn greet(&self, stream: TcpStream, from: IpAddr) -> io::Result<Option<Accepted>> {
        let mut first = [0];
        // Whoever only looks whether somebody listens hangs up here.
        if stream.peek(&mut first).await.unwrap_or(0) == 0 {
            return Ok(None);
        }
        let clear_too = self.tls.clear_too();
        if first[0] != HANDSHAKE {
            if clear_too {
                self.tell(from);
            }
            let known = Known {
                is_refused: !clear_too,
                ..Known::default()
            };
            return Ok(Some(Accepted::new(Either::Left(stream), known)));
        }
        let loaded = self.tls.current();
        let config = match self.protocol {
            Protocol::Http2 => loaded.server.clone(),
            Protocol::Http1 => loaded.web.clone(),
        };
        let config = config.ok_or_else(|| io::Error::other("this node has no certificate"))?;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let node = stream.get_ref().1.peer_certificates().map(|chain| {
            judge(chain, &loaded).inspect_err(|why| {
                tracing::warn!(%from, %why, "a node's certificate is not trusted");
            })
        });
        let known = Known {
            node: node.unwrap_or(Err(Refusal::NoCertificate)),
            must_show: !clear_too,
            is_refused: false,
        };
        Ok(Some(Accepted::new(Either::Right(stream), known)))
    }

    /// While TLS is being turned on, this is how an operator learns who still lacks the CA.
    fn tell(&self, from: IpAddr) {
        let mut told = self.told.lock();
        if told.len() >= TOLD_MAX {
            told.clear();
        }
        if told.insert(from) {
            tracing::warn!(%from, "a client connected in plaintext, which --tls-required would reject");
        }
    }
}

fn judge(chain: &[CertificateDer<'_>], loaded: &Loaded) -> Result<(), Refusal> {
    let (own, between) = chain.split_first().ok_or(Refusal::NoCertificate)?;
    let verified = loaded
        .callers
        .verify_client_cert(own, between, UnixTime::now());
    verified.map(drop).map_err(|error| Refusal::new(&error, ""))
}

/// What is known of whoever called; every request has it among its extensions.
#[derive(Clone, Debug)]
pub struct Caller {
    tcp: TcpConnectInfo,
    known: Arc<Known>,
}

#[derive(Debug)]
struct Known {
    /// Whether it has shown a certificate that a CA of ours signed.
    node: Result<(), Refusal>,
    /// Only callers with a certificate are taken for nodes.
    must_show: bool,
    /// It speaks clear text, and TLS is required.
    is_refused: bool,
}

impl Default for Known {
    /// Where TLS is not required.
    fn default() -> Self {
        Self {
            node: Err(Refusal::NoCertificate),
            must_show: false,
            is_refused: false,
        }
    }
}

impl Caller {
    /// Where it calls from, unless it was gone before that was known.
    pub fn address(&self) -> Option<std::net::SocketAddr> {
        self.tcp.remote_addr()
    }

    /// Whether it is to be told only that TLS is required.
    pub fn is_refused(&self) -> bool {
        self.known.is_refused
    }

    /// Refuses callers without a certificate that a CA of ours signed. For which address it is does not matter: a node that has moved
    /// must reach those that have not heard of it. While clear text is taken as well, nobody is refused.
    pub fn expect_node(&self) -> Result<(), Refusal> {
        match self.known.must_show {
            true => self.known.node.clone(),
            false => Ok(()),
        }
    }

    /// For every call, before all else: refuses clear text where TLS is required.
    pub fn admit(mut request: Request<()>) -> Result<Request<()>, Status> {
        let Some(caller) = request.extensions().get::<Self>().cloned() else {
            return Ok(request);
        };
        if caller.is_refused() {
            let mut metadata = MetadataMap::new();
            metadata.insert(TLS_ONLY_KEY, MetadataValue::from_static("1"));
            let why = Refusal::TlsOnly;
            let why = format!("{why}: {}", why.advice());
            // Mounts of any release go on asking, and find their session again once this is put right.
            return Err(Status::with_metadata(Code::Unavailable, why, metadata));
        }
        // Where `Request::remote_addr` looks for it.
        request.extensions_mut().insert(caller.tcp);
        Ok(request)
    }
}

/// A connection that was taken.
pub struct Accepted {
    io: Either<TcpStream, TlsStream<TcpStream>>,
    caller: Caller,
    /// What [`overflow`] has read ahead.
    unread: Vec<u8>,
    /// Counts this connection against the limit of [`overflow`].
    slot: Option<OwnedSemaphorePermit>,
}

impl Accepted {
    fn new(io: Either<TcpStream, TlsStream<TcpStream>>, known: Known) -> Self {
        let tcp = match &io {
            Either::Left(stream) => stream.connect_info(),
            Either::Right(stream) => stream.get_ref().0.connect_info(),
        };
        let known = Arc::new(known);
        Self {
            io,
            caller: Caller { tcp, known },
            unread: Vec::new(),
            slot: None,
        }
    }

    /// Who it is.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        matches!(self.io, Either::Right(_))
    }
}

impl Connected for Accepted {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller.clone()
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let bytes = self.unread.len().min(buffer.remaining());
            buffer.put_slice(self.unread.drain(..bytes).as_slice());
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
