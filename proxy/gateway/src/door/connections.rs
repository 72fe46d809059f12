//! Accepts connections, and limits the time and memory of those that have not authenticated.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ConnectInfo;
use axum::serve::Listener;
use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::Scheme;
use super::linger::Lingering;

/// What a connection buffers in each direction. A longer request head gets status 431.
const BUFFER_BYTES: usize = 128 << 10;

/// The limits of connections.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    /// A connection without an authenticated request takes no further requests after this time,
    /// and is closed after half as long again.
    anonymous: Duration,
    /// How many of those there may be. Beyond that, they are closed after a tenth of their time.
    anonymous_max: usize,
    /// How long any HTTP/1 connection may take to send its next request. It exceeds the 60 seconds for
    /// which load balancers reuse a connection.
    idle: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            anonymous: Duration::from_secs(10),
            anonymous_max: 512,
            idle: Duration::from_secs(120),
        }
    }
}

/// Cancelled by the first authenticated request of a connection.
#[derive(Clone, Default)]
pub(super) struct Authenticated(pub(super) CancellationToken);

/// Serves until `stop`, and then until the requests in flight have ended.
pub(super) async fn serve<L: Listener<Addr = SocketAddr>>(
    router: Router,
    mut listener: L,
    scheme: impl Fn(&L::Io) -> Option<&'static str>,
    limits: Limits,
    stop: CancellationToken,
) {
    let places = Arc::new(Semaphore::new(limits.anonymous_max));
    let (crowded, tasks) = (Arc::new(Notify::new()), TaskTracker::new());
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.idle)
        .max_buf_size(BUFFER_BYTES);
    loop {
        let accepted = stop.run_until_cancelled(async {
            let (io, client) = listener.accept().await;
            loop {
                match timeout(limits.anonymous / 100, Arc::clone(&places).acquire_owned()).await {
                    Ok(place) => return (io, client, place.expect("nobody closes the semaphore")),
                    Err(_) => crowded.notify_waiters(),
                }
            }
        });
        let Some((io, client, place)) = accepted.await else {
            break;
        };
        let authenticated = Authenticated::default();
        let router = router.clone().layer((
            Extension(ConnectInfo(client)),
            Extension(Scheme(scheme(&io))),
            Extension(authenticated.clone()),
        ));
        let (builder, crowded, stop) = (builder.clone(), Arc::clone(&crowded), stop.child_token());
        tasks.spawn(async move {
            let service = TowerToHyperService::new(router);
            let io = TokioIo::new(Lingering::new(io));
            let mut connection = std::pin::pin!(builder.serve_connection(io, service));
            let served = async {
                let ended = match stop.run_until_cancelled(connection.as_mut()).await {
                    Some(ended) => ended,
                    None => {
                        connection.as_mut().graceful_shutdown();
                        connection.await
                    }
                };
                if let Err(error) = ended {
                    tracing::debug!(%client, %error, "a connection failed");
                }
            };
            tokio::select! {
                () = served => {}
                () = expiry(limits, place, &authenticated, &crowded, &stop) => {
                    tracing::debug!(%client, "closing a connection that has not authenticated");
                }
            }
        });
    }
    drop(listener);
    tasks.close();
    tasks.wait().await;
}

/// Ends when a connection must be closed, and never once it has authenticated.
async fn expiry(
    limits: Limits,
    place: OwnedSemaphorePermit,
    authenticated: &Authenticated,
    crowded: &Notify,
    stop: &CancellationToken,
) {
    let displaced = async {
        sleep(limits.anonymous / 10).await;
        crowded.notified().await;
    };
    let expired = async {
        sleep(limits.anonymous).await;
        stop.cancel();
        sleep(limits.anonymous / 2).await;
    };
    tokio::select! {
        biased;
        () = authenticated.0.cancelled() => drop(place),
        () = displaced => return,
        () = expired => return,
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";

    /// A server for which every request is authenticated.
    async fn start(anonymous: Duration, anonymous_max: usize) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let admit = |Extension(it): Extension<Authenticated>| async move { it.0.cancel() };
        let limits = Limits {
            anonymous,
            anonymous_max,
            ..Limits::default()
        };
        let router = Router::new().route("/", get(admit));
        tokio::spawn(serve(
            router,
            listener,
            |_| None,
            limits,
            CancellationToken::new(),
        ));
        address
    }

    async fn connect(address: SocketAddr, sent: &[u8]) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        stream
    }

    async fn is_served(stream: &mut TcpStream) -> bool {
        let mut response = [0; 1024];
        let read = timeout(Duration::from_secs(30), stream.read(&mut response)).await;
        read.expect("the connection hangs").is_ok() && response.starts_with(b"HTTP/1.1 200")
    }

    #[tokio::test]
    async fn only_a_connection_that_has_authenticated_may_stay_idle() {
        let address = start(Duration::from_millis(500), 10).await;
        let mut known = connect(address, REQUEST).await;
        assert!(is_served(&mut known).await);
        for mut stranger in [
            connect(address, b"").await,
            connect(address, b"GET / HT").await,
        ] {
            assert!(!is_served(&mut stranger).await);
        }
        known.write_all(REQUEST).await.unwrap();
        assert!(is_served(&mut known).await);
    }

    #[tokio::test]
    async fn a_client_can_finish_a_body_that_nobody_reads_and_then_gets_its_response() {
        let address = start(Duration::from_secs(30), 10).await;
        let body = vec![0; 32 << 20];
        let head = format!(
            "GET / HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n",
            body.len()
        );
        let mut client = connect(address, &[head.as_bytes(), &body].concat()).await;
        assert!(is_served(&mut client).await);
    }

    #[tokio::test]
    async fn idle_strangers_make_way_for_a_new_client() {
        let address = start(Duration::from_secs(5), 1).await;
        let mut stranger = connect(address, b"GET / HT").await;
        assert!(is_served(&mut connect(address, REQUEST).await).await);
        assert!(!is_served(&mut stranger).await);
    }
}
