//! Containers: buckets by another name.

use axum::http::{Method, StatusCode};
use axum::response::IntoResponse;
use heliofs_proto::v1::FileKind;
use serde_json::{Map, Value, json};

use super::accounts::{Window, limit, with};
use super::formats::{Format, http_time, list_time, timestamp};
use super::{Answer, Asking, POLICY, Refusal, Swift, not_allowed};
use crate::objects::list::Entry;
use crate::objects::name::unescape;
use crate::objects::{Ask, Error};

/// Keys that are asked for at once.
const PAGE: usize = 1000;

/// The type of directories.
pub(super) const DIRECTORY: &str = "application/directory";

/// What is refused, since nobody would heed it.
fn check(asking: &Asking) -> Result<(), Refusal> {
    let unknown = [
        "x-container-read",
        "x-container-write",
        "x-versions-location",
        "x-history-location",
        "x-versions-enabled",
    ];
    match unknown
        .iter()
        .find(|name| asking.header(name).is_some_and(|value| !value.is_empty()))
    {
        Some(name) => Err(Refusal(
            StatusCode::NOT_IMPLEMENTED,
            format!("this gateway does not support {name}"),
        )),
        None => Ok(()),
    }
}

/// What a file is, as it was put; else as its name says.
pub(super) fn content_type(sums: &str, name: &str) -> String {
    let put = sums.split(' ').find_map(|sum| sum.strip_prefix("type:"));
    put.and_then(unescape).unwrap_or_else(|| guess(name))
}

/// By the ending of a name.
pub(super) fn guess(name: &str) -> String {
    mime_guess::from_path(name)
        .first_or_octet_stream()
        .to_string()
}

fn entry(entry: Entry) -> Map<String, Value> {
    let is_directory = entry.attr.kind() == FileKind::Directory;
    let kind = match is_directory {
        true => DIRECTORY.to_owned(),
        false => content_type(&entry.sums, &entry.key),
    };
    let value = json!({
        "name": entry.key.trim_end_matches('/'),
        "hash": entry.etag,
        "bytes": entry.attr.size,
        "content_type": kind,
        "last_modified": list_time(entry.attr.mtime),
    });
    value.as_object().cloned().unwrap_or_default()
}

impl Swift {
    pub(super) async fn container(&self, asking: &Asking, name: &str) -> Answer {
        match asking.method {
            Method::PUT => {
                check(asking)?;
                let meta = asking.meta("x-container-meta-")?;
                let status = match self.objects.make_bucket(name).await {
                    Ok(()) => StatusCode::CREATED,
                    Err(Error::BucketExists) => StatusCode::ACCEPTED,
                    Err(error) => return Err(error.into()),
                };
                self.objects.set_meta(Some(name), meta).await?;
                Ok(status.into_response())
            }
            Method::POST => {
                check(asking)?;
                self.objects
                    .set_meta(Some(name), asking.meta("x-container-meta-")?)
                    .await?;
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            Method::DELETE => {
                self.objects.remove_bucket(name).await?;
                Ok(StatusCode::NO_CONTENT.into_response())
            }
            Method::GET | Method::HEAD => self.list(asking, name).await,
            _ => Err(not_allowed()),
        }
    }

    async fn list(&self, asking: &Asking, name: &str) -> Answer {
        let format = Format::of(asking)?;
        let attr = self.objects.bucket(name).await?;
        let mut headers = vec![
            ("x-timestamp".to_owned(), timestamp(attr.btime)),
            ("last-modified".to_owned(), http_time(attr.ctime)),
            ("x-storage-policy".to_owned(), POLICY.to_owned()),
            ("accept-ranges".to_owned(), "bytes".to_owned()),
        ];
        // Counting walks the whole tree: once for a listing, not for each of its pages.
        if asking.asks("marker").is_empty() {
            let (count, bytes) = self.objects.count(name).await?;
            headers.push(("x-container-object-count".to_owned(), count.to_string()));
            headers.push(("x-container-bytes-used".to_owned(), bytes.to_string()));
        }
        let meta = self.objects.meta_of(Some(name)).await?;
        headers.extend(
            meta.into_iter()
                .map(|(name, value)| (format!("x-container-meta-{name}"), value)),
        );
        let headers: Vec<(&str, String)> = headers
            .iter()
            .map(|(name, value)| (&name[..], value.clone()))
            .collect();
        if asking.method == Method::HEAD {
            let mut headers = headers;
            headers.push(("content-type", format.content_type().to_owned()));
            return Ok(with(StatusCode::NO_CONTENT.into_response(), &headers));
        }
        let max = limit(asking)?;
        let window = Window::of(asking);
        let (before, behind) = window.bounds();
        let only_objects = asking.query.contains_key("path");
        let (prefix, delimiter) = match asking.asks("path").trim_end_matches('/') {
            // What lies in a directory, without what is deeper down.
            _ if !only_objects => (asking.asks("prefix").to_owned(), asking.asks("delimiter")),
            "" => (String::new(), "/"),
            path => (format!("{path}/"), "/"),
        };
        let mut ask = Ask {
            prefix,
            delimiter: delimiter.to_owned(),
            after: before.to_owned(),
            max,
        };
        if let Some(key) = self.directory_key(name, &ask, before).await? {
            ask.after = key;
        }
        let last = if window.is_reversed {
            self.directory_key(name, &ask, behind).await?
        } else {
            None
        };
        let behind = last.as_deref().unwrap_or(behind);
        let mut entries: Vec<(String, Map<String, Value>)> = Vec::new();
        // The last ones are known when all are.
        while window.is_reversed || entries.len() < max {
            ask.max = match window.is_reversed {
                true => PAGE,
                false => PAGE.min(max - entries.len()),
            };
            let page = self.objects.list(name, &ask).await?;
            let objects = page.objects.into_iter();
            let objects = objects.filter(|object| object.key != ask.prefix || !only_objects);
            entries.extend(objects.map(|object| (object.key.clone(), entry(object))));
            let prefixes = page.prefixes.into_iter().filter(|_| !only_objects);
            entries.extend(prefixes.map(|prefix| {
                let subdir = Map::from_iter([("subdir".to_owned(), Value::from(prefix.clone()))]);
                (prefix, subdir)
            }));
            entries.retain(|(key, _)| behind.is_empty() || key.as_str() < behind);
            entries.sort_by(|one, other| one.0.cmp(&other.0));
            // Backwards, only the last ones count.
            entries.drain(..entries.len().saturating_sub(max));
            match page.next {
                Some(next) if behind.is_empty() || next.as_str() < behind => ask.after = next,
                _ => break,
            }
        }
        window.order(&mut entries);
        let entries = entries.into_iter().map(|(_, entry)| entry).collect();
        Ok(with(format.write(("container", name), entries), &headers))
    }

    /// The key of the directory that `marker` names, if any. Its name lacks the final slash.
    async fn directory_key(
        &self,
        container: &str,
        ask: &Ask,
        marker: &str,
    ) -> Result<Option<String>, crate::objects::Error> {
        let key = format!("{marker}/");
        if marker.is_empty() || ask.delimiter == "/" && ask.prefix != key {
            return Ok(None);
        }
        let first = Ask {
            prefix: key.clone(),
            delimiter: "/".to_owned(),
            after: String::new(),
            max: 1,
        };
        // Only a directory that is listed can have been the last entry of a page.
        let listed = self.objects.list(container, &first).await?.objects;
        Ok(listed
            .first()
            .is_some_and(|it| it.key == key)
            .then_some(key))
    }
}
