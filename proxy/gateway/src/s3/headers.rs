//! Headers that objects keep, as extended attributes that programs can read and set, too: `user.mime_type`, `user.http.NAME`,
//! `user.meta.NAME`, `user.tags`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::http::{HeaderMap, HeaderName};
use bytes::Bytes;
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::errors::unsupported;
use crate::objects::Object;
use crate::objects::name::{escape, header_value, unescape};

/// What an object is served as that nobody has given a type.
const TYPE: &str = "binary/octet-stream";

/// Most bytes of `x-amz-meta-` headers. Source: the limit of S3.
const METADATA_BYTES_MAX: usize = 2048;

/// The standard headers that an object keeps.
pub(super) const STORED: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];

/// Their values together. It is what one request can carry, but a form could carry more.
const STORED_BYTES_MAX: usize = 16 << 10;

const MIME_TYPE: &str = "mime_type";
const TAGS: &str = "tags";

/// Whole seconds, as the protocol has them, of nanoseconds since 1970.
pub(super) fn time(nanos: i64) -> Timestamp {
    whole_seconds(nanos).into()
}

pub(super) fn whole_seconds(nanos: i64) -> SystemTime {
    let seconds = u64::try_from(nanos.div_euclid(1_000_000_000)).unwrap_or(0);
    UNIX_EPOCH + Duration::from_secs(seconds)
}

/// An ETag as answers have it.
pub(super) fn etag(text: &str) -> Option<ETag> {
    Some(ETag::Strong(text.to_owned()))
}

/// What a request says of the object that it makes.
#[derive(Default)]
pub(super) struct Given {
    pub(super) cache_control: Option<String>,
    pub(super) content_disposition: Option<String>,
    pub(super) content_encoding: Option<String>,
    pub(super) content_language: Option<String>,
    pub(super) content_type: Option<String>,
    pub(super) expires: Option<String>,
    pub(super) metadata: Option<Metadata>,
    pub(super) tagging: Option<String>,
    pub(super) acl: Option<ObjectCannedACL>,
    pub(super) storage_class: Option<StorageClass>,
    /// What it asks for that is refused.
    pub(super) refused: Option<&'static str>,
}

/// A stored header as it was sent. Bytes that are not UTF-8 are read as Latin-1, as browsers do.
pub(super) fn verbatim(headers: &HeaderMap, name: &str) -> Option<String> {
    let bytes = headers.get(name)?.as_bytes().trim_ascii();
    let latin1 = |_| bytes.iter().copied().map(char::from).collect();
    Some(String::from_utf8(bytes.to_vec()).unwrap_or_else(latin1))
}

/// Takes what a request says out of its input and its headers.
macro_rules! given {
    ($input:expr, $headers:expr) => {
        $crate::s3::headers::Given {
            cache_control: $crate::s3::headers::verbatim($headers, "cache-control"),
            content_disposition: $crate::s3::headers::verbatim($headers, "content-disposition"),
            content_encoding: $crate::s3::headers::verbatim($headers, "content-encoding"),
            content_language: $crate::s3::headers::verbatim($headers, "content-language"),
            content_type: $crate::s3::headers::verbatim($headers, "content-type"),
            expires: $crate::s3::headers::verbatim($headers, "expires"),
            metadata: $input.metadata.take(),
            tagging: $input.tagging.take(),
            acl: $input.acl.take(),
            storage_class: $input.storage_class.take(),
            refused: [
                (
                    "server-side encryption",
                    $input.server_side_encryption.is_some() || $input.ssekms_key_id.is_some(),
                ),
                (
                    "server-side encryption with customer-provided keys",
                    $input.sse_customer_algorithm.is_some() || $input.sse_customer_key.is_some(),
                ),
                ("object locks", $input.object_lock_mode.is_some()),
                (
                    "legal holds",
                    $input.object_lock_legal_hold_status.is_some(),
                ),
                ("redirects", $input.website_redirect_location.is_some()),
                (
                    "ACLs",
                    $input.grant_full_control.is_some()
                        || $input.grant_read.is_some()
                        || $input.grant_read_acp.is_some()
                        || $input.grant_write_acp.is_some(),
                ),
            ]
            .into_iter()
            .find_map(|(what, is_asked)| is_asked.then_some(what)),
        }
    };
}
pub(super) use given;

impl Given {
    /// As an object keeps it.
    ///
    /// Errors: something that there is not here; too much.
    pub(super) fn keep(self) -> S3Result<Vec<(String, Bytes)>> {
        if let Some(what) = self.refused {
            return Err(unsupported(what));
        }
        // What everything has anyway.
        let own = [
            ObjectCannedACL::PRIVATE,
            ObjectCannedACL::BUCKET_OWNER_FULL_CONTROL,
        ];
        if self.acl.is_some_and(|acl| !own.contains(&acl.as_str())) {
            return Err(unsupported("ACLs"));
        }
        let usual = |class: &StorageClass| class.as_str() == StorageClass::STANDARD;
        if self.storage_class.is_some_and(|class| !usual(&class)) {
            return Err(s3_error!(
                InvalidStorageClass,
                "the only supported storage class is STANDARD"
            ));
        }
        // How a body is sent is not what it is.
        let encoding = self.content_encoding.map(|codings| {
            let codings = codings.split(',').map(str::trim);
            codings
                .filter(|coding| *coding != "aws-chunked")
                .collect::<Vec<_>>()
                .join(", ")
        });
        let mut kept: Vec<(String, Bytes)> = Vec::new();
        let mut keep = |name: &str, value: Option<String>| {
            if let Some(value) = value.filter(|value| !value.is_empty()) {
                kept.push((name.to_owned(), value.into()));
            }
        };
        keep(MIME_TYPE, self.content_type);
        keep("http.cache-control", self.cache_control);
        keep("http.content-disposition", self.content_disposition);
        keep("http.content-encoding", encoding);
        keep("http.content-language", self.content_language);
        keep("http.expires", self.expires);
        if let Some(tagging) = &self.tagging {
            parse_tags(tagging)?;
        }
        keep(TAGS, self.tagging);
        if kept.iter().map(|(_, value)| value.len()).sum::<usize>() > STORED_BYTES_MAX {
            return Err(s3_error!(RequestHeaderSectionTooLarge));
        }
        let metadata = self.metadata.unwrap_or_default();
        let bytes: usize = metadata
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        if bytes > METADATA_BYTES_MAX
            || metadata.len() > 40
            || metadata.keys().any(|name| name.len() > 200)
        {
            return Err(s3_error!(MetadataTooLarge));
        }
        for (name, value) in metadata {
            kept.push((format!("meta.{}", name.to_lowercase()), value.into()));
        }
        Ok(kept)
    }
}

/// What an object says of itself.
pub(super) struct Shown<'a>(pub(super) &'a Object);

impl Shown<'_> {
    fn text(&self, name: &str) -> Option<String> {
        let value = self.0.meta.get(name)?;
        // Programs may have set anything; a header has one line.
        let text = std::str::from_utf8(value).ok()?;
        header_value(text).map(|_| text.to_owned())
    }

    pub(super) fn content_type(&self) -> Option<String> {
        Some(self.text(MIME_TYPE).unwrap_or_else(|| TYPE.to_owned()))
    }

    pub(super) fn header(&self, name: &str) -> Option<String> {
        self.text(&format!("http.{name}"))
    }

    /// The stored headers among `names`. The fields of s3s would accept only ASCII.
    pub(super) fn stored(&self, names: &[&'static str]) -> HeaderMap {
        let stored = names.iter().filter_map(|&name| {
            let text = match name {
                "content-type" => self.content_type(),
                _ => self.header(name),
            };
            Some((HeaderName::from_static(name), header_value(&text?)?))
        });
        stored.collect()
    }

    pub(super) fn metadata(&self) -> Option<Metadata> {
        let names = self
            .0
            .meta
            .keys()
            .filter_map(|name| name.strip_prefix("meta."))
            .filter(|name| name.parse::<HeaderName>().is_ok());
        Some(
            names
                .filter_map(|name| Some((name.to_owned(), self.text(&format!("meta.{name}"))?)))
                .collect(),
        )
    }
}

/// The tags of an object.
pub(super) fn tags(object: &Object) -> TagSet {
    let tags = Shown(object).text(TAGS).unwrap_or_default();
    parse_tags(&tags).unwrap_or_default()
}

/// As `a=b&c=d`, of which the rest is kept.
///
/// Errors: `InvalidTag`, of what S3 does not take.
pub(super) fn join_tags(tags: &TagSet) -> S3Result<String> {
    let text = |text: &Option<String>| text.clone().unwrap_or_default();
    let pairs = tags.iter().map(|tag| (text(&tag.key), text(&tag.value)));
    let pairs: Vec<(String, String)> = pairs.collect();
    check_tags(&pairs)?;
    let pairs = pairs
        .iter()
        .map(|(key, value)| format!("{}={}", escape(key), escape(value)));
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

fn parse_tags(text: &str) -> S3Result<TagSet> {
    let pairs = text.split('&').filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| {
        let pair = pair.replace('+', " ");
        let (key, value) = pair.split_once('=').unwrap_or((&pair, ""));
        unescape(key).zip(unescape(value))
    });
    let pairs: Option<Vec<_>> = pairs.collect();
    let pairs = pairs.ok_or_else(|| s3_error!(InvalidTag, "tags must be valid UTF-8"))?;
    check_tags(&pairs)?;
    let tag = |(key, value)| Tag {
        key: Some(key),
        value: Some(value),
    };
    Ok(pairs.into_iter().map(tag).collect())
}

fn check_tags(pairs: &[(String, String)]) -> S3Result<()> {
    if pairs.len() > 10 {
        return Err(s3_error!(InvalidTag, "an object can have at most 10 tags"));
    }
    let keys: std::collections::BTreeSet<&String> = pairs.iter().map(|(key, _)| key).collect();
    let fits = pairs.iter().all(|(key, value)| {
        (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256
    });
    match fits && keys.len() == pairs.len() {
        true => Ok(()),
        false => Err(s3_error!(
            InvalidTag,
            "a tag needs a unique key of 1 to 128 characters and a value of at most 256 characters"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_come_back_as_they_were() {
        let tags = parse_tags("a=b%20c&%C3%BC=%26&plus=1+1").unwrap();
        assert_eq!(tags[0].value.as_deref(), Some("b c"));
        assert_eq!(tags[1].key.as_deref(), Some("ü"));
        assert_eq!(tags[2].value.as_deref(), Some("1 1"));
        assert_eq!(parse_tags(&join_tags(&tags).unwrap()).unwrap(), tags);
        assert!(parse_tags("a=1&a=2").is_err());
        assert!(parse_tags(&"x".repeat(129)).is_err());
    }

    #[test]
    fn headers_are_kept_but_for_how_the_body_came() {
        let given = Given {
            content_encoding: Some("aws-chunked,gzip".to_owned()),
            metadata: Some([("Colour".to_owned(), "red".to_owned())].into()),
            ..Given::default()
        };
        let object = Object {
            meta: given.keep().unwrap().into_iter().collect(),
            ..Object::default()
        };
        let shown = Shown(&object);
        assert_eq!(shown.header("content-encoding").as_deref(), Some("gzip"));
        assert_eq!(shown.metadata().unwrap()["colour"], "red");
        assert_eq!(shown.content_type().as_deref(), Some(TYPE));
        let refused = Given {
            refused: Some("object locks"),
            ..Given::default()
        };
        assert!(refused.keep().is_err());
    }
}
