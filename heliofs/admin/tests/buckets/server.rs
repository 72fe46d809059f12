//! Serves the mock store in place of the network, and injects the fault of one cell.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use blockstore::layers::in_process::{Served, serve};
use blockstore::object::backend::credentials_on_this_thread;
use bytes::Bytes;
use http_body::{Body, Frame};
use object_store::client::{
    HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
};
use parking_lot::Mutex;

use crate::faults::{Cell, Connection, Extent, Fault, Reply};
use crate::s3::{Objects, Request, S3};

/// Each empty page arrives within the timeout of an attempt, and together they outlast a deadline.
const EMPTY_PAGES: usize = 12;
const EMPTY_PAGE_TAKES: Duration = Duration::from_secs(3);

/// The store during one run.
#[derive(Debug, Default)]
pub(crate) struct Run {
    pub(crate) s3: S3,
    pub(crate) requests: Vec<Request>,
    /// The first request that the fault hit.
    pub(crate) struck: Option<Request>,
    cell: Option<Cell>,
    latency: Duration,
    /// The number of the only valid access key.
    key: u8,
}

impl Run {
    pub(crate) fn new(objects: Objects, cell: Option<Cell>, latency: Duration) -> Self {
        Self {
            s3: S3::with(objects),
            cell,
            latency,
            ..Self::default()
        }
    }

    fn access_key(&self) -> String {
        format!("KEY{}", self.key)
    }

    fn fault_for(&mut self, request: &Request) -> Option<Fault> {
        if !request
            .header("authorization")
            .unwrap()
            .contains(&self.access_key())
        {
            return Some(Fault::ExpiredCredentials);
        }
        match self.s3.cursor(request).empty_pages {
            0 => {}
            EMPTY_PAGES => return None,
            _ => return Some(Fault::EmptyPages),
        }
        let cell = self
            .cell
            .as_mut()
            .filter(|it| it.fault.applies_to(request))?;
        if let Some(first) = &self.struck {
            let lasts = cell.extent == Extent::FromThenOn && first.bucket == request.bucket;
            return lasts.then_some(cell.fault);
        }
        if cell.skipped > 0 {
            cell.skipped -= 1;
            return None;
        }
        self.struck = Some(request.clone());
        self.key += u8::from(cell.fault == Fault::ExpiredCredentials);
        Some(cell.fault)
    }

    fn reply(&mut self, request: Request) -> (Reply, Duration) {
        let fault = self.fault_for(&request);
        let reply = match fault {
            Some(fault) => fault.strike(&mut self.s3, &request),
            None => Reply::Whole(self.s3.respond(&request)),
        };
        self.requests.push(request);
        match fault {
            Some(Fault::EmptyPages) => (reply, EMPTY_PAGE_TAKES),
            _ => (reply, self.latency),
        }
    }
}

/// One store under two addresses. Buckets that this thread opens get their credentials from it.
pub(crate) struct Server {
    run: Arc<Mutex<Run>>,
    addresses: [Served; 2],
}

impl Server {
    pub(crate) fn start() -> Self {
        let run = Arc::new(Mutex::new(Run::default()));
        let source = Arc::clone(&run);
        credentials_on_this_thread(Arc::new(move || source.lock().access_key()));
        let addresses = std::array::from_fn(|_| serve(Service(Arc::clone(&run))));
        Self { run, addresses }
    }

    pub(crate) fn url(&self, bucket: &str) -> String {
        url(&self.addresses[0], bucket)
    }

    pub(crate) fn alias(&self, bucket: &str) -> String {
        url(&self.addresses[1], bucket)
    }

    /// Begins another run, and returns the previous one.
    pub(crate) fn replace(&self, run: Run) -> Run {
        std::mem::replace(&mut *self.run.lock(), run)
    }

    /// Stores `BUCKET/KEY` without a request, and creates the bucket.
    pub(crate) fn insert(&self, path: &str, content: impl Into<Bytes>) {
        let (bucket, _) = path.split_once('/').unwrap();
        let entries = [
            (bucket.to_owned(), Bytes::new()),
            (path.to_owned(), content.into()),
        ];
        self.run.lock().s3.objects.extend(entries);
    }

    pub(crate) fn objects(&self) -> Objects {
        self.run.lock().s3.objects.clone()
    }

    /// How many requests of this run have changed the store.
    pub(crate) fn changes(&self) -> usize {
        self.run.lock().s3.history.len()
    }
}

/// No TLS takes place. The scheme only saves the client from hashing each body for its signature.
fn url(address: &Served, bucket: &str) -> String {
    format!("{}/{bucket}", address.endpoint().replace("http:", "https:"))
}

#[derive(Debug)]
struct Service(Arc<Mutex<Run>>);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = parse(request).await?;
        let is_head = request.method == "HEAD";
        let (reply, latency) = self.0.lock().reply(request);
        tokio::time::sleep(latency).await;
        let (response, ending) = match reply {
            Reply::Whole(response) => (response, None),
            Reply::Half(response, ending) => (response, Some(ending)),
            Reply::Nothing(Connection::Stalls) => return std::future::pending().await,
            Reply::Nothing(Connection::Breaks) => return Err(reset()),
        };
        let length = response.body.len();
        let mut sent = HttpResponse::new(match ending {
            Some(ending) => HttpResponseBody::new(Partial {
                start: response.body.slice(..length / 2),
                ending,
            }),
            None if is_head => Bytes::new().into(),
            None => response.body.into(),
        });
        *sent.status_mut() = response.status.try_into().unwrap();
        sent.headers_mut().insert("content-length", length.into());
        for (name, value) in response.headers {
            sent.headers_mut().insert(name, value.parse().unwrap());
        }
        Ok(sent)
    }
}

/// The keys of these tests need no percent-encoding in a path.
async fn parse(request: HttpRequest) -> Result<Request, HttpError> {
    let (head, body) = request.into_parts();
    let body = HttpResponseBody::new(body).bytes().await?;
    let url = reqwest::Url::parse(&head.uri.to_string()).unwrap();
    let path = url.path().trim_start_matches('/');
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    Ok(Request {
        method: head.method.to_string(),
        bucket: bucket.to_owned(),
        key: key.to_owned(),
        query: url.query_pairs().into_owned().collect(),
        headers: head.headers,
        body,
    })
}

fn reset() -> HttpError {
    let cause = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
    HttpError::new(HttpErrorKind::Interrupted, cause)
}

/// A body of which only the start arrives.
struct Partial {
    start: Bytes,
    ending: Connection,
}

impl Body for Partial {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        if !self.start.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.start)))));
        }
        match self.ending {
            Connection::Stalls => Poll::Pending,
            Connection::Breaks => Poll::Ready(Some(Err(reset()))),
        }
    }
}
