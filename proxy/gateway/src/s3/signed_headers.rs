//! Rejects headers that the request's signature must cover but does not.
//!
//! s3s verifies the headers that a signature lists, but acts on all of them. Without this check,
//! the holder of a presigned upload URL could add `x-amz-copy-source` and copy any object.

use axum::http::HeaderMap;
use s3s::{S3Result, s3_error};

/// The payload hash can only make a request fail. CloudFront adds its request id in transit, and
/// the gateway never reads it.
pub(super) const EXEMPT: [&str; 2] = ["x-amz-content-sha256", "x-amz-cf-id"];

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
    let is_listed = |name: &str| signed.split(';').any(|listed| listed == name);
    for (name, value) in headers {
        let name = name.as_str();
        let must_be_signed = is_listed(name)
            || name.starts_with("x-amz-") && !EXEMPT.contains(&name)
            // It can turn a signed range into the whole object.
            || name == "if-range" && is_listed("range");
        // s3s leaves a header out of the signature if the list spells its name in another case, or
        // if its value is not UTF-8. Such a value could be sent in front of the signed one.
        if must_be_signed && !(is_listed(name) && std::str::from_utf8(value.as_bytes()).is_ok()) {
            return Err(s3_error!(
                AccessDenied,
                "There were headers present in the request which were not signed: {name}"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn the_holder_of_a_link_cannot_replace_or_cancel_a_signed_header() {
        let passes = |signed: &str, sent: &[(&'static str, &[u8])]| {
            let query = [("X-Amz-Signature", "0"), ("X-Amz-SignedHeaders", signed)];
            let query = query.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let mut headers = HeaderMap::new();
            for (name, value) in sent {
                headers.append(*name, HeaderValue::from_bytes(value).unwrap());
            }
            check("GetObject", &query, &headers).is_ok()
        };
        let types: [(_, &[u8]); 2] = [
            ("content-type", b"text/html;x=\xff"),
            ("content-type", b"image/png"),
        ];
        assert!(!passes("content-type;host", &types));
        assert!(passes("content-type;host", &types[1..]));
        assert!(passes("host", &types[..1]));
        let resumed: [(_, &[u8]); 2] = [("range", b"bytes=0-1"), ("if-range", b"x")];
        assert!(!passes("host;range", &resumed));
        assert!(passes("host;if-range;range", &resumed));
        assert!(passes("host", &resumed));
    }
}
