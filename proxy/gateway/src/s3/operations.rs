//! Rejects requests for operations that the gateway does not implement.
//!
//! S3 selects most operations by a query parameter. The router of s3s ignores parameters that it
//! does not know, so it takes `PUT /key?renameObject` for a PutObject with an empty body. This
//! module checks that the operation which the router chose accounts for the whole request.

use axum::http::HeaderMap;
use s3s::{S3Error, S3Result, s3_error};

use super::query;

/// Arguments of read operations. Clients often send them with an empty value.
const READ_ARGUMENTS: [&str; 18] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "fetch-owner",
    "key-marker",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "part-number-marker",
    "partNumber",
    "prefix",
    "start-after",
    "upload-id-marker",
    "version-id-marker",
    "versionId",
];

/// Prefixes of the `x-amz-` parameters that a write can ignore: the signature of a presigned URL, and
/// headers that have no effect here.
const PRESIGNED: [&str; 12] = [
    "algorithm",
    "content-sha256",
    "credential",
    "date",
    "expected-bucket-owner",
    "expires",
    "request-payer",
    "sdk-",
    "security-token",
    "signature",
    "signedheaders",
    "user-agent",
];

/// Prefixes of headers that turn a write into something else, and that s3s would drop.
const UNSUPPORTED_HEADERS: [&str; 4] = [
    "content-range",
    "x-amz-if-match-initiated-time",
    "x-amz-object-lock-",
    "x-amz-rename-",
];

/// Whether the operation changes nothing.
pub(super) fn is_read(operation: &str) -> bool {
    ["Get", "Head", "List"]
        .iter()
        .any(|verb| operation.starts_with(verb))
}

/// Whether s3s may read the whole body of the operation as XML.
pub(super) fn has_document(operation: &str) -> bool {
    !is_read(operation) && !matches!(operation, "PostObject" | "PutObject" | "UploadPart")
}

/// The parameters that belong to an operation, apart from [`READ_ARGUMENTS`].
fn parameters_of(operation: &str) -> &'static [&'static str] {
    match operation {
        "AbortMultipartUpload" | "CompleteMultipartUpload" | "ListParts" => &["uploadId"],
        "CreateMultipartUpload" | "ListMultipartUploads" => &["uploads"],
        "DeleteObject" => &["versionId"],
        "DeleteObjects" => &["delete"],
        "DeleteObjectTagging" | "PutObjectTagging" => &["tagging", "versionId"],
        "GetBucketAcl" | "GetObjectAcl" => &["acl"],
        "DeleteBucketCors" | "GetBucketCors" | "PutBucketCors" => &["cors"],
        "GetBucketEncryption" => &["encryption"],
        "GetBucketLifecycleConfiguration" => &["lifecycle"],
        "GetBucketLocation" => &["location"],
        "GetBucketPolicy" => &["policy"],
        "GetBucketTagging" | "GetObjectTagging" => &["tagging"],
        "GetBucketVersioning" => &["versioning"],
        "GetBucketWebsite" => &["website"],
        "GetObjectAttributes" => &["attributes"],
        "GetObjectLockConfiguration" => &["object-lock"],
        "ListObjectVersions" => &["versions"],
        "UploadPart" | "UploadPartCopy" => &["partNumber", "uploadId"],
        _ => &[],
    }
}

fn accepts(operation: &str, name: &str, value: &str, headers: &HeaderMap) -> bool {
    // The AWS SDKs name the operation that they mean.
    if name == "x-id" {
        return value == operation;
    }
    // MinIO's clients wait for notifications with it, and would take a listing for those.
    if name == "events" && operation == "ListObjects" {
        return false;
    }
    let lowercase = name.to_ascii_lowercase();
    // A form has fields for them, and no signature covers its query.
    if query::is_header(&lowercase) {
        return operation != "PostObject";
    }
    if let Some(rest) = lowercase.strip_prefix("x-amz-") {
        let repeats_header = headers
            .get(&lowercase)
            .is_some_and(|header| header == value);
        let can_ignore = PRESIGNED.iter().any(|known| rest.starts_with(known));
        return is_read(operation) || repeats_header || can_ignore;
    }
    // S3 leaves the other `x-` parameters to applications, which mark their requests with them.
    if name.starts_with("x-") || name.starts_with("response-") || lowercase == "content-length" {
        return true;
    }
    // A parameter that selects an operation is a word without a value. Reads tolerate all others,
    // such as cache busters and other vendors' listing hints. Writes cannot afford to.
    let selects = value.is_empty() && name.chars().all(|it| it.is_ascii_alphabetic() || it == '-');
    parameters_of(operation).contains(&name)
        || is_read(operation) && (!selects || READ_ARGUMENTS.contains(&name))
}

/// Whether a write would ignore this header, although it changes the meaning of the request.
fn would_ignore(operation: &str, header: &str) -> bool {
    match header {
        "if-modified-since" | "if-none-match" | "if-unmodified-since" => {
            operation.starts_with("Delete")
        }
        "x-amz-copy-source-range" => operation != "UploadPartCopy",
        _ => UNSUPPORTED_HEADERS.iter().any(|it| header.starts_with(it)),
    }
}

fn not_implemented(kind: &str, name: &str) -> S3Error {
    s3_error!(
        NotImplemented,
        "The {kind} {name:?} asks for an operation that this gateway does not implement."
    )
}

/// Errors: `NotImplemented`, if the request asks for something other than `operation`.
pub(super) fn check(
    operation: &str,
    query: &[(String, String)],
    headers: &HeaderMap,
) -> S3Result<()> {
    if let Some((name, _)) = query
        .iter()
        .find(|(name, value)| !accepts(operation, name, value, headers))
    {
        return Err(not_implemented("query parameter", name));
    }
    let is_unsupported = |name: &&str| would_ignore(operation, name);
    match headers
        .keys()
        .map(|name| name.as_str())
        .find(is_unsupported)
    {
        Some(name) if !is_read(operation) => Err(not_implemented("header", name)),
        _ => Ok(()),
    }
}
