//! The way into a gateway: one port for both protocols and `/healthz`, which counts what is asked, and writes a line of each request.

mod connections;
mod linger;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::{CONNECTION, CONTENT_TYPE, EXPECT, RETRY_AFTER};
use axum::http::{Extensions, HeaderMap, HeaderValue, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::serve::Listener;
use heliofs_cache::readiness::{self, Readiness};
use prometheus::{HistogramOpts, HistogramVec, Registry};
use s3s::service::S3Service;
use tokio_util::sync::CancellationToken;
use tower_http::cors::{AllowHeaders, AllowMethods, AllowOrigin, Any, CorsLayer};

use self::connections::{Authenticated, Limits};
use crate::swift::Swift;

/// The names and values of a request's headers. S3 and Swift allow about half of it.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// `http` or `https`, if the request's connection tells.
#[derive(Clone, Copy)]
pub(crate) struct Scheme(pub(crate) Option<&'static str>);

impl Scheme {
    /// That of the connection on which a request came.
    pub(crate) fn of(extensions: &Extensions) -> Option<&'static str> {
        extensions.get::<Self>().and_then(|it| it.0)
    }
}

/// The scheme and the host under which a client has reached the gateway.
pub(crate) fn origin(scheme: &str, uri: &Uri, headers: &HeaderMap) -> String {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    let host = header("host").or(uri.authority().map(|it| it.as_str()));
    // Each proxy on the way appends its own, so the first one is the client's.
    let forwarded = header("x-forwarded-proto").and_then(|it| it.split(',').next());
    let scheme = forwarded
        .map(str::trim)
        .filter(|it| matches!(*it, "http" | "https"))
        .unwrap_or(scheme);
    format!("{scheme}://{}", host.unwrap_or_default())
}

/// Which operation a request turned out to be, and whose key it has.
#[derive(Clone, Default)]
pub(crate) struct Asked {
    /// Clients show it to their operators, and the log has it, too.
    pub(crate) id: String,
    what: Arc<OnceLock<(String, String)>>,
    connection: Authenticated,
}

impl Asked {
    /// `key`: the access key that the request has proven; empty if there is none.
    pub(crate) fn set(&self, operation: String, key: String) {
        if !key.is_empty() {
            self.connection.0.cancel();
        }
        self.what.get_or_init(|| (operation, key));
    }
}

/// A line of the access log.
#[derive(Clone, Debug)]
pub struct Line {
    /// As the client was told it.
    pub id: String,
    /// Where the request came from.
    pub client: SocketAddr,
    /// The name of its key; empty: it proved none.
    pub key: String,
    /// Of HTTP.
    pub method: String,
    /// Without the query, which may sign it.
    pub path: String,
    /// Of the protocol; empty: it was refused before that was known.
    pub operation: String,
    /// Of HTTP.
    pub status: u16,
    /// Until the answer began.
    pub seconds: f64,
}

/// Counts and logs requests.
#[derive(Clone)]
pub struct Observer {
    seconds: HistogramVec,
    log: Option<Arc<dyn Fn(Line) + Send + Sync>>,
}

impl Observer {
    /// `log`: takes each request's line.
    pub fn new(
        registry: &Registry,
        log: Option<Arc<dyn Fn(Line) + Send + Sync>>,
    ) -> prometheus::Result<Self> {
        let options = HistogramOpts::new(
            "heliofs_gateway_request_seconds",
            "Latency until the start of the response, by operation and status",
        );
        let seconds = HistogramVec::new(options, &["operation", "status"])?;
        registry.register(Box::new(seconds.clone()))?;
        Ok(Self { seconds, log })
    }
}

async fn observe(
    State(observer): State<Observer>,
    ConnectInfo(client): ConnectInfo<SocketAddr>,
    mut request: Request,
    next: Next,
) -> Response {
    let (begun, id) = (Instant::now(), format!("{:016X}", rand::random::<u64>()));
    let asked = Asked {
        id: id.clone(),
        what: Arc::default(),
        connection: request.extensions().get().cloned().unwrap_or_default(),
    };
    request.extensions_mut().insert(asked.clone());
    let (method, path) = (
        request.method().to_string(),
        request.uri().path().to_owned(),
    );
    let (expects, is_empty) = (
        request.headers().contains_key(EXPECT),
        request.body().is_end_stream(),
    );
    let mut response = next.run(request).await;
    // A rejected body may be unread. hyper then closes the connection without saying so, or takes
    // the next request of a client that waited for `100 Continue` for that body.
    // An empty body gets no `100 Continue`, after which botocore misreads the next response.
    if expects && is_empty || !is_empty && !response.status().is_success() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    // A body of a known length would be announced, and clients take that for the object's length.
    if response.status() == StatusCode::NOT_MODIFIED {
        let nothing = futures::stream::empty::<io::Result<bytes::Bytes>>();
        *response.body_mut() = Body::from_stream(nothing);
    }
    if let Ok(value) = HeaderValue::from_str(&id) {
        response
            .headers_mut()
            .insert("x-amz-request-id", value.clone());
        response.headers_mut().insert("x-amz-id-2", value.clone());
        response.headers_mut().insert("x-trans-id", value);
    }
    let (operation, key) = asked.what.get().cloned().unwrap_or_default();
    let (status, seconds) = (response.status(), begun.elapsed().as_secs_f64());
    observer
        .seconds
        .with_label_values(&[&operation[..], status.as_str()])
        .observe(seconds);
    if let Some(log) = &observer.log {
        log(Line {
            id,
            client,
            key,
            method,
            path,
            operation,
            status: status.as_u16(),
            seconds,
        });
    }
    response
}

/// Lets scripts of pages from these origins ask, or of all with `*`. They sign as every client does.
fn browsers(origins: Vec<HeaderValue>) -> CorsLayer {
    let is_allowed =
        move |origin: &HeaderValue, _: &_| origins.iter().any(|it| it == origin || it == "*");
    CorsLayer::new()
        .allow_origin(AllowOrigin::predicate(is_allowed))
        .allow_methods(AllowMethods::mirror_request())
        .allow_headers(AllowHeaders::mirror_request())
        .expose_headers(Any)
}

/// Answers balancers. A signed request for this path means a bucket or a key of that name.
async fn health(
    State(state): State<Option<Arc<dyn Readiness>>>,
    request: Request,
    next: Next,
) -> Response {
    let is_signed =
        request.headers().contains_key("authorization") || request.uri().query().is_some();
    let is_probe = matches!(request.uri().path(), "/healthz" | "/ready");
    match is_probe && request.method().is_safe() && !is_signed {
        // Liveness only: restarting a gateway does not end an outage of its cluster or bucket.
        true if request.uri().path() == "/healthz" => readiness::respond(None),
        true => readiness::respond(state.and_then(|state| state.unready())),
        false => next.run(request).await,
    }
}

/// Tells a client to retry, which a load balancer may route to another gateway.
fn superseded(id: &str) -> Response {
    let body = format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>ServiceUnavailable</Code>\
         <Message>The volume has moved to a cluster that this gateway does not use.</Message>\
         <RequestId>{id}</RequestId></Error>"
    );
    let headers = [(CONTENT_TYPE, "application/xml"), (RETRY_AFTER, "1")];
    (StatusCode::SERVICE_UNAVAILABLE, headers, body).into_response()
}

/// All that a gateway answers. `origins`: of web pages whose scripts may ask.
pub fn routes(
    s3: S3Service,
    swift: Arc<Swift>,
    observer: Observer,
    origins: Vec<HeaderValue>,
) -> Router {
    routes_with_readiness(s3, swift, observer, origins, None)
}

/// Like [`routes`]. `/ready` reports `readiness`, and requests get 503 while it is superseded.
pub fn routes_with_readiness(
    s3: S3Service,
    swift: Arc<Swift>,
    observer: Observer,
    origins: Vec<HeaderValue>,
    readiness: Option<Arc<dyn Readiness>>,
) -> Router {
    let state = readiness.clone();
    let bucket_cors = from_fn_with_state(s3.clone(), crate::s3::cors::apply);
    let answer = move |request: Request| async move {
        let is_superseded = || state.as_ref().is_some_and(|state| state.is_superseded());
        let asked = request.extensions().get::<Asked>();
        let id = asked.map(|asked| asked.id.clone()).unwrap_or_default();
        if is_superseded() {
            return superseded(&id);
        }
        let is_read = request.method().is_safe();
        let headers = request.headers().iter();
        let bytes: usize = headers
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum();
        let too_long =
            || format!("the headers of a request can have at most {HEADER_BYTES_MAX} bytes");
        let response = match (Swift::is_asked(&request), bytes > HEADER_BYTES_MAX) {
            (true, false) => swift.answer(request).await,
            (true, true) => (StatusCode::BAD_REQUEST, too_long()).into_response(),
            (false, false) => crate::s3::answer(&s3, request, &id).await,
            (false, true) => crate::s3::reject_headers(too_long(), &id),
        };
        // The request may have waited through a handover. A write that succeeded stays valid.
        match (is_read || !response.status().is_success()) && is_superseded() {
            true => superseded(&id),
            false => response,
        }
    };
    let mut router = Router::new().fallback(answer);
    if !origins.is_empty() {
        router = router.layer(browsers(origins));
    }
    router
        .layer(bucket_cors)
        .layer(from_fn_with_state(observer, observe))
        .layer(from_fn_with_state(readiness, health))
}

/// Serves until `stop`.
pub async fn serve(
    router: Router,
    listener: impl Listener<Addr = SocketAddr>,
    stop: CancellationToken,
) -> io::Result<()> {
    connections::serve(router, listener, |_| None, Limits::default(), stop).await;
    Ok(())
}

/// Like [`serve`], for a listener that accepts both TLS and plaintext. URLs in responses get the
/// scheme of their connection.
pub async fn serve_mixed<L: Listener<Addr = SocketAddr>>(
    router: Router,
    listener: L,
    is_tls: fn(&L::Io) -> bool,
    stop: CancellationToken,
) {
    let scheme = move |io: &L::Io| Some(if is_tls(io) { "https" } else { "http" });
    connections::serve(router, listener, scheme, Limits::default(), stop).await;
}
