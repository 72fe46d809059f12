//! What an error of `object_store` means for us.

use std::io::ErrorKind;

use aws_runtime::retries::classifiers::THROTTLING_ERRORS;
use nix::libc;
use object_store::Error;

use super::s3;
use crate::StoreError;

/// What to do about a failed attempt.
#[derive(Debug)]
pub(crate) enum Fault {
    /// Fails for good, or `Retry`.
    Error(StoreError),
    /// The range begins behind the object's end.
    OutOfRange,
    /// The server does not know conditional puts.
    NoConditions,
    /// The bucket's Object Lock takes no put without a checksum.
    NoChecksum,
}

/// S3's codes of answers to requests that may succeed the next time, though their status says that they are wrong: another put of the
/// same object was under way, or this one did not arrive as it was sent. Those of servers that are asked too much come in addition.
const PASSING: [&str; 6] = [
    "ConditionalRequestConflict",
    "OperationAborted",
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
];

/// Azure's codes for a blob or container that cannot be used as it is. They come with status 404,
/// 409 or 412, which would otherwise mean that the object is missing or exists already.
const UNUSABLE: [&str; 8] = [
    "ContainerNotFound",
    "ContainerBeingDeleted",
    "ContainerDisabled",
    "BlobArchived",
    "BlobImmutableDueToLegalHold",
    "BlobImmutableDueToPolicy",
    "LeaseIdMissing",
    "SnapshotsPresent",
];

/// Says that the bucket's name must be in front of the host, and how.
const HOST_STYLE: &str = "the server requires virtual-hosted-style addressing: append ?style=host to the bucket's \
     address";

/// The reason for something that a full disk refused.
const DISK_FULL: &str = "the disk is full";

/// The advice for a bucket that has reached its quota.
const OVER_QUOTA: &str = "the bucket is full: raise its quota, or free some space in it";

/// The codes of S3 and Azure for an archived object.
const ARCHIVED: [&str; 2] = ["InvalidObjectState", "BlobArchived"];

impl StoreError {
    /// Whether the bucket's server takes requests in host style only.
    pub fn wants_host_style(&self) -> bool {
        matches!(self, Self::Denied { detail, .. } if detail.contains(HOST_STYLE))
    }

    /// Whether the server knows the keys, and does not allow them this.
    pub fn is_forbidden(&self) -> bool {
        let codes = ["AccessDenied", "AuthorizationPermissionMismatch"];
        matches!(self, Self::Denied { detail, .. } if codes.iter().any(|it| detail.contains(it)))
    }

    /// Whether the object exists, but must be restored from an archive before it can be read.
    #[doc(hidden)]
    pub fn is_archived(&self) -> bool {
        matches!(self, Self::Denied { detail, .. } if ARCHIVED.iter().any(|it| detail.contains(it)))
    }

    /// Whether the text of an error says that the bucket has no free space.
    #[doc(hidden)]
    pub fn tells_of_no_space(text: &str) -> bool {
        text.contains(OVER_QUOTA) || text.contains(DISK_FULL)
    }

    /// Whether a directory is the bucket, and its disk is full.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Unavailable { detail, .. } if detail == DISK_FULL)
    }
}

/// A server's refusal by its code, with what to do about it.
pub(super) fn refusal(code: &str, message: &str) -> String {
    // Azure appends a line with the request's id and one with the time.
    let message = message.split("\nRequestId:").next().unwrap_or_default();
    let message = message.trim_end_matches(['.', ' ']);
    let said = match (message, code) {
        (message, "") => message.to_owned(),
        ("", code) => code.to_owned(),
        (message, code) if message == code => code.to_owned(),
        (message, code) => format!("{message} ({code})"),
    };
    let advice = match code {
        "NoSuchBucket" | "ContainerNotFound" => {
            "check the address; `heliofs format` creates the bucket of a new volume"
        }
        "BlobArchived" => "rehydrate the blob, and remove the lifecycle rule that archived it",
        "InvalidObjectState" => {
            "restore the object, and remove the lifecycle rule that archived it"
        }
        // Ceph and MinIO have codes for it. Garage says so only in the message of `AccessDenied`.
        code if code.contains("QuotaExceeded") || message.contains("quota is reached") => {
            OVER_QUOTA
        }
        code if UNUSABLE.contains(&code) => "check the container's state, policies and leases",
        "PathStyleDomainForbidden" | "SecondLevelDomainForbidden" => HOST_STYLE,
        "RequestTimeTooSkewed" | "RequestExpired" => {
            "the clock of this machine or of the server is wrong: compare them with `date -u`"
        }
        "AuthorizationHeaderMalformed"
        | "PermanentRedirect"
        | "IllegalLocationConstraintException" => "check the bucket's region",
        "ExpiredToken" | "TokenRefreshRequired" => {
            "the temporary credentials have expired: use permanent ones, or a role"
        }
        _ => "check the access key, the secret key and the bucket policy",
    };
    format!("{said}; {advice}")
}

/// What the server said in XML: its code and its message.
fn answered(text: &str) -> Option<(String, String)> {
    // `object_store` gives the body only as part of its own message, so each element is found
    // first and then parsed.
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        let (inside, _) = rest.split_once(&format!("</{name}>"))?;
        let parsed = quick_xml::de::from_str(&format!("<{name}>{inside}</{name}>"));
        // The text of a server that does not escape it is still worth showing.
        Some(parsed.unwrap_or_else(|_| inside.to_owned()))
    };
    Some((element("Code")?, element("Message").unwrap_or_default()))
}

/// The cause that has no other: what a person can do something about.
pub(super) fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let text = causes.last().map(ToString::to_string).unwrap_or_default();
    match text.split_once("status code: ") {
        // A page for browsers may follow.
        Some((_, answer)) => {
            let end = answer.find([':', '<']).unwrap_or(answer.len());
            format!("the server responded with {}", &answer[..end])
        }
        None => text,
    }
}

/// An error of the system among the causes.
fn system(error: &Error) -> Option<&std::io::Error> {
    let first: &(dyn std::error::Error + 'static) = error;
    std::iter::successors(Some(first), |error| error.source())
        .find_map(|error| error.downcast_ref())
}

/// Whether a directory's file system has no hard links, by which an object appears under a name that was free: FAT, some network file
/// systems.
fn has_no_links(text: &str, error: &Error) -> bool {
    let errno = system(error).and_then(std::io::Error::raw_os_error);
    text.contains("Unable to rename file")
        && matches!(errno, Some(libc::EPERM | libc::EOPNOTSUPP | libc::ENOSYS))
}

/// Amazon's words, which others repeat, and a code of some.
fn wants_checksum(code: &str, said: &str) -> bool {
    code == "MissingContentMD5"
        || code == "InvalidRequest"
            && (said.contains("x-amz-checksum-") || said.contains("Content-MD5"))
}

/// Classifies `error` of `operation` on `key`.
pub(crate) fn classify(operation: &'static str, key: &str, error: Error) -> Fault {
    let text = chain(&error);
    let key = key.to_owned();
    let answer = answered(&text);
    let (code, said) = match &answer {
        Some((code, message)) => (code.as_str(), refusal(code, message)),
        None => ("", innermost(&error)),
    };
    let retry = |detail: String| {
        Fault::Error(StoreError::Retry {
            operation,
            key: key.clone(),
            detail,
        })
    };
    if PASSING.contains(&code) || THROTTLING_ERRORS.contains(&code) {
        let message = answer.as_ref().map_or("", |(_, message)| message);
        return retry(format!("{message} ({code})"));
    }
    let denied = |advice: &str| {
        let detail = match (advice, &answer) {
            (advice, None) if !advice.is_empty() => format!("{said}; {advice}"),
            _ => said.clone(),
        };
        StoreError::Denied {
            operation,
            key: key.clone(),
            detail,
        }
    };
    // `object_store` reports it as a missing object for some requests only.
    if code == "NoSuchUpload" {
        return Fault::Error(StoreError::NotFound { key });
    }
    if UNUSABLE.contains(&code) || code == "NoSuchBucket" {
        return Fault::Error(denied(""));
    }
    // A command that sets a bucket up need not wait for a certificate to become trusted.
    if operation == "check bucket" && said.contains("not signed by a trusted CA") {
        return Fault::Error(StoreError::Unavailable {
            operation,
            key,
            waited: std::time::Duration::ZERO,
            attempts: 1,
            detail: said,
        });
    }
    let has_write_options = matches!(operation, "put" | "begin");
    if matches!(operation, "put" | "put part") && wants_checksum(code, &said) {
        return Fault::NoChecksum;
    }
    if let Some((_, message)) = answer.as_ref().filter(|_| has_write_options) {
        // This comes first, because a server that lacks encryption also says `NotImplemented`.
        if let Some(advice) = s3::rejected_setting(code, message) {
            return Fault::Error(StoreError::Denied {
                operation,
                key,
                detail: format!("{} ({code}); {advice}", message.trim_end_matches('.')),
            });
        }
        if s3::rejects_conditions(code, message) {
            return Fault::NoConditions;
        }
    }
    Fault::Error(match error {
        // An empty listing is a success, so this is no proof that anything is absent.
        Error::NotFound { .. } if operation == "list" && status(&text) == Some(404) => {
            denied("check the bucket URL, region and credentials")
        }
        Error::NotFound { .. } => StoreError::NotFound { key },
        Error::AlreadyExists { .. } | Error::Precondition { .. } => {
            StoreError::AlreadyExists { key, detail: said }
        }
        Error::PermissionDenied { .. } => {
            denied("check the access key, the secret key and the bucket policy")
        }
        Error::Unauthenticated { .. } => denied(""),
        Error::NotImplemented { .. } if operation == "put" => return Fault::NoConditions,
        Error::NotImplemented { .. }
        | Error::NotSupported { .. }
        | Error::InvalidPath { .. }
        | Error::UnknownConfigurationKey { .. }
        | Error::NotModified { .. } => StoreError::Invalid(said),
        error => match status(&text) {
            Some(416) => return Fault::OutOfRange,
            Some(501) if operation == "put" => return Fault::NoConditions,
            // The request itself is wrong, and will be the next time; except for those that mean "later".
            Some(status @ 400..=499) if !matches!(status, 408 | 409 | 425 | 429) => {
                denied("check the bucket URL, region and credentials")
            }
            // How object_store's file and memory backends say 416.
            None if text.contains("Wanted range starting at")
                || text.contains("greater than object length")
                || text.contains("Requested range was invalid") =>
            {
                return Fault::OutOfRange;
            }
            None if text.contains("redirect without LOCATION") => StoreError::Denied {
                operation,
                key,
                detail: "the bucket is in another region; set --region".to_owned(),
            },
            None if operation == "put" && has_no_links(&text, &error) => {
                return Fault::NoConditions;
            }
            None => match system(&error).map(std::io::Error::kind) {
                Some(ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem) => {
                    denied("check the directory's owner and mode")
                }
                Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    return retry(DISK_FULL.to_owned());
                }
                _ => return retry(said),
            },
            Some(_) => return retry(said),
        },
    })
}

/// `error` of an operation that neither reads a range nor puts under a condition.
pub(crate) fn as_error(operation: &'static str, key: &str, error: Error) -> StoreError {
    classify(operation, key, error).into_error(operation, key)
}

impl Fault {
    /// The error for a caller that cannot adapt its request.
    pub(super) fn into_error(self, operation: &'static str, key: &str) -> StoreError {
        match self {
            Self::Error(error) => error,
            Self::OutOfRange => {
                StoreError::Invalid(format!("{operation} `{key}`: range is invalid"))
            }
            Self::NoConditions => StoreError::Invalid(format!(
                "{operation} `{key}`: the object store does not implement this operation"
            )),
            Self::NoChecksum => StoreError::Invalid(format!(
                "{operation} `{key}`: the bucket's Object Lock requires a checksum with each put"
            )),
        }
    }
}

/// The error with its causes, each once.
fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}

/// The HTTP status in the text of an error; `object_store` keeps the number itself private.
fn status(text: &str) -> Option<u16> {
    let (_, after) = text.split_once("status code: ")?;
    after.get(..3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;

    fn generic(text: &str) -> Error {
        Error::Generic {
            store: "S3",
            source: text.to_owned().into(),
        }
    }

    fn kind(error: Error) -> Kind {
        match classify("get", "k", error) {
            Fault::Error(error) => error.kind(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn what_may_pass_is_retried_and_what_cannot_is_not() {
        let non_2xx = "Server returned non-2xx status code: ";
        assert_eq!(
            kind(generic(&format!("{non_2xx}503 Service Unavailable: x"))),
            Kind::Retry
        );
        assert_eq!(
            kind(generic(&format!("{non_2xx}429 Too Many Requests: "))),
            Kind::Retry
        );
        assert_eq!(
            kind(generic(&format!("{non_2xx}400 Bad Request: "))),
            Kind::Denied
        );
        let cut = "400 Bad Request: <Code>IncompleteBody</Code>";
        assert_eq!(kind(generic(&format!("{non_2xx}{cut}"))), Kind::Retry);
        let other = "409 Conflict: <Code>ConditionalRequestConflict</Code>";
        let other = Error::AlreadyExists {
            path: "k".to_owned(),
            source: format!("{non_2xx}{other}").into(),
        };
        assert_eq!(kind(other), Kind::Retry);
        assert_eq!(kind(generic("connection reset")), Kind::Retry);
        for code in ["SlowDown", "RequestLimitExceeded", "ThrottlingException"] {
            let text = format!("{non_2xx}400 Bad Request: <Code>{code}</Code>");
            assert_eq!(kind(generic(&text)), Kind::Retry, "{code}");
        }
        assert!(matches!(
            classify(
                "get",
                "k",
                generic(&format!("{non_2xx}416 Range Not Satisfiable: "))
            ),
            Fault::OutOfRange
        ));
        assert!(matches!(
            classify(
                "put",
                "k",
                generic(&format!("{non_2xx}501 Not Implemented: "))
            ),
            Fault::NoConditions
        ));
    }

    #[test]
    fn a_listing_that_gets_404_says_nothing_about_objects() {
        let error = Error::NotFound {
            path: "k".to_owned(),
            source: "Server returned non-2xx status code: 404 Not Found: ".into(),
        };
        let fault = classify("list", "k", error);
        assert!(matches!(fault, Fault::Error(it) if it.kind() == Kind::Denied));
    }

    #[test]
    fn azure_and_gcs_errors_are_told_apart_by_their_codes() {
        let answer = |status: u16, code: &str| {
            let source = format!("status code: {status} X: <Code>{code}</Code>");
            let path = "k".to_owned();
            match status {
                404 => Error::NotFound {
                    path,
                    source: source.into(),
                },
                409 | 412 => Error::AlreadyExists {
                    path,
                    source: source.into(),
                },
                _ => generic(&source),
            }
        };
        for (status, code, expected) in [
            (503, "ServerBusy", Kind::Retry),
            (500, "OperationTimedOut", Kind::Retry),
            (429, "SlowDown", Kind::Retry),
            (408, "RequestTimeout", Kind::Retry),
            (404, "BlobNotFound", Kind::NotFound),
            (404, "ContainerNotFound", Kind::Denied),
            (409, "BlobAlreadyExists", Kind::AlreadyExists),
            (412, "PreconditionFailed", Kind::AlreadyExists),
            (409, "BlobArchived", Kind::Denied),
            (409, "BlobImmutableDueToPolicy", Kind::Denied),
            (412, "LeaseIdMissing", Kind::Denied),
            (403, "AuthenticationFailed", Kind::Denied),
        ] {
            assert_eq!(kind(answer(status, code)), expected, "{code}");
        }
    }

    #[test]
    fn a_refusal_is_one_sentence_that_says_what_to_do() {
        let shown = |code: &str, message: &str| {
            let body = format!(
                "<?xml version='1.0'?><Error><Code>{code}</Code><Message>{message}</Message></Error>"
            );
            let source = format!("Server returned non-2xx status code: 403 Forbidden: {body}");
            let error = Error::PermissionDenied {
                path: "k".to_owned(),
                source: source.into(),
            };
            as_error("get", "k", error).to_string()
        };
        assert_eq!(
            shown("AccessDenied", "Access Denied."),
            "get `k` was rejected: Access Denied (AccessDenied); check the access key, the secret key and the bucket policy"
        );
        assert!(shown("RequestTimeTooSkewed", "The difference is too large.").contains("clock"));
        assert!(shown("PathStyleDomainForbidden", "").contains("?style=host"));
        let page = "Server returned non-2xx status code: 502 Bad Gateway: <html><body>nginx";
        let said = as_error("get", "k", generic(page)).to_string();
        assert!(
            said.ends_with("the server responded with 502 Bad Gateway"),
            "{said}"
        );
    }

    #[test]
    fn the_message_of_a_server_is_unescaped_if_it_is_valid_xml() {
        for (sent, shown) in [
            ("&lt;a&gt; &amp;amp; &quot;b&apos;", "<a> &amp; \"b'"),
            ("&#34;key&#x22;", "\"key\""),
            ("<![CDATA[a < b]]>", "a < b"),
            ("a & b < c", "a & b < c"),
            ("", ""),
        ] {
            let text = format!("at a<b: <Error><Code>C</Code><Message>{sent}</Message></Error>: x");
            assert_eq!(answered(&text), Some(("C".to_owned(), shown.to_owned())));
        }
    }

    #[derive(Debug, thiserror::Error)]
    #[error("Unable to rename file: {0}")]
    struct Unlinked(#[source] std::io::Error);

    #[test]
    fn a_directory_without_hard_links_knows_no_conditions_and_a_full_one_is_not_damaged() {
        let local = |errno| Error::Generic {
            store: "LocalFileSystem",
            source: Box::new(Unlinked(std::io::Error::from_raw_os_error(errno))),
        };
        for errno in [libc::EPERM, libc::EOPNOTSUPP] {
            let fault = classify("put", "k", local(errno));
            assert!(matches!(fault, Fault::NoConditions), "{fault:?}");
        }
        match classify("put", "k", local(libc::ENOSPC)) {
            Fault::Error(StoreError::Retry { detail, .. }) => assert_eq!(detail, DISK_FULL),
            other => panic!("{other:?}"),
        }
    }
}
