//! Headers that come in the query. SDKs move them there when they presign a URL, so that its holder
//! need not send them. Every signature covers the whole query.

use axum::http::{HeaderMap, HeaderName, Uri};
use s3s::{S3Result, s3_error};

use super::headers::STORED;
use crate::objects::name::{header_value, parameters};

/// Such headers, besides the stored ones. Those that end with a hyphen are prefixes.
const HEADERS: [&str; 9] = [
    "content-md5",
    "x-amz-acl",
    "x-amz-checksum-",
    "x-amz-meta-",
    "x-amz-metadata-directive",
    "x-amz-object-attributes",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-tagging-directive",
];

/// Whether a parameter stands for the header of its lower-case `name`.
pub(super) fn is_header(name: &str) -> bool {
    let is_named = |it: &&str| name == *it || it.ends_with('-') && name.starts_with(it);
    STORED.iter().chain(&HEADERS).any(is_named)
}

/// The names and values of the headers in a query.
pub(super) fn headers(uri: &Uri) -> impl Iterator<Item = (String, String)> {
    let all = parameters(uri.query().unwrap_or_default());
    let all = all.map(|(name, value)| (name.to_ascii_lowercase(), value));
    // SDKs that presign without a body add the checksum of no bytes.
    let is_placeholder =
        |name: &str, value: &str| (name, value) == ("x-amz-checksum-crc32", "AAAAAA==");
    all.filter(move |(name, value)| is_header(name) && !is_placeholder(name, value))
}

/// Adds the headers in a query to those of its request. Errors: `InvalidArgument`.
pub(super) fn merge(uri: &Uri, into: &mut HeaderMap) -> S3Result<()> {
    for (name, value) in headers(uri) {
        let invalid = || {
            s3_error!(
                InvalidArgument,
                "the parameter {name:?} is not a valid header"
            )
        };
        let value = header_value(&value).ok_or_else(invalid)?;
        let header = HeaderName::try_from(&name).map_err(|_| invalid())?;
        // The holder of a URL may add standard headers, but must not replace what was signed.
        let former = into.insert(header, value.clone());
        if name.starts_with("x-amz-") && former.is_some_and(|it| it != value) {
            return Err(s3_error!(
                InvalidArgument,
                "the request has two values for {name}"
            ));
        }
    }
    Ok(())
}
