//! Rejects `x-amz-*` headers that the request's signature does not cover.
//!
//! s3s verifies the headers that a signature lists, but acts on all of them. Without this check,
//! the holder of a presigned upload URL could add `x-amz-copy-source` and copy any object.

use axum::http::HeaderMap;
use s3s::{S3Result, s3_error};

/// The payload hash can only make a request fail. CloudFront adds its request id in transit, and
/// the gateway never reads it.
const EXEMPT: [&str; 2] = ["x-amz-content-sha256", "x-amz-cf-id"];

/// The header list of the signature that s3s verified. A request can carry several signatures, so
/// the order here must be the library's: form, query, `Authorization`.
fn list<'a>(
    operation: &str,
    query: &'a [(String, String)],
    headers: &'a HeaderMap,
) -> Option<&'a str> {
    // The policy of a form covers its fields and no headers.
    if operation == "PostObject" {
        return None;
    }
    let values = |wanted: &'static str| {
        let found = query.iter().filter(move |(name, _)| name == wanted);
        found.map(|(_, value)| value.as_str())
    };
    if values("X-Amz-Signature").next().is_some() {
        return only(values("X-Amz-SignedHeaders"));
    }
    let authorization = only(headers.get_all("authorization").iter())?;
    let authorization = std::str::from_utf8(authorization.as_bytes()).ok()?;
    only(authorization.split("SignedHeaders=").skip(1))?
        .split(',')
        .next()
}

/// An ambiguous request counts as one that signs nothing.
fn only<T>(mut items: impl Iterator<Item = T>) -> Option<T> {
    items.next().filter(|_| items.next().is_none())
}

/// Checks a request whose signature is valid. Errors: `AccessDenied`.
pub(super) fn check(
    operation: &str,
    query: &[(String, String)],
    headers: &HeaderMap,
) -> S3Result<()> {
    let signed = list(operation, query, headers).unwrap_or_default();
    for (name, value) in headers {
        let name = name.as_str();
        if !name.starts_with("x-amz-") || EXEMPT.contains(&name) {
            continue;
        }
        // s3s leaves a header out of the signature if the list spells its name in another case, or
        // if its value is not UTF-8.
        let is_listed = signed.split(';').any(|listed| listed == name);
        if !is_listed || std::str::from_utf8(value.as_bytes()).is_err() {
            return Err(s3_error!(
                AccessDenied,
                "There were headers present in the request which were not signed: {name}"
            ));
        }
    }
    Ok(())
}
