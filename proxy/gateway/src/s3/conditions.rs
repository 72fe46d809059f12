//! Conditions of requests: by ETag, by time.

use axum::http::HeaderMap;
use s3s::dto::{ETagCondition, Timestamp};
use s3s::{S3Error, S3Result, s3_error};

use super::errors::{refusal, unsupported};
use super::headers;
use crate::objects::{Error, Object, Objects};

/// What a request says of the object that it reads.
#[derive(Default)]
pub(super) struct Reading {
    pub(super) if_match: Option<ETagCondition>,
    pub(super) if_none_match: Option<ETagCondition>,
    pub(super) if_modified_since: Option<Timestamp>,
    pub(super) if_unmodified_since: Option<Timestamp>,
}

/// Whether a condition names an object.
pub(super) fn names(condition: &ETagCondition, object: &Object) -> bool {
    match condition {
        ETagCondition::Any => true,
        ETagCondition::ETag(etag) => etag.value() == object.etag,
    }
}

impl Reading {
    /// Errors: `PreconditionFailed`; what `unchanged` says, if the client has the object already. RFC 9110, 13.2.2.
    pub(super) fn check(&self, object: &Object, unchanged: fn(&Object) -> S3Error) -> S3Result<()> {
        let modified = headers::time(object.attr.mtime);
        let failed = || {
            s3_error!(
                PreconditionFailed,
                "the object does not match the request's precondition"
            )
        };
        match (&self.if_match, &self.if_unmodified_since) {
            (Some(condition), _) if !names(condition, object) => return Err(failed()),
            (None, Some(since)) if modified > *since => return Err(failed()),
            _ => {}
        }
        match (&self.if_none_match, &self.if_modified_since) {
            (Some(condition), _) if names(condition, object) => Err(unchanged(object)),
            (None, Some(since)) if modified <= *since => Err(unchanged(object)),
            _ => Ok(()),
        }
    }
}

/// Whether a request's range applies: `If-Range` must name the object as it is now, or the client
/// would join parts of two versions.
pub(super) fn is_resumable(headers: &HeaderMap, object: &Object) -> bool {
    let modified = object.attr.mtime.div_euclid(1_000_000_000).max(0);
    let if_range = headers.get("if-range");
    if_range.is_none_or(|it| object.is_resumable(it.as_bytes(), modified))
}

/// What a request says of the object whose place it takes.
pub(super) struct Writing {
    if_match: Option<ETagCondition>,
    if_none_match: Option<ETagCondition>,
}

impl Writing {
    /// From the headers: the library does not pass those of a copy on.
    pub(super) fn of(headers: &HeaderMap) -> S3Result<Self> {
        if headers.contains_key("if-modified-since") || headers.contains_key("if-unmodified-since")
        {
            return Err(unsupported("time-based conditions on writes"));
        }
        let condition = |name: &str| {
            let said = headers
                .get(name)
                .map(|said| ETagCondition::parse_http_header(said.as_bytes()));
            said.transpose()
                .map_err(|_| s3_error!(InvalidArgument, "{name} must be an ETag or *"))
        };
        Ok(Self {
            if_match: condition("if-match")?,
            if_none_match: condition("if-none-match")?,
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
        if error == Error::NotAsExpected
            && self.if_match.is_some()
            && let Err(missing @ Error::NotFound) = objects.find(bucket, key).await
        {
            return refusal(missing);
        }
        refusal(error)
    }

    /// Whether it may be put there.
    pub(super) fn allows(&self, there: Option<&Object>) -> bool {
        let matches = self
            .if_match
            .as_ref()
            .is_none_or(|condition| there.is_some_and(|there| names(condition, there)));
        let clear = self
            .if_none_match
            .as_ref()
            .is_none_or(|condition| there.is_none_or(|there| !names(condition, there)));
        matches && clear
    }
}

#[cfg(test)]
mod tests {
    use s3s::dto::ETag;

    use super::*;

    #[test]
    fn what_is_put_heeds_what_is_there() {
        let object = Object {
            etag: "one".to_owned(),
            ..Object::default()
        };
        let etag = |text: &str| Some(ETagCondition::ETag(ETag::Strong(text.to_owned())));
        let any = || Some(ETagCondition::Any);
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
}
