//! Bodies, checked against all that their requests say of them.

use axum::http::HeaderMap;
use md5::{Digest, Md5};
use s3s::dto::{Checksum, StreamingBlob};
use s3s::{S3Result, TrailingHeaders, s3_error};

use super::Answers;
use super::errors::refusal;
use super::sums::{Sums, unbase64};
use crate::objects::body::BYTES_MAX;
use crate::objects::{Error, Written};

/// A body, and what is said of it.
pub(super) struct Sent<'a> {
    pub(super) body: Option<StreamingBlob>,
    pub(super) length: Option<i64>,
    /// Of a form, whose file has no declared length.
    pub(super) form_length: Option<u64>,
    pub(super) md5: Option<String>,
    pub(super) sums: Checksum,
    pub(super) headers: &'a HeaderMap,
    pub(super) trailer: Option<TrailingHeaders>,
}

/// Takes that out of a request.
macro_rules! sent {
    ($request:expr) => {
        $crate::s3::body::Sent {
            body: $request.input.body.take(),
            length: $request.input.content_length,
            form_length: $request
                .extensions
                .get::<$crate::s3::form::Length>()
                .map(|it| it.0),
            md5: $request.input.content_md5.take(),
            sums: $crate::s3::sums::with_sums!(Checksum {}, $request.input),
            headers: &$request.headers,
            trailer: $request.trailing_headers.take(),
        }
    };
}
pub(super) use sent;

impl Answers {
    /// The stored body, and its checksums.
    pub(super) async fn receive(&self, sent: Sent<'_>) -> S3Result<(Written, Checksum)> {
        if sent
            .length
            .is_some_and(|length| length > BYTES_MAX.cast_signed())
        {
            return Err(refusal(Error::TooLarge));
        }
        let mut sums = Sums::of(sent.headers, sent.sums)?;
        let body = sent.body.unwrap_or_else(|| s3s::Body::empty().into());
        // A chunked transfer declares its length only in this header.
        let decoded = sent.headers.get("x-amz-decoded-content-length");
        let decoded = || decoded?.to_str().ok()?.parse().ok();
        let length = sent.length.and_then(|it| u64::try_from(it).ok());
        let within = length.or(sent.form_length).or_else(decoded);
        let written = self
            .objects
            .write_within(body, within, |bytes| sums.update(bytes))
            .await;
        let written = written.map_err(refusal)?;
        check_length(sent.length, written.length)?;
        check_md5(sent.md5.as_deref(), written.md5)?;
        Ok((written, sums.check(sent.trailer.as_ref())?))
    }
}

/// Checks an XML body against the checksums in its headers, which the library does not.
pub(super) fn check_document(headers: &HeaderMap, body: &[u8]) -> S3Result<()> {
    let md5 = headers.get("content-md5");
    let md5 = md5.map(|md5| md5.to_str().unwrap_or_default());
    check_md5(md5, Md5::digest(body).into())?;
    let mut sums = Sums::of_head(headers)?;
    sums.update(body);
    sums.check(None).map(drop)
}

/// Errors: `IncompleteBody`.
fn check_length(said: Option<i64>, came: u64) -> S3Result<()> {
    match said {
        Some(said) if u64::try_from(said) != Ok(came) => Err(s3_error!(
            IncompleteBody,
            "received {came} bytes, but the request declares {said}"
        )),
        _ => Ok(()),
    }
}

/// Errors: `InvalidDigest`, `BadDigest`.
fn check_md5(said: Option<&str>, came: [u8; 16]) -> S3Result<()> {
    let Some(said) = said else {
        return Ok(());
    };
    match unbase64(said) {
        Some(sum) if sum == came => Ok(()),
        Some(sum) if sum.len() == came.len() => Err(s3_error!(
            BadDigest,
            "The Content-MD5 you specified did not match what we received."
        )),
        _ => Err(s3_error!(
            InvalidDigest,
            "The Content-MD5 you specified was invalid."
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_checked_against_what_the_request_says() {
        let md5 = unbase64("XUFAKrxLKna5cZ2REBfFkg==")
            .unwrap()
            .try_into()
            .unwrap();
        assert!(check_md5(Some("XUFAKrxLKna5cZ2REBfFkg=="), md5).is_ok());
        assert!(check_md5(Some("XUFAKrxLKna5cZ2REBfFkA=="), md5).is_err());
        assert!(check_md5(Some("x"), md5).is_err());
        assert!(check_length(Some(5), 4).is_err() && check_length(None, 4).is_ok());
    }
}
