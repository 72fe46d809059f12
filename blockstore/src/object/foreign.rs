//! Recognizes responses that come from an ingress, a firewall or a proxy instead of the store.
//!
//! Only the store can say that an object is stored, deleted or missing, or that a listing has
//! ended. Any other such response becomes a transport error, which is retried.

use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse};
use reqwest::header::{CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderMap, LOCATION};
use reqwest::{Method, StatusCode};

use super::requests::slashes::Keys;

/// S3, Azure and GCS put one of these on every response. Some compatible stores send none.
const REQUEST_IDS: [&str; 3] = [
    "x-amz-request-id",
    "x-ms-request-id",
    "x-guploader-uploadid",
];

const HTML: &str = "text/html";

#[derive(Debug, thiserror::Error)]
#[error(
    "the response ({status}) is {what}; check the bucket's address and any proxy in front of it"
)]
struct Foreign {
    status: StatusCode,
    what: &'static str,
}

/// Whether a request failed because its response could not be attributed to the store.
pub(super) fn is_cause_of(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |it| it.source()).any(|it| it.is::<Foreign>())
}

/// Marks a GET or HEAD of an object. The same client also fetches tokens and a bucket's settings.
#[derive(Clone, Copy)]
pub(super) struct OfObject;

/// Marks an object that a lifecycle rule will delete, with the store's date and rule.
#[derive(Clone)]
pub(super) struct Expiration(pub(super) String);

/// Marks a listing from an Azure account with a hierarchical namespace.
#[derive(Clone, Copy)]
pub(super) struct Hierarchical;

/// Marks a listing from `heliofs gateway`.
#[derive(Clone, Copy)]
pub(super) struct Gateway;

/// The kind of a request, which determines what the store's response looks like.
#[derive(Clone, Copy, Debug)]
pub(super) enum Asked {
    Object,
    /// Any other GET or HEAD.
    Read,
    List,
    Change,
    Delete,
    /// The JSON API of GCS, which manages buckets and has no XML errors.
    Json,
}

impl Asked {
    pub(super) fn by(request: &HttpRequest) -> Self {
        let mut query = request.uri().query().unwrap_or_default().split('&');
        match *request.method() {
            Method::PUT => Self::Change,
            Method::DELETE => Self::Delete,
            _ if request.extensions().get::<OfObject>().is_some() => Self::Object,
            _ if has_type(request.headers(), "application/json") => Self::Json,
            Method::POST => Self::Change,
            _ if query.any(|it| matches!(it, "list-type=2" | "comp=list")) => Self::List,
            _ => Self::Read,
        }
    }

    /// Passes the store's own response on. The content of an object is never buffered here.
    pub(super) async fn check(self, mut response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let status = response.status();
        let foreign = |what| HttpError::new(HttpErrorKind::Request, Foreign { status, what });
        if matches!(self, Self::Object) && status.is_success() {
            if !describes_object(response.headers()) {
                return Err(foreign("not an object of the store"));
            }
            let expiration = response.headers().get("x-amz-expiration");
            // S3 on Outposts sends the header without a date.
            let text = expiration
                .and_then(|it| it.to_str().ok())
                .filter(|it| it.contains("expiry-date"));
            if let Some(text) = text.map(str::to_owned) {
                response.extensions_mut().insert(Expiration(text));
            }
            // `rclone serve s3` sends the range with status 200. The caller still checks which it is.
            if response.headers().contains_key(CONTENT_RANGE) {
                *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            }
            super::plain::escape_values(response.headers_mut());
            return Ok(response);
        }
        if matches!(self, Self::Read) && status.is_success() && !has_type(response.headers(), HTML)
        {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        let text = String::from_utf8_lossy(&body);
        if let Some(what) = self.objection(status, &head.headers, &text) {
            return Err(foreign(what));
        }
        // `object_store` drops this element, which other accounts do not send.
        if matches!(self, Self::List) && text.contains("<ResourceType>") {
            head.extensions.insert(Hierarchical);
        }
        if matches!(self, Self::List)
            && let Some(keys) = Keys::of(&text)
        {
            head.extensions.insert(keys);
        }
        if matches!(self, Self::List) && is_of_gateway(&head.headers) {
            head.extensions.insert(Gateway);
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    fn objection(
        self,
        status: StatusCode,
        headers: &HeaderMap,
        body: &str,
    ) -> Option<&'static str> {
        match (status.as_u16(), self) {
            // S3 names the region of a bucket that is elsewhere.
            (300..=399, Self::Read) if headers.contains_key("x-amz-bucket-region") => None,
            (300..=399, _) if headers.contains_key(LOCATION) => Some("a redirect"),
            (200..=299 | 404, Self::Json) => {
                body.trim_start().starts_with('<').then_some("a web page")
            }
            // A store explains a denial in XML, and a service for tokens in JSON.
            (403, _) if !has_id(headers) && !body.contains("<Code>") => {
                let is_text = !body.trim().is_empty() && !body.trim_start().starts_with('{');
                (is_text || has_type(headers, HTML)).then_some("a page of a firewall or a proxy")
            }
            (404, _) => {
                (!has_id(headers) && !body.contains("<Code>")).then_some("not from an object store")
            }
            (200..=299, Self::List) if is_cut_off(body) => {
                Some("a truncated listing without a continuation token")
            }
            (200, Self::Delete) if !has_id(headers) && !body.trim().is_empty() => {
                Some("not from an object store")
            }
            // Some stores label the XML of a bucket's settings as HTML.
            (200..=299, Self::Read) if has_type(headers, HTML) => {
                (!has_id(headers) && !body.contains("Configuration>")).then_some("a web page")
            }
            // `object_store` reads any other document as an empty last page.
            (200..=299, Self::List) => {
                let roots = ["ListBucket", "ListObjects", "EnumerationResults"];
                (!roots.iter().any(|it| body.contains(it))).then_some("not a listing")
            }
            // GCS labels its empty responses as HTML, and some stores their XML.
            (200..=299, Self::Change | Self::Delete) if has_type(headers, HTML) => {
                (!body.trim().is_empty() && !body.contains("UploadResult")).then_some("a web page")
            }
            _ => None,
        }
    }
}

/// The gateways of all releases send this Swift header with S3 responses too, with 16 hexadecimal
/// digits. The IDs of Swift itself and of Ceph begin with `tx`.
fn is_of_gateway(headers: &HeaderMap) -> bool {
    let id = headers.get("x-trans-id");
    id.is_some_and(|it| it.len() == 16 && it.as_bytes().iter().all(u8::is_ascii_hexdigit))
}

fn has_id(headers: &HeaderMap) -> bool {
    REQUEST_IDS.iter().any(|it| headers.contains_key(*it))
}

/// An object can itself be a web page, so only the headers tell. Web servers send ETags too, but
/// make them of a file's time and length, while a store's begins with a digest of 128 bits or more.
fn describes_object(headers: &HeaderMap) -> bool {
    let is_digest = |etag: &[u8]| {
        // A proxy that compresses responses marks their ETags as weak.
        let etag = etag.strip_prefix(b"W/").unwrap_or(etag);
        let digits = etag.strip_prefix(b"\"").unwrap_or(etag).iter();
        digits.take_while(|it| it.is_ascii_hexdigit()).count() >= 32
    };
    let etag = headers.get(ETAG);
    has_id(headers) || etag.is_some_and(|it| !has_type(headers, HTML) || is_digest(it.as_bytes()))
}

/// `object_store` ignores `IsTruncated`, and would end the listing here.
fn is_cut_off(listing: &str) -> bool {
    let token = listing.split_once("<NextContinuationToken>");
    listing.contains("<IsTruncated>true<") && token.is_none_or(|(_, it)| it.starts_with("</"))
}

fn has_type(headers: &HeaderMap, kind: &str) -> bool {
    let found = headers.get(CONTENT_TYPE);
    found.is_some_and(|it| it.as_bytes().starts_with(kind.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_responses_of_stores_are_accepted() {
        let html = ("content-type", "text/html; charset=UTF-8");
        for (asked, status, (name, value), body) in [
            (Asked::Change, 200, html, ""),
            (Asked::Change, 200, html, "<CompleteMultipartUploadResult/>"),
            (Asked::Change, 502, html, "<p>Bad gateway</p>"),
            (Asked::Read, 301, ("x-amz-bucket-region", "eu-west-1"), ""),
            (Asked::Read, 404, ("x-ms-request-id", "1"), ""),
            (Asked::Read, 404, html, "<Code>NoSuchKey</Code>"),
            (Asked::Object, 403, html, "<Code>AccessDenied</Code>"),
            (Asked::Object, 403, ("x-amz-request-id", "1"), ""),
            (Asked::Json, 403, ("content-type", "application/json"), "{}"),
            (Asked::Json, 404, ("content-type", "application/json"), "{}"),
            (Asked::List, 200, html, "<EnumerationResults/>"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(
                asked.objection(status, &headers, body),
                None,
                "{asked:?} {status}"
            );
        }
    }
}
