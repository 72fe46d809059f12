//! HTTP or HTTPS on one port: [`Door`]; `/metrics` and `/ready` behind it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use axum::serve::Listener;
use futures::StreamExt;
use heliofs_proto::task::spawn_boxed;
pub(crate) use heliofs_sdk::internal::encode_metrics as encode;
use meta_transport::Tls;
use meta_transport::accept::{Accepted, Incoming, Protocol, accept};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::show::failure::{Outcome, While};

/// What a service shows of itself.
pub(crate) struct Exposed {
    /// Prometheus' text format.
    pub(crate) metrics: Box<dyn Fn() -> String + Send + Sync>,
    /// Why it can't serve, if it can't.
    pub(crate) unready: Box<dyn Fn() -> Option<String> + Send + Sync>,
}

/// Takes TLS and clear text as a node's port for clients does.
pub(crate) struct Door {
    address: SocketAddr,
    incoming: Incoming,
}

impl Door {
    /// Without `tls` all is clear text.
    pub(crate) fn new(listener: TcpListener, tls: Option<Arc<Tls>>) -> std::io::Result<Self> {
        let address = listener.local_addr()?;
        let incoming = accept(listener, tls, Protocol::Http1);
        Ok(Self { address, incoming })
    }
}

impl Listener for Door {
    type Io = Accepted;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Accepted, SocketAddr) {
        loop {
            match self.incoming.next().await {
                Some(Ok(accepted)) if accepted.caller().is_refused() => {
                    spawn_boxed(refuse(accepted));
                }
                Some(Ok(accepted)) => {
                    if let Some(address) = accepted.caller().address() {
                        return (accepted, address);
                    }
                }
                Some(Err(error)) => {
                    // Open files are short, say: a moment later there may be one.
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_REST).await;
                }
                // A listener has no end.
                None => std::future::pending().await,
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// Tells a client that speaks clear text where TLS is required.
async fn refuse(mut caller: Accepted) {
    let answer = async {
        // What is not read would reset the connection, and the answer with it.
        let mut request = [0; 4096];
        if caller.read(&mut request).await? > 0 {
            caller.write_all(TLS_ONLY.as_bytes()).await?;
        }
        caller.shutdown().await
    };
    if let Ok(Err(error)) = timeout(REFUSE_WITHIN, answer).await {
        tracing::debug!(%error, "a client left");
    }
}

const TLS_ONLY: &str = "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
                        this port speaks TLS only: ask with https://\n";
const REFUSE_WITHIN: Duration = Duration::from_secs(5);
const ACCEPT_REST: Duration = Duration::from_secs(1);

/// Serves until `stop`; the address listened on (port 0 picks one).
pub(crate) async fn start(
    listen: SocketAddr,
    tls: Option<Arc<Tls>>,
    exposed: Exposed,
    stop: CancellationToken,
) -> Outcome<SocketAddr> {
    let listener = TcpListener::bind(listen)
        .await
        .while_(format_args!("listen for metrics at {listen}"))?;
    let door = Door::new(listener, tls).while_("get the metrics address")?;
    let address = door.address;
    let exposed = Arc::new(exposed);
    let for_metrics = Arc::clone(&exposed);
    let certificates = super::tls_metrics::registry();
    let scrape = move || (for_metrics.metrics)() + &encode(&certificates);
    let router = Router::new()
        .route(
            "/metrics",
            get(move || async move {
                // A scrape reads from disk: certificate files, and on a node every quota.
                let text = tokio::task::spawn_blocking(scrape).await;
                text.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
            }),
        )
        .route(
            "/ready",
            get(move || async move {
                match (exposed.unready)() {
                    None => (StatusCode::OK, "ready\n".to_owned()),
                    Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
                }
            }),
        );
    spawn_boxed(async move {
        let server = axum::serve(door, router).with_graceful_shutdown(stop.cancelled_owned());
        if let Err(error) = server.await {
            tracing::warn!(%error, "metrics are no longer served");
        }
    });
    Ok(address)
}
