//! The account: its containers.

use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};

use super::formats::{Format, http_time, list_time, timestamp};
use super::{Answer, Asking, LIST_MAX, POLICY, Refusal, Swift, not_allowed, put};

/// What a list is limited to. Errors: `limit` is no number, or too large.
pub(super) fn limit(asking: &Asking) -> Result<usize, Refusal> {
    match asking.asks("limit") {
        "" => Ok(LIST_MAX),
        text => match text.parse() {
            Ok(limit @ 0..=LIST_MAX) => Ok(limit),
            Ok(_) => Err(Refusal(
                StatusCode::PRECONDITION_FAILED,
                format!("limit must be at most {LIST_MAX}"),
            )),
            Err(_) => Ok(LIST_MAX),
        },
    }
}

/// Which names a list has, and in which order.
pub(super) struct Window<'a> {
    marker: &'a str,
    end: &'a str,
    /// From the last to the first.
    pub(super) is_reversed: bool,
}

impl<'a> Window<'a> {
    pub(super) fn of(asking: &'a Asking) -> Self {
        let is_reversed = ["true", "yes", "1", "on", "t", "y"];
        Self {
            marker: asking.asks("marker"),
            end: asking.asks("end_marker"),
            is_reversed: is_reversed.contains(&asking.asks("reverse").to_lowercase().as_str()),
        }
    }

    /// The names that lie before the first and behind the last.
    pub(super) fn bounds(&self) -> (&'a str, &'a str) {
        match self.is_reversed {
            true => (self.end, self.marker),
            false => (self.marker, self.end),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        let (before, behind) = self.bounds();
        name > before && (behind.is_empty() || name < behind)
    }

    pub(super) fn order<T>(&self, entries: &mut [T]) {
        if self.is_reversed {
            entries.reverse();
        }
    }
}

/// Turns the values of an answer's map into headers.
pub(super) fn with(mut response: Response, headers: &[(&str, String)]) -> Response {
    for (name, value) in headers {
        put(&mut response, name, value);
    }
    response
}

impl Swift {
    pub(super) async fn account(&self, asking: &Asking) -> Answer {
        match asking.method {
            Method::GET | Method::HEAD => {}
            Method::POST => {
                self.objects
                    .set_meta(None, asking.meta("x-account-meta-")?)
                    .await?;
                return Ok(StatusCode::NO_CONTENT.into_response());
            }
            _ => return Err(not_allowed()),
        }
        let format = Format::of(asking)?;
        let containers = self.objects.buckets().await?;
        let usage = self.objects.usage().await?;
        let mut headers = vec![
            ("x-account-container-count", containers.len().to_string()),
            ("x-account-object-count", usage.0.to_string()),
            ("x-account-bytes-used", usage.1.to_string()),
            ("x-timestamp", timestamp(usage.2)),
            ("last-modified", http_time(usage.2)),
            ("accept-ranges", "bytes".to_owned()),
        ];
        let meta = self.objects.meta_of(None).await?;
        let meta: Vec<(String, String)> = meta
            .into_iter()
            .map(|(name, value)| (format!("x-account-meta-{name}"), value))
            .collect();
        headers.extend(meta.iter().map(|(name, value)| (&name[..], value.clone())));
        if asking.method == Method::HEAD {
            headers.push(("content-type", format.content_type().to_owned()));
            return Ok(with(StatusCode::NO_CONTENT.into_response(), &headers));
        }
        let window = Window::of(asking);
        let chosen = containers
            .into_iter()
            .filter(|it| it.name.starts_with(asking.asks("prefix")));
        let mut chosen: Vec<_> = chosen.filter(|it| window.has(&it.name)).collect();
        window.order(&mut chosen);
        let (prefix, delimiter) = (asking.asks("prefix"), asking.asks("delimiter"));
        let mut entries: Vec<Map<String, Value>> = Vec::new();
        let max = limit(asking)?;
        for container in chosen {
            let rest = &container.name[prefix.len()..];
            let end = (!delimiter.is_empty())
                .then(|| rest.find(delimiter))
                .flatten();
            if let Some(end) = end {
                let group = &container.name[..prefix.len() + end + delimiter.len()];
                let subdir = Map::from_iter([("subdir".to_owned(), Value::from(group))]);
                if entries.last() != Some(&subdir) && entries.len() < max {
                    entries.push(subdir);
                }
                continue;
            }
            if entries.len() >= max {
                break;
            }
            let (count, bytes) = match format {
                Format::Text => (0, 0),
                _ => self
                    .objects
                    .count(&container.name)
                    .await
                    .unwrap_or_default(),
            };
            let entry = json!({
                "name": container.name,
                "count": count,
                "bytes": bytes,
                "last_modified": list_time(container.changed),
                "storage_policy": POLICY,
            });
            entries.extend(entry.as_object().cloned());
        }
        Ok(with(
            format.write(("account", &self.account), entries),
            &headers,
        ))
    }
}
