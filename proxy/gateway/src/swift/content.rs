//! Objects: put, get, copy, describe, delete.

use std::ops::Range;

use axum::body::Body;
use axum::http::{Method, StatusCode};
use axum::response::IntoResponse;
use bytes::Bytes;
use heliofs_proto::v1::FileKind;

use super::accounts::with;
use super::containers::{DIRECTORY, content_type, guess};
use super::formats::{http_time, seconds, timestamp};
use super::{Answer, Asking, Refusal, Swift, manifests, not_allowed};
use crate::objects::body::BYTES_MAX;
use crate::objects::name::{escape, unescape};
use crate::objects::{Condition, Error, New, Object};
use crate::validators;

/// Headers that an object keeps beside its metadata, and how S3's side of the gateway calls them.
const KEPT: [(&str, &str); 4] = [
    ("content-type", "mime_type"),
    ("content-encoding", "http.content-encoding"),
    ("content-disposition", "http.content-disposition"),
    ("cache-control", "http.cache-control"),
];

/// What is refused, since nobody would heed it.
const UNKNOWN: [&str; 5] = [
    "x-delete-at",
    "x-delete-after",
    "x-object-manifest",
    "x-symlink-target",
    "x-object-retention",
];

fn refused<T>(status: StatusCode, why: &str) -> Result<T, Refusal> {
    Err(Refusal(status, why.to_owned()))
}

/// What an object keeps of a request.
pub(super) fn kept(asking: &Asking) -> Result<Vec<(String, Bytes)>, Refusal> {
    if let Some(name) = UNKNOWN.iter().find(|name| asking.header(name).is_some()) {
        return refused(
            StatusCode::NOT_IMPLEMENTED,
            &format!("this gateway does not support {name}"),
        );
    }
    let headers = KEPT.iter().filter_map(|(header, name)| {
        let value = asking.header(header).filter(|value| !value.is_empty())?;
        Some(((*name).to_owned(), Bytes::from(value.to_owned())))
    });
    let meta = asking.meta("x-object-meta-")?.into_iter();
    let meta = meta.filter(|(_, value)| !value.is_empty());
    let meta = meta.map(|(name, value)| (format!("meta.{name}"), value.into()));
    Ok(headers.chain(meta).collect())
}

fn length(asking: &Asking) -> Option<u64> {
    asking.header("content-length")?.parse().ok()
}

/// An ETag as this protocol has it: without quotes, though clients may send them.
pub(super) fn plain(etag: &str) -> &str {
    etag.trim().trim_matches('"')
}

/// `bytes=…` of an object of `size` bytes: one range. `None`: the whole object. Errors: nothing of it lies there.
fn range(text: Option<&str>, size: u64) -> Result<Option<Range<u64>>, Refusal> {
    let text = text.map(|text| text.replace(char::is_whitespace, "").to_lowercase());
    let Some((first, last)) = text
        .as_deref()
        .and_then(|text| text.strip_prefix("bytes=")?.split_once('-'))
    else {
        return Ok(None);
    };
    let range = match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if first <= last => first..size.min(last.saturating_add(1)),
        (Ok(first), _) if last.is_empty() => first..size,
        (_, Ok(length)) if first.is_empty() => size - length.min(size)..size,
        _ => return Ok(None),
    };
    match range.is_empty() {
        true => refused(
            StatusCode::RANGE_NOT_SATISFIABLE,
            "the range is outside the object",
        ),
        false => Ok(Some(range)),
    }
}

impl Swift {
    /// A directory is found by its name without a slash, too.
    async fn find(&self, container: &str, name: &str) -> Result<Object, Error> {
        match self.objects.find(container, name).await {
            Err(Error::NotFound) if !name.ends_with('/') => {
                self.objects.find(container, &format!("{name}/")).await
            }
            found => found,
        }
    }

    pub(super) async fn object(
        &self,
        asking: &Asking,
        body: Body,
        container: &str,
        name: &str,
    ) -> Answer {
        match asking.method.as_str() {
            "GET" | "HEAD" => self.get(asking, container, name).await,
            "PUT" if asking.asks("multipart-manifest") == "put" => {
                self.join(asking, body, container, name).await
            }
            "PUT" => match asking.header("x-copy-from").map(str::to_owned) {
                Some(source) => {
                    let source = unescape(&source).unwrap_or_default();
                    let Some(source) = source.trim_start_matches('/').split_once('/') else {
                        return refused(
                            StatusCode::PRECONDITION_FAILED,
                            "X-Copy-From must be CONTAINER/OBJECT",
                        );
                    };
                    self.copy(asking, source, (container, name)).await
                }
                None => self.put(asking, body, container, name).await,
            },
            "COPY" => {
                let target = asking.header("destination").and_then(unescape);
                let target = target.unwrap_or_default();
                let Some((to, as_name)) = target.trim_start_matches('/').split_once('/') else {
                    return refused(
                        StatusCode::PRECONDITION_FAILED,
                        "Destination must be CONTAINER/OBJECT",
                    );
                };
                self.copy(asking, (container, name), (to, as_name)).await
            }
            "POST" => {
                let object = self.find(container, name).await?;
                let mut meta = kept(asking)?;
                // Its type stays unless another one is given, and so do the tags of S3.
                let stays = |name: &str| {
                    matches!(name, "mime_type" | "tags")
                        && meta.iter().all(|(given, _)| given != name)
                };
                let staying: Vec<_> = object
                    .meta
                    .clone()
                    .into_iter()
                    .filter(|(name, _)| stays(name))
                    .collect();
                meta.extend(staying);
                let (key, new) = (key_of(&object, name), like(&object, meta));
                self.objects
                    .describe(&object, container, &key, &new)
                    .await?;
                Ok(StatusCode::ACCEPTED.into_response())
            }
            "DELETE" => {
                let found = match self.objects.look_up(container, name).await {
                    Err(Error::NotFound) => self.find(container, name).await,
                    found => found,
                };
                let key = match found {
                    // It may be a link whose target is gone.
                    Err(Error::NotFound) => name.to_owned(),
                    found => key_of(&found?, name),
                };
                self.objects.remove(container, &key, None).await?;
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            _ => Err(not_allowed()),
        }
    }

    async fn get(&self, asking: &Asking, container: &str, name: &str) -> Answer {
        let object = self.find(container, name).await?;
        let is_directory = object.attr.kind() == FileKind::Directory;
        let size = object.attr.size;
        if !object.has_md5() && asking.asks("multipart-manifest") == "get" {
            return Ok(manifests::of(&object));
        }
        let text = |name: &str| {
            let value = object.meta.get(name)?;
            std::str::from_utf8(value).ok().map(str::to_owned)
        };
        let mut headers = vec![
            ("etag".to_owned(), object.etag.clone()),
            ("last-modified".to_owned(), http_time(object.attr.mtime)),
            ("x-timestamp".to_owned(), timestamp(object.attr.mtime)),
            ("accept-ranges".to_owned(), "bytes".to_owned()),
            (
                "content-type".to_owned(),
                match is_directory {
                    true => DIRECTORY.to_owned(),
                    false => content_type(&object.sums, name),
                },
            ),
        ];
        let kept = KEPT
            .iter()
            // Clients know a directory only by its type, and those of S3 store other ones.
            .filter(|(header, _)| !is_directory || *header != "content-type")
            .filter_map(|(header, name)| Some(((*header).to_owned(), text(name)?)));
        headers.extend(kept);
        if !object.has_md5() {
            headers.push((manifests::IS_LARGE.to_owned(), "True".to_owned()));
        }
        headers.extend(object.meta.keys().filter_map(|name| {
            let short = name.strip_prefix("meta.")?;
            Some((format!("x-object-meta-{short}"), text(name)?))
        }));
        let names = |list: &str| validators::lists(list, &object.etag);
        let changed = seconds(object.attr.mtime);
        let time = |name: &str| asking.header(name).and_then(validators::parse_date);
        let status = if asking.header("if-match").is_some_and(|list| !names(list))
            || time("if-unmodified-since").is_some_and(|since| changed > since)
        {
            StatusCode::PRECONDITION_FAILED
        } else if asking.header("if-none-match").is_some_and(names)
            || time("if-modified-since").is_some_and(|since| changed <= since)
        {
            StatusCode::NOT_MODIFIED
        } else {
            StatusCode::OK
        };
        let if_range = asking.headers.get("if-range");
        let is_resumable = if_range.is_none_or(|it| object.is_resumable(it.as_bytes(), changed));
        let range = match status {
            StatusCode::OK if is_resumable => range(asking.header("range"), size),
            _ => Ok(None),
        };
        let (status, body, length) = match (status, range) {
            (_, Err(Refusal(status, why))) => {
                headers.push(("content-range".to_owned(), format!("bytes */{size}")));
                (status, Body::from(why), None)
            }
            (StatusCode::OK, Ok(range)) => {
                let status = if range.is_some() {
                    StatusCode::PARTIAL_CONTENT
                } else {
                    status
                };
                if let Some(range) = &range {
                    let shown = format!("bytes {}-{}/{size}", range.start, range.end - 1);
                    headers.push(("content-range".to_owned(), shown));
                }
                let wanted = range.unwrap_or(0..size);
                let length = wanted.end - wanted.start;
                let body = match asking.method == Method::HEAD || length == 0 {
                    true => Body::empty(),
                    false => Body::from_stream(self.objects.read(object, wanted).await?),
                };
                (status, body, Some(length))
            }
            (status, _) => (status, Body::empty(), None),
        };
        headers.extend(length.map(|length| ("content-length".to_owned(), length.to_string())));
        let headers: Vec<(&str, String)> = headers
            .iter()
            .map(|(name, value)| (&name[..], value.clone()))
            .collect();
        Ok(with((status, body).into_response(), &headers))
    }

    async fn put(&self, asking: &Asking, body: Body, container: &str, name: &str) -> Answer {
        if length(asking).is_some_and(|length| length > BYTES_MAX) {
            return Err(Error::TooLarge.into());
        }
        let mut meta = kept(asking)?;
        if !meta.iter().any(|(name, _)| name == "mime_type") {
            meta.push(("mime_type".to_owned(), guess(name).into()));
        }
        let is_directory = asking
            .header("content-type")
            .is_some_and(|kind| kind.starts_with(DIRECTORY));
        let expected = asking.header("etag").map(|etag| plain(etag).to_lowercase());
        let length = length(asking);
        let is_chunked = asking.header("transfer-encoding").is_some();
        if length.is_none() && !is_chunked {
            return refused(StatusCode::LENGTH_REQUIRED, "Content-Length is missing");
        }
        let only_if = condition(asking)?;
        // Before its body comes.
        self.objects.bucket(container).await?;
        let written = self
            .objects
            .write_within(body.into_data_stream(), length, |_| {})
            .await?;
        if length.is_some_and(|length| length != written.length) {
            return refused(StatusCode::REQUEST_TIMEOUT, "the body ended early");
        }
        if expected.is_some_and(|expected| expected != written.etag()) {
            return refused(
                StatusCode::UNPROCESSABLE_ENTITY,
                "the MD5 of the body does not match the ETag header",
            );
        }
        let key = match is_directory && written.length == 0 {
            true => format!("{}/", name.trim_end_matches('/')),
            false => name.to_owned(),
        };
        let new = New {
            sums: typed(&meta).unwrap_or_default(),
            meta,
            only_if,
        };
        Ok(created(
            &self.objects.put(container, &key, &written, &new).await?,
        ))
    }

    async fn copy(
        &self,
        asking: &Asking,
        (from, of_name): (&str, &str),
        (container, name): (&str, &str),
    ) -> Answer {
        let object = self.find(from, of_name).await?;
        self.objects
            .check_copy((from, of_name), (container, name))?;
        let given = kept(asking)?;
        let is_fresh = asking
            .header("x-fresh-metadata")
            .is_some_and(|it| it.eq_ignore_ascii_case("true"));
        let mut meta = object.meta.clone();
        if is_fresh {
            meta.retain(|name, _| name == "mime_type");
        }
        meta.extend(given);
        let meta: Vec<_> = meta.into_iter().collect();
        let only_if = condition(asking)?;
        let copied = match range(asking.header("range"), object.attr.size)? {
            None => {
                let (key, new) = (
                    key_of(&object, name),
                    New {
                        only_if,
                        ..like(&object, meta)
                    },
                );
                match (from, of_name) == (container, name) {
                    true => {
                        self.objects
                            .describe(&object, container, &key, &new)
                            .await?
                    }
                    false => self.objects.copy(&object, container, &key, &new).await?,
                }
            }
            Some(part) => {
                let new = New {
                    sums: typed(&meta).unwrap_or_default(),
                    meta,
                    only_if,
                };
                let read = self.objects.read(object.clone(), part).await?;
                let written = self.objects.write(read, |_| {}).await?;
                self.objects.put(container, name, &written, &new).await?
            }
        };
        let headers = [
            ("x-copied-from", format!("{from}/{of_name}")),
            ("x-copied-from-last-modified", http_time(object.attr.mtime)),
        ];
        Ok(with(created(&copied), &headers))
    }
}

/// The key that an object like this one has under a name.
fn key_of(object: &Object, name: &str) -> String {
    match object.attr.kind() {
        FileKind::Directory => format!("{}/", name.trim_end_matches('/')),
        _ => name.to_owned(),
    }
}

/// For an object with the content of this one, and other metadata.
fn like(object: &Object, meta: Vec<(String, Bytes)>) -> New<'static> {
    let sums = object
        .sums
        .split_whitespace()
        .filter(|sum| !sum.starts_with("type:"));
    let sums: Vec<String> = sums.map(str::to_owned).chain(typed(&meta)).collect();
    New {
        sums: sums.join(" "),
        meta,
        only_if: None,
    }
}

/// What a request demands of the object whose place it takes.
pub(super) fn condition(asking: &Asking) -> Result<Option<Condition<'static>>, Refusal> {
    match asking.header("if-none-match").map(str::trim) {
        None => Ok(None),
        Some("*") => Ok(Some(&|there: Option<&Object>| there.is_none())),
        Some(_) => refused(
            StatusCode::BAD_REQUEST,
            "If-None-Match must be * in a PUT request",
        ),
    }
}

/// The type of an object, as lists have it.
pub(super) fn typed(meta: &[(String, Bytes)]) -> Option<String> {
    let (_, kind) = meta.iter().find(|(name, _)| name == "mime_type")?;
    let kind = std::str::from_utf8(kind).ok()?;
    Some(format!("type:{}", escape(kind)))
}

/// 201, with what says which object it is.
pub(super) fn created(object: &Object) -> axum::response::Response {
    let headers = [
        ("etag", object.etag.clone()),
        ("last-modified", http_time(object.attr.mtime)),
    ];
    with(StatusCode::CREATED.into_response(), &headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_http_has_them() {
        let of = |text: &str| range(Some(text), 10).map_err(|refusal| refusal.0);
        assert_eq!(of("bytes=2-4"), Ok(Some(2..5)));
        assert_eq!(of("bytes=2-"), Ok(Some(2..10)));
        assert_eq!(of("bytes=-3"), Ok(Some(7..10)));
        assert_eq!(of("bytes=-30"), Ok(Some(0..10)));
        assert_eq!(of("bytes=5-100"), Ok(Some(5..10)));
        for nonsense in ["bytes=4-2", "bytes=a-b", "items=1-2", "bytes=1-2,4-5"] {
            assert_eq!(of(nonsense), Ok(None), "{nonsense}");
        }
        assert_eq!(of("bytes=10-"), Err(StatusCode::RANGE_NOT_SATISFIABLE));
        assert_eq!(of("bytes=-0"), Err(StatusCode::RANGE_NOT_SATISFIABLE));
    }
}
