//! A correct S3 store in memory, with short pages. It has no I/O and no clock.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use bytes::Bytes;
use reqwest::header::HeaderMap;

/// A few objects are enough for a listing of several pages.
const PAGE_KEYS: usize = 3;

/// Contents by `BUCKET/KEY`. A bucket itself is an entry without a slash.
pub(crate) type Objects = BTreeMap<String, Bytes>;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) bucket: String,
    pub(crate) key: String,
    pub(crate) query: BTreeMap<String, String>,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|it| it.to_str().unwrap())
    }

    pub(crate) fn parameter(&self, name: &str) -> Option<&str> {
        self.query.get(name).map(String::as_str)
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.bucket, self.key)
    }

    pub(crate) fn is_listing(&self) -> bool {
        self.query.contains_key("list-type")
    }
}

pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Bytes,
}

impl Response {
    fn new(status: u16, body: impl Into<Bytes>) -> Self {
        let headers = vec![("x-amz-request-id", "1".to_owned())];
        Self {
            status,
            headers,
            body: body.into(),
        }
    }

    fn xml(status: u16, root: &str, content: &str) -> Self {
        Self::new(status, format!("<{root}>{content}</{root}>"))
            .with("content-type", "application/xml")
    }

    pub(crate) fn error(status: u16, code: &str) -> Self {
        Self::xml(
            status,
            "Error",
            &format!("<Code>{code}</Code><Message>{code}</Message>"),
        )
    }

    pub(crate) fn with(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }
}

/// What is left of a listing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cursor {
    after: String,
    before: Option<String>,
    /// How many empty pages have led here since the last key.
    pub(crate) empty_pages: usize,
}

#[derive(Debug, Default)]
pub(crate) struct S3 {
    pub(crate) objects: Objects,
    /// The objects after each change.
    pub(crate) history: Vec<Objects>,
    /// A continuation token is an index of this.
    cursors: Vec<Cursor>,
    /// An upload's id is an index of this. An upload that has ended is `None`.
    uploads: Vec<Option<BTreeMap<u32, Bytes>>>,
}

impl S3 {
    pub(crate) fn with(objects: Objects) -> Self {
        Self {
            objects,
            ..Self::default()
        }
    }

    pub(crate) fn respond(&mut self, request: &Request) -> Response {
        let exists = self.objects.contains_key(&request.bucket);
        match (request.method.as_str(), request.key.as_str()) {
            ("PUT", "") if exists => Response::error(409, "BucketAlreadyOwnedByYou"),
            ("PUT", "") => self.store(request.bucket.clone(), Bytes::new()),
            _ if !exists => Response::error(404, "NoSuchBucket"),
            ("HEAD", "") => Response::new(200, ""),
            ("GET", "") if request.is_listing() => self.list(request, false),
            (_, "") => Response::error(501, "NotImplemented"),
            _ if request.query.contains_key("uploadId") => self.continue_upload(request),
            ("POST", _) => {
                let id = format!("<UploadId>{}</UploadId>", self.uploads.len());
                self.uploads.push(Some(BTreeMap::new()));
                Response::xml(200, "InitiateMultipartUploadResult", &id)
            }
            ("PUT", _) => self.put(request),
            ("DELETE", _) => {
                self.objects.remove(&request.path());
                self.history.push(self.objects.clone());
                Response::new(204, "")
            }
            _ => self.get(request),
        }
    }

    fn store(&mut self, path: String, content: Bytes) -> Response {
        let response = Response::new(200, "").with("etag", &etag(&content));
        self.objects.insert(path, content);
        self.history.push(self.objects.clone());
        response
    }

    fn put(&mut self, request: &Request) -> Response {
        let current = self.objects.get(&request.path()).map(|it| etag(it));
        let is_allowed = match (request.header("if-match"), current) {
            (Some(_), None) => return Response::error(404, "NoSuchKey"),
            (Some(wanted), Some(current)) => wanted == current,
            (None, current) => current.is_none() || request.header("if-none-match").is_none(),
        };
        if !is_allowed {
            return Response::error(412, "PreconditionFailed");
        }
        self.store(request.path(), request.body.clone())
    }

    fn get(&self, request: &Request) -> Response {
        let Some(content) = self.objects.get(&request.path()) else {
            return Response::error(404, "NoSuchKey");
        };
        let response = match request.header("range").map(|it| range(it, content.len())) {
            None => Response::new(200, content.clone()),
            Some(range) if range.is_empty() => return Response::error(416, "InvalidRange"),
            Some(range) => {
                let shown = format!("bytes {}-{}/{}", range.start, range.end - 1, content.len());
                Response::new(206, content.slice(range)).with("content-range", &shown)
            }
        };
        response
            .with("etag", &etag(content))
            .with("last-modified", "Mon, 01 Jan 2024 00:00:00 GMT")
    }

    fn continue_upload(&mut self, request: &Request) -> Response {
        let id: usize = request.query["uploadId"].parse().unwrap();
        let Some(mut parts) = self.uploads[id].take() else {
            return Response::error(404, "NoSuchUpload");
        };
        match request.method.as_str() {
            "PUT" => {
                parts.insert(
                    request.query["partNumber"].parse().unwrap(),
                    request.body.clone(),
                );
                self.uploads[id] = Some(parts);
                Response::new(200, "").with("etag", &etag(&request.body))
            }
            "POST" => {
                let content = parts.into_values().collect::<Vec<_>>().concat();
                let etag = format!("<ETag>{}</ETag>", etag(&content));
                self.store(request.path(), content.into());
                Response::xml(200, "CompleteMultipartUploadResult", &etag)
            }
            _ => Response::new(204, ""),
        }
    }

    pub(crate) fn cursor(&self, request: &Request) -> Cursor {
        match request.parameter("continuation-token") {
            Some(token) => self.cursors[token.parse::<usize>().unwrap()].clone(),
            None => Cursor {
                after: request
                    .parameter("start-after")
                    .unwrap_or_default()
                    .to_owned(),
                ..Cursor::default()
            },
        }
    }

    /// The next page. With `is_reversed` it has the last of the remaining keys, so the listing is
    /// out of order but still has each key once.
    pub(crate) fn list(&mut self, request: &Request, is_reversed: bool) -> Response {
        let mut cursor = self.cursor(request);
        let mut entries: Vec<_> = self.entries(request).into_iter().collect();
        entries.retain(|(key, _)| {
            *key > cursor.after && cursor.before.as_ref().is_none_or(|it| key < it)
        });
        if is_reversed {
            entries.reverse();
        }
        let wanted = request.parameter("max-keys").map(|it| it.parse().unwrap());
        let count = PAGE_KEYS.min(wanted.unwrap_or(PAGE_KEYS));
        let (has_more, mut content) = (entries.len() > count, String::new());
        for (key, entry) in entries.into_iter().take(count) {
            content += &entry;
            if is_reversed {
                cursor.before = Some(key);
            } else {
                cursor.after = key;
            }
        }
        cursor.empty_pages = 0;
        self.page(&content, has_more.then_some(cursor))
    }

    /// The XML of all objects and directories that a listing selects, by key.
    fn entries(&self, request: &Request) -> BTreeMap<String, String> {
        let prefix = request.parameter("prefix").unwrap_or_default();
        let start = format!("{}/{prefix}", request.bucket);
        let entries = self.objects.iter().filter_map(|(path, content)| {
            let rest = path.strip_prefix(&start)?;
            if let Some(end) = request.parameter("delimiter").and_then(|it| rest.find(it)) {
                let key = format!("{prefix}{}", &rest[..=end]);
                let entry = format!("<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>");
                return Some((key, entry));
            }
            let (key, size) = (format!("{prefix}{rest}"), content.len());
            let entry = format!(
                "<Contents><Key>{key}</Key><Size>{size}</Size>\
                 <LastModified>2024-01-01T00:00:00Z</LastModified></Contents>"
            );
            Some((key, entry))
        });
        entries.collect()
    }

    pub(crate) fn empty_page(&mut self, request: &Request) -> Response {
        let mut cursor = self.cursor(request);
        cursor.empty_pages += 1;
        self.page("", Some(cursor))
    }

    fn page(&mut self, entries: &str, next: Option<Cursor>) -> Response {
        let mut content = format!("{entries}<IsTruncated>{}</IsTruncated>", next.is_some());
        if let Some(next) = next {
            let token = self.cursors.len();
            content += &format!("<NextContinuationToken>{token}</NextContinuationToken>");
            self.cursors.push(next);
        }
        Response::xml(200, "ListBucketResult", &content)
    }
}

/// The start of an object identifies it here, which keeps large ones cheap.
fn etag(content: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    (content.len(), content.chunks(1024).next()).hash(&mut hasher);
    format!("\"{:032x}\"", hasher.finish())
}

fn range(header: &str, size: usize) -> Range<usize> {
    let number = |text: &str| text.parse::<usize>().unwrap();
    match header.trim_start_matches("bytes=").split_once('-').unwrap() {
        ("", length) => size.saturating_sub(number(length))..size,
        (first, "") => number(first)..size,
        (first, last) => number(first)..size.min(number(last) + 1),
    }
}
