//! XML bodies of requests: their limits, checksums and errors, which s3s leaves to us.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use axum::body::Body;
use axum::http::{Extensions, HeaderMap};
use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use s3s::xml::{Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Error, S3Result, s3_error};
use tokio::time::Sleep;

use super::body::check_document;
use super::errors::{refusal, sha256_mismatch};
use crate::objects::Objects;
use crate::objects::budget::Lease;

/// Enough for 10,000 parts with checksums, or 1,000 of the longest keys.
pub(super) const BYTES_MAX: usize = 4 << 20;

/// A document keeps its memory until it has arrived.
const WITHIN: Duration = Duration::from_secs(30);

pub(super) fn parse<T: for<'xml> Deserialize<'xml>>(bytes: &[u8]) -> S3Result<T> {
    let mut reader = Deserializer::new(bytes);
    let value = T::deserialize(&mut reader).and_then(|value| reader.expect_eof().map(|()| value));
    value.map_err(|error| s3_error!(error, MalformedXML))
}

pub(super) fn write(value: &impl Serialize) -> S3Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut writer = Serializer::new(&mut bytes);
    let written = writer.decl().and_then(|()| value.serialize(&mut writer));
    written.map_err(S3Error::internal_error)?;
    Ok(bytes)
}

fn too_large() -> S3Error {
    s3_error!(
        MaxMessageLengthExceeded,
        "an XML body can have at most {BYTES_MAX} bytes"
    )
}

/// What has arrived of a body.
struct Recording {
    bytes: Vec<u8>,
    sha256: Option<String>,
    deadline: Pin<Box<Sleep>>,
    failure: Option<S3Error>,
    _memory: Option<Lease>,
}

/// Watches a request's body, from the time that it is known to be an authorized document.
#[derive(Clone, Default)]
pub(super) struct Document(Arc<Mutex<Option<Recording>>>);

impl Document {
    pub(super) fn watch(&self, body: Body) -> Body {
        let document = self.clone();
        Body::new(Watched { body, document })
    }

    /// Errors: `MaxMessageLengthExceeded`, `SlowDown`.
    pub(super) async fn begin(&self, objects: &Objects, headers: &HeaderMap) -> S3Result<()> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        let length = match text("content-length").and_then(|it| it.parse().ok()) {
            Some(length) => length,
            None if headers.contains_key("transfer-encoding") => BYTES_MAX,
            None => 0,
        };
        if length > BYTES_MAX {
            return Err(too_large());
        }
        let memory = objects.document_memory(length as u64).await;
        let sha256 = text("x-amz-content-sha256").filter(|it| it.len() == 64);
        *self.0.lock() = Some(Recording {
            bytes: Vec::new(),
            sha256: sha256.map(str::to_owned),
            deadline: Box::pin(tokio::time::sleep(WITHIN)),
            failure: None,
            _memory: memory.map_err(refusal)?,
        });
        Ok(())
    }

    /// Why the body could not be read, which s3s reports as an internal error.
    pub(super) fn failure(&self) -> Option<S3Error> {
        let recording = self.0.lock().take()?;
        recording.failure.or_else(|| {
            let received = hex::encode(digest(&SHA256, &recording.bytes));
            (recording.sha256? != received).then(sha256_mismatch)
        })
    }

    /// Compares the body with its checksums: a flipped bit could name another object.
    pub(super) fn check(extensions: &Extensions, headers: &HeaderMap) -> S3Result<()> {
        let recording = extensions.get::<Self>().map(|it| it.0.lock());
        match recording.as_deref() {
            // s3s would skip that text, and so read another key.
            Some(Some(recording)) if recording.bytes.windows(9).any(|it| it == b"<![CDATA[") => {
                Err(s3_error!(
                    MalformedXML,
                    "CDATA sections are not supported; escape the text instead"
                ))
            }
            Some(Some(recording)) => check_document(headers, &recording.bytes),
            _ => Ok(()),
        }
    }
}

struct Watched {
    body: Body,
    document: Document,
}

impl http_body::Body for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Self { body, document } = self.get_mut();
        let polled = Pin::new(body).poll_frame(cx);
        let mut recording = document.0.lock();
        let Some(recording) = recording.as_mut() else {
            return polled;
        };
        let failure = match &polled {
            Poll::Pending => {
                ready!(recording.deadline.as_mut().poll(cx));
                s3_error!(RequestTimeout, "the XML body arrived too slowly")
            }
            Poll::Ready(None) => return polled,
            Poll::Ready(Some(Err(error))) => {
                s3_error!(IncompleteBody, "the body ended early: {error}")
            }
            Poll::Ready(Some(Ok(frame))) => {
                recording
                    .bytes
                    .extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                if recording.bytes.len() <= BYTES_MAX {
                    return polled;
                }
                too_large()
            }
        };
        let error = axum::Error::new(failure.to_string());
        recording.failure = Some(failure);
        Poll::Ready(Some(Err(error)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Stands for the start of a character reference until s3s has written a response. No valid
/// XML has its first character.
const REFERENCE: &str = "\u{FFFF}#x";

/// Gets control characters past s3s, which would fail a whole listing for one such name.
pub(super) fn hide_controls(text: String) -> String {
    let is_hidden = |it: char| it < ' ' && !matches!(it, '\t' | '\n') || REFERENCE.starts_with(it);
    if !text.contains(is_hidden) {
        return text;
    }
    let hide = |it: char| {
        if is_hidden(it) {
            format!("{REFERENCE}{:X};", u32::from(it))
        } else {
            it.into()
        }
    };
    text.chars().map(hide).collect()
}

/// Turns what [`hide_controls`] wrote into references, as S3 sends them.
pub(super) fn show_controls(xml: &[u8]) -> Option<String> {
    let xml = std::str::from_utf8(xml).ok()?;
    xml.contains(REFERENCE)
        .then(|| xml.replace(REFERENCE, "&#x"))
}
