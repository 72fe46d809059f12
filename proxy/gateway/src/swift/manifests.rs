//! Large objects that a client has put in segments: its manifest makes one file of them, which shares their data.
//!
//! Clients compare a download with its ETag unless it is called a large object. So every file whose ETag is no MD5 is called one.
//! Clients also compare a local file with the manifest, and delete the segments that it names. It therefore names one *placeholder*, which
//! has the file's size and does not exist.

use std::sync::LazyLock;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use serde::Deserialize;
use serde_json::json;

use super::content::{condition, created, kept, plain, typed};
use super::{Answer, Asking, Refusal, Swift};
use crate::objects::body::TOO_SLOW;
use crate::objects::name::{UPLOADS, hex, unescape};
use crate::objects::{Error, New, Object, SILENCE_MAX};

/// As `/info` says them.
pub(super) const SEGMENTS_MAX: usize = 1000;
pub(super) const BYTES_MAX: usize = 8 << 20;

pub(super) const IS_LARGE: &str = "x-static-large-object";

/// No object can have this name, in whichever container.
static PLACEHOLDER: LazyLock<String> = LazyLock::new(|| format!("/none/{UPLOADS}"));

const JSON: &str = "application/json; charset=utf-8";

/// Segments that are looked at, at once.
const AT_ONCE: usize = 32;

/// A segment as the client names it.
#[derive(Deserialize)]
struct Segment {
    path: String,
    etag: Option<String>,
    size_bytes: Option<u64>,
    range: Option<String>,
}

fn wrong(why: String) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, why)
}

/// The manifest of a file.
pub(super) fn of(object: &Object) -> Response {
    let segments = json!([{"name": *PLACEHOLDER, "bytes": object.attr.size, "hash": object.etag}]);
    let headers = [("content-type", JSON), (IS_LARGE, "True")];
    (headers, segments.to_string()).into_response()
}

/// Accepts a bulk deletion of only the placeholder, which follows the deletion of its file.
pub(super) async fn delete_placeholder(body: Body) -> Option<Response> {
    let body = axum::body::to_bytes(body, 4 * PLACEHOLDER.len());
    let body = tokio::time::timeout(SILENCE_MAX, body).await.ok()?.ok()?;
    let name = unescape(str::from_utf8(&body).ok()?.trim())?;
    let report = json!({
        "Number Deleted": 1,
        "Number Not Found": 0,
        "Response Status": "200 OK",
        "Response Body": "",
        "Errors": [],
    });
    let is_placeholder = name.trim_start_matches('/') == &PLACEHOLDER[1..];
    is_placeholder.then(|| ([("content-type", JSON)], report.to_string()).into_response())
}

impl Swift {
    pub(super) async fn join(
        &self,
        asking: &Asking,
        body: Body,
        container: &str,
        name: &str,
    ) -> Answer {
        let meta = kept(asking)?;
        let length = asking
            .header("content-length")
            .and_then(|it| it.parse().ok());
        let length = length.unwrap_or(BYTES_MAX).min(BYTES_MAX);
        let _memory = self.objects.document_memory(length as u64).await?;
        let body = tokio::time::timeout(SILENCE_MAX, axum::body::to_bytes(body, BYTES_MAX)).await;
        let body = body.map_err(|_| Refusal(StatusCode::REQUEST_TIMEOUT, TOO_SLOW.to_owned()))?;
        let body = body.map_err(|error| wrong(format!("cannot read the manifest: {error}")))?;
        let segments: Vec<Segment> = serde_json::from_slice(&body)
            .map_err(|error| wrong(format!("the manifest is not a list of segments: {error}")))?;
        if segments.is_empty() || segments.len() > SEGMENTS_MAX {
            return Err(wrong(format!(
                "a manifest must have 1 to {SEGMENTS_MAX} segments"
            )));
        }
        let found = futures::stream::iter(segments).map(|segment| self.segment(segment));
        let found: Vec<Object> = found.buffered(AT_ONCE).try_collect().await?;
        let mut sum = Md5::new();
        found.iter().for_each(|object| sum.update(&object.etag));
        let sum = hex(&sum.finalize());
        let sources: Vec<_> = found
            .iter()
            .map(|object| (object.attr, 0..object.attr.size))
            .collect();
        if asking.header("etag").is_some_and(|said| plain(said) != sum) {
            return Err(Refusal(
                StatusCode::UNPROCESSABLE_ENTITY,
                "the ETags of the segments do not match the ETag header".to_owned(),
            ));
        }
        let new = New {
            sums: typed(&meta).unwrap_or_default(),
            meta,
            only_if: condition(asking)?,
        };
        // The uploader compares the plain sum; readers would take that for the MD5 of the bytes.
        let etag = Some(format!("{sum}-{}", found.len()));
        let joined = self
            .objects
            .join(container, name, &sources, etag, &new)
            .await?;
        Ok(created(&Object {
            etag: sum,
            ..joined
        }))
    }

    async fn segment(&self, segment: Segment) -> Result<Object, Refusal> {
        let path = segment.path.trim_start_matches('/');
        let (container, name) = path
            .split_once('/')
            .ok_or_else(|| wrong(format!("{path} is not in the form CONTAINER/OBJECT")))?;
        if segment.range.is_some() {
            return Err(wrong("ranges of segments are not supported".to_owned()));
        }
        let object = self.objects.find(container, name).await;
        let object = object.map_err(|error| match error {
            Error::NoBucket | Error::NotFound => wrong(format!("{path}: {error}")),
            error => error.into(),
        })?;
        let has_size = segment
            .size_bytes
            .is_none_or(|size| size == object.attr.size);
        let has_etag = segment.etag.is_none_or(|etag| plain(&etag) == object.etag);
        match has_size && has_etag {
            true => Ok(object),
            false => Err(wrong(format!(
                "the size or ETag of {path} does not match the manifest"
            ))),
        }
    }
}
