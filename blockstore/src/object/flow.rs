//! Bytes are counted while they pass between us and a bucket, so that a slow link is not taken for a dead one.
//!
//! `object_store` tells of a request when it is over. Its HTTP client is wrapped for that reason; what a request has to do with whose
//! operation, the task knows that waits for it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use parking_lot::Mutex;

use super::backend::checksums::{CRC_HEADER, CrcReturned};
use super::foreign::Asked;
use super::http::ShuffledAddresses;
use super::trust::{Trust, untrusted};

/// Bytes of an upload that are handed to the connection at once. Shorter ones are not counted.
const PIECE: usize = 64 << 10;

tokio::task_local! {
    /// Of the operation that this task is at.
    static FLOW: Flow;
}

/// Bytes of uploads that are under way, however often they were sent.
#[derive(Clone, Debug, Default)]
pub(super) struct UnderWay(Arc<AtomicU64>);

impl UnderWay {
    pub(super) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// What passes for one operation.
#[derive(Clone, Debug)]
pub(super) struct Flow {
    counts: Arc<Mutex<Counts>>,
    under_way: UnderWay,
}

#[derive(Debug, Default)]
struct Counts {
    /// In both directions, by all attempts.
    all: u64,
    /// Sent by this attempt, and by the one that came furthest.
    sent: u64,
    furthest: u64,
    ended: bool,
}

/// The operation is over when it goes.
pub(super) struct Ends(Flow);

impl Drop for Ends {
    fn drop(&mut self) {
        let mut counts = self.0.counts.lock();
        counts.ended = true;
        self.0
            .under_way
            .0
            .fetch_sub(counts.furthest, Ordering::Relaxed);
    }
}

impl Flow {
    /// An operation begins. `under_way` counts what it sends until then.
    pub(super) fn begin(under_way: &UnderWay) -> (Self, Ends) {
        let flow = Self {
            counts: Arc::default(),
            under_way: under_way.clone(),
        };
        (flow.clone(), Ends(flow))
    }

    /// Requests that `attempt` makes count here.
    pub(super) async fn of<F: Future>(&self, attempt: F) -> F::Output {
        self.counts.lock().sent = 0;
        FLOW.scope(self.clone(), attempt).await
    }

    /// Bytes in both directions, those of failed attempts included.
    pub(super) fn so_far(&self) -> u64 {
        self.counts.lock().all
    }

    fn passed(&self, way: Way, bytes: u64) {
        let mut counts = self.counts.lock();
        counts.all += bytes;
        if way == Way::Out && !counts.ended {
            counts.sent += bytes;
            let further = counts.sent.saturating_sub(counts.furthest);
            counts.furthest += further;
            self.under_way.0.fetch_add(further, Ordering::Relaxed);
        }
    }

    /// Shows that the current attempt is alive, for a store that is not reached over HTTP.
    pub(super) fn note_progress() {
        FLOW.with(|flow| flow.passed(Way::In, 1));
    }

    #[cfg(test)]
    pub(super) fn passed_for_this_task(bytes: u64) {
        FLOW.with(|flow| flow.passed(Way::Out, bytes));
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Way {
    Out,
    In,
}

/// A body that is counted.
struct Counted<B> {
    body: B,
    rest: Bytes,
    way: Way,
    flow: Flow,
}

impl<B> Counted<B> {
    fn new(body: B, way: Way, flow: Flow) -> Self {
        Self {
            body,
            rest: Bytes::new(),
            way,
            flow,
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Counted<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        while self.rest.is_empty() {
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(bytes) => self.rest = bytes,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        let length = match self.way {
            Way::Out => self.rest.len().min(PIECE),
            Way::In => self.rest.len(),
        };
        self.flow.passed(self.way, length as u64);
        Poll::Ready(Some(Ok(Frame::data(self.rest.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, hint) = (self.rest.len() as u64, self.body.size_hint());
        let mut all = SizeHint::new();
        if let Some(upper) = hint.upper() {
            all.set_upper(upper + rest);
        }
        all.set_lower(hint.lower() + rest);
        all
    }
}

/// Makes a bucket's HTTP client.
#[derive(Clone, Debug)]
pub(super) struct Connector {
    pub(super) connect_timeout: Duration,
    /// The most idle connections that are kept.
    pub(super) idle_max: usize,
    pub(super) trust: Trust,
    /// Replaces the network in tests.
    pub(super) in_process: Option<HttpClient>,
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        if let Some(service) = &self.in_process {
            return Ok(HttpClient::new(Client::InProcess(service.clone())));
        }
        let client = self
            .trust
            .for_reqwest()
            .http1_only()
            // A redirect can turn a PUT into a GET, whose success says nothing about the object.
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("heliofs/", env!("CARGO_PKG_VERSION")))
            .dns_resolver(Arc::new(ShuffledAddresses))
            // An object with a `Content-Encoding` must arrive as it is stored.
            .no_gzip()
            .no_brotli()
            .no_zstd()
            .no_deflate()
            .connect_timeout(self.connect_timeout)
            .pool_idle_timeout(Duration::from_secs(60))
            .pool_max_idle_per_host(self.idle_max)
            .build()
            .map_err(|error| object_store::Error::Generic {
                store: "S3",
                source: Box::new(error),
            })?;
        Ok(HttpClient::new(Client::Network(client)))
    }
}

/// It has no timeout: the retry loop sees whether any bytes move, and sets one.
#[derive(Debug)]
enum Client {
    Network(reqwest::Client),
    InProcess(HttpClient),
}

impl Client {
    /// Sends a body in counted pieces, where `object_store` would send it as one.
    async fn upload(
        client: &reqwest::Client,
        request: HttpRequest,
        flow: Flow,
    ) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let url = reqwest::Url::parse(&parts.uri.to_string())
            .map_err(|error| HttpError::new(HttpErrorKind::Request, error))?;
        let mut request = reqwest::Request::new(parts.method, url);
        *request.headers_mut() = parts.headers;
        let body = Counted::new(body, Way::Out, flow.clone());
        *request.body_mut() = Some(reqwest::Body::wrap(body));
        let mut answer = client.execute(request).await.map_err(failed)?;
        let (status, headers) = (answer.status(), answer.headers().clone());
        // A few lines at most, but S3 sends white space for minutes while it completes an upload.
        let mut text = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(failed)? {
            flow.passed(Way::In, piece.len() as u64);
            text.extend_from_slice(&piece);
        }
        let mut response = HttpResponse::new(text.into());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

fn failed(error: reqwest::Error) -> HttpError {
    let kind = match error.is_connect() {
        true => HttpErrorKind::Connect,
        false => HttpErrorKind::Request,
    };
    HttpError::new(kind, error.without_url())
}

#[async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let crc = request.headers().get(CRC_HEADER).cloned();
        let asked = Asked::by(&request);
        let mut sent = async { asked.check(self.send(request).await?).await }.await;
        if let (Ok(response), Some(crc)) = (&mut sent, crc)
            && response.headers().get(CRC_HEADER) == Some(&crc)
        {
            response.extensions_mut().insert(CrcReturned);
        }
        sent.map_err(|error| match untrusted(&error) {
            Some(advice) => HttpError::new(error.kind(), std::io::Error::other(advice)),
            None => error,
        })
    }
}

impl Client {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let flow = FLOW.try_with(Flow::clone).ok();
        let response = match (self, &flow) {
            (Self::Network(client), Some(flow)) if request.body().content_length() > PIECE => {
                return Self::upload(client, request, flow.clone()).await;
            }
            (Self::Network(client), _) => client.call(request).await?,
            (Self::InProcess(service), _) => service.execute(request).await?,
        };
        let Some(flow) = flow else {
            return Ok(response);
        };
        Ok(response.map(|body| HttpResponseBody::new(Counted::new(body, Way::In, flow))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_sent_again_is_under_way_once() {
        let under_way = UnderWay::default();
        let (flow, ends) = Flow::begin(&under_way);
        let send = |bytes| async move { Flow::passed_for_this_task(bytes) };
        flow.of(send(100)).await;
        flow.of(send(70)).await;
        assert_eq!((under_way.bytes(), flow.so_far()), (100, 170));
        flow.of(send(130)).await;
        assert_eq!(under_way.bytes(), 130);
        drop(ends);
        flow.of(send(500)).await;
        assert_eq!(under_way.bytes(), 0);
    }
}
