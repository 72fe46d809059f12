//! Conditions of requests: by ETag, by time.

use axum::http::HeaderMap;
use s3s::dto::ETagCondition;
use s3s::{S3Error, S3Result, s3_error};

use super::errors::{refusal_for, unsupported, with_fields};
use crate::objects::{Error, Object, Objects};
use crate::validators::{lists, parse_date};

/// The headers with ETags. They are read here, because s3s takes no lists.
pub(super) const BY_ETAG: [&str; 4] = [
    "if-match",
    "if-none-match",
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
];

/// The headers with dates. They are read here, because s3s takes only one form.
pub(super) const BY_DATE: [&str; 4] = [
    "if-modified-since",
    "if-unmodified-since",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
];

/// The value of a header of a read, where an empty one is none.
pub(super) fn text(headers: &HeaderMap, name: &str) -> Option<String> {
    as_sent(headers, name).filter(|it| !it.is_empty())
}

/// The value of a header. Several lines of it are one list.
pub(super) fn as_sent(headers: &HeaderMap, name: &str) -> Option<String> {
    let lines = headers.get_all(name).into_iter();
    let lines = Vec::from_iter(lines.map(|it| String::from_utf8_lossy(it.as_bytes())));
    (!lines.is_empty()).then(|| lines.join(","))
}

fn failed(condition: &str) -> S3Error {
    let error = s3_error!(
        PreconditionFailed,
        "the object does not match the request's precondition"
    );
    with_fields(error, &[("Condition", condition)])
}

fn modified(object: &Object) -> i64 {
    object.attr.mtime.div_euclid(1_000_000_000).max(0)
}

/// What a request says of the object that it reads.
pub(super) struct Reading {
    /// What the names of its headers begin with.
    prefix: &'static str,
    if_match: Option<String>,
    if_none_match: Option<String>,
    if_modified_since: Option<i64>,
    if_unmodified_since: Option<i64>,
}

impl Reading {
    /// Of a GET or a HEAD. As RFC 9110 demands, it ignores a date that it cannot read.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        Self::with_prefix(headers, "")
    }

    /// Of the source of a copy. Errors: `InvalidArgument`, because a write ignores no condition.
    pub(super) fn of_source(headers: &HeaderMap) -> S3Result<Self> {
        const PREFIX: &str = "x-amz-copy-source-";
        for name in BY_DATE.iter().filter(|it| it.starts_with(PREFIX)) {
            if text(headers, name).is_some_and(|it| parse_date(&it).is_none()) {
                return Err(s3_error!(InvalidArgument, "{name} must be an HTTP date"));
            }
        }
        for name in BY_ETAG.iter().filter(|it| it.starts_with(PREFIX)) {
            etags(headers, name)?;
        }
        Ok(Self::with_prefix(headers, PREFIX))
    }

    fn with_prefix(headers: &HeaderMap, prefix: &'static str) -> Self {
        let text = |name: &str| text(headers, &format!("{prefix}{name}"));
        let date = |name: &str| parse_date(&text(name)?);
        Self {
            prefix,
            if_match: text("if-match"),
            if_none_match: text("if-none-match"),
            if_modified_since: date("if-modified-since"),
            if_unmodified_since: date("if-unmodified-since"),
        }
    }

    /// Whether the client has the object already, by RFC 9110, 13.2.2. Errors: `PreconditionFailed`.
    pub(super) fn is_current(&self, object: &Object) -> S3Result<bool> {
        let modified = modified(object);
        match (&self.if_match, self.if_unmodified_since) {
            (Some(list), _) if !lists(list, &object.etag) => return Err(self.failed("If-Match")),
            (None, Some(since)) if modified > since => {
                return Err(self.failed("If-Unmodified-Since"));
            }
            _ => {}
        }
        Ok(match (&self.if_none_match, self.if_modified_since) {
            (Some(list), _) => lists(list, &object.etag),
            (None, since) => since.is_some_and(|since| modified <= since),
        })
    }

    /// Errors: `PreconditionFailed`, also where a GET would get 304.
    pub(super) fn check_source(&self, object: &Object) -> S3Result<()> {
        if !self.is_current(object)? {
            Ok(())
        } else if self.if_none_match.is_some() {
            Err(self.failed("If-None-Match"))
        } else {
            Err(self.failed("If-Modified-Since"))
        }
    }

    fn failed(&self, name: &str) -> S3Error {
        failed(&format!("{}{name}", self.prefix))
    }
}

/// Whether a request's range applies: `If-Range` must name the object as it is now, or the client
/// would join parts of two versions.
pub(super) fn is_resumable(headers: &HeaderMap, object: &Object) -> bool {
    let if_range = headers.get("if-range");
    if_range.is_none_or(|it| object.is_resumable(it.as_bytes(), modified(object)))
}

/// Whether s3s takes this for an ETag or `*`.
pub(super) fn is_etag(text: &str) -> bool {
    ETagCondition::parse_http_header(text.trim().as_bytes()).is_ok()
}

/// The list in a condition of a write. One that names nothing would let anything be overwritten.
fn etags(headers: &HeaderMap, name: &str) -> S3Result<Option<String>> {
    match as_sent(headers, name) {
        Some(list) if !list.split(',').all(is_etag) => {
            Err(s3_error!(InvalidArgument, "{name} must be ETags or *"))
        }
        list => Ok(list),
    }
}

/// What a request says of the object whose place it takes.
pub(super) struct Writing {
    if_match: Option<String>,
    if_none_match: Option<String>,
}

impl Writing {
    /// From the headers: the library does not pass those of a copy on.
    pub(super) fn of(headers: &HeaderMap) -> S3Result<Self> {
        if headers.contains_key("if-modified-since") || headers.contains_key("if-unmodified-since")
        {
            return Err(unsupported("time-based conditions on writes"));
        }
        Ok(Self {
            if_match: etags(headers, "if-match")?,
            if_none_match: etags(headers, "if-none-match")?,
        })
    }

    /// Whether it says anything.
    pub(super) fn is_given(&self) -> bool {
        self.if_match.is_some() || self.if_none_match.is_some()
    }

    /// What the client is told of a failed write. S3 has its own code for a missing object.
    pub(super) async fn refusal(
        &self,
        error: Error,
        objects: &Objects,
        bucket: &str,
        key: &str,
    ) -> S3Error {
        if error != Error::NotAsExpected {
            return refusal_for(error, bucket, key);
        }
        if self.if_match.is_none() {
            return failed("If-None-Match");
        }
        match objects.find(bucket, key).await {
            Err(missing @ Error::NotFound) => refusal_for(missing, bucket, key),
            _ => failed("If-Match"),
        }
    }

    /// Whether it may be put there.
    pub(super) fn allows(&self, there: Option<&Object>) -> bool {
        let matches = self
            .if_match
            .as_ref()
            .is_none_or(|list| there.is_some_and(|there| lists(list, &there.etag)));
        let clear = self
            .if_none_match
            .as_ref()
            .is_none_or(|list| there.is_none_or(|there| !lists(list, &there.etag)));
        matches && clear
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_put_heeds_what_is_there() {
        let object = Object {
            etag: "one".to_owned(),
            ..Object::default()
        };
        let etag = |text: &str| Some(text.to_owned());
        let any = || etag("*");
        let allows = |if_match, if_none_match, there| {
            let writing = Writing {
                if_match,
                if_none_match,
            };
            writing.allows(there)
        };
        assert!(allows(None, any(), None));
        assert!(!allows(None, any(), Some(&object)));
        assert!(allows(etag("one"), None, Some(&object)));
        assert!(!allows(etag("two"), None, Some(&object)));
        assert!(!allows(any(), None, None));
    }

    #[test]
    fn a_write_with_an_empty_condition_is_rejected() {
        for name in ["if-match", "if-none-match"] {
            let mut headers = HeaderMap::new();
            headers.insert(name, "".parse().unwrap());
            assert!(Writing::of(&headers).is_err(), "{name}");
        }
    }
}
