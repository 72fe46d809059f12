//! Large objects that a client has put in segments: its manifest makes one file of them, which shares their data.

use axum::body::Body;
use axum::http::StatusCode;
use futures::{StreamExt, TryStreamExt};
use md5::{Digest, Md5};
use serde::Deserialize;

use super::content::created;
use super::{Answer, Asking, Refusal, Swift};
use crate::objects::name::hex;
use crate::objects::{New, Object};

/// As `/info` says them.
pub(super) const SEGMENTS_MAX: usize = 1000;
pub(super) const BYTES_MAX: usize = 8 << 20;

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

impl Swift {
    pub(super) async fn join(
        &self,
        asking: &Asking,
        body: Body,
        container: &str,
        name: &str,
    ) -> Answer {
        let meta = super::content::kept(asking)?;
        let body = axum::body::to_bytes(body, BYTES_MAX).await;
        let body = body.map_err(|error| wrong(format!("the manifest was not read: {error}")))?;
        let segments: Vec<Segment> = serde_json::from_slice(&body)
            .map_err(|error| wrong(format!("the manifest is no list of segments: {error}")))?;
        if segments.is_empty() || segments.len() > SEGMENTS_MAX {
            return Err(wrong(format!(
                "a manifest has 1 to {SEGMENTS_MAX} segments"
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
        let new = New {
            meta,
            ..New::default()
        };
        let joined = self
            .objects
            .join(container, name, &sources, Some(sum), &new)
            .await?;
        Ok(created(&joined))
    }

    async fn segment(&self, segment: Segment) -> Result<Object, Refusal> {
        let path = segment.path.trim_start_matches('/');
        let (container, name) = path
            .split_once('/')
            .ok_or_else(|| wrong(format!("{path} is no CONTAINER/OBJECT")))?;
        if segment.range.is_some() {
            return Err(wrong("ranges of segments are not supported".to_owned()));
        }
        let object = self.objects.find(container, name).await;
        let object = object.map_err(|error| wrong(format!("{path}: {error}")))?;
        let has_size = segment
            .size_bytes
            .is_none_or(|size| size == object.attr.size);
        let has_etag = segment
            .etag
            .is_none_or(|etag| etag.trim_matches('"') == object.etag);
        match has_size && has_etag {
            true => Ok(object),
            false => Err(wrong(format!(
                "{path} has another size or ETag than the manifest says"
            ))),
        }
    }
}
