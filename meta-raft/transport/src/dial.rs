//! Makes connections to nodes.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::either::Either;
use tonic::codegen::http::Uri;
use tonic::codegen::{Service, StdError};
use tonic::transport::{Channel, Endpoint};

use crate::names::Resolver;
use crate::refusal::Refusal;
use crate::tls::{Tls, https};

/// How connections are made: in clear text, or with TLS.
#[derive(Clone, Default)]
pub struct Dial(Option<Shared>, Resolver);

#[derive(Clone)]
struct Shared {
    tls: Arc<Tls>,
    /// Why TLS fails with other nodes, by host: each reason is logged once.
    told: Arc<Mutex<BTreeMap<String, Refusal>>>,
}

impl Dial {
    /// `None`: in clear text.
    pub fn new(tls: Option<Arc<Tls>>) -> Self {
        Self(
            tls.map(|tls| Shared {
                tls,
                told: Arc::default(),
            }),
            Resolver::System,
        )
    }

    /// Connects with TLS to servers that this CA has signed, without a certificate of its own.
    #[doc(hidden)]
    pub fn trusting(ca: std::path::PathBuf) -> Result<Self, crate::tls::TlsError> {
        let files = crate::tls::Files { ca, own: None };
        Ok(Self::new(Some(Tls::load(files, false)?)))
    }

    /// Uses the last known addresses of a name while DNS is slow or down. See [`crate::names`].
    #[must_use]
    pub fn with_cached_names(self) -> Self {
        Self(self.0, Resolver::Cached)
    }

    /// A configuration for an HTTP/1.1 client that trusts whatever the CA file holds at each
    /// handshake. `None` without TLS.
    pub fn https_config(&self) -> Option<ClientConfig> {
        let shared = self.0.as_ref()?;
        Some(https::client_config(&shared.tls))
    }

    fn tcp(&self, within: Duration) -> Tcp {
        let mut tcp = HttpConnector::new_with_resolver(self.1);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(within));
        tcp
    }

    /// The file with the CAs that are trusted; `None`: in clear text.
    pub fn ca(&self) -> Option<&Path> {
        self.0.as_ref().map(|shared| shared.tls.ca())
    }

    /// Connects now. The TCP and TLS handshakes may each take `within`; name resolution does not
    /// count, or a slow DNS server would make every attempt fail.
    pub async fn connect(
        &self,
        endpoint: Endpoint,
        within: Duration,
    ) -> Result<Channel, tonic::transport::Error> {
        match &self.0 {
            None => endpoint.connect_with_connector(self.tcp(within)).await,
            Some(shared) => {
                let connector = shared.connector(self.tcp(within), within);
                endpoint.connect_with_connector(connector).await
            }
        }
    }

    /// Connects at the first call, and again whenever the connection is lost.
    pub fn connect_lazy(&self, endpoint: Endpoint, within: Duration) -> Channel {
        match &self.0 {
            None => endpoint.connect_with_connector_lazy(self.tcp(within)),
            Some(shared) => {
                endpoint.connect_with_connector_lazy(shared.connector(self.tcp(within), within))
            }
        }
    }
}

impl fmt::Debug for Dial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Dial")
            .field(&self.0.as_ref().map(|shared| &shared.tls))
            .finish()
    }
}

type Tcp = HttpConnector<Resolver>;
type Io = Either<TcpStream, TlsStream<TcpStream>>;

/// tonic asks it for connections.
struct Connector {
    tcp: Tcp,
    // Not the endpoint's: that one's end would not count as that of a connection that was never made.
    within: Duration,
    shared: Shared,
}

impl Shared {
    fn connector(&self, tcp: Tcp, within: Duration) -> Connector {
        Connector {
            tcp,
            within,
            shared: self.clone(),
        }
    }

    async fn connect(self, mut tcp: Tcp, uri: Uri, within: Duration) -> Result<Io, StdError> {
        let host = uri.host().unwrap_or_default();
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(host.to_owned())?;
        let stream = tcp.call(uri.clone()).await?.into_inner();
        let connector = TlsConnector::from(self.tls.current().client.clone());
        let error = match timeout(within, connector.connect(name, stream)).await? {
            Ok(stream) => {
                self.told.lock().remove(host);
                return Ok(Either::Right(stream));
            }
            Err(error) => error,
        };
        let Some(refusal) = Refusal::of_handshake(&error, host) else {
            return Err(error.into());
        };
        if !self.tls.clear_too() {
            self.tell(host, &refusal);
            return Err(refusal.into());
        }
        let stream = tcp.call(uri.clone()).await?.into_inner();
        self.tell(host, &refusal);
        Ok(Either::Left(stream))
    }

    /// How the operator of a node learns what is missing. Clients get the refusal themselves.
    fn tell(&self, host: &str, why: &Refusal) {
        let mut told = self.told.lock();
        if !self.tls.is_node() || told.get(host) == Some(why) {
            return;
        }
        told.insert(host.to_owned(), why.clone());
        match self.tls.clear_too() {
            true => {
                tracing::warn!(host, %why, "connected to a node in plaintext, which --tls-required would reject");
            }
            false => tracing::warn!(host, %why, "cannot connect to a node: {}", why.advice()),
        }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Io>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.tcp.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = self
            .shared
            .clone()
            .connect(self.tcp.clone(), uri, self.within);
        Box::pin(async move { connecting.await.map(TokioIo::new) })
    }
}
