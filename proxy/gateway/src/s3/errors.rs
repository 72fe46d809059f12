//! Refusals by the names that S3 has for them.

use axum::body::Body;
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use s3s::{S3Error, S3ErrorCode, s3_error};

use super::http_status;
use super::xml::{hide_controls, show_controls};
use crate::objects::Error;
use crate::objects::body::TOO_SLOW;
use crate::objects::name::{escape, protect_controls, unescape};

/// An error whose code s3s does not know.
pub(super) fn custom(name: &str, status: u16, message: String) -> S3Error {
    let Ok(code) = name.parse::<S3ErrorCode>();
    let mut error = S3Error::with_message(code, message);
    error.set_status_code(http_status(status));
    error
}

/// An error of s3s has no place for further fields, so this header takes their XML to [`finish`].
const FIELDS: &str = "x-heliofs-error-fields";

/// Adds fields to the XML of an error.
pub(super) fn with_fields(mut error: S3Error, fields: &[(&str, &str)]) -> S3Error {
    let element = |(name, value): &(&str, &str)| {
        format!("<{name}>{}</{name}>", quick_xml::escape::escape(*value))
    };
    let xml = escape(&fields.iter().map(element).collect::<String>());
    let mut headers = error.headers().cloned().unwrap_or_default();
    // These replace the headers that s3s would send.
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    headers.insert(FIELDS, xml.parse().expect("it is escaped"));
    error.set_headers(headers);
    error
}

/// Like [`refusal`], and it names the bucket or the key that is missing.
pub(super) fn refusal_for(error: Error, bucket: &str, key: &str) -> S3Error {
    match error {
        Error::NoBucket => with_fields(refusal(error), &[("BucketName", bucket)]),
        Error::NotFound => with_fields(refusal(error), &[("Key", key)]),
        _ => refusal(error),
    }
}

/// One that S3 has no name for.
fn named(name: &str, status: u16, error: &Error) -> S3Error {
    custom(name, status, hide_controls(error.to_string()))
}

pub(super) fn sha256_mismatch() -> S3Error {
    let why = "The provided 'x-amz-content-sha256' header does not match what was computed.";
    custom("XAmzContentSHA256Mismatch", 400, why.to_owned())
}

/// What a client is told.
pub(super) fn refusal(error: Error) -> S3Error {
    let code = match &error {
        Error::NoBucket => S3ErrorCode::NoSuchBucket,
        Error::BucketExists => S3ErrorCode::BucketAlreadyOwnedByYou,
        Error::BucketNotEmpty => S3ErrorCode::BucketNotEmpty,
        Error::NotFound => S3ErrorCode::NoSuchKey,
        Error::BadName(_) => S3ErrorCode::InvalidArgument,
        Error::ParentIsObject => return named("ObjectParentIsFile", 409, &error),
        Error::IsDirectory => return named("ExistingObjectIsDirectory", 409, &error),
        Error::NotAsExpected => S3ErrorCode::PreconditionFailed,
        Error::NoUpload => S3ErrorCode::NoSuchUpload,
        Error::NoPart(_) => {
            return s3_error!(
                InvalidPart,
                "One or more of the specified parts could not be found.  The part may not have been uploaded, or the specified entity tag may not match the part's entity tag."
            );
        }
        // What the library says of bodies that don't have the sum or the signature that they were sent with.
        Error::Broken(why) if why.contains("Sha256Mismatch") => return sha256_mismatch(),
        Error::Broken(why) if why == TOO_SLOW => S3ErrorCode::RequestTimeout,
        Error::Broken(why) if why.contains("SignatureMismatch") => {
            S3ErrorCode::SignatureDoesNotMatch
        }
        Error::SmallPart(_) => S3ErrorCode::EntityTooSmall,
        Error::TooLarge => S3ErrorCode::EntityTooLarge,
        Error::Busy => S3ErrorCode::SlowDown,
        Error::Broken(_) => S3ErrorCode::IncompleteBody,
        Error::ReadOnly => S3ErrorCode::AccessDenied,
        Error::NoRoom(_) => return named("InsufficientStorage", 507, &error),
        Error::TooManyParts | Error::Unavailable(_) => S3ErrorCode::ServiceUnavailable,
        Error::Failed(_) => S3ErrorCode::InternalError,
    };
    if matches!(error, Error::Failed(_)) {
        tracing::error!(%error, "a request failed");
    }
    S3Error::with_message(code, hide_controls(error.to_string()))
}

/// What the volume has no such thing of.
pub(super) fn unsupported(what: &str) -> S3Error {
    s3_error!(NotImplemented, "this gateway does not support {what}")
}

/// The response with an error that was found outside of s3s.
pub(super) fn respond(error: S3Error, id: &str) -> Response {
    match error.to_http_response() {
        Ok(response) => finish(response, id),
        Err(error) => {
            tracing::warn!(%error, "cannot respond to a request");
            http_status(500).into_response()
        }
    }
}

/// Completes the XML of a response. The bytes of an object are a stream, and stay as they are.
pub(super) fn finish(mut response: s3s::HttpResponse, id: &str) -> Response {
    let is_error = response.status().as_u16() >= 400;
    let fields = response.headers_mut().remove(FIELDS);
    let fields = fields.and_then(|it| unescape(it.to_str().ok()?));
    let fields = fields.unwrap_or_default();
    response.map(|body| {
        let Some(mut xml) = body.bytes().filter(|xml| !xml.is_empty()) else {
            return Body::new(body);
        };
        if let Some(shown) = show_controls(&xml) {
            xml = shown.into();
        }
        if let Some(start) = xml.strip_suffix(b"</Error>").filter(|_| is_error) {
            let start = String::from_utf8_lossy(start);
            let start = with_hint(&start).map_or(start, Into::into);
            let message = missing_message(&start).unwrap_or_default();
            xml = format!(
                "{start}{message}{fields}<RequestId>{id}</RequestId><HostId>{id}</HostId></Error>"
            )
            .into();
        }
        protect_controls(&xml).map_or_else(|| xml.into(), Body::from)
    })
}

/// Adds to the library's message about a wrong signature where the right key comes from.
fn with_hint(xml: &str) -> Option<String> {
    let start = xml.strip_suffix("</Message>")?;
    let hint = "The secret key is the SHA-256 of the token.";
    let is_generic =
        start.contains("<Code>SignatureDoesNotMatch</Code><Message>The request signature");
    is_generic.then(|| format!("{start} {hint}</Message>"))
}

/// A message for an error of the library that has only a code: clients show "Unknown" otherwise.
fn missing_message(xml: &str) -> Option<String> {
    let message = xml.strip_suffix("</Code>")?.rsplit('>').next()?;
    Some(format!("<Message>{message}</Message>"))
}
