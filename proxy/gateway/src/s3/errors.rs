//! Refusals by the names that S3 has for them.

use s3s::{S3Error, S3ErrorCode, s3_error};

use super::http_status;
use crate::objects::Error;

/// One that S3 has no name for.
fn named(name: &str, status: u16, error: &Error) -> S3Error {
    let Ok(code) = name.parse::<S3ErrorCode>();
    let mut refusal = S3Error::with_message(
        code,
        match error {
            Error::Broken(why) => why.clone(),
            error => error.to_string(),
        },
    );
    refusal.set_status_code(http_status(status));
    refusal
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
        Error::Broken(why) if why.contains("Sha256Mismatch") => {
            return named(
                "XAmzContentSHA256Mismatch",
                400,
                &Error::Broken(
                    "The provided 'x-amz-content-sha256' header does not match what was computed."
                        .to_owned(),
                ),
            );
        }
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
    S3Error::with_message(code, error.to_string())
}

/// What the volume has no such thing of.
pub(super) fn unsupported(what: &str) -> S3Error {
    s3_error!(NotImplemented, "this gateway does not support {what}")
}

/// Gives a refusal of the library that has only a code a message: clients show "Unknown" otherwise.
pub(super) fn explained(body: s3s::Body) -> s3s::Body {
    let bytes = body.bytes().unwrap_or_default();
    let Some(start) = bytes.strip_suffix(b"</Code></Error>") else {
        return body;
    };
    let start = String::from_utf8_lossy(start);
    let message = match start.rsplit('>').next().unwrap_or_default() {
        "SignatureDoesNotMatch" => {
            "the signature is wrong: the secret key is the SHA-256 of the token"
        }
        code => code,
    };
    format!("{start}</Code><Message>{message}</Message></Error>").into()
}
