//! The request layer against scripted responses, in paused time.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use heliofs_proto::v1::StorageConfig;
use http_body::{Body, Frame};
use object_store::client::{HttpError, HttpRequest, HttpResponse, HttpResponseBody, HttpService};
use parking_lot::Mutex;

use crate::layers::in_process::{Served, serve};
use crate::object::{From, PlainBucket, Register, Written, prefixes};
use crate::{Bucket, Kind, StoreOptions};

const ETAG: (&str, &str) = ("etag", "\"5f-10\"");
const HTML: (&str, &str) = ("content-type", "text/html");

/// `None` never arrives.
type Reply = Option<HttpResponse>;

/// Each reply takes a second. After the last one, the store no longer responds.
#[derive(Clone, Debug, Default)]
struct Script {
    replies: Arc<Mutex<VecDeque<Reply>>>,
    requests: Arc<Mutex<Vec<HttpRequest>>>,
}

#[async_trait]
impl HttpService for Script {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.requests.lock().push(request);
        let reply = self.replies.lock().pop_front().flatten();
        tokio::time::sleep(Duration::from_secs(1)).await;
        match reply {
            Some(response) => Ok(response),
            None => std::future::pending().await,
        }
    }
}

struct Store {
    script: Script,
    config: StorageConfig,
    served: Served,
}

impl Store {
    fn new(replies: impl IntoIterator<Item = Reply>) -> Self {
        let script = Script::default();
        script.replies.lock().extend(replies);
        let served = serve(script.clone());
        let config = StorageConfig {
            storage: "s3".to_owned(),
            bucket: format!("{}/data", served.endpoint()),
            access_key: "acme".to_owned(),
            secret_key: "a2V5".to_owned(),
            ..StorageConfig::default()
        };
        Self {
            script,
            config,
            served,
        }
    }

    fn bucket(&self) -> Bucket {
        Bucket::open(&self.config, "vol", &StoreOptions::default()).unwrap()
    }

    fn plain(&self) -> PlainBucket {
        PlainBucket::open(&self.config, &StoreOptions::default()).unwrap()
    }

    fn register(&self) -> Register {
        Register::open(&self.config, "vol", "fence", Duration::from_secs(5)).unwrap()
    }

    fn count(&self, in_url: &str) -> usize {
        let requests = self.script.requests.lock();
        let urls = requests.iter().map(|it| it.uri().to_string());
        urls.filter(|url| url.contains(in_url)).count()
    }
}

struct Stalled;

impl Body for Stalled {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        Poll::Pending
    }
}

fn reply(status: u16, headers: &[(&'static str, &str)], body: &str) -> Reply {
    let mut response = HttpResponse::new(body.to_owned().into());
    *response.status_mut() = status.try_into().unwrap();
    let all = response.headers_mut();
    all.insert("content-length", body.len().into());
    for (name, value) in headers {
        all.insert(*name, value.parse().unwrap());
    }
    Some(response)
}

fn ok(body: &str) -> Reply {
    reply(200, &[ETAG], body)
}

fn error(status: u16, code: &str) -> Reply {
    reply(status, &[], &format!("<Error><Code>{code}</Code></Error>"))
}

/// A key that ends with a slash is a common prefix. The last page has an empty token.
fn page(keys: &[&str], token: &str) -> Reply {
    let mut rows = format!("<NextContinuationToken>{token}</NextContinuationToken>");
    for key in keys {
        let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
        rows += &if key.ends_with('/') {
            format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>")
        } else {
            format!("<Contents><Key>{key}</Key><Size>1</Size>{time}</Contents>")
        };
    }
    ok(&format!("<ListBucketResult>{rows}</ListBucketResult>"))
}

fn hierarchical_page(keys: &[&str]) -> Reply {
    let mut rows = String::new();
    for key in keys {
        rows += &if key.ends_with('/') {
            format!("<BlobPrefix><Name>{key}</Name></BlobPrefix>")
        } else {
            format!(
                "<Blob><Name>{key}</Name><Properties><ResourceType>file</ResourceType>\
                 <Last-Modified>Thu, 01 Jan 2026 00:00:00 GMT</Last-Modified>\
                 <Content-Length>1</Content-Length><Content-Type>a/b</Content-Type>\
                 </Properties></Blob>"
            )
        };
    }
    ok(&format!(
        "<EnumerationResults><Blobs>{rows}</Blobs></EnumerationResults>"
    ))
}

#[tokio::test(start_paused = true)]
async fn a_listing_repeats_only_the_page_that_failed() {
    for fault in [
        None,
        error(503, "SlowDown"),
        reply(404, &[], "no route"),
        page(&["vol/a"], "one"),
        ok("<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>"),
    ] {
        let store = Store::new([page(&["vol/a"], "one"), fault, page(&["vol/b"], "")]);
        let listed = store.bucket().list("").await.unwrap();
        assert_eq!(listed, [("a".to_owned(), 1), ("b".to_owned(), 1)]);
        assert_eq!(store.count("continuation-token=one"), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn empty_pages_may_outlast_the_deadline() {
    let empty = || (0..100).map(|token| page(&[], &token.to_string()));
    let store = Store::new(empty().chain([page(&["vol/a"], "")]));
    assert_eq!(store.bucket().list("").await.unwrap().len(), 1);
    let store = Store::new(empty().chain([page(&["vol/"], "")]));
    let found = prefixes(&store.config, &StoreOptions::default()).await;
    assert_eq!(found.unwrap(), ["vol"]);
}

#[tokio::test(start_paused = true)]
async fn a_cycle_of_tokens_is_an_error() {
    let cycle = (0..100).map(|index| page(&[], &(index % 3).to_string()));
    let store = Store::new(cycle.chain([page(&[], "")]));
    let error = store.bucket().list("").await.unwrap_err();
    assert_eq!(error.kind(), Kind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_listing_begins_after_a_name_even_if_the_store_ignores_that() {
    let store = Store::new([page(&["vol/d/a1", "vol/d/a2"], "")]);
    let memory = Arc::new(object_store::memory::InMemory::new());
    let local = Bucket::over_store(memory, "vol", &StoreOptions::default()).unwrap();
    for name in ["d/a1", "d/a2", "d/b"] {
        local.put(name, "x".into()).await.unwrap();
    }
    for bucket in [store.bucket(), local] {
        let listed = bucket.list_prefix("d/a", "d/a1").await.unwrap();
        assert_eq!(listed, [("d/a2".to_owned(), 1)]);
    }
    assert_eq!(store.count("start-after=vol%2Fd%2Fa1"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unusable_key_hides_no_volume() {
    let store = Store::new([(); 2].map(|()| page(&["..", "a", "../", "vol/"], "")));
    let found = prefixes(&store.config, &StoreOptions::default()).await;
    assert_eq!(found.unwrap(), ["vol"]);
}

#[tokio::test(start_paused = true)]
async fn a_hierarchical_namespace_is_listed_in_byte_order() {
    let pages = [
        &["a/1"][..],
        &["a/", "d/", "d-x/", "d.txt"],
        &["d-x/1", "d-x/2"],
        &["d/1"],
    ];
    let mut store = Store::new(pages.map(hierarchical_page));
    store.config.storage = "azure".to_owned();
    store.config.bucket = format!("{}/acme/data", store.served.endpoint());
    let from = From {
        key: "d-x/1".to_owned(),
        inclusive: false,
    };
    let listing = store.plain().list(Some(from), |_| {});
    let keys: Vec<_> = listing.map_ok(|it| it.key).try_collect().await.unwrap();
    assert_eq!(keys, ["d-x/2", "d.txt", "d/1"]);
}

#[tokio::test(start_paused = true)]
async fn a_web_page_is_an_object_only_if_the_store_sent_it() {
    let digest = ("etag", "\"0123456789abcdef0123456789abcdef-2\"");
    let weak = ("etag", "W/\"0123456789abcdef0123456789abcdef\"");
    for proof in [digest, weak, ("x-amz-request-id", "1")] {
        for headers in [&[HTML, ETAG][..], &[HTML], &[]] {
            let foreign = || reply(200, headers, "Back soon");
            let store = Store::new([
                foreign(),
                reply(200, &[HTML, proof], "stored"),
                foreign(),
                error(404, "NoSuchKey"),
                foreign(),
                reply(204, &[], ""),
            ]);
            let plain = store.plain();
            assert_eq!(plain.get("a", None).await.unwrap().bytes, "stored");
            assert_eq!(plain.head("b").await.unwrap(), None);
            plain.delete("c").await.unwrap();
            assert_eq!(store.count("/data/c"), 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_register_survives_one_stall_and_reports_a_silent_store() {
    let stalled = ok("x").map(|it| it.map(|_| HttpResponseBody::new(Stalled)));
    let store = Store::new([stalled, ok("x"), None, ok("")]);
    let register = store.register();
    let (bytes, version) = register.read().await.unwrap().unwrap();
    let written = register.write("y".into(), Some(&version)).await;
    assert!(matches!(written, Ok(Written::Done(_))), "{written:?}");
    for error in [
        register.read().await.unwrap_err(),
        register.write("z".into(), None).await.unwrap_err(),
        register.check_conditions(&bytes).await.unwrap_err(),
        register.remove().await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), Kind::Retry);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_response_is_neither_a_false_conflict_nor_a_false_success() {
    let write = async |replies: Vec<Reply>| {
        let store = Store::new(replies);
        let written = store.register().write("ours".into(), None).await;
        written.map_err(|error| error.kind())
    };
    let rejected = || error(412, "PreconditionFailed");
    let ours = write(vec![None, rejected(), ok("ours")]).await;
    assert!(matches!(ours, Ok(Written::Done(_))), "{ours:?}");
    let theirs = write(vec![None, rejected(), ok("theirs")]).await;
    assert_eq!(theirs.unwrap_err(), Kind::Retry);
    let at_once = write(vec![rejected()]).await;
    assert!(matches!(at_once, Ok(Written::Conflict)), "{at_once:?}");
    let unsupported = write(vec![error(501, "NotImplemented"), ok("")]).await;
    assert_eq!(unsupported.unwrap_err(), Kind::Invalid);
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_is_gone_has_succeeded_only_if_the_object_has_its_content() {
    for (content, expected) in [("new", Ok(())), ("old", Err(Kind::NotFound))] {
        let store = Store::new([
            ok("<Result><UploadId>1</UploadId></Result>"),
            None,
            ok(""),
            None,
            error(404, "NoSuchUpload"),
            ok(content),
            reply(206, &[ETAG, ("content-range", "bytes 0-2/3")], content),
        ]);
        let plain = store.plain();
        let upload = plain.begin("a").await.unwrap();
        let part = plain.put_part(&upload, 0, "new".into()).await.unwrap();
        let finished = plain.finish(&upload, vec![part]).await;
        assert_eq!(finished.map_err(|error| error.kind()), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_bucket_sends_the_checksum_that_object_lock_requires() {
    let store = Store::new((0..3).flat_map(|_| [error(400, "MissingContentMD5"), ok("")]));
    store.bucket().put("a", "x".into()).await.unwrap();
    store.plain().put("a", "x".into()).await.unwrap();
    store.register().write("x".into(), None).await.unwrap();
    for pair in store.script.requests.lock().chunks(2) {
        assert!(pair[1].headers().contains_key("x-amz-checksum-sha256"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_marker_that_cannot_be_read_is_not_reported_as_released() {
    let store = Store::new([]);
    let error = store.bucket().release_marker("u").await.unwrap_err();
    assert_eq!(error.kind(), Kind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn an_upload_begins_again_with_the_checksums_that_object_lock_requires() {
    let store = Store::new([
        ok("<Result><UploadId>first</UploadId></Result>"),
        error(400, "MissingContentMD5"),
        ok("<Result><UploadId>second</UploadId></Result>"),
        reply(204, &[], ""),
        ok(""),
        ok("<Result><ETag>x</ETag></Result>"),
    ]);
    let plain = store.plain();
    let upload = plain.begin("a").await.unwrap();
    let part = plain.put_part(&upload, 0, "x".into()).await.unwrap();
    plain.finish(&upload, vec![part]).await.unwrap();
    assert_eq!(store.count("uploadId=second"), 2);
    let requests = store.script.requests.lock();
    assert!(requests[4].headers().contains_key("x-amz-checksum-sha256"));
}
