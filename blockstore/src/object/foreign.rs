//! Recognizes responses that come from an ingress, a firewall or a proxy instead of the store.
//!
//! Only the store can say that an object is stored, deleted or missing, or that a listing has
//! ended. Any other such response becomes a transport error, which is retried.

use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse};
use reqwest::header::{CONTENT_TYPE, HeaderMap, LOCATION};
use reqwest::{Method, StatusCode};

/// S3, Azure and GCS put one of these on every response. Some compatible stores send none.
const REQUEST_IDS: [&str; 3] = [
    "x-amz-request-id",
    "x-ms-request-id",
    "x-guploader-uploadid",
];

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

/// The kind of a request, which determines what the store's response looks like.
#[derive(Clone, Copy, Debug)]
pub(super) enum Asked {
    Read,
    List,
    Change,
    /// The JSON API of GCS, which manages buckets and has no XML errors.
    Json,
}

impl Asked {
    pub(super) fn by(request: &HttpRequest) -> Self {
        let mut query = request.uri().query().unwrap_or_default().split('&');
        match *request.method() {
            Method::PUT | Method::DELETE => Self::Change,
            _ if has_type(request.headers(), "application/json") => Self::Json,
            Method::POST => Self::Change,
            _ if query.any(|it| matches!(it, "list-type=2" | "comp=list")) => Self::List,
            _ => Self::Read,
        }
    }

    /// Passes the store's own response on. The content of an object is never buffered here.
    pub(super) async fn check(self, response: HttpResponse) -> Result<HttpResponse, HttpError> {
        let status = response.status();
        if matches!(self, Self::Read) && status.is_success() {
            return Ok(response);
        }
        let (head, body) = response.into_parts();
        let body = body.bytes().await?;
        match self.objection(status, &head.headers, &String::from_utf8_lossy(&body)) {
            Some(what) => Err(HttpError::new(
                HttpErrorKind::Request,
                Foreign { status, what },
            )),
            None => Ok(HttpResponse::from_parts(head, body.into())),
        }
    }

    fn objection(
        self,
        status: StatusCode,
        headers: &HeaderMap,
        body: &str,
    ) -> Option<&'static str> {
        match (status.as_u16(), self) {
            (300..=399, _) if headers.contains_key(LOCATION) => Some("a redirect"),
            (404, Self::Read | Self::List | Self::Change) => {
                let has_id = REQUEST_IDS.iter().any(|it| headers.contains_key(*it));
                (!has_id && !body.contains("<Code>")).then_some("not from an object store")
            }
            // `object_store` reads any other document as an empty last page.
            (200..=299, Self::List) => {
                let roots = ["ListBucket", "ListObjects", "EnumerationResults"];
                (!roots.iter().any(|it| body.contains(it))).then_some("not a listing")
            }
            // GCS labels its empty responses as HTML, and some stores their XML.
            (200..=299, Self::Change) if has_type(headers, "text/html") => {
                (!body.trim().is_empty() && !body.contains("UploadResult")).then_some("a web page")
            }
            _ => None,
        }
    }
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
